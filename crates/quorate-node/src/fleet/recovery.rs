//! Recovery of groups that have lost their quorum permanently.

pub(crate) mod merge;
pub(crate) mod rebuild;
pub(crate) mod superseded;
pub(crate) mod survivors;
