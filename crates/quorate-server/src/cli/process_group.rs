//! The processes of a program that runs under a lock.
//!
//! Most programs are scripts, whose work is done by their children. So signals go to the program's process group, and to the groups that
//! its descendants create. The lock is held until all are empty. If `quorate lock` itself is killed or stopped, a guard process kills
//! them before the lock can expire.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use nix::sys::signal::{self as mask, SigSet, SigmaskHow};
use rustix::io::Errno;
use rustix::process::{
    Pid, Signal, WaitOptions, getpgrp, getpid, getppid, kill_process_group, test_kill_process_group, wait,
};
use rustix::termios::{tcgetpgrp, tcsetpgrp};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::time::{Instant, timeout};

use crate::cli::descendants::groups_below;
use crate::cli::signals::Signals;

/// The running guard process. Each line of its input has the milliseconds that are left, and the ids of the groups to kill then. Those of
/// the groups to spare follow with a minus sign.
pub(super) struct Guard(Child);

/// A running program and its descendants.
pub(super) struct ProcessGroup {
    /// The group of the program itself.
    id: Pid,
    /// That one, and the known groups of descendants, until they are empty.
    groups: BTreeSet<i32>,
    /// The groups of this process, of its guard, and of children that it has inherited from a shell.
    excluded: BTreeSet<i32>,
    guard: Guard,
    deadline: Instant,
    /// That of the program itself, once it has ended.
    status: Option<ExitStatus>,
    /// Whether the group is stopped because it has used the terminal.
    needs_terminal: bool,
}

impl Guard {
    /// Starts the guard. It has a process group of its own, so that Ctrl-C and Ctrl-Z do not reach it.
    pub(super) fn start() -> io::Result<Self> {
        let mut command = Command::new(std::env::current_exe()?);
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

    fn send(&mut self, line: &str) {
        // Without its guard, this process still does all that it can.
        self.0.stdin.take_if(|input| input.write_all(format!("{line}\n").as_bytes()).is_err());
    }
}

impl ProcessGroup {
    /// Starts a program, which may run until the deadline.
    pub(super) fn start(command: &mut Command, guard: Guard, deadline: Instant) -> io::Result<Self> {
        // Orphans become children of this process, where they can be found. In a container without an init, they would otherwise stay
        // in the group as zombies.
        #[cfg(target_os = "linux")]
        let _ = rustix::process::set_child_subreaper(Some(getpid()));
        let own = BTreeSet::from([getpgrp().as_raw_pid()]);
        let excluded = &groups_below(getpid().as_raw_pid(), &BTreeSet::new(), &own) | &own;
        let id = Pid::from_child(&command.process_group(0).spawn()?);
        let groups = [id.as_raw_pid()].into();
        let mut group = Self { id, groups, excluded, guard, deadline, status: None, needs_terminal: false };
        group.tell_guard();
        Ok(group)
    }

    /// Lets the processes run until a later deadline.
    pub(super) fn extend(&mut self, deadline: Instant) {
        self.deadline = deadline;
        self.tell_guard();
        self.discover();
    }

    /// Sends a signal to all processes. Stopped ones continue, or they would not see it.
    pub(super) fn signal(&mut self, signal: Signal) {
        self.discover();
        for group in valid(&self.groups) {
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
        if self.needs_terminal && pass_terminal(getpgrp(), self.id) {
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
        pass_terminal(self.id, getpgrp());
        Some(status)
    }

    fn discover(&mut self) {
        let groups = groups_below(getpid().as_raw_pid(), &self.groups, &self.excluded);
        if groups != self.groups {
            self.groups = groups;
            self.tell_guard();
        }
    }

    fn replace_guard(&mut self) {
        if let Ok(guard) = Guard::start() {
            self.excluded.remove(&self.guard.id().as_raw_pid());
            self.excluded.insert(guard.id().as_raw_pid());
            self.guard = guard;
            self.tell_guard();
        }
    }

    fn tell_guard(&mut self) {
        let left = self.deadline.saturating_duration_since(Instant::now());
        let ids = self.groups.iter().copied().chain(self.excluded.iter().map(|id| -id));
        self.guard.send(&ids.fold(left.as_millis().to_string(), |line, id| format!("{line} {id}")));
    }
}

/// Runs the guard process: kills the process groups when their time is over, or when its parent has died.
pub(super) async fn guard() -> io::Result<()> {
    // `pkill quorate` and service managers signal the guard too. It must outlast the time that the program has to end.
    let _ignored = Signals::listen()?;
    let parent = Pid::as_raw(getppid());
    let (mut lines, mut left) = (BufReader::new(tokio::io::stdin()).lines(), Duration::MAX);
    let (mut groups, mut excluded) = (BTreeSet::new(), BTreeSet::new());
    while let Ok(Ok(Some(line))) = timeout(left, lines.next_line()).await {
        let mut fields = line.split(' ');
        left = Duration::from_millis(fields.next().and_then(|ms| ms.parse().ok()).unwrap_or(0));
        let ids: Vec<i32> = fields.filter_map(|id| id.parse().ok()).collect();
        groups = ids.iter().copied().filter(|id| *id > 0).collect();
        excluded = ids.iter().filter(|id| **id <= 0).map(|id| id.saturating_neg()).collect();
    }
    if !groups.is_empty() {
        // After the death of the parent, its id may belong to another process.
        let parent = if Pid::as_raw(getppid()) == parent { parent } else { -1 };
        for group in valid(&groups_below(parent, &groups, &excluded)) {
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
    Ok(())
}

/// The ids that name one group. The id 1 would mean all processes.
fn valid(groups: &BTreeSet<i32>) -> impl Iterator<Item = Pid> {
    groups.range(2..).filter_map(|id| Pid::from_raw(*id))
}

/// Makes a group the foreground of the terminal, if another one is that now. Returns whether it did.
fn pass_terminal(from: Pid, to: Pid) -> bool {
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
