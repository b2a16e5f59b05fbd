//! The types whose encoded bytes are known to sort as their `Ord` does, and [`Unordered`] for all others.

use std::collections::BTreeSet;
use std::marker::PhantomData;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::num::NonZero;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use quorate_node::{Failed, Time};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{Key, KeyEncoder};
use crate::Value;

/// Makes a key, or a part of one, of a serde type with `Ord` whose stored order is unknown. It opens all tables of release 0.1.5.
///
/// Such a table has [`get`](crate::View::get) and [`all`](crate::View::all), and [prefixes](crate::View::with_prefix) that end before
/// this part. Ranges do not compile, because this type lacks `Ord`.
///
/// Two keys name the same row if they serialize alike in a format that is not human-readable. A `SocketAddr` lacks its scope there, and a
/// `Decimal` keeps its trailing zeros. A key with a float, a map or a skipped field is [rejected](crate::Rejection::Unstorable), and so is
/// one that is formatted as text, such as a date of chrono.
///
/// ```
/// # use {quorate_tables::{Error, Table, Unordered, View, tables}, std::path::PathBuf};
/// # struct Drive;
/// tables! {
///     for Drive;
///     /// The size of each file, by user and path.
///     const FILES: Table<(u64, Unordered<PathBuf>), u64> = Table::new("files");
/// }
///
/// fn number_of_files(view: &View, user: u64) -> Result<u64, Error> {
///     view.with_prefix(FILES, &(user,)).count()
/// }
/// ```
///
/// ```compile_fail,E0277
/// # use {quorate_tables::{Table, Unordered, View}, std::path::PathBuf};
/// fn later_files(view: &View, files: Table<Unordered<PathBuf>, u64>, first: PathBuf) {
///     let _ = view.range(files, Unordered(first)..);
/// }
/// ```
///
/// ```compile_fail,E0277
/// # use {quorate_tables::{Table, Unordered, View}, std::collections::HashSet};
/// fn all_teams(view: &View, teams: Table<Unordered<HashSet<u64>>, String>) {
///     let _ = view.all(teams);
/// }
/// ```
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Unordered<K>(pub K);

// `Ord` keeps out hash tables, whose equal values serialize in different orders.
impl<K: Value + Ord> Key for Unordered<K> {
    fn encode_key(&self, encoder: &mut KeyEncoder) {
        encoder.serialized(&self.0);
    }
}

macro_rules! as_serialized {
    ($($type:ty),*) => {$(
        impl Key for $type {
            fn encode_key(&self, encoder: &mut KeyEncoder) {
                encoder.serialized(self);
            }
        }
    )*};
}

macro_rules! integers {
    ($($type:ty),*) => { as_serialized!($($type, NonZero<$type>),*); };
}

integers!(u8, u16, u32, u64, u128, usize, i8, i16, i32, i64, i128, isize);
as_serialized!((), bool, char, String, Box<str>, Bytes, Uuid);
as_serialized!(Time, Duration, SystemTime, IpAddr, Ipv4Addr, Ipv6Addr);

impl<T: 'static> Key for PhantomData<T> {
    fn encode_key(&self, _: &mut KeyEncoder) {}
}

impl<K: Key> Key for Box<K> {
    fn encode_key(&self, encoder: &mut KeyEncoder) {
        K::encode_key(self, encoder);
    }
}

impl<K: Key> Key for Option<K> {
    fn encode_key(&self, encoder: &mut KeyEncoder) {
        encoder.option(self.is_some());
        if let Some(key) = self {
            key.encode_key(encoder);
        }
    }
}

impl<K: Key, E: Key> Key for Result<K, E> {
    fn encode_key(&self, encoder: &mut KeyEncoder) {
        match self {
            Ok(key) => {
                encoder.variant(0, "Ok");
                key.encode_key(encoder);
            }
            Err(key) => {
                encoder.variant(1, "Err");
                key.encode_key(encoder);
            }
        }
    }
}

impl<K: Key> Key for Vec<K> {
    fn encode_key(&self, encoder: &mut KeyEncoder) {
        encode_list(self, encoder);
    }
}

impl<K: Key + Ord> Key for BTreeSet<K> {
    fn encode_key(&self, encoder: &mut KeyEncoder) {
        encode_list(self, encoder);
    }
}

fn encode_list<'a, K: Key>(elements: impl IntoIterator<Item = &'a K>, encoder: &mut KeyEncoder) {
    for element in elements {
        encoder.element();
        element.encode_key(encoder);
    }
    encoder.end_list();
}

impl<K: Key, const N: usize> Key for [K; N]
where
    Self: Value,
{
    fn encode_key(&self, encoder: &mut KeyEncoder) {
        self.iter().for_each(|element| element.encode_key(encoder));
    }
}

/// Implements `Key` for the tuple of these elements, and for each shorter one.
macro_rules! tuples {
    () => {};
    ($first:ident $($rest:ident)*) => {
        impl<$first: Key, $($rest: Key),*> Key for ($first, $($rest),*) {
            #[expect(non_snake_case, reason = "each element has the name of its type")]
            fn encode_key(&self, encoder: &mut KeyEncoder) {
                let ($first, $($rest),*) = self;
                $first.encode_key(encoder);
                $($rest.encode_key(encoder);)*
            }

            fn encode_prefix(elements: &[&str], encoder: &mut KeyEncoder) -> Result<(), Failed> {
                let Some((first, rest)) = elements.split_first() else { return Ok(()) };
                serde_json::from_str::<$first>(first)?.encode_key(encoder);
                if rest.is_empty() {
                    return Ok(());
                }
                if elements.len() > [stringify!($first), $(stringify!($rest)),*].len() {
                    return Err("it has more elements than the key".into());
                }
                <($($rest,)*)>::encode_prefix(rest, encoder)
            }
        }
        tuples!($($rest)*);
    };
}

tuples!(A B C D E F G H I J K L);
