//! `quorate lock`: runs a program while this process holds a lock, with the habits of `flock` and `timeout`.

use std::ffi::OsString;
use std::future::{pending, poll_fn};
use std::io;
use std::os::unix::process::ExitStatusExt as _;
use std::pin::pin;
use std::process::{Command, ExitStatus};
use std::task::Poll;
use std::time::Duration;

use clap::Args;
use quorate_node::show::message;
use rustix::process::Signal;
use tokio::signal::unix::{self, SignalKind};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::api::KeyInfo;
use crate::cli::exit::{Exit, Failure};
use crate::cli::kv::{TIMEOUT, checked};
use crate::cli::leases::seconds;
use crate::cli::process_group::{Guard, ProcessGroup};
use crate::cli::{Global, output};
use crate::client::{Client, Consistency, Lock, RangeQuery};

/// The end of `--help`.
pub(super) const DETAILS: &str = "\
The program runs in a process group, and the lock is held until all processes
of that group have ended. It gets the fencing token in QUORATE_LOCK_REVISION.
Signals are passed on to the group. If the lock cannot be renewed, the group
gets SIGTERM, and SIGKILL a twelfth of --ttl later, before the lock expires.

With --exit-code, the exit code is that of the program, 128 plus its signal, or:
  124  the lock was not free in time
  125  the lock was lost, or a request failed
  126  the program cannot be run
  127  the program does not exist";

/// Exit codes as `timeout` has them.
const NOT_FREE: u8 = 124;
const FAILED: u8 = 125;
const NOT_RUNNABLE: u8 = 126;
const NOT_FOUND: u8 = 127;
const SIGNALED: u8 = 128;

/// The program is told to end one part in so many of the time to live before the lock is lost.
const WARNING_PARTS: u32 = 12;

/// Wait after which the command says what it waits for, and the interval at which it looks whether that has changed.
const NOTE_AFTER: Duration = Duration::from_millis(500);
const NOTE_INTERVAL: Duration = Duration::from_secs(10);

/// Interval at which the group is checked without a signal. Only the ends of children send one.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Args)]
pub(crate) struct LockArgs {
    /// The key, which exists while the lock is held
    key: String,
    /// Time after which the lock is free if this process dies
    #[arg(long, value_name = "SECONDS", value_parser = seconds, default_value_t = 15)]
    ttl: u64,
    /// Fail at once if the lock is held
    #[arg(long, short, conflicts_with = "wait")]
    no_wait: bool,
    /// Fail if the lock is not free within this time [default: no limit]
    #[arg(long, short, value_name = "SECONDS", value_parser = seconds)]
    wait: Option<u64>,
    /// Time that the program has to end after SIGTERM or SIGINT, before it is killed
    #[arg(long, short, value_name = "SECONDS", value_parser = seconds, default_value_t = 10)]
    kill_after: u64,
    /// End with the exit code of the program
    #[arg(long)]
    exit_code: bool,
    /// The program and its arguments
    #[arg(last = true, required = true, value_name = "PROGRAM")]
    program: Vec<OsString>,
}

/// Why the program was told to end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Interruption {
    Signal(Signal),
    NotRenewed,
    Lost,
}

/// The signals that this process handles.
struct Signals(Vec<(Signal, unix::Signal)>);

pub(crate) async fn run(global: &Global, args: LockArgs) -> Result<(), Failure> {
    let failed = |failure: Failure| args.with_status(failure, FAILED);
    checked(&args.key).map_err(failed)?;
    let client = global.client(TIMEOUT);
    // Learn about other nodes, on which the lease can be renewed if this one fails.
    client.learn_members().await.map_err(|error| failed(error.into()))?;
    let guard = Guard::start()
        .map_err(|error| failed(Failure::other(format!("cannot start the guard process: {error}"))))?;
    let mut signals = Signals::listen().map_err(|error| failed(error.into()))?;
    let lock = acquire(global, &client, &args, &mut signals).await?;
    let result = run_program(global, &args, &lock, guard, &mut signals).await;
    // The exit code tells whether the program has run. The lock expires in any case, so a signal ends this wait.
    let failure = tokio::select! {
        biased;
        released = timeout(args.ttl(), lock.release()) => released.ok().and_then(Result::err).map(|error| error.to_string()),
        _ = signals.next_ending() => Some("interrupted".to_owned()),
    };
    if let Some(cause) = failure {
        note(global, &format!("warning: the lock stays for up to {} seconds: {cause}", args.ttl));
    }
    result
}

async fn acquire(
    global: &Global,
    client: &Client,
    args: &LockArgs,
    signals: &mut Signals,
) -> Result<Lock, Failure> {
    let host = rustix::system::uname();
    let holder =
        format!("{} (pid {} on {})", args.name(), std::process::id(), host.nodename().to_string_lossy());
    let mut signal = None;
    let locked = if args.no_wait {
        client.try_lock(&args.key, holder.as_bytes(), args.ttl()).await
    } else {
        let end = async {
            tokio::select! {
                biased;
                received = signals.next_ending() => signal = Some(received),
                () = sleep(args.wait.map_or(Duration::MAX, Duration::from_secs)) => {}
                () = note_holders(global, client, &args.key) => {}
            }
        };
        client.lock_until(&args.key, holder.as_bytes(), args.ttl(), end).await
    };
    match (locked.map_err(|error| args.with_status(error.into(), FAILED))?, signal) {
        (Some(lock), _) => Ok(lock),
        (None, Some(signal)) => Err(Failure::other("").with_status(status_of_signal(signal.as_raw()))),
        (None, None) => {
            let obstacle = obstacle(&client.with_timeout(Duration::from_secs(1)), &args.key).await;
            let failure = Failure::new(
                Exit::NotFound,
                "locked",
                format!("the lock {:?} is not free: {obstacle}", args.key),
            );
            Err(args.with_status(failure, NOT_FREE))
        }
    }
}

/// Says what the command waits for, whenever that changes. Never ends.
async fn note_holders(global: &Global, client: &Client, key: &str) {
    if global.json {
        return pending().await;
    }
    let (client, mut noted) = (client.with_timeout(Duration::from_secs(2)), String::new());
    sleep(NOTE_AFTER).await;
    loop {
        let obstacle = obstacle(&client, key).await;
        if obstacle != noted {
            note(global, &format!("waiting for the lock {key:?}: {obstacle}"));
            noted = obstacle;
        }
        sleep(NOTE_INTERVAL).await;
    }
}

/// Why a lock cannot be taken now.
async fn obstacle(client: &Client, key: &str) -> String {
    let Ok(page) = client.range_with_expiry(&RangeQuery::only(key), Consistency::Linearizable).await else {
        return "the cluster does not respond, or has no quorum".to_owned();
    };
    let Some(KeyInfo { pair, remaining_ms, .. }) = page.entries.into_iter().next() else {
        return "earlier waiters come first, or the cluster is slow".to_owned();
    };
    let holder = pair.value.text.or(pair.value.base64).unwrap_or_default();
    let permanent = if remaining_ms.is_none() {
        "; the key does not expire, so it stays until it is deleted"
    } else {
        ""
    };
    format!("it is held by {:?}, since revision {}{permanent}", message(&holder), pair.revision)
}

async fn run_program(
    global: &Global,
    args: &LockArgs,
    lock: &Lock,
    guard: Guard,
    signals: &mut Signals,
) -> Result<(), Failure> {
    let name = args.name();
    let lost = |what: &str| {
        args.with_status(
            Failure::new(Exit::Failed, "lock_lost", format!("the lock was lost, so {name} was {what}")),
            FAILED,
        )
    };
    // This process may have been paused since it got the lock.
    let deadline = *lock.lease().deadline().borrow();
    if lock.lease().is_lost() || Instant::now() + args.ttl() / WARNING_PARTS >= deadline {
        return Err(lost("not started"));
    }
    let mut command = Command::new(args.program.first().cloned().unwrap_or_default());
    command.args(args.program.iter().skip(1)).env("QUORATE_LOCK_REVISION", lock.revision().to_string());
    let group = ProcessGroup::start(&mut command, guard, deadline).map_err(|error| {
        let status = if error.kind() == io::ErrorKind::NotFound { NOT_FOUND } else { NOT_RUNNABLE };
        args.with_status(Failure::other(format!("cannot run {name}: {error}")), status)
    })?;
    match supervise(global, args, lock, group, signals).await {
        (_, Some(Interruption::Lost)) => Err(lost("killed")),
        (_, Some(Interruption::NotRenewed)) => {
            Err(lost("terminated; the cluster has confirmed no renewal in time"))
        }
        (status, _) if args.exit_code && !status.success() => {
            let code = status.code().map(|code| code as u8).or(status.signal().map(status_of_signal));
            Err(Failure::other("").with_status(code.unwrap_or(FAILED)))
        }
        (status, Some(Interruption::Signal(signal))) if !args.exit_code => {
            let cause = if signal == Signal::INT { "interrupted" } else { "terminated" };
            Err(Failure::new(Exit::Failed, "interrupted", format!("{cause}, so {name} was ended ({status})")))
        }
        (status, _) if status.success() => Ok(()),
        (status, _) => Err(Failure::other(format!("{name} failed ({status})"))),
    }
}

/// Waits until all processes of the group have ended, and ends them before the lock does.
async fn supervise(
    global: &Global,
    args: &LockArgs,
    lock: &Lock,
    mut group: ProcessGroup,
    signals: &mut Signals,
) -> (ExitStatus, Option<Interruption>) {
    let (mut deadline, mut lost) = (lock.lease().deadline(), pin!(lock.lost()));
    let (mut interruption, mut kill_at, mut is_noted) = (None, None, false);
    deadline.mark_changed();
    loop {
        let is_held = !matches!(interruption, Some(Interruption::Lost | Interruption::NotRenewed));
        let warn_at = *deadline.borrow() - args.ttl() / WARNING_PARTS;
        let mut interrupt = |group: &ProcessGroup, signal, cause| {
            group.signal(signal);
            kill_at.get_or_insert(Instant::now() + Duration::from_secs(args.kill_after));
            Some(cause)
        };
        tokio::select! {
            biased;
            () = &mut lost, if interruption != Some(Interruption::Lost) => interruption = interrupt(&group, Signal::KILL, Interruption::Lost),
            Ok(()) = deadline.changed() => group.extend(*deadline.borrow()),
            () = sleep_until(warn_at), if is_held => interruption = interrupt(&group, Signal::TERM, Interruption::NotRenewed),
            signal = signals.next() => match signal {
                Signal::CHILD => {}
                // The lock would expire while this process is stopped.
                Signal::TSTP => note(global, "a program that holds a lock cannot be suspended"),
                Signal::TERM | Signal::INT if is_held => interruption = interrupt(&group, signal, Interruption::Signal(signal)),
                _ => group.signal(signal),
            },
            () = sleep(POLL_INTERVAL) => {
                if group.is_orphaned() && interruption.is_none() && !std::mem::replace(&mut is_noted, true) {
                    note(global, &format!("{} has ended; the lock is held until the processes that it has started end too", args.name()));
                }
            }
        }
        if kill_at.is_some_and(|at| at <= Instant::now()) {
            group.signal(Signal::KILL);
        }
        if let Some(status) = group.poll() {
            // The guard may have killed the group while this process was stopped.
            return (status, if lock.lease().is_lost() { Some(Interruption::Lost) } else { interruption });
        }
    }
}

impl LockArgs {
    fn ttl(&self) -> Duration {
        Duration::from_secs(self.ttl)
    }

    fn name(&self) -> String {
        self.program.first().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default()
    }

    /// Gives a failure the exit code that it has with `--exit-code`.
    fn with_status(&self, failure: Failure, status: u8) -> Failure {
        if self.exit_code { failure.with_status(status) } else { failure }
    }
}

impl Signals {
    fn listen() -> io::Result<Self> {
        // A handler would undo `nohup`: for this process, and for the program, which inherits only that a signal is ignored.
        let ignored = ignored_signals();
        let passed = [Signal::HUP, Signal::QUIT, Signal::USR1, Signal::USR2, Signal::TSTP];
        let passed = passed.into_iter().filter(|signal| ignored >> (signal.as_raw() - 1) & 1 == 0);
        let listen = |signal: Signal| Ok((signal, unix::signal(SignalKind::from_raw(signal.as_raw()))?));
        [Signal::TERM, Signal::INT]
            .into_iter()
            .chain(passed)
            .chain([Signal::CHILD])
            .map(listen)
            .collect::<Result<_, _>>()
            .map(Self)
    }

    /// Cancellation safe.
    async fn next(&mut self) -> Signal {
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
    async fn next_ending(&mut self) -> Signal {
        loop {
            match self.next().await {
                Signal::CHILD | Signal::TSTP => {}
                signal => return signal,
            }
        }
    }
}

/// The signals that this process ignores, as bits. Only Linux tells them to safe code.
fn ignored_signals() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or(0)
}

fn status_of_signal(signal: i32) -> u8 {
    SIGNALED.wrapping_add(signal as u8)
}

fn note(global: &Global, text: &str) {
    if !global.json {
        output::note(&message(text));
    }
}
