//! The loads and measurements that the programs of this package share.
#![forbid(unsafe_code)]

pub mod groups;
pub mod load;
#[cfg(feature = "fleet")]
pub mod process;
#[cfg(feature = "fleet")]
pub mod rows;
pub mod subject;
