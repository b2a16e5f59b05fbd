//! Simulated machines for all workloads: their addresses and faults, and the process in which a sequence runs.
//!
//! Each sequence has a process of its own. Tokio and the hash maps of the standard library seed their random numbers once for each
//! process, so only there can `seeded.c` answer them from the seed of the sequence.

pub(crate) mod events;
mod watchdog;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use quorate_check::runner::print;
use quorate_check::{Outcome, Run, Tally, mutants};
use quorate_host::fs;
use quorate_node::testing::World;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustix::time::{ClockId, clock_gettime};

use crate::acts::{Act, Verb};
use crate::faults::{Faults, LookupFault, outage_ms};
use crate::preload::Library;
use crate::promise::{Promise, Trouble, Violation, broken};

/// The machine of the operator and of the clients.
pub(crate) const OPERATOR: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

/// Number of node ids that [`quorate_node::membership::id_on_machine`] has for each machine.
pub(crate) const MACHINE_IDS: u64 = 1_000_000;

/// Maximum memory of a sequence. A leak then ends its own process as a violation, before the system kills any process that it likes.
const MEMORY_BYTES_MAX: u64 = 6 << 30;

/// The largest write that passes a link with a wrong MTU.
const PACKET_BYTES_MAX: usize = 1400;

const SLOW_LOOKUP: Duration = Duration::from_secs(3);

/// An address at which no machine responds.
const DEAD_ADDRESS: IpAddr = IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1));

/// The name with the addresses of all first members.
pub(crate) const SHARED_NAME: &str = "all.test";

const DAY_MS: i64 = 24 * 60 * 60 * 1000;

/// The times of a simulation without faults.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timing {
    pub(crate) sync: Duration,
    /// Maximum delay of a packet.
    pub(crate) delay: Duration,
}

/// The address of a machine. Without TLS, clients send access tokens only to loopback addresses.
pub(crate) fn address(machine: impl Into<u64>) -> IpAddr {
    Ipv4Addr::new(127, 0, 1, machine.into() as u8).into()
}

pub(crate) fn name(machine: impl Into<u64>) -> String {
    format!("machine-{}.test", machine.into())
}

/// The machine whose code runs; 0 for the operator. `None` in a process that is dead.
pub(crate) fn here() -> Option<u64> {
    World::here().map(number_of)
}

pub(crate) fn number_of(address: IpAddr) -> u64 {
    match address {
        IpAddr::V4(address) if address != OPERATOR => address.octets()[3].into(),
        _ => 0,
    }
}

/// A path, and all below it.
pub(crate) fn below(path: &Path) -> Vec<PathBuf> {
    let entries = fs::list(path).unwrap_or_default();
    [path.to_owned()].into_iter().chain(entries.iter().flat_map(|entry| below(&entry.path))).collect()
}

/// Gives these machines their faults. Each comes with a folder on the disk of its node.
pub(crate) fn impose(world: &World, faults: &Faults, usual: Timing, machines: &[(u64, impl AsRef<Path>)]) {
    world.set_delay(usual.delay + faults.lag);
    if let Some(count) = faults.shared_name {
        set_name(world, faults, SHARED_NAME, (1..=count).map(address).collect());
        for (number, _) in machines {
            set_name(world, faults, &name(*number), vec![address(*number)]);
            world.cut(address(*number), DEAD_ADDRESS);
        }
    }
    for (number, folder) in machines {
        let (machine, condition) = (world.machine(address(*number)), faults.of(*number));
        machine.set_sync_time(
            "/",
            if condition.hangs { Duration::MAX } else { usual.sync.max(condition.sync_time) },
        );
        machine.disk(folder).set_out_of_descriptors(condition.lacks_descriptors);
        machine.set_step_time(condition.step_time);
        for (other, _) in machines {
            world.set_bandwidth(address(*number), address(*other), faults.bandwidth);
        }
        machine.set_wall_clock_offset(i64::from(faults.days_ahead) * DAY_MS + condition.clock_error_ms);
        for (other, _) in machines {
            let (route, is_refused) = ((*number, *other), faults.is_refused(*number, *other));
            world.set_refused(
                machine.address(),
                address(*other),
                is_refused || faults.partial.undialable.contains(&route),
            );
            let packet_max = faults.partial.drops_large.contains(&route).then_some(PACKET_BYTES_MAX);
            world.set_packet_max(machine.address(), address(*other), packet_max);
            match faults.is_blocked(*number, *other) && !is_refused {
                true => world.cut(machine.address(), address(*other)),
                false => world.mend(machine.address(), address(*other)),
            }
        }
    }
}

fn set_name(world: &World, faults: &Faults, name: &str, right: Vec<IpAddr>) {
    let (addresses, delay) = match faults.partial.lookups {
        None => (right, Duration::ZERO),
        Some(LookupFault::Slow) => (right, SLOW_LOOKUP),
        Some(LookupFault::Failing) => (Vec::new(), Duration::ZERO),
        Some(LookupFault::Several) => ([vec![DEAD_ADDRESS], right].concat(), Duration::ZERO),
        Some(LookupFault::Wrong) => (vec![DEAD_ADDRESS], Duration::ZERO),
    };
    world.set_name(name, addresses, delay);
}

/// Performs an [interruption](Verb::is_interruption) among these machines, and returns whether it had an effect. Call [`impose`] next,
/// which brings the proxies back.
pub(crate) async fn interrupt(world: &World, act: Act, all: &[u64]) -> bool {
    let [first, second, ..] = act.numbers;
    if act.verb == Verb::Reset {
        return world.reset_connection(address(first), address(second));
    }
    for to in all.iter().filter(|to| act.verb == Verb::RestartProxies || **to == first) {
        for from in all.iter().filter(|from| *from != to) {
            world.set_refused(address(*from), address(*to), true);
        }
    }
    tokio::time::sleep(Duration::from_millis(outage_ms(act))).await;
    true
}

/// The real CPU time of this thread. No run may depend on it.
pub(crate) fn cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

/// Prints a step of a run that takes minutes.
pub(crate) fn report_progress(step: &str) {
    watchdog::note_progress();
    eprintln!("[{:4} s of CPU time] {step}", cpu_time().as_secs());
}

/// Plays a run in another process of this program, which gets the same arguments and calls [`play_job`].
pub(crate) fn spawn_job(run: &Run, seeded: Option<&Library>) -> Result<Outcome, String> {
    let output = std::env::current_exe().and_then(|own| {
        Command::new(own)
            .args(std::env::args_os().skip(1))
            .args(["--job", &serde_json::to_string(run)?])
            .envs(seeded.map(|library| ("LD_PRELOAD", library.path())))
            .env("QUORATE_SEED", run.seed.to_string())
            .env_remove("QUORATE_TOKEN")
            .stdin(Stdio::null())
            .stderr(Stdio::inherit())
            .output()
    });
    let output = output.map_err(|error| format!("cannot start a simulation: {error}"))?;
    serde_json::from_slice(&output.stdout).unwrap_or_else(|_| {
        let violation = Violation(Promise::Repeats, format!("the simulation ended with {}", output.status));
        let outcome = Outcome { violation: Some(violation.into()), ..Outcome::default() };
        // A hangup, Ctrl-C, a lack of memory or `kill` says nothing about the product.
        let is_killed = matches!(output.status.signal(), Some(1 | 2 | 9 | 15));
        if is_killed { Err(format!("the simulation was ended by {}", output.status)) } else { Ok(outcome) }
    })
}

/// Plays a run in this process, prints the result, and ends the process. That is faster than ending each node.
pub(crate) fn play_job(
    job: &str,
    is_verbose: bool,
    play: impl FnOnce(&Run, &mut Tally) -> Result<(), Trouble>,
) -> ! {
    watchdog::start();
    let outcome = serde_json::from_str(job).map_err(|error| error.to_string()).and_then(|run: Run| {
        mutants::switch_on(run.mutant)?;
        let limit = getrlimit(Resource::Data);
        let current = Some(limit.current.unwrap_or(u64::MAX).min(MEMORY_BYTES_MAX));
        // Some systems have no such limit.
        let _ = setrlimit(Resource::Data, Rlimit { current, ..limit });
        events::listen(is_verbose);
        let mut tally = Tally::default();
        let result = play(&run, &mut tally);
        // A panic comes first, because it may have caused any other violation.
        let violation = match events::first_panic().map_or(result, |panic| broken(Promise::Runs, panic)) {
            Ok(()) => None,
            Err(Trouble::Broken(violation) | Trouble::Late(violation)) => Some(violation.into()),
            Err(Trouble::Cannot(why)) => return Err(why),
        };
        Ok(Outcome { violation, tally, digest: events::digest() })
    });
    print(&serde_json::to_string(&outcome).unwrap_or_default());
    std::process::exit(0)
}
