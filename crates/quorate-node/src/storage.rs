//! The data directory: identity, log and snapshots, disk space, and backup files.
//!
//! | name | holds |
//! |---|---|
//! | `identity`, `lock` | node id, uid, incarnation and cluster id; locked while a process uses the directory |
//! | `identity.unfinished` | the identity, until a restore has filled the directory |
//! | `log/`, `snapshots/`, `state/` | the log, snapshot files, and a state on disk. Each may be on a disk of its own |
//! | `groups/`, `fleet` | the shared log and the snapshots of a fleet's replicas; how often that log was opened |
//! | `parts`, `log/owner` | what the last start found, and to which directory the log belongs |
//! | `vote` | a copy of the vote in the log |
//! | `voters`, `starts` | the other voters; the latest incarnation of each other member |
//! | `own-starts` | the incarnations of this node, until a majority of the voters has accepted one |
//! | `clock`, `clock.copy` | the cluster's time at a recent reading of this machine's clocks |
//! | `checksums`, `diverged` | what the replicas have computed; which differ from other members |
//! | `diverged-*.backup` | disputed states that were replaced; only an operator removes them |
//! | `before-conversion-*.backup` | the state in memory, before it moved to disk; only an operator removes it |
//! | `examples` | examples of the commands in use, the applied command version, and the programs of the members |
//! | `commands` | the command types of release 0.1.3; only read |
//! | `log-only` | exists if the node holds no state |
//! | `joining`, `replaced` | exists until a new node votes; names a node that its machine has replaced |
//! | `returning` | exists while a node of a fleet may have superseded replicas that are not saved |
//! | `repair`, `retired` | why a repair runs; why the directory must not be started again |
//! | `change`, `recovered` | a committed replacement of the log or the snapshots; the result of a recovery |
//!
//! Of these small files, only `identity`, `checksums` and `diverged` are binary. Versions that do not know one of the others ignore it.
//! A new one belongs into `DATA_FILES` of `folders`.
//!
//! A start opens `identity` first, which checks the `ownership`, completes an interrupted `replace` and checks the `folders`. Then `open`
//! opens the log, the snapshots and the state. A restore fills a `new_directory`.

pub(crate) mod audit_files;
pub(crate) mod backup_file;
pub(crate) mod backup_location;
pub(crate) mod conversion;
pub(crate) mod disk_state_check;
pub(crate) mod folders;
pub(crate) mod group_backup_file;
pub(crate) mod groups_folder;
pub(crate) mod held_timers;
pub(crate) mod identity;
pub(crate) mod incarnations;
pub(crate) mod join_file;
pub(crate) mod log;
pub(crate) mod log_only;
pub(crate) mod memory;
pub(crate) mod new_directory;
pub(crate) mod open;
pub(crate) mod ownership;
pub(crate) mod quarantine;
pub(crate) mod replace;
pub(crate) mod skip;
pub(crate) mod space;
pub(crate) mod spool;
pub(crate) mod state_bytes;
pub(crate) mod state_folders;
pub(crate) mod time_file;
pub(crate) mod vote_copy;
