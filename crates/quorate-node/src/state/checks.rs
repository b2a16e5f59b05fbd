//! Checks that programs and replicas agree.

pub(crate) mod audit;
pub(crate) mod command_types;
pub(crate) mod damage;
pub(crate) mod determinism;
pub(crate) mod divergences;
