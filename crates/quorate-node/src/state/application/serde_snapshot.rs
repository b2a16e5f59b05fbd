//! The snapshot of a state with serde's traits: the number of its [`Layout`], a [`StateHeader`] if the layout has one, and the state.
//! Functions block.
//!
//! The layout comes first, and depends on whether the state decodes to the same value. So the bytes are needed twice. A node keeps
//! them in a temporary file. A direct call of `write_snapshot` has no disk, and keeps them in memory.
//!
//! A pipe from the encoder to the decoder would need neither. But both run code of the application, and deadlock if that shares a lock.

mod borrowing;

use std::cell::{Cell, RefCell};
use std::io::{self, BufReader, BufWriter, Cursor, Read, Write};
use std::rc::Rc;

use bytes::Bytes;
use quorate_codec::is_dropped;
use quorate_codec::{Arena, StateHeader};
use serde::Serialize;
use serde::de::DeserializeOwned;

use self::borrowing::{BorrowingJson, JsonContext, PostcardInput, UntypedValues};
use crate::api::error::UNSAVABLE;
use crate::state::application::command::{Encoding, invalid, unpanicked};
use crate::state::application::error::{StateError, StateErrorKind};
use crate::state::application::stream::{read_checked, write_checked};

/// The path of the whole state, as a dropped field.
const ALL_FIELDS: &[&str] = &[""];

/// Stores what its argument writes, and returns two readers of these bytes.
pub(crate) type Scratch =
    dyn Fn(&mut dyn FnMut(&mut dyn Write) -> io::Result<()>) -> io::Result<[Box<dyn Read>; 2]> + Send + Sync;

/// Owns a state, and writes it in an encoding.
type Encoder<'a> = Rc<dyn Fn(Encoding, &mut dyn Write) -> Result<(), String> + 'a>;

#[derive(Clone, Copy)]
struct Layout {
    number: u8,
    encoding: Encoding,
    has_header: bool,
}

/// Who writes a state.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum StateWriter {
    /// A node, which always writes a header.
    Node,
    /// The application, by a call of `write_snapshot`. It gets JSON without a header if that holds the state. Members may compare these
    /// bytes, as a part of a larger state, and a header has a sample that depends on the order of hash maps.
    Application,
}

impl StateWriter {
    /// The layouts to try, in this order.
    fn layouts(self, is_decodable_by_name: bool) -> Vec<Layout> {
        let may_write = |layout: &Layout| match layout.encoding {
            Encoding::Named => true,
            _ if layout.has_header => !is_decodable_by_name,
            Encoding::Json => self == Self::Application,
            Encoding::Postcard => self == Self::Application && IS_COMPARING.get(),
        };
        LAYOUTS.into_iter().filter(may_write).collect()
    }
}

thread_local! {
    static IS_COMPARING: Cell<bool> = const { Cell::new(false) };
}

/// A writer takes the first of its layouts that holds the state. The last two are for types that do not decode from the named encoding.
const LAYOUTS: [Layout; 5] = [
    Layout { number: 2, encoding: Encoding::Json, has_header: false },
    Layout { number: 1, encoding: Encoding::Postcard, has_header: false },
    Layout { number: 3, encoding: Encoding::Named, has_header: true },
    Layout { number: 4, encoding: Encoding::Json, has_header: true },
    Layout { number: 5, encoding: Encoding::Postcard, has_header: true },
];

/// Runs code of the application whose snapshots are only compared, and never read.
///
/// Its calls of `write_snapshot` then write postcard without a header if JSON cannot hold a state. A stored snapshot must not have that
/// layout, because a program with reordered fields would misread it.
pub(crate) fn for_comparison<T>(run: impl FnOnce() -> T) -> Result<T, String> {
    let before = IS_COMPARING.replace(true);
    let result = unpanicked(run);
    IS_COMPARING.set(before);
    result
}

/// Whether a snapshot has failed because of its temporary file, which the caller must not blame on the state machine.
pub(crate) fn is_scratch_error(error: &io::Error) -> bool {
    StateError::within(error)
        .is_some_and(|error| matches!(error.kind(), StateErrorKind::NoSpace | StateErrorKind::File))
}

/// The error for a state that this program does not read.
pub(crate) fn unreadable_state(cause: impl std::fmt::Display) -> io::Error {
    StateError::unreadable(format!("the state cannot be read: {cause}")).into_io()
}

pub(crate) fn write<S: Serialize + DeserializeOwned>(
    state: S,
    out: &mut dyn Write,
    scratch: &Scratch,
    writer: StateWriter,
) -> io::Result<()> {
    // This comes first, because it rejects a nesting at which JSON and postcard would overflow the stack.
    let header = StateHeader::of(&state).map_err(unsavable)?;
    write_with_header(state, &header, out, scratch, writer)
}

/// As [`write`], without an output. No other program reads the result, so it needs no trials for the default marks.
pub(crate) fn check<S: Serialize + DeserializeOwned>(state: S, scratch: &Scratch) -> io::Result<()> {
    let header = StateHeader::without_trials(&state).map_err(unsavable)?;
    write_with_header(state, &header, &mut io::sink(), scratch, StateWriter::Node)
}

fn write_with_header<S: Serialize + DeserializeOwned>(
    state: S,
    header: &StateHeader,
    out: &mut dyn Write,
    scratch: &Scratch,
    writer: StateWriter,
) -> io::Result<()> {
    let layouts = writer.layouts(header.is_decodable_by_name::<S>());
    let encoder: Encoder<'_> = Rc::new(move |encoding, out| encode(encoding, &state, out));
    let check = |encoding, input: &mut dyn Read| {
        header.check_same(&decode::<S>(encoding, input, ALL_FIELDS)?.0).map_err(text)
    };
    write_first_layout(&layouts, header, encoder, &check, out, scratch)
}

/// Refuses to lose a value, except at the paths that are `dropped`.
pub(crate) fn read<S: Serialize + DeserializeOwned>(input: &mut dyn Read, dropped: &[&str]) -> io::Result<S> {
    let layout = read_layout(input)?;
    let read = read_checked(input, |input| match layout {
        Layout { has_header: true, encoding, .. } => {
            let header = StateHeader::read(input).map_err(text)?;
            let state = decode::<S>(encoding, input, ALL_FIELDS)?.0;
            header.lost(&state).map(|lost| (state, lost)).map_err(text)
        }
        Layout { encoding, .. } => decode_without_header(encoding, input, dropped),
    });
    let (state, mut lost) = read?.map_err(|cause| unreadable(layout, &cause))?;
    lost.retain(|path| !is_dropped(path, dropped));
    quorate_codec::Error::refuse_lost(lost).map(|()| state).map_err(|cause| {
        unreadable_state(format!(
            "{cause}. Use the program that wrote it, or a newer one. Keep the name of a renamed field with `serde(rename)`. \
             To drop or convert a field on purpose, add its path to StateMachine::DROPPED_FIELDS; in your own call of `read_snapshot`, \
             use `read_snapshot_dropping`"
        ))
    })
}

/// A [`Scratch`] without a disk.
pub(crate) fn in_memory(
    write: &mut dyn FnMut(&mut dyn Write) -> io::Result<()>,
) -> io::Result<[Box<dyn Read>; 2]> {
    let mut bytes = Vec::new();
    write(&mut bytes)?;
    let bytes = Cursor::new(Bytes::from(bytes));
    Ok([Box::new(bytes.clone()), Box::new(bytes)])
}

/// The part of [`write`] that is not compiled for each type.
fn write_first_layout(
    layouts: &[Layout],
    header: &StateHeader,
    encoder: Encoder<'_>,
    check: &dyn Fn(Encoding, &mut dyn Read) -> Result<(), String>,
    out: &mut dyn Write,
    scratch: &Scratch,
) -> io::Result<()> {
    // An error of the disk must not lead to another layout.
    let of_disk = |error| StateError::of_file(error).into_io();
    let mut cause = String::new();

    // The last layout gets the only reference, and drops the state before the check decodes another copy. Otherwise the state would
    // exist three times, and the budget of memory counts it twice.
    let encoders = std::iter::repeat_n(encoder, layouts.len());
    for (&layout, encoder) in layouts.iter().zip(encoders) {
        let mut encoded = Ok(());
        let stored = scratch(&mut |out| {
            write_checked(out, |out| {
                encoded = encoder(layout.encoding, out);
                Ok(())
            })
        });
        let [first, second] = stored.map_err(of_disk)?;
        drop(encoder);

        let checked = read_checked(first, |input| encoded.and_then(|()| check(layout.encoding, input)));
        match checked.map_err(of_disk)? {
            Ok(()) => {
                if layout.encoding == Encoding::Postcard && layout.has_header {
                    tracing::warn!(
                        cause,
                        "saving the state by position: its fields cannot be added or reordered"
                    );
                }
                return write_layout(layout, header, second, out);
            }
            // The errors of a fallback are about its own limits, and would hide the value that is at fault.
            Err(error) if cause.is_empty() || layout.encoding == Encoding::Named => cause = error,
            Err(_) => {}
        }
    }
    Err(unsavable(cause))
}

fn write_layout(
    layout: Layout,
    header: &StateHeader,
    mut state: Box<dyn Read>,
    out: &mut dyn Write,
) -> io::Result<()> {
    out.write_all(&[layout.number])?;
    if layout.has_header {
        write_checked(&mut *out, |out| header.write(out).map_err(io::Error::other))?;
    }
    io::copy(&mut state, out).map(drop)
}

fn encode<S: Serialize>(encoding: Encoding, state: &S, out: &mut dyn Write) -> Result<(), String> {
    let mut out = BufWriter::new(out);
    match encoding {
        Encoding::Named => quorate_codec::write_stream(state, &mut out).map_err(text),
        Encoding::Json => serde_json::to_writer(&mut out, state).map_err(text),
        Encoding::Postcard => postcard::to_io(state, &mut out).map(drop).map_err(text),
    }?;
    out.flush().map_err(text)
}

fn read_layout(input: &mut dyn Read) -> io::Result<Layout> {
    let mut number = Vec::new();
    input.take(1).read_to_end(&mut number)?;
    let number = number.first().ok_or_else(|| invalid("the snapshot holds no state"))?;
    let layout = LAYOUTS.into_iter().find(|layout| layout.number == *number);
    layout.ok_or_else(|| unreadable_state(format!(
            "it has format {number}, which this version does not read. A newer release has written it, or a program with \
             its own snapshots, such as one with its state on disk; run that program")))
}

/// Also returns the untyped values of JSON, unless they are `dropped`.
fn decode<S: DeserializeOwned>(
    encoding: Encoding,
    input: &mut dyn Read,
    dropped: &[&str],
) -> Result<(S, UntypedValues), String> {
    let mut chunks = Vec::new();
    // The decoders read byte by byte, which is fast only with a buffer whose type they know.
    let (arena, mut input) = (Arena::new(&mut chunks), BufReader::new(input));
    match encoding {
        Encoding::Named => {
            Ok((quorate_codec::read_stream(&mut input).map_err(text)?, UntypedValues::default()))
        }
        Encoding::Json => {
            let mut json = serde_json::Deserializer::from_reader(input);
            let context = RefCell::new(JsonContext::new(arena, dropped));
            let state = S::deserialize(BorrowingJson(&mut json, &context));
            context.into_inner().finish(state.and_then(|state| json.end().map(|()| state)))
        }
        Encoding::Postcard => {
            let mut decoder =
                postcard::Deserializer::from_flavor(PostcardInput { input, arena, buffer: Vec::new() });
            let state = S::deserialize(&mut decoder).map_err(text)?;
            match decoder.finalize().map_err(text)? {
                0 => Ok((state, UntypedValues::default())),
                rest => Err(format!("{rest} bytes are left over")),
            }
        }
    }
}

/// A state without a header, and the paths of the values that its type does not write again.
fn decode_without_header<S: Serialize + DeserializeOwned>(
    encoding: Encoding,
    input: &mut dyn Read,
    dropped: &[&str],
) -> Result<(S, Vec<String>), String> {
    let (state, stored) = decode(encoding, input, dropped)?;
    if stored.is_empty() {
        return Ok((state, Vec::new()));
    }
    let mut again = Vec::new();
    encode(encoding, &state, &mut again)?;
    Ok((state, stored.lost(&decode::<S>(encoding, &mut again.as_slice(), dropped)?.1)))
}

fn unreadable(layout: Layout, cause: &str) -> io::Error {
    let remedy = match (layout.encoding, layout.has_header) {
        (Encoding::Postcard, false) => {
            "It is stored by position, so its fields cannot change. Start each member with the former types, and take a snapshot there"
        }
        (Encoding::Postcard, true) => "Its type decodes only by position, so its fields cannot change",
        _ => {
            "Use the program that wrote it, or a newer one that keeps its names and types. A new field needs `serde(default)`"
        }
    };
    unreadable_state(format!("{cause}. {remedy}"))
}

fn unsavable(cause: impl std::fmt::Display) -> io::Error {
    let cause = format!(
        "{UNSAVABLE}: {cause}. Change or remove this value with a command, or start a program in which its `Deserialize` reads what \
         its `Serialize` writes"
    );
    StateError::new(StateErrorKind::Unsavable, cause).into_io()
}

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use quorate_log::golden;
    use serde::Deserialize;
    use serde_json::Value;

    use super::*;

    #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
    struct Hall {
        seats: BTreeMap<(u8, u8), Value>,
        note: Option<String>,
    }

    fn written<S: Clone + Serialize + DeserializeOwned>(
        state: &S,
        writer: StateWriter,
    ) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        write(state.clone(), &mut bytes, &in_memory, writer).map(|()| bytes)
    }

    #[test]
    fn the_writer_decides_the_layout() {
        let mut hall = Hall { seats: BTreeMap::new(), note: None };
        assert_eq!(written(&hall, StateWriter::Application).unwrap(), b"\x02{\"seats\":{},\"note\":null}");
        assert_eq!(written(&hall, StateWriter::Node).unwrap()[0], 3);

        hall.seats.insert((1, 2), "sold".into());
        let bytes = written(&hall, StateWriter::Node).unwrap();
        assert_eq!(read::<Hall>(&mut &bytes[..], &[]).unwrap(), hall);
        golden::check(&crate::golden_tests::folder("state-3"), &[("state".to_owned(), bytes)].into())
            .unwrap();
    }

    #[test]
    fn the_written_state_is_dropped_before_the_check_decodes_it() {
        thread_local!(static ITEMS: Cell<usize> = const { Cell::new(0) });
        thread_local!(static ITEMS_PEAK: Cell<usize> = const { Cell::new(0) });

        #[derive(Serialize, Deserialize)]
        #[serde(from = "u32")]
        struct Item(u32);
        impl From<u32> for Item {
            fn from(number: u32) -> Self {
                ITEMS.set(ITEMS.get() + 1);
                ITEMS_PEAK.set(ITEMS_PEAK.get().max(ITEMS.get()));
                Self(number)
            }
        }
        impl Drop for Item {
            fn drop(&mut self) {
                ITEMS.set(ITEMS.get() - 1);
            }
        }

        let state = || ("a long text".repeat(1000), Vec::from_iter((0..10_000).map(Item::from)));
        write(state(), &mut io::sink(), &in_memory, StateWriter::Node).unwrap();
        check(state(), &in_memory).unwrap();
        // The trials decode a small sample beside the state.
        assert!(ITEMS_PEAK.get() < 11_000, "{}", ITEMS_PEAK.get());
    }

    #[test]
    fn a_type_that_decodes_only_by_position_is_saved_and_not_misread() {
        #[derive(Debug, Serialize, Deserialize)]
        struct Swapped {
            debts: u8,
            assets: u8,
        }
        #[derive(Clone, Serialize)]
        struct Bank {
            assets: u8,
            debts: u8,
        }
        impl<'de> Deserialize<'de> for Bank {
            fn deserialize<D: serde::Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
                <(u8, u8)>::deserialize(input).map(|(assets, debts)| Self { assets, debts })
            }
        }
        let bytes = written(&Bank { assets: 100, debts: 7 }, StateWriter::Node).unwrap();
        assert_eq!(read::<Bank>(&mut &bytes[..], &[]).unwrap().debts, 7);
        assert!(read::<Swapped>(&mut &bytes[..], &[]).unwrap_err().to_string().contains("`assets`, `debts`"));
    }
}
