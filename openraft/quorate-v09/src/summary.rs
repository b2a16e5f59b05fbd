//! One-line summaries of values, for logs.

use std::fmt::Display;

use crate::metrics::{RaftDataMetrics, RaftServerMetrics};
use crate::raft::{
    AppendEntriesRequest, ClientWriteResponse, InstallSnapshotRequest, VoteRequest, VoteResponse,
};
use crate::{
    EffectiveMembership, Entry, EntryPayload, LogId, Membership, MembershipState, Node, NodeId, RaftMetrics,
    RaftTypeConfig, SnapshotMeta, StoredMembership, Vote,
};

/// Maximum items of a list that a summary shows in full.
const ITEMS_MAX: usize = 5;

/// A value with a one-line summary.
pub trait MessageSummary<M> {
    /// The summary.
    fn summary(&self) -> String;
}

/// The value, or `None`.
pub(crate) fn optional(value: &Option<impl Display>) -> String {
    value.as_ref().map_or_else(|| "None".to_owned(), ToString::to_string)
}

fn list<T>(items: &[T], show: impl Fn(&T) -> String) -> String {
    match items {
        [] => "{}".to_owned(),
        [first, .., last] if items.len() > ITEMS_MAX => format!("{} ... {}", show(first), show(last)),
        _ => items.iter().map(show).collect::<Vec<_>>().join(","),
    }
}

impl<T: MessageSummary<T>> MessageSummary<T> for &[T] {
    fn summary(&self) -> String {
        list(self, T::summary)
    }
}

impl<T: MessageSummary<T>> MessageSummary<T> for &[&T] {
    fn summary(&self) -> String {
        list(self, |item| T::summary(item))
    }
}

impl<T: MessageSummary<T> + 'static> MessageSummary<T> for Option<T> {
    fn summary(&self) -> String {
        MessageSummary::<T>::summary(&self.as_ref())
    }
}

impl<T: MessageSummary<T> + 'static> MessageSummary<T> for Option<&T> {
    fn summary(&self) -> String {
        optional(&self.map(|value| format!("Some({})", T::summary(value))))
    }
}

macro_rules! summarize {
    ($($type:ident<$($parameter:ident: $bound:ident),*> = $summary:expr;)*) => {$(
        impl<$($parameter: $bound),*> MessageSummary<Self> for $type<$($parameter),*> {
            fn summary(&self) -> String {
                let summary: fn(&Self) -> String = $summary;
                summary(self)
            }
        }
    )*};
}

summarize! {
    LogId<NID: NodeId> = Self::to_string;
    Vote<NID: NodeId> = Self::to_string;
    VoteRequest<NID: NodeId> = Self::to_string;
    VoteResponse<NID: NodeId> = Self::to_string;
    RaftDataMetrics<NID: NodeId> = Self::to_string;
    Membership<NID: NodeId, N: Node> = Self::to_string;
    StoredMembership<NID: NodeId, N: Node> = Self::to_string;
    SnapshotMeta<NID: NodeId, N: Node> = Self::to_string;
    RaftMetrics<NID: NodeId, N: Node> = Self::to_string;
    RaftServerMetrics<NID: NodeId, N: Node> = Self::to_string;
    Entry<C: RaftTypeConfig> = Self::to_string;
    InstallSnapshotRequest<C: RaftTypeConfig> = Self::to_string;
    EffectiveMembership<NID: NodeId, N: Node> = |it| format!("{{log_id:{:?} membership:{}}}", it.log_id(), it.membership());
    MembershipState<NID: NodeId, N: Node> = |it| {
        format!("MembershipState{{committed: {}, effective: {}}}", it.committed().summary(), it.effective().summary())
    };
    EntryPayload<C: RaftTypeConfig> = |it| match it {
        Self::Blank => "blank".to_owned(),
        Self::Normal(_) => "normal".to_owned(),
        Self::Membership(membership) => format!("membership: {membership}"),
    };
    ClientWriteResponse<C: RaftTypeConfig> = |it| format!("log_id: {}, membership: {:?}", it.log_id, it.membership);
    AppendEntriesRequest<C: RaftTypeConfig> = |it| {
        let entries = if it.entries.is_empty() { String::new() } else { list(&it.entries, ToString::to_string) };
        let (prev, commit) = (it.prev_log_id.summary(), it.leader_commit.summary());
        format!("vote={}, prev_log_id={prev}, leader_commit={commit}, entries=[{entries}]", it.vote)
    };
}
