//! What happens in the process of a sequence: the log of each machine, its panics, and a digest of all events.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::io;
use std::time::UNIX_EPOCH;

use quorate_host::Host;
use tracing_subscriber::filter::{FilterExt as _, LevelFilter, Targets};
use tracing_subscriber::layer::{Layer as _, SubscriberExt as _};

use super::here;

#[derive(Default)]
struct Events {
    logs: BTreeMap<u64, String>,
    digest: DefaultHasher,
    panic: Option<String>,
    /// Whether all events are printed.
    is_verbose: bool,
}

thread_local! {
    static EVENTS: RefCell<Events> = RefCell::default();
}

/// Adds the events of `tracing` to the log of the machine that runs.
struct Line;

/// Collects log lines and panics from now on. `QUORATE_LOG` can only add lines, because oracles read those of the level `info`.
pub(super) fn listen(is_verbose: bool) {
    EVENTS.with_borrow_mut(|events| events.is_verbose = is_verbose);
    let wanted: Option<Targets> = std::env::var("QUORATE_LOG").ok().and_then(|wanted| wanted.parse().ok());
    let filter = wanted.unwrap_or_default().or(LevelFilter::INFO);
    let lines = tracing_subscriber::fmt::layer().with_ansi(false).without_time().with_writer(|| Line);
    // It is the only one of this process.
    let _ = tracing::subscriber::set_global_default(
        tracing_subscriber::registry().with(lines.with_filter(filter)),
    );
    std::panic::set_hook(Box::new(|panic| {
        // For the case that this process does not survive it.
        eprintln!("{panic}");
        if let Some(machine) = here() {
            log(machine, &format!("{panic}\n"));
            EVENTS.with_borrow_mut(|events| {
                _ = events.panic.get_or_insert(format!("machine {machine} {panic}"))
            });
        }
    }));
}

/// Adds lines to the log of a machine.
pub(crate) fn log(machine: u64, text: &str) {
    EVENTS.with_borrow_mut(|events| {
        (machine, text).hash(&mut events.digest);
        events.logs.entry(machine).or_default().push_str(text);
        if events.is_verbose {
            eprint!("{machine} {text}");
        }
    });
}

/// Prints a line with the machine and the time, if the run is verbose.
pub(crate) fn note(what: impl Display) {
    if let Some(machine) = here().filter(|_| EVENTS.with_borrow(|events| events.is_verbose)) {
        eprintln!("{machine} {} {what}", time());
    }
}

/// Adds something to the digest.
pub(crate) fn hash(event: impl Hash) {
    EVENTS.with_borrow_mut(|events| event.hash(&mut events.digest));
}

pub(crate) fn with_log<T>(machine: u64, read: impl FnOnce(&str) -> T) -> T {
    EVENTS.with_borrow(|events| read(events.logs.get(&machine).map_or("", String::as_str)))
}

pub(super) fn digest() -> u64 {
    EVENTS.with_borrow(|events| events.digest.finish())
}

/// The first panic of a node or a command, also if it went on afterwards.
pub(super) fn first_panic() -> Option<String> {
    EVENTS.with_borrow(|events| events.panic.clone())
}

/// The seconds since the start. Wall clocks begin at a multiple of half an hour, and their errors are such multiples too.
fn time() -> String {
    let ms = Host::default().now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() % 1_800_000;
    format!("{:4}.{:03}", ms / 1000, ms % 1000)
}

impl io::Write for Line {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if let Some(machine) = here() {
            log(machine, &format!("{} {}", time(), String::from_utf8_lossy(line)));
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
