//! The processes of `--backup-command`.

use std::fs::File;
use std::io::{self, Seek as _};
use std::pin::pin;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::AsyncReadExt as _;
use tokio::process::{Child, ChildStderr, Command};
use tokio::time::timeout;

/// The shell. Unlike `sh`, it has the option `pipefail` on all systems. Without that, `encrypt | upload` succeeds if `encrypt` fails.
pub(super) const SHELL: &str = "bash";

/// The variable in which the command finds the name of the backup.
const NAME_VARIABLE: &str = "QUORATE_BACKUP_NAME";

/// Maximum number of bytes that are kept from the end of the standard error of the command.
const STDERR_BYTES_MAX: usize = 1024;

/// Timeout for the end of standard error after the command has ended. A process that has left the group may keep it open.
const STDERR_TIMEOUT: Duration = Duration::from_secs(1);

/// Kills its process group when its standard input ends. It outlasts the signals that a command or a terminal sends to the group.
const GUARD_SCRIPT: &str = "trap '' HUP INT TERM TSTP TTIN TTOU; read -r; kill -KILL 0";

/// Why the command has not stored a backup. The text of the command never appears, because it may hold a secret.
#[derive(Debug, thiserror::Error)]
pub(super) enum ProcessError {
    #[error("cannot run backup-command with {SHELL}: {0}")]
    Io(#[from] io::Error),
    #[error("backup-command ended with {status}{}", quote(stderr))]
    Failed { status: ExitStatus, stderr: String },
    #[error("backup-command was killed at its time limit of {} s{}", limit.as_secs(), quote(stderr))]
    TimedOut { limit: Duration, stderr: String },
    #[error(
        "backup-command read {read} of {bytes} bytes: it must read all of its standard input; if it opens /dev/stdin, put `cat |` before it{}",
        quote(stderr)
    )]
    Unread { read: u64, bytes: u64, stderr: String },
}

/// A process group for the command, which is killed when this is dropped, or when the node's process ends.
///
/// A node that gets SIGKILL runs no destructor. So the leader of the group is a guard that waits for the end of a pipe from the node.
/// Until the guard is reaped, no other group can get its id.
struct ProcessGroup {
    id: Pid,
    _guard: Child,
}

/// Runs a command with a file as its standard input. Succeeds if the command has read the whole file, and has exited with 0.
///
/// The input is a file, and not a pipe. If the node died, the reader of a pipe would see a regular end, and store a part of the backup.
pub(super) async fn run(
    text: &str,
    name: &str,
    mut input: File,
    limit: Duration,
) -> Result<(), ProcessError> {
    let bytes = input.metadata()?.len();
    input.rewind()?;
    let group = ProcessGroup::start()?;
    let mut child = Command::new(SHELL)
        .args(["-e", "-o", "pipefail", "-c", "--", text])
        .env(NAME_VARIABLE, name)
        .process_group(group.id.as_raw_nonzero().get())
        .stdin(input.try_clone()?)
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()?;

    let mut tail = Vec::new();
    let ended = {
        let mut reading = pin!(read_tail(child.stderr.take(), &mut tail));
        let mut waiting = pin!(timeout(limit, child.wait()));
        tokio::select! {
            biased;
            ended = &mut waiting => {
                drop(group);
                let _ = timeout(STDERR_TIMEOUT, reading).await;
                ended
            }
            () = &mut reading => waiting.await,
        }
    };
    let stderr = String::from_utf8_lossy(&tail).split_whitespace().collect::<Vec<_>>().join(" ");

    let Ok(status) = ended else { return Err(ProcessError::TimedOut { limit, stderr }) };
    let status = status?;
    if !status.success() {
        return Err(ProcessError::Failed { status, stderr });
    }
    // The command's descriptor shares its offset with this one.
    let read = input.stream_position()?;
    if read != bytes {
        return Err(ProcessError::Unread { read, bytes, stderr });
    }
    Ok(())
}

impl ProcessGroup {
    fn start() -> io::Result<Self> {
        let guard = Command::new(SHELL)
            .args(["-c", GUARD_SCRIPT])
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        let id = guard.id().and_then(|id| Pid::from_raw(id.try_into().ok()?));
        Ok(Self { id: id.ok_or_else(|| io::Error::other("its process has no id"))?, _guard: guard })
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        // The guard does the same, but later, and not at all if it is stopped.
        let _ = kill_process_group(self.id, Signal::KILL);
    }
}

/// Reads a stream to its end, and keeps its last bytes.
async fn read_tail(stream: Option<ChildStderr>, tail: &mut Vec<u8>) {
    let Some(mut stream) = stream else { return };
    loop {
        tail.reserve(STDERR_BYTES_MAX);
        let Ok(1..) = stream.read_buf(tail).await else { return };
        tail.drain(..tail.len().saturating_sub(STDERR_BYTES_MAX));
    }
}

fn quote(stderr: &str) -> String {
    if stderr.is_empty() { String::new() } else { format!("; its last output: {stderr}") }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    const LONG: Duration = Duration::from_secs(60);

    async fn outcome(text: &str, limit: Duration) -> Result<(), String> {
        let mut input = tempfile::tempfile().unwrap();
        input.write_all(&vec![b'x'; 200_000]).unwrap();
        run(text, "the-name", input, limit).await.map_err(|error| error.to_string())
    }

    #[tokio::test]
    async fn a_command_gets_the_name_and_all_bytes() {
        let text = "test $QUORATE_BACKUP_NAME = the-name && test $(cat | wc -c) = 200000";
        assert_eq!(outcome(text, LONG).await, Ok(()));
    }

    #[tokio::test]
    async fn a_command_counts_only_if_it_reads_everything_and_succeeds() {
        for (text, says) in [
            ("cat; echo 'no such\nbucket' >&2; exit 3", "exit status: 3; its last output: no such bucket"),
            ("{ cat; exit 4; } | cat", "exit status: 4"),
            ("cat; (exit 5)\necho cleaned", "exit status: 5"),
            ("cat; kill -KILL $$", "SIGKILL"),
            ("no-such-program", "no-such-program: command not found"),
            ("true", "read 0 of 200000 bytes"),
            ("dd bs=10 count=1", "read 10 of 200000 bytes"),
        ] {
            let error = outcome(text, LONG).await.unwrap_err();
            assert!(error.contains(says), "{text}: {error}");
        }
    }

    #[tokio::test]
    async fn only_the_end_of_a_long_output_is_kept() {
        let error = outcome("cat >&2; echo ' the end' >&2; false", LONG).await.unwrap_err();
        assert!(error.ends_with("xxx the end") && error.len() < 2 * STDERR_BYTES_MAX, "{error}");
    }

    #[tokio::test]
    async fn a_process_in_the_background_does_not_delay_the_result() {
        assert_eq!(outcome("sleep 600 & cat", LONG).await, Ok(()));
    }

    #[tokio::test]
    async fn a_command_is_killed_at_its_time_limit() {
        let error = outcome("sleep 600 | cat", Duration::from_millis(1)).await.unwrap_err();
        assert!(error.contains("killed at its time limit"), "{error}");
    }
}
