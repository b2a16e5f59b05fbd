//! Saves a disputed state as `diverged-N.backup` before a refill or a leader's snapshot replaces it. It may be the last right one.

use std::path::PathBuf;
use std::sync::Arc;

use quorate_host::{Host, fs};

use super::Verifier;
use super::queries::{AuditSummary, SummaryQuery};
use crate::api::member::NodeId;
use crate::state::checks::audit::Audited;
use crate::state::checks::divergences::MAIN;
use crate::state::records::raft_types::SnapshotMetaOf;

/// A snapshot that was about to replace a state during a dispute.
#[derive(Clone, Copy)]
pub(super) struct DisputedInstall {
    /// The sender, and the [epoch](AuditSummary::epoch) of its state.
    sender: (NodeId, Option<(u64, u64)>),
    /// The number of states that the receiver had loaded, and the index of its next entry.
    loads: u64,
    end: u64,
}

impl Verifier {
    /// [`prepare_install`](Self::prepare_install) for a snapshot of the main group, if it would replace an intact state.
    pub(crate) async fn prepare_main_install(
        self: &Arc<Self>,
        sender: NodeId,
        meta: &SnapshotMetaOf,
    ) -> bool {
        let state = self.local.state();
        let is_newer = meta.last_log_id.map(|last| last.index) > state.applied();
        let replaces_state =
            is_newer && state.applied().is_some() && !self.local.is_log_only() && state.damage().is_none();
        !replaces_state || self.prepare_install(None, MAIN, &**state, (sender, MAIN)).await
    }

    /// Saves the state of a replica if that replica or the sender of a snapshot has the alarm `diverged`. Returns whether the snapshot may
    /// be installed.
    ///
    /// The receiver's own alarm is not enough: a member that was down during a faulty upgrade has the last right state, and no alarm. A
    /// sender that does not respond counts as undisputed.
    pub(crate) async fn prepare_install(
        self: &Arc<Self>,
        group: Option<u64>,
        key: u64,
        replica: &dyn Audited,
        (sender, sender_key): (NodeId, u64),
    ) -> bool {
        let other = self.ask(sender, sender_key, &SummaryQuery).await.ok();
        let own = self.summary(key, replica);
        let has_alarm = |it: &AuditSummary| it.divergence.is_some() || it.replay_mismatch.is_some();
        if !has_alarm(&own) && !other.as_ref().is_some_and(has_alarm) {
            return true;
        }
        let install = DisputedInstall {
            sender: (sender, other.map(|it| it.epoch)),
            loads: own.epoch.1,
            end: own.range.end,
        };
        let is_repeated = self.disputed_installs.lock().get(&key).is_some_and(|last| install.repeats(last));
        if !is_repeated {
            match self.save_state(group, key).await {
                Ok(file) => {
                    tracing::warn!(group, file = %file.display(), "the members differ; the state is saved before a snapshot replaces it")
                }
                // If all members differ from their past and lack space, the one that lags must still catch up.
                Err(cause) if own.replay_mismatch.is_some() => {
                    tracing::warn!(
                        group,
                        cause,
                        "cannot save a state that differs from its own past; a snapshot replaces it"
                    );
                }
                Err(cause) => {
                    let of_group = group.map(|group| format!(" of group {group}")).unwrap_or_default();
                    self.backups.snapshots().report_refusal(format!(
                        "the members differ, and its state{of_group} cannot be saved first: {cause}; make space in its data directory, or \
                         replace the member"
                    ));
                    return false;
                }
            }
        }
        self.disputed_installs.lock().insert(key, install);
        true
    }

    /// Writes the present state of a replica to a new file, if the disk has space to spare.
    pub(super) async fn save_state(&self, group: Option<u64>, key: u64) -> Result<PathBuf, String> {
        let (_saving, dir) = (self.saving.lock().await, self.dir.clone());
        let file = Host::default().blocking(move || unused_file(&dir, group)).await.and_then(|file| file);
        let file = file.map_err(|error| error.to_string())?;
        if let Some(group) = group {
            let groups = self.groups.get().ok_or("the node is starting")?;
            groups.save(group, key, file.clone()).await.ok_or("the node is stopping")??;
        } else {
            self.backups.save_present_state(file.clone()).await.map_err(|error| error.to_string())?;
        }
        Ok(file)
    }
}

impl DisputedInstall {
    /// Whether the receiver's state is unchanged since the last attempt, or came from the state that now replaces it. A member that keeps
    /// lagging would otherwise write a file for each snapshot.
    fn repeats(&self, last: &Self) -> bool {
        (self.loads, self.end) == (last.loads, last.end)
            || (self.loads, self.sender) == (last.loads + 1, last.sender)
    }
}

/// The first name for a saved state that no file has. Blocks.
fn unused_file(dir: &std::path::Path, group: Option<u64>) -> std::io::Result<PathBuf> {
    let (group, mut number) = (group.map(|group| format!("group-{group}-")).unwrap_or_default(), 0_u64);
    loop {
        number += 1;
        let file = dir.join(format!("diverged-{group}{number}.backup"));
        if !fs::try_exists(&file)? {
            return Ok(file);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_state_is_saved_again_only_if_no_other_copy_continues_it() {
        let install =
            |node, start, loads, end| DisputedInstall { sender: (node, Some((start, 0))), loads, end };
        let last = install(1, 1, 0, 10);
        assert!(install(2, 1, 0, 10).repeats(&last), "the installation has failed");
        assert!(install(1, 1, 1, 50).repeats(&last), "the state came from this sender");
        assert!(!install(2, 1, 1, 50).repeats(&last), "another sender may have another state");
        assert!(!install(1, 2, 1, 50).repeats(&last), "the sender may run another program");
        assert!(!install(1, 1, 0, 11).repeats(&last), "the saved state lacks an entry");
    }
}
