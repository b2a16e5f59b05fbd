//! Members that run and respond, but are not eligible to lead: a disk hangs, or a certificate has expired.

use std::fs;

use std::path::{Path, PathBuf};

use quorate_node::AlarmKind;
use tokio::process::Command;

use crate::cluster::{Cluster, PROGRAM, STEADY, Server, fetch, quorate, stderr, until, write_script};
use crate::prerequisites::has_program;

/// A library that changes two things for a server. Syncs wait while the file `$DATA.hangs` exists, if their path contains its
/// text. The date is twenty days later while the file `$DATA.later` exists.
const FAULTS: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

static int hangs(int descriptor) {
    char link[64], path[4096] = "", part[64] = "";
    int file = open(getenv("HANGS"), O_RDONLY);
    if (file < 0) return 0;
    snprintf(link, sizeof link, "/proc/self/fd/%d", descriptor);
    int is_read = read(file, part, sizeof part - 1) > 0 && readlink(link, path, sizeof path - 1) > 0;
    close(file);
    return is_read && strstr(path, part);
}
static int sync_later(const char *name, int descriptor) {
    while (hangs(descriptor)) usleep(20000);
    return ((int (*)(int))dlsym(RTLD_NEXT, name))(descriptor);
}
int fsync(int descriptor) { return sync_later("fsync", descriptor); }
int fdatasync(int descriptor) { return sync_later("fdatasync", descriptor); }
int clock_gettime(clockid_t clock, struct timespec *time) {
    static int (*real)(clockid_t, struct timespec *);
    if (!real) real = dlsym(RTLD_NEXT, "clock_gettime");
    int result = real(clock, time);
    if (clock == CLOCK_REALTIME && access(getenv("LATER"), F_OK) == 0) time->tv_sec += 20 * 86400;
    return result;
}
"#;

/// A program that runs the server with [`FAULTS`] and these further arguments. `$3` is the id of the node.
async fn with_faults(dir: &Path, arguments: &str) -> PathBuf {
    let [source, library, program] = ["faults.c", "faults.so", "server"].map(|name| dir.join(name));
    fs::write(&source, FAULTS).unwrap();
    let mut compile = Command::new("cc");
    let compiled = compile.args(["-shared", "-fPIC", "-o"]).args([&library, &source]).arg("-ldl").output();
    let compiled = compiled.await.unwrap();
    assert!(compiled.status.success(), "{}", stderr(&compiled));
    // The arguments are `serve --id ID --data DIR …`.
    let variables = format!(r#"HANGS="$5.hangs" LATER="$5.later" LD_PRELOAD={}"#, library.display());
    write_script(&program, &format!("#!/bin/sh\n{variables} exec {PROGRAM} \"$@\" {arguments}\n")).await;
    program
}

/// Lets the syncs of a server hang whose path contains `part`; none if it is empty.
fn hang(server: &Server, part: &str) {
    fs::write(server.data.with_extension("hangs"), part).unwrap();
}

async fn alarms(server: &Server) -> Vec<AlarmKind> {
    server.status().await.node.alarms.iter().map(|alarm| alarm.kind).collect()
}

/// Nothing is written, so only the probes can notice it.
#[tokio::test]
async fn followers_whose_disks_hang_are_not_ready_and_do_not_count() {
    if !has_program("cc") {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::with(3, with_faults(dir.path(), "").await, &STEADY).await;
    let [first, second, third] = &cluster.servers[..] else { panic!() };
    first.ok(&["transfer-leader", "1"]).await;

    hang(second, "/log/");
    until("not ready", async || fetch(second, "/readyz").await.1.starts_with("a disk of this node hangs"))
        .await;
    assert_eq!(fetch(second, "/readyz").await.0, 503);
    assert!(fetch(second, "/metrics").await.1.contains("quorate_alarm{kind=\"disk_hangs\"} 1"));
    first.says("the cluster can commit; if the leader fails, no other voter can take over").await;
    until("an alarm of the leader", async || alarms(first).await.contains(&AlarmKind::NoSuccessor)).await;
    let refused = first.quorate(&["transfer-leader", "2"]).await;
    assert!(!refused.status.success(), "{}", stderr(&refused));
    let refused = first.quorate(&["member", "remove", "3"]).await;
    assert!(!refused.status.success(), "nothing could be committed after that");

    hang(third, "/log/");
    first.says("the cluster cannot commit").await;
    until("an alarm of the leader", async || alarms(first).await.contains(&AlarmKind::LostMajority)).await;

    hang(second, "");
    hang(third, "");
    first.says("the cluster can commit; if the leader fails, another voter can take over").await;
    until("ready", async || fetch(second, "/readyz").await == (200, "ok\n".to_owned())).await;
}

#[tokio::test]
async fn an_idle_leader_transfers_leadership_whichever_of_its_disks_hangs() {
    if !has_program("cc") {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::with(3, with_faults(dir.path(), "").await, &["--state", "disk"]).await;
    for folder in ["snapshots", "state", "log"] {
        let id = cluster.leader().await;
        let (leaders, others): (Vec<_>, Vec<_>) = cluster.servers.iter().partition(|server| server.id == id);
        hang(leaders[0], &format!("/{folder}/"));
        until(folder, async || others[0].status().await.node.leader.is_some_and(|leader| leader != id)).await;
        let alarm = format!("a sync takes seconds for the {folder};");
        until(&alarm, async || fetch(leaders[0], "/readyz").await.1.contains(&alarm)).await;
        others[0].ok(&["put", folder, "written"]).await;
        hang(leaders[0], "");
        until("ready", async || fetch(leaders[0], "/readyz").await.0 == 200).await;
    }
}

/// Three voters. The first leads, and its certificate is the one that will [`expire`].
async fn with_certificates(dir: &Path) -> Cluster {
    let tls = dir.to_str().unwrap();
    for command in [&["init"][..], &["issue", "1", "--days", "10"], &["issue", "2", "3", "--days", "100"]] {
        let done = quorate(&[&["tls"], command, &["--dir", tls]].concat()).await;
        assert!(done.status.success(), "{}", stderr(&done));
    }
    let files = format!("--peer-cert {tls}/node-$3.pem --peer-key {tls}/node-$3.key --peer-ca {tls}/ca.pem");
    let mut cluster = Cluster::with(3, with_faults(dir, &files).await, &STEADY).await;
    cluster.server(1).ok(&["transfer-leader", "1"]).await;
    cluster
}

fn expire(cluster: &Cluster) {
    for server in &cluster.servers {
        fs::write(server.data.with_extension("later"), "").unwrap();
    }
}

#[tokio::test]
async fn a_leader_whose_certificate_has_expired_transfers_leadership() {
    if !has_program("cc") {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let cluster = with_certificates(dir.path()).await;
    expire(&cluster);
    let third = &cluster.servers[2];
    until("another leader", async || third.status().await.node.leader.is_some_and(|id| id != 1)).await;
    until("the alarm", async || {
        fetch(&cluster.servers[0], "/readyz").await.1.contains("certificate has expired")
    })
    .await;
}

#[tokio::test]
async fn an_expired_leader_stays_until_a_voter_is_back_that_only_its_successor_reaches() {
    if !has_program("cc") {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = with_certificates(dir.path()).await;
    cluster.server(2).kill().await;
    cluster.silent(2).await;
    expire(&cluster);
    cluster
        .server(1)
        .says("node 2 does not respond to the leader; the certificate of this node has expired")
        .await;
    cluster.server(1).ok(&["put", "key", "before"]).await;

    let second = cluster.server(2);
    second.start();
    second.status().await;
    second.ok(&["put", "key", "after"]).await;
}
