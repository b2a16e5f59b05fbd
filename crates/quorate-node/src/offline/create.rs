//! Data directories for a new cluster that begins with a given state.
//!
//! Each member gets its identity, an empty log, and the same snapshot, which names all members as voters. So none bootstraps or joins.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate::vote::leader_id_adv::LeaderId;
use quorate::{LogId, Membership};

use crate::api::builder::Builder;
use crate::api::error::StartError;
use crate::api::member::{ClusterId, Member, NodeId};
use crate::state::application::cluster_version::ClusterVersion;
use crate::state::application::erased::{ApplicationState, UntypedStateMachine as _};
use crate::state::application::state_machine::StateMachine;
use crate::state::records::header::FrozenState;
use crate::state::records::raft_types::{AppliedPosition, KnownMembers, StoredMembership};
use crate::storage::folders::{LOG, SNAPSHOTS};
use crate::storage::log::{create_log, write_snapshot};
use crate::storage::new_directory::{self, NewDirectory};
use quorate_host::{HostDirectory, fs};

/// Creates the data directories of a new cluster whose members all begin with `state` instead of an empty one.
///
/// `members` are the voters: their ids, and the addresses at which the others find them. The directory of member 1 is
/// `dir/node-1`; move it to the machine of that member, and start the node with it, without `bootstrap` or `join`. The
/// cluster elects a leader as soon as a majority runs.
///
/// `index` is the log index of the state. Later commands get greater indexes, so if the state contains indexes, give at
/// least the greatest one.
///
/// Returns the id of the new cluster. Blocks: syncs several files per member.
///
/// # Errors
///
/// `dir` or the directory of a member holds the data of a node, or belongs to another user. An error leaves them as they were. If the process
/// is killed, call this again.
///
/// ```
/// # use quorate_node::membership::create_cluster;
/// # use quorate_node::{Node, StateMachine};
/// # #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
/// # struct Counter(u64);
/// # impl StateMachine for Counter {
/// #     type Command = u64;
/// #     type Response = u64;
/// #     fn apply(&mut self, _index: u64, add: u64) -> u64 { self.0 += add; self.0 }
/// # }
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let parent = tempfile::tempdir()?;
/// # let dir = parent.path().join("data");
/// create_cluster(&dir, &[(1, "127.0.0.1:7500")].into(), Counter(40), 1)?;
/// let node = Node::builder(1, dir.join("node-1"), "127.0.0.1:7500").start(Counter::default()).await?;
/// assert_eq!(node.propose(2).await?, 42);
/// # Ok(())
/// # }
/// ```
pub fn create_cluster<S: StateMachine>(
    dir: impl AsRef<Path>,
    members: &BTreeMap<NodeId, &str>,
    state: S,
    index: u64,
) -> Result<ClusterId, StartError> {
    let dir = dir.as_ref();
    for (id, addr) in members {
        Builder::new(*id, member_dir(dir, *id), (*addr).to_owned()).check()?;
    }
    new_directory::check_free(dir)?;

    let existed = fs::symlink_metadata(dir).is_ok();
    let directories: Vec<_> =
        members.keys().map(|id| NewDirectory::new(&member_dir(dir, *id), *id)).collect();
    let created = new_directory::create(&directories, || {
        fs::sync_parent(dir).map_err(|error| StartError::io("sync", fs::parent(dir), &error))?;
        fill(&directories, members, &ApplicationState::new(state), index)
    });
    created.inspect_err(|_| new_directory::remove_if_new(dir, existed))
}

/// `directories` are those of the `members`, in their order.
fn fill<S: StateMachine>(
    directories: &[NewDirectory],
    members: &BTreeMap<NodeId, &str>,
    state: &Arc<ApplicationState<S>>,
    index: u64,
) -> Result<(), StartError> {
    let Some(first) = members.keys().next() else { return Ok(()) };
    // No vote is stored. The core campaigns only with a leader id above that of its last log id (`outgrow_log`). So the first member
    // leads in term 2 or later. The others have greater node ids, and may lead in term 1.
    let last = LogId::new(LeaderId { term: 1, node_id: *first }, index);
    let nodes: BTreeMap<NodeId, Member> = members
        .iter()
        .zip(directories)
        .map(|((id, addr), directory)| (*id, Member::new(directory.uid(), *addr)))
        .collect();
    let membership = <StoredMembership>::new(Some(last), Membership::from(nodes));
    let members = Arc::new(KnownMembers { membership, ..KnownMembers::default() });
    let mut position = AppliedPosition { applied: Some(last), members, ..AppliedPosition::default() };
    position.extras.version = ClusterVersion::NEWEST;
    for NewDirectory { path: dir, .. } in directories {
        let freeze = || FrozenState::new(position.clone(), state.freeze());
        let written = write_snapshot(&dir.join(SNAPSHOTS), &**state, freeze)
            .and_then(|()| create_log(HostDirectory::open(dir.join(LOG))?, None));
        written.map_err(|error| StartError::io("write", dir, &error))?;
    }
    Ok(())
}

fn member_dir(dir: &Path, id: NodeId) -> PathBuf {
    dir.join(format!("node-{id}"))
}
