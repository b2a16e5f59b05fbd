//! An ordered map whose copies share their memory. A change copies only the chunks that it touches and another copy still has.

use std::sync::Arc;

/// Maximum number of entries in a chunk: about the square root of `KEYS_MAX`, which limits the maps in `idempotency.rs`.
const CHUNK_MAX: usize = 512;

/// Sorted entries, in chunks that are not empty.
#[derive(Clone)]
pub(crate) struct SharedMap<K, V>(Vec<Arc<Vec<(K, V)>>>);

impl<K, V> Default for SharedMap<K, V> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<K: Ord + Clone, V: Clone> SharedMap<K, V> {
    pub(crate) fn get(&self, key: &K) -> Option<&V> {
        self.iter_from(key).next().filter(|(found, _)| found == key).map(|(_, value)| value)
    }

    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = &(K, V)> {
        self.0.iter().flat_map(|chunk| chunk.iter())
    }

    /// The entries from this key on, inclusive.
    pub(crate) fn iter_from(&self, key: &K) -> impl Iterator<Item = &(K, V)> + use<'_, K, V> {
        let (number, Ok(offset) | Err(offset)) = self.find(key);
        self.0.iter().skip(number).flat_map(|chunk| chunk.iter()).skip(offset)
    }

    /// Adds an entry, unless its key is there already.
    pub(crate) fn insert(&mut self, key: K, value: V) {
        let (number, Err(offset)) = self.find(&key) else { return };
        let Some(chunk) = self.0.get_mut(number).map(Arc::make_mut) else {
            return self.0.push(Arc::new(vec![(key, value)]));
        };
        // A copied chunk has no spare capacity, so `insert` alone would double its memory.
        chunk.reserve_exact(1);
        chunk.insert(offset, (key, value));
        if chunk.len() > CHUNK_MAX {
            let upper = chunk.split_off(CHUNK_MAX / 2);
            chunk.shrink_to_fit();
            self.0.insert(number.saturating_add(1), Arc::new(upper));
        }
    }

    pub(crate) fn remove(&mut self, key: &K) -> Option<V> {
        let (number, Ok(offset)) = self.find(key) else { return None };
        let chunk = Arc::make_mut(self.0.get_mut(number)?);
        let (_, value) = chunk.remove(offset);
        // Many tiny chunks would make each copy of the map slow.
        if chunk.len() < CHUNK_MAX / 16 {
            let rest = Arc::unwrap_or_clone(self.0.remove(number));
            rest.into_iter().for_each(|(key, value)| self.insert(key, value));
        }
        Some(value)
    }

    /// The chunk to which a key belongs, and the result of a binary search in it.
    fn find(&self, key: &K) -> (usize, Result<usize, usize>) {
        let after = self.0.partition_point(|chunk| chunk.first().is_some_and(|(first, _)| first <= key));
        let number = after.saturating_sub(1);
        (
            number,
            self.0.get(number).map_or(Err(0), |chunk| chunk.binary_search_by(|(other, _)| other.cmp(key))),
        )
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn it_agrees_with_an_ordinary_map_and_a_copy_does_not_change() {
        let (mut map, mut model, mut copies) = (SharedMap::default(), BTreeMap::new(), Vec::new());
        for step in 0..6000_u64 {
            let key = step * 1237 % 3000;
            if step < 3000 {
                map.insert(key, step);
                model.insert(key, step);
            } else {
                assert_eq!(map.remove(&key), model.remove(&key));
            }
            let probe = step * 7 % 3001;
            assert_eq!(map.get(&probe), model.get(&probe));
            assert_eq!(
                map.iter_from(&probe).next().map(|(key, value)| (key, value)),
                model.range(probe..).next()
            );
            copies.extend((step % 500 == 0).then(|| (map.clone(), model.clone())));
        }
        assert!(map.0.is_empty() && copies.into_iter().all(|(map, model)| map.iter().copied().eq(model)));
    }
}
