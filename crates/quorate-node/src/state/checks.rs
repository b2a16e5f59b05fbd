//! Checks that programs and replicas agree.
//!
//! | subject | modules |
//! |---|---|
//! | which programs read which commands | `command_types` |
//! | what members compare, and the result | `audit`, `divergences` |
//! | unreadable parts of a state on disk | `damage` |
//! | a check for the tests of applications | `determinism` |

pub(crate) mod audit;
pub(crate) mod command_types;
pub(crate) mod damage;
pub(crate) mod determinism;
pub(crate) mod divergences;
