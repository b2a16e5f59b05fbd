//! A summary of the keys whose events have left a [`Feed`](super::feed::Feed).
//! The application gives each event its key, in `FeedItem`. Only `Feed::reader` uses the summary; subscriptions do not.
//!
//! A reader that comes from a failed member resumes after the last event or progress report that it got. Large events of other keys may
//! have pushed that position out of the buffer since. If the summary shows that none of them had the reader's prefix, the reader can
//! continue. It holds hashes of only a few prefixes of each key, so it may fail to show that.

/// Number of hash slots.
const SLOTS: usize = 1024;

/// Maximum number of prefixes of one key that are recorded.
const PREFIXES_MAX: usize = 4;

/// For each hash of a prefix, an upper bound for the index of its newest evicted event. A collision only raises a bound.
#[derive(Default)]
pub(crate) struct EvictedKeys(Vec<u64>);

impl EvictedKeys {
    /// Records an eviction, in log order. `before` is the index up to which events were missing until now.
    pub(crate) fn add(&mut self, key: &str, index: u64, before: u64) {
        // Most feeds have no keys, and need no slots.
        if self.0.is_empty() && !key.is_empty() {
            self.0 = vec![before; SLOTS];
        }
        for slot in slots(key) {
            self.0.get_mut(slot).into_iter().for_each(|bound| *bound = index);
        }
    }

    /// An index after which no evicted event has this prefix, if one is known.
    pub(crate) fn newest(&self, prefix: &str) -> Option<u64> {
        slots(prefix).filter_map(|slot| self.0.get(slot)).min().copied()
    }
}

/// The slots of the first byte of a key, and of its prefixes that end with `/`. Those of a prefix are among those of its keys.
/// Recording every prefix would soon fill all slots. Each has two, so that one collision does not hide it.
fn slots(key: &str) -> impl Iterator<Item = usize> {
    let ends = key.bytes().enumerate().filter(|(at, byte)| *at == 0 || *byte == b'/');
    let prefixes = ends.filter_map(|(at, _)| key.as_bytes().get(..=at)).take(PREFIXES_MAX);
    prefixes
        .map(|prefix| crc32c::crc32c(prefix) as usize)
        .flat_map(|hash| [hash % SLOTS, hash / SLOTS % SLOTS])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_cover_every_prefix_of_an_evicted_key_and_spare_other_folders() {
        let mut evicted = EvictedKeys::default();
        assert_eq!(evicted.newest("a"), None);
        let key = "tenant/a/b/c/d/e";
        evicted.add(key, 9, 5);
        assert!((1..=key.len()).all(|end| evicted.newest(&key[..end]) == Some(9)));
        assert_eq!(["", "x", "tenant/b/"].map(|prefix| evicted.newest(prefix)), [None, Some(5), Some(5)]);
    }

    #[test]
    fn one_busy_folder_hides_none_of_a_thousand_siblings() {
        let mut evicted = EvictedKeys::default();
        evicted.add("t/100/key", 9, 5);
        let hidden = (0..1000).filter(|number| evicted.newest(&format!("t/{number}/")) == Some(9));
        assert_eq!(Vec::from_iter(hidden), [100]);
    }
}
