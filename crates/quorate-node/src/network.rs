//! The port for other members, and the security of their connections.

#[cfg_attr(not(feature = "tls"), path = "network/no_certificates.rs")]
pub(crate) mod certificates;
pub(crate) mod listen;
pub(crate) mod security;
