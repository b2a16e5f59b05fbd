//! The hint with which a follower rejects entries, and what its leader does with it.

use std::sync::{Arc, Mutex};

use quorate::raft::{AppendEntriesRequest, AppendError};

use super::cluster::{Cluster, WAIT_MAX, config, write};
use super::messages::{entry, id, request, vote};
use super::shorthands::Calls;

#[tokio::test(start_paused = true)]
async fn a_hint_has_the_commit_and_the_ends_of_seven_leaders_after_the_truncation() {
    let mut cluster = Cluster::new(config());
    let node = cluster.start(1).await;
    let empty = || AppendEntriesRequest { vote: vote(20, 9, true), ..request(None, []) };
    let hint = async |index| {
        let result = node
            .append_entries(AppendEntriesRequest { prev_log_id: Some(id(20, 9, index)), ..empty() })
            .await;
        let Ok(Err(AppendError::Conflict { hint: Some(hint), .. })) = result else { panic!("{result:?}") };
        hint.log_ids
    };
    assert_eq!(hint(50).await, []);
    // Ten leaders have written two entries each.
    let at = |index| id(index / 2, 9, index);
    let entries = (0..20).map(at).map(entry).collect();
    node.append(AppendEntriesRequest { entries, leader_commit: Some(at(2)), ..empty() }).await.unwrap();
    assert_eq!(hint(50).await, [2, 7, 9, 11, 13, 15, 17, 19].map(at));
    assert_eq!(hint(7).await, [2, 3, 5, 6].map(at));
}

#[tokio::test(start_paused = true)]
async fn a_leader_continues_at_the_hint() {
    let (cluster, leader, _) = Cluster::of_three(config()).await;
    let held = write(&leader, 30).await;
    cluster.applied(held).await;
    cluster.router.isolate(3);
    let end = write(&leader, 100).await;
    leader.trigger().transfer_leader(2).await.unwrap();
    leader.wait(WAIT_MAX).current_leader(2, "transferred").await.unwrap();
    let probes = Arc::new(Mutex::new(Vec::new()));
    let seen = probes.clone();
    cluster.router.listen(move |_, to, request| {
        seen.lock()
            .unwrap()
            .extend(request.prev_log_id.map(|prev| prev.index).filter(|prev| to == 3 && *prev < end));
    });
    cluster.router.restore(3);
    cluster.applied(end + 1).await;
    assert_eq!(probes.lock().unwrap()[0], held, "the request after the conflict");
}
