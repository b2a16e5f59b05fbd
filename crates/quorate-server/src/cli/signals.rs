//! The signals that `quorate lock` handles.

use std::future::poll_fn;
use std::io;
use std::task::Poll;

use nix::sys::signal::{SIGTTOU, SigSet};
use rustix::process::Signal;
use tokio::signal::unix::{self, SignalKind};

/// Signals that end a process without handlers, besides SIGTERM and SIGINT.
const ENDING: [Signal; 5] = [Signal::HUP, Signal::QUIT, Signal::USR1, Signal::USR2, Signal::ALARM];

/// Signals that matter only while a program runs. Until then, this process may be stopped like any other.
const OF_HOLDER: [Signal; 4] = [Signal::TSTP, Signal::TTIN, Signal::TTOU, Signal::WINCH];

pub(super) struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    /// Handles the signals that would end this process.
    pub(super) fn listen() -> io::Result<Self> {
        let mut signals = Self(Vec::new());
        signals.add([Signal::TERM, Signal::INT].into_iter().chain(unless_ignored(ENDING)))?;
        Ok(signals)
    }

    /// Also handles those of children and of the terminal.
    pub(super) fn listen_as_holder(&mut self) -> io::Result<()> {
        self.add(unless_ignored(OF_HOLDER).chain([Signal::CHILD]))
    }

    fn add(&mut self, signals: impl Iterator<Item = Signal>) -> io::Result<()> {
        for signal in signals {
            self.0.push((signal, unix::signal(SignalKind::from_raw(signal.as_raw()))?));
        }
        Ok(())
    }

    /// Cancellation safe.
    pub(super) async fn next(&mut self) -> Signal {
        poll_fn(|context| {
            let received = self
                .0
                .iter_mut()
                .find_map(|(signal, stream)| stream.poll_recv(context).is_ready().then_some(*signal));
            received.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }

    /// Waits for a signal that would end a process without handlers. Cancellation safe.
    pub(super) async fn next_ending(&mut self) -> Signal {
        loop {
            let signal = self.next().await;
            if signal != Signal::CHILD && !OF_HOLDER.contains(&signal) {
                return signal;
            }
        }
    }
}

/// Lets this thread write to the terminal from the background. With `stty tostop` and a handler, the write would be repeated forever.
pub(super) fn allow_background_output() {
    let _ = SigSet::from(SIGTTOU).thread_block();
}

/// Ends this process by SIGINT. A shell goes on with its script after Ctrl-C if the command has ended in any other way.
pub(super) fn exit_as_interrupted() {
    // The first process of a container cannot end itself by a signal, and would abort.
    if std::process::id() != 1 {
        let _ = signal_hook::low_level::emulate_default_handler(Signal::INT.as_raw());
    }
}

/// A handler would undo `nohup`: for this process, and for the program, which inherits only that a signal is ignored. Only Linux tells
/// safe code which ones are.
fn unless_ignored(signals: impl IntoIterator<Item = Signal>) -> impl Iterator<Item = Signal> {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let ignored = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or(0);
    signals.into_iter().filter(move |signal| ignored >> (signal.as_raw() - 1) & 1 == 0)
}
