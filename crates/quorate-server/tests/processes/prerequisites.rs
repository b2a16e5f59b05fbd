//! Tests that need more than Rust. They are skipped visibly, or fail if `QUORATE_NO_SKIPS` is set, as it is in `.ci/run`.

use std::io::{self, Write as _};
use std::process::{Command, Stdio};
use std::{env, thread};

/// Reports that the calling test cannot run, because this machine lacks `what`.
pub(crate) fn skip(what: &str) {
    assert!(env::var_os("QUORATE_NO_SKIPS").is_none(), "this test needs {what}");
    let line = format!("SKIPPED {}: it needs {what}\n", thread::current().name().unwrap_or("a test"));
    // The harness would capture `eprintln!`, and show it only after a failure.
    io::stderr().write_all(line.as_bytes()).unwrap();
}

/// Whether a program is installed. If not, the calling test is skipped.
pub(crate) fn has_program(name: &str) -> bool {
    succeeds(name, &["--version"], name)
}

/// Whether `script` of util-linux can run bash on a pseudoterminal. If not, the calling test is skipped.
#[cfg(target_os = "linux")]
pub(crate) fn has_terminal() -> bool {
    has_program("script") && has_program("bash")
}

/// Whether a test can mount a disk in memory that only its own processes see. If not, the calling test is skipped.
pub(crate) fn can_mount() -> bool {
    let dir = tempfile::tempdir().unwrap();
    let arguments = ["-r", "-m", "mount", "-t", "tmpfs", "tmpfs", dir.path().to_str().unwrap()];
    succeeds("unshare", &arguments, "the right to mount a tmpfs in a user namespace")
}

fn succeeds(program: &str, arguments: &[&str], what: &str) -> bool {
    let status = Command::new(program).args(arguments).stdout(Stdio::null()).stderr(Stdio::null()).status();
    let has_succeeded = status.is_ok_and(|status| status.success());
    if !has_succeeded {
        skip(what);
    }
    has_succeeded
}
