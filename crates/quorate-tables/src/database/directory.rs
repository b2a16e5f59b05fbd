//! The stored format: the names of rows, and the list of slots.
//!
//! A slot gets a *number* with its first commit, and no number is used twice. The name of a row is that number in 8 bytes, big-endian,
//! and its *key*: one byte for the [`Section`](super::Section), and the caller's name.
//!
//! The *directory* is one row, which each write replaces. Rows whose number it does not list are garbage. So destroying a slot writes no
//! tombstones, and a new slot never lies among old rows, which may be damaged.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use quorate_node::fleet::Slot;
use quorate_rt::nonpoison::Mutex;
use serde::{Deserialize, Serialize};

use crate::engine::{Garbage, Layers, Names, invalid};

/// The version of all that this file describes. It is the first byte of the directory.
const FORMAT: u8 = 1;

/// The name of the directory in each version. It comes before all other names.
pub(super) const NAME: &[u8] = &[0];

/// Size of the number before a key, in bytes.
pub(super) const NUMBER_BYTES: usize = size_of::<u64>();

/// What an intact slot takes in the directory, in bytes, about.
pub(super) const RECORD_BYTES: usize = 32;

const LOST: &str = "the state is damaged: a block of its rows is lost";
pub(super) const UNREADABLE: &str = "the state is damaged: the disk cannot read a block of its rows";

/// The list of slots.
#[derive(Clone, Default)]
pub(super) struct Directory {
    pub(super) next_number: u64,
    /// By their numbers.
    pub(super) records: BTreeMap<u64, SlotRecord>,
}

/// What is known of a slot without its rows.
#[derive(Clone)]
pub(super) struct SlotRecord {
    pub(super) slot: Slot,
    pub(super) number: u64,
    pub(super) sizes: Sizes,
    pub(super) health: Arc<Health>,
}

/// Sizes of a slot, in bytes.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct Sizes {
    /// The names and values of the data and its indexes.
    pub(super) data: u64,
    /// All rows, in files without outdated data and without the index.
    pub(super) stored: u64,
}

/// The damage of a slot. Its views share this, also the older ones: they read the same blocks.
#[derive(Default)]
pub(super) struct Health {
    damage: OnceLock<String>,
    /// A span around all names that were in [replaced blocks](crate::engine::Store::mend).
    lost: Mutex<Option<Names>>,
}

/// After the format, the directory has the next number and a list of these, in postcard.
#[derive(Serialize, Deserialize)]
struct StoredRecord {
    slot: Slot,
    number: u64,
    sizes: Sizes,
    lost: Option<Names>,
}

impl Directory {
    pub(super) fn read(layers: &dyn Layers, folder: &Path) -> io::Result<Self> {
        let Some(row) = layers.value(NAME)? else { return Ok(Self::default()) };
        let damaged = || invalid("the state is damaged: the list of slots cannot be read");
        let (format, body) = row.split_first().ok_or_else(damaged)?;
        if *format != FORMAT {
            let cause = format!(
                "{} has format {format}, this program reads up to {FORMAT}; run the version that wrote it, or a newer one",
                folder.display()
            );
            return Err(io::Error::new(io::ErrorKind::Unsupported, cause));
        }

        let (next_number, stored): (u64, Vec<StoredRecord>) =
            postcard::from_bytes(body).map_err(|_| damaged())?;
        let mut records = BTreeMap::new();
        for StoredRecord { slot, number, sizes, lost } in stored {
            let record = SlotRecord { slot, number, sizes, health: Arc::default() };
            lost.iter().for_each(|lost| record.give_up(lost));
            records.insert(number, record);
        }
        Ok(Self { next_number, records })
    }

    pub(super) fn encode(&self) -> io::Result<Vec<u8>> {
        let stored = self.records.values().map(|record| StoredRecord {
            slot: record.slot,
            number: record.number,
            sizes: record.sizes,
            lost: record.health.lost.lock().clone(),
        });
        postcard::to_stdvec(&(FORMAT, self.next_number, Vec::from_iter(stored))).map_err(io::Error::other)
    }

    /// Size of all slots in files without outdated data, in bytes.
    pub(super) fn stored_bytes(&self) -> u64 {
        let sizes = self.records.values().map(|record| record.sizes.stored);
        sizes.fold((self.records.len() * RECORD_BYTES) as u64, u64::saturating_add)
    }

    /// By how many bytes slots have shrunk in a later directory.
    pub(super) fn freed_in(&self, later: &Self) -> u64 {
        let freed = self.records.values().map(|record| {
            let left = later.records.get(&record.number).map_or(0, |later| later.sizes.stored);
            record.sizes.stored.saturating_sub(left)
        });
        freed.fold(0, u64::saturating_add)
    }

    /// The names of all destroyed slots.
    pub(super) fn garbage(&self) -> Garbage {
        let mut spans = Vec::new();
        let mut first = 0;
        for number in self.records.keys().copied().chain([self.next_number]) {
            if first < number {
                spans.push(name(first, &[])..name(number, &[]));
            }
            first = number.saturating_add(1);
        }
        Garbage(spans.into())
    }
}

impl SlotRecord {
    /// The span of all its names.
    pub(super) fn names(&self) -> Names {
        name(self.number, &[])..name(self.number.saturating_add(1), &[])
    }

    pub(super) fn overlaps(&self, names: &Names) -> bool {
        !intersection(self.names(), names.clone()).is_empty()
    }

    /// Lets all reads of these names fail, if any belong to this slot.
    pub(super) fn give_up(&self, names: &Names) {
        let mut names = intersection(self.names(), names.clone());
        if names.is_empty() {
            return;
        }
        let mut lost = self.health.lost.lock();
        if let Some(earlier) = lost.take() {
            names = names.start.min(earlier.start)..names.end.max(earlier.end);
        }
        *lost = Some(names);
        self.health.set_damage(LOST.to_owned());
    }
}

impl Health {
    pub(super) fn damage(&self) -> Option<String> {
        self.damage.get().cloned()
    }

    /// The first cause stays.
    pub(super) fn set_damage(&self, cause: String) {
        self.damage.get_or_init(|| cause);
    }

    /// Fails if the files cannot be trusted for these names. Call it after the read: a block may be replaced at any time.
    pub(super) fn check(&self, names: impl FnOnce() -> Names) -> io::Result<()> {
        if self.damage.get().is_none() {
            return Ok(());
        }
        let lost = self.lost.lock().clone().unwrap_or_default();
        if intersection(lost, names()).is_empty() { Ok(()) } else { Err(invalid(LOST)) }
    }
}

/// The name of a row in the files.
pub(super) fn name(number: u64, key: &[u8]) -> Vec<u8> {
    [&number.to_be_bytes(), key].concat()
}

fn intersection(one: Names, other: Names) -> Names {
    one.start.max(other.start)..one.end.min(other.end)
}
