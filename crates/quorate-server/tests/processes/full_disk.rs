//! Nodes with their state on a small disk. The tests are skipped if this machine does not let them mount one.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use tempfile::TempDir;
use tokio::io::AsyncReadExt as _;
use tokio::process::{Child, Command};

use crate::cluster::{Cluster, PROGRAM, Server, fetch, pairs_of, quorate, stderr, until};
use crate::prerequisites::can_mount;

const MIB: u64 = 1024 * 1024;

/// A disk in memory. It is mounted for a process that only waits, and reached through the root of that process.
struct SmallDisk {
    path: PathBuf,
    _holder: Child,
    _mount_point: TempDir,
}

impl SmallDisk {
    async fn new(mib: u64) -> Option<Self> {
        can_mount().then_some(())?;
        let dir = tempfile::tempdir().unwrap();
        let script = format!("mount -t tmpfs -o size={mib}m tmpfs \"$0\" && echo && exec cat");
        let mut command = Command::new("unshare");
        command.args(["-r", "-m", "sh", "-c", &script]).arg(dir.path());
        let spawned = command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true).spawn();
        let mut holder = spawned.unwrap();
        holder.stdout.as_mut().unwrap().read_u8().await.unwrap();
        let path = format!("/proc/{}/root{}", holder.id().unwrap(), dir.path().display()).into();
        Some(Self { path, _holder: holder, _mount_point: dir })
    }

    /// Does what another program would: takes all space but this many bytes.
    fn fill(&self, left: u64) {
        let mut file = File::options().create(true).append(true).open(self.path.join("other")).unwrap();
        let error = io::copy(&mut io::repeat(0).take(1024 * MIB), &mut file).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        file.set_len(file.metadata().unwrap().len().saturating_sub(left)).unwrap();
    }

    fn make_space(&self) {
        fs::remove_file(self.path.join("other")).unwrap();
    }

    /// Restarts a server with its data directory on this disk, or only a folder of it.
    async fn take(&self, server: &mut Server, folder: Option<&str>) {
        assert_eq!(server.terminate().await, Some(0));
        let from = folder.map_or(server.data.clone(), |folder| server.data.join(folder));
        let to = self.path.join("moved");
        assert!(Command::new("mv").args([&from, &to]).status().await.unwrap().success());
        std::os::unix::fs::symlink(to, from).unwrap();
        server.start();
        server.caught_up().await;
    }
}

async fn on_disk(nodes: u64) -> Cluster {
    Cluster::with(nodes, PROGRAM.into(), &["--state", "disk"]).await
}

/// Puts values of a quarter of a MiB.
async fn put_mib(cluster: &Cluster, mib: u64) {
    for key in 0..4 * mib {
        cluster.put(&format!("{key:04}"), &"v".repeat(MIB as usize / 4)).await;
    }
}

async fn has_alarm(server: &Server, text: &str) -> bool {
    fetch(server, "/readyz").await.1.contains(text)
}

async fn backup_has(server: &Server, file: &Path, keys: usize) {
    let file = file.to_str().unwrap();
    server.ok(&["backup", "--to", file]).await;
    let dump = quorate(&["dump", "--from", file]).await;
    assert_eq!(pairs_of(str::from_utf8(&dump.stdout).unwrap()).lines().count(), keys);
}

#[tokio::test]
async fn a_node_outlasts_a_disk_that_another_program_has_filled() {
    for folder in [None, Some("state")] {
        let Some(disk) = SmallDisk::new(300).await else { return };
        let mut cluster = on_disk(1).await;
        disk.take(cluster.server(1), folder).await;
        put_mib(&cluster, 1).await;
        let is_reported = async |server: &Server| {
            // While the disk fills, the node may still store its changes, or free space. So take that too, and make another change.
            disk.fill(0);
            drop(cluster.client.delete("absent").await);
            has_alarm(server, "the disk is full").await && has_alarm(server, "no space for the newest").await
        };
        until("the node reports it", async || is_reported(&cluster.servers[0]).await).await;
        let refused = cluster.server(1).quorate(&["put", "more", "1", "--timeout", "1"]).await;
        assert!(!refused.status.success());
        cluster.server(1).ok(&["delete", "0000"]).await;

        cluster.server(1).kill().await;
        cluster.server(1).start();
        assert_eq!((cluster.get("0000").await, cluster.get("more").await), (None, None));
        assert_eq!(cluster.server(1).terminate().await, Some(0));
        cluster.server(1).start();
        assert!(cluster.get("0003").await.is_some());
        backup_has(cluster.server(1), &tempfile::tempdir().unwrap().path().join("backup"), 3).await;

        disk.make_space();
        until("puts go on", async || cluster.client.put("more", "1".into()).await.is_ok()).await;
        until("the alarms end", async || !has_alarm(&cluster.servers[0], "disk").await).await;
    }
}

#[tokio::test]
async fn a_node_without_space_to_begin_a_repair_asks_for_space() {
    let Some(disk) = SmallDisk::new(20).await else { return };
    let mut cluster = on_disk(2).await;
    cluster.put("a", "1").await;
    let server = cluster.server(2);
    disk.take(server, Some("state")).await;
    server.kill().await;
    fs::remove_dir_all(disk.path.join("moved")).unwrap();
    fs::create_dir(disk.path.join("moved")).unwrap();
    disk.fill(0);
    let refusal = stderr(&server.run().await);
    assert!(refusal.contains("make space on its file system"), "{refusal}");
    disk.make_space();
    server.start();
    server.caught_up().await;
    assert_eq!(server.ok(&["get", "a", "--stale"]).await, "1");
}

#[tokio::test]
async fn a_state_is_sent_and_backed_up_from_a_disk_without_space_for_a_copy() {
    let Some(disk) = SmallDisk::new(80).await else { return };
    let Some(other) = SmallDisk::new(80).await else { return };
    let mut cluster = on_disk(1).await;
    // A log that begins on a small disk has small segments, and is purged early.
    let first = cluster.server(1);
    first.kill().await;
    first.data = disk.path.join("data");
    first.start();
    first.ok(&["init"]).await;
    put_mib(&cluster, 12).await;
    // On a busy machine, it takes longer than a request may.
    until("it has a snapshot", async || cluster.servers[0].quorate(&["snapshot"]).await.status.success())
        .await;
    disk.fill(16 * MIB);
    until("the log is purged", async || cluster.servers[0].status().await.node.purged.is_some()).await;
    disk.fill(6 * MIB);
    backup_has(cluster.server(1), &tempfile::tempdir().unwrap().path().join("backup"), 48).await;

    // At first, the receiver has no space either.
    let new = cluster.fresh(2).await;
    assert_eq!(new.terminate().await, Some(0));
    let state = new.data.join("state");
    assert!(Command::new("mv").args([&state, &other.path]).status().await.unwrap().success());
    std::os::unix::fs::symlink(other.path.join("state"), state).unwrap();
    other.fill(6 * MIB);
    new.start();
    let receive = async {
        until("it tells", async || has_alarm(&cluster.servers[1], "cannot receive a snapshot").await).await;
        other.make_space();
        cluster.servers[1].caught_up().await;
    };
    drop(tokio::join!(cluster.join(2), receive));
    assert_eq!(cluster.servers[1].status().await.keys, 48);
    until("the alarm ends", async || !has_alarm(&cluster.servers[1], "snapshot").await).await;
}

#[tokio::test]
async fn commands_that_find_no_space_say_so() {
    let Some(disk) = SmallDisk::new(80).await else { return };
    let mut cluster = Cluster::of(1).await;
    put_mib(&cluster, 2).await;
    let dir = tempfile::tempdir().unwrap();
    let paths = [dir.path().join("backup"), disk.path.join("new")];
    let [backup, new] = paths.each_ref().map(|path| path.to_str().unwrap());
    let server = cluster.server(1);
    server.ok(&["backup", "--to", backup]).await;
    disk.fill(MIB / 4);
    let restore = ["restore", "--from", backup, "--data", new, "--state", "disk"];
    for args in [&["backup", "--to", new, "--timeout", "60"][..], &restore] {
        let said = server.fails(1, args).await;
        assert!(said.contains("make space on its file system and try again"), "{said}");
    }
    disk.make_space();
    disk.take(server, Some("snapshots")).await;
    // A running node may begin a snapshot while the disk fills up. That one fails, and frees enough space for the next.
    assert_eq!(server.terminate().await, Some(0));
    disk.fill(0);
    server.start();
    server.caught_up().await;
    server.ok(&["delete", "0000"]).await;
    let snapshot = ["snapshot", "--timeout", "1"];
    until("it names the cause", async || {
        stderr(&server.quorate(&snapshot).await).contains("cannot write a snapshot")
    })
    .await;
}
