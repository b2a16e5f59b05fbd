//! The files of a state: what is stored in their rows.
//!
//! The first byte of a key tells what its value is. All changes of a transaction become one new file, so a crash leaves all or none
//! of them. The tree has no log of its own: what it lacks after a crash is in the log of the node.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::{io, str};

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use quorate::rt::nonpoison::Mutex;
use quorate_tables::engine::{self, Layout, Rows, Store, Stored};

use crate::budget::Buffer;
use crate::encoding::invalid;
use crate::lease_format::{self, Owners, damaged};
use crate::leases::Leases;
use crate::machine::TooLarge;
use crate::tokens::Tokens;
use crate::watch::Change;

/// The newest version of what is stored. Version 1 has no leases, and is written while nothing expires. Version 2 has all of them in
/// the row [`LEASES`]; its next transaction replaces that row.
const FORMAT: u64 = 3;

/// The key of a pair follows. The value begins with the revision.
const PAIR: u8 = b'k';
/// In version 2: all leases and keys that expire, as in a snapshot.
const LEASES: &[u8] = b"l";
/// The id of a lease follows, big-endian.
const LEASE: &[u8] = b"l\x00";
/// A key that expires follows.
const EXPIRY: &[u8] = b"l\x01";
/// A key of the Raft metadata follows, which the node stores with the data.
const RAFT_METADATA: u8 = b'n';
/// The [format](FORMAT), the newest revision, the number of keys, and the size of the pairs.
const NUMBERS: &[u8] = b"s";
/// All access tokens, as in a snapshot.
const TOKENS: &[u8] = b"t";

/// What a pair takes in a file beside its key and value, in bytes, at most.
const PAIR_BYTES: u64 = 32;

/// Memory for blocks of the files, in bytes. The system caches further ones.
const CACHE_BYTES: usize = 64 * 1024 * 1024;

/// The open files.
pub(super) struct Tables {
    pub(super) store: Box<dyn Store>,
    /// The leases in the rows; `None` while they are in the one row of version 2. This shares its tree nodes with the newest leases, so
    /// the difference is found in a time that follows its size.
    stored_leases: Mutex<Option<Leases>>,
}

/// The keys and values after a transaction. They stay in the files until this is dropped.
pub(super) struct StoredPairs(Box<dyn Rows>);

/// A row of the files.
pub(super) struct Row(engine::Row);

/// What is known of a state without its pairs.
#[derive(Debug, Clone, Default)]
pub(super) struct StateSummary {
    pub(super) keys: u64,
    /// Size of all keys and values.
    pub(super) bytes: u64,
    pub(super) revision: u64,
    pub(super) leases: Leases,
    pub(super) tokens: Tokens,
}

/// The keys and Raft metadata that changed, each with its newest change.
#[derive(Debug, Clone, Default)]
pub(super) struct RowChanges {
    pub(super) pairs: OrdMap<Arc<str>, Change>,
    pub(super) raft_metadata: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    pub(super) has_new_tokens: bool,
    /// The state after them.
    pub(super) summary: StateSummary,
}

impl Tables {
    /// Opens the files in a folder, or creates them.
    ///
    /// # Errors
    ///
    /// [`InvalidData`](io::ErrorKind::InvalidData) if they are damaged, and errors of the disk.
    pub(super) fn open(path: &Path) -> io::Result<(Self, StateSummary)> {
        let store = engine::open(path, Layout::Single, Buffer::DiskCache.bytes(CACHE_BYTES))?;
        let tables = Self { store, stored_leases: Mutex::default() };
        let (format, summary) = tables.pairs().summary(path)?;
        *tables.stored_leases.lock() = (format != 2).then(|| summary.leases.clone());
        tables.store.set_size(summary.stored_bytes());
        Ok((tables, summary))
    }

    /// The pairs after the last transaction.
    pub(super) fn pairs(&self) -> Arc<StoredPairs> {
        Arc::new(StoredPairs(self.store.rows()))
    }

    pub(super) fn raft_metadata(&self) -> io::Result<Vec<(Vec<u8>, Vec<u8>)>> {
        let pairs = self.pairs();
        let raft_metadata = pairs
            .rows(RAFT_METADATA, &[], None)
            .map(|row| row.map(|row| (row.key().to_vec(), row.0.value.to_vec())));
        raft_metadata.collect()
    }

    /// Stores changes. They are durable afterwards.
    ///
    /// # Errors
    ///
    /// After a lack of space, nothing has changed. All other errors are final.
    pub(super) fn write(&self, changes: &RowChanges) -> io::Result<()> {
        let RowChanges { pairs, raft_metadata, has_new_tokens, summary } = changes;
        let pairs = pairs.iter().map(|(key, Change { revision, value, .. })| {
            (name(PAIR, key.as_bytes()), value.as_ref().map(|value| encode(*revision, value)))
        });
        let mut stored_leases = self.stored_leases.lock();
        let (old_row, before) = (
            stored_leases.is_none().then(|| (LEASES.into(), None)),
            stored_leases.clone().unwrap_or_default(),
        );
        let leases = || old_row.clone().into_iter().chain(lease_rows(&before, &summary.leases));
        let lease_bytes: u64 = leases()
            .map(|(name, value)| (name.len() + value.map_or(0, |value| value.len())) as u64 + PAIR_BYTES)
            .sum();
        let raft_metadata =
            raft_metadata.iter().map(|(key, value)| (name(RAFT_METADATA, key), value.clone()));
        let numbers = (NUMBERS.into(), Some(summary.numbers()));
        let tokens = has_new_tokens.then(|| summary.written_tokens()).transpose()?;
        let tokens = tokens.map(|tokens| (TOKENS.into(), Some(tokens)));
        let mut rows = pairs.chain(leases()).chain(raft_metadata).chain([numbers]).chain(tokens);
        self.store.add(
            &mut rows,
            changes.stored_bytes().saturating_add(lease_bytes),
            summary.stored_bytes(),
        )?;
        *stored_leases = Some(summary.leases.clone());
        Ok(())
    }

    /// Stores all pairs of a new state. `read` passes them to its argument, in order, and returns the revision, the leases and
    /// the tokens.
    pub(super) fn fill(
        &self,
        read: impl FnOnce(&mut dyn FnMut(&str, u64, &[u8]) -> io::Result<()>) -> io::Result<(u64, Leases, Tokens)>,
    ) -> io::Result<StateSummary> {
        let (mut read, mut summary) = (Some(read), StateSummary::default());
        self.store.fill(&mut |put| {
            let (mut keys, mut bytes) = (0_u64, 0_u64);
            let Some(read) = read.take() else { return Err(io::ErrorKind::UnexpectedEof.into()) };
            let (revision, leases, tokens) = read(&mut |key, revision, value| {
                keys = keys.saturating_add(1);
                bytes = bytes.saturating_add(pair_bytes(key, value));
                put(name(PAIR, key.as_bytes()), encode(revision, value))
            })?;
            summary = StateSummary { keys, bytes, revision, leases, tokens };
            lease_rows(&Leases::default(), &summary.leases)
                .try_for_each(|(name, value)| put(name, value.unwrap_or_default()))?;
            put(NUMBERS.into(), summary.numbers())?;
            put(TOKENS.into(), summary.written_tokens()?)?;
            Ok(summary.stored_bytes())
        })?;
        *self.stored_leases.lock() = Some(summary.leases.clone());
        Ok(summary)
    }
}

impl RowChanges {
    /// Their size in a file without the leases, in bytes.
    fn stored_bytes(&self) -> u64 {
        let pairs = self
            .pairs
            .iter()
            .map(|(key, change)| pair_bytes(key, change.value.as_deref().unwrap_or_default()));
        let raft_metadata =
            self.raft_metadata.values().map(|value| value.as_ref().map_or(0, Vec::len) as u64);
        pairs.chain(raft_metadata).map(|bytes| bytes.saturating_add(PAIR_BYTES)).sum()
    }

    /// Adds changes that came later.
    pub(super) fn append(&mut self, later: Self) {
        self.pairs.extend(later.pairs);
        self.raft_metadata.extend(later.raft_metadata);
        self.has_new_tokens |= later.has_new_tokens;
        self.summary = later.summary;
    }
}

impl StoredPairs {
    /// Passes the revision and the value of a key to `look`, if the key exists.
    pub(super) fn look<T>(&self, key: &str, look: impl FnOnce(Option<(u64, &[u8])>) -> T) -> io::Result<T> {
        let stored = self.0.get(&name(PAIR, key.as_bytes()))?;
        Ok(look(stored.as_deref().map(decode).transpose()?))
    }

    /// As [`look`](Self::look) for a key that exists, but a value of more than `bytes_max` is not loaded.
    pub(super) fn look_within<T>(
        &self,
        key: &str,
        bytes_max: usize,
        look: impl FnOnce((u64, &[u8])) -> T,
    ) -> io::Result<Option<Result<T, TooLarge>>> {
        match self.0.get_within(&name(PAIR, key.as_bytes()), bytes_max.saturating_add(size_of::<u64>()))? {
            Some(Ok(stored)) => Ok(Some(Ok(look(decode(&stored)?)))),
            Some(Err(engine::TooLarge)) => Ok(Some(Err(TooLarge))),
            None => Ok(None),
        }
    }

    /// All pairs from this key on, in order.
    pub(super) fn from(&self, first: &str) -> impl Iterator<Item = io::Result<Row>> {
        self.between(first, None)
    }

    /// The pairs from `first` on and before `end`, in order. Reads no value beyond them.
    pub(super) fn between(
        &self,
        first: &str,
        end: Option<&[u8]>,
    ) -> impl Iterator<Item = io::Result<Row>> + use<> {
        self.rows(PAIR, first.as_bytes(), end)
    }

    /// The rows of this kind, from `first` on and before `end`.
    fn rows(
        &self,
        kind: u8,
        first: &[u8],
        end: Option<&[u8]>,
    ) -> impl Iterator<Item = io::Result<Row>> + use<> {
        let end = end.map_or_else(|| vec![kind.saturating_add(1)], |end| name(kind, end.max(first)));
        self.0.range(name(kind, first)..end).map(|row| row.map(Row))
    }

    /// The format of the rows, and what they hold beside pairs and Raft metadata.
    fn summary(&self, path: &Path) -> io::Result<(u64, StateSummary)> {
        let Some(numbers) = self.0.get(NUMBERS)? else { return Ok((FORMAT, StateSummary::default())) };
        let mut numbers = numbers.as_chunks().0.iter().map(|number| u64::from_le_bytes(*number));
        let mut next = || numbers.next().ok_or_else(|| invalid("the numbers of the state are incomplete"));
        let format = next()?;
        if !(1..=FORMAT).contains(&format) {
            let error = format!(
                "{} has format {format}, this program reads up to {FORMAT}; run the version that wrote it, or a newer one",
                path.display()
            );
            return Err(io::Error::new(io::ErrorKind::Unsupported, error));
        }
        let (revision, keys, bytes) = (next()?, next()?, next()?);
        let tokens = self.0.get(TOKENS)?.map(|tokens| Tokens::read(&mut &*tokens)).transpose()?;
        let leases = match format {
            1 => Leases::default(),
            2 => lease_format::read_all(
                &mut &*self.0.get(LEASES)?.ok_or_else(|| damaged(()))?,
                Owners::Without,
            )?,
            _ => self.leases()?,
        };
        Ok((format, StateSummary { keys, bytes, revision, leases, tokens: tokens.unwrap_or_default() }))
    }

    fn leases(&self) -> io::Result<Leases> {
        let mut leases = Leases::default();
        for row in self.0.range(LEASE.to_vec()..b"m".to_vec()) {
            let engine::Row { key: name, value } = row?;
            let added = if let Some(id) = name.strip_prefix(LEASE) {
                let id = id.try_into().map(u64::from_be_bytes).map_err(damaged)?;
                leases.add_lease(id, lease_format::read_lease(&mut &*value, Owners::With)?)
            } else {
                let key = name.strip_prefix(EXPIRY).and_then(|key| str::from_utf8(key).ok());
                leases.add_key(
                    key.ok_or_else(|| damaged(()))?,
                    lease_format::read_expiry(&mut &*value, Owners::With)?,
                )
            };
            added.map_err(damaged)?;
        }
        Ok(leases)
    }
}

impl Row {
    /// The key of a pair or of the Raft metadata.
    pub(super) fn key(&self) -> &[u8] {
        self.0.key.get(1..).unwrap_or_default()
    }

    /// The key, the revision and the value of a pair.
    pub(super) fn pair(&self) -> io::Result<(&str, u64, &[u8])> {
        let key = str::from_utf8(self.key()).map_err(|error| invalid(error.to_string()))?;
        let (revision, value) = decode(&self.0.value)?;
        Ok((key, revision, value))
    }
}

impl StateSummary {
    fn numbers(&self) -> Vec<u8> {
        let format = if self.leases.is_empty() { 1 } else { FORMAT };
        [format, self.revision, self.keys, self.bytes].map(u64::to_le_bytes).concat()
    }

    fn written_tokens(&self) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        self.tokens.write(&mut bytes)?;
        Ok(bytes)
    }

    /// Size of the pairs and the leases in files without outdated data.
    fn stored_bytes(&self) -> u64 {
        let pairs = self.bytes.saturating_add(self.keys.saturating_mul(PAIR_BYTES));
        let (leases, _) = self.leases.usage();
        pairs.saturating_add(leases.count as u64 * 2 * PAIR_BYTES + leases.bytes as u64)
    }
}

/// The rows that differ between two states of the leases, in order.
fn lease_rows<'a>(before: &'a Leases, after: &'a Leases) -> impl Iterator<Item = Stored> {
    fn changed<'a, K, V>(item: DiffItem<'a, 'a, K, V>) -> (&'a K, Option<&'a V>) {
        match item {
            DiffItem::Add(key, value) | DiffItem::Update { new: (key, value), .. } => (key, Some(value)),
            DiffItem::Remove(key, _) => (key, None),
        }
    }
    let ((leases_before, keys_before), (leases, keys)) = (before.parts(), after.parts());
    let leases = leases_before.diff(leases).map(changed).map(|(id, lease)| {
        (
            [LEASE, &id.to_be_bytes()].concat(),
            lease.map(|lease| lease_format::encode_lease(lease, Owners::With)),
        )
    });
    leases.chain(keys_before.diff(keys).map(changed).map(|(key, expiring)| {
        (
            [EXPIRY, key.as_bytes()].concat(),
            expiring.map(|expiring| lease_format::encode_expiry(expiring, Owners::With)),
        )
    }))
}

/// What a pair counts in [`StateSummary::bytes`].
pub(super) fn pair_bytes(key: &str, value: &[u8]) -> u64 {
    key.len().saturating_add(value.len()) as u64
}

fn name(kind: u8, name: &[u8]) -> Vec<u8> {
    [&[kind], name].concat()
}

fn encode(revision: u64, value: &[u8]) -> Vec<u8> {
    [&revision.to_le_bytes(), value].concat()
}

/// Returns the revision and the value that [`encode`] has written.
fn decode(stored: &[u8]) -> io::Result<(u64, &[u8])> {
    let (revision, value) =
        stored.split_first_chunk().ok_or_else(|| invalid("a stored value is too short"))?;
    Ok((u64::from_le_bytes(*revision), value))
}

#[cfg(test)]
mod tests {
    use quorate_node::Time;

    use super::*;
    use crate::machine::Expiry;
    use crate::tokens::TokenId;

    fn at(now: Time) -> crate::leases::LeaseClock {
        crate::leases::LeaseClock { now, has_margin: false }
    }

    /// If this fails, raise [`FORMAT`], and read both.
    #[test]
    fn rows_are_stored_as_before() {
        let summary = StateSummary { keys: 2, bytes: 3, revision: 258, ..StateSummary::default() };
        let numbers = [[1, 0], [2, 1], [2, 0], [3, 0]].map(|[low, high]| [low, high, 0, 0, 0, 0, 0, 0]);
        assert_eq!(summary.numbers(), numbers.concat());
        let stored = encode(258, b"value");
        assert_eq!(stored, *b"\x02\x01\0\0\0\0\0\0value");
        assert_eq!(decode(&stored).unwrap(), (258, &b"value"[..]));
        assert!(decode(b"short").is_err());
        assert_eq!((name(PAIR, b"key"), name(RAFT_METADATA, b"key")), (b"kkey".to_vec(), b"nkey".to_vec()));
        assert_eq!([LEASES, NUMBERS, TOKENS], [b"l", b"s", b"t"]);
        let mut summary = summary;
        let (before, now) = (summary.leases.clone(), Default::default());
        summary.leases.grant(1, 2, "a", Some(TokenId(7)), at(now)).unwrap();
        summary.leases.attach("ab", Expiry::Lease(1), None, at(now)).unwrap();
        assert_eq!(summary.numbers()[0], 3, "an older version would make the keys permanent");
        let rows: [(&[u8], &[u8]); 2] = [
            (
                b"l\0\0\0\0\0\0\0\0\x01",
                b"\x02\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x01\0\0\0a\x01\x07\0\0\0\0\0\0\0",
            ),
            (b"l\x01ab", b"\x01\x01\0\0\0\0\0\0\0\0"),
        ];
        let expected = rows.map(|(name, value)| (name.to_vec(), Some(value.to_vec())));
        assert_eq!(lease_rows(&before, &summary.leases).collect::<Vec<_>>(), expected);
    }

    #[test]
    fn a_change_of_one_lease_writes_one_row() {
        let (mut before, now) = (Leases::default(), Time::default());
        (0..5000).for_each(|id| before.grant(id, 9, "", None, at(now)).unwrap());
        let mut after = before.clone();
        after.renew(77, at(Time::from_millis(1))).unwrap();
        after.revoke(4000);
        let rows: Vec<_> = lease_rows(&before, &after).map(|(_, value)| value.is_some()).collect();
        assert_eq!(rows, [true, false]);
    }

    #[test]
    fn the_one_row_of_version_2_is_replaced_by_the_next_transaction() {
        let (dir, mut leases) = (tempfile::tempdir().unwrap(), Leases::default());
        leases.grant(1, 2, "", None, at(Time::default())).unwrap();
        leases.attach("a", Expiry::Lease(1), None, at(Time::default())).unwrap();
        let mut row = Vec::new();
        lease_format::write_all(&mut row, &leases, Owners::Without).unwrap();
        let rows = [(LEASES, row), (NUMBERS, [2, 0, 0, 0].map(u64::to_le_bytes).concat())];
        let mut rows = rows.into_iter().map(|(name, value)| (name.to_vec(), Some(value)));
        Tables::open(dir.path()).unwrap().0.store.add(&mut rows, 99, 99).unwrap();
        for _ in 0..2 {
            let (tables, summary) = Tables::open(dir.path()).unwrap();
            assert_eq!(summary.leases.parts(), leases.parts());
            tables.write(&RowChanges { summary, ..RowChanges::default() }).unwrap();
            assert!(tables.store.rows().get(LEASES).unwrap().is_none());
        }
    }

    #[test]
    fn a_state_of_a_newer_version_is_refused_and_not_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let (tables, _) = Tables::open(dir.path()).unwrap();
        let numbers = (NUMBERS.to_vec(), Some((FORMAT + 1).to_le_bytes().repeat(4)));
        tables.store.add(&mut [numbers].into_iter(), 99, 99).unwrap();
        drop(tables);
        let error = Tables::open(dir.path()).map(|_| ()).unwrap_err();
        assert!(error.to_string().contains("has format 4, this program reads up to 3"), "{error}");
        assert_ne!(error.kind(), io::ErrorKind::InvalidData, "the node would fetch another state");
    }
}
