//! Small helpers without knowledge of Raft. The crate's root exports them for the service and the server; they are not a stable API.

pub mod address;
pub mod backoff;
pub mod input;
pub mod secret;
pub mod show;
