//! Work on the directories of stopped nodes: create, restore, recover, rejoin, replay and inspect.
//!
//! A replay applies a node's committed log with this program, and compares the results with those that the node had computed.
//!
//! A restore or a recovery creates a new cluster, whose log begins at least 10⁹ indexes and terms after the last known ones
//! (`restore::position_beyond`). Clients use indexes as revisions, and terms as fencing tokens. Suppose a backup ends at index 100, and
//! the old cluster ran on to 150. If the new one continued at 101, it would assign revision 120 again, to another value, and a client
//! that had read the old revision 120 would win a compare-and-set that it must lose. An external system that had seen a later fencing
//! token would refuse the new leader, and still obey the old one. How far the old cluster got is unknown, so the gap is large.

pub(crate) mod create;
pub(crate) mod inspect;
pub(crate) mod recover;
pub(crate) mod rejoin;
pub(crate) mod replay;
pub(crate) mod restore;
