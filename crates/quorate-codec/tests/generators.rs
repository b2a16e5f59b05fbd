//! Values and versions of types, drawn from a seed. The file needs only serde and `serde_json`, so that other tests can include it.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ffi::CString;
use std::fmt::Debug;
use std::hash::Hash;
use std::net::IpAddr;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

pub(crate) trait Data: Serialize + DeserializeOwned + Debug + Send + Sync + 'static {}
impl<T: Serialize + DeserializeOwned + Debug + Send + Sync + 'static> Data for T {}

pub(crate) struct Random(pub(crate) u64);

impl Random {
    pub(crate) fn below(&mut self, end: usize) -> usize {
        (self.bits() % end as u64) as usize
    }

    fn bits(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let product = u128::from(self.0) * u128::from(self.0 ^ 0xd6e8_feb8_6659_fd93);
        product as u64 ^ (product >> 64) as u64
    }

    /// Of any width.
    fn number(&mut self) -> u64 {
        self.bits() >> self.below(64)
    }

    fn pick<T: Clone>(&mut self, values: &[T]) -> T {
        values[self.below(values.len())].clone()
    }

    fn text(&mut self) -> String {
        self.many(|random| random.pick(&["", "a", "-0", "\"", "\0", "ü🦀", "longer than twenty-four bytes"]))
    }

    fn many<T, C: FromIterator<T>>(&mut self, mut draw: impl FnMut(&mut Self) -> T) -> C {
        (0..self.below(5)).map(|_| draw(self)).collect()
    }
}

/// A value of serde's data model.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum Any {
    #[serde(skip)]
    #[expect(dead_code, reason = "it shifts the positions of the other variants")]
    Skipped,
    Unit,
    Units((), Unit, Option<()>, [u8; 0]),
    Unsigned(u8, u16, u32, u64),
    Signed(i8, i16, i32, i64),
    Wide(u128, i128),
    Floats(f32, f64),
    Text(char, String, CString),
    Bytes(Vec<u8>, [u8; 2], Vec<Option<u8>>),
    Options(Option<Option<Option<bool>>>),
    Json(Option<Value>),
    Address(IpAddr),
    Struct {
        #[serde(default, skip_serializing_if = "String::is_empty", rename = "Text")]
        text: String,
        #[serde(default)]
        number: u8,
        next: Option<Newtype>,
    },
    Map(BTreeMap<Pair, Any>),
    Nested(Box<Nested<Any, Pair>>),
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Unit;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Newtype(Box<Any>);

#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Pair(i8, String);

impl Any {
    pub(crate) fn draw(random: &mut Random) -> Self {
        // Serde itself cannot read 128 bits behind `tag`, `untagged` or `flatten`.
        let wide = u128::from(random.bits()) << random.below(65);
        if random.below(16) == 0 { Self::Wide(wide, !wide as i128) } else { Self::within(random, 3) }
    }

    fn within(random: &mut Random, depth: usize) -> Self {
        let (number, text) = (random.number(), random.text());
        let inner = |random: &mut Random| Self::within(random, depth - 1);
        let pair = |random: &mut Random| Pair(random.bits() as i8, random.text());
        match random.below(if depth == 0 { 10 } else { 20 }) {
            0 => Self::Unit,
            1 => Self::Units((), Unit, random.pick(&[None, Some(())]), []),
            2 => Self::Unsigned(number as u8, number as u16, number as u32, number),
            3 => Self::Signed(number as i8, number as i16, number as i32, !number as i64),
            4 => Self::Floats(
                number as f32 / 3.0,
                random.pick(&[-0.0, 0.1, 1.0, 5e-324, f64::MAX, f64::NEG_INFINITY]),
            ),
            5 => Self::Text(
                random.pick(&['\0', 'x', '🦀']),
                text,
                CString::new(random.text()).unwrap_or_default(),
            ),
            6 => Self::Bytes(
                text.into(),
                [number as u8, 0],
                random.many(|random| random.pick(&[None, Some(200)])),
            ),
            7 => Self::Options(random.pick(&[None, Some(None), Some(Some(None)), Some(Some(Some(false)))])),
            8 => Self::Json(random.pick(&[
                None,
                Some(Value::Null),
                Some(json!({ text: [number, -1, 1.0, null, {}] })),
            ])),
            9 => Self::Address(
                random.pick(&[IpAddr::from([number as u8; 4]), IpAddr::from([number as u16; 8])]),
            ),
            10..13 => Self::Struct {
                text,
                number: random.pick(&[0, 9]),
                next: (number > 999).then(|| Newtype(inner(random).into())),
            },
            13 => Self::Map(random.many(|random| (pair(random), inner(random)))),
            _ => Self::Nested(Nested::draw(random, &inner, &pair).into()),
        }
    }
}

/// Values and keys in each kind of container, and behind each attribute.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum Nested<T, K: Eq + Hash = T> {
    List(Vec<T>),
    Set(HashSet<K>),
    Map(HashMap<K, T>),
    Internal(Internal<T>),
    Adjacent(Adjacent<T>),
    Untagged(Untagged<T>),
    Flattened {
        value: T,
        #[serde(flatten)]
        rest: BTreeMap<u64, T>,
    },
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type")]
pub(crate) enum Internal<T> {
    One { value: T },
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type", content = "content")]
pub(crate) enum Adjacent<T> {
    One(T),
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
pub(crate) enum Untagged<T> {
    Number(u8),
    One(T),
}

impl<T, K: Eq + Hash> Nested<T, K> {
    fn draw(random: &mut Random, value: &dyn Fn(&mut Random) -> T, key: &dyn Fn(&mut Random) -> K) -> Self {
        match random.below(7) {
            0 => Self::List(random.many(value)),
            1 => Self::Set(random.many(key)),
            2 => Self::Map(random.many(|random| (key(random), value(random)))),
            3 => Self::Internal(Internal::One { value: value(random) }),
            4 => Self::Adjacent(Adjacent::One(value(random))),
            5 => Self::Untagged(Untagged::One(value(random))),
            _ => Self::Flattened {
                value: value(random),
                rest: random.many(|random| (random.number(), value(random))),
            },
        }
    }
}

impl<V: Version> Nested<V> {
    pub(crate) fn draw_version(random: &mut Random) -> Self {
        let uses_news = random.below(2) == 0;
        let draw = |random: &mut Random| {
            let mut meaning =
                Meaning { id: random.below(4) as u64, limit: random.pick(&[0, 3, 3, 9]), extra: 3, kind: 0 };
            match random.below(if uses_news { 4 } else { 1 }) {
                0 => {}
                1 => meaning.id = random.number(),
                2 => meaning.extra = random.pick(&[0, 9]),
                _ => meaning.kind = 1,
            }
            V::nearest(meaning)
        };
        Self::draw(random, &draw, &draw)
    }

    /// What the value means in all versions.
    pub(crate) fn meanings(&self) -> Vec<Meaning> {
        let mut parts: Vec<Vec<&V>> = match self {
            Self::List(values) => vec![values.iter().collect()],
            Self::Set(keys) => keys.iter().map(|key| vec![key]).collect(),
            Self::Map(entries) => entries.iter().map(|(key, value)| vec![key, value]).collect(),
            Self::Internal(Internal::One { value })
            | Self::Adjacent(Adjacent::One(value))
            | Self::Untagged(Untagged::One(value)) => vec![vec![value]],
            Self::Untagged(Untagged::Number(_)) => Vec::new(),
            Self::Flattened { value, rest } => vec![rest.values().chain([value]).collect()],
        };
        parts.sort_by_key(|part| part.first().map(|first| first.meaning()));
        parts.concat().into_iter().map(V::meaning).collect()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Meaning {
    id: u64,
    limit: u8,
    extra: u8,
    /// The variant, or from 2 on the content of a flattened map.
    kind: u8,
}

/// A version of one type.
pub(crate) trait Version: Data + Clone + Eq + Hash {
    /// Whether it differs from [`First`] only by legal changes. Two such versions must exchange each meaning that both can hold.
    const IS_LEGAL: bool;
    fn nearest(meaning: Meaning) -> Self;
    fn meaning(&self) -> Meaning;
}

macro_rules! versions {
    ($($name:ident, $legal:literal, { $($fields:tt)* }, |$from:ident| $nearest:expr, |$own:ident| $meaning:expr;)*) => {$(
        #[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
        pub(crate) struct $name { $($fields)* }

        impl Version for $name {
            const IS_LEGAL: bool = $legal;

            fn nearest($from: Meaning) -> Self {
                $nearest
            }

            fn meaning(&self) -> Meaning {
                let $own = self;
                $meaning
            }
        }
    )*};
}

versions! {
    First, true, { id: u8, limit: u8, kind: Kind },
        |m| Self { id: m.id as u8, limit: m.limit, kind: Kind::Old },
        |v| Meaning { id: v.id.into(), limit: v.limit, extra: 3, kind: 0 };
    Extended, true, { #[serde(default = "three")] extra: u8, kind: MoreKinds, limit: Box<u8>, id: u64 },
        |m| Self { id: m.id, limit: m.limit.into(), extra: m.extra, kind: [MoreKinds::Old, MoreKinds::New][usize::from(m.kind == 1)] },
        |v| Meaning { id: v.id, limit: *v.limit, extra: v.extra, kind: (v.kind == MoreKinds::New).into() };
    Skipping, true, { id: u8, limit: u8, kind: Kind, #[serde(default = "three", skip_serializing_if = "is_three")] extra: u8 },
        |m| Self { id: m.id as u8, limit: m.limit, extra: m.extra, kind: Kind::Old },
        |v| Meaning { id: v.id.into(), limit: v.limit, extra: v.extra, kind: 0 };
    Flattening, true, { #[serde(flatten)] all: Skipping }, |m| Self { all: Skipping::nearest(m) }, |v| v.all.meaning();
    Renamed, false, { id: u8, #[serde(default = "three")] maximum: u8, kind: Kind },
        |m| Self { id: m.id as u8, maximum: m.limit, kind: Kind::Old },
        |v| Meaning { id: v.id.into(), limit: v.maximum, extra: 3, kind: 0 };
    Collecting, false, { id: u8, limit: u8, kind: Kind, #[serde(flatten)] rest: BTreeMap<String, u8> },
        |m| Self { id: m.id as u8, limit: m.limit, kind: Kind::Old,
            rest: (m.extra != 3).then(|| ("extra".to_owned(), m.extra)).into_iter().collect() },
        |v| Meaning { id: v.id.into(), limit: v.limit, extra: 3, kind: v.rest.values().map(|value| value + 2).sum() };
    Ignoring, false, { id: u8, #[serde(skip_deserializing, default = "three")] limit: u8, kind: Kind },
        |m| Self { id: m.id as u8, limit: 3, kind: Kind::Old },
        |v| Meaning { id: v.id.into(), limit: v.limit, extra: 3, kind: 0 };
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
enum Kind {
    #[serde(other)]
    Old,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
enum MoreKinds {
    New,
    Old,
}

fn three() -> u8 {
    3
}

fn is_three(number: &u8) -> bool {
    *number == 3
}
