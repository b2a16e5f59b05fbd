//! Finds out for the groups of a fleet which members with disk space another member reaches.
//!
//! Suppose that leader 1 reaches only 2 and 3, and the disk of 2 is full. The leader has its quorum, but must refuse writes. If 3, 4 and 5
//! reach each other and have space, one of them should lead. Any two quorums share a voter, so the leader learns that from a voter that it
//! still reaches.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;

use futures_util::future::join_all;
use tokio::time::sleep;

use crate::api::member::NodeId;
use crate::cluster::calls;
use crate::leadership::links::Links;

/// The questions of the groups of a fleet. One call to a member answers all groups.
#[derive(Default)]
pub(super) struct SpaceQuestions {
    /// For each member to ask in the next round, the members that it should probe.
    open: BTreeMap<NodeId, BTreeSet<NodeId>>,
    /// The answers of the last round.
    answers: BTreeMap<NodeId, BTreeSet<NodeId>>,
}

impl Links {
    /// Probes `members` once. Returns those that have a working link with this node, would vote, and have space. This node may be one.
    pub(crate) async fn linked_with_space(&self, members: BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let probes = members.into_iter().map(async |id| {
            let reply = match id == self.local.id() {
                true => self.probe_reply(),
                false => self.send_probe(id, &self.member(id)?).await.ok()?,
            };
            (reply.votes && reply.has_space).then_some(id)
        });
        join_all(probes).await.into_iter().flatten().collect()
    }

    /// The result of [`linked_with_space`](Self::linked_with_space) on member `id`. `None` if it does not answer.
    async fn ask_linked_with_space(&self, id: NodeId, members: BTreeSet<NodeId>) -> Option<BTreeSet<NodeId>> {
        self.peers
            .ask::<calls::LinkedWithSpace>((id, &self.member(id)?), members, self.ask_timeout())
            .await
            .ok()
    }

    /// The last such result, without waiting; at first it is empty. The member is asked for as long as this is called.
    pub(crate) fn poll_linked_with_space(&self, id: NodeId, members: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let mut questions = self.space_questions.lock();
        questions.open.entry(id).or_default().extend(members);
        questions.answers.get(&id).map(|linked| linked & members).unwrap_or_default()
    }

    /// Background task: answers [`poll_linked_with_space`](Self::poll_linked_with_space).
    pub(crate) async fn keep_asking_for_space(&self) {
        loop {
            sleep(self.local.timeouts().election_max).await;
            let open = take(&mut self.space_questions.lock().open);
            let asks = open
                .into_iter()
                .map(async |(id, members)| Some((id, self.ask_linked_with_space(id, members).await?)));
            let answers = join_all(asks).await.into_iter().flatten().collect();
            self.space_questions.lock().answers = answers;
        }
    }
}
