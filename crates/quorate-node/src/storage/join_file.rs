//! Marker files with which a node continues an interrupted join after a restart.
//!
//! A learner looks the same in the log, whether an operator added it or its own join was interrupted. Only the latter may ask
//! for its promotion after a restart. So the file `joining` exists from before a node asks to join as a voter until it is one.
//!
//! The file `replaced` names a node whose place another node of the same machine has taken, while this directory was missing. The
//! cluster never accepts that id again, so the directory [gets a new one](crate::membership::id_on_machine) and joins again. It keeps its log
//! and its vote. That is safe: the old id is in no later membership, and the new one counts only once the leader has promoted it.
//!
//! The file `returning` exists from before a node with groups is recovered or joins with its old replicas, until it has saved those that
//! the catalog does not list. They may hold the last copy of an acknowledged command (`fleet/operations/recovery/superseded.rs`).
//!
//! The file `restored` exists from a restore or a recovery until the node first serves. It names the former cluster, if that is known
//! (`cluster/foreign_nodes.rs`).

use std::io;
use std::path::{Path, PathBuf};

use crate::api::member::{ClusterId, NodeId};
use crate::atomic_files::{read_text, remove_file, replace_file, sync};
use crate::storage::folders::GROUPS;
use quorate_host::fs;

const JOINING: &str = "joining";
const REPLACED: &str = "replaced";
const RESTORED: &str = "restored";
const RETURNING: &str = "returning";

/// Whether the node wants to become a voter, and is not known to be one.
pub(crate) fn is_joining(dir: &Path) -> io::Result<bool> {
    fs::try_exists(dir.join(JOINING))
}

/// Stores whether the node [is joining](is_joining).
pub(crate) fn set_joining(dir: &Path, wanted: bool) -> io::Result<()> {
    match (is_joining(dir)?, wanted) {
        (false, true) => replace_file(dir, JOINING, b"This node asks to become a voter.\n"),
        (true, false) => remove_file(&dir.join(JOINING)).and_then(|()| sync(dir)),
        _ => Ok(()),
    }
}

/// Stores that another node of the same machine has replaced this one.
/// That happens if the machine starts without this disk: `id_on_machine` gives the empty directory a new id, with which it joins.
pub(crate) fn record_replaced(dir: &Path, id: NodeId) -> io::Result<()> {
    begin_return(dir)?;
    replace_file(dir, REPLACED, format!("{id}\n").as_bytes())
}

/// Whether this node was replaced. The file means nothing once the directory has another id.
pub(crate) fn is_replaced(dir: &Path, id: NodeId) -> bool {
    read_text(&dir.join(REPLACED)).is_ok_and(|stored| stored.trim().parse() == Ok(id))
}

/// Stores that the node continues the data of a former cluster, and has not served yet.
pub(crate) fn record_restored(dir: &Path, former: Option<ClusterId>) -> io::Result<()> {
    replace_file(dir, RESTORED, former.map(|id| id.to_string()).unwrap_or_default().as_bytes())
}

/// The id of the former cluster, or an empty text. `None` unless the node was restored, and has not served yet.
pub(crate) fn restored_from(dir: &Path) -> Option<String> {
    read_text(&dir.join(RESTORED)).ok()
}

pub(crate) fn forget_restored(dir: &Path) -> io::Result<()> {
    remove_file(&dir.join(RESTORED)).and_then(|()| sync(dir))
}

/// Stores that a node is about to be recovered, or to join with its replicas, if it has groups.
pub(crate) fn begin_return(dir: &Path) -> io::Result<()> {
    if !fs::try_exists(dir.join(GROUPS))? {
        return Ok(());
    }
    replace_file(dir, RETURNING, b"This node has not compared its replicas with the cluster that it joins.\n")
}

/// Whether the node may have replicas of groups that were removed or replaced while it was no member.
pub(crate) fn is_returning(dir: &Path) -> io::Result<bool> {
    fs::try_exists(returning_file(dir))
}

pub(crate) fn end_return(dir: &Path) -> io::Result<()> {
    remove_file(&returning_file(dir)).and_then(|()| sync(dir))
}

pub(crate) fn returning_file(dir: &Path) -> PathBuf {
    dir.join(RETURNING)
}
