//! The engine of a node: the replica behind a lock, and one loop per external resource. It does not depend on the
//! [handle](crate::Raft).
//!
//! Each loop is generic over `C`, its own outside type, and a log reader if it reads entries. `engine` and `peer` know only `C`:
//! not the log store, the network or the state machine.
//!
//! User code (stores, networks, closures, recorders) never runs under the lock. So the log loop joins payloads and their ids
//! outside of it. Ids, nodes and memberships count as plain data: they are cloned and dropped under the lock.

pub(crate) mod append;
pub(crate) mod apply;
pub(crate) mod ask;
pub(crate) mod boot;
pub(crate) mod clients;
pub(crate) mod clock;
pub(crate) mod driver;
pub(crate) mod heartbeat;
pub(crate) mod lease;
pub(crate) mod log;
pub(crate) mod loops;
pub(crate) mod members;
pub(crate) mod network;
pub(crate) mod notices;
pub(crate) mod peer;
pub(crate) mod peer_health;
pub(crate) mod publish;
pub(crate) mod snapshot;
pub(crate) mod state;
pub(crate) mod sync;
pub(crate) mod tasks;
pub(crate) mod waiting_reads;
pub(crate) mod waiting_writes;
