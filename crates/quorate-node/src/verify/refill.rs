//! Replaces the state of a member that differs, on an operator's request. The former state is saved first: it may be the right one.
//! A new comparison must confirm the difference, unless it has no verdict and the member differs from its own past. The replica of a
//! fleet must be outvoted.

use std::path::PathBuf;
use std::sync::Arc;

use tokio::sync::oneshot;

use super::Verifier;
use super::compare::Comparison;
use super::judge::Evidence;
use super::queries::RefillQuery;
use crate::api::member::NodeId;
use crate::api::verification::{DivergenceKind, RefillError, Refilled, Verdict};

impl Verifier {
    /// Verifies a group, and refills one member from the majority, or from the member `from`.
    pub(crate) async fn refill(
        self: &Arc<Self>,
        group: Option<u64>,
        node: NodeId,
        from: Option<NodeId>,
    ) -> Result<Refilled, RefillError> {
        let refused = |cause| RefillError::Refused { node, cause };
        let participant = self.participants(group).remove(&node);
        let key =
            participant.ok_or_else(|| refused("it is no member with a state; check the id".to_owned()))?.key;
        // An alarm may be hours old, and the majority may have changed since.
        let mut comparison = Comparison::of_responses(self, group).await;
        comparison.add_states().await;
        comparison.conclude().await;
        let evidence = &comparison.evidence;
        if evidence.verdict(node) == Verdict::Agrees && !evidence.has_other_order(node) {
            return Err(RefillError::Agrees { node });
        }

        let donors = donors(evidence, node, from).map_err(refused)?;
        let saved = self.ask(node, key, &RefillQuery { group, donors }).await;
        let saved = saved.map_err(|cause| RefillError::Unfinished { node, cause })??;
        Ok(Refilled { saved, verification: self.verify(group).await })
    }

    /// Refills a replica of this node in a task of its own: if the caller gave up in the middle, the state would stay paused.
    pub(super) async fn refill_here(
        self: &Arc<Self>,
        group: Option<u64>,
        key: u64,
        donors: Vec<NodeId>,
    ) -> Result<PathBuf, RefillError> {
        let (this, (done, result)) = (self.clone(), oneshot::channel());
        self.local
            .lifecycle()
            .spawn(async move { drop(done.send(this.save_and_replace(group, key, &donors).await)) });
        result.await.map_err(|_| RefillError::Unfinished {
            node: self.local.id(),
            cause: "it has stopped".to_owned(),
        })?
    }

    async fn save_and_replace(
        &self,
        group: Option<u64>,
        key: u64,
        donors: &[NodeId],
    ) -> Result<PathBuf, RefillError> {
        let node = self.local.id();
        let refused = |cause| RefillError::Refused { node, cause };
        let unsaved = |cause: String| refused(format!("its state cannot be saved first: {cause}"));
        let _refilling = self
            .refilling
            .try_lock()
            .map_err(|_| refused("another refill is in progress on it; wait for that".to_owned()))?;
        let file = self.save_state(group, key).await.map_err(unsaved)?;
        if let Some((group, groups)) = group.zip(self.groups.get()) {
            groups.refill(group, key).await.ok_or_else(|| refused("it is stopping".to_owned()))??;
        } else {
            // The state applies nothing during the transfer, and so could not respond to writes.
            self.transfer.step_down().await;
            self.state_repair
                .refill(donors)
                .await
                .map_err(|cause| RefillError::Unfinished { node, cause })?;
        }
        self.local.state().divergences.remove(key);
        self.store_divergences().await;
        tracing::warn!(group, file = %file.display(), "the state is refilled, and the former one is saved");
        Ok(file)
    }
}

/// The members whose state `node` may take, or why there is none.
fn donors(evidence: &Evidence, node: NodeId, from: Option<NodeId>) -> Result<Vec<NodeId>, String> {
    let differs_from_past =
        |node| evidence.summaries.get(&node).is_some_and(|it| it.replay_mismatch.is_some());
    match evidence.verdict(node) {
        Verdict::Differs(_) => {}
        Verdict::Agrees if evidence.has_other_order(node) => {}
        Verdict::NotCompared { .. } if differs_from_past(node) => {}
        verdict => return Err(format!("it {verdict}")),
    }
    // The replica of a fleet stops until the other voters have replaced it, so these must be a quorum without it.
    if evidence.group.is_some() && !evidence.is_outvoted(node) && !evidence.has_other_order(node) {
        return Err(
            "no majority has outvoted it; start all members, or restore the group from a backup".to_owned()
        );
    }
    // It may be unable to read the snapshot of another version.
    let fits = |other: &NodeId| *other != node && evidence.is_comparable(DivergenceKind::State, node, *other);
    if let Some(from) = from {
        return match evidence.verdict(from) {
            _ if !fits(&from) => Err(format!(
                "node {from} must be another member that runs, with the same version of the state"
            )),
            Verdict::Differs(found) if found.is_outvoted => Err(format!(
                "node {from} is in the minority; if it is right, restore the file of `backup --force` from it"
            )),
            _ if differs_from_past(from) => Err(format!(
                "node {from} differs from its own past; choose another member, or stop it and remove its file `checksums`"
            )),
            _ => Ok(vec![from]),
        };
    }
    let mut majority = Vec::from_iter(evidence.summaries.keys().copied());
    majority.retain(|other| evidence.has_state_of_majority(*other));
    // If a list is a hash table, no two members have the same order. That must not prevent the repair of another difference.
    if evidence.has_other_order(node) {
        majority.retain(|other| !evidence.has_other_order(*other));
    }
    let donors = Vec::from_iter(majority.iter().copied().filter(fits));
    match evidence.group {
        _ if !donors.is_empty() => Ok(donors),
        _ if !majority.is_empty() => {
            Err("the majority has another version of the state; run the same program on this node first"
                .to_owned())
        }
        _ if evidence.summaries.keys().all(|other| differs_from_past(*other)) => {
            Err("all members differ from their own past; follow their alarms".to_owned())
        }
        None => {
            Err("no majority agrees on a state; start all members, or name the right one (--from)".to_owned())
        }
        Some(_) => {
            Err("no majority agrees on a state; start all members, or restore the group from a backup"
                .to_owned())
        }
    }
}
