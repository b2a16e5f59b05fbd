//! The processes of a program that runs under a lock.
//!
//! Most programs are scripts, whose work is done by their children. So signals go to the program's process group, and to the groups that
//! its descendants create. The lock is held until all are empty. If `quorate lock` itself is killed or stopped, a guard process kills
//! them before the lock can expire.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use nix::sys::signal::{self as mask, SigSet, SigmaskHow};
// In a PID namespace these return 0 for an id outside of it, which the types of `rustix` cannot hold.
use nix::unistd::{getpgrp, getppid, tcgetpgrp, tcsetpgrp};
use rustix::io::Errno;
use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process_group, test_kill_process_group, wait};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt as _, AsyncRead, BufReader};

use crate::cli::descendants::{Descendants, HOLDER_VARIABLE, has_other_child};
use crate::cli::signals::Signals;
use crate::client::Moment;

/// The running guard process. Each line of its input is an [`GuardOrder`].
pub(super) struct Guard(Child);

/// What the guard does unless another order follows in time.
#[derive(Default, Serialize, Deserialize)]
struct GuardOrder {
    kill_after: Duration,
    groups: BTreeSet<i32>,
    descendants: Descendants,
}

/// A running program and its descendants.
pub(super) struct ProcessGroup {
    /// The group of the program itself.
    id: Pid,
    /// That one, and the known groups of descendants, until they are empty.
    groups: BTreeSet<i32>,
    descendants: Descendants,
    guard: Guard,
    deadline: Moment,
    /// That of the program itself, once it has ended.
    status: Option<ExitStatus>,
    /// Whether the group is stopped because it has used the terminal.
    needs_terminal: bool,
}

impl Guard {
    /// Starts the guard. It has a process group of its own, so that Ctrl-C and Ctrl-Z do not reach it.
    pub(super) fn start() -> io::Result<Self> {
        // An upgrade may have replaced the file.
        let program = std::env::current_exe().ok().filter(|path| path.exists());
        let mut command = Command::new(program.unwrap_or_else(|| "/proc/self/exe".into()));
        command
            .arg("lock-guard")
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        command.spawn().map(Self)
    }

    fn id(&self) -> Pid {
        Pid::from_child(&self.0)
    }

    fn send(&mut self, order: &GuardOrder) {
        let line = serde_json::to_string(order).unwrap_or_default() + "\n";
        // Without its guard, this process still does all that it can.
        self.0.stdin.take_if(|input| input.write_all(line.as_bytes()).is_err());
    }
}

impl ProcessGroup {
    /// Starts a program, which may run until the deadline.
    pub(super) fn start(
        program: &[OsString],
        revision: u64,
        guard: Guard,
        deadline: Moment,
    ) -> io::Result<Self> {
        // Orphans become children of this process, where they can be found. In a container without an init, they would otherwise stay
        // in the group as zombies.
        #[cfg(target_os = "linux")]
        let _ = rustix::process::set_child_subreaper(Some(getpid()));
        let (own, guard_id) = (getpid().as_raw_pid(), guard.id().as_raw_pid());
        let descendants = Descendants {
            holder: format!("{own}-{revision}"),
            adopter: (!has_other_child(guard_id)).then_some(own),
            spared: [getpgrp().as_raw(), guard_id],
        };
        let variables =
            [("QUORATE_LOCK_REVISION", &revision.to_string()), (HOLDER_VARIABLE, &descendants.holder)];
        let spawn = |command: &mut Command| command.envs(variables).process_group(0).spawn();
        let (name, arguments) = program.split_first().ok_or(io::ErrorKind::NotFound)?;
        let child = match spawn(Command::new(name).args(arguments)) {
            // As with `execvp`, a file without `#!` is a shell script.
            Err(error) if Errno::from_io_error(&error) == Some(Errno::NOEXEC) => {
                spawn(Command::new("/bin/sh").args(["-c", r#"exec "$0" "$@""#]).args(program))
            }
            spawned => spawned,
        };
        let id = Pid::from_child(&child?);
        let groups = [id.as_raw_pid()].into();
        let mut group =
            Self { id, groups, descendants, guard, deadline, status: None, needs_terminal: false };
        group.tell_guard();
        Ok(group)
    }

    /// Lets the processes run until a later deadline.
    pub(super) fn extend(&mut self, deadline: Moment) {
        self.deadline = deadline;
        self.tell_guard();
        self.discover();
    }

    /// Sends a signal to all processes. Stopped ones continue, or they would not see it.
    pub(super) fn signal(&mut self, signal: Signal) {
        self.discover();
        // Many programs take a second SIGINT as the order to quit without cleaning up.
        let is_passed_on = ![Signal::KILL, Signal::CONT].contains(&signal);
        let nested = if is_passed_on { self.descendants.nested(&self.groups) } else { BTreeSet::new() };
        for group in
            valid(&self.groups).filter(|group| *group == self.id || !nested.contains(&group.as_raw_pid()))
        {
            // The group may have just become empty.
            let _ = kill_process_group(group, signal).and_then(|()| kill_process_group(group, Signal::CONT));
        }
    }

    /// Whether the program itself has ended.
    pub(super) fn is_orphaned(&self) -> bool {
        self.status.is_some()
    }

    /// Looks at the children without waiting. Returns the status of the program once all groups are empty.
    pub(super) fn poll(&mut self) -> Option<ExitStatus> {
        while let Ok(Some((child, status))) = wait(WaitOptions::NOHANG | WaitOptions::UNTRACED) {
            match status.stopping_signal().and_then(Signal::from_named_raw) {
                Some(Signal::TTIN | Signal::TTOU) => self.needs_terminal = true,
                // After Ctrl-Z, the shell would go on waiting for this process, and nothing would read the terminal.
                Some(Signal::TSTP) => self.signal(Signal::CONT),
                None if child == self.id && !status.stopped() => {
                    self.status = Some(ExitStatus::from_raw(status.as_raw()))
                }
                None if child == self.guard.id() && status.signaled() => self.replace_guard(),
                _ => {}
            }
        }
        // The group gets the terminal only when it uses it. Until then, another command of the same pipeline can.
        if self.needs_terminal && pass_terminal(getpgrp().as_raw(), self.id.as_raw_pid()) {
            self.needs_terminal = false;
            self.signal(Signal::CONT);
        }
        // The id of an empty group may be used again, so the guard must forget it too.
        let is_occupied = |group: &Pid| test_kill_process_group(*group) != Err(Errno::SRCH);
        let occupied: BTreeSet<_> = valid(&self.groups).filter(is_occupied).map(Pid::as_raw_pid).collect();
        if occupied != self.groups {
            self.groups = occupied;
            self.discover();
            self.tell_guard();
        }
        let status = self.status.filter(|_| self.groups.is_empty())?;
        pass_terminal(self.id.as_raw_pid(), getpgrp().as_raw());
        Some(status)
    }

    fn discover(&mut self) {
        let groups = self.descendants.groups(&self.groups);
        if groups != self.groups {
            self.groups = groups;
            self.tell_guard();
        }
    }

    fn replace_guard(&mut self) {
        if let Ok(guard) = Guard::start() {
            self.descendants.spared = [getpgrp().as_raw(), guard.id().as_raw_pid()];
            self.guard = guard;
            self.tell_guard();
        }
    }

    fn tell_guard(&mut self) {
        let kill_after = self.deadline.remaining();
        self.guard.send(&GuardOrder {
            kill_after,
            groups: self.groups.clone(),
            descendants: self.descendants.clone(),
        });
    }
}

/// Runs the guard process: kills the process groups when their time is over, or when its parent has died.
pub(super) async fn guard() -> io::Result<()> {
    // `pkill quorate` and service managers signal the guard too. It must outlast the time that the program has to end.
    let _ignored = Signals::listen()?;
    let GuardOrder { groups, mut descendants, .. } = due_order(tokio::io::stdin()).await?;
    if groups.is_empty() {
        return Ok(());
    }
    let kill = |groups| valid(&groups).for_each(|group| _ = kill_process_group(group, Signal::KILL));
    // After the death of the parent, its id may belong to another process.
    if descendants.adopter.is_some_and(|parent| parent == getppid().as_raw()) {
        kill(descendants.groups(&groups));
    }
    // The parent may have died a moment ago.
    descendants.adopter = None;
    kill(descendants.groups(&groups));
    Ok(())
}

/// Returns the last order once its time is over, or the input ends. The time in which the machine is suspended counts.
async fn due_order(input: impl AsyncRead + Unpin) -> io::Result<GuardOrder> {
    let (mut lines, mut order) = (BufReader::new(input).lines(), GuardOrder::default());
    let mut next = lines.next_line().await;
    while let Ok(Some(line)) = next {
        order = serde_json::from_str(&line)?;
        // The limit prevents an overflow.
        let end = Moment::now().plus(order.kill_after.min(Duration::from_secs(u32::MAX.into())));
        next = tokio::select! {
            biased;
            line = lines.next_line() => line,
            () = end.wait() => break,
        };
    }
    Ok(order)
}

/// The ids that name one group. The id 1 would mean all processes.
fn valid(groups: &BTreeSet<i32>) -> impl Iterator<Item = Pid> {
    groups.range(2..).filter_map(|id| Pid::from_raw(*id))
}

/// Makes a group the foreground of the terminal, if another one is that now. Returns whether it did.
fn pass_terminal(from: i32, to: i32) -> bool {
    let [from, to] = [from, to].map(nix::unistd::Pid::from_raw);
    let Some(terminal) = File::open("/dev/tty").ok().filter(|terminal| tcgetpgrp(terminal) == Ok(from))
    else {
        return false;
    };
    // A process in the background is stopped by this call, unless it blocks the signal.
    let Ok(before) = SigSet::from(mask::SIGTTOU).thread_swap_mask(SigmaskHow::SIG_BLOCK) else {
        return false;
    };
    let passed = tcsetpgrp(&terminal, to);
    before.thread_set_mask().is_ok() && passed.is_ok()
}

#[cfg(test)]
mod tests {
    use quorate_node::testing::World;
    use tokio::io::AsyncReadExt as _;
    use tokio::time::timeout;

    use super::*;

    #[test]
    fn the_guard_counts_the_time_in_which_its_machine_was_suspended() {
        let (world, kill_after) = (World::new(1), Duration::from_secs(60));
        let machine = world.machine([127, 0, 1, 1]);
        let process = machine.start();
        let is_due = process.run(async move {
            let line =
                serde_json::to_string(&GuardOrder { kill_after, ..GuardOrder::default() }).unwrap() + "\n";
            let (_stopped_parent, input) = tokio::io::duplex(1);
            let mut due = std::pin::pin!(due_order(line.as_bytes().chain(input)));
            let is_early = timeout(Duration::from_secs(1), &mut due).await.is_ok();
            machine.advance_monotonic_clock(kill_after);
            (is_early, timeout(Duration::from_secs(1), due).await.is_ok())
        });
        assert_eq!(world.block_on(is_due), Some((false, true)));
    }
}
