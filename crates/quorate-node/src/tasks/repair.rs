//! Ends a repair once this node has everything again.

use std::time::Duration;

use futures_util::future::join_all;
use quorate::AsyncRuntime as _;
use quorate::async_runtime::WatchReceiver as _;
use quorate::impls::TokioRuntime;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::inner::Inner;
use crate::peers::messages::{Call, Request, Response};
use crate::state::command::{decode, encode};
use crate::state::raft_types::{SnapshotMetaOf, StoredMembership, Vote};
use crate::state::replicated::Shared;
use crate::types::leadership::Leader;
use crate::types::member::{Member, NodeId};
use crate::types::status::Members;

/// Pause between two attempts to find out what the leader has.
const PAUSE: Duration = Duration::from_millis(200);

impl Inner {
    /// Waits until this node has again everything that it may have acknowledged, and then lets it vote.
    pub(crate) async fn finish_repair(&self) {
        let mut leader = self.leader.subscribe();
        while self.repair.is_running() {
            leader.mark_unchanged();
            let members = self.call_leader(Request::Members, self.options.request_timeout).await;
            let Some(last) = members.ok().as_ref().and_then(last_log) else {
                tokio::time::sleep(PAUSE).await;
                continue;
            };
            tracing::info!(last, "fetching the log from the leader again, up to this index");
            if !applies(&self.shared, last, &mut leader).await {
                continue;
            }
            let (repair, identity) = (self.repair.clone(), self.identity.clone());
            let finished =
                TokioRuntime::spawn_blocking(move || identity.while_locked(|| repair.finish())).await;
            match finished.and_then(|finished| finished) {
                Ok(()) => tracing::warn!("the damaged data is repaired; this node votes again"),
                Err(error) => tracing::warn!(%error, "cannot remove the damaged data; trying again"),
            }
        }
        self.raft.runtime_config().elect(true);
    }

    /// Waits until this node may acknowledge a snapshot that the leader with this vote has sent. Returns false if it stops before.
    ///
    /// Only a damaged log-only node has to wait. It stores no state, so its acknowledgement must not be what an entry depends on:
    /// the other node of that quorum may be lost next. Once voters with a state hold the entries that are a quorum without this
    /// node, each election has a voter that holds them.
    pub(crate) async fn wait_for_copies(&self, vote: &Vote, meta: &SnapshotMetaOf) -> bool {
        // The library rejects the snapshot of a former leader.
        let is_outdated = || self.raft.server_metrics().borrow_watched().vote > *vote;
        while self.is_log_only() && self.repair.is_running() && !is_outdated() {
            if self.is_held(vote, meta).await {
                break;
            }
            if timeout(PAUSE, self.stopping()).await.is_ok() {
                return false;
            }
        }
        true
    }

    /// Whether the leader with this vote says that enough others hold the entries of a snapshot.
    async fn is_held(&self, vote: &Vote, meta: &SnapshotMetaOf) -> bool {
        let within = self.options.election_max;
        let Ok(question) = encode(&Call { within, request: Request::HeldByQuorum }) else { return false };
        let ask = async |id: NodeId, member: &Member| -> Option<Response> {
            decode(&self.call(id, member, question.clone(), within).await.ok()?).ok()
        };
        // This node knows no members yet but those of the snapshot. The leader may have joined later, and then they know it.
        let others = meta.last_membership.nodes().filter(|(id, _)| **id != self.options.id);
        let mut answers = join_all(others.map(async |(id, member)| ask(*id, member).await)).await;
        let leader = answers.iter().flatten().find_map(|answer| match answer {
            Response::Elsewhere { leader, .. } => leader.clone(),
            _ => None,
        });
        if let Some((id, member)) = leader.filter(|(id, _)| meta.last_membership.get_node(id).is_none()) {
            answers.push(ask(id, &member).await);
        }
        let end = meta.last_log_id.map_or(0, |last| last.index.saturating_add(1));
        let is_enough =
            |answer| matches!(answer, Response::Held { vote: of, end: held } if of == *vote && held >= end);
        answers.into_iter().flatten().any(is_enough)
    }

    /// Keeps the ids of the other voters on the disk, for the day when the log is damaged. Runs until the node stops.
    pub(crate) async fn keep_voters(&self) {
        let mut server = self.raft.server_metrics();
        let mut noted = None;
        loop {
            let membership = server.borrow_and_update().membership_config.clone();
            // A new node has not received the members yet. An empty file would say that it is the only voter.
            let is_known = membership.voter_ids().next().is_some();
            // The settings that say which voters are log-only come before the membership in the log.
            let entry = membership.log_id().map(|entry| entry.index);
            let awaited = entry.filter(|entry| self.shared.applied() < Some(*entry));
            let voters = self.other_voters(&membership);
            if is_known && !self.repair.is_running() && noted.as_ref() != Some(&voters) {
                self.note_voters(voters.clone()).await;
                noted = Some(voters);
            }
            tokio::select! {
                _ = self.stopping() => return,
                () = self.shared.wait_applied_index(awaited.unwrap_or(0)), if awaited.is_some() => {}
                changed = server.changed() => if changed.is_err() {
                    return;
                },
            }
        }
    }

    /// The other voters, and whether each is log-only.
    fn other_voters(&self, membership: &StoredMembership) -> Vec<(NodeId, bool)> {
        let settings = &self.shared.members().settings;
        let others = membership.voter_ids().filter(|id| *id != self.options.id);
        others.map(|id| (id, settings.of(id).log_only)).collect()
    }

    async fn note_voters(&self, voters: Vec<(NodeId, bool)>) {
        let (repair, identity) = (self.repair.clone(), self.identity.clone());
        let noted =
            TokioRuntime::spawn_blocking(move || identity.while_locked(|| repair.note_voters(&voters))).await;
        if let Err(error) = noted.and_then(|noted| noted) {
            tracing::warn!(%error, "cannot store the ids of the other voters");
        }
    }
}

/// Waits until the entry at this index is applied. Returns false if the leader changes before that: the log of the next
/// one may end earlier, and then the entry would never come.
pub(crate) async fn applies(
    shared: &Shared,
    last: u64,
    leader: &mut watch::Receiver<Option<Leader>>,
) -> bool {
    tokio::select! {
        biased;
        () = shared.wait_applied_index(last) => true,
        _ = leader.changed() => false,
    }
}

/// The last entry in the log of the leader that sent this; `None` if it does not know the progress of any member yet.
pub(crate) fn last_log(members: &Members) -> Option<u64> {
    let known = members.members.iter().filter_map(|member| Some(member.matched?.saturating_add(member.lag?)));
    known.max()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::state::application::State;

    fn leader(term: u64) -> Option<Leader> {
        Some(Leader { term, id: 1, member: None, here: false })
    }

    /// The entry was only in the log of the first leader.
    #[tokio::test]
    async fn a_repair_does_not_wait_for_an_entry_that_the_next_leader_lacks() {
        let shared: Arc<Shared> = Shared::new(State::new(0u64));
        let leaders = watch::Sender::new(leader(1));
        let mut known = leaders.subscribe();
        leaders.send_replace(leader(2));
        assert!(!applies(&shared, 5, &mut known).await);
    }
}
