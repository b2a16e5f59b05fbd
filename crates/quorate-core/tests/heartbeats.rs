//! Heartbeats whose responses are late or lost.

use std::collections::VecDeque;
use std::time::Duration;

use quorate_core::message::{Append, EntryIds};
use quorate_core::{Options, Time};
use quorate_sim::core::{Cluster, Std};

use crate::common::with_nodes;

/// Three voters with default settings: heartbeats every 50 ms, election timeouts of 150 to 300 ms. Node 1 leads.
fn founded() -> Cluster<Std> {
    let mut cluster: Cluster<Std> = with_nodes(3, Cluster::new(Options::default(), 1, None));
    cluster.initialize(1, (1..=3).collect());
    cluster.stabilize();
    cluster.run(100);
    assert_eq!(cluster.leader(), Some(1));
    cluster
}

/// Responses that arrive after the next heartbeat was sent count for the lease, from the time of their own request.
#[test]
fn a_leader_keeps_its_lease_while_responses_take_longer_than_the_heartbeat_interval() {
    let mut cluster = founded();
    let begin = cluster.now_us / 1000;
    let mut in_flight = VecDeque::new();
    for millis in begin..begin + 10_000 {
        let now = Time::from_millis(millis);
        cluster.node_mut(1).replica.timeout(now, 0);
        for peer in [2, 3] {
            while let Some(sent) = cluster.node_mut(1).replica.next_heartbeat(now, &peer) {
                in_flight.push_back((now + Duration::from_millis(140), peer, sent));
            }
        }
        while in_flight.front().is_some_and(|(at, ..)| *at <= now)
            && let Some((_, peer, sent)) = in_flight.pop_front()
        {
            let entries = EntryIds::empty(sent.prev.as_ref().map_or(0, |prev| prev.index + 1));
            let request = Append {
                vote: sent.vote,
                prev: sent.prev,
                entries,
                memberships: vec![],
                commit: sent.commit,
            };
            let reply = cluster.node_mut(peer).replica.append(now, &request).reply.message;
            cluster.node_mut(1).replica.heartbeat_answer(now, &peer, &sent.ticket, Some(&reply));
        }
        assert!(in_flight.len() <= 6, "three for each peer");
        assert_eq!(cluster.node(1).replica.refusal(now), None, "after {} ms", millis - begin);
        let is_due = |id: u64| cluster.node(id).replica.deadline().is_some_and(|deadline| now >= deadline);
        assert!(!is_due(2) && !is_due(3), "2 and 3 follow 1");
    }
}

#[test]
fn a_heartbeat_whose_end_is_never_reported_delays_the_next_one_by_an_interval_at_most() {
    let mut cluster = founded();
    let mut now = cluster.now_us / 1000;
    let replica = &mut cluster.node_mut(1).replica;
    // Later, the leader falls silent, because it has no quorum.
    let sent = (0..800).filter(|_| {
        now += 1;
        replica.timeout(Time::from_millis(now), 0);
        replica.next_heartbeat(Time::from_millis(now), &2).is_some()
    });
    assert_eq!(sent.count(), 16);
}
