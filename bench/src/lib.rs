//! The loads and measurements that the programs `quorate-bench` and `quorate-bench-fleet` share.
#![forbid(unsafe_code)]

pub mod groups;
pub mod load;
