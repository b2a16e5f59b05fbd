//! The process group of a program that runs under a lock.
//!
//! Most programs are scripts, whose work is done by their children. So signals go to the whole group, and the lock is held until the
//! group is empty. If `quorate lock` itself is killed or stopped, a guard process kills the group before the lock can expire.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::{ChildStdin, Command, ExitStatus, Stdio};
use std::time::Duration;

use nix::sys::signal::{self as mask, SigSet, SigmaskHow};
use rustix::io::Errno;
use rustix::process::{Pid, Signal, WaitOptions, getpgrp, kill_process_group, test_kill_process_group, wait};
use rustix::termios::{tcgetpgrp, tcsetpgrp};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::time::{Instant, timeout};

/// The line after which the guard ends without killing. It also gets lines with the id of the group and the milliseconds that are left.
const GUARD_END: &str = "end";

/// The running guard process.
pub(super) struct Guard(Option<ChildStdin>);

/// A running program and its descendants.
pub(super) struct ProcessGroup {
    id: Pid,
    guard: Guard,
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
        Ok(Self(command.spawn()?.stdin))
    }

    fn send(&mut self, line: &str) {
        // Without its guard, this process still does all that it can.
        self.0.take_if(|input| input.write_all(format!("{line}\n").as_bytes()).is_err());
    }
}

impl ProcessGroup {
    /// Starts a program, which may run until the deadline.
    pub(super) fn start(command: &mut Command, guard: Guard, deadline: Instant) -> io::Result<Self> {
        // Orphans become children of this process. In a container without an init, they would otherwise stay in the group as zombies.
        #[cfg(target_os = "linux")]
        let _ = rustix::process::set_child_subreaper(Some(rustix::process::getpid()));
        let id = Pid::from_child(&command.process_group(0).spawn()?);
        let mut group = Self { id, guard, status: None, needs_terminal: false };
        group.extend(deadline);
        Ok(group)
    }

    /// Tells the guard a later deadline.
    pub(super) fn extend(&mut self, deadline: Instant) {
        let left = deadline.saturating_duration_since(Instant::now());
        self.guard.send(&format!("{} {}", self.id.as_raw_pid(), left.as_millis()));
    }

    /// Sends a signal to all processes. Stopped ones continue, or they would not see it.
    pub(super) fn signal(&self, signal: Signal) {
        // The group may have just become empty.
        let _ = kill_process_group(self.id, signal).and_then(|()| kill_process_group(self.id, Signal::CONT));
    }

    /// Whether the program itself has ended.
    pub(super) fn is_orphaned(&self) -> bool {
        self.status.is_some()
    }

    /// Looks at the children without waiting. Returns the status of the program once the group is empty.
    pub(super) fn poll(&mut self) -> Option<ExitStatus> {
        while let Ok(Some((child, status))) = wait(WaitOptions::NOHANG | WaitOptions::UNTRACED) {
            match status.stopping_signal().and_then(Signal::from_named_raw) {
                Some(Signal::TTIN | Signal::TTOU) => self.needs_terminal = true,
                // After Ctrl-Z, the shell would go on waiting for this process, and nothing would read the terminal.
                Some(Signal::TSTP) => self.signal(Signal::CONT),
                None if child == self.id && !status.stopped() => {
                    self.status = Some(ExitStatus::from_raw(status.as_raw()))
                }
                _ => {}
            }
        }
        // The group gets the terminal only when it uses it. Until then, another command of the same pipeline can.
        if self.needs_terminal && pass_terminal(getpgrp(), self.id) {
            self.needs_terminal = false;
            self.signal(Signal::CONT);
        }
        let status = self.status.filter(|_| test_kill_process_group(self.id) == Err(Errno::SRCH))?;
        // The id may be used again from now on.
        self.guard.send(GUARD_END);
        pass_terminal(self.id, getpgrp());
        Some(status)
    }
}

/// Runs the guard process: kills a process group when its time is over, or when its parent has died.
pub(super) async fn guard() -> io::Result<()> {
    let (mut lines, mut group, mut left) = (BufReader::new(tokio::io::stdin()).lines(), None, Duration::MAX);
    while let Ok(Ok(Some(line))) = timeout(left, lines.next_line()).await {
        let parsed =
            line.split_once(' ').and_then(|(id, ms)| Some((id.parse::<i32>().ok()?, ms.parse().ok()?)));
        // The id 1 would mean all processes.
        let Some((id @ 2.., ms)) = parsed else { return Ok(()) };
        (group, left) = (Pid::from_raw(id), Duration::from_millis(ms));
    }
    Ok(group.map_or(Ok(()), |group| kill_process_group(group, Signal::KILL))?)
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
