//! Limits the number of streams of one kind on a node, and the share of each token.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate::rt::nonpoison::Mutex;
use quorate_service::extension::http::RETRY_AFTER_MS;

use super::error::ApiError;
use crate::access::TokenId;
use crate::leases::SHARE_TIMES;

/// The places for streams. Clones share them.
#[derive(Debug, Clone)]
pub(super) struct StreamPlaces {
    /// What errors call the streams.
    name: &'static str,
    max: usize,
    counts: Arc<Mutex<StreamCounts>>,
}

#[derive(Debug, Default)]
struct StreamCounts {
    all: usize,
    of_tokens: BTreeMap<TokenId, usize>,
}

/// Counts for one stream until it is dropped.
pub(super) struct StreamPlace {
    counts: Arc<Mutex<StreamCounts>>,
    token: Option<TokenId>,
}

impl StreamPlaces {
    pub(super) fn new(name: &'static str, max: usize) -> Self {
        Self { name, max, counts: Arc::default() }
    }

    /// The places in use, and their number.
    pub(super) fn usage(&self) -> (usize, usize) {
        (self.counts.lock().all, self.max)
    }

    /// Admits a stream. A token may have [`SHARE_TIMES`] as many as are still free.
    pub(super) fn admit(&self, token: Option<TokenId>) -> Result<StreamPlace, ApiError> {
        let (name, max) = (self.name, self.max);
        let mut counts = self.counts.lock();
        let own = token.and_then(|token| counts.of_tokens.get(&token).copied()).unwrap_or(0);
        let error = match max - counts.all {
            0 => format!("this node has {max} {name}, which is the limit: use another node"),
            free if own >= free * SHARE_TIMES => {
                format!(
                    "this token has {own} {name} on this node, which is its share of the {max}: close some, or use another node"
                )
            }
            _ => {
                counts.all += 1;
                counts.of_tokens.extend(token.map(|token| (token, own + 1)));
                return Ok(StreamPlace { counts: self.counts.clone(), token });
            }
        };
        Err(ApiError::overloaded(RETRY_AFTER_MS, error))
    }
}

impl Drop for StreamPlace {
    fn drop(&mut self) {
        let mut counts = self.counts.lock();
        counts.all -= 1;
        if let Some((token, own @ 2..)) = self.token.and_then(|token| counts.of_tokens.remove_entry(&token)) {
            counts.of_tokens.insert(token, own - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_token_finds_capacity_beside_the_others() {
        let places = StreamPlaces::new("watches", 1024);
        let fill = |token| std::iter::from_fn(|| places.admit(token).ok()).collect::<Vec<_>>();
        let held = [Some(TokenId(1)), Some(TokenId(2)), None].map(fill);
        assert_eq!(held.each_ref().map(Vec::len), [768, 192, 64]);
        drop(held);
        assert!(places.counts.lock().of_tokens.is_empty() && fill(None).len() == 1024);
    }
}
