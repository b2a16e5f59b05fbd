//! Recovery of groups that have lost their quorum permanently. An operator starts it with [`Fleet::recover`](crate::fleet::Fleet::recover).
//! If the catalog has lost its quorum too, `offline/recover.rs` and `offline/rejoin.rs` come first.
//!
//! A recovery does not force a new membership on the old group. It saves the newest surviving state in a file, and creates a new generation
//! of the group from that. The new replicas have new ids, so an old replica that returns cannot vote or replicate among them.
//!
//! [`survivors`] decides which groups have lost their quorum. [`rebuild`] builds a state from one replica, and [`merge`] from several
//! damaged ones. `backup/restore.rs` replaces the group. [`superseded`] saves the replicas that return too late.

pub(crate) mod merge;
pub(crate) mod rebuild;
pub(crate) mod superseded;
pub(crate) mod survivors;
