//! Safety checks for membership changes: a pure function of what the leader knows and the requested change. To *plan* is to compute the
//! step to write to the log; the plans in a fleet's catalog are unrelated.
//!
//! Joint consensus keeps the log consistent through any change, but does not keep the cluster available. A membership takes effect when
//! it is appended. If its voters cannot commit it, they cannot commit a change that undoes it either. So the leader refuses such a
//! change before it writes anything. It also refuses reused ids and copied data directories.
//!
//! A change that is in effect already needs no step, and succeeds. So a caller can repeat a request whose response was lost.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_core::quorum::majority;

use crate::api::attributes::AttributesChange;
use crate::api::error::MembershipError;
use crate::api::member::{Member, NodeId, Uid};
use crate::api::membership_change::MembershipChange;
use crate::api::status::{MemberKind, Members, Tombstone};
use crate::state::application::cluster_version::ClusterVersion;
use crate::state::records::quorums::{Quorums, Rule};
use crate::state::records::settings::ClusterSettings;

/// Maximum number of members, learners included. Each change of the members writes all of them to the log.
pub(crate) const MEMBERS_MAX: usize = 1000;

/// What to write to the log for a change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum MembershipStep {
    AddNode { id: NodeId, member: Member },
    UpdateNode { id: NodeId, member: Member },
    RemoveLearner { id: NodeId },
    Voters(Rule),
    Settings(ClusterSettings),
    RaiseVersion(ClusterVersion),
    KeyRetention { seconds: u32 },
}

/// The membership as known to the leader.
#[derive(Debug, Clone)]
pub(super) struct MembershipView {
    /// The voters of the newest configuration, and which of them are a quorum.
    pub(super) rule: Rule,
    /// All members, learners included.
    pub(super) nodes: BTreeMap<NodeId, Member>,
    /// The removed members.
    pub(super) tombstones: BTreeMap<NodeId, Tombstone>,
    /// What operators have set.
    pub(super) settings: ClusterSettings,
    /// Set if a change is not finished, with its log index if that is known.
    pub(super) in_progress: Option<Option<u64>>,
    /// Number of entries that each member lacks, if known.
    pub(super) lag: BTreeMap<NodeId, u64>,
    /// The members that answered within an election timeout, and the leader.
    pub(super) live: BTreeSet<NodeId>,
    /// The members that run at another address than `nodes` has.
    pub(super) moved: BTreeSet<NodeId>,
    /// Maximum number of entries that a learner may lack when it is promoted.
    pub(super) lag_max: u64,
}

impl MembershipView {
    /// The membership as the leader reports it, if node `id` were a member that has caught up. Members that the leader has
    /// not heard for `silence` count as dead.
    pub(super) fn with_candidate(
        members: &Members,
        settings: ClusterSettings,
        (id, member): (NodeId, &Member),
        silence: Duration,
    ) -> Self {
        let statuses = || members.members.iter();
        let voters = statuses().filter(|status| status.kind == MemberKind::Voter).map(|voter| voter.id);
        let answers = |contact: Option<u64>| contact.is_some_and(|ms| Duration::from_millis(ms) < silence);
        let live = statuses().filter(|status| status.leader || answers(status.last_contact_ms));
        let nodes = statuses().map(|status| (status.id, status.member.clone()));
        let voters = voters.collect();
        Self {
            rule: settings.rule_for(&voters).unwrap_or(Rule::Majority(voters)),
            nodes: [(id, member.clone())].into_iter().chain(nodes).collect(),
            tombstones: members
                .tombstones
                .iter()
                .map(|tombstone| (tombstone.id, tombstone.clone()))
                .collect(),
            settings,
            in_progress: None,
            lag: [(id, 0)].into(),
            live: live.map(|status| status.id).chain([id]).collect(),
            moved: BTreeSet::new(),
            lag_max: 0,
        }
    }

    /// Returns the step for a change, or the reason why the change is not allowed.
    pub(super) fn plan(&self, change: &MembershipChange) -> Result<Option<MembershipStep>, MembershipError> {
        if !self.has_addresses_of(change) {
            change.check()?;
        }
        match change {
            MembershipChange::AddLearner { id, member } => self.add_learner(*id, member),
            MembershipChange::Promote { id } => {
                self.known(*id)?;
                let mut voters = self.voters();
                voters.retain(|voter| !self.is_displaced(*voter, *id));
                voters.insert(*id);
                self.set_voters(voters)
            }
            MembershipChange::Remove { id } | MembershipChange::ForceRemove { id } => self.remove(*id),
            MembershipChange::Swap { old, new } => self.swap(*old, *new),
            MembershipChange::SetVoters { voters } => self.set_voters(voters.clone()),
            MembershipChange::SetAttributes(id, attributes) => self.set_attributes(*id, attributes),
            MembershipChange::RaiseVersion(version) => {
                // Otherwise a member that is being added would not be asked.
                self.check_no_change_in_progress()?;
                Ok(Some(MembershipStep::RaiseVersion(ClusterVersion(*version))))
            }
            MembershipChange::SetKeyRetention(retention) => {
                let seconds = retention.as_secs().try_into().unwrap_or(u32::MAX);
                Ok(Some(MembershipStep::KeyRetention { seconds }))
            }
            MembershipChange::SetRule(rule) => {
                self.set(ClusterSettings { rule: rule.clone(), ..self.settings.clone() })
            }
        }
    }

    /// Returns the step that gives the voters the rule that the settings ask for; `None` if they have it. A leader may have
    /// stored the settings, and failed before that step.
    pub(super) fn unfinished(&self) -> Result<Option<MembershipStep>, MembershipError> {
        self.set(self.settings.clone())
    }

    /// Whether a member reports the addresses that it has. An earlier version may have accepted them without a check.
    fn has_addresses_of(&self, change: &MembershipChange) -> bool {
        let MembershipChange::AddLearner { id, member } = change else { return false };
        let is_same =
            |known: &Member| known.peer_addr == member.peer_addr && known.client_addr == member.client_addr;
        self.nodes.get(id).is_some_and(is_same)
    }

    pub(super) fn voters(&self) -> BTreeSet<NodeId> {
        self.rule.voters()
    }

    pub(super) fn is_removed(&self, id: NodeId) -> bool {
        self.tombstones.contains_key(&id) && !self.nodes.contains_key(&id)
    }

    fn set_attributes(
        &self,
        id: NodeId,
        change: &AttributesChange,
    ) -> Result<Option<MembershipStep>, MembershipError> {
        self.known(id)?;
        self.set(self.settings.with(id, change.applied_to(self.settings.of(id))))
    }

    /// Replaces the settings, and then the rule of the present voters, if another one follows from the settings.
    fn set(&self, settings: ClusterSettings) -> Result<Option<MembershipStep>, MembershipError> {
        let rule = settings.rule_for(&self.voters())?;
        if rule != self.rule {
            self.check_no_change_in_progress()?;
            self.keeps_quorum(&rule)?;
        }
        Ok(if settings != self.settings {
            Some(MembershipStep::Settings(settings))
        } else {
            (rule != self.rule).then_some(MembershipStep::Voters(rule))
        })
    }

    /// Whether a silent voter had the address that another node has now, so that it cannot come back.
    pub(super) fn is_displaced(&self, voter: NodeId, by: NodeId) -> bool {
        let address = |id| self.nodes.get(&id).map(|member| &member.peer_addr);
        voter != by && !self.live.contains(&voter) && address(voter) == address(by)
    }

    fn add_learner(&self, id: NodeId, member: &Member) -> Result<Option<MembershipStep>, MembershipError> {
        let invalid = |cause: String| Err(MembershipError::Invalid { cause });
        if id == 0 {
            return invalid("a node's id must not be 0".to_owned());
        }
        if member.uid == Uid(0) {
            return invalid(format!("the uid of node {id} is missing"));
        }
        if let Some(tombstone) = self.tombstones.get(&id) {
            return Err(MembershipError::IdReused { id, removed_at: tombstone.index });
        }
        let present = self.nodes.get(&id);
        if present.is_none() && self.nodes.len() >= MEMBERS_MAX {
            return invalid(format!(
                "the cluster has {MEMBERS_MAX} members, which is the limit; remove one first"
            ));
        }
        if let Some(present) = present
            && present.uid != member.uid
        {
            let (addr_a, addr_b) = (present.peer_addr.clone(), member.peer_addr.clone());
            return Err(MembershipError::DuplicateNode { id, addr_a, addr_b });
        }
        for (other, node) in self.nodes.iter().filter(|(other, _)| **other != id) {
            // A node that replaces a dead one usually has the same address. Members may also swap theirs.
            if node.peer_addr == member.peer_addr && self.live.contains(other) && !self.moved.contains(other)
            {
                let addr = member.peer_addr.clone();
                return Err(MembershipError::AddressInUse { addr, member: *other, id });
            }
            if node.uid == member.uid {
                return invalid(format!("the data directory of node {id} is a copy of member {other}'s"));
            }
        }
        let known = present.and_then(|present| present.command_version);
        let version = self.nodes.values().filter_map(|node| node.command_version).min();
        // A member may return to an older program. A new member may not: commands that all others read would be
        // rejected.
        if let (None, Some(version), Some(reads)) = (known, version, member.command_version)
            && reads < version
        {
            return Err(MembershipError::TooOld { id, reads, version });
        }
        // An operator who repeats the request does not know the version that the node has announced. Without it, the leader would accept
        // commands that the node cannot read.
        let member = Member { command_version: member.command_version.or(known), ..member.clone() };
        match present {
            Some(present) if *present == member => return Ok(None),
            _ => self.check_no_change_in_progress()?,
        }
        Ok(Some(if present.is_some() {
            MembershipStep::UpdateNode { id, member }
        } else {
            MembershipStep::AddNode { id, member }
        }))
    }

    fn remove(&self, id: NodeId) -> Result<Option<MembershipStep>, MembershipError> {
        if self.is_removed(id) {
            return Ok(None);
        }
        if !self.voters().contains(&id) {
            // Between the entry that removes a node and its tombstone, the node is not known. A retry must not call it so.
            self.check_no_change_in_progress()?;
            self.known(id)?;
            return Ok(Some(MembershipStep::RemoveLearner { id }));
        }
        self.set_voters(self.voters().into_iter().filter(|voter| *voter != id).collect())
    }

    fn swap(&self, old: NodeId, new: NodeId) -> Result<Option<MembershipStep>, MembershipError> {
        if self.is_removed(old) && self.voters().contains(&new) {
            return Ok(None);
        }
        if old == new {
            let cause = format!("node {new} cannot replace itself; start a new node with another id");
            return Err(MembershipError::Invalid { cause });
        }
        if !self.nodes.contains_key(&old) {
            self.check_no_change_in_progress()?;
            return Err(MembershipError::UnknownNode { id: old });
        }
        self.known(new)?;
        let mut voters = self.voters();
        if !voters.contains(&old) {
            return self.remove(old);
        }
        voters.remove(&old);
        voters.insert(new);
        self.set_voters(voters)
    }

    fn set_voters(&self, voters: BTreeSet<NodeId>) -> Result<Option<MembershipStep>, MembershipError> {
        if voters.is_empty() {
            return Err(MembershipError::EmptyVoters);
        }
        for id in &voters {
            self.known(*id)?;
        }
        let before = self.voters();
        if voters == before && self.in_progress.is_none() {
            return Ok(None);
        }
        self.check_no_change_in_progress()?;
        for id in voters.difference(&before) {
            self.ready(*id)?;
        }
        let rule = self.settings.rule_for(&voters)?;
        self.keeps_quorum(&rule)?;
        Ok(Some(MembershipStep::Voters(rule)))
    }

    /// Checks that a learner has caught up and responds (thesis §4.2.1).
    ///
    /// If the only voter promoted an empty learner, each commit would need both. No write would complete until the learner has received
    /// the whole snapshot and log.
    fn ready(&self, id: NodeId) -> Result<(), MembershipError> {
        let lag = self.lag.get(&id).copied().filter(|_| self.live.contains(&id));
        match lag {
            Some(lag) if lag <= self.lag_max => Ok(()),
            lag => Err(MembershipError::LearnerNotReady { id, lag, lag_max: self.lag_max }),
        }
    }

    /// Checks that the live voters are a quorum under the next rule, and that the cluster does not shrink by a whole quorum at once.
    ///
    /// Suppose that voter 3 of {1, 2, 3} is down, and an operator removes voter 2 by mistake. The joint membership needs a majority of
    /// {1, 3}, so all writes would stop until 3 returns. Removing 3 is allowed.
    ///
    /// The other check refuses a step such as {1, 2, 3} to {1}. Raft allows it, but a removal is permanent here, so one wrong list of
    /// voters would discard most copies of the data.
    fn keeps_quorum(&self, next: &Rule) -> Result<(), MembershipError> {
        let (before, after) = (self.voters(), next.voters());
        let leaving: BTreeSet<NodeId> = before.difference(&after).copied().collect();
        let would_leave = after.len() < before.len() && leaving.len() > 1;
        if would_leave && Quorums::with([self.rule.clone()]).can_commit(|id| leaving.contains(id)) {
            let staying = before.intersection(&after).copied().collect();
            return Err(no_quorum(&self.rule, staying, "remove one voter at a time"));
        }
        let live: BTreeSet<NodeId> = after.intersection(&self.live).copied().collect();
        if !Quorums::with([next.clone()]).can_commit(|id| live.contains(id)) {
            return Err(no_quorum(next, live, "start, remove or replace the silent voters first"));
        }
        Ok(())
    }

    fn known(&self, id: NodeId) -> Result<(), MembershipError> {
        match self.tombstones.get(&id) {
            _ if self.nodes.contains_key(&id) => Ok(()),
            Some(tombstone) => Err(MembershipError::IdReused { id, removed_at: tombstone.index }),
            None => Err(MembershipError::UnknownNode { id }),
        }
    }

    fn check_no_change_in_progress(&self) -> Result<(), MembershipError> {
        match self.in_progress {
            Some(index) => Err(MembershipError::ChangeInProgress { index }),
            None => Ok(()),
        }
    }
}

/// The error for a change that has to wait for these voters, because another voter is log-only. `None` if there are none.
pub(super) fn must_catch_up(behind: &BTreeSet<NodeId>) -> Option<MembershipError> {
    let names: Vec<String> = behind.iter().map(|id| format!("node {id}")).collect();
    let cause = format!(
        "{} must come back and catch up first: a log-only voter does not keep earlier writes, so too few disks would hold them \
         after this change. If a node is lost, replace it first",
        names.join(" or ")
    );
    (!behind.is_empty()).then_some(MembershipError::Invalid { cause })
}

/// The error for a change after which only these voters would be there.
fn no_quorum(rule: &Rule, live: BTreeSet<NodeId>, advice: &str) -> MembershipError {
    let advice = advice.to_owned();
    match rule {
        Rule::Majority(voters) => {
            let (voters, live) = (voters.len(), live.len());
            MembershipError::WouldLoseQuorum { voters, needed: majority(voters), live, advice }
        }
        rule => MembershipError::NoQuorum { rule: rule.to_string(), live, advice },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: NodeId) -> Member {
        let peer_addr = format!("host{id}:1");
        Member::new(Uid(u128::from(id) + 100), peer_addr)
    }

    /// Members 1 to 5, all alive and caught up. Only `voters` vote; 9 was removed at index 90.
    fn view<const N: usize>(voters: [NodeId; N]) -> MembershipView {
        MembershipView {
            rule: Rule::Majority(voters.into()),
            nodes: (1..=5).map(|id| (id, member(id))).collect(),
            tombstones: [(9, Tombstone { id: 9, uid: Uid(109), index: 90 })].into(),
            settings: ClusterSettings::default(),
            in_progress: None,
            lag: (1..=5).map(|id| (id, 0)).collect(),
            live: (1..=5).collect(),
            moved: BTreeSet::new(),
            lag_max: 10,
        }
    }

    fn majority_of<const N: usize>(voters: [NodeId; N]) -> MembershipStep {
        MembershipStep::Voters(Rule::Majority(voters.into()))
    }

    fn add(id: NodeId, member: Member) -> MembershipChange {
        MembershipChange::AddLearner { id, member }
    }

    #[test]
    fn all_that_enters_the_log_has_a_limit() {
        let mut view = view([1, 2, 3]);
        let long = "a".repeat(1_000_000);
        let zones = |zones: Vec<String>| {
            MembershipChange::SetRule(crate::membership::QuorumRule::Zones(zones.into_iter().collect()))
        };
        let zone = AttributesChange { zone: Some(long.clone()), ..AttributesChange::default() };
        for (change, limit) in [
            (add(6, Member { peer_addr: format!("{long}:1"), ..member(6) }), "260 bytes"),
            (add(6, Member { client_addr: long.clone(), ..member(6) }), "1024 bytes"),
            (add(5, Member { client_addr: "\u{1b}".to_owned(), ..member(5) }), "control characters"),
            (MembershipChange::SetAttributes(1, zone), "1 to 64"),
            (zones(vec![long.clone()]), "1 to 64"),
            (zones((0..257).map(|zone| zone.to_string()).collect()), "between 1 and 256"),
        ] {
            let error = view.plan(&change).unwrap_err().to_string();
            assert!(error.contains(limit) && error.len() < 500, "{error}");
        }
        let old = Member { client_addr: long, ..member(5) };
        view.nodes.insert(5, old.clone());
        assert_eq!(view.plan(&add(5, old)), Ok(None), "what is stored stays valid");
        view.nodes.extend((10..).map(|id| (id, member(id))).take(MEMBERS_MAX - 5));
        assert!(view.plan(&add(6, member(6))).unwrap_err().to_string().contains("1000 members"));
        assert!(view.plan(&add(5, member(5))).unwrap().is_some());
    }

    #[test]
    fn a_new_node_is_added_once_and_may_change_its_address() {
        let view = view([1, 2, 3]);
        assert_eq!(
            view.plan(&add(6, member(6))),
            Ok(Some(MembershipStep::AddNode { id: 6, member: member(6) }))
        );
        assert_eq!(view.plan(&add(5, member(5))), Ok(None));
        let moved = Member { peer_addr: "elsewhere:1".to_owned(), ..member(5) };
        assert_eq!(
            view.plan(&add(5, moved.clone())),
            Ok(Some(MembershipStep::UpdateNode { id: 5, member: moved }))
        );
    }

    #[test]
    fn a_members_id_with_another_data_directory_is_refused_naming_both_addresses() {
        let other = Member { uid: Uid(1), peer_addr: "other:1".to_owned(), ..member(2) };
        let error = view([1, 2, 3]).plan(&add(2, other)).unwrap_err();
        let (addr_a, addr_b) = ("host2:1".to_owned(), "other:1".to_owned());
        assert_eq!(error, MembershipError::DuplicateNode { id: 2, addr_a, addr_b });
    }

    #[test]
    fn a_copied_data_directory_is_refused_under_any_id() {
        let copy = Member { uid: member(2).uid, ..member(6) };
        let error = view([1, 2, 3]).plan(&add(6, copy)).unwrap_err();
        assert!(error.to_string().contains("copy of member 2"), "{error}");
    }

    #[test]
    fn a_new_node_reads_what_all_members_read_and_a_member_may_go_back() {
        let with = |id, command_version| Member { command_version, ..member(id) };
        let mut view = view([1, 2, 3]);
        view.nodes = [(1, with(1, Some(3))), (2, with(2, Some(2))), (3, with(3, None))].into();
        for id in [3, 6] {
            let error = view.plan(&add(id, with(id, Some(1)))).unwrap_err();
            assert_eq!(error, MembershipError::TooOld { id, reads: 1, version: 2 });
            assert!(view.plan(&add(id, with(id, Some(2)))).is_ok());
        }
        assert!(view.plan(&add(6, with(6, None))).is_ok(), "it will say so itself");
        assert!(view.plan(&add(1, with(1, Some(0)))).is_ok());
        assert_eq!(view.plan(&add(1, with(1, None))), Ok(None), "a repeated request keeps the version");
    }

    #[test]
    fn an_address_of_another_member_is_refused() {
        let wrong = Member { peer_addr: "host2:1".to_owned(), ..member(6) };
        let error = view([1, 2, 3]).plan(&add(6, wrong)).unwrap_err();
        assert_eq!(error, MembershipError::AddressInUse { addr: "host2:1".to_owned(), member: 2, id: 6 });
    }

    #[test]
    fn a_voter_replaces_the_silent_one_at_its_address() {
        let mut view = view([1, 2, 3]);
        view.nodes.insert(4, Member { peer_addr: "host2:1".to_owned(), ..member(4) });
        let voters = |voters: [NodeId; 3]| Ok(Some(majority_of(voters)));
        assert_eq!(view.plan(&MembershipChange::Promote { id: 4 }), Ok(Some(majority_of([1, 2, 3, 4]))));
        view.live.remove(&2);
        assert_eq!(view.plan(&MembershipChange::Promote { id: 4 }), voters([1, 3, 4]));
    }

    #[test]
    fn a_removed_id_is_never_used_again() {
        let view = view([1, 2, 3]);
        let reused = Err(MembershipError::IdReused { id: 9, removed_at: 90 });
        assert_eq!(view.plan(&add(9, member(9))), reused);
        assert_eq!(view.plan(&add(9, Member { uid: Uid(1), ..member(9) })), reused);
        assert_eq!(view.plan(&MembershipChange::Promote { id: 9 }), reused);
        assert_eq!(view.plan(&MembershipChange::Remove { id: 9 }), Ok(None));
    }

    #[test]
    fn nonsense_about_a_member_is_refused() {
        let view = view([1, 2, 3]);
        let no_port = Member { peer_addr: "host".to_owned(), ..member(6) };
        let no_uid = Member { uid: Uid(0), ..member(6) };
        for (id, member) in [(0, member(6)), (6, no_port), (6, no_uid)] {
            assert!(matches!(view.plan(&add(id, member)), Err(MembershipError::Invalid { .. })));
        }
    }

    #[test]
    fn a_majority_cannot_leave_in_one_change() {
        let to = |voters: &[NodeId]| MembershipChange::SetVoters { voters: voters.iter().copied().collect() };
        for (view, voters) in [(view([1, 2, 3]), vec![1]), (view([1, 2, 3, 4, 5]), vec![4, 5])] {
            let error = view.plan(&to(&voters)).unwrap_err();
            assert!(matches!(error, MembershipError::WouldLoseQuorum { .. }), "{error}");
            assert!(error.to_string().contains("one voter at a time"), "{error}");
        }
        assert_eq!(view([1, 2]).plan(&to(&[1])), Ok(Some(majority_of([1]))));
        assert_eq!(view([1, 2, 3, 4, 5]).plan(&to(&[1, 2, 3])), Ok(Some(majority_of([1, 2, 3]))));
    }

    #[test]
    fn silent_voters_must_not_become_the_majority() {
        let mut view = view([1, 2, 3]);
        view.live.remove(&3);
        let error = view.plan(&MembershipChange::Remove { id: 2 }).unwrap_err();
        assert!(
            matches!(error, MembershipError::WouldLoseQuorum { voters: 2, needed: 2, live: 1, .. }),
            "{error}"
        );
        assert_eq!(view.plan(&MembershipChange::Remove { id: 3 }), Ok(Some(majority_of([1, 2]))));
    }

    #[test]
    fn somebody_must_vote() {
        assert_eq!(view([1]).plan(&MembershipChange::Remove { id: 1 }), Err(MembershipError::EmptyVoters));
        let no_voters = MembershipChange::SetVoters { voters: BTreeSet::new() };
        assert_eq!(view([1, 2, 3]).plan(&no_voters), Err(MembershipError::EmptyVoters));
    }

    #[test]
    fn a_learner_that_lags_or_is_silent_is_not_promoted() {
        let promote = MembershipChange::Promote { id: 4 };
        let mut view = view([1, 2, 3]);
        assert_eq!(view.plan(&promote), Ok(Some(majority_of([1, 2, 3, 4]))));
        view.lag.insert(4, 11);
        let error = view.plan(&promote).unwrap_err();
        assert_eq!(error, MembershipError::LearnerNotReady { id: 4, lag: Some(11), lag_max: 10 });
        view.lag.insert(4, 0);
        view.live.remove(&4);
        let error = view.plan(&promote).unwrap_err();
        assert_eq!(error, MembershipError::LearnerNotReady { id: 4, lag: None, lag_max: 10 });
    }

    #[test]
    fn changes_wait_for_each_other_and_one_that_was_made_is_a_success() {
        let mut view = view([1, 2, 3]);
        view.in_progress = Some(Some(42));
        let busy = Err(MembershipError::ChangeInProgress { index: Some(42) });
        assert_eq!(view.plan(&MembershipChange::Promote { id: 4 }), busy);
        assert_eq!(view.plan(&MembershipChange::Remove { id: 4 }), busy);
        assert_eq!(view.plan(&MembershipChange::Remove { id: 77 }), busy, "that change may remove it");
        assert_eq!(view.plan(&MembershipChange::Swap { old: 77, new: 3 }), busy);
        assert_eq!(view.plan(&add(6, member(6))), busy);
        assert_eq!(view.plan(&add(5, member(5))), Ok(None));
        view.in_progress = None;
        assert_eq!(view.plan(&MembershipChange::Promote { id: 3 }), Ok(None));
    }

    #[test]
    fn attributes_are_set_for_members_alone() {
        let mut view = view([1, 2, 3]);
        let set = |id, zone: &str| {
            let zone = Some(zone.to_owned());
            MembershipChange::SetAttributes(id, AttributesChange { zone, ..AttributesChange::default() })
        };
        let Ok(Some(MembershipStep::Settings(settings))) = view.plan(&set(4, "b")) else {
            panic!("nothing to do")
        };
        assert_eq!((settings.of(4).zone.as_str(), settings.of(3).zone.as_str()), ("b", ""));
        view.settings = settings;
        assert_eq!(view.plan(&set(4, "b")), Ok(None));
        assert_eq!(view.plan(&set(7, "b")), Err(MembershipError::UnknownNode { id: 7 }));
        assert!(matches!(view.plan(&set(4, "b c")), Err(MembershipError::Invalid { .. })));
        assert_eq!(view.plan(&set(4, "")), Ok(Some(MembershipStep::Settings(ClusterSettings::default()))));
    }

    #[test]
    fn a_rule_is_set_first_and_then_derived_for_the_voters_of_each_change() {
        let mut view = view([1, 2, 3, 4]);
        let rule = |text: &str| MembershipChange::SetRule(text.parse().unwrap());
        let two_of = |voters: &[NodeId]| Rule::copies(2, voters.iter().copied().collect()).unwrap();
        let Ok(Some(MembershipStep::Settings(settings))) = view.plan(&rule("copies=2")) else {
            panic!("not set")
        };
        view.settings = settings;
        let step = view.plan(&rule("copies=2")).unwrap().unwrap();
        assert_eq!(step, MembershipStep::Voters(two_of(&[1, 2, 3, 4])));
        view.rule = two_of(&[1, 2, 3, 4]);
        assert_eq!(view.plan(&rule("copies=2")), Ok(None));

        let promoted = view.plan(&MembershipChange::Promote { id: 5 });
        assert_eq!(promoted, Ok(Some(MembershipStep::Voters(two_of(&[1, 2, 3, 4, 5])))));
        assert_eq!(
            view.plan(&MembershipChange::Remove { id: 4 }),
            Ok(Some(MembershipStep::Voters(two_of(&[1, 2, 3]))))
        );
        view.live = [1, 2].into();
        assert!(view.plan(&MembershipChange::Remove { id: 4 }).is_ok(), "two of them commit");
        view.live = [1, 4].into();
        let text = view.plan(&MembershipChange::Remove { id: 4 }).unwrap_err().to_string();
        assert!(text.contains("need 2 of (1, 2, 3), and only {1} would answer"), "{text}");
        let text = view.plan(&rule("copies=3")).unwrap_err().to_string();
        assert!(text.contains("need 3 of (1, 2, 3, 4), and only {1, 4} would answer"), "{text}");
        let text = view.plan(&rule("copies=5")).unwrap_err().to_string();
        assert!(text.contains("copies=5 does not fit the voters: the number of voters would be 4"), "{text}");
        view.in_progress = Some(None);
        assert_eq!(view.plan(&rule("majority")), Err(MembershipError::ChangeInProgress { index: None }));
    }

    #[test]
    fn a_new_voter_falls_into_the_group_of_its_zone() {
        let mut view = view([1, 2, 3]);
        let zone = |id, zone: &str| {
            let zone = Some(zone.to_owned());
            MembershipChange::SetAttributes(id, AttributesChange { zone, ..AttributesChange::default() })
        };
        let set = |view: &mut MembershipView, change: &MembershipChange| {
            let planned = view.plan(change).unwrap();
            let Some(MembershipStep::Settings(settings)) = planned else { panic!("{planned:?}") };
            view.settings = settings;
        };
        for (id, name) in [(1, "a"), (2, "b"), (3, "c")] {
            set(&mut view, &zone(id, name));
        }
        set(&mut view, &MembershipChange::SetRule("zones=a,b,c".parse().unwrap()));
        let zones = |zones: &[&[NodeId]]| {
            Rule::zones(zones.iter().map(|zone| zone.iter().copied().collect())).unwrap()
        };
        view.rule = zones(&[&[1], &[2], &[3]]);
        let promote = MembershipChange::Promote { id: 4 };
        assert!(matches!(view.plan(&promote), Err(MembershipError::RuleMismatch { .. })));
        set(&mut view, &zone(4, "b"));
        assert_eq!(view.plan(&promote), Ok(Some(MembershipStep::Voters(zones(&[&[1], &[2, 4], &[3]])))));
        assert!(matches!(
            view.plan(&MembershipChange::Remove { id: 3 }),
            Err(MembershipError::RuleMismatch { .. })
        ));

        view.rule = zones(&[&[1], &[2, 4], &[3]]);
        assert!(matches!(view.plan(&zone(3, "b")), Err(MembershipError::RuleMismatch { .. })));
        set(&mut view, &zone(4, "c"));
        assert_eq!(view.plan(&zone(4, "c")), Ok(Some(MembershipStep::Voters(zones(&[&[1], &[2], &[3, 4]])))));
    }

    #[test]
    fn a_member_takes_the_place_of_another() {
        let view = view([1, 2, 3]);
        assert_eq!(view.plan(&MembershipChange::Swap { old: 3, new: 4 }), Ok(Some(majority_of([1, 2, 4]))));
        assert_eq!(
            view.plan(&MembershipChange::Swap { old: 5, new: 4 }),
            Ok(Some(MembershipStep::RemoveLearner { id: 5 }))
        );
        assert_eq!(view.plan(&MembershipChange::Swap { old: 9, new: 3 }), Ok(None));
        assert_eq!(
            view.plan(&MembershipChange::Swap { old: 7, new: 4 }),
            Err(MembershipError::UnknownNode { id: 7 })
        );
        let alone = self::view([1]);
        assert_eq!(alone.plan(&MembershipChange::Swap { old: 1, new: 2 }), Ok(Some(majority_of([2]))));
    }
}
