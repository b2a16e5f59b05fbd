//! `quorate lock`: runs a program while this process holds a lock, with the habits of `flock` and `timeout`.

use std::ffi::OsString;
use std::future::pending;
use std::io;
use std::os::unix::process::ExitStatusExt as _;
use std::pin::pin;
use std::process::ExitStatus;
use std::time::Duration;

use clap::Args;
use quorate_node::show::message;
use quorate_service::Failure;
use quorate_service::extension::cli::Exit;
use rustix::process::Signal;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::api::KeyInfo;
use crate::cli::kv::{TIMEOUT, checked};
use crate::cli::leases::seconds;
use crate::cli::process_group::{Guard, ProcessGroup};
use crate::cli::signals::{Signals, allow_background_output, exit_as_interrupted};
use crate::cli::{ServerGlobal, output};
use crate::client::{Client, ClientError, Lock};

/// The end of `--help`.
pub(super) const DETAILS: &str = "\
The lock is held until the program and all processes that it has started have
ended, except daemons. It gets the fencing token in QUORATE_LOCK_REVISION.
Signals are passed on. If the lock cannot be renewed, the processes get
SIGTERM, and SIGKILL a twelfth of --ttl later, before the lock expires.
--timeout limits each request; only --wait limits the wait.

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

/// The program is asked to end one part in so many of the time to live before the lock is lost.
const WARNING_PARTS: u32 = 12;

/// Wait after which the command says what it waits for, and the interval at which it looks whether that has changed.
const NOTE_AFTER: Duration = Duration::from_millis(500);
const NOTE_INTERVAL: Duration = Duration::from_secs(10);

/// Maximum number of notes that wait to be written.
const NOTES_MAX: usize = 2;

/// Maximum time for a request after a signal, and for one that only explains a wait.
const LAST_REQUEST_MAX: Duration = Duration::from_secs(2);

/// Interval at which the group is checked without a signal. Only the ends of children send one.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Args)]
pub(crate) struct LockArgs {
    /// The key, which exists while the lock is held
    key: String,
    /// Time after which the lock is free if this process dies
    #[arg(long, value_name = "SECONDS", value_parser = seconds, default_value_t = 15)]
    ttl: u64,
    /// Fail at once if the lock is held, without a place in the queue
    #[arg(long, short, conflicts_with = "wait")]
    no_wait: bool,
    /// Fail if the lock is not free within this time [default: no limit]
    #[arg(long, short, value_name = "SECONDS", value_parser = duration)]
    wait: Option<Duration>,
    /// Time that the program has to end after SIGTERM or SIGINT, before it is killed
    #[arg(long, short, value_name = "SECONDS", value_parser = duration, default_value = "10")]
    kill_after: Duration,
    /// End with the exit code of the program
    #[arg(long)]
    exit_code: bool,
    /// The program and its arguments
    #[arg(last = true, required = true, value_name = "PROGRAM")]
    program: Vec<OsString>,
}

/// Why the program was asked to end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Interruption {
    Signal(Signal),
    NotRenewed,
    Lost,
}

pub(crate) async fn run(global: &ServerGlobal, args: LockArgs) -> Result<(), Failure> {
    let failed = |failure: Failure| args.with_status(failure, FAILED);
    checked(&args.key).map_err(failed)?;
    let guard = Guard::start()
        .map_err(|error| failed(Failure::other(format!("cannot start the guard process: {error}"))))?;
    let mut signals = Signals::listen().map_err(|error| failed(error.into()))?;
    let lock = acquire(global, &args, &mut signals).await?;
    let result = run_program(global, &args, &lock, guard, &mut signals).await;
    // The lock expires in any case, so a signal shortens this wait.
    let failure = tokio::select! {
        biased;
        released = timeout(args.ttl(), lock.release()) => released.ok().and_then(Result::err).map(|error| error.to_string()),
        () = async { signals.next_ending().await; sleep(LAST_REQUEST_MAX).await } => Some("interrupted".to_owned()),
    };
    allow_background_output();
    if let Some(cause) = failure.filter(|_| !global.json) {
        output::note(&message(&format!("warning: the lock stays for up to {} seconds: {cause}", args.ttl)));
    }
    outcome(&args, result?)
}

async fn acquire(global: &ServerGlobal, args: &LockArgs, signals: &mut Signals) -> Result<Lock, Failure> {
    let (client, host) = (global.client(TIMEOUT), rustix::system::uname());
    let holder =
        format!("{} (pid {} on {})", args.name(), std::process::id(), host.nodename().to_string_lossy());
    let failed = |error: ClientError| args.with_status(error.into(), FAILED);
    let interrupted = |signal: Signal| {
        if signal == Signal::INT {
            exit_as_interrupted();
        }
        Failure::other("").with_status(status_of_signal(signal.as_raw()))
    };
    let not_free = |cause: &str| {
        let text = format!("the lock {:?} is not free: {cause}", args.key);
        args.with_status(Failure::new(Exit::NotFound, "locked", text), NOT_FREE)
    };
    if !args.no_wait && args.wait != Some(Duration::ZERO) {
        let mut signal = None;
        let end = async {
            tokio::select! {
                biased;
                received = signals.next_ending() => signal = Some(received),
                () = sleep(args.wait.unwrap_or(Duration::MAX)) => {}
                () = note_obstacles(global, &client, &args.key, &holder) => {}
            }
        };
        if let Some(lock) = wait_for_lock(&client, args, &holder, end).await.map_err(failed)? {
            return Ok(lock);
        }
        if let Some(signal) = signal {
            return Err(interrupted(signal));
        }
        // The time may have ended during the first requests. A lock that is free then gets one more try.
        let obstacle = obstacle(&client, &args.key, &holder).await;
        let after_wait = |error| failed(error).with_note("this was the last request, after --wait had ended");
        if let Some(cause) = obstacle.map_err(after_wait)? {
            return Err(not_free(&cause));
        }
    }
    let locked = tokio::select! {
        biased;
        locked = client.try_lock(&args.key, holder.as_bytes(), args.ttl()) => locked.map_err(failed)?,
        signal = signals.next_ending() => return Err(interrupted(signal)),
    };
    let Some(lock) = locked else {
        let cause = obstacle(&client, &args.key, &holder).await.ok().flatten();
        return Err(not_free(cause.as_deref().unwrap_or("it was held a moment ago, or the cluster is slow")));
    };
    Ok(lock)
}

/// Waits for the lock until `end`, also if the cluster has no quorum at first.
async fn wait_for_lock(
    client: &Client,
    args: &LockArgs,
    holder: &str,
    end: impl Future<Output = ()>,
) -> Result<Option<Lock>, ClientError> {
    let mut end = pin!(end);
    loop {
        match client.lock_until(&args.key, holder.as_bytes(), args.ttl(), &mut end).await {
            Err(ClientError::NotAccepted { .. } | ClientError::OutcomeUnknown { .. }) => {}
            // Addresses at which no server has ever responded are more often a typo than an outage.
            Err(ClientError::Unavailable { .. }) if args.wait.is_some() => {}
            result => return result,
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Says what the command waits for, whenever that changes. Never ends.
async fn note_obstacles(global: &ServerGlobal, client: &Client, key: &str, own: &str) {
    if global.json {
        return pending().await;
    }
    let mut noted = None;
    sleep(NOTE_AFTER).await;
    loop {
        let obstacle = obstacle(client, key, own).await.unwrap_or_else(|error| match error {
            ClientError::Refused(body) => Some(body.error),
            _ => Some("the cluster does not respond, or has no quorum".to_owned()),
        });
        if let Some(cause) = obstacle.as_ref().filter(|_| obstacle != noted) {
            note(global, &format!("waiting for the lock {key:?}: {cause}"));
        }
        noted = obstacle;
        sleep(NOTE_INTERVAL).await;
    }
}

/// Why the client that is called `own` cannot take a lock now. `None` if it can.
async fn obstacle(client: &Client, key: &str, own: &str) -> Result<Option<String>, ClientError> {
    let blocker = client.with_timeout(LAST_REQUEST_MAX).lock_blocker(key, own).await?;
    Ok(blocker.map(|KeyInfo { pair, remaining_ms, lease, .. }| {
        let name = message(&pair.value.text.or(pair.value.base64).unwrap_or_default());
        match (pair.key == key, remaining_ms) {
            (true, Some(_)) => format!("it is held by {name:?}, since revision {}", pair.revision),
            (true, None) => format!(
                "it is held by {name:?}, since revision {}; the key does not expire, so it stays until it is deleted",
                pair.revision
            ),
            (false, _) => format!(
                "the earlier waiter {name:?} comes first; if it has died, its place ends with lease {}",
                lease.unwrap_or_default()
            ),
        }
    }))
}

async fn run_program(
    global: &ServerGlobal,
    args: &LockArgs,
    lock: &Lock,
    guard: Guard,
    signals: &mut Signals,
) -> Result<(ExitStatus, Option<Interruption>), Failure> {
    signals.listen_as_holder().map_err(|error| args.with_status(error.into(), FAILED))?;
    // This process may have been paused since it got the lock.
    let deadline = lock.lease().deadline().borrow().clone();
    if lock.lease().is_lost() || deadline.remaining() <= args.ttl() / WARNING_PARTS {
        return Err(args.lost("was not started"));
    }
    let group = ProcessGroup::start(&args.program, lock.revision(), guard, deadline).map_err(|error| {
        let status = if error.kind() == io::ErrorKind::NotFound { NOT_FOUND } else { NOT_RUNNABLE };
        args.with_status(Failure::other(format!("cannot run {}: {error}", args.name())), status)
    })?;
    Ok(supervise(global, args, lock, group, signals).await)
}

/// The result of the command, after the program has ended.
fn outcome(args: &LockArgs, ended: (ExitStatus, Option<Interruption>)) -> Result<(), Failure> {
    let name = args.name();
    match ended {
        (status, Some(Interruption::Lost)) if status.code().is_some() => {
            Err(args.lost(&format!("and its processes may not have finished ({status})")))
        }
        (_, Some(Interruption::Lost)) => Err(args.lost("was killed")),
        (_, Some(Interruption::NotRenewed)) => {
            Err(args.lost("was terminated; the cluster has confirmed no renewal in time"))
        }
        (status, _) if args.exit_code && !status.success() => {
            if status.signal() == Some(Signal::INT.as_raw()) {
                exit_as_interrupted();
            }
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
    global: &ServerGlobal,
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
        let warn_at = deadline.borrow().instant() - args.ttl() / WARNING_PARTS;
        let mut interrupt = |group: &mut ProcessGroup, signal, cause| {
            group.signal(signal);
            kill_at.get_or_insert(Instant::now() + args.kill_after);
            Some(cause)
        };
        tokio::select! {
            biased;
            () = &mut lost, if interruption != Some(Interruption::Lost) => interruption = interrupt(&mut group, Signal::KILL, Interruption::Lost),
            Ok(()) = deadline.changed() => group.extend(deadline.borrow().clone()),
            () = sleep_until(warn_at), if is_held => interruption = interrupt(&mut group, Signal::TERM, Interruption::NotRenewed),
            signal = signals.next() => match signal {
                Signal::CHILD | Signal::TTIN | Signal::TTOU => {}
                // The lock would expire while this process is stopped.
                Signal::TSTP => note(global, "a program that holds a lock cannot be suspended"),
                Signal::TERM | Signal::INT if is_held => interruption = interrupt(&mut group, signal, Interruption::Signal(signal)),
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

    fn lost(&self, consequence: &str) -> Failure {
        let text = format!("the lock was lost, so {} {consequence}", self.name());
        self.with_status(Failure::new(Exit::Failed, "lock_lost", text), FAILED)
    }

    /// Gives a failure the exit code that it has with `--exit-code`.
    fn with_status(&self, failure: Failure, status: u8) -> Failure {
        if self.exit_code { failure.with_status(status) } else { failure }
    }
}

/// Parses a time that may be zero, or have a fraction.
fn duration(text: &str) -> Result<Duration, String> {
    let short = text.parse().ok().filter(|seconds| (0.0..86_400.0).contains(seconds));
    short.map_or_else(
        || seconds(text).map(Duration::from_secs),
        |seconds| Ok(Duration::from_secs_f64(seconds)),
    )
}

fn status_of_signal(signal: i32) -> u8 {
    SIGNALED.wrapping_add(signal as u8)
}

/// Prints a note from another thread. Standard error may be a pipe that is full, and this task must go on supervising the program.
fn note(global: &ServerGlobal, text: &str) {
    static UNWRITTEN: Semaphore = Semaphore::const_new(NOTES_MAX);
    if let Some(permit) = UNWRITTEN.try_acquire().ok().filter(|_| !global.json) {
        let text = message(text);
        tokio::task::spawn_blocking(move || {
            allow_background_output();
            output::note(&text);
            drop(permit);
        });
    }
}
