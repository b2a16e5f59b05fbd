//! An application's own entries and log ids, and the short form of append results.

use std::fmt;

use quorate::LogIdOptionExt;
use quorate::entry::RaftEntry;
use quorate::log_id::RaftLogId;
use quorate::raft::{AppendEntriesResponse, AppendError, AppendResult};
use quorate::type_config::alias::*;
use quorate::vote::RaftLeaderId;

use crate::types::*;

const _: () = assert!(LeaderIdOf::<Adv>::TOTALLY_ORDERED && !LeaderIdOf::<Std>::TOTALLY_ORDERED);

/// An entry that is its own log id.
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
fn an_entry_may_be_a_log_id_and_an_append_result_has_a_short_form() {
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
