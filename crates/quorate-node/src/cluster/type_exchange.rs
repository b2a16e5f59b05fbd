//! Exchanges the [records of command types](crate::state::command_types) between members, and stores that of this node.
//!
//! A node sends its record to each member after a start and after each change, and gets that member's in return. After a start, it accepts
//! no entry or snapshot until it has compared those that arrive in time. Its own record is not enough: the others may have used a new field
//! while it was cut off and went back to an older program.
//!
//! Releases before 0.1.3 do not know the request. So the exchange also finds the members that run an unsupported release.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate::async_runtime::WatchReceiver as _;
use quorate_core::quorum::majority;
use tokio::time::{Instant, sleep, timeout_at};

use crate::api::builder::Builder;
use crate::api::error::{StartError, StopReason};
use crate::api::member::NodeId;
use crate::backoff::Backoff;
use crate::cluster::local_member::LocalMember;
use crate::cluster::peers::{PeerCallError, Peers, Recipient, Topic};
use crate::state::cluster_version::unsupported;
use crate::state::command_types::record::TypeRecord;
use crate::state::command_types::{CommandTypes, ProgramCommands};
use crate::storage::folders::GROUPS;
use crate::storage::identity::DirectoryIdentity;
use quorate_host::{Host, fs};

/// Maximum wait for the first record, in election timeouts. The leader may be waiting for a member that is down.
const CHECK_TIMEOUTS_MAX: u32 = 3;

/// Checks the program against the data directory. Changes nothing.
pub(crate) async fn check_directory(
    options: &Builder,
    program: &ProgramCommands,
) -> Result<Option<TypeRecord>, StartError> {
    let (dir, program) = (options.data_dir.clone(), program.clone());
    let check = move || if DirectoryIdentity::exists(&dir) { program.check(&dir) } else { Ok(None) };
    Host::default()
        .blocking(check)
        .await
        .map_err(|error| StartError::io("read", &options.data_dir, &error))?
}

/// Opens the record of a locked directory. `None` if only one of directory and program is a fleet's, so that the record stays as it is.
pub(crate) async fn open(
    options: &Builder,
    program: ProgramCommands,
    identity: Arc<DirectoryIdentity>,
) -> Result<Option<Arc<CommandTypes>>, StartError> {
    // The previous process may have changed the record while this one waited for the lock.
    let stored = check_directory(options, &program).await?;
    if let Some(stored) = stored.as_ref().filter(|stored| !program.is_comparable(stored)) {
        let folder = options.data_dir.join(GROUPS);
        let has_folder = Host::default().blocking(move || fs::exists(folder)).await.unwrap_or(false);
        return program.check_kind(stored, has_folder).map(|()| None);
    }
    let (start, is_empty) = ((options.id, identity.incarnation()), identity.cluster_id().is_none());
    let dir = options.data_dir.clone();
    let write = move |record: &TypeRecord| identity.while_locked(|| record.write(&dir));
    Ok(Some(Arc::new(CommandTypes::new(program, stored, start, is_empty, write)?)))
}

/// Waits until this node may apply what the leader sends.
pub(crate) async fn checked(local: &LocalMember) -> Result<(), StopReason> {
    let Some(types) = local.state().command_types().filter(|types| !types.admits_entries()) else {
        return Ok(());
    };
    // A node that has lost its log knows no member to ask.
    if local.metrics().membership_config.nodes().all(|(id, _)| *id == local.id()) {
        types.note_contact();
    }
    // All calls share one deadline: the record of the leader may never arrive.
    let deadline = *local.type_check_deadline.get_or_init(|| deadline(local));
    Box::pin(unless_stopped(local, async {
        wait_for_comparison(types, deadline).await;
        if timeout_at(deadline, types.wait_contact()).await.is_err() {
            types.note_contact();
            types.wait_contact().await;
        }
    }))
    .await
}

fn deadline(local: &LocalMember) -> Instant {
    Instant::now() + local.timeouts().election_max.saturating_mul(CHECK_TIMEOUTS_MAX)
}

async fn unless_stopped(local: &LocalMember, wait: impl Future<Output = ()>) -> Result<(), StopReason> {
    tokio::select! {
        biased;
        reason = local.lifecycle().stopping() => Err(reason),
        () = wait => Ok(()),
    }
}

/// Never returns if the program is refused.
async fn wait_for_comparison(types: &CommandTypes, deadline: Instant) {
    if timeout_at(deadline, types.wait_checked()).await.is_err() {
        types.finish_check();
        types.wait_checked().await;
    }
}

/// Ends the start of a member: waits for the comparison, and stores the record.
pub(crate) async fn finish_start(local: &LocalMember) -> Result<(), StopReason> {
    if let Some(types) = local.state().command_types().filter(|_| local.cluster_id().is_some()) {
        if !types.is_checked() {
            unless_stopped(local, wait_for_comparison(types, deadline(local))).await?;
        }
        // A full disk does not prevent a start. `keep_stored` reports the error.
        drop(store(types).await);
    }
    Ok(())
}

/// Compares the program of a new node with the record of the member at `addr`, so that an incompatible node never becomes a member.
pub(crate) async fn check_before_join(
    local: &LocalMember,
    peers: &Peers,
    addr: &str,
    within: Duration,
) -> Result<(), PeerCallError> {
    let types = local.state().command_types();
    let Some(types) = types.filter(|types| !types.is_checked() && local.cluster_id().is_none()) else {
        return Ok(());
    };
    // The leader has its own refusal for a lower command version. If it accepts the node, it sends its record.
    if let Some(theirs) = peers.command_types_at(addr, within).await?
        && Some(theirs.version()) <= local.member().command_version
    {
        hear(local, types, &theirs);
    }
    local
        .lifecycle()
        .stop_reason()
        .map_or(Ok(()), |reason| Err(PeerCallError::Undelivered(reason.to_string())))
}

/// Takes in the record in a request, if there is one, and returns that of this node.
pub(crate) fn answer(local: &LocalMember, request: &[u8]) -> Option<TypeRecord> {
    let types = local.state().command_types()?;
    if let Ok(theirs) = serde_json::from_slice(request) {
        hear(local, types, &theirs);
    }
    types.report()
}

/// Sends each revision of the record to each member. Sends nothing once all have it.
pub(crate) async fn keep_exchanged(local: &LocalMember, peers: &Peers) {
    let Some(types) = local.state().command_types() else { return };
    let (mut server, mut revisions) = (local.raft().server_metrics(), types.revision());
    let mut delivered = BTreeMap::new();
    let mut backoff = Backoff::new(local.timeouts().heartbeat, local.timeouts().election_max);
    loop {
        let membership = server.borrow_and_update().membership_config.clone();
        let revision = *revisions.borrow_and_update();
        let started = types.take_started();
        delivered.retain(|id, known| {
            *known == revision && !started.contains(id) && membership.get_node(id).is_some()
        });
        let due = membership.nodes().filter(|(id, _)| **id != local.id() && !delivered.contains_key(*id));
        let answers = join_all(
            due.map(async |(id, member)| exchange(local, peers, types, (*id, member)).await.then_some(*id)),
        )
        .await;
        delivered.extend(answers.iter().flatten().map(|id| (*id, revision)));
        if let Err(reason) = check_releases(local, membership.voter_ids().collect()) {
            return local.lifecycle().stop(reason);
        }
        if membership.nodes().next().is_some() {
            types.finish_check();
        }
        tokio::select! {
            biased;
            changed = server.changed() => if changed.is_err() { return },
            _ = revisions.changed() => {}
            () = backoff.wait(), if answers.contains(&None) => {}
        }
    }
}

/// Fails if most voters run an unsupported release: an upgrade has skipped one. The first upgraded node then does not start, has accepted
/// no entry, and can go back. Fewer old voters must not stop the others, which only refuse their requests, and raise an alarm.
fn check_releases(local: &LocalMember, voters: Vec<NodeId>) -> Result<(), StopReason> {
    let old = Vec::from_iter(voters.iter().filter(|id| local.is_unsupported(**id)));
    if old.len() < majority(voters.len()) {
        return Ok(());
    }
    Err(StopReason::Fatal { cause: unsupported(format_args!("a majority of the voters, {old:?},")) })
}

/// Stores each change of the record, from the time when the node knows members. A node whose join has failed stays free of a record.
pub(crate) async fn keep_stored(local: &LocalMember) {
    let Some(types) = local.state().command_types() else { return };
    let (mut server, mut revisions, mut has_warned) =
        (local.raft().server_metrics(), types.revision(), false);
    drop(server.wait_until(|server| server.membership_config.nodes().next().is_some()).await);
    loop {
        while let Err(error) = store(types).await {
            if !std::mem::replace(&mut has_warned, true) {
                tracing::warn!(%error, "cannot store the description of the command type; trying again");
            }
            sleep(local.timeouts().election_max).await;
        }
        if revisions.changed().await.is_err() {
            return;
        }
    }
}

/// Returns false if the member must be asked again.
async fn exchange(local: &LocalMember, peers: &Peers, types: &CommandTypes, to: Recipient<'_>) -> bool {
    // The start waits for the first round.
    let within =
        if types.is_checked() { local.timeouts().election_max } else { local.timeouts().election_min };
    let own = serde_json::to_vec(&types.report()).unwrap_or_default();
    let answer = peers.ask_with(to, Topic::CommandTypes, own.into(), within).await;
    if let Ok(Some(theirs)) = &answer {
        hear(local, types, theirs);
    }
    match answer {
        Ok(_) => local.unsupported.lock().remove(&to.0),
        Err(PeerCallError::Unsupported(_)) => local.unsupported.lock().insert(to.0),
        Err(_) => return false,
    };
    types.note_contact();
    true
}

fn hear(local: &LocalMember, types: &CommandTypes, theirs: &TypeRecord) {
    let members = local.state().members();
    if let Err(reason) = types.hear(theirs, |id| members.tombstones.contains_key(&id)) {
        local.lifecycle().stop(reason);
    }
    types.note_contact();
}

async fn store(types: &Arc<CommandTypes>) -> io::Result<()> {
    let types = types.clone();
    Host::default().blocking(move || types.store()).await?
}
