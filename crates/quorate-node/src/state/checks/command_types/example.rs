//! An *example* is a command or response that shows whether a program reads its *names*: its variants and fields, each in its context.

use std::collections::BTreeSet;

use quorate_codec::Name;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::state::application::command::{Encoding, unpanicked};
use crate::state::application::layout::{ValueLayout, path_text, signature};

/// Among the names of an example if they include the [beginnings](ValueLayout::beginnings) of its paths. Release 0.1.4 has none.
const HAS_BEGINNINGS: u64 = 0;

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Example {
    /// Only responses by position have examples. The caller checks the others when it decodes them.
    pub(super) is_response: bool,
    /// False while the command is only proposed.
    pub(super) is_applied: bool,
    /// The value as it is stored. JSON is followed by the named encoding, which tells the defaults of the writer.
    pub(super) forms: Vec<(Encoding, Vec<u8>)>,
    /// The [`ValueLayout`] of a value by position.
    pub(super) paths: BTreeSet<String>,
    /// The hashes and the stems of its names.
    pub(super) names: BTreeSet<u64>,
    /// The [`Name::open_parent`] of its new names.
    pub(super) open_parent: Option<u64>,
}

/// The command type or the response type of this program.
#[derive(Clone, Copy)]
pub(super) struct ValueType {
    pub(super) is_response: bool,
    decode: fn(Encoding, &[u8]) -> Result<Box<dyn AnyValue>, String>,
    /// Checks that a stored value and one in the named encoding decode to the same value.
    check_same: fn(Encoding, &[u8], &[u8]) -> Result<(), String>,
    /// The [`signature`] of a value by position.
    pub(super) signature: fn(&[u8]) -> Option<u32>,
}

/// A stored value, as this program reads it.
pub(super) struct Reading<'a> {
    value_type: ValueType,
    pub(super) encoding: Encoding,
    bytes: &'a [u8],
    pub(super) layout: ValueLayout,
    pub(super) names: Vec<Name>,
}

/// Why this program does not read an example.
pub(super) struct Mismatch {
    pub(super) cause: String,
    /// The names of another value, if the example decodes to one without an error.
    pub(super) misread_as: Option<Vec<Name>>,
}

trait AnyValue {
    fn layout(&self) -> ValueLayout;
    fn named(&self) -> Option<quorate_codec::Encoded>;
    fn encode(&self, encoding: Encoding) -> Option<Vec<u8>>;
    fn shrunk(&self) -> Option<Box<dyn AnyValue>>;
}

impl<T: Serialize + DeserializeOwned + 'static> AnyValue for T {
    fn layout(&self) -> ValueLayout {
        ValueLayout::of(self)
    }

    fn named(&self) -> Option<quorate_codec::Encoded> {
        quorate_codec::encode(self).ok()
    }

    fn encode(&self, encoding: Encoding) -> Option<Vec<u8>> {
        match encoding {
            Encoding::Postcard => postcard::to_stdvec(self).ok(),
            Encoding::Json => serde_json::to_vec(self).ok(),
            Encoding::Named => Some(self.named()?.bytes),
        }
    }

    fn shrunk(&self) -> Option<Box<dyn AnyValue>> {
        // A type may panic at a placeholder.
        Some(Box::new(quorate_codec::are_trials_allowed().then(|| quorate_codec::example(self))?.ok()?))
    }
}

impl ValueType {
    pub(super) fn of<T: Serialize + DeserializeOwned + 'static>(is_response: bool) -> Self {
        Self {
            is_response,
            decode: |encoding, bytes| Ok(Box::new(encoding.decode::<T>(bytes)?)),
            check_same: |encoding, stored, named| {
                let stored = encoding.decode::<T>(stored)?;
                let named = Encoding::Named.decode::<T>(named)?;
                unpanicked(|| quorate_codec::check_same(&named, &stored))?.map_err(|error| error.to_string())
            },
            signature: |bytes| {
                unpanicked(|| Some(signature(&postcard::from_bytes::<T>(bytes).ok()?, None))).ok()?
            },
        }
    }

    pub(super) fn read(self, encoding: Encoding, bytes: &[u8]) -> Result<Reading<'_>, String> {
        let (layout, named) = unpanicked(|| {
            (self.decode)(encoding, bytes).map(|value| match encoding {
                Encoding::Postcard => (value.layout(), None),
                _ => (ValueLayout::default(), value.named()),
            })
        })??;
        let names = Vec::from_iter(named.iter().flat_map(|named| named.names()));
        // A reader that knows a field may reject its default, or its absence. By name, that is rare, and no reason to wait for a member
        // that is down. So these names borrow the stem of another.
        let stem = names.first().filter(|_| encoding == Encoding::Named).map(|name| name.stem);
        let plain = layout.paths.keys().copied().chain(named.iter().flat_map(|named| named.defaults()));
        let plain = plain.map(|hash| Name { hash, stem: stem.unwrap_or(hash), open_parent: None });
        let salt = u64::from(encoding.number()) << 1 | u64::from(self.is_response);
        // Examples of 0.1.4 lack the beginnings, which is no reason to wait for a member either.
        let stem = layout.paths.keys().next().copied().unwrap_or_default();
        let beginnings = layout.beginnings.keys().map(|hash| Name { hash: *hash, stem, open_parent: None });
        let names = plain.chain(beginnings).chain(names);
        let names =
            names.map(|name| Name { hash: name.hash ^ salt, stem: name.stem ^ salt, ..name }).collect();
        Ok(Reading { value_type: self, encoding, bytes, layout, names })
    }

    /// Checks that this program reads an example as it was written.
    pub(super) fn check(self, example: &Example) -> Result<(), Mismatch> {
        let noun = if self.is_response { "response" } else { "command" };
        for (encoding, bytes) in &example.forms {
            let reading = self.read(*encoding, bytes).map_err(|error| {
                let paths = example.paths.iter().take(8).map(|path| format!(" `{path}`"));
                let cause = format!("a {noun}{} cannot be read: {error}", paths.collect::<String>());
                Mismatch { cause, misread_as: None }
            })?;
            let paths = reading.paths();
            if paths != example.paths {
                let [written, read] = [example.paths.difference(&paths), paths.difference(&example.paths)]
                    .map(|mut paths| paths.next().cloned().unwrap_or_default());
                let cause =
                    format!("`{written}` of a {noun} is stored by position, and would be read as `{read}`");
                return Err(Mismatch { cause, misread_as: Some(reading.names) });
            }
            if let Some(path) = reading.moved_path(example) {
                let cause = format!(
                    "`{path}` of a {noun} is stored by position, and this program has it at another one"
                );
                return Err(Mismatch { cause, misread_as: Some(reading.names) });
            }
        }
        // In JSON, a flattened map also collects fields with their default.
        let [(Encoding::Json, json), (_, named)] = &example.forms[..] else { return Ok(()) };
        (self.check_same)(Encoding::Json, json, named).map_err(|error| Mismatch {
            cause: format!("a {noun} cannot be read: {error}"),
            misread_as: None,
        })
    }

    /// An example with the fields that it lacks, and that this program fills with their defaults. `None` if it lacks none, or if a default
    /// differs each time.
    pub(super) fn complete(self, example: &Example) -> Option<Vec<u8>> {
        let (encoding, bytes) =
            example.forms.first().filter(|(encoding, _)| *encoding != Encoding::Postcard)?;
        let completed = self.with(*encoding, bytes, |value| value.encode(Encoding::Named))?;
        let is_new = example.forms.iter().all(|(_, form)| *form != completed);
        (is_new && self.check_defaults(example, &completed).is_ok()).then_some(completed)
    }

    /// Checks that this program gives an example the defaults with which an earlier one has [completed](Self::complete) it. Members replay
    /// different parts of the log, so with other defaults they would get different states.
    pub(super) fn check_defaults(self, example: &Example, completed: &[u8]) -> Result<(), String> {
        // The former program, to which an operator goes back, lacks the added field.
        if self.read(Encoding::Named, completed).is_err() {
            return Ok(());
        }
        let Some((encoding, bytes)) = example.forms.first() else { return Ok(()) };
        unpanicked(|| (self.check_same)(*encoding, bytes, completed))?
    }

    fn with<R>(
        self,
        encoding: Encoding,
        bytes: &[u8],
        run: impl FnOnce(&dyn AnyValue) -> Option<R>,
    ) -> Option<R> {
        unpanicked(|| run(&*(self.decode)(encoding, bytes).ok()?)).ok()?
    }
}

impl Example {
    pub(super) fn id(&self) -> u64 {
        self.forms.first().map_or(0, |(_, bytes)| xxhash_rust::xxh3::xxh3_64(bytes))
    }
}

impl Mismatch {
    /// A command that was only proposed may never have entered the log. If it has, a program that cannot decode it stops there.
    pub(super) fn excludes_program(&self, example: &Example) -> bool {
        example.is_applied || self.misread_as.is_some()
    }
}

impl Reading<'_> {
    /// An example with the same names. It has none of the value's strings and numbers, unless the type rejects their replacement.
    pub(super) fn example(&self) -> Example {
        let Self { value_type, encoding, bytes, .. } = *self;
        let shrunk = value_type.with(encoding, bytes, |value| value.shrunk()?.encode(encoding));
        let shrunk = shrunk.as_ref().and_then(|bytes| value_type.read(encoding, bytes).ok());
        let kept = shrunk.as_ref().filter(|shrunk| shrunk.layout.covers(&self.layout)).unwrap_or(self);
        let mut example = kept.whole();
        example.names.extend(self.hashes());
        example
    }

    /// The value itself as an example.
    pub(super) fn whole(&self) -> Example {
        let mut forms = vec![(self.encoding, self.bytes.to_vec())];
        if self.encoding == Encoding::Json {
            let named =
                self.value_type.with(self.encoding, self.bytes, |value| value.encode(Encoding::Named));
            forms.extend(named.map(|bytes| (Encoding::Named, bytes)));
        }
        Example {
            is_response: self.value_type.is_response,
            is_applied: false,
            forms,
            paths: self.paths(),
            names: self
                .hashes()
                .chain((!self.layout.beginnings.is_empty()).then_some(HAS_BEGINNINGS))
                .collect(),
            open_parent: None,
        }
    }

    fn hashes(&self) -> impl Iterator<Item = u64> {
        self.names.iter().flat_map(|name| [name.hash, name.stem])
    }

    /// A path of a value by position that has another position in the example. The text of a path does not show that.
    fn moved_path(&self, example: &Example) -> Option<String> {
        // By position, the names are those of the paths and their beginnings, in this order.
        let has_beginnings = example.names.contains(&HAS_BEGINNINGS);
        let beginnings = self.layout.beginnings.values().take_while(|_| has_beginnings);
        let mut paths = self.layout.paths.values().chain(beginnings).zip(&self.names);
        paths.find(|(_, name)| !example.names.contains(&name.hash)).map(|(path, _)| path_text(path))
    }

    /// Whether the bytes have the names of this reading. JSON of another program may have an alias, or lack a field.
    pub(super) fn has_own_names(&self) -> bool {
        let parse = |bytes: &[u8]| quorate_codec::digest(&serde_json::from_slice::<Value>(bytes).ok()?).ok();
        self.encoding != Encoding::Json
            || parse(self.bytes)
                == self
                    .value_type
                    .with(self.encoding, self.bytes, |value| parse(&value.encode(self.encoding)?))
    }

    fn paths(&self) -> BTreeSet<String> {
        self.layout.paths.values().map(|path| path_text(path)).collect()
    }
}
