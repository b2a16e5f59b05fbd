//! The load that every subject gets, and the measurement around it.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

/// How much to do. A run ends at the first of both limits.
#[derive(Clone, Copy)]
pub struct Load {
    /// Concurrent clients, or entries in a batch.
    pub size: u64,
    pub time: Duration,
    /// Limit for all clients together.
    pub operations: u64,
}

impl Default for Load {
    fn default() -> Self {
        Self { size: 1, time: Duration::from_secs(3600), operations: u64::MAX }
    }
}

/// How a library confirms a linearizable read. `docs/reference/performance.md` lists the calls and settings.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ReadMode {
    Index,
    Lease,
    LocalLease,
    Relaxed,
}

/// What was done.
pub struct Outcome {
    pub operations: u64,
    pub seconds: f64,
    /// CPU time in seconds, of this process and of the servers. Zero where the system does not tell.
    pub cpu: f64,
    pub served: Option<Served>,
}

/// What is only measured for requests to servers, in seconds.
pub struct Served {
    /// The 99th percentile of the latencies.
    pub p99: f64,
    pub leader_cpu: f64,
}

/// When a client, or the only thread, ends. A flag, because a clock would cost as much as a tenth of a write.
#[derive(Clone)]
pub struct End {
    timed_out: Arc<AtomicBool>,
    operations: u64,
}

impl End {
    fn after(time: Duration, operations: u64) -> Self {
        let timed_out = Arc::new(AtomicBool::new(false));
        let flag = timed_out.clone();
        thread::spawn(move || {
            thread::sleep(time);
            flag.store(true, Ordering::Relaxed);
        });
        Self { timed_out, operations }
    }

    pub fn reached(&self, done: u64) -> bool {
        done >= self.operations || self.timed_out.load(Ordering::Relaxed)
    }
}

impl Load {
    /// Runs the clients, each a task on the current runtime. `client` gets its number and returns how many operations it
    /// completed, each begun after the previous one ended. `servers` are processes whose CPU time counts too.
    pub async fn run<F>(self, servers: &[u32], client: impl Fn(u64, End) -> F) -> Outcome
    where
        F: Future<Output = u64> + Send + 'static,
    {
        let meter = Meter::start(servers);
        let end = End::after(self.time, self.operations.div_ceil(self.size));
        let tasks: Vec<_> = (0..self.size).map(|number| tokio::spawn(client(number, end.clone()))).collect();
        let mut operations = 0;
        for task in tasks {
            operations += task.await.unwrap();
        }
        meter.stop(operations)
    }

    /// Calls `batch` on this thread, which completes `size` operations each time.
    pub fn repeat(self, mut batch: impl FnMut()) -> Outcome {
        let meter = Meter::start(&[]);
        let end = End::after(self.time, self.operations);
        let mut operations = 0;
        while !end.reached(operations) {
            batch();
            operations += self.size;
        }
        meter.stop(operations)
    }
}

struct Meter {
    processes: Vec<String>,
    cpu: f64,
    begun: Instant,
}

impl Meter {
    fn start(servers: &[u32]) -> Self {
        let processes: Vec<String> = servers.iter().map(u32::to_string).chain(["self".to_owned()]).collect();
        Self { cpu: cpu(&processes), processes, begun: Instant::now() }
    }

    fn stop(self, operations: u64) -> Outcome {
        let seconds = self.begun.elapsed().as_secs_f64();
        Outcome { operations, seconds, cpu: cpu(&self.processes) - self.cpu, served: None }
    }
}

/// CPU time of a process, in seconds.
pub fn cpu_of(process: u32) -> f64 {
    cpu(&[process.to_string()])
}

/// A line of the status of a process, such as `VmRSS:`, in KiB.
pub fn memory_of(process: u32, name: &str) -> f64 {
    let status = fs::read_to_string(format!("/proc/{process}/status")).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix(name));
    line.and_then(|line| line.split_whitespace().next()?.parse().ok()).unwrap_or(0.0)
}

/// CPU time of all threads of these processes, in seconds.
fn cpu(processes: &[String]) -> f64 {
    let threads =
        processes.iter().filter_map(|id| fs::read_dir(format!("/proc/{id}/task")).ok()).flatten().flatten();
    let nanos = threads.filter_map(|thread| {
        // The first number is the time on a CPU in nanoseconds. `stat` only counts in steps of 10 ms.
        let text = fs::read_to_string(thread.path().join("schedstat")).ok()?;
        text.split(' ').next()?.parse::<u64>().ok()
    });
    nanos.sum::<u64>() as f64 / 1e9
}
