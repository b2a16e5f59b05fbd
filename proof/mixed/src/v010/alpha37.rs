//! The parts of the application that are written for 0.10.0-alpha.37.

use super::app::{LeaderId, Seeded};
use super::openraft::raft::{AppendEntriesResponse, StreamAppendResult};
use super::openraft::{self, BasicNode, Config, Raft, ReadPolicy};
use crate::disk::Disk;
use crate::member::Put;
use crate::settings::Settings;
use crate::wire::Link;

openraft::declare_raft_types!(
    pub(crate) Types: D = Put, R = Option<u64>, Node = BasicNode, LeaderId = LeaderId<u64, u64>, AsyncRuntime = Seeded
);

pub(super) type AppendResponse = AppendEntriesResponse<Types>;
pub(super) type StreamResponse = StreamAppendResult<Types>;

pub(super) fn config(_: &Settings) -> Config {
    Config::default()
}

pub(super) async fn confirm_read(raft: &Raft<Types, Disk>, policy: ReadPolicy) -> Option<u64> {
    Some(raft.ensure_linearizable(policy).await.ok()?.index())
}

/// Both responses have serde, and travel as they are.
pub(super) fn to_wire<T>(response: T) -> T {
    response
}

pub(super) fn from_wire<T>(_: &Link, response: T) -> T {
    response
}
