//! Helpers that call the stores and compare the results.

use std::collections::BTreeMap;
use std::fmt::{Debug, Display};
use std::io;
use std::ops::RangeBounds;
use std::time::Duration;

use futures_util::stream;

use crate::base::OptionalSend;
use crate::entry::RaftEntry;
use crate::membership::StoredMembership;
use crate::storage::{ApplyResponder, RaftLogReader, RaftLogStorage, RaftLogStorageExt, RaftStateMachine};
use crate::testing::{blank_ent, log_id};
use crate::type_config::alias::MembershipOf;
use crate::type_config::alias::{EntryOf, LogIdOf, StoredMembershipOf, VoteOf};
use crate::type_config::{RaftTypeConfig, TypeConfigExt};
use crate::types::requests::ClientWriteResponse;
use crate::types::responder::CoreResponder;
use crate::vote::{RaftLeaderId, RaftVote};

/// Timeout for a store to make entries durable and call back, and for a state machine to respond to a client.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// The node that writes all entries.
const NODE: u64 = 0;

pub(super) fn id<C>(term: u64, index: u64) -> LogIdOf<C>
where
    C: RaftTypeConfig,
    C::Term: From<u64>,
    C::NodeId: From<u64>,
{
    log_id::<C>(term, NODE.into(), index)
}

/// Entries without a payload, given by term and index.
pub(super) fn blanks<C>(ids: &[(u64, u64)]) -> Vec<EntryOf<C>>
where
    C: RaftTypeConfig,
    C::Term: From<u64>,
    C::NodeId: From<u64>,
{
    ids.iter().map(|(term, index)| blank_ent::<C>(*term, NODE.into(), *index)).collect()
}

/// An entry with a membership of these voters.
pub(super) fn change<C>(term: u64, index: u64, voters: &[u64]) -> EntryOf<C>
where
    C: RaftTypeConfig,
    C::Term: From<u64>,
    C::NodeId: From<u64>,
    C::Node: Default,
    MembershipOf<C>: From<BTreeMap<C::NodeId, C::Node>>,
{
    C::Entry::new_membership(id::<C>(term, index), changed::<C>(term, index, voters).membership().clone())
}

/// The membership in the entry from [`change`].
pub(super) fn changed<C>(term: u64, index: u64, voters: &[u64]) -> StoredMembershipOf<C>
where
    C: RaftTypeConfig,
    C::Term: From<u64>,
    C::NodeId: From<u64>,
    C::Node: Default,
    MembershipOf<C>: From<BTreeMap<C::NodeId, C::Node>>,
{
    let membership =
        BTreeMap::from_iter(voters.iter().map(|id| (C::NodeId::from(*id), C::Node::default()))).into();
    StoredMembership::new(Some(id::<C>(term, index)), membership)
}

pub(super) fn leader<C>(term: u64, node: u64) -> C::LeaderId
where
    C: RaftTypeConfig,
    C::Term: From<u64>,
    C::NodeId: From<u64>,
{
    C::LeaderId::new(term.into(), node.into())
}

pub(super) fn vote<C>(term: u64, node: u64, committed: bool) -> VoteOf<C>
where
    C: RaftTypeConfig,
    C::Term: From<u64>,
    C::NodeId: From<u64>,
{
    VoteOf::<C>::from_leader_id(leader::<C>(term, node), committed)
}

/// Appends entries and waits for the callback.
pub(super) async fn append<C, LS>(
    log: &mut LS,
    entries: impl IntoIterator<Item = EntryOf<C>>,
) -> io::Result<()>
where
    C: RaftTypeConfig,
    LS: RaftLogStorage<C>,
{
    let entries: Vec<EntryOf<C>> = entries.into_iter().collect();
    match C::timeout(WAIT_MAX, log.blocking_append(entries)).await {
        Ok(appended) => Ok(appended?),
        Err(_) => Err(io::Error::other(format!(
            "the callback of an append is called when the entries are durable; the store did not call it in {WAIT_MAX:?}"
        ))),
    }
}

/// Applies entries, each with a waiting client, and checks that every client receives a response.
pub(super) async fn apply<C, SM>(
    machine: &mut SM,
    entries: impl IntoIterator<Item = EntryOf<C>>,
) -> io::Result<()>
where
    C: RaftTypeConfig,
    SM: RaftStateMachine<C>,
{
    responses(machine, entries).await.map(drop)
}

/// Like [`apply`], and returns the responses.
pub(super) async fn responses<C, SM>(
    machine: &mut SM,
    entries: impl IntoIterator<Item = EntryOf<C>>,
) -> io::Result<Vec<ClientWriteResponse<C>>>
where
    C: RaftTypeConfig,
    SM: RaftStateMachine<C>,
{
    let (mut items, mut answers, mut responses) = (Vec::new(), Vec::new(), Vec::new());
    for entry in entries {
        let log_id = entry.log_id();
        let (tx, answer) = C::oneshot();
        let responder =
            ApplyResponder::new(log_id.clone(), entry.get_membership(), CoreResponder::Oneshot(tx));
        answers.push((log_id, answer));
        items.push(Ok((entry, Some(responder))));
    }
    machine.apply(stream::iter(items)).await?;
    for (log_id, answer) in answers {
        match C::timeout(WAIT_MAX, answer).await {
            Ok(Ok(Ok(answered))) => {
                same_ids("the entry that an answer is for", [&answered.log_id], [&log_id])?;
                responses.push(answered);
            }
            Ok(Ok(Err(error))) => return Err(io::Error::other(error.to_string())),
            Ok(Err(_)) | Err(_) => {
                return Err(io::Error::other(format!(
                    "every client that waits is answered; the state machine did not answer that of {log_id}"
                )));
            }
        }
    }
    Ok(responses)
}

/// The ids of the log entries in `range`.
pub(super) async fn read<C, LS>(
    log: &mut LS,
    range: impl RangeBounds<u64> + Clone + Debug + OptionalSend,
) -> io::Result<Vec<LogIdOf<C>>>
where
    C: RaftTypeConfig,
    LS: RaftLogStorage<C>,
{
    let entries = log.get_log_reader().await.try_get_log_entries(range).await?;
    Ok(ids_of::<C>(&entries))
}

pub(super) fn ids_of<C: RaftTypeConfig>(entries: &[EntryOf<C>]) -> Vec<LogIdOf<C>> {
    entries.iter().map(RaftEntry::log_id).collect()
}

/// Log ids from terms and indexes.
pub(super) fn ids<C>(ids: impl IntoIterator<Item = (u64, u64)>) -> Vec<LogIdOf<C>>
where
    C: RaftTypeConfig,
    C::Term: From<u64>,
    C::NodeId: From<u64>,
{
    ids.into_iter().map(|(term, index)| id::<C>(term, index)).collect()
}

/// Errors unless the log is purged up to `purged` and ends with `last`.
pub(super) async fn expect_log<C, LS>(
    log: &mut LS,
    when: &str,
    purged: Option<LogIdOf<C>>,
    last: Option<LogIdOf<C>>,
) -> io::Result<()>
where
    C: RaftTypeConfig,
    LS: RaftLogStorage<C>,
{
    let state = log.get_log_state().await?;
    same_ids(&format!("the last purged log id {when}"), state.last_purged_log_id, purged)?;
    same_ids(&format!("the last log id {when}"), state.last_log_id, last)
}

/// Errors unless both are equal. The error contains both values.
pub(super) fn same<T: PartialEq + Debug>(what: &str, found: T, asked: T) -> io::Result<()> {
    if found == asked {
        return Ok(());
    }
    Err(io::Error::other(format!("{what}: the contract asks for {asked:?}, the store gave {found:?}")))
}

/// Like [`same`], for any number of log ids or other values that are easier to read when displayed.
pub(super) fn same_ids<T: PartialEq + Display>(
    what: &str,
    found: impl IntoIterator<Item = T>,
    asked: impl IntoIterator<Item = T>,
) -> io::Result<()> {
    let (found, asked): (Vec<T>, Vec<T>) = (found.into_iter().collect(), asked.into_iter().collect());
    if found == asked {
        return Ok(());
    }
    let show = |items: &[T]| match items {
        [] => "none".to_string(),
        items => items.iter().map(ToString::to_string).collect::<Vec<_>>().join(" "),
    };
    Err(io::Error::other(format!(
        "{what}: the contract asks for {}, the store gave {}",
        show(&asked),
        show(&found)
    )))
}
