//! Voters and links that stay away, in cases that scripts cannot express.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_core::ids::Vote;
use quorate_core::message::VoteRequest;
use quorate_core::{ChangeRefusal, Membership, Options, Rule, Time, VoterAttributes};
use quorate_sim::core::wire::{Body, Context};
use quorate_sim::core::{Cluster, Std};

use crate::common::with_nodes;

const LOG_ONLY: VoterAttributes = VoterAttributes { log_only: true, priority: 0 };

fn members(configs: &[&[u64]], learners: &[u64]) -> Membership<u64> {
    Membership::new(configs.iter().map(|of| of.iter().copied().collect()).collect(), learners.iter().copied())
}

/// 2 goes away after a few entries; 1 and 3 write on. 4 is no member yet.
fn with_one_away() -> Cluster<Std> {
    let options = Options { snapshot_after: Some(4), keep_in_log: 0, ..Options::default() };
    let mut cluster: Cluster<Std> = with_nodes(4, Cluster::new(options, 1, None));
    cluster.initialize(1, [1, 2, 3].into());
    cluster.run(100);
    cluster.propose(1, 3).unwrap();
    cluster.run(100);
    cluster.crash(2, 0, true);
    cluster.propose(1, 9).unwrap();
    cluster.run(200);
    cluster
}

/// 4 takes the place of 3, unless that is refused. The others must not lose anything then.
fn replace_the_third(cluster: &mut Cluster<Std>) {
    let changed = cluster.change(1, members(&[&[1, 2, 3], &[1, 2, 4]], &[]), Some(false));
    assert_eq!(changed, Err(ChangeRefusal::Unsafe), "2 and 4 both lack entries, and could elect a leader");
    assert_eq!(cluster.replica(1).voters_behind(&members(&[&[1, 2, 4]], &[])), [2].into());
}

/// As in `quorate-node`: the new node knows itself that it is log-only, and tells the others once it is a member.
#[test]
fn a_leader_learns_late_that_a_node_is_log_only() {
    let mut cluster = with_one_away();
    cluster.replica(4).set_voter_attributes([(4, LOG_ONLY)]);
    cluster.node_mut(4).attributes = LOG_ONLY;
    cluster.oracle.log_only.insert(4);
    cluster.change(1, members(&[&[1, 2, 3]], &[4]), None).unwrap();
    cluster.run(100);
    assert!(cluster.node(4).replica.log().first_index() > 5, "it received a snapshot");
    for id in [1, 3] {
        cluster.replica(id).set_voter_attributes([(4, LOG_ONLY)]);
    }
    replace_the_third(&mut cluster);
}

/// A state on disk sends its present state, which may be newer than the snapshot that the leader knew.
#[test]
fn a_log_only_node_receives_a_newer_snapshot_than_announced() {
    let mut cluster = with_one_away();
    cluster.set_attributes(4, LOG_ONLY);
    cluster.replica(1).options_mut().snapshot_after = Some(1000);
    cluster.cut.insert((1, 4));
    cluster.change(1, members(&[&[1, 2, 3]], &[4]), None).unwrap();
    cluster.run(100);
    cluster.restart(2);
    cluster.run(300);
    cluster.crash(2, 0, true);
    cluster.propose(1, 5).unwrap();
    cluster.run(200);
    cluster.cut.clear();
    for _ in 0..2000 {
        cluster.now_us += 1000;
        for id in [1, 3, 4] {
            cluster.timeout(id);
            cluster.work(id);
        }
        let state = cluster.node(1).sm.clone();
        for envelope in &mut cluster.net {
            if let Body::Snapshot { image, .. } = &mut envelope.body {
                *image = state.clone();
            }
        }
        for (_, context) in cluster.node_mut(1).contexts.values_mut() {
            if let Context::Snapshot { last, .. } = context {
                *last = state.last;
            }
        }
        for _ in 0..cluster.net.len() {
            cluster.deliver(0);
        }
        if cluster.node(4).replica.log().next_index() == cluster.node(1).replica.log().next_index() {
            break;
        }
    }
    replace_the_third(&mut cluster);
}

/// Two copies commit an entry, and four votes elect a leader. Three nodes are lost, and the leader's disk hangs for a while.
#[test]
fn the_only_possible_leader_stays_while_its_disk_hangs() {
    let stall = Some(Duration::from_millis(600));
    let options = Options { snapshot_after: None, disk_stall_max: stall, ..Options::default() };
    let mut cluster: Cluster<Std> = with_nodes(5, Cluster::new(options, 1, None));
    cluster.initialize_with(1, Rule::copies(2, BTreeSet::from([1, 2, 3, 4, 5])).unwrap());
    cluster.run(300);
    for id in [3, 4, 5] {
        cluster.crash(id, 0, true);
    }
    cluster.run(1000);
    cluster.node_mut(1).disk_hangs = true;
    cluster.propose(1, 1).unwrap();
    cluster.run(700);
    cluster.node_mut(1).disk_hangs = false;
    cluster.run(5000);
    let committed = cluster.oracle.committed_log.end();
    cluster.propose(1, 1).expect("the disk works again, and no other node could lead");
    cluster.run(100);
    assert!(cluster.oracle.committed_log.end() > committed);
}

fn founded(options: Options, voters: u64, others: u64) -> Cluster<Std> {
    let mut cluster: Cluster<Std> = with_nodes(voters + others, Cluster::new(options, 1, None));
    cluster.initialize(1, (1..=voters).collect());
    cluster.run(100);
    cluster
}

#[test]
fn a_change_waits_for_a_voter_that_is_a_round_trip_behind() {
    let mut cluster = founded(Options::default(), 3, 1);
    cluster.set_attributes(4, LOG_ONLY);
    let next = members(&[&[1, 2, 3], &[1, 2, 4]], &[]);
    // 3 responds at once, and 2 after the next write.
    let write = |cluster: &mut Cluster<Std>| {
        cluster.node_mut(2).disk_hangs = false;
        cluster.stabilize();
        cluster.node_mut(2).disk_hangs = true;
        cluster.propose(1, 1).unwrap();
        cluster.stabilize();
    };
    for _ in 0..3 {
        write(&mut cluster);
        assert_eq!(cluster.change(1, next.clone(), Some(false)), Err(ChangeRefusal::Unsafe));
    }
    assert!(cluster.pause_commit(1, &next, Time::from_millis(250)));
    write(&mut cluster);
    cluster.change(1, next, Some(false)).unwrap();
    cluster.node_mut(2).disk_hangs = false;
    cluster.stabilize();
    assert_eq!(cluster.node(1).replica.committed_membership().membership.voters(), [1, 2, 4].into());
}

#[test]
fn a_change_does_not_wait_for_a_voter_that_is_away() {
    let mut cluster = with_one_away();
    cluster.set_attributes(4, LOG_ONLY);
    cluster.run(200);
    assert!(!cluster.pause_commit(1, &members(&[&[1, 2, 3], &[1, 2, 4]], &[]), Time::from_millis(10_000)));
}

#[test]
fn a_silent_leader_sends_again_when_a_voter_is_back() {
    let mut cluster = founded(Options { pre_vote: true, ..Options::default() }, 2, 0);
    let vote = *cluster.node(1).replica.vote();
    let is_quiet = |cluster: &Cluster<Std>| cluster.node(1).replica.leading().unwrap().is_quiet();
    cluster.crash(2, 0, true);
    let last = cluster.propose(1, 1).unwrap();
    cluster.run(800);
    assert!(!is_quiet(&cluster), "a short loss causes no silence");
    cluster.run(200);
    assert!(is_quiet(&cluster));
    cluster.restart(2);
    // The silence would last for another 1,400 ms. 2 asks for pre-votes within 600 ms.
    cluster.run(700);
    assert!(cluster.oracle.committed_log.has(&last));
    assert_eq!(*cluster.node(1).replica.vote(), vote);
}

/// The log-only voter may be the only one that can win, and its clock may be slower than the leader's.
#[test]
fn a_silent_leader_leaves_a_log_only_voter_time_for_an_election() {
    let timeout = Options::default().election_timeout_max;
    let mut cluster = founded(Options::default(), 3, 0);
    cluster.set_attributes(2, LOG_ONLY);
    cluster.run(100);
    let voter = &cluster.node(2).replica;
    let wait = voter.deadline().unwrap().since(voter.leader_heard().unwrap());

    cluster.crash(2, 0, true);
    cluster.crash(3, 0, true);
    let step_ms = 5;
    let steps = (0..1000).map(|_| {
        cluster.run(step_ms);
        cluster.node(1).replica.leading().unwrap().is_quiet()
    });
    let silent_steps = steps.skip_while(|is_quiet| !is_quiet).take_while(|is_quiet| *is_quiet);
    let silence: Duration = silent_steps.map(|_| Duration::from_millis(step_ms)).sum();
    assert!(silence >= wait + timeout, "silent for {silence:?}, but the voter waits for {wait:?}");
}

/// 1 reaches only 2, and campaigns in vain. 3 needs 2 as its leader, because its own log is shorter.
#[test]
fn a_candidate_that_never_wins_does_not_keep_a_needed_voter_from_campaigning() {
    let mut cluster = founded(Options::default(), 5, 0);
    let voter = cluster.replica(2);
    let last = voter.log().last().cloned();
    let ask = |term, id, last| VoteRequest { vote: Vote::new(term, id), last, transfer: false };
    assert!(!voter.vote_request(Time::from_millis(500), &ask(2, 3, None)).message.granted);
    assert!(voter.vote_request(Time::from_millis(500), &ask(2, 1, last)).message.granted);
    let deadline = voter.deadline();
    assert!(voter.vote_request(Time::from_millis(600), &ask(3, 1, last)).message.granted);
    assert_eq!(voter.deadline(), deadline);
}

/// 1 reaches only 2, and takes its vote from all other candidates, whose timers are slower.
#[test]
fn a_candidate_that_loses_again_and_again_does_not_keep_a_voter_from_campaigning() {
    let mut cluster = founded(Options::default(), 5, 0);
    let voter = cluster.replica(2);
    let last = voter.log().last().cloned();
    let deadlines = [2, 3, 4, 5, 6].map(|term| {
        let request = VoteRequest { vote: Vote::new(term, 1), last, transfer: false };
        assert!(voter.vote_request(Time::from_millis(300 + 100 * term), &request).message.granted);
        voter.deadline()
    });
    assert!(deadlines[0] < deadlines[1] && deadlines[1] < deadlines[2], "{deadlines:?}");
    assert_eq!(deadlines[2..], [deadlines[2]; 3]);
}

/// A removed node with an old log asks forever. If the learner won and stepped down each time, no voter would get its turn.
#[test]
fn a_learner_whose_log_is_committed_does_not_campaign() {
    let mut cluster = founded(Options::default(), 4, 0);
    cluster.change(1, members(&[&[1, 2, 3, 4], &[1, 2, 3]], &[]), Some(true)).unwrap();
    cluster.run(200);
    let mut learner = cluster.replica(4).clone();
    assert_eq!(learner.log().last(), learner.committed());
    let request = VoteRequest { vote: Vote::new(9, 5), last: None, transfer: false };
    assert!(!learner.vote_request(Time::from_millis(5000), &request).message.granted);
    assert_eq!(learner.deadline(), None);
}
