//! Scheduled backups, and commands on files and directories that cannot be used.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use quorate_node::recovery::BackupInfo;
use tokio::io::AsyncReadExt as _;

use crate::cluster::{
    Cluster, LONG, PROGRAM, Server, WRITE_PAUSE, fetch, free_address, output, program, quorate, stderr, until,
};

fn backups(dir: &Path) -> BTreeSet<PathBuf> {
    let Ok(entries) = fs::read_dir(dir) else { return BTreeSet::new() };
    entries.map(|entry| entry.unwrap().path()).filter(|path| path.extension().unwrap() == "snap").collect()
}

async fn metric(server: &Server, name: &str) -> Option<u64> {
    let (_, text) = fetch(server, "/metrics").await;
    let line = text.lines().find(|line| line.starts_with(&format!("{name} ")))?;
    line.rsplit_once(' ')?.1.parse().ok()
}

#[tokio::test]
async fn scheduled_backups_replace_older_ones_and_report_failures() {
    let place = tempfile::tempdir().unwrap();
    let dir = place.path().join("backups");
    let flags = ["--backup-every", "1s", "--backup-keep", "2", "--backup-to", dir.to_str().unwrap()];
    let cluster = Cluster::with(1, PROGRAM.into(), &flags).await;
    let server = &cluster.servers[0];
    let (mut seen, mut number) = (BTreeSet::new(), 0);
    while seen.len() < 4 {
        cluster.put("k", &number.to_string()).await;
        number += 1;
        tokio::time::sleep(WRITE_PAUSE).await;
        let present = backups(&dir);
        assert!(present.len() <= 3, "the new one, and those to keep: {present:?}");
        seen.extend(present);
    }
    assert!(metric(server, "quorate_backup_timestamp_seconds").await > Some(0));
    assert_eq!(metric(server, "quorate_backup_failures_total").await, Some(0));

    // The directory is gone, and cannot be created. The backups that were there are not touched.
    let moved = place.path().join("moved");
    fs::rename(&dir, &moved).unwrap();
    while fs::write(&dir, "").is_err() {
        // The node has created it again.
        let _ = fs::remove_dir_all(&dir);
    }
    until("a failure", async || metric(server, "quorate_backup_failures_total").await > Some(0)).await;
    server.says("the last scheduled backup failed").await;
    let newest = backups(&moved).pop_last().unwrap();
    assert!(BackupInfo::read(newest).unwrap().index > 0);
}

#[tokio::test]
async fn a_backup_that_never_succeeded_raises_an_alarm() {
    let place = tempfile::tempdir().unwrap();
    let file = place.path().join("file");
    fs::write(&file, "").unwrap();
    let dir = file.join("backups");
    let flags = ["--backup-every", "1h", "--backup-to", dir.to_str().unwrap()];
    let cluster = Cluster::with(1, PROGRAM.into(), &flags).await;
    let server = &cluster.servers[0];
    until("an alarm", async || metric(server, "quorate_alarm{kind=\"backup\"}").await == Some(1)).await;
    assert_eq!(metric(server, "quorate_backup_timestamp_seconds").await, Some(0));
    let status = server.ok(&["status"]).await;
    assert!(status.contains("the last scheduled backup failed") && status.contains("backups"), "{status}");
}

#[tokio::test]
async fn a_backup_goes_to_a_pipe_a_link_or_standard_output_from_any_server() {
    let cluster = Cluster::of(1).await;
    cluster.put("k", "v").await;
    let place = tempfile::tempdir().unwrap();
    let at = |name: &str| place.path().join(name).to_str().unwrap().to_owned();
    let [stdout, link, target, received] = ["stdout", "link", "target", "received"].map(at);
    symlink("/dev/stdout", &stdout).unwrap();
    symlink(&target, &link).unwrap();
    // The first server is dead.
    let servers = format!("{},{}", free_address(), cluster.servers[0].client_addr);
    // Only on Linux is `/dev/stdout` known to have the device and inode of the pipe, by which the command recognizes it.
    for to in ["-"].into_iter().chain(cfg!(target_os = "linux").then_some(stdout.as_str())) {
        let output = quorate(&["backup", "--server", &servers, "--to", to]).await;
        assert!(output.status.success(), "{}", stderr(&output));
        fs::write(&received, &output.stdout).unwrap();
        assert!(BackupInfo::read(&received).unwrap().index > 0);
        assert!(stderr(&output).contains("holds everything up to index"), "{}", stderr(&output));
    }
    assert!(quorate(&["backup", "--server", &servers, "--to", &link]).await.status.success());
    assert!(BackupInfo::read(&target).unwrap().index > 0);
    for link in [&stdout, &link] {
        assert!(fs::symlink_metadata(link).unwrap().is_symlink(), "{link}");
    }
    let dump = quorate(&["dump", "--server", &servers, "--to", &link]).await;
    assert!(dump.status.success() && dump.stdout.is_empty(), "{}", stderr(&dump));
    assert!(fs::read_to_string(&target).unwrap().contains("\"v\""));
}

#[tokio::test]
async fn a_file_or_directory_that_cannot_be_used_is_named() {
    let place = tempfile::tempdir().unwrap();
    let [file, data, missing] = ["file", "data", "missing"].map(|name| place.path().join(name));
    fs::write(&file, "not a backup").unwrap();
    let text = |path: &Path| path.to_str().unwrap().to_owned();
    let (file, data, missing) = (text(&file), text(&data), text(&missing));
    for (args, says) in [
        (vec!["restore", "--from", &file, "--data", &data], "give another backup"),
        (vec!["restore", "--from", &missing, "--data", &data], &missing),
        (vec!["inspect", &missing], "holds no data"),
        (vec!["recover", "--data", &missing], "holds no data"),
    ] {
        let output = quorate(&args).await;
        assert_eq!(output.status.code(), Some(1), "{args:?}");
        assert!(stderr(&output).contains(says), "{args:?}: {}", stderr(&output));
    }
    assert_eq!(fs::read_dir(place.path()).unwrap().count(), 1, "nothing was created");
}

/// Flags for a daily backup to a command, in which `$dir` is this directory.
fn command_flags(dir: &Path, command: &str) -> Vec<String> {
    let command = format!("dir='{}'; {command}", dir.display());
    ["--backup-at", "03:00", "--backup-command", &command].map(str::to_owned).into()
}

async fn restart(server: &mut Server, flags: Vec<String>) {
    server.kill().await;
    server.flags = flags;
    server.start();
}

#[tokio::test]
async fn a_backup_counts_only_if_its_command_succeeds() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::of(1).await;
    let server = cluster.server(1);
    let timestamp = async |server: &Server| metric(server, "quorate_backup_timestamp_seconds").await;
    restart(server, command_flags(dir.path(), "cat; echo 'no such bucket' >&2; exit 3")).await;
    server.says("exit status: 3; its last output: no such bucket").await;
    assert_eq!(timestamp(server).await, Some(0));

    let store = "cat > \"$dir/$QUORATE_BACKUP_NAME\"";
    restart(server, command_flags(dir.path(), store)).await;
    until("a backup", async || timestamp(server).await > Some(0)).await;
    assert_eq!(metric(server, "quorate_alarm{kind=\"backup\"}").await.unwrap_or(0), 0);
    let file = backups(dir.path()).pop_first().unwrap();
    let index = BackupInfo::read(&file).unwrap().index;
    assert!(file.to_str().unwrap().ends_with(&format!("-node1-{index}.snap")), "{file:?}");

    // The command fails from now on, so only the data directory can tell of a backup.
    let flags = command_flags(dir.path(), store);
    drop(dir);
    restart(server, flags).await;
    until("the time of the backup", async || timestamp(server).await > Some(0)).await;
}

#[tokio::test]
async fn all_processes_of_the_command_end_with_the_node() {
    for signal in ["TERM", "KILL"] {
        let dir = tempfile::tempdir().unwrap();
        let mut cluster = Cluster::of(1).await;
        let server = cluster.server(1);
        let command = "mkfifo \"$dir/pipe\"; { trap '' TERM HUP; echo; sleep 600; } > \"$dir/pipe\" | cat";
        restart(server, command_flags(dir.path(), command)).await;
        let path = dir.path().join("pipe");
        until("the pipe", async || path.exists()).await;
        let mut pipe = tokio::net::unix::pipe::OpenOptions::new().open_receiver(path).unwrap();
        pipe.read_u8().await.unwrap();

        server.signal(signal).await;
        server.ended().await;
        // The pipe ends when no process has it open.
        let end = tokio::time::timeout(LONG, pipe.read(&mut [0])).await.expect("a process is left");
        assert_eq!(end.unwrap(), 0);
    }
}

#[tokio::test]
async fn without_bash_a_node_with_a_command_does_not_start() {
    let dir = tempfile::tempdir().unwrap();
    let mut serve = program(&["serve", "--id", "1", "--data", "data"]);
    serve.args(["--listen", &free_address(), "--peer-listen", &free_address()]);
    serve.args(command_flags(dir.path(), "cat")).env("PATH", dir.path()).current_dir(dir.path());
    let output = output(&mut serve).await;
    assert_eq!(output.status.code(), Some(2));
    assert!(stderr(&output).contains("needs bash, which is not in PATH: install it"), "{}", stderr(&output));
}
