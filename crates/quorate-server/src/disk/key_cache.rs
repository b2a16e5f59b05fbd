//! The revisions and sizes of keys, in little memory.
//!
//! Each write needs them, and finding them in the files takes nearly as much processor time as all the rest. Here, a key takes 16 bytes.
//! Two hashes with random seeds stand for it: one chooses a group of keys, one its place there. With a million absent keys a second, one
//! would be taken for another key every 4,000 years.

use std::hash::{BuildHasher as _, Hasher as _, RandomState};

use crate::budget::Buffer;
use crate::disk::write_buffer::ExistingKey;

/// Number of groups, and maximum number of keys in one. All of them take 256 MiB.
const GROUPS: usize = 128 * 1024;
const GROUP_MAX: usize = 128;

/// Number of keys by which a group grows. More would leave memory unused.
const GROWTH: usize = 16;

/// Number of bits for the size of a pair. The other bits of its number are for the place in [`KeyCache::eras`].
const SIZE_BITS: u32 = 21;
const ERAS_MAX: usize = 1 << (u32::BITS - SIZE_BITS);

/// What is known of keys.
pub(super) struct KeyCache {
    places: Places,
    /// In each, the key that was changed last is the last one.
    groups: Box<[Vec<CachedKey>]>,
    /// The upper halves of the revisions. There are few: one for each restored cluster, and for each 4 billion writes.
    eras: Vec<u32>,
    /// Whether all keys were added.
    has_all: bool,
    /// Whether some of them had to be removed.
    has_lost: bool,
}

/// Finds the places of keys.
#[derive(Debug, Clone, Copy)]
pub(super) struct Places {
    /// Secret, so that clients cannot choose two keys with the same place.
    pub(super) seeds: [u64; 2],
    pub(super) groups: u32,
}

/// The group of a key, and its hash there. They are kept instead of the key.
#[derive(Debug, Clone, Copy)]
pub(super) struct KeyHash {
    pub(super) group: u32,
    pub(super) hash: u64,
}

#[derive(Clone, Copy)]
struct CachedKey {
    hash: u64,
    /// The lower half of the revision.
    revision: u32,
    /// The place of its upper half, and the size. 0 if the key does not exist: no pair is empty.
    era_and_size: u32,
}

impl Default for KeyCache {
    fn default() -> Self {
        Self::new(Self::groups())
    }
}

impl KeyCache {
    /// Maximum number of keys.
    pub(super) const KEYS_MAX: u64 = (GROUPS * GROUP_MAX) as u64;

    /// The number of groups for which the process has memory.
    pub(super) fn groups() -> u32 {
        Buffer::DiskKeys.items(GROUPS, GROUP_MAX * size_of::<CachedKey>()) as u32
    }

    /// Knows no keys yet. They will be in this number of groups.
    pub(super) fn new(groups: u32) -> Self {
        Self::of(Places { seeds: [0, 1].map(|number| RandomState::new().hash_one(number)), groups })
    }

    /// Knows no keys yet. They will have these places.
    pub(super) fn of(places: Places) -> Self {
        let groups = vec![Vec::new(); places.groups as usize].into();
        Self { places, groups, eras: Vec::new(), has_all: false, has_lost: false }
    }

    pub(super) fn places(&self) -> Places {
        self.places
    }

    /// Returns what there is of a key, if that is known.
    pub(super) fn get(&self, key: &str) -> Option<Option<ExistingKey>> {
        let KeyHash { group, hash } = self.places.of(key);
        match self.groups.get(group as usize)?.iter().rfind(|entry| entry.hash == hash) {
            Some(entry) => self.found(entry),
            None => self.is_complete().then_some(None),
        }
    }

    /// What there is of the keys in a group. The key that was changed last is the last one.
    pub(super) fn group(&self, group: u32) -> impl Iterator<Item = (KeyHash, Option<ExistingKey>)> {
        let entries = self.groups.get(group as usize).into_iter().flatten();
        entries.filter_map(move |entry| Some((KeyHash { group, hash: entry.hash }, self.found(entry)?)))
    }

    fn found(&self, CachedKey { revision, era_and_size, .. }: &CachedKey) -> Option<Option<ExistingKey>> {
        if *era_and_size == 0 {
            return Some(None);
        }
        let era = self.eras.get((era_and_size >> SIZE_BITS) as usize)?;
        let revision = u64::from(*era) << u32::BITS | u64::from(*revision);
        Some(Some(ExistingKey { revision, size: u64::from(era_and_size & ((1 << SIZE_BITS) - 1)) }))
    }

    /// Sets what there is of a key. In a full group, the key that was changed first is removed.
    pub(super) fn set(&mut self, key: &str, found: Option<ExistingKey>) {
        self.set_at(self.places.of(key), found);
    }

    /// As [`set`](Self::set), for the key with this place.
    pub(super) fn set_at(&mut self, KeyHash { group, hash }: KeyHash, found: Option<ExistingKey>) {
        let (is_complete, entry) = (self.is_complete(), self.entry(hash, found));
        let Some(group) = self.groups.get_mut(group as usize) else { return };
        if let Some(place) = group.iter().rposition(|entry| entry.hash == hash) {
            group.remove(place);
        }
        if found.is_none() && is_complete {
            return;
        }
        let Some(entry) = entry else {
            self.has_lost = true;
            return;
        };
        if group.len() == GROUP_MAX {
            group.remove(0);
            self.has_lost = true;
        }
        if group.len() == group.capacity() {
            group.reserve_exact(GROWTH);
        }
        group.push(entry);
    }

    /// The entry for what there is of a key; `None` if that does not fit into one.
    fn entry(&mut self, hash: u64, found: Option<ExistingKey>) -> Option<CachedKey> {
        let Some(ExistingKey { revision, size }) = found else {
            return Some(CachedKey { hash, revision: 0, era_and_size: 0 });
        };
        let size = u32::try_from(size).ok().filter(|size| (1..1 << SIZE_BITS).contains(size))?;
        let era = (revision >> u32::BITS) as u32;
        let place = self.eras.iter().rposition(|known| *known == era).or_else(|| {
            (self.eras.len() < ERAS_MAX).then(|| {
                self.eras.push(era);
                self.eras.len() - 1
            })
        })?;
        Some(CachedKey { hash, revision: revision as u32, era_and_size: (place as u32) << SIZE_BITS | size })
    }

    /// Records that all keys were added, so others do not exist.
    pub(super) fn set_all(&mut self) {
        self.has_all = true;
    }

    /// Whether there was not enough space for all keys.
    pub(super) fn has_lost(&self) -> bool {
        self.has_lost
    }

    /// Records that keys were loaded from a file, which may lack some. No change is newer than the tree then, so none is lost.
    pub(super) fn loaded(&mut self, has_all: bool) {
        (self.has_all, self.has_lost) = (has_all && !self.has_lost, false);
    }

    /// Whether this many keys are likely to fit. The first groups are full when the average one has two thirds.
    pub(super) fn has_capacity_for(&self, keys: u64) -> bool {
        keys <= (self.groups.len() * GROUP_MAX * 2 / 3) as u64
    }

    /// Whether keys that are not known do not exist.
    pub(super) fn is_complete(&self) -> bool {
        self.has_all && !self.has_lost
    }
}

impl Places {
    pub(super) fn of(&self, key: &str) -> KeyHash {
        #[expect(deprecated, reason = "places are stored, and the algorithm of its successor may change")]
        let mut hasher = std::hash::SipHasher::new_with_keys(self.seeds[0], self.seeds[1]);
        hasher.write(key.as_bytes());
        let hash = hasher.finish();
        // No key has this byte.
        hasher.write(&[0xff]);
        KeyHash { group: (hasher.finish() % u64::from(self.groups)) as u32, hash }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(known: &KeyCache, key: u64) -> Option<Option<(u64, u64)>> {
        let found = known.get(&key.to_string())?;
        Some(found.map(|found| (found.revision, found.size)))
    }

    fn set(known: &mut KeyCache, key: u64, found: Option<(u64, u64)>) {
        known.set(&key.to_string(), found.map(|(revision, size)| ExistingKey { revision, size }));
    }

    #[test]
    fn a_key_that_is_not_known_exists_or_not_until_all_are_known() {
        let mut known = KeyCache::default();
        let newest = (u64::MAX, (1 << 21) - 1);
        set(&mut known, 1, Some((7, 3)));
        set(&mut known, 1, Some(newest));
        set(&mut known, 2, None);
        assert_eq!([1, 2, 3].map(|key| found(&known, key)), [Some(Some(newest)), Some(None), None]);
        known.set_all();
        assert_eq!(found(&known, 3), Some(None));
        set(&mut known, 1, None);
        assert_eq!(found(&known, 1), Some(None));
        set(&mut known, 3, Some((8, 3)));
        set(&mut known, 3, Some((9, 1 << 21)));
        assert_eq!(found(&known, 3), None);
    }

    /// The hash is a test vector of SipHash-2-4. If this fails, raise the format of the file `revisions`.
    #[test]
    fn places_are_as_before() {
        let places = Places { seeds: [0x0706_0504_0302_0100, 0x0f0e_0d0c_0b0a_0908], groups: 1000 };
        let KeyHash { group, hash } = places.of("\0");
        assert_eq!((group, hash), (246, 0x74f8_39c5_93dc_67fd));
    }

    /// Each restored cluster begins up to 2^44 revisions after the one before.
    #[test]
    fn revisions_of_restored_clusters_are_known() {
        let mut known = KeyCache::default();
        let (eras, revision) = (ERAS_MAX as u64, |key: u64| (key << 44) + key + 1);
        (0..eras).for_each(|key| set(&mut known, key, Some((revision(key), 5))));
        assert!((0..eras).all(|key| found(&known, key) == Some(Some((revision(key), 5)))));
        assert!(!known.has_lost() && size_of::<CachedKey>() == 16);
        set(&mut known, 0, Some((revision(eras), 5)));
        assert!(known.has_lost() && found(&known, 0).is_none());
    }

    #[test]
    fn the_keys_that_were_changed_last_stay() {
        let mut known = KeyCache::new(1);
        known.set_all();
        let most = GROUP_MAX as u64;
        (0..most).for_each(|key| set(&mut known, key, Some((key + 1, 5))));
        set(&mut known, 0, Some((most + 1, 5)));
        assert!(!known.has_lost());
        (0..9).for_each(|key| set(&mut known, most + key, Some((1, 5))));
        assert!(known.has_lost());
        assert_eq!(found(&known, 0), Some(Some((most + 1, 5))));
        assert!((1..10).all(|key| found(&known, key).is_none()));
        assert!((10..most + 9).all(|key| found(&known, key).is_some()));
    }
}
