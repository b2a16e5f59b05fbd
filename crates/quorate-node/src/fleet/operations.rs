//! Work on many groups, or in the background.

pub(crate) mod backup;
pub(crate) mod balance;
pub(crate) mod observe;
pub(crate) mod recovery;
pub(crate) mod relay;
pub(crate) mod repair;
pub(crate) mod replay;
pub(crate) mod skip;
pub(crate) mod timers;
pub(crate) mod verify;
