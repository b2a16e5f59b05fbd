//! Nodes that are started with `--machine`, and whose disks are lost or come back.

use std::fs;
use std::path::Path;

use quorate_node::MemberKind;
use quorate_server::api::Done;
use serde_json::json;

use crate::cluster::{Server, found, stderr};

/// Starts three machines. The third has these flags too.
async fn start(dir: &Path, flags: &[&str]) -> [Server; 3] {
    let mut servers = [1, 2, 3].map(|id| Server::new(id, dir.join(id.to_string())));
    let members = servers.each_ref().map(|server| server.peer_addr.clone()).join(",");
    for server in &mut servers {
        (server.is_machine, server.flags) = (true, vec!["--join".to_owned(), members.clone()]);
    }
    servers[2].flags.extend(flags.iter().map(|flag| (*flag).to_owned()));
    servers.iter_mut().for_each(Server::start);
    let _: Done = servers[0].client().admin("init", &json!({})).await.unwrap();
    servers
}

/// Waits until each machine has one member, which votes, and that of the third is none of the `former`. Returns its id.
async fn third_voter(first: &Server, former: &[u64]) -> u64 {
    found("a new voter on the third machine", async || {
        let listed = first.client().status(true).await.ok()?.members;
        let [_, _, third] = &listed.members[..] else { return None };
        let do_all_vote = listed.members.iter().all(|member| member.kind == MemberKind::Voter);
        (do_all_vote && !listed.joint && !former.contains(&third.id)).then_some(third.id)
    })
    .await
}

#[tokio::test]
async fn a_machine_whose_disk_was_mounted_late_joins_again_with_its_data() {
    for flags in [&["--state", "memory"][..], &["--state", "disk"], &["--log-only"]] {
        let dir = tempfile::tempdir().unwrap();
        let [first, mut second, mut third] = start(dir.path(), flags).await;
        let mut ids = vec![third_voter(&first, &[]).await];
        if flags != ["--log-only"] {
            // Its directory will name its old id as the leader.
            first.transfer_to(ids[0]).await;
        }
        first.ok(&["put", "before", "1"]).await;
        let uid = fs::read(third.data.join("log/owner")).map(|owner| directory_of(&owner)).unwrap();

        third.kill().await;
        let disk = dir.path().join("disk");
        fs::rename(&third.data, &disk).unwrap();
        third.start();
        ids.push(third_voter(&first, &ids).await);
        first.ok(&["put", "between", "2"]).await;

        third.kill().await;
        fs::remove_dir_all(&third.data).unwrap();
        fs::rename(disk, &third.data).unwrap();
        third.start();
        let id = third_voter(&first, &ids).await;
        first.caught_up().await;
        let members = first.status().await.members.members;
        assert_eq!((members[2].id, members[2].member.uid.to_string()), (id, uid), "{flags:?}");

        // The new id outlasts a restart, and its vote counts.
        assert_eq!(third.terminate().await, Some(0));
        third.start();
        second.kill().await;
        first.ok(&["put", "after", "3"]).await;
        let reader = if flags == ["--log-only"] { &first } else { &third };
        assert_eq!(reader.ok(&["range"]).await, "after\t3\nbefore\t1\nbetween\t2\n");
        assert_eq!(third_voter(&first, &ids).await, id);
    }
}

fn directory_of(owner: &[u8]) -> String {
    serde_json::from_slice::<serde_json::Value>(owner).unwrap()["directory"].as_str().unwrap().to_owned()
}

#[tokio::test]
async fn a_machine_that_an_operator_removed_stays_out() {
    let dir = tempfile::tempdir().unwrap();
    let [first, _second, mut third] = start(dir.path(), &[]).await;
    let id = third_voter(&first, &[]).await;
    third.kill().await;
    first.ok(&["member", "remove", &id.to_string()]).await;
    for _ in 0..2 {
        let output = third.run().await;
        assert_eq!(output.status.code(), Some(8), "{}", stderr(&output));
    }
    first.caught_up().await;
    assert_eq!(first.status().await.members.members.len(), 2);
}
