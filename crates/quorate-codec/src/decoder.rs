//! The only `Deserializer`, for slices and streams.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::io::Read;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::{mem, ptr, slice};

use serde::de::{self, DeserializeOwned, DeserializeSeed, Unexpected, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use crate::cbor::{ARRAY, BLOCK_BYTES, END, Input, MAP, NULL, PACKED, SOME, Scalar, part};
use crate::walker::{Observer, Walked, write};
use crate::{Depth, Error, Result};

/// Maximum stack for decoding, of the 2 MiB that a thread has by default. A wide recursive type can exhaust it before the depth limit.
const STACK_BYTES_MAX: usize = 1536 * 1024;

/// Reads all that [`write_stream`](crate::write_stream) wrote. [`StateHeader::lost`](crate::StateHeader::lost) tells what the value lacks.
///
/// # Errors
///
/// If the bytes are no such value, and those of `input`.
pub fn read_stream<T: DeserializeOwned>(input: &mut dyn Read) -> Result<T> {
    let mut chunks = Vec::new();
    let mut decoder = Decoder::new(Input { stream: Some(input), ..Input::new(&[]) }, Arena::new(&mut chunks));
    let value = T::deserialize(&mut decoder).map_err(|error| decoder.locate(error))?;
    if decoder.input.fill(1)? { Err(Error::new("bytes are left over")) } else { Ok(value) }
}

/// Decodes the value at the start of `bytes`.
pub(crate) fn read<T: DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    let mut decoder = Decoder::new(Input::new(bytes), Arena::default());
    T::deserialize(&mut decoder).map_err(|error| decoder.locate(error))
}

/// [`recode`] for some type. The checks take this function, so that they are not compiled for each type.
pub(crate) type Recode = fn(&[u8], Option<&mut (dyn Observer + 'static)>) -> Result<Walked>;

/// Decodes a value, and encodes it again.
pub(crate) fn recode<T: Serialize + DeserializeOwned>(
    bytes: &[u8],
    observer: Option<&mut (dyn Observer + 'static)>,
) -> Result<Walked> {
    // The bytes of a trial may break an invariant on which the type relies.
    catch_unwind(AssertUnwindSafe(|| write(&&read::<T>(bytes)?, observer)))
        .unwrap_or_else(|_| Err(Error::new("the type has panicked")))
}

/// Keeps the strings of a stream that a `Deserialize` may borrow.
///
/// An owned type may ask for a `&str`, and parse it. If the stream refused that, an untagged enum would silently take its next variant.
#[derive(Debug, Default)]
pub struct Arena<'de> {
    unused: slice::IterMut<'de, Vec<u8>>,
    free: &'de mut [u8],
    size: usize,
}

impl<'de> Arena<'de> {
    /// Each chunk adds a quarter to the size, so memory runs out first.
    const CHUNKS_MAX: usize = 256;

    /// An arena that keeps its memory in `chunks`.
    pub fn new(chunks: &'de mut Vec<Vec<u8>>) -> Self {
        chunks.resize(Self::CHUNKS_MAX, Vec::new());
        Self { unused: chunks.iter_mut(), ..Self::default() }
    }

    /// A copy that lives as long as the chunks; `None` if they are used up.
    pub fn copy(&mut self, bytes: &[u8]) -> Option<&'de [u8]> {
        if self.free.len() < bytes.len() {
            let chunk = self.unused.next()?;
            *chunk = vec![0; bytes.len().max(self.size / 4).max(BLOCK_BYTES)];
            self.size += chunk.len();
            self.free = chunk;
        }
        let (copy, free) = mem::take(&mut self.free).split_at_mut_checked(bytes.len())?;
        copy.copy_from_slice(bytes);
        self.free = free;
        Some(copy)
    }
}

pub(crate) struct Decoder<'de> {
    pub(crate) input: Input<'de>,
    arena: Arena<'de>,
    depth: Depth,
    stack_start: usize,
    /// Elements that come before the rest of the input.
    packed: VecDeque<u8>,
    path: Vec<u8>,
    /// Whether the next string belongs in the path.
    is_key: bool,
    /// The fields that probably come next.
    names: &'static [&'static str],
}

/// A scalar as a visitor takes it.
enum Token<'a, 'de> {
    Unit,
    Bool(bool),
    U64(u64),
    I64(i64),
    U128(u128),
    I128(i128),
    F64(f64),
    Str(&'a str),
    BorrowedStr(&'de str),
    Bytes(&'a [u8]),
    BorrowedBytes(&'de [u8]),
}

impl<'de> Decoder<'de> {
    pub(crate) fn new(input: Input<'de>, arena: Arena<'de>) -> Self {
        let path = Vec::with_capacity(64);
        Self {
            input,
            arena,
            depth: Depth::default(),
            stack_start: ptr::from_ref(&path).addr(),
            packed: VecDeque::new(),
            path,
            is_key: false,
            names: &[],
        }
    }

    fn locate(&self, error: Error) -> Error {
        error.at(&String::from_utf8_lossy(&self.path))
    }

    #[inline]
    fn peek(&mut self) -> Result<u8> {
        if self.packed.is_empty() { self.input.peek() } else { Ok(0) }
    }

    #[inline]
    fn integer(&mut self) -> Result<i128> {
        self.packed.pop_front().map_or_else(|| self.input.integer(), |byte| Ok(byte.into()))
    }

    fn token(&mut self, may_borrow: bool) -> Result<Token<'_, 'de>> {
        if let Some(byte) = self.packed.pop_front() {
            return Ok(Token::U64(byte.into()));
        }
        let (length, is_text) = match self.input.scalar()? {
            Scalar::Null(_) => return Ok(Token::Unit),
            Scalar::Bool(value) => return Ok(Token::Bool(value)),
            Scalar::Unsigned(number) => return Ok(number.try_into().map_or(Token::U128(number), Token::U64)),
            Scalar::Negative(complement) => {
                let number = !i128::try_from(complement).map_err(Error::new)?;
                return Ok(number.try_into().map_or(Token::I128(number), Token::I64));
            }
            Scalar::Float(number) => return Ok(Token::F64(number)),
            Scalar::Packed(_) => return Err(Error::new("packed elements are outside of a sequence")),
            Scalar::Text(text) => (text.len(), true),
            Scalar::Bytes(bytes) => (bytes.len(), false),
        };
        let range = self.input.offset - length..self.input.offset;
        let bytes = part(&self.input.buffer, range.clone());
        if is_text && mem::take(&mut self.is_key) {
            self.path.push(b'.');
            self.path.extend_from_slice(bytes);
        }
        let borrowed = match self.input.buffer {
            _ if !may_borrow => None,
            Cow::Borrowed(all) => all.get(range),
            Cow::Owned(_) => self.arena.copy(bytes),
        };
        match (borrowed, is_text) {
            (Some(bytes), true) => str::from_utf8(bytes).map(Token::BorrowedStr).map_err(Error::new),
            (None, true) => str::from_utf8(bytes).map(Token::Str).map_err(Error::new),
            (Some(bytes), false) => Ok(Token::BorrowedBytes(bytes)),
            (None, false) => Ok(Token::Bytes(bytes)),
        }
    }

    fn scalar<V: Visitor<'de>>(&mut self, may_borrow: bool, visitor: V) -> Result<V::Value> {
        if !may_borrow && let first @ 0x60..0x7c = self.peek()? {
            return visitor.visit_str(self.text(first)?);
        }
        match self.token(may_borrow)? {
            Token::Unit => visitor.visit_unit(),
            Token::Bool(value) => visitor.visit_bool(value),
            Token::U64(value) => visitor.visit_u64(value),
            Token::I64(value) => visitor.visit_i64(value),
            Token::U128(value) => visitor.visit_u128(value),
            Token::I128(value) => visitor.visit_i128(value),
            Token::F64(value) => visitor.visit_f64(value),
            Token::Str(value) => visitor.visit_str(value),
            Token::BorrowedStr(value) => visitor.visit_borrowed_str(value),
            Token::Bytes(value) => visitor.visit_bytes(value),
            Token::BorrowedBytes(value) => visitor.visit_borrowed_bytes(value),
        }
    }

    /// The short way for names and owned strings, which are most of the tokens.
    fn text(&mut self, first: u8) -> Result<&str> {
        self.input.offset += 1;
        let bytes = self.input.string(first)?;
        if mem::take(&mut self.is_key) {
            self.path.push(b'.');
            self.path.extend_from_slice(bytes);
        }
        // Comparing is faster than validating.
        if let [name, rest @ ..] = self.names
            && name.as_bytes() == bytes
        {
            self.names = rest;
            return Ok(name);
        }
        str::from_utf8(bytes).map_err(Error::new)
    }

    fn any<V: Visitor<'de>>(&mut self, may_borrow: bool, visitor: V) -> Result<V::Value> {
        match self.peek()? {
            ARRAY => self.array(Depth::CONTAINER, visitor),
            MAP => self.map(Depth::CONTAINER, visitor),
            SOME => self.deserialize_option(visitor),
            _ => self.scalar(may_borrow, visitor),
        }
    }

    /// Another type of deserializer would compile the `Deserialize` of each element type twice.
    #[cold]
    fn bytes_as_array(&mut self, first: u8) -> Result<Box<Self>> {
        self.input.offset += 1;
        let mut array = vec![ARRAY];
        Scalar::Packed(self.input.string(first)?).write(&mut array);
        array.push(END);
        Ok(Box::new(Self::new(Input { buffer: array.into(), ..Input::new(&[]) }, Arena::default())))
    }

    fn array<V: Visitor<'de>>(&mut self, quarters: usize, visitor: V) -> Result<V::Value> {
        let mut parts = self.open(ARRAY, quarters, &visitor)?;
        let value = visitor.visit_seq(&mut parts);
        parts.close(value.is_ok()).and(value)
    }

    fn map<V: Visitor<'de>>(&mut self, quarters: usize, visitor: V) -> Result<V::Value> {
        let mut parts = self.open(MAP, quarters, &visitor)?;
        let value = visitor.visit_map(&mut parts);
        parts.close(value.is_ok()).and(value)
    }

    fn open(&mut self, first: u8, quarters: usize, expected: &dyn de::Expected) -> Result<Parts<'_, 'de>> {
        match self.peek()? {
            found if found == first => self.input.offset += 1,
            ARRAY => return Err(de::Error::invalid_type(Unexpected::Seq, expected)),
            MAP => return Err(de::Error::invalid_type(Unexpected::Map, expected)),
            _ => return Err(de::Error::invalid_type(Unexpected::Other("a single value"), expected)),
        }
        if self.stack_start.abs_diff(ptr::from_ref(&first).addr()) > STACK_BYTES_MAX {
            return Err(Error::new("it is nested too deeply for the stack"));
        }
        let (outer_depth, path_length) = (self.depth.descend(quarters)?, self.path.len());
        if first == ARRAY {
            self.path.extend(b"[]");
        }
        Ok(Parts { decoder: self, outer_depth, path_length, position: 0, has_content: true })
    }
}

macro_rules! forward {
    ($($target:ident($argument:expr): $($method:ident($($type:ty),*))*;)*) => {$($(
        fn $method<V: Visitor<'de>>(self, $(_: $type,)* visitor: V) -> Result<V::Value> {
            self.$target($argument, visitor)
        }
    )*)*};
}

/// A handwritten visitor may implement only the method for the type that it asks for.
macro_rules! integers {
    ($($method:ident $visit:ident)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
            if self.peek()? >= 0x40 {
                return self.any(false, visitor);
            }
            visitor.$visit(self.integer()?.try_into().map_err(Error::new)?)
        }
    )*};
}

impl<'de> Deserializer<'de> for &mut Decoder<'de> {
    type Error = Error;

    forward! {
        any(true): deserialize_any() deserialize_str() deserialize_bytes();
        any(false): deserialize_bool() deserialize_f32() deserialize_f64() deserialize_char() deserialize_string()
            deserialize_byte_buf() deserialize_unit() deserialize_unit_struct(&str) deserialize_ignored_any();
        scalar(false): deserialize_identifier();
        array(Depth::CONTAINER): deserialize_tuple(usize) deserialize_tuple_struct(&str, usize);
        map(Depth::CONTAINER): deserialize_map();
    }

    integers! {
        deserialize_u8 visit_u8 deserialize_u16 visit_u16 deserialize_u32 visit_u32 deserialize_u64 visit_u64 deserialize_u128 visit_u128
        deserialize_i8 visit_i8 deserialize_i16 visit_i16 deserialize_i32 visit_i32 deserialize_i64 visit_i64 deserialize_i128 visit_i128
    }

    /// In postcard and JSON, a type may write bytes and read a `Vec<u8>`.
    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        match self.peek()? {
            first @ 0x40..0x5c => self.bytes_as_array(first)?.array(Depth::CONTAINER, visitor),
            _ => self.array(Depth::CONTAINER, visitor),
        }
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &str,
        names: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value> {
        self.names = names;
        self.map(Depth::CONTAINER, visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        let first = self.peek()?;
        self.input.offset += usize::from(matches!(first, NULL | SOME));
        if first == NULL {
            return visitor.visit_none();
        }
        // Damaged bytes can repeat the tag, and each repetition takes as much stack as a container.
        let depth = self.depth.descend(if first == SOME { Depth::CONTAINER } else { Depth::WRAPPER })?;
        let value = visitor.visit_some(&mut *self);
        self.depth = depth;
        value
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, name: &str, visitor: V) -> Result<V::Value> {
        // It asks for a newtype, but writes and reads a struct.
        if name == "$serde_json::private::RawValue" {
            return self.map(Depth::CONTAINER, visitor);
        }
        let depth = self.depth.descend(Depth::WRAPPER)?;
        let value = visitor.visit_newtype_struct(&mut *self);
        self.depth = depth;
        value
    }

    fn deserialize_enum<V: Visitor<'de>>(self, _: &str, _: &[&str], visitor: V) -> Result<V::Value> {
        let mut parts = if (0x60..0x7c).contains(&self.peek()?) {
            Parts {
                outer_depth: self.depth,
                path_length: self.path.len(),
                position: 0,
                has_content: false,
                decoder: self,
            }
        } else {
            self.open(MAP, Depth::CONTAINER, &visitor)?
        };
        let value = visitor.visit_enum(&mut parts);
        parts.close(value.is_ok()).and(value)
    }
}

/// An open container.
struct Parts<'a, 'de> {
    decoder: &'a mut Decoder<'de>,
    outer_depth: Depth,
    path_length: usize,
    /// The start of the last part.
    position: usize,
    /// False for a variant that is only a name.
    has_content: bool,
}

impl<'de> Parts<'_, 'de> {
    /// After an error, the path stays as it is.
    fn close(self, is_ok: bool) -> Result<()> {
        self.decoder.depth = self.outer_depth;
        if is_ok {
            self.decoder.path.truncate(self.path_length);
            if self.has_content && !(self.decoder.packed.is_empty() && self.decoder.input.accept(END)?) {
                return Err(Error::new("the value has more parts than its type"));
            }
        }
        Ok(())
    }

    /// A `Deserialize` that ignores an error may consume nothing. Its collection would then grow until memory runs out.
    #[inline]
    fn advance(&mut self) -> Result<()> {
        let Decoder { input, packed, .. } = &*self.decoder;
        let position = input.drained.wrapping_add(input.offset).wrapping_sub(packed.len());
        if mem::replace(&mut self.position, position) == position && self.has_content {
            return Err(Error::new("the type does not read the value"));
        }
        Ok(())
    }

    #[inline]
    fn has_element(&mut self) -> Result<bool> {
        while self.decoder.peek()? == PACKED {
            if let Scalar::Packed(bytes) = self.decoder.input.scalar()? {
                self.decoder.packed.extend(bytes);
            }
        }
        if self.decoder.peek()? == END { Ok(false) } else { self.advance().map(|()| true) }
    }

    #[inline]
    fn has_key(&mut self) -> Result<bool> {
        self.decoder.path.truncate(self.path_length);
        let first = self.decoder.peek()?;
        self.decoder.is_key = (0x60..0x7c).contains(&first);
        if !self.decoder.is_key && first != END {
            self.decoder.path.extend(b"[]");
        }
        if first == END { Ok(false) } else { self.advance().map(|()| true) }
    }

    fn content(&mut self) -> Result<&mut Decoder<'de>> {
        if self.has_content { Ok(self.decoder) } else { Err(Error::new("the variant has no content")) }
    }
}

impl<'de> de::SeqAccess<'de> for Parts<'_, 'de> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        if self.has_element()? { seed.deserialize(&mut *self.decoder).map(Some) } else { Ok(None) }
    }
}

impl<'de> de::MapAccess<'de> for Parts<'_, 'de> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        if self.has_key()? { seed.deserialize(&mut *self.decoder).map(Some) } else { Ok(None) }
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value> {
        seed.deserialize(&mut *self.decoder)
    }
}

impl<'de> de::EnumAccess<'de> for &mut Parts<'_, 'de> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self)> {
        self.has_key()?;
        Ok((seed.deserialize(&mut *self.decoder)?, self))
    }
}

impl<'de> de::VariantAccess<'de> for &mut Parts<'_, 'de> {
    type Error = Error;

    fn unit_variant(self) -> Result<()> {
        if self.has_content { <()>::deserialize(&mut *self.decoder) } else { Ok(()) }
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value> {
        seed.deserialize(self.content()?)
    }

    fn tuple_variant<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value> {
        self.content()?.array(0, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(self, names: &'static [&'static str], visitor: V) -> Result<V::Value> {
        self.decoder.names = names;
        self.content()?.map(0, visitor)
    }
}
