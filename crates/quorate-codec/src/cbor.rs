//! The tokens of the format, their bytes and their digests. Digests are stored, so all versions must compute the same.

use std::borrow::Cow;
use std::io::Read;
use std::ops::Range;

use xxhash_rust::xxh3::xxh3_64;

use crate::{Error, Result};

pub(crate) const ARRAY: u8 = 0x9f;
pub(crate) const MAP: u8 = 0xbf;
pub(crate) const END: u8 = 0xff;
pub(crate) const NULL: u8 = 0xf6;
pub(crate) const SOME: u8 = 0xc6;
pub(crate) const PACKED: u8 = 0xc7;
/// Bytes that are read from a stream or written to it at once.
pub(crate) const BLOCK_BYTES: usize = 64 * 1024;

/// A value without parts.
#[derive(Clone, Copy)]
pub(crate) enum Scalar<'a> {
    /// Null inside this number of `Some`.
    Null(usize),
    Bool(bool),
    Unsigned(u128),
    /// The complement of a negative number.
    Negative(u128),
    Float(f64),
    Text(&'a [u8]),
    Bytes(&'a [u8]),
    /// Consecutive `u8` elements of a sequence.
    Packed(&'a [u8]),
}

impl Scalar<'_> {
    #[inline]
    pub(crate) fn signed(number: i128) -> Self {
        if number < 0 { Self::Negative(!number as u128) } else { Self::Unsigned(number as u128) }
    }

    #[inline(always)]
    pub(crate) fn write(self, out: &mut Vec<u8>) {
        match self {
            Self::Null(somes) => out.extend(std::iter::repeat_n(SOME, somes).chain([NULL])),
            Self::Bool(value) => out.push(0xf4 + u8::from(value)),
            Self::Unsigned(number) => write_head(0, number, out),
            Self::Negative(number) => write_head(1, number, out),
            // The bits of a NaN depend on the processor.
            Self::Float(number) if number.is_nan() => put(0xfa, &[0x7f, 0xc0, 0, 0], out),
            Self::Float(number) if is_f32(number) => put(0xfa, &(number as f32).to_be_bytes(), out),
            Self::Float(number) => put(0xfb, &number.to_be_bytes(), out),
            Self::Text(bytes) | Self::Bytes(bytes) | Self::Packed(bytes) => {
                if matches!(self, Self::Packed(_)) {
                    out.push(PACKED);
                }
                write_head(2 + u8::from(matches!(self, Self::Text(_))), bytes.len() as u128, out);
                out.extend_from_slice(bytes);
            }
        }
    }

    pub(crate) fn to_bytes(self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.write(&mut bytes);
        bytes
    }

    #[inline(always)]
    pub(crate) fn digest(self) -> u64 {
        let integer = |kind, number: u128| mix(mix(kind, number as u64), (number >> 64) as u64);
        match self {
            Self::Null(somes) => mix(1, somes as u64),
            Self::Bool(value) => mix(2, value.into()),
            Self::Unsigned(number) => integer(3, number),
            Self::Negative(number) => integer(4, number),
            // Adding zero removes the sign of a zero.
            Self::Float(number) => {
                integer(5, if number.is_nan() { u128::MAX } else { (number + 0.0).to_bits().into() })
            }
            // A decimal number writes its negative zero with the sign, and reads it without.
            Self::Text([b'-', zero @ ..])
                if zero.starts_with(b"0") && zero.iter().all(|byte| b"0.".contains(byte)) =>
            {
                xxh3_64(zero)
            }
            Self::Text(text) => xxh3_64(text),
            Self::Bytes(bytes) => mix(6, xxh3_64(bytes)),
            Self::Packed(bytes) => {
                bytes.iter().fold(0, |sum, byte| sum.wrapping_add(integer(3, (*byte).into())))
            }
        }
    }

    pub(crate) fn is_empty(self) -> bool {
        matches!(
            self,
            Self::Null(0)
                | Self::Bool(false)
                | Self::Unsigned(0)
                | Self::Float(0.0)
                | Self::Text([])
                | Self::Bytes([])
        )
    }
}

pub(crate) fn is_f32(number: f64) -> bool {
    number.is_nan() || f64::from(number as f32) == number
}

/// Combines two hashes, in order. It is not cryptographic.
#[inline]
pub(crate) fn mix(hash: u64, word: u64) -> u64 {
    const FACTOR: u64 = 0x9e37_79b9_7f4a_7c15;
    let product = u128::from((!hash).wrapping_mul(FACTOR).rotate_left(23) ^ word) * u128::from(FACTOR);
    product as u64 ^ (product >> 64) as u64
}

#[inline(always)]
fn put(first: u8, rest: &[u8], out: &mut Vec<u8>) {
    out.push(first);
    out.extend_from_slice(rest);
}

#[inline(always)]
fn write_head(major: u8, number: u128, out: &mut Vec<u8>) {
    let first = major << 5;
    match u64::try_from(number) {
        Ok(..24) => out.push(first | number as u8),
        Ok(..=0xff) => put(first | 24, &[number as u8], out),
        Ok(..=0xffff) => put(first | 25, &(number as u16).to_be_bytes(), out),
        Ok(..=0xffff_ffff) => put(first | 26, &(number as u32).to_be_bytes(), out),
        Ok(number) => put(first | 27, &number.to_be_bytes(), out),
        Err(_) => out.extend([0xc2 + major, 0x50].into_iter().chain(number.to_be_bytes())),
    }
}

/// Replaces ranges, which are sorted by their start. A range inside a replaced one is ignored.
pub(crate) fn splice<'a>(bytes: &[u8], edits: impl IntoIterator<Item = (Range<usize>, &'a [u8])>) -> Vec<u8> {
    let (mut out, mut offset) = (Vec::with_capacity(bytes.len()), 0);
    for (range, replacement) in edits {
        if let Some(kept) = bytes.get(offset..range.start) {
            out.extend_from_slice(kept);
            out.extend_from_slice(replacement);
            offset = range.end;
        }
    }
    out.extend_from_slice(part(bytes, offset..bytes.len()));
    out
}

pub(crate) fn without(bytes: &[u8], ranges: impl IntoIterator<Item = Range<usize>>) -> Vec<u8> {
    splice(bytes, ranges.into_iter().map(|range| (range, &[][..])))
}

#[inline]
pub(crate) fn part(bytes: &[u8], range: Range<usize>) -> &[u8] {
    bytes.get(range).unwrap_or_default()
}

/// Reads tokens from a slice or a stream.
pub(crate) struct Input<'de> {
    pub(crate) buffer: Cow<'de, [u8]>,
    pub(crate) offset: usize,
    /// Bytes of the stream before the buffer.
    pub(crate) drained: usize,
    pub(crate) stream: Option<&'de mut dyn Read>,
}

impl<'de> Input<'de> {
    pub(crate) fn new(bytes: &'de [u8]) -> Self {
        Self { buffer: bytes.into(), offset: 0, drained: 0, stream: None }
    }

    #[inline]
    pub(crate) fn peek(&mut self) -> Result<u8> {
        loop {
            match self.buffer.get(self.offset) {
                Some(byte) => return Ok(*byte),
                None => self.require(1)?,
            }
        }
    }

    /// Consumes the next byte if it is `byte`.
    #[inline]
    pub(crate) fn accept(&mut self, byte: u8) -> Result<bool> {
        let is_next = self.peek()? == byte;
        self.offset += usize::from(is_next);
        Ok(is_next)
    }

    #[inline]
    pub(crate) fn scalar(&mut self) -> Result<Scalar<'_>> {
        let first = self.peek()?;
        self.offset += 1;
        Ok(match first {
            0x00..0x1c => Scalar::Unsigned(self.argument(first)?.into()),
            0x20..0x3c => Scalar::Negative(self.argument(first)?.into()),
            0x40..0x5c => Scalar::Bytes(self.string(first)?),
            0x60..0x7c => Scalar::Text(self.string(first)?),
            0xc2 | 0xc3 if self.accept(0x50)? => {
                let number = u128::from(self.argument(27)?) << 64 | u128::from(self.argument(27)?);
                if first == 0xc2 { Scalar::Unsigned(number) } else { Scalar::Negative(number) }
            }
            PACKED if (0x40..0x5c).contains(&self.peek()?) => {
                let first = self.peek()?;
                self.offset += 1;
                Scalar::Packed(self.string(first)?)
            }
            0xf4 | 0xf5 => Scalar::Bool(first == 0xf5),
            NULL => Scalar::Null(0),
            0xfa => Scalar::Float(f32::from_bits(self.argument(first)? as u32).into()),
            0xfb => Scalar::Float(f64::from_bits(self.argument(first)?)),
            _ => return Err(Error::new(format_args!("no value begins with the byte {first:#04x}"))),
        })
    }

    /// An integer of up to 64 bits and a sign.
    pub(crate) fn integer(&mut self) -> Result<i128> {
        let first = self.peek()?;
        self.offset += 1;
        match first {
            0x00..0x1c => Ok(self.argument(first)?.into()),
            0x20..0x3c => Ok(!i128::from(self.argument(first)?)),
            _ => Err(Error::new(format_args!("no integer begins with the byte {first:#04x}"))),
        }
    }

    /// Whether `count` more bytes exist. The buffer grows only with the bytes that arrive, because the count may be damaged.
    pub(crate) fn fill(&mut self, count: usize) -> Result<bool> {
        if let Some(stream) = &mut self.stream {
            let buffer = self.buffer.to_mut();
            self.drained = self.drained.wrapping_add(self.offset);
            buffer.drain(..std::mem::take(&mut self.offset));
            stream.take(count.max(BLOCK_BYTES) as u64).read_to_end(buffer).map_err(Error::new)?;
        }
        Ok(self.buffer.len() - self.offset >= count)
    }

    #[cold]
    fn require(&mut self, count: usize) -> Result<()> {
        if self.fill(count)? { Ok(()) } else { Err(Error::new("the bytes end within a value")) }
    }

    #[inline(always)]
    fn take(&mut self, count: usize) -> Result<&[u8]> {
        if self.buffer.len() - self.offset < count {
            self.require(count)?;
        }
        self.offset += count;
        Ok(part(&self.buffer, self.offset - count..self.offset))
    }

    #[inline(always)]
    fn argument(&mut self, first: u8) -> Result<u64> {
        match first & 31 {
            small @ ..24 => Ok(small.into()),
            size => {
                Ok(self.take(1 << (size - 24))?.iter().fold(0, |number, byte| number << 8 | u64::from(*byte)))
            }
        }
    }

    #[inline(always)]
    pub(crate) fn string(&mut self, first: u8) -> Result<&[u8]> {
        let length = self.argument(first)?;
        self.take(length.try_into().unwrap_or(usize::MAX))
    }
}
