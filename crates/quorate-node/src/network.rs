//! The port for other members, and the security of their connections.
//!
//! `listen` binds the port, `security` chooses TLS or plain TCP, and `certificates` reloads the TLS files. The transport is `quorate-grpc`.

#[cfg_attr(not(feature = "tls"), path = "network/no_certificates.rs")]
pub(crate) mod certificates;
pub(crate) mod listen;
pub(crate) mod security;
