//! Whole decoding of values that are too large for a tree.

use std::io::{Read, Write};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::cbor::{Input, part, splice};
use crate::decoder::{Recode, recode};
use crate::loss::{UNEXPECTED, trials_max};
use crate::outline::{Outliner, PATHS_MAX, Purpose, Sampled, Verdict};
use crate::walker::{TypedDigest, Walk, Walked, compact_digest};
use crate::{Digest, Error, Outline, Result};

/// The size up to which a state is its own sample if its type rejects a pruned one, in bytes.
const COPY_BYTES_MAX: usize = 1 << 20;

/// It is global, as the panic strategy and the panic hook are.
static ARE_TRIALS_ALLOWED: AtomicBool = AtomicBool::new(cfg!(panic = "unwind"));

/// Sets whether this process may pass pruned or changed copies of a state to its `Deserialize`. By default, it may if panics unwind.
///
/// These *trials* find out which fields hold their default, so that an older program can read a state with a new field. A `Deserialize` that
/// relies on an invariant, for example with `serde(from)`, may panic in a trial. The trial catches the panic, but the panic hook sees it.
///
/// - If your panic hook ends the process, pass `false`.
/// - With `panic = "abort"`, pass `true` if no `Deserialize` of your state and commands can panic.
///
/// Without trials, a field counts as its default if it is `None`, `false`, zero or empty. So give new fields such a default.
///
/// In any case, a command or a response is also decoded without some of its fields, as an older client could send it.
pub fn allow_trials(is_allowed: bool) {
    ARE_TRIALS_ALLOWED.store(is_allowed, Ordering::Relaxed);
}

/// See [`allow_trials`].
pub fn are_trials_allowed() -> bool {
    ARE_TRIALS_ALLOWED.load(Ordering::Relaxed)
}

/// What a reader needs to check a state in any format: its digest, its outline with default marks, and a small sample of it.
///
/// ```
/// use quorate_codec::{StateHeader, read_stream, write_stream};
///
/// let (state, mut file) = (vec![0.1_f64], Vec::new());
/// StateHeader::of(&state)?.write(&mut file)?;
/// write_stream(&state, &mut file)?;
///
/// let mut input = file.as_slice();
/// let header = StateHeader::read(&mut input)?;
/// let rounded: Vec<f32> = read_stream(&mut input)?;
/// assert_eq!(header.lost(&rounded)?, ["[]"]);
/// # Ok::<(), quorate_codec::Error>(())
/// ```
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct StateHeader {
    digest: Digest,
    /// See [`TypedDigest::types`]. Only the writer has it, because another program may have other types.
    #[serde(skip)]
    types: Option<u64>,
    outline: Outline,
    /// One for each row of the outline.
    sampled: Vec<Sampled>,
    sample: Vec<u8>,
}

impl StateHeader {
    /// The header of a state. Call it before an encoder that has no depth limit.
    ///
    /// # Errors
    ///
    /// As [`digest`](crate::digest).
    pub fn of<S: Serialize + DeserializeOwned>(state: &S) -> Result<Self> {
        if are_trials_allowed() { Self::new(&state, recode::<S>) } else { Self::without_trials(state) }
    }

    /// As [`of`](Self::of), but never calls `Deserialize`; see [`allow_trials`].
    ///
    /// # Errors
    ///
    /// As [`digest`](crate::digest).
    pub fn without_trials<S: Serialize>(state: &S) -> Result<Self> {
        let (outliner, walked) = Outliner::fitting(&state, Purpose::Sample)?;
        let (outline, mut sampled) = outliner.finish();
        for (row, sampled) in outline.rows.iter().zip(&mut sampled) {
            sampled.is_default = row.count > 0 && row.filled == 0;
        }
        let TypedDigest { digest, types } = walked.compact_digest(&state)?;
        Ok(Self { digest, types: Some(types), outline, sampled, sample: walked.bytes })
    }

    /// The digest of the state that was written.
    pub fn digest(&self) -> Digest {
        self.digest
    }

    /// The outline of the state that was written.
    pub fn outline(&self) -> &Outline {
        &self.outline
    }

    /// Whether the sample shows that the type decodes from the named encoding. False if [trials](allow_trials) are not allowed.
    pub fn is_decodable_by_name<S: Serialize + DeserializeOwned>(&self) -> bool {
        are_trials_allowed() && recode::<S>(&self.sample, None).is_ok()
    }

    /// Writes the length in 8 bytes, little-endian, and the header in postcard.
    ///
    /// # Errors
    ///
    /// Those of `out`.
    pub fn write(&self, out: &mut dyn Write) -> Result<()> {
        let bytes = postcard::to_stdvec(self).map_err(Error::new)?;
        out.write_all(&(bytes.len() as u64).to_le_bytes())
            .and_then(|()| out.write_all(&bytes))
            .map_err(Error::new)
    }

    /// Reads a header, and nothing after it.
    ///
    /// # Errors
    ///
    /// If the bytes are no header, and those of `input`.
    pub fn read(input: &mut dyn Read) -> Result<Self> {
        let (mut length, mut bytes) = ([0; 8], Vec::new());
        input.read_exact(&mut length).map_err(Error::new)?;
        input.take(u64::from_le_bytes(length)).read_to_end(&mut bytes).map_err(Error::new)?;
        let header = postcard::from_bytes::<Self>(&bytes).ok();
        header
            .filter(|header| {
                header.sampled.len() == header.outline.rows.len() && header.sampled.len() <= PATHS_MAX
            })
            .ok_or_else(|| Error::new("the header of the state is damaged"))
    }

    /// For the writer: checks that the state reads back the same.
    ///
    /// # Errors
    ///
    /// If it does not, with the path of a difference.
    pub fn check_same<S: Serialize>(&self, decoded: &S) -> Result<()> {
        let TypedDigest { digest, types } = compact_digest(&decoded)?;
        if digest != self.digest {
            return Err(self.outline.mismatch(&Outline::of(decoded)?));
        }
        if self.types.is_none_or(|written| written == types) { Ok(()) } else { Err(Error::ambiguous()) }
    }

    /// For a reader: all paths that decoding has lost or changed, sorted. Fields that hold the writer's default everywhere do not count,
    /// unless the reader has a new field.
    ///
    /// # Errors
    ///
    /// As [`digest`](crate::digest).
    pub fn lost<S: Serialize + DeserializeOwned>(&self, decoded: &S) -> Result<Vec<String>> {
        self.lost_in(&decoded, recode::<S>)
    }

    fn new(state: &dyn Walk, recode: Recode) -> Result<Self> {
        let (mut outliner, mut walked) = Outliner::fitting(state, Purpose::Sample)?;
        if (1..COPY_BYTES_MAX).contains(&outliner.pruned_bytes) && recode(&walked.bytes, None).is_err() {
            (outliner, walked) = Outliner::fitting(state, Purpose::Copy)?;
        }
        let TypedDigest { digest, types } = walked.compact_digest(state)?;
        let (outline, mut sampled) = outliner.finish();
        let mut trials = Trials::new(&walked.bytes, recode);
        for (row, sampled) in outline.rows.iter().zip(&mut sampled) {
            sampled.is_default = row.count > 0 && trials.is_default(sampled);
        }
        let sample = if trials.unchanged.is_some() { walked.bytes } else { Vec::new() };
        Ok(Self { digest, types: Some(types), outline, sampled, sample })
    }

    fn lost_in(&self, decoded: &dyn Walk, recode: Recode) -> Result<Vec<String>> {
        if compact_digest(decoded)?.digest == self.digest {
            return Ok(Vec::new());
        }
        // The reader's type may have more fields.
        let (outliner, _) = Outliner::run(decoded, Purpose::Readable, self.outline.folding, 64 * PATHS_MAX)?;
        let mut trials = Trials::new(&self.sample, recode);
        let outline = outliner.finish().0;
        // A flattened map collects the fields that its struct does not know.
        let collecting = outline.with_other_keys(&self.outline);
        // A renamed field that holds its old default would come back with its new one.
        let may_be_renamed = outline.has_gained(&self.outline);
        Ok(self.outline.judge(&outline, &mut |index, written, read, outer| {
            let Some(sampled) = self.sampled.get(index) else { return Verdict::Differs };
            let is_partial = outer == Verdict::Partial;
            match read {
                Some(_) if is_partial => Verdict::Partial,
                Some(read)
                    if read.count < written.count
                        && !(read.is_skipped || read.is_flattened && trials.is_known(sampled)) =>
                {
                    Verdict::Differs
                }
                Some(read) if written.is_partial(read) => Verdict::Partial,
                Some(read) if written.sum == read.sum => Verdict::Same,
                None if sampled.is_default && collecting.contains(&written.parent) => Verdict::Differs,
                None if sampled.is_default && may_be_renamed && !trials.is_known(sampled) => Verdict::Differs,
                None if sampled.is_default || sampled.range.is_empty() => Verdict::Dropped,
                None if is_partial && written.count == 0 => Verdict::Partial,
                // The reader skips the field everywhere.
                None if (is_partial || trials.is_default(sampled)) && trials.is_known(sampled) => {
                    Verdict::Partial
                }
                _ => Verdict::Differs,
            }
        }))
    }
}

/// Decodes changed copies of a sample.
struct Trials<'a> {
    sample: &'a [u8],
    recode: Recode,
    unchanged: Option<Walked>,
    remaining: usize,
}

impl<'a> Trials<'a> {
    fn new(sample: &'a [u8], recode: Recode) -> Self {
        let unchanged = if are_trials_allowed() { recode(sample, None).ok() } else { None };
        Self { sample, recode, unchanged, remaining: 4 * trials_max(sample) }
    }

    fn is_default(&mut self, field: &Sampled) -> bool {
        if !(field.is_uniform && self.begin(field)) {
            return false;
        }
        // A digest takes a list for its default in any order, so the bytes of the field must come back too.
        let bytes = part(self.sample, field.range.clone());
        let copies =
            |walked: &Walked| walked.bytes.windows(bytes.len()).filter(|other| *other == bytes).count();
        self.replace(field.range.clone(), &[]).zip(self.unchanged.as_ref()).is_some_and(
            |(pruned, unchanged)| pruned.digest == unchanged.digest && copies(&pruned) == copies(unchanged),
        )
    }

    /// Whether the reader tells an unexpected value from a missing field. A flattened `Option` does not: it turns both into `None`.
    fn is_known(&mut self, field: &Sampled) -> bool {
        let mut name = Input::new(part(self.sample, field.range.clone()));
        name.scalar().is_ok()
            && self.begin(field)
            && self.replace(field.range.start + name.offset..field.range.end, UNEXPECTED).is_none_or(
                |replaced| {
                    self.replace(field.range.clone(), &[])
                        .is_none_or(|pruned| pruned.digest != replaced.digest)
                },
            )
    }

    /// Whether another trial is possible.
    fn begin(&mut self, field: &Sampled) -> bool {
        self.remaining = self.remaining.saturating_sub(1);
        self.remaining > 0 && self.unchanged.is_some() && !part(self.sample, field.range.clone()).is_empty()
    }

    fn replace(&self, range: Range<usize>, bytes: &[u8]) -> Option<Walked> {
        (self.recode)(&splice(self.sample, [(range, bytes)]), None).ok()
    }
}
