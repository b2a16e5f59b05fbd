//! Quorum arithmetic. No other module counts votes or copies.
//!
//! A membership has one configuration normally, two during joint consensus (thesis §4.3), and any number works. A quorum
//! of the membership contains a quorum of *every* configuration. In a plain configuration, that is a majority of its
//! voters. Others have a [rule](crate::rule) or [tables](Membership::tabulate), with different quorums for different purposes: [`Quorum`].
//!
//! Example: the last index of each of five voters, and the index that a majority has reached:
//!
//! ```text
//!   n1 ████████ 8
//!   n2 ███████  7      three of five hold 5 or more,
//!   n3 █████    5 ◄──  two of five hold 6 or more:
//!   n4 ███      3      5 is the quorum's position
//!   n5 ▏        0
//! ```

use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use core::fmt::{Display, Formatter, Result as FmtResult};

use crate::ids::NodeId;
use crate::membership::{Counting, Membership};
use crate::rule::{GROUPS_MAX, Thresholds};
use crate::table::Table;

/// Maximum voters of a [tabulated](Membership::tabulate) membership. Its tables then take 256 KiB.
pub const TABLE_VOTERS_MAX: usize = 20;

/// Maximum voters that two memberships with rules may have in common to be compared: all sets of these are tried.
const COMMON_VOTERS_MAX: usize = 16;

/// What a quorum is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Quorum {
    /// Commits an entry. Also confirms that a leader still leads, for a read or a lease: every later election needs a voter
    /// of this quorum.
    Write,
    /// Shares a voter with every write quorum, and so finds every committed entry.
    Read,
    /// Elects a leader. It is a read quorum, and also a write quorum, so that any two winners share a voter. A leader
    /// without a write quorum could not commit anything.
    Election,
}

/// Number of nodes in a majority of `voters` voters.
pub fn majority(voters: usize) -> usize {
    (voters / 2).saturating_add(1)
}

impl<N: NodeId> Membership<N> {
    /// Whether the nodes for which `has` returns true are a quorum for this purpose.
    ///
    /// Returns false without a voter set, or if one is empty.
    pub fn is_quorum(&self, quorum: Quorum, has: impl Fn(&N) -> bool) -> bool {
        !self.configs().is_empty()
            && self.parts().all(|(voters, counting)| agrees(voters, counting, quorum, &has))
    }

    /// The greatest value that a write quorum has reached; `at` returns the value of each node.
    ///
    /// `None` without a voter set, or if one is empty.
    pub fn reached<T: PartialOrd + Clone>(&self, at: impl Fn(&N) -> T) -> Option<T> {
        let mut least: Option<T> = None;
        for (voters, counting) in self.parts() {
            let value = match counting {
                Counting::Majority => {
                    greatest(voters, &at, |least| is_majority(voters, |id| at(id) >= *least))
                }
                _ => greatest(voters, &at, |least| {
                    agrees(voters, counting, Quorum::Write, &|id| at(id) >= *least)
                }),
            }?;
            least = match least {
                Some(other) if other <= value => Some(other),
                _ => Some(value),
            };
        }
        least
    }

    /// Whether every read quorum of each membership shares a voter with every write quorum of the other.
    ///
    /// Also returns false if that is not known, because the two have too many voters in common.
    pub(crate) fn intersects(&self, other: &Self) -> bool {
        if let (Some(ours), Some(theirs)) = (self.plain_voters(), other.plain_voters()) {
            return majorities_intersect(ours, theirs);
        }
        self.common_voters(other).is_some() && self.disjoint_quorums(other).is_none()
    }

    /// A read quorum of one membership and a write quorum of the other that share no voter.
    ///
    /// Also `None` if the two share more than 16 voters, unless both are [tabulated](Self::tabulate). Use
    /// [`may_be_followed_by`](Self::may_be_followed_by) to decide whether a change is safe.
    pub fn disjoint_quorums(&self, next: &Self) -> Option<DisjointQuorums<N>> {
        let common = self.common_voters(next)?;
        [(self, next), (next, self)].into_iter().find_map(|(reader, writer)| {
            let (reads, writes) =
                (reader.table_of(Quorum::Read, &common), writer.table_of(Quorum::Write, &common));
            let set = reads.disjoint_from(&writes)?;
            Some(DisjointQuorums {
                read: reader.minimal(Quorum::Read, &common, set),
                write: writer.minimal(Quorum::Write, &common, !set),
            })
        })
    }

    /// The voters of both memberships, in order. `None` if they are too many to try all their sets.
    fn common_voters(&self, other: &Self) -> Option<Vec<N>> {
        let common: Vec<N> = self.voters().into_iter().filter(|id| other.is_voter(id)).collect();
        (common.len() <= COMMON_VOTERS_MAX || self.is_tabulated() && other.is_tabulated()).then_some(common)
    }

    /// The sets of `common` that are a read or a write quorum together with all other voters.
    fn table_of(&self, quorum: Quorum, common: &[N]) -> Table {
        let Some((voters, Counting::Tables { reads, writes, .. })) = self.parts().next() else {
            return Table::new(common.len(), |set| self.is_quorum(quorum, |id| is_on_side(common, set, id)));
        };
        let table = if quorum == Quorum::Read { reads } else { writes };
        let others = voters.iter().enumerate().rev().filter(|(_, id)| !common.contains(id));
        others.fold(table.clone(), |table, (at, _)| table.given(at, true))
    }

    /// A quorum on the side of `set` that needs each of its voters.
    fn minimal(&self, quorum: Quorum, common: &[N], set: usize) -> BTreeSet<N> {
        let mut kept = self.voters();
        kept.retain(|id| is_on_side(common, set, id));
        for spare in self.voters().iter().rev() {
            if self.is_quorum(quorum, |id| id != spare && kept.contains(id)) {
                kept.remove(spare);
            }
        }
        kept
    }
}

/// Each common voter of two memberships is on one side. The others cannot be shared, so they help the only side that they vote in.
fn is_on_side<N: NodeId>(common: &[N], set: usize, id: &N) -> bool {
    common.binary_search(id).map_or(true, |at| set >> at & 1 == 1)
}

fn is_majority<N: NodeId>(voters: &BTreeSet<N>, has: impl Fn(&N) -> bool) -> bool {
    voters.iter().filter(|id| has(id)).count() >= majority(voters.len())
}

/// Whether the voters of one configuration that `has` returns true for are a quorum of it.
fn agrees<N: NodeId>(
    voters: &BTreeSet<N>,
    counting: &Counting<N>,
    quorum: Quorum,
    has: &impl Fn(&N) -> bool,
) -> bool {
    match counting {
        Counting::Majority => is_majority(voters, has),
        Counting::Tables { reads, writes, .. } => {
            let set = voters.iter().enumerate().fold(0, |set, (at, id)| set | usize::from(has(id)) << at);
            (quorum == Quorum::Read || writes.contains(set))
                && (quorum == Quorum::Write || reads.contains(set))
        }
        Counting::Thresholds(thresholds) => {
            (quorum == Quorum::Read || is_reached(thresholds, false, has))
                && (quorum == Quorum::Write || is_reached(thresholds, true, has))
        }
    }
}

/// Whether the voters that `has` returns true for are a write quorum or, with `reads`, a read quorum.
fn is_reached<N: NodeId>(thresholds: &Thresholds<N>, reads: bool, has: &impl Fn(&N) -> bool) -> bool {
    let mut reached = [false; GROUPS_MAX];
    let mut root = false;
    // The members of a group come before it.
    for (at, group) in thresholds.groups().iter().enumerate() {
        let has_group = |at: &u32| usize::try_from(*at).is_ok_and(|at| reached.get(at) == Some(&true));
        let voters = group.voters.iter().filter(|(id, _)| has(id)).map(|(_, weight)| weight);
        let groups = group.groups.iter().filter(|(at, _)| has_group(at)).map(|(_, weight)| weight);
        let weight: u64 = voters.chain(groups).map(|weight| u64::from(*weight)).sum();
        // What a read leaves out must be too little for a write.
        root = if reads { group.weight().saturating_sub(weight) < group.need } else { weight >= group.need };
        if let Some(reached) = reached.get_mut(at) {
            *reached = root;
        }
    }
    root
}

/// The greatest value of a voter that a quorum has reached; `is_reached` tells whether one has reached a value.
///
/// Voter sets are small, so comparing all pairs is cheap, and needs neither memory nor a sorted copy.
fn greatest<N: NodeId, T: PartialOrd + Clone>(
    voters: &BTreeSet<N>,
    at: &impl Fn(&N) -> T,
    is_reached: impl Fn(&T) -> bool,
) -> Option<T> {
    let mut best: Option<T> = None;
    for candidate in voters.iter().map(at) {
        // Most voters have reached the same entry, so most candidates need not be counted.
        let is_better = best.as_ref().is_none_or(|best| candidate > *best);
        if is_better && is_reached(&candidate) {
            best = Some(candidate);
        }
    }
    best
}

/// Whether every majority of `ours` shares a voter with every majority of `theirs`.
fn majorities_intersect<N: NodeId>(ours: &BTreeSet<N>, theirs: &BTreeSet<N>) -> bool {
    let common = ours.intersection(theirs).count();
    // What a majority needs besides the voters that only its own side has.
    let needs =
        |voters: &BTreeSet<N>| majority(voters.len()).saturating_sub(voters.len().saturating_sub(common));
    needs(ours).saturating_add(needs(theirs)) > common
}

/// A read quorum and a write quorum that share no voter. Neither has a voter to spare.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DisjointQuorums<N: NodeId> {
    /// The read quorum.
    pub read: BTreeSet<N>,
    /// The write quorum.
    pub write: BTreeSet<N>,
}

impl<N: NodeId> Display for DisjointQuorums<N> {
    fn fmt(&self, f: &mut Formatter<'_>) -> FmtResult {
        write!(f, "the read quorum {:?} and the write quorum {:?} share no voter", self.read, self.write)
    }
}

/// Why a membership cannot be [tabulated](Membership::tabulate).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum InvalidQuorums<N: NodeId> {
    /// For reads or for writes, there is no quorum, or the empty set is one.
    Empty,
    /// There are more than [`TABLE_VOTERS_MAX`] voters.
    TooManyVoters {
        /// The number of voters.
        voters: usize,
    },
    /// This voter is not among the nodes.
    UnknownVoter(N),
    /// A write quorum needs this voter, which does not receive the log.
    WriteVoterWithoutLog(N),
    /// A leader could be elected without a committed entry.
    Disjoint(DisjointQuorums<N>),
    /// No node both campaigns and receives the log.
    NoCampaigner,
}

impl<N: NodeId> Display for InvalidQuorums<N> {
    fn fmt(&self, f: &mut Formatter<'_>) -> FmtResult {
        match self {
            Self::Empty => f.write_str(
                "there is no quorum, or an empty one; let reads and writes need at least one voter, and at most all",
            ),
            Self::TooManyVoters { voters } => write!(
                f,
                "the quorums of {voters} voters cannot be verified; use at most {TABLE_VOTERS_MAX}, also during a change"
            ),
            Self::UnknownVoter(id) => write!(f, "voter {id} is not a node of the membership; add it as a node"),
            Self::WriteVoterWithoutLog(id) => write!(
                f,
                "a write quorum needs node {id}, which does not receive the log; change its role or the write quorums"
            ),
            Self::Disjoint(quorums) => write!(f, "{quorums}, so committed entries could be lost; enlarge one of them"),
            Self::NoCampaigner => {
                f.write_str("no node both campaigns and receives the log, so none could lead; give a node both roles")
            }
        }
    }
}

impl<N: NodeId> core::error::Error for InvalidQuorums<N> {}
