//! Ends a simulation that loops or is blocked. It judges by CPU time, so a busy machine only makes a run slower.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// CPU time without progress after which a sequence counts as endless.
const CPU_TIME_MAX: Duration = Duration::from_secs(900);

const LOOK_INTERVAL: Duration = Duration::from_secs(10);

/// Maximum CPU time between two looks in a process in which only the watchdog runs.
const IDLE_CPU_TIME_MAX: Duration = Duration::from_millis(1);

/// Idle looks in a row after which a simulation counts as blocked. A simulation never waits for real time, and its thread has the
/// priority of the watchdog, which the system has scheduled this often.
const IDLE_LOOKS_MAX: u32 = 30;

static HAS_PROGRESSED: AtomicBool = AtomicBool::new(false);

/// Watches this process from a thread of its own.
pub(super) fn start() {
    std::thread::spawn(|| {
        let mut watchdog = Watchdog::default();
        loop {
            std::thread::sleep(LOOK_INTERVAL);
            let cpu_time = clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap_or_default();
            if let Some(fault) = watchdog.look(cpu_time, HAS_PROGRESSED.swap(false, Ordering::Relaxed)) {
                eprintln!("a simulation is {fault}, after {} s of CPU time", cpu_time.as_secs());
                std::process::exit(2);
            }
        }
    });
}

/// Gives a long run another [`CPU_TIME_MAX`].
pub(super) fn note_progress() {
    HAS_PROGRESSED.store(true, Ordering::Relaxed);
}

#[derive(Default)]
struct Watchdog {
    cpu_time_at_progress: Duration,
    cpu_time_at_look: Duration,
    idle_looks: u32,
}

impl Watchdog {
    /// Returns what is wrong with a process that has used this CPU time in all.
    fn look(&mut self, cpu_time: Duration, has_progressed: bool) -> Option<&'static str> {
        if has_progressed {
            self.cpu_time_at_progress = cpu_time;
        }
        let is_idle = cpu_time <= self.cpu_time_at_look + IDLE_CPU_TIME_MAX;
        self.idle_looks = if is_idle { self.idle_looks + 1 } else { 0 };
        self.cpu_time_at_look = cpu_time;

        if self.idle_looks >= IDLE_LOOKS_MAX {
            return Some("blocked");
        }
        (cpu_time > self.cpu_time_at_progress + CPU_TIME_MAX).then_some("endless")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_run_goes_on_and_a_blocked_or_endless_one_ends() {
        let after_a_day = |cpu_time_per_look: Duration, progresses| {
            let mut watchdog = Watchdog::default();
            (1..8640).find_map(|look| watchdog.look(cpu_time_per_look * look, progresses))
        };
        assert_eq!(after_a_day(LOOK_INTERVAL / 1000, false), None);
        assert_eq!(after_a_day(LOOK_INTERVAL, true), None);
        assert_eq!(after_a_day(LOOK_INTERVAL, false), Some("endless"));
        assert_eq!(after_a_day(Duration::from_micros(50), false), Some("blocked"));
    }
}
