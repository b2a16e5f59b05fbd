//! Keeps the snapshots of a fleet's states in memory as a backup, before the first start with a storage engine converts them.
//! [`conversion`](crate::storage::conversion) does the same for a single group.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::Path;

use futures_util::stream::{self, StreamExt as _};
use quorate_host::{Host, fs};

use crate::api::error::StartError;
use crate::fleet::model::catalog::Catalog;
use crate::fleet::model::entry::{FORMAT_MARKER, Label};
use crate::fleet::model::types::Placement;
use crate::fleet::operations::backup_writer::{SavedReplica, local_header, store_replicas};
use crate::node::Node;
use crate::state::application::error::StateError;
use crate::storage::conversion::{backup_path, report_backup, unsaved};
use crate::storage::folders::GROUPS;
use crate::storage::groups_folder::{GroupSnapshots, GroupStorage};
use crate::storage::state_bytes::StateBytes;
use crate::storage::state_folders::STATE;

/// Does nothing if the directory has a storage engine already, or no snapshot of a state.
pub(super) async fn keep_snapshots(
    data_dir: &Path,
    node: &Node<()>,
    catalog: &Catalog,
    files: &GroupStorage,
) -> Result<(), StartError> {
    let host = Host::default();
    let engine = data_dir.join(GROUPS).join(STATE);
    let Some(cluster_id) = node.cluster_id() else { return Ok(()) };
    if host.blocking(move || fs::is_dir(&engine)).await.map_err(unsaved)? {
        return Ok(());
    }

    let labels = files.log.groups().into_iter().filter_map(|stored| Label::decode(&stored.label).ok());
    let labels = Vec::from_iter(labels);
    let snapshots = files.snapshots.clone();
    let labels =
        host.blocking(move || with_state(labels, &snapshots)).await.map_err(unsaved)?.map_err(unsaved)?;
    if labels.is_empty() {
        return Ok(());
    }

    let head = local_header(node, cluster_id, node.applied().unwrap_or(0), true);
    let file = backup_path(data_dir, head.index);
    let replicas = stream::iter(labels).then(|label| saved_replica(label, catalog, files.snapshots.clone()));
    store_replicas(head, replicas, file.clone()).await.map_err(unsaved)?;
    report_backup(&file);
    Ok(())
}

/// For each group, the newest replica whose snapshot has a state. A damaged one is repaired from other nodes, and not converted. Blocks.
fn with_state(mut labels: Vec<Label>, snapshots: &GroupSnapshots) -> Result<Vec<Label>, StateError> {
    labels.sort_by_key(|label| label.replica_id.since);
    let mut by_group = BTreeMap::new();
    for label in labels {
        let mut reader = match snapshots.reader(label.replica_id.since).map_err(StateError::from) {
            Ok(Some(reader)) => reader,
            Err(error) if !error.is_damage() => return Err(error),
            _ => continue,
        };
        let mut format = [0];
        reader.read_exact(&mut format).map_err(|error| reader.classify(&error))?;
        if format != [FORMAT_MARKER] {
            by_group.insert(label.group, label);
        }
    }
    Ok(by_group.into_values().collect())
}

async fn saved_replica(
    label: Label,
    catalog: &Catalog,
    snapshots: GroupSnapshots,
) -> Result<SavedReplica, String> {
    let Label { group, generation, replica_id, .. } = label;
    let reader = Host::default().blocking(move || snapshots.reader(replica_id.since)).await;
    let reader = reader.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
    let snapshot = StateBytes::from(reader.ok_or("a snapshot has vanished")?);

    // After a crash, the catalog of this node may not have reached the group yet.
    let placement =
        catalog.plan(group).map_or(Placement::voters([replica_id.node]), |plan| plan.placement.clone());
    let holds_timers = catalog.plan(group).is_some_and(|plan| plan.holds_timers);
    Ok(SavedReplica { group, generation, placement, holds_timers, snapshot })
}
