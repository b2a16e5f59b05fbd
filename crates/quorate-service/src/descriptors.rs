//! Limits on file descriptors, which client connections share with the log, the snapshots and the other members.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use quorate_host::memory::MemoryShare;

/// Maximum number of client connections, if the descriptor limit allows as many.
const CONNECTIONS_MAX: usize = 8192;

/// Memory that a connection needs beside its requests and responses, in bytes: its task and its buffers.
const CONNECTION_BYTES: usize = 128 * 1024;

/// Descriptors reserved for the node. If the log could not open its next segment, the node would stop.
const RESERVED: usize = 512;

/// One in this many reserved descriptors is used to reject further connections with an error response.
const REFUSED_PART: usize = 4;

/// Descriptor limit that a process asks for. Many systems start programs with 1024, but allow far more.
const WANTED: u64 = (CONNECTIONS_MAX + RESERVED) as u64;

/// Raises the soft descriptor limit to what a server with all its connections needs, as far as the hard limit allows.
pub fn raise_descriptor_limit() {
    let limit = getrlimit(Resource::Nofile);
    let raised = limit.maximum.map_or(WANTED, |maximum| maximum.min(WANTED));
    if limit.current.is_some_and(|current| current < raised) {
        // If this fails, the old limit remains, and the server accepts fewer connections.
        let _ = setrlimit(Resource::Nofile, Rlimit { current: Some(raised), maximum: limit.maximum });
    }
}

/// Maximum numbers of open client connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Connections {
    /// Connections that are served.
    pub(crate) served: usize,
    /// Further connections, each open only until it is rejected.
    pub(crate) refused: usize,
}

impl Connections {
    /// Returns the numbers that the descriptor limit and the memory of this process allow.
    pub(crate) fn allowed() -> Self {
        let limit = getrlimit(Resource::Nofile).current;
        Self::within(limit.map_or(usize::MAX, |limit| usize::try_from(limit).unwrap_or(usize::MAX)))
    }

    fn within(limit: usize) -> Self {
        let reserved = RESERVED.min(limit / 2);
        let served = limit
            .saturating_sub(reserved)
            .min(MemoryShare::one_in(8).items(CONNECTIONS_MAX, CONNECTION_BYTES));
        Self { served, refused: (reserved / REFUSED_PART).max(1) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_get_what_is_left_after_the_log_and_the_members() {
        let within = |limit| (Connections::within(limit).served, Connections::within(limit).refused);
        let by_memory = MemoryShare::one_in(8).items(CONNECTIONS_MAX, CONNECTION_BYTES);
        assert_eq!(within(usize::MAX), (by_memory, 128));
        assert_eq!(within(1024), (512, 128));
        assert_eq!(within(100), (50, 12), "a tiny limit is shared");
        assert_eq!(within(0), (0, 1));
    }
}
