//! The snapshot of a range, as a stream: the byte [`POSTCARD`], and the fields of [`InMemory`] in postcard.
//!
//! Releases up to 0.1.3 kept that struct in memory, so their snapshots and backups have this format. A new
//! application would only write its rows one after the other.

use std::io::{self, BufReader, BufWriter, ErrorKind, Read, Write};

use quorate_node::{Failed, Snapshot as _};
use serde::{Deserialize, Serialize};

use crate::engine::{Table, Transaction, View};
use crate::range::{Head, Leaving, Pairs, Part, Starts};

/// The number with which the node marks a state in postcard.
const POSTCARD: u8 = 1;
/// No command can bring a longer string.
const STRING_BYTES_MAX: u64 = 4 << 20;

/// A range as releases up to 0.1.3 had it.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename = "Range")]
pub(crate) struct InMemory {
    start: Option<String>,
    pairs: Pairs,
    later: Starts,
    leaving: Option<Part>,
}

pub(crate) fn write(head: &Head, view: &View, out: &mut dyn Write) -> Result<(), Failed> {
    let count = |first: &str| view.keys(first.as_bytes()).try_fold(0, |count, key| key.map(|_| count + 1));
    let leaving_count = head.leaving.as_ref().map_or(Ok(0), |leaving| count(&leaving.next))?;
    let (out, mut pairs) = (&mut BufWriter::new(out), view.pairs(Table::Data));
    let mut write_pairs = |out: &mut dyn Write, count: usize| {
        put(out, count)?;
        pairs.by_ref().take(count).try_for_each(|pair| {
            for bytes in <[_; 2]>::from(pair?) {
                put(out, bytes.len())?;
                out.write_all(&bytes)?;
            }
            Ok::<_, Failed>(())
        })
    };
    put(out, (POSTCARD, &head.start))?;
    write_pairs(out, count("")? - leaving_count)?;
    put(out, (&head.later, head.leaving.is_some()))?;
    if let Some(leaving) = &head.leaving {
        put(out, (leaving.to, &leaving.start, head.end()))?;
        write_pairs(out, leaving_count)?;
        put(out, false)?;
    }
    Ok(out.flush()?)
}

/// Stores the pairs, and returns the rest.
pub(crate) fn read(input: &mut dyn Read, rows: &mut Transaction) -> Result<Head, Failed> {
    let mut input = Input(BufReader::new(input));
    let layout = input.byte()?;
    if layout != POSTCARD {
        return read_in_memory(&mut [layout].chain(input.0), rows);
    }
    let start = input.option(Input::string)?;
    input.pairs(rows)?;
    let later = input.starts()?;
    let leaving = input.option(|input| {
        let (to, start, _later) = (input.number()?, input.string()?, input.starts()?);
        input.pairs(rows)?;
        let _is_last = input.byte()?;
        Ok(Leaving::new(to, start))
    })?;
    Ok(Head { start, later, leaving })
}

/// Reads a snapshot of a program that had all its ranges in memory. So one of them fits.
fn read_in_memory(input: &mut dyn Read, rows: &mut Transaction) -> Result<Head, Failed> {
    let InMemory { start, pairs, later, leaving } = InMemory::default().read_snapshot(input)?;
    for (key, value) in pairs.iter().chain(leaving.iter().flat_map(|part| &part.pairs)) {
        rows.fill(key.as_bytes(), value.as_bytes())?;
    }
    Ok(Head { start, later, leaving: leaving.map(|part| Leaving::new(part.to, part.start)) })
}

fn put(out: &mut dyn Write, value: impl Serialize) -> Result<(), Failed> {
    Ok(out.write_all(&postcard::to_stdvec(&value)?)?)
}

/// The decoder of postcard would need a buffer for all strings, and hides the errors of its reader.
struct Input<'a>(BufReader<&'a mut dyn Read>);

impl Input<'_> {
    fn pairs(&mut self, rows: &mut Transaction) -> Result<(), Failed> {
        (0..self.number()?).try_for_each(|_| rows.fill(self.string()?.as_bytes(), self.string()?.as_bytes()))
    }

    fn starts(&mut self) -> Result<Starts, Failed> {
        (0..self.number()?).map(|_| Ok((self.string()?, self.number()?))).collect()
    }

    fn option<T>(&mut self, some: impl FnOnce(&mut Self) -> Result<T, Failed>) -> Result<Option<T>, Failed> {
        (self.byte()? != 0).then(|| some(self)).transpose()
    }

    fn string(&mut self) -> Result<String, Failed> {
        let length @ ..=STRING_BYTES_MAX = self.number()? else { return Err(invalid()) };
        let mut bytes = vec![0; length as usize];
        self.exact(&mut bytes)?;
        String::from_utf8(bytes).map_err(|_| invalid())
    }

    fn number(&mut self) -> Result<u64, Failed> {
        let mut number = 0;
        for shift in (0..64).step_by(7) {
            let byte = self.byte()?;
            number |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(number);
            }
        }
        Err(invalid())
    }

    fn byte(&mut self) -> Result<u8, Failed> {
        let mut byte = [0];
        self.exact(&mut byte).map(|()| byte[0])
    }

    fn exact(&mut self, bytes: &mut [u8]) -> Result<(), Failed> {
        let read = self.0.read_exact(bytes);
        read.map_err(|error| if error.kind() == ErrorKind::UnexpectedEof { invalid() } else { error.into() })
    }
}

fn invalid() -> Failed {
    io::Error::new(ErrorKind::InvalidData, "the bytes are not a whole snapshot of a range").into()
}
