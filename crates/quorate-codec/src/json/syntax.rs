//! The tokens of valid JSON.

use std::borrow::Cow;
use std::ops::Range;

use super::numeral::Numeral;
use crate::cbor::{Scalar, part};
use crate::tree::{Kind, Syntax, Token};
use crate::{Error, Result};

/// Finds the parts in valid text. A `serde_json::Value` would round large numbers and drop repeated keys.
pub(super) enum Json {
    /// Two numbers are equal if they have the same value.
    Exact,
    /// Two fractions are equal if they round to the same `f64`.
    Rounding,
}

impl Syntax for Json {
    fn token(&self, bytes: &[u8], offset: usize, parent: Kind) -> Result<Token> {
        let mut head = next_token(bytes, offset);
        let mut name = 0;
        if parent == Kind::Map && matches!(bytes.get(head.start), Some(b'"')) {
            name = Scalar::Text(&unquoted(part(bytes, head.clone()))).digest();
            head = next_token(bytes, head.end);
        }
        match bytes.get(head.start) {
            Some(b'[') => Ok(Token::Begin { kind: Kind::Array, name, head, own: b'['.into() }),
            Some(b'{') => Ok(Token::Begin { kind: Kind::Map, name, head, own: b'{'.into() }),
            Some(b']' | b'}') => Ok(Token::End { end: head.end }),
            Some(_) => {
                let own = Scalar::Text(&self.normalize(part(bytes, head.clone()))).digest();
                Ok(Token::Begin { kind: Kind::Scalar, name, own, head })
            }
            None => Err(Error::new("the text ends within a value")),
        }
    }

    fn name<'a>(&self, bytes: &'a [u8], start: usize) -> Cow<'a, [u8]> {
        unquoted(part(bytes, next_token(bytes, start)))
    }
}

impl Json {
    /// One spelling for equal scalars. These then need no trials, of which a large map would take too many.
    fn normalize<'a>(&self, token: &'a [u8]) -> Cow<'a, [u8]> {
        let text = unquoted(token);
        let number = match self {
            Self::Exact => Numeral::parse(&text).map(|numeral| numeral.canonical()),
            Self::Rounding if token.contains(&b'.') => {
                serde_json::from_slice::<f64>(token).ok().map(|number| number.to_string())
            }
            Self::Rounding => None,
        };
        number.map_or(text, |number| number.into_bytes().into())
    }
}

/// Whether two valid texts differ only in white space.
pub(super) fn has_same_tokens(ours: &[u8], theirs: &[u8]) -> bool {
    tokens(ours).eq(tokens(theirs))
}

/// The brackets, braces and scalars of valid text.
pub(super) fn tokens(bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut offset = 0;
    std::iter::from_fn(move || {
        let token = next_token(bytes, offset);
        offset = token.end;
        (!token.is_empty()).then(|| part(bytes, token))
    })
}

/// The next bracket, brace or scalar of valid text. Empty at the end.
fn next_token(bytes: &[u8], offset: usize) -> Range<usize> {
    let mut rest = part(bytes, offset..bytes.len());
    while let [b',' | b':' | ..=b' ', tail @ ..] = rest {
        rest = tail;
    }
    let start = bytes.len() - rest.len();
    let length = match rest {
        [b'[' | b']' | b'{' | b'}', ..] => 1,
        [b'"', content @ ..] => rest.len() - after_string(content).len(),
        _ => rest.iter().position(|byte| matches!(byte, b',' | b']' | b'}' | ..=b' ')).unwrap_or(rest.len()),
    };
    start..start + length
}

/// The text after the closing quote.
fn after_string(mut text: &[u8]) -> &[u8] {
    loop {
        match text {
            [b'"', rest @ ..] => return rest,
            [b'\\', _, rest @ ..] | [_, rest @ ..] => text = rest,
            [] => return text,
        }
    }
}

/// A string without its quotes and escapes, or any other token as it is.
pub(super) fn unquoted(token: &[u8]) -> Cow<'_, [u8]> {
    match token {
        [b'"', content @ .., b'"'] if !content.contains(&b'\\') => content.into(),
        [b'"', ..] => {
            serde_json::from_slice::<String>(token).map_or(token.into(), |text| text.into_bytes().into())
        }
        _ => token.into(),
    }
}
