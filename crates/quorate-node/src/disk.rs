//! The data directory: identity, log and snapshots, their repair, and backup files.

pub(crate) mod backup;
pub(crate) mod check;
pub(crate) mod identity;
pub(crate) mod joining;
pub(crate) mod log;
pub(crate) mod log_only;
pub(crate) mod parts;
pub(crate) mod repair;
pub(crate) mod replace;
pub(crate) mod skip;
pub(crate) mod space;
pub(crate) mod starts;
pub(crate) mod states;
pub(crate) mod storage;
pub(crate) mod vote;
