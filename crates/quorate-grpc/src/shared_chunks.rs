//! Finds the parts of a snapshot that its receiver has already, so that only the others are sent.
//!
//! The receiver splits [what it has](crate::seed), and sends the hash of each chunk. The sender splits its snapshot in
//! the same way, and names the chunks that both have. The content decides where to split (FastCDC). So after data
//! that was added or removed, both split at the same places again.
//!
//! Clients choose the content, so they could look for two chunks with the same hash. Therefore each transfer has another random key.

use std::collections::HashMap;
use std::io;

use bytes::{Bytes, BytesMut};
use fastcdc::v2020::FastCDC;
use siphasher::sip128::SipHasher13;

use crate::error::TransportError;
use crate::snapshot::SnapshotSource;
use crate::snapshot_send::piece;
use crate::wire;

/// Limits of the mean size of chunks, in bytes. Small ones find more of what is the same.
const MEAN_MIN: usize = 4 * 1024;
const MEAN_MAX: usize = 256 * 1024;

/// The smallest and the largest chunk, as a part and as a multiple of the mean.
const SPREAD: usize = 4;

/// Number of chunks from which on they are larger instead of more. The receiver keeps 32 bytes for each, and the sender 48.
const CHUNKS_USUAL: u64 = 256 * 1024;

/// Maximum number of chunks. What comes later in a very large state is not compared.
const CHUNKS_MAX: usize = 1024 * 1024;

/// Number of hashes in a message.
const HASHES: usize = 4096;

/// Size of shared data from which on it goes into another message, in bytes.
const SHARED_BYTES: usize = 1024 * 1024;

/// Splits a snapshot into chunks.
struct Splitter {
    mean: usize,
    /// Data that was read, and belongs to the next chunks.
    read: BytesMut,
    /// The end of `read` in the snapshot.
    end: u64,
}

impl Splitter {
    /// Begins at `offset`. Such a splitter soon finds the same places as one that began elsewhere.
    fn new(mean: usize, offset: u64) -> Self {
        Self { mean: mean.clamp(MEAN_MIN, MEAN_MAX), read: BytesMut::new(), end: offset }
    }

    /// The next chunk, or `None` at the end.
    fn next(&mut self, source: &mut impl SnapshotSource) -> io::Result<Option<Bytes>> {
        let max = self.mean.saturating_mul(SPREAD);
        let left = source.length().saturating_sub(self.end);
        let (old, more) = (self.read.len(), to_usize(left).min(max.saturating_sub(self.read.len())));
        self.read.resize(old.saturating_add(more), 0);
        source.read_at(self.end, self.read.get_mut(old..).unwrap_or_default())?;
        self.end = self.end.saturating_add(more as u64);
        let chunk = FastCDC::new(&self.read, self.mean / SPREAD, self.mean, max).next();
        Ok(chunk.map(|chunk| self.read.split_to(chunk.length).freeze()))
    }
}

/// What a receiver has, split into chunks. They are numbered through all parts.
pub(crate) struct Own<S> {
    key: [u8; 16],
    mean: usize,
    /// Its state, as a snapshot.
    state: Option<Split<S>>,
    /// The data of unfinished transfers.
    unfinished: Vec<Split<S>>,
}

struct Split<S> {
    source: S,
    /// The hash of each chunk, and where it ends.
    chunks: Vec<(u128, u64)>,
}

impl<S: SnapshotSource> Own<S> {
    /// Nothing yet, to be compared with a snapshot of `length` bytes.
    pub(crate) fn new(length: u64) -> Self {
        let mean = to_usize(length.div_ceil(CHUNKS_USUAL)).clamp(MEAN_MIN, MEAN_MAX);
        Self { key: crate::backoff::random_id().to_le_bytes(), mean, state: None, unfinished: Vec::new() }
    }

    /// As [`new`](Self::new), with the state of the receiver. Reads all of it. Blocks.
    pub(crate) fn of(state: S, length: u64) -> io::Result<Self> {
        let own = Self::new(length.max(state.length()));
        Ok(Self { state: Some(own.split(state)?), ..own })
    }

    /// Adds the data of an unfinished transfer. Reads all of it. Blocks.
    pub(crate) fn add(&mut self, unfinished: S) -> io::Result<()> {
        self.unfinished.push(self.split(unfinished)?);
        keep_longest_and_last(&mut self.unfinished, |split| split.source.length());
        Ok(())
    }

    fn split(&self, mut source: S) -> io::Result<Split<S>> {
        let (mut splitter, mut chunks, mut end) = (Splitter::new(self.mean, 0), Vec::new(), 0_u64);
        while chunks.len() < CHUNKS_MAX
            && let Some(chunk) = splitter.next(&mut source)?
        {
            end = end.saturating_add(chunk.len() as u64);
            chunks.push((hash(&self.key, &chunk), end));
        }
        Ok(Split { source, chunks })
    }

    /// The messages that tell the sender about the chunks.
    pub(crate) fn messages(&self) -> Vec<wire::OwnChunks> {
        let chunks = self.state.iter().chain(&self.unfinished).flat_map(|split| &split.chunks);
        let hashes: Vec<u128> = chunks.take(CHUNKS_MAX).map(|(hash, _)| *hash).collect();
        let message = |hashes: &[u128]| wire::OwnChunks {
            key: Bytes::copy_from_slice(&self.key),
            mean: self.mean as u64,
            hashes: hashes.iter().flat_map(|hash| hash.to_le_bytes()).collect(),
        };
        hashes.chunks(HASHES).map(message).collect()
    }

    /// Reads the data that the sender names. Blocks.
    ///
    /// # Errors
    ///
    /// If there are no such chunks, or the data has changed since it was split.
    pub(crate) fn read(&mut self, shared: &wire::SharedChunks) -> io::Result<Bytes> {
        let unknown = || invalid("the sender names chunks that this node does not have");
        let most = SHARED_BYTES.saturating_add(MEAN_MAX.saturating_mul(SPREAD));
        let (mut first, mut end) =
            (to_usize(shared.first), to_usize(shared.first.saturating_add(shared.count)));
        let mut data = Vec::new();
        for Split { source, chunks } in self.state.iter_mut().chain(&mut self.unfinished) {
            let offset_of =
                |number: usize| chunks.get(..number).unwrap_or(chunks).last().map_or(0, |(_, end)| *end);
            let (start, old) = (offset_of(first), data.len());
            let size = old.saturating_add(to_usize(offset_of(end).saturating_sub(start)));
            if size > most {
                return Err(unknown());
            }
            if size > old {
                data.resize(size, 0);
                source.read_at(start, data.get_mut(old..).unwrap_or_default())?;
            }
            (first, end) = (first.saturating_sub(chunks.len()), end.saturating_sub(chunks.len()));
        }
        if end > 0 || data.is_empty() {
            return Err(unknown());
        }
        match crc32c::crc32c(&data) == shared.checksum {
            true => Ok(data.into()),
            false => Err(invalid("the state of this node has changed since it was compared")),
        }
    }
}

/// Limits the data of unfinished transfers to the one that came farthest, and the newest one.
pub(crate) fn keep_longest_and_last<T>(unfinished: &mut Vec<T>, length: impl Fn(&T) -> u64) {
    let Some(last) = unfinished.pop() else { return };
    let longest = unfinished.drain(..).max_by_key(&length).filter(|longest| length(longest) > length(&last));
    unfinished.extend(longest.into_iter().chain([last]));
}

/// The chunks that the receiver has, as the sender knows them.
#[derive(Default)]
pub(crate) struct Theirs {
    key: [u8; 16],
    mean: usize,
    count: u64,
    /// The number of each chunk, by its hash.
    numbers: HashMap<u128, u64>,
}

impl Theirs {
    /// Adds the next chunks.
    ///
    /// # Errors
    ///
    /// If the message is malformed, or there are too many.
    pub(crate) fn add(&mut self, chunks: &wire::OwnChunks) -> Result<(), TransportError> {
        let (hashes, rest) = chunks.hashes.as_chunks();
        if hashes.is_empty() && rest.is_empty() {
            return Ok(());
        }
        let key = <[u8; 16]>::try_from(&*chunks.key).ok().filter(|_| rest.is_empty());
        let has_capacity = self.count.saturating_add(hashes.len() as u64) <= CHUNKS_MAX as u64;
        let Some(key) = key.filter(|_| has_capacity) else {
            return Err(TransportError::Malformed { what: "the chunks of a receiver".into() });
        };
        (self.key, self.mean) = (key, to_usize(chunks.mean));
        for hash in hashes {
            self.numbers.entry(u128::from_le_bytes(*hash)).or_insert(self.count);
            self.count = self.count.saturating_add(1);
        }
        Ok(())
    }
}

/// The messages with the data of a snapshot, from an offset on.
pub(crate) struct SnapshotMessages<S> {
    source: S,
    offset: u64,
    theirs: Theirs,
    /// `None` if there is nothing to compare.
    splitter: Option<Splitter>,
    /// A chunk that was read, and belongs to a later message.
    next: Option<Found>,
    /// Data that the receiver lacks, and that is not sent yet.
    new: BytesMut,
}

/// A chunk, and its number if the receiver has it.
type Found = (Bytes, Option<u64>);

impl<S: SnapshotSource> SnapshotMessages<S> {
    pub(crate) fn new(source: S, offset: u64, theirs: Theirs) -> Self {
        let splitter = (theirs.count > 0).then(|| Splitter::new(theirs.mean, offset));
        Self { source, offset, theirs, splitter, next: None, new: BytesMut::new() }
    }

    /// The next message, and how many bytes of data it has: at most `size_max`. `None` at the end. Blocks.
    pub(crate) fn next(&mut self, size_max: usize) -> io::Result<Option<(wire::SnapshotUp, u64)>> {
        if self.new.is_empty() {
            let Some((data, shared)) = self.run(size_max)? else { return Ok(None) };
            if let Some((first, count)) = shared {
                let (offset, checksum) = (self.offset, crc32c::crc32c(&data));
                self.offset = offset.saturating_add(data.len() as u64);
                let shared = wire::SharedChunks { offset, first, count, checksum };
                let part = Some(wire::snapshot_up::Part::Shared(shared));
                return Ok(Some((wire::SnapshotUp { part }, 0)));
            }
            self.new = data;
        }
        let data = self.new.split_to(size_max.min(self.new.len())).freeze();
        let (offset, size) = (self.offset, data.len() as u64);
        self.offset = offset.saturating_add(size);
        Ok(Some((piece(offset, data), size)))
    }

    /// The next data that the receiver lacks, or that it has in consecutive chunks: then the first, and how many.
    fn run(&mut self, size_max: usize) -> io::Result<Option<(BytesMut, Option<(u64, u64)>)>> {
        if self.splitter.is_none() {
            let left = to_usize(self.source.length().saturating_sub(self.offset));
            let mut data = BytesMut::zeroed(left.min(size_max));
            self.source.read_at(self.offset, &mut data)?;
            return Ok(Some((data, None)).filter(|(data, _)| !data.is_empty()));
        }
        let Some((chunk, number)) = self.take()? else { return Ok(None) };
        let (mut data, mut shared) = (BytesMut::from(&*chunk), number.map(|first| (first, 1_u64)));
        while data.len() < SHARED_BYTES
            && let Some((chunk, number)) = self.take()?
        {
            match (&mut shared, number) {
                (None, None) => {}
                (Some((first, count)), Some(number)) if first.saturating_add(*count) == number => {
                    *count = count.saturating_add(1);
                }
                _ => {
                    self.next = Some((chunk, number));
                    break;
                }
            }
            data.extend_from_slice(&chunk);
        }
        Ok(Some((data, shared)))
    }

    fn take(&mut self) -> io::Result<Option<Found>> {
        if let Some(next) = self.next.take() {
            return Ok(Some(next));
        }
        let Some(splitter) = &mut self.splitter else { return Ok(None) };
        let Some(chunk) = splitter.next(&mut self.source)? else { return Ok(None) };
        let number = self.theirs.numbers.get(&hash(&self.theirs.key, &chunk)).copied();
        Ok(Some((chunk, number)))
    }
}

fn hash(key: &[u8; 16], data: &[u8]) -> u128 {
    SipHasher13::new_with_key(key).hash(data).as_u128()
}

fn to_usize(number: u64) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}

fn invalid(cause: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, cause)
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    #[derive(Clone)]
    struct Source(Vec<u8>);

    impl SnapshotSource for Source {
        fn length(&self) -> u64 {
            self.0.len() as u64
        }

        fn read_at(&mut self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
            buffer.copy_from_slice(&self.0[offset as usize..][..buffer.len()]);
            Ok(())
        }
    }

    /// Sends `sent` from `offset` on to a node that has `own`. Returns how many bytes of data that took. If the node cannot read its
    /// own data, the rest is sent as a whole.
    fn transfer(own: &mut Own<Source>, sent: &Source, offset: usize) -> usize {
        let mut theirs = Theirs::default();
        own.messages().into_iter().for_each(|chunks| theirs.add(&chunks).unwrap());
        let mut parts = SnapshotMessages::new(sent.clone(), offset as u64, theirs);
        let (mut received, mut new) = (sent.0[..offset].to_vec(), 0);
        while let Some((message, size)) = parts.next(1000).unwrap() {
            new += size as usize;
            match message.part.unwrap() {
                wire::snapshot_up::Part::Chunk(chunk) => {
                    assert_eq!((chunk.offset, chunk.data.len() as u64), (received.len() as u64, size));
                    assert!(size <= 1000);
                    received.extend_from_slice(&chunk.data);
                }
                wire::snapshot_up::Part::Shared(shared) => {
                    assert_eq!(shared.offset, received.len() as u64);
                    match own.read(&shared) {
                        Ok(data) => received.extend_from_slice(&data),
                        Err(_) => {
                            parts = SnapshotMessages::new(sent.clone(), shared.offset, Theirs::default())
                        }
                    }
                }
                wire::snapshot_up::Part::Header(_) => panic!("a second header"),
            }
        }
        assert!(received == sent.0);
        new
    }

    fn random(rng: &mut StdRng, size: usize) -> Vec<u8> {
        (0..size).map(|_| rng.random()).collect()
    }

    #[test]
    fn about_as_much_is_sent_as_has_changed() {
        let mut rng = StdRng::seed_from_u64(1);
        let old = Source(random(&mut rng, 2_000_000));
        let mut own = Own::of(old.clone(), 0).unwrap();
        assert_eq!(transfer(&mut own, &old, 0), 0);
        assert_eq!(transfer(&mut own, &Source(Vec::new()), 0), 0);
        let mut changed = old.clone();
        // 1 % in two places: replaced, and added. What follows moves.
        changed.0[1_500_000..1_510_000].fill(7);
        let added = random(&mut rng, 10_000);
        changed.0.splice(300_000..300_000, added);
        let new = transfer(&mut own, &changed, 0);
        assert!((15_000..80_000).contains(&new), "{new}");
        // After a broken connection.
        let new = transfer(&mut own, &changed, 1_000_001);
        assert!((5_000..60_000).contains(&new), "{new}");
        let other = Source(random(&mut rng, 100_000));
        assert_eq!(transfer(&mut own, &other, 0), 100_000);
        let mut none = Own::of(Source(Vec::new()), 0).unwrap();
        assert_eq!(transfer(&mut none, &other, 0), 100_000);
    }

    #[test]
    fn what_arrives_is_what_was_sent_for_any_base() {
        let mut rng = StdRng::seed_from_u64(3);
        for _ in 0..200 {
            // Few different blocks, so that many chunks occur more than once.
            let blocks: Vec<_> = (0..4).map(|_| random(&mut rng, 9_000)).collect();
            let mut state = || {
                let count = rng.random_range(0..20);
                let mut blocks: Vec<_> = (0..count).map(|_| blocks[rng.random_range(0..4)].clone()).collect();
                for block in &mut blocks {
                    match rng.random_range(0..6) {
                        0 => block.truncate(rng.random_range(0..9_000)),
                        1 => block[rng.random_range(0..9_000)] ^= 1,
                        2 => block.fill(0),
                        _ => {}
                    }
                }
                Source(blocks.concat())
            };
            let (mut own, sent) = (Own::of(state(), 0).unwrap(), state());
            (0..3).for_each(|_| own.add(state()).unwrap());
            let damaged = &mut own.state.as_mut().unwrap().source.0;
            // Damage after the comparison.
            for _ in 0..rng.random_range(0..3) {
                let at = rng.random_range(0..=damaged.len());
                damaged.iter_mut().skip(at).take(1).for_each(|byte| *byte ^= 1);
            }
            transfer(&mut own, &sent, rng.random_range(0..=sent.0.len()));
        }
    }

    #[test]
    fn a_short_transfer_does_not_displace_a_longer_one() {
        let sent = Source(random(&mut StdRng::seed_from_u64(4), 500_000));
        let mut own = Own::new(sent.length());
        for (length, kept) in [(100_000, 1), (400_000, 1), (50_000, 2), (60_000, 2)] {
            own.add(Source(sent.0[..length].to_vec())).unwrap();
            assert_eq!(own.unfinished.len(), kept);
        }
        let new = transfer(&mut own, &sent, 0);
        assert!((100_000..120_000).contains(&new), "{new}");
    }

    #[test]
    fn wrong_chunks_are_errors() {
        let old = Source(random(&mut StdRng::seed_from_u64(2), 100_000));
        let mut own = Own::of(old.clone(), 0).unwrap();
        let count = own.state.as_ref().unwrap().chunks.len() as u64;
        let checksum = crc32c::crc32c(&old.0);
        let whole = wire::SharedChunks { offset: 0, first: 0, count, checksum };
        assert!(own.read(&whole).unwrap() == old.0);
        for (first, count) in [(0, 0), (0, count + 1), (count, 1), (1, u64::MAX), (u64::MAX, 1)] {
            own.read(&wire::SharedChunks { first, count, ..whole }).unwrap_err();
        }
        own.state.as_mut().unwrap().source.0[50_000] ^= 1;
        assert!(own.read(&whole).unwrap_err().to_string().contains("has changed"));

        let hashes = |key: usize, size: usize| wire::OwnChunks {
            key: vec![0; key].into(),
            mean: u64::MAX,
            hashes: vec![0; size].into(),
        };
        let mut theirs = Theirs::default();
        theirs.add(&hashes(0, 0)).unwrap();
        theirs.add(&hashes(15, 16)).unwrap_err();
        theirs.add(&hashes(16, 17)).unwrap_err();
        theirs.add(&hashes(16, 16 * (CHUNKS_MAX + 1))).unwrap_err();
        theirs.add(&hashes(16, 16)).unwrap();
        // For any mean size that it announces.
        let mut parts = SnapshotMessages::new(old, 0, theirs);
        assert!(parts.next(10).unwrap().is_some());
    }
}
