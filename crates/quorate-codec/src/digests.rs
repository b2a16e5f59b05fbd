//! Digests by which two programs compare states, responses and requests. They are stored, so all versions must compute the same.

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::cbor::{Input, Scalar, mix};
use crate::walker::{Container, Content, Observer, Step, Walk, Walked, Walker, walk_compact, write};
use crate::{Digest, Error, Result, default_marks, encode};

/// As [`digest`](crate::digest), but [`Digest::fields`] also differs if a value has gained or lost a compact form.
///
/// A `String` that becomes a `Uuid` is stored alike, and has another compact form. That must not look like another value.
///
/// # Errors
///
/// As [`digest`](crate::digest).
pub fn comparison_digest<T: Serialize>(value: &T) -> Result<Digest> {
    Ok(with_forms(&walk_compact(&value)?))
}

/// The [`comparison_digest`] of a value, and a digest in which the order of each list counts too. That of a map, a `HashSet` or a
/// `BinaryHeap` does not.
///
/// # Errors
///
/// As [`digest`](crate::digest).
pub fn ordered_digest<T: Serialize>(value: &T) -> Result<(Digest, u64)> {
    walk_in_order(&value, true).or_else(|_| walk_in_order(&value, false))
}

/// A digest that stays the same if a type gains a field with a default, or reorders its fields. Lists count as in [`ordered_digest`].
///
/// # Errors
///
/// As [`encode`], and if the value is not serialized in the same way twice.
pub fn request_digest<T: Serialize + DeserializeOwned + 'static>(value: &T) -> Result<u64> {
    digest_without_defaults(&value, &encode(value)?.bytes)
}

fn walk_in_order(value: &dyn Walk, is_compact: bool) -> Result<(Digest, u64)> {
    let mut hasher = OrderedHasher::default();
    let walked = Walker::observed(&mut hasher, is_compact).run(value)?;
    Ok((with_forms(&walked), hasher.result))
}

fn with_forms(walked: &Walked) -> Digest {
    Digest { fields: walked.digest.fields.wrapping_add(walked.two_form_count), ..walked.digest }
}

fn digest_without_defaults(value: &dyn Walk, encoded: &[u8]) -> Result<u64> {
    let mut hasher = OrderedHasher::default();
    let mut marks = Input::new(default_marks(encoded));
    while marks.fill(1)? {
        hasher.omitted.push(marks.integer()?.try_into().map_err(Error::new)?);
    }

    let walked = write(value, Some(&mut hasher))?;
    // The marks are offsets, so they fit only the same bytes.
    if !hasher.omitted.is_empty() && !encoded.starts_with(&walked.bytes) {
        return Err(Error::new("it is serialized in another way each time"));
    }
    Ok(hasher.result)
}

#[derive(Default)]
struct OrderedHasher {
    /// The offsets of the fields that do not count, sorted.
    omitted: Vec<usize>,
    open: Vec<OpenPart>,
    result: u64,
}

struct OpenPart {
    place: PlaceInParent,
    /// The hash of its finished parts.
    hash: u64,
    /// The hash of the key whose value comes next.
    key: u64,
    is_unordered: bool,
}

enum PlaceInParent {
    Omitted,
    /// With the hash of its name or position.
    Named(u64),
    Element,
    Key,
    Value,
}

impl OpenPart {
    fn add_element(&mut self, hash: u64) {
        self.hash = if self.is_unordered { self.hash.wrapping_add(hash) } else { mix(self.hash, hash) };
    }

    fn add_entry(&mut self, key: u64, hash: u64) {
        self.hash = self.hash.wrapping_add(mix(key, hash));
    }
}

impl Observer for OrderedHasher {
    fn enter(&mut self, step: Step, hash: u64, offset: usize) {
        let place = match step {
            Step::Element => PlaceInParent::Element,
            Step::Key => PlaceInParent::Key,
            Step::Value(_) => PlaceInParent::Value,
            _ if step.is_field() && self.omitted.binary_search(&offset).is_ok() => PlaceInParent::Omitted,
            _ => PlaceInParent::Named(hash),
        };
        self.open.push(OpenPart { place, hash: 0, key: 0, is_unordered: false });
    }

    fn list_type(&mut self, type_name: &'static str) {
        let path = type_name.split('<').next().unwrap_or(type_name);
        if let Some(list) = self.open.last_mut() {
            list.is_unordered = path.ends_with("HashSet") || path.ends_with("BinaryHeap");
        }
    }

    fn leave(&mut self, content: &Content, digest: u64, _: &mut Vec<u8>) {
        let Some(part) = self.open.pop() else { return };
        let hash = match content {
            Content::Container(Container::List, _) => mix(1, part.hash),
            Content::Container(..) => mix(2, part.hash),
            _ => digest,
        };
        let Some(parent) = self.open.last_mut() else {
            self.result = hash;
            return;
        };

        match (part.place, content) {
            (PlaceInParent::Element, Content::Scalar(Scalar::Packed(bytes))) => {
                for byte in *bytes {
                    parent.add_element(Scalar::Unsigned((*byte).into()).digest());
                }
            }
            (PlaceInParent::Element, _) => parent.add_element(hash),
            (PlaceInParent::Named(name), _) => parent.add_entry(name, hash),
            (PlaceInParent::Key, _) => parent.key = hash,
            (PlaceInParent::Value, _) => parent.add_entry(parent.key, hash),
            (PlaceInParent::Omitted, _) => {}
        }
    }
}
