//! Repair of a member whose log, snapshots or state are damaged, from the copies of the other members.

pub(crate) mod damage;
pub(crate) mod log_refill;
pub(crate) mod quarantine;
pub(crate) mod state_refill;
