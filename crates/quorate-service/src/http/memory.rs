//! The memory of all requests in progress and their responses, and the share of each client.
//!
//! A request reserves memory for its body as that arrives, and then for its response. So a client that announces large
//! bodies, but sends little, blocks no other. A client may use as much as is still free. Alone, it gets half of the memory;
//! while `n` clients use all that they can, each has one part of `n + 1`, and the last part is free for the next client.
//!
//! Large requests leave some of each share to small ones. And while requests are rejected, the listener closes the
//! connections of slow readers. So slow readers block other clients only briefly, even behind the same proxy.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use quorate::rt::nonpoison::Mutex;
use tokio::time::Instant;

use quorate_host::memory::MemoryShare;

use super::RETRY_AFTER_MS;
use super::error::ApiError;
use crate::access::TokenId;

/// Maximum memory of all requests in progress and their responses, in bytes.
const REQUEST_BYTES_MAX: usize = 128 * 1024 * 1024;

/// Maximum memory of a small request, in bytes.
const SMALL_BYTES_MAX: usize = 32 * 1024;

/// One part in this many of the memory is only for small requests.
const SMALL_PARTS: usize = 16;

/// Time for which memory counts as short after a rejection.
const SHORTAGE: Duration = Duration::from_secs(3);

/// Memory for requests.
#[derive(Debug)]
pub(super) struct Memory {
    bytes_max: usize,
    used: Mutex<Used>,
}

#[derive(Debug, Default)]
struct Used {
    bytes: usize,
    clients: BTreeMap<ClientId, usize>,
    /// When a client last found no free memory.
    rejected: Option<Instant>,
}

/// Whose share a request uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ClientId {
    Token(TokenId),
    Address(IpAddr),
}

/// The memory of one request. It is released when the last reference is dropped.
///
/// The handler of a POST behind [`guard`](crate::extension::http::guard) extracts it as `Extension<Arc<Reserved>>`.
#[derive(Debug)]
pub struct Reserved {
    memory: Arc<Memory>,
    client: ClientId,
    bytes: AtomicUsize,
    has_failed: AtomicBool,
}

impl Memory {
    pub(super) fn new(bytes_max: usize) -> Arc<Self> {
        Arc::new(Self { bytes_max, used: Mutex::default() })
    }

    /// The memory that the budget of this process allows.
    pub(super) fn allowed() -> Arc<Self> {
        Self::new(MemoryShare::one_in(8).bytes(REQUEST_BYTES_MAX))
    }

    /// Begins the reservation of a request, which has no memory yet.
    pub(super) fn open(self: &Arc<Self>, client: ClientId) -> Arc<Reserved> {
        let (bytes, has_failed) = Default::default();
        Arc::new(Reserved { memory: self.clone(), client, bytes, has_failed })
    }

    /// The bytes in use, and their limit.
    pub(super) fn usage(&self) -> (usize, usize) {
        (self.lock().bytes, self.bytes_max)
    }

    /// Records that a client found no free memory.
    pub(super) fn note_rejection(&self) {
        self.lock().rejected = Some(Instant::now());
    }

    /// Whether a client found no free memory a moment ago.
    pub(super) fn is_short(&self) -> bool {
        self.lock().rejected.is_some_and(|rejected| rejected.elapsed() < SHORTAGE)
    }

    /// Takes memory if the client then has no more than was free, less `kept`. Takes it in any case with `None`.
    fn take(&self, client: ClientId, bytes: usize, kept: Option<usize>) -> bool {
        let mut used = self.lock();
        let own = used.clients.get(&client).copied().unwrap_or(0).saturating_add(bytes);
        if kept.is_some_and(|kept| own > self.bytes_max.saturating_sub(used.bytes).saturating_sub(kept)) {
            return false;
        }
        used.bytes = used.bytes.saturating_add(bytes);
        used.clients.insert(client, own);
        true
    }

    fn lock(&self) -> MutexGuard<'_, Used> {
        self.used.lock()
    }

    fn release(&self, client: ClientId, bytes: usize) {
        let mut used = self.lock();
        used.bytes = used.bytes.saturating_sub(bytes);
        if let Some(own) = used.clients.get_mut(&client) {
            *own = own.saturating_sub(bytes);
            if *own == 0 {
                used.clients.remove(&client);
            }
        }
    }
}

impl Reserved {
    /// Reserves more memory. Returns false if the client has used its share.
    pub fn grow(&self, bytes: usize) -> bool {
        let is_small = self.bytes.load(Ordering::Relaxed).saturating_add(bytes) <= SMALL_BYTES_MAX;
        let is_reserved =
            self.take(bytes, Some(if is_small { 0 } else { self.memory.bytes_max / SMALL_PARTS }));
        if !is_reserved {
            self.has_failed.store(true, Ordering::Relaxed);
            self.memory.note_rejection();
        }
        is_reserved
    }

    /// Grows to this size, if it is smaller: a response takes the place of its request. Returns false as [`grow`](Self::grow).
    pub(super) fn cover(&self, bytes: usize) -> bool {
        self.lacks(bytes).is_none_or(|bytes| self.grow(bytes))
    }

    /// As [`cover`](Self::cover), also beyond the share of the client.
    pub(super) fn force(&self, bytes: usize) {
        if let Some(bytes) = self.lacks(bytes) {
            self.take(bytes, None);
        }
    }

    /// Another reservation of the same client, also beyond its share.
    pub(super) fn beside(&self, bytes: usize) -> Arc<Self> {
        let other = self.memory.open(self.client);
        other.force(bytes);
        other
    }

    /// The error for a request that found no memory.
    pub fn refusal(&self) -> ApiError {
        let error = format!(
            "too many requests at once: this client has used its share of the {} MiB for requests and unread responses; \
             try again in {RETRY_AFTER_MS} ms",
            self.memory.bytes_max / (1024 * 1024)
        );
        ApiError::overloaded(RETRY_AFTER_MS, error)
    }

    /// Whether there was no memory for the body of the request.
    pub(super) fn has_failed(&self) -> bool {
        self.has_failed.load(Ordering::Relaxed)
    }

    fn lacks(&self, bytes: usize) -> Option<usize> {
        bytes.checked_sub(self.bytes.load(Ordering::Relaxed)).filter(|bytes| *bytes > 0)
    }

    fn take(&self, bytes: usize, kept: Option<usize>) -> bool {
        let is_reserved = self.memory.take(self.client, bytes, kept);
        if is_reserved {
            self.bytes.fetch_add(bytes, Ordering::Relaxed);
        }
        is_reserved
    }
}

impl Drop for Reserved {
    fn drop(&mut self) {
        self.memory.release(self.client, *self.bytes.get_mut());
    }
}

impl ClientId {
    /// A client without a token. One machine usually has a whole IPv6 network of 64 bits.
    pub(super) fn of_address(address: IpAddr) -> Self {
        Self::Address(match address.to_canonical() {
            IpAddr::V6(address) => IpAddr::V6((address.to_bits() & !u128::from(u64::MAX)).into()),
            address => address,
        })
    }
}

#[cfg(test)]
mod tests {
    use axum::body::Body;
    use bytes::Bytes;
    use http_body_util::BodyExt as _;

    use super::*;
    use crate::http::body::ReservedBody;

    impl Memory {
        fn reserve(self: &Arc<Self>, client: ClientId, bytes: usize) -> Option<Arc<Reserved>> {
            Some(self.open(client)).filter(|reserved| reserved.grow(bytes))
        }
    }

    fn client(address: &str) -> ClientId {
        ClientId::of_address(address.parse().unwrap())
    }

    #[test]
    fn each_client_finds_memory_beside_the_others() {
        let memory = Memory::new(120);
        let mut held = Vec::new();
        for (address, share) in [("10.0.0.1", 60), ("10.0.0.2", 30), ("10.0.0.3", 15)] {
            let own: Vec<_> = std::iter::from_fn(|| memory.reserve(client(address), 5)).collect();
            assert_eq!(own.len() * 5, share, "{address}");
            held.extend(own);
        }
        drop(held);
        let all = memory.reserve(client("10.0.0.9"), 60).unwrap();
        assert!(!all.grow(1) && all.has_failed());
        drop(all);
        assert!(memory.used.lock().clients.is_empty());
    }

    #[test]
    fn large_requests_leave_memory_for_small_ones() {
        let (memory, client) = (Memory::new(32 << 20), client("10.0.0.1"));
        let fill = |bytes| std::iter::from_fn(|| memory.reserve(client, bytes)).collect::<Vec<_>>();
        let large = fill(SMALL_BYTES_MAX + 1);
        let small = fill(4096);
        assert!(large.len() > 400 && small.len() > 200, "{} and {}", large.len(), small.len());
    }

    #[tokio::test]
    async fn a_response_counts_until_it_is_written() {
        let (memory, client) = (Memory::new(100), client("10.0.0.1"));
        let mut whole = ReservedBody::body(vec![0; 300].into(), memory.reserve(client, 10).unwrap());
        let unwritten = whole.frame().await;
        drop(whole);
        assert_eq!(memory.lock().bytes, 300);
        drop(unwritten);

        let pieces = [20, 30].map(|bytes| std::io::Result::Ok(Bytes::from(vec![0; bytes])));
        let pieces = Body::from_stream(futures_util::stream::iter(pieces));
        let mut stream = ReservedBody::body(pieces, memory.reserve(client, 10).unwrap());
        let (first, _second) = (stream.frame().await, stream.frame().await);
        assert_eq!(memory.lock().bytes, 60);
        drop(first);
        assert_eq!(memory.lock().bytes, 40);
    }

    #[test]
    fn the_addresses_of_one_machine_share() {
        assert_eq!(client("2001:db8:1:2::3"), client("2001:db8:1:2:ffff::4"));
        assert_ne!(client("2001:db8:1:2::3"), client("2001:db8:1:3::3"));
        assert_eq!(client("::ffff:10.0.0.1"), client("10.0.0.1"));
        assert_ne!(client("10.0.0.1"), client("10.0.0.2"));
    }
}
