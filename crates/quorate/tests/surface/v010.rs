//! Types, settings and texts that only `quorate-v010` has.

use std::collections::BTreeSet;
use std::error::Error;
use std::fmt;

use quorate::entry::RaftEntry;
use quorate::errors::*;
use quorate::log_id::RaftLogId;
use quorate::membership::{NodeRole, QuorumSet, RaftMembership};
use quorate::metrics::ReplicationWaitError;
use quorate::raft::{AppendEntriesResponse, AppendError, AppendResult, ConflictHint};
use quorate::type_config::alias::*;
use quorate::vote::RaftLeaderId;
use quorate::{AnyError, Config, LogIdOptionExt, Membership, SnapshotPolicy};

use crate::types::*;

const _: () = assert!(LeaderIdOf::<Adv>::TOTALLY_ORDERED && !LeaderIdOf::<Std>::TOTALLY_ORDERED);

#[test]
fn the_default_membership_has_roles_and_accepts_empty_sets() {
    let members: MembershipOf<Adv> = membership();
    let member = |id| RaftMembership::get_node(&members, &id).unwrap();
    assert_eq!(
        format!("{:?}", [member(1).role, member(4).role, NodeRole::Empty]),
        "[NodeRole(Campaigner | ReceiveLogs), NodeRole(ReceiveLogs), NodeRole(Empty)]"
    );
    assert!(member(4).is_learner() && !member(1).is_learner());
    assert!(members.is_quorum([1, 2].iter()) && !stored_membership().is_quorum([2, 4].iter()));
    let new = |voters| Membership::<u64, ()>::new(vec![voters], ids([1]));
    assert_eq!(new(ids([])).unwrap().get_joint_config(), &[ids([])]);
    assert_eq!(new(ids([1, 2])), Err(NodeNotFound::new(2, Operation::None)));
}

#[test]
fn a_transition_is_direct_if_all_majorities_intersect() {
    let sets = || (1..64).map(|bits| ids((0..6).filter(|id| bits >> id & 1 == 1)));
    let of = |voters: &BTreeSet<u64>| Membership::<u64, ()>::from(voters.clone());
    let shared_min = |a: &BTreeSet<u64>, b: &BTreeSet<u64>| (a.len() / 2 + 1).saturating_sub((a - b).len());
    for a in sets() {
        for b in sets() {
            let intersect = shared_min(&a, &b) + shared_min(&b, &a) > (&a & &b).len();
            assert_eq!(of(&a).supports_direct_transition_to(&of(&b)), intersect, "{a:?} to {b:?}");
            assert!(of(&a).joint_with(&of(&b)).supports_direct_transition_to(&of(&b)));
        }
    }
}

#[test]
fn new_errors_have_their_texts() {
    let own = MembershipError::<u64, _>::UserDefined(fmt::Error).map_user_defined(|_| AnyError::error("x"));
    let own = ChangeMembershipError::<LeaderIdOf<Adv>, u64>::from(own);
    assert_eq!(own.source().unwrap().to_string(), "x");
    let conflict = |hint| AppendError::<Adv>::Conflict { log_id: log_id(1, 2, 5), hint };
    let hint = ConflictHint::new(vec![log_id(1, 2, 1), log_id(1, 2, 3)]);
    let texts: [(&dyn fmt::Display, &str); 9] = [
        (&own, "user-defined membership error: x"),
        (
            &UnprovenReadWriteIntersection { membership: "m".into() },
            "cannot prove that every read quorum intersects every write quorum: m",
        ),
        (&WriteVoterWithoutReceiveLogs { node_id: 3 }, "write voter 3 does not have NodeRole::ReceiveLogs"),
        (
            &UnsupportedMembershipTransition { previous: "a".into(), proposed: "b".into() },
            "unsupported membership transition: from a to b",
        ),
        (&ReplicationWaitError::NotLeader, "the local node is not a leader"),
        (&ReplicationWaitError::NodeNotFound, "the replication target is not in the effective membership"),
        (&conflict(None), "Conflict(T1-N2.5)"),
        (&conflict(Some(hint)), "Conflict(T1-N2.5), hint: [T1-N2.1,T1-N2.3]"),
        (&AppendError::<Adv>::HigherVote(vote(1, 2)), "HigherVote(<T1-N2:->)"),
    ];
    for (error, text) in texts {
        assert_eq!(error.to_string(), text);
    }
}

#[test]
fn settings_are_validated_in_order() {
    let mut config = Config {
        heartbeat_interval: 0,
        heartbeat_min_interval: Some(150),
        max_payload_entries: 0,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(0),
        snapshot_max_chunk_size: 0,
        log_stage_capacity: Some(0),
        ..Config::default()
    };
    let mut fails = |text: &str, change: fn(&mut Config)| {
        assert_eq!(config.clone().validate().unwrap_err().to_string(), text);
        change(&mut config);
    };
    fails("heartbeat_interval must be > 0; use enable_heartbeat to turn heartbeats off", |config| {
        (config.heartbeat_interval, config.heartbeat_min_interval) = (50, Some(100))
    });
    fails(
        "heartbeat_interval(50) + heartbeat_min_interval(100) must be < election_timeout_min(150)",
        |config| config.heartbeat_min_interval = Some(99),
    );
    fails("max_payload_entries must be > 0", |config| config.max_payload_entries = 1);
    fails(
        "snapshot_policy LogsSinceLast threshold must be > 0; use Never to disable automatic snapshots",
        |config| config.snapshot_policy = SnapshotPolicy::Never,
    );
    fails("snapshot_max_chunk_size must be > 0", |config| config.snapshot_max_chunk_size = 1 << 63);
    fails(
        &format!("snapshot_max_chunk_size(9223372036854775808) must be <= {} on this target", isize::MAX),
        |config| config.snapshot_max_chunk_size = isize::MAX as u64,
    );
    fails("log_stage_capacity must be > 0", |config| config.log_stage_capacity = None);
    config.validate().unwrap();
}

#[test]
fn optional_settings_have_their_former_defaults() {
    let config = Config::default();
    assert_eq!(
        (config.api_batch_capacity, config.api_batch_linger_ms, config.backoff.as_deref()),
        (Some(4096), Some(0), Some("200ms"))
    );
    let unset = Config { backoff: None, ..Config::default() }.validate().unwrap();
    assert!(unset.build_backoff().take(3).eq(config.build_backoff().take(3)));
}

#[cfg(feature = "clap")]
#[test]
fn new_switches_have_flags() {
    let build = |line: &str| Config::build(&Vec::from_iter(line.split(' ')));
    let switches = |config: Config| {
        [
            config.enable_relaxed_read,
            config.enable_local_lease_read,
            config.enable_unbounded_state_machine_buffer,
        ]
    };
    assert_eq!(format!("{:?}", build("node").unwrap()), format!("{:?}", Config::default()));
    assert_eq!(switches(Config::default()), [None; 3]);
    for (value, is_on) in [("", true), ("=false", false), (" false", false)] {
        let flags = ["relaxed-read", "local-lease-read", "unbounded-state-machine-buffer"]
            .map(|name| format!(" --enable-{name}{value}"));
        assert_eq!(switches(build(&format!("node{}", flags.concat())).unwrap()), [Some(is_on); 3]);
    }
    assert!(build("node --send-snapshot-timeout=1").is_err());
}

/// An entry as programs for 0.10.1 implement it, and a log id as those for 0.10.2 do.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
struct Blank(LogIdOf<Adv>);

impl fmt::Display for Blank {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl RaftEntry for Blank {
    type CommittedLeaderId = LeaderIdOf<Adv>;
    type Payload = PayloadOf<Adv>;

    fn new(log_id: LogIdOf<Adv>, _: PayloadOf<Adv>) -> Self {
        Self(log_id)
    }

    fn log_id_parts(&self) -> (&LeaderIdOf<Adv>, u64) {
        self.0.log_id_parts()
    }

    fn set_log_id(&mut self, log_id: LogIdOf<Adv>) {
        self.0 = log_id;
    }

    fn get_membership(&self) -> Option<MembershipOf<Adv>> {
        None
    }
}

impl RaftLogId for Blank {
    type CommittedLeaderId = LeaderIdOf<Adv>;

    fn committed_leader_id(&self) -> &LeaderIdOf<Adv> {
        &self.0.leader_id
    }

    fn index(&self) -> u64 {
        self.0.index
    }
}

#[test]
fn items_that_0_10_2_has_removed_are_optional() {
    assert_eq!(Some(Blank::new_blank(log_id(1, 2, 3))).next_index(), 4);
    let (prev, last) = (log_id(1, 2, 3), Some(log_id(1, 2, 5)));
    let results: [AppendResult<Adv>; 4] = [
        Ok(last),
        Ok(Some(prev)),
        Err(AppendError::Conflict { log_id: prev, hint: None }),
        Err(AppendError::HigherVote(vote(2, 3))),
    ];
    for result in results {
        assert_eq!(AppendEntriesResponse::from(result.clone()).into_append_result(Some(prev), last), result);
    }
}
