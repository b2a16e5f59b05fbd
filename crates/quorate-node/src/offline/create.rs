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
use crate::atomic_files::create_whole;
use crate::state::application::cluster_version::ClusterVersion;
use crate::state::application::erased::{ApplicationState, UntypedStateMachine as _};
use crate::state::application::state_machine::StateMachine;
use crate::state::records::header::FrozenState;
use crate::state::records::raft_types::{AppliedPosition, KnownMembers, StoredMembership};
use crate::storage::folders::{LOG, SNAPSHOTS};
use crate::storage::identity::DirectoryIdentity;
use crate::storage::log::{create_log, write_snapshot};
use quorate_host::HostDirectory;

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
/// `dir` must be empty, or not exist. An error leaves it so.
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
    create_whole(dir, |unfinished| create_in(unfinished, members, &ApplicationState::new(state), index))
}

fn create_in<S: StateMachine>(
    dir: &Path,
    members: &BTreeMap<NodeId, &str>,
    state: &Arc<ApplicationState<S>>,
    index: u64,
) -> Result<ClusterId, StartError> {
    let mut identities = Vec::new();
    for (id, addr) in members {
        identities.push((DirectoryIdentity::open(&member_dir(dir, *id), *id, true)?, *addr));
    }
    let Some((first, _)) = identities.first() else {
        return Err(StartError::Storage { cause: "a cluster needs a member".to_owned() });
    };
    let cluster = first.bootstrap_cluster_id();
    // No vote is stored. The core campaigns only with a leader id above that of its last log id (`outgrow_log`). So the first member
    // leads in term 2 or later. The others have greater node ids, and may lead in term 1.
    let last = LogId::new(LeaderId { term: 1, node_id: first.node_id() }, index);
    let nodes: BTreeMap<NodeId, Member> = identities
        .iter()
        .map(|(identity, addr)| (identity.node_id(), Member::new(identity.uid(), *addr)))
        .collect();
    let membership = <StoredMembership>::new(Some(last), Membership::from(nodes));
    let members = Arc::new(KnownMembers { membership, ..KnownMembers::default() });
    let mut position = AppliedPosition { applied: Some(last), members, ..AppliedPosition::default() };
    position.extras.version = ClusterVersion::NEWEST;
    for (identity, _) in &identities {
        let dir = member_dir(dir, identity.node_id());
        let freeze = || FrozenState::new(position.clone(), state.freeze());
        let written = write_snapshot(&dir.join(SNAPSHOTS), &**state, freeze)
            .and_then(|()| create_log(HostDirectory::open(dir.join(LOG))?, None))
            .and_then(|()| identity.mark_parts())
            .and_then(|()| identity.adopt(cluster, false));
        written.map_err(|error| StartError::io("write", &dir, &error))?;
    }
    Ok(cluster)
}

fn member_dir(dir: &Path, id: NodeId) -> PathBuf {
    dir.join(format!("node-{id}"))
}
