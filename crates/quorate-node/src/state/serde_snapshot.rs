//! The snapshot of a state with serde's traits: the number of a [`Format`], and the state in that format. Functions block.
//!
//! The format comes first, and depends on whether the state decodes to the same value. So the bytes are needed twice. A node keeps
//! them in a temporary file. A direct call of `write_snapshot` has no disk, and keeps them in memory.
//!
//! A pipe from the encoder to the decoder would need neither. But both run code of the application, and deadlock if that shares a lock.

mod borrowing;

use std::cell::RefCell;
use std::io::{self, BufReader, BufWriter, Read, Write};

use serde::Serialize;
use serde::de::DeserializeOwned;

use self::borrowing::{Arena, BorrowingJson, CHUNKS_MAX, PostcardInput};
use crate::state::command::{Format, invalid};
use crate::state::fingerprint::fingerprint;
use crate::state::stream::{read_checked, write_checked};

/// Size below which a state is decoded from a buffer, which is faster, in bytes.
const BUFFERED_BYTES_MAX: u64 = 1 << 20;

/// Stores what its argument writes, and returns two readers of these bytes.
pub(crate) type Scratch =
    dyn Fn(&mut dyn FnMut(&mut dyn Write) -> io::Result<()>) -> io::Result<[Box<dyn Read>; 2]> + Send + Sync;

/// Marks an error as one of the disk, which the caller must not blame on the state machine.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
struct ScratchError(io::Error);

pub(crate) fn is_scratch_error(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|cause| cause.is::<ScratchError>())
}

pub(super) fn write<S: Serialize + DeserializeOwned>(
    state: &S,
    out: &mut dyn Write,
    scratch: Option<&Scratch>,
) -> io::Result<()> {
    let mut attempt = |format| match write_in(format, state, out, scratch) {
        Err(error) if scratch.is_some() => Err(io::Error::new(error.kind(), ScratchError(error))),
        written => written,
    };
    // JSON keeps field names, so later versions can add fields. But it cannot hold maps whose keys are not text.
    match attempt(Format::Json)? {
        Ok(()) => Ok(()),
        Err(_) => attempt(Format::Postcard)?.map_err(invalid),
    }
}

pub(super) fn read<S: DeserializeOwned>(input: &mut dyn Read) -> io::Result<S> {
    let mut number = Vec::new();
    input.take(1).read_to_end(&mut number)?;
    let number = number.first().ok_or_else(|| invalid("the snapshot holds no state"))?;
    let format = Format::numbered(*number)
        .ok_or_else(|| invalid(format!("the state has format {number}, which this version does not read")))?;
    decode(format, input)?.map_err(|cause| invalid(format!("the state cannot be read: {cause}")))
}

/// Writes a state if it decodes to the same value. The outer error is one of the disk, and must not lead to another format.
fn write_in<S: Serialize + DeserializeOwned>(
    format: Format,
    state: &S,
    out: &mut dyn Write,
    scratch: Option<&Scratch>,
) -> io::Result<Result<(), String>> {
    let checked = match scratch {
        Some(scratch) => spool_checked(format, state, scratch)?,
        None => format.encode_checked(state).map(|bytes| Box::new(io::Cursor::new(bytes)) as _),
    };
    match checked {
        Ok(bytes) => io::copy(&mut [format.number()].chain(bytes), out).map(|_| Ok(())),
        Err(cause) => Ok(Err(cause)),
    }
}

/// As [`Format::encode_checked`], with the bytes in `scratch`.
fn spool_checked<S: Serialize + DeserializeOwned>(
    format: Format,
    state: &S,
    scratch: &Scratch,
) -> io::Result<Result<Box<dyn Read>, String>> {
    // This comes first, because it rejects a nesting at which the encoder would overflow the stack.
    let original = match fingerprint(state, format == Format::Json) {
        Ok(digest) => digest,
        Err(cause) => return Ok(Err(cause)),
    };
    let mut encoded = Ok(());
    let [mut first, second] = scratch(&mut |out| {
        write_checked(out, |out| {
            let mut out = BufWriter::new(out);
            encoded = match format {
                Format::Json => serde_json::to_writer(&mut out, state).map_err(|error| error.to_string()),
                Format::Postcard => {
                    postcard::to_io(state, &mut out).map(drop).map_err(|error| error.to_string())
                }
            };
            out.flush()
        })
    })?;
    Ok(match encoded {
        Ok(()) => format.check_decoded::<S>(original, decode(format, &mut first)?).map(|()| second),
        Err(cause) => Err(cause),
    })
}

/// The outer error is that of `input`.
fn decode<S: DeserializeOwned>(format: Format, input: &mut dyn Read) -> io::Result<Result<S, String>> {
    let mut bytes = Vec::new();
    if (input.take(BUFFERED_BYTES_MAX).read_to_end(&mut bytes)? as u64) < BUFFERED_BYTES_MAX {
        return Ok(format.decode(&bytes));
    }
    read_checked(bytes.chain(input), |input| decode_stream(format, input))
}

/// As [`Format::decode`], from a stream.
fn decode_stream<S: DeserializeOwned>(format: Format, input: &mut dyn Read) -> Result<S, String> {
    let mut chunks = vec![Vec::new(); CHUNKS_MAX];
    // The decoders read byte by byte, which is fast only with a buffer whose type they know.
    let (arena, input) = (Arena::new(&mut chunks), BufReader::new(input));
    if format == Format::Json {
        let mut json = serde_json::Deserializer::from_reader(input);
        let state = S::deserialize(BorrowingJson(&mut json, &RefCell::new(arena)));
        return state.and_then(|state| json.end().map(|()| state)).map_err(|error| error.to_string());
    }
    let mut decoder = postcard::Deserializer::from_flavor(PostcardInput { input, arena, buffer: Vec::new() });
    let state = S::deserialize(&mut decoder).map_err(|error| error.to_string())?;
    match decoder.finalize().map_err(|error| error.to_string())? {
        0 => Ok(state),
        rest => Err(format!("{rest} bytes are left over")),
    }
}
