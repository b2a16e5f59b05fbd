//! What happens in the process of a sequence: the log of each machine, and a digest of all lines, requests and responses.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::net::IpAddr;
use std::path::Path;
use std::time::UNIX_EPOCH;
use std::{fs, io};

use quorate_node::site::Site;
use quorate_node::testing::World;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::SubscriberExt as _;

use super::sites::{OPERATOR, address};
use crate::acts::MACHINES;

#[derive(Default)]
struct Events {
    logs: BTreeMap<IpAddr, String>,
    digest: DefaultHasher,
    panic: Option<String>,
    /// Whether the operator's log has all requests.
    is_verbose: bool,
}

thread_local! {
    static EVENTS: RefCell<Events> = RefCell::default();
}

/// Adds the events of `tracing` to the log of the machine that runs.
struct Line;

/// Collects log lines and panics from now on. `QUORATE_LOG` chooses the lines, as for the server.
pub(super) fn listen(is_verbose: bool) {
    EVENTS.with_borrow_mut(|events| events.is_verbose = is_verbose);
    let wanted = std::env::var("QUORATE_LOG").ok().and_then(|wanted| wanted.parse().ok());
    let filter = wanted.unwrap_or_else(|| Targets::new().with_default(LevelFilter::INFO));
    let lines = tracing_subscriber::fmt::layer().with_ansi(false).without_time().with_writer(|| Line);
    // It is the only one of this process.
    let _ = tracing::subscriber::set_global_default(tracing_subscriber::registry().with(lines).with(filter));
    std::panic::set_hook(Box::new(|panic| {
        // For the case that this process does not survive it.
        eprintln!("{panic}");
        if let Some(machine) = World::here() {
            add(machine, &format!("{panic}\n"));
            EVENTS.with_borrow_mut(|events| _ = events.panic.get_or_insert(format!("{machine} {panic}")));
        }
    }));
}

/// Adds text to the log of a machine.
pub(super) fn add(machine: IpAddr, text: &str) {
    EVENTS.with_borrow_mut(|events| {
        (machine, text).hash(&mut events.digest);
        events.logs.entry(machine).or_default().push_str(text);
    });
}

/// Adds something to the digest. It is described only if all logs are kept.
pub(super) fn note(event: impl Hash, describe: impl FnOnce() -> String) {
    EVENTS.with_borrow_mut(|events| {
        event.hash(&mut events.digest);
        if events.is_verbose {
            events.logs.entry(OPERATOR).or_default().push_str(&describe());
        }
    });
}

pub(super) fn with_log<T>(machine: IpAddr, read: impl FnOnce(&str) -> T) -> T {
    EVENTS.with_borrow(|events| read(events.logs.get(&machine).map_or("", String::as_str)))
}

pub(super) fn digest() -> u64 {
    EVENTS.with_borrow(|events| events.digest.finish())
}

/// The first panic of a node or a command, also if it went on afterwards.
pub(super) fn first_panic() -> Option<String> {
    EVENTS.with_borrow(|events| events.panic.clone())
}

/// Writes the acts and the logs to a real folder.
pub(super) fn write_logs(dir: &Path) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    let machines = (1..=MACHINES).map(|number| (address(number), format!("log-{number}")));
    for (machine, name) in machines.chain([(OPERATOR, "acts".to_owned())]) {
        with_log(machine, |log| if log.is_empty() { Ok(()) } else { fs::write(dir.join(name), log) })?;
    }
    Ok(())
}

impl io::Write for Line {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if let Some(machine) = World::here() {
            // The calendar begins at a multiple of this, and jumps by whole days.
            let ms =
                Site::default().now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() % 3_600_000;
            add(machine, &format!("{:4}.{:03} {}", ms / 1000, ms % 1000, String::from_utf8_lossy(line)));
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
