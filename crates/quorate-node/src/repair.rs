//! Repair of a member whose log, snapshots or state are damaged, from the copies of the other members.
//!
//! Damage that is found at a start is set aside by [`quarantine`], and the node does not vote until [`log_refill`] has seen it catch
//! up. Damage in an open state on disk is recorded by [`damage`], and [`state_refill`] replaces that state while the node keeps voting.
//!
//! This is for the main group; a fleet repairs its replicas itself. A start with a damaged log fails if it knows no other voter or no vote.
//!
//! [`quarantine`]: crate::storage::quarantine
//! [`damage`]: crate::state::checks::damage

pub(crate) mod log_refill;
pub(crate) mod state_refill;
