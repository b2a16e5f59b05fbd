//! The parts of the application that are written for 0.10.2.

use super::app::{LeaderId, Seeded};
use super::openraft::raft::{AppendError, AppendResult, ConflictHint, StreamAppendError};
use super::openraft::type_config::alias::LogIdOf;
use super::openraft::{self, BasicNode, Config, LinearizerOption, Raft, ReadPolicy};
use crate::disk::Disk;
use crate::member::Put;
use crate::settings::Settings;
use crate::wire::Link;

openraft::declare_raft_types!(
    pub(crate) Types: D = Put, R = Option<u64>, Node = BasicNode, LeaderId = LeaderId<u64, u64>, AsyncRuntime = Seeded,
    Membership = super::Membership
);

pub(super) type AppendResponse = AppendResult<Types>;
pub(super) type StreamResponse = AppendResult<Types>;

/// `AppendResult` has no serde. Its error travels as a `StreamAppendError` and the log ids of the hint.
type WireResponse = Result<Option<LogIdOf<Types>>, (StreamAppendError<Types>, Option<Vec<LogIdOf<Types>>>)>;

pub(super) fn config(settings: &Settings) -> Config {
    Config {
        enable_local_lease_read: Some(true),
        enable_relaxed_read: Some(settings.relaxed_reads),
        ..Config::default()
    }
}

pub(super) async fn confirm_read(raft: &Raft<Types, Disk>, policy: ReadPolicy) -> Option<u64> {
    let option = LinearizerOption::from(policy).with_relaxed(true);
    let linearizer = raft.get_local_read_linearizer(option).await.ok()?;
    Some(linearizer.await_ready(raft).await.ok()?.read_log_id().index())
}

pub(super) fn to_wire(response: AppendResponse) -> WireResponse {
    response.map_err(|error| match error {
        AppendError::Conflict { log_id, hint } => {
            (StreamAppendError::Conflict(log_id), hint.map(|hint| hint.log_ids))
        }
        error => (error.into(), None),
    })
}

/// Drops some hints, as a transport may.
pub(super) fn from_wire(link: &Link, response: WireResponse) -> AppendResponse {
    let world = &link.from.world;
    response.map_err(|error| match error {
        (StreamAppendError::Conflict(log_id), Some(log_ids)) if world.percent(80) => {
            if world.running(link.to).is_some_and(|peer| peer.process.library != link.from.library) {
                link.from.count("hints of the other");
            }
            AppendError::Conflict { log_id, hint: Some(ConflictHint::new(log_ids)) }
        }
        (error, _) => error.into(),
    })
}
