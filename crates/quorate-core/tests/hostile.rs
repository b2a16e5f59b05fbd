//! Requests that no correct peer sends, and data that no correct disk returns: no effect, or the node stops.

use quorate_core::ids::leader_id_adv::LeaderId;
use quorate_core::ids::{LogId, Vote};
use quorate_core::log::Log;
use quorate_core::message::{Append, AppendReply, DonorLog, EntryIds, FetchRequest, VoteReply, VoteRequest};
use quorate_core::work::SendAppend;
use quorate_core::{FetchRefusal, Install, Options, Placed, Replica, ServerState, Stored, Supply};

use crate::common::{L, NOW, id, members, write};

/// Entries of the leader of `term` after `prev`, up to index `to`. Entries up to `commit` are committed.
fn append(term: u64, prev: Option<LogId<L>>, to: u64, commit: u64) -> Append<L> {
    let from = prev.as_ref().map_or(0, |prev| prev.index + 1);
    let mut entries = EntryIds::empty(from);
    (from..=to).for_each(|index| entries.push(id(term, index)).unwrap());
    let memberships = if from == 0 { vec![brought(term)] } else { Vec::new() };
    Append { vote: Vote::new_committed(term, term), prev, entries, memberships, commit: Some(id(1, commit)) }
}

fn brought(term: u64) -> Placed<L, u64> {
    Placed::new(Some(id(term, 0)), members(&[1, 2, 3]))
}

/// Node 3 with entries 0 to 5 of node 1's term; those up to 3 are committed.
fn follower() -> Replica<L> {
    let mut replica = Replica::new(3, Options::default(), Stored::default(), NOW, 7);
    let reply = replica.append(NOW, &append(1, None, 5, 3)).reply.message;
    assert_eq!(reply, AppendReply::Success(Some(id(1, 5))));
    write(&mut replica);
    replica
}

/// Node 1 as the leader of three nodes in term 1. It has two entries, none of them committed.
fn leader() -> Replica<L> {
    let mut replica = Replica::new(1, Options::default(), Stored::default(), NOW, 7);
    replica.initialize(NOW, 7, members(&[1, 2, 3])).unwrap();
    write(&mut replica);
    let vote: Vote<L> = *replica.vote();
    replica.vote_answer(NOW, &2, &vote, &VoteReply { vote, granted: true, last: None });
    write(&mut replica);
    assert_eq!(replica.server_state(), ServerState::Leader);
    replica
}

/// Sends the next append request to node 2.
fn send(replica: &mut Replica<L>) -> SendAppend<L> {
    let request = replica.next_append(NOW, &2).unwrap();
    assert!(replica.sent(&2, &request.ticket, request.end, 1));
    request
}

#[test]
fn a_snapshot_that_contradicts_the_commit_is_refused() {
    let mut replica = follower();
    let vote = Vote::new_committed(2, 2);
    for last in [id(2, 2), LogId::new(LeaderId { term: 0, node_id: 1 }, 9)] {
        let answer = replica.install(NOW, &vote, &last, Placed::new(None, members(&[1, 2, 3])));
        assert!(matches!(answer, Install::Impossible(why) if why.contains("contradicts")), "{answer:?}");
    }
    assert!(replica.next_install().is_none());
    assert_eq!(replica.log().next_index(), 6, "the log is unchanged");
    replica.check().unwrap();
}

#[test]
fn a_snapshot_within_the_commit_is_covered_if_it_ends_with_the_same_entry() {
    // Entries 0 to 3 are from term 2, entries 4 and 5 from term 4. Entries up to 2 are purged, up to 4 committed.
    let log = Log::new(Some(id(2, 2)), [id(2, 3), id(4, 5)]);
    let stored = Stored { log, applied: Some(id(4, 4)), snapshot: Some(id(2, 2)), ..Stored::default() };
    let mut replica: Replica<L> = Replica::new(3, Options::default(), stored, NOW, 7);
    let vote = Vote::new_committed(9, 2);
    let mut install = |last| replica.install(NOW, &vote, &last, Placed::new(None, members(&[1, 2, 3])));
    for same in [id(2, 0), id(2, 2), id(2, 3), id(4, 4)] {
        assert!(matches!(install(same), Install::Covered(_)), "{same}");
    }
    for other in [id(3, 1), id(1, 2), id(3, 2), id(1, 3), id(3, 3), id(3, 4), id(5, 4)] {
        assert!(matches!(install(other), Install::Impossible(why) if why.contains("contradicts")), "{other}");
    }
    assert!(replica.next_install().is_none());
    replica.check().unwrap();
}

#[test]
fn the_commit_of_a_later_leader_is_ignored() {
    let mut replica = follower();
    replica.append(NOW, &Append { commit: Some(id(2, 9)), ..append(1, Some(id(1, 5)), 5, 0) });
    assert_eq!(replica.committed(), Some(&id(1, 3)));
    assert!(replica.deadline().is_some(), "it may still campaign");
    replica.append(NOW, &append(1, Some(id(1, 5)), 5, 4));
    assert_eq!(replica.committed(), Some(&id(1, 4)));
}

#[test]
fn a_hint_has_the_commit_and_at_most_seven_later_leaders() {
    let hint = |terms: u64, applied| {
        let log = Log::new(None, (1..=terms).map(|term| id(term, 10 * term)));
        Replica::<L>::new(3, Options::default(), Stored { log, applied, ..Stored::default() }, NOW, 7)
            .conflict_hint()
    };
    assert_eq!(hint(0, None), []);
    assert_eq!(hint(3, Some(id(2, 20))), [id(2, 20), id(3, 30)]);
    assert_eq!(hint(9, None), Vec::from_iter((3..=9).map(|term| id(term, 10 * term))));
    assert_eq!(hint(9, Some(id(1, 4))), [vec![id(1, 4)], hint(9, None)].concat());
}

#[test]
fn a_wrong_hint_acknowledges_nothing_and_causes_no_snapshot() {
    for hint in [vec![], vec![id(1, 3)], vec![id(1, 80)], vec![id(1, u64::MAX)], vec![id(9, 70); 1000]] {
        let purged = Some(id(1, 49));
        let (vote, log) = (Some(Vote::new(1, 1)), Log::new(purged, [id(1, 99)]));
        let stored =
            Stored { vote, log, applied: purged, snapshot: purged, committed: brought(1), effective: None };
        let mut replica: Replica<L> = Replica::new(1, Options::default(), stored, NOW, 7);
        replica.elect(NOW, 7, false);
        write(&mut replica);
        let vote = *replica.vote();
        replica.vote_answer(NOW, &2, &vote, &VoteReply { vote, granted: true, last: None });
        let request = send(&mut replica);
        replica.append_answer(NOW, &2, &request.ticket, request.prev.as_ref(), &AppendReply::Conflict);
        replica.follow_hint(&2, &hint);
        assert!((50..request.first).contains(&send(&mut replica).first), "{hint:?}");
        assert!(replica.leading().unwrap().peers().all(|(_, progress)| progress.matched().is_none()));
    }
}

#[test]
fn one_snapshot_is_installed_at_a_time() {
    let mut replica = follower();
    let vote = Vote::new_committed(1, 1);
    assert_eq!(replica.install(NOW, &vote, &id(1, 8), brought(1)), Install::Accepted);
    assert_eq!(replica.install(NOW, &vote, &id(1, 9), brought(1)), Install::Busy);
    assert_eq!(replica.next_install(), Some(id(1, 8)));
    replica.install_failed();
    assert_eq!(replica.applied(), None, "the state machine is unchanged");
    assert_eq!(replica.install(NOW, &vote, &id(1, 9), brought(1)), Install::Accepted);
    assert_eq!(replica.next_install(), Some(id(1, 9)));
}

#[test]
fn entries_that_conflict_with_the_snapshot_being_installed_stop_the_node() {
    let mut replica = follower();
    assert_eq!(replica.install(NOW, &Vote::new_committed(1, 1), &id(1, 7), brought(1)), Install::Accepted);
    replica.append(NOW, &append(2, Some(id(1, 5)), 8, 3));
    write(&mut replica);
    assert_eq!(replica.next_install(), Some(id(1, 7)));
    assert_eq!(replica.installed(), None);
    let broken = replica.check().unwrap_err();
    assert_eq!((broken.invariant, replica.broken()), ("I4", Some(broken)));
}

#[test]
fn a_log_of_a_term_far_beyond_the_saved_vote_stops_the_node() {
    let log = Log::new(None, [id(u64::MAX, 4)]);
    let stored = Stored { vote: Some(Vote::new(1, 3)), log, ..Stored::default() };
    let replica: Replica<L> = Replica::new(3, Options::default(), stored, NOW, 7);
    assert_eq!(replica.check().unwrap_err().invariant, "I3");
}

/// A node that a candidate with a smaller log needs may campaign although it does not vote by its own log. Without any
/// membership, it has no voters to ask, and would only use up terms.
#[test]
fn a_node_without_a_membership_never_campaigns() {
    let request = VoteRequest { vote: Vote::new(2, 1), last: Some(id(1, 3)), transfer: false };
    for is_member in [false, true] {
        let log = Log::new(None, [id(1, 5)]);
        let known = if is_member { brought(1) } else { Stored::<L>::default().committed };
        let stored = Stored { vote: Some(Vote::new(1, 1)), log, committed: known, ..Stored::default() };
        let mut replica: Replica<L> = Replica::new(4, Options::default(), stored, NOW, 7);
        assert_eq!(replica.deadline(), None, "no node needs it");
        assert!(!replica.pre_vote(NOW, &request).granted);
        assert!(!replica.vote_request(NOW, &request).message.granted);
        assert_eq!(replica.deadline().is_some(), is_member);
        replica.elect(NOW, 7, false);
        assert_eq!(*replica.vote(), if is_member { Vote::new(2, 4) } else { Vote::new(1, 1) });
        // After a few campaigns, the node is a learner again.
        for _ in 0..10 {
            write(&mut replica);
            replica.timeout(replica.deadline().unwrap_or(NOW), 7);
        }
        assert_eq!((replica.deadline(), replica.server_state()), (None, ServerState::Learner));
        assert_eq!(*replica.vote(), if is_member { Vote::new(5, 4) } else { Vote::new(1, 1) });
    }
}

#[test]
fn an_acknowledgement_of_what_the_leader_does_not_have_counts_for_nothing() {
    let mut replica = leader();
    let request = send(&mut replica);
    let wrong = AppendReply::Success(Some(id(9, 1)));
    replica.append_answer(NOW, &2, &request.ticket, request.prev.as_ref(), &wrong);
    assert_eq!(replica.committed(), None);
    let again = send(&mut replica);
    assert_eq!(again.prev, request.prev, "the request is repeated");
    // The late response to the lost request no longer counts.
    let late = AppendReply::Success(Some(id(1, 1)));
    replica.append_answer(NOW, &2, &request.ticket, request.prev.as_ref(), &late);
    assert_eq!(replica.committed(), None);
    replica.check().unwrap();
}

#[test]
fn an_acknowledgement_of_more_than_was_sent_counts_for_nothing() {
    let mut replica = leader();
    let request = send(&mut replica);
    let sent_end = request.end;
    replica.propose(NOW, 3).unwrap();
    write(&mut replica);
    let more = AppendReply::Success(replica.log().last().cloned());
    assert!(replica.log().next_index() > sent_end);
    replica.append_answer(NOW, &2, &request.ticket, request.prev.as_ref(), &more);
    assert_eq!(replica.committed(), None);
    replica.check().unwrap();
}

#[test]
fn a_leader_that_hears_of_its_own_name_in_a_later_term_takes_the_term_alone() {
    let mut replica = leader();
    let request = send(&mut replica);
    let own = AppendReply::HigherVote(Vote::new_committed(5, 1));
    replica.append_answer(NOW, &2, &request.ticket, request.prev.as_ref(), &own);
    assert_eq!(replica.server_state(), ServerState::Follower);
    assert_eq!(
        *replica.vote(),
        Vote::new(5, 1),
        "not committed: the node does not lead in a term that it forgot"
    );
    assert!(replica.read().is_err());
    replica.check().unwrap();
}

/// Passes the entries of a request as those of a donor with this vote and last entry.
fn fetch(
    replica: &mut Replica<L>,
    vote: Vote<L>,
    last: LogId<L>,
    append: Append<L>,
) -> Result<u64, FetchRefusal> {
    let after_lease = NOW + replica.options().lease;
    let donor = DonorLog { vote, last, prev: append.prev };
    replica.append_fetched(after_lease, &donor, append.entries, append.memberships)
}

#[test]
fn entries_that_no_donor_can_have_change_nothing() {
    let vote = Vote::new_committed(2, 2);
    let after = |prev| Append { prev: Some(prev), ..append(2, Some(id(1, 5)), 7, 0) };
    for (vote, last, entries) in [
        (vote, id(2, 7), after(id(1, 4))),
        (vote, id(2, 6), after(id(1, 5))),
        (Vote::new_committed(1, 1), id(2, 7), after(id(1, 5))),
    ] {
        let mut replica = follower();
        let taken = fetch(&mut replica, vote, last, entries);
        assert!(matches!(taken, Err(FetchRefusal::Impossible(_))), "{taken:?}");
        assert_eq!((replica.log().last(), replica.vote()), (Some(&id(1, 5)), &Vote::new_committed(1, 1)));
    }
}

#[test]
fn fetched_entries_leave_no_gap_and_replace_no_committed_one() {
    let vote = Vote::new_committed(2, 2);
    let mut replica = follower();
    let mut after = |index| fetch(&mut replica, vote, id(2, 9), append(2, Some(id(1, index)), 9, 0));
    assert_eq!(after(6), Err(FetchRefusal::Outdated));
    assert_eq!(after(2), Err(FetchRefusal::ConflictsWithCommit));
    assert_eq!(after(3), Ok(4));
    replica.check().unwrap();
}

#[test]
fn a_leader_fetches_no_entry_of_its_own_term() {
    let mut replica = leader();
    let vote = *replica.vote();
    let taken = fetch(&mut replica, vote, id(1, 2), append(1, Some(id(1, 1)), 2, 0));
    assert!(matches!(taken, Err(FetchRefusal::Impossible(_))), "{taken:?}");
    assert_eq!(replica.server_state(), ServerState::Leader);
    replica.check().unwrap();
}

#[test]
fn a_donor_offers_only_what_it_can_read_for_any_request() {
    let replica = follower();
    let supply =
        |committed, ids: &[LogId<L>]| replica.supply(&FetchRequest { committed, uncommitted: ids.to_vec() });
    assert_eq!(supply(None, &[]), Supply::Entries { first: 0, end: 6 });
    assert_eq!(supply(Some(id(1, 1)), &[id(1, 3)]), Supply::Entries { first: 4, end: 6 });
    assert_eq!(supply(Some(id(0, 3)), &[]), Supply::Unable);
    assert_eq!(supply(None, &[id(1, u64::MAX), id(1, 0)]), Supply::NotYet);
    assert_eq!(supply(None, &[id(2, 0)]), Supply::UpToDate);
}
