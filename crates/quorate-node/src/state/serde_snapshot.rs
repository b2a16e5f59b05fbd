//! The snapshot of a state with serde's traits: the number of a [`Format`], and the state in that format. Functions block.
//!
//! The format comes first, and depends on whether the state decodes to the same value. So a large state is encoded twice: into a decoder
//! for that check, and then into the snapshot. This needs neither a buffer nor disk space.

mod borrowing;

use std::cell::RefCell;
use std::io::{self, BufReader, Read, Write};
use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;

use self::borrowing::{Arena, BorrowingJson, CHUNKS_MAX, PostcardInput};
use crate::state::application::WriteSnapshot;
use crate::state::command::{Format, invalid};
use crate::state::fingerprint::fingerprint;
use crate::state::stream::{ChunkWriter, read_checked, read_once, write_checked, write_pieces};

/// Maximum size of an encoded state that is buffered, in bytes. That is faster, and needs no second thread.
const BUFFERED_BYTES_MAX: usize = 1 << 20;

pub(super) fn write<S>(state: S, out: &mut dyn Write) -> io::Result<()>
where
    S: Serialize + DeserializeOwned + Send + Sync + 'static,
{
    let state = Arc::new(state);
    // JSON keeps field names, so later versions can add fields. But it cannot hold maps whose keys are not text.
    let (format, buffered) = match check(Format::Json, &state)? {
        Ok(buffered) => (Format::Json, buffered),
        Err(_) => (Format::Postcard, check(Format::Postcard, &state)?.map_err(invalid)?),
    };
    out.write_all(&[format.number()])?;
    match buffered {
        Some(bytes) => out.write_all(&bytes),
        None => write_pieces(&mut encoder(format, &state), |piece| out.write_all(piece)),
    }
}

pub(super) fn read<S: DeserializeOwned>(input: &mut dyn Read) -> io::Result<S> {
    let mut bytes = Vec::new();
    let is_large = input.take(BUFFERED_BYTES_MAX as u64).read_to_end(&mut bytes)? == BUFFERED_BYTES_MAX;
    let (number, state) = bytes.split_first().ok_or_else(|| invalid("the snapshot holds no state"))?;
    let format = Format::numbered(*number)
        .ok_or_else(|| invalid(format!("the state has format {number}, which this version does not read")))?;
    let decoded = if is_large {
        read_checked(state.chain(input), |input| decode(format, input))?
    } else {
        format.decode(state)
    };
    decoded.map_err(|cause| invalid(format!("the state cannot be read: {cause}")))
}

/// Checks that a state decodes to the same value, and returns its bytes if they are few.
///
/// The outer error is that no thread can start. It says nothing about the format, so it must not lead to another one.
fn check<S>(format: Format, state: &Arc<S>) -> io::Result<Result<Option<Vec<u8>>, String>>
where
    S: Serialize + DeserializeOwned + Send + Sync + 'static,
{
    // This comes first, because it rejects a nesting at which the encoder would overflow the stack.
    let original = match fingerprint(&**state, format == Format::Json) {
        Ok(digest) => digest,
        Err(cause) => return Ok(Err(cause)),
    };
    let (mut encode, mut buffered) = (encoder(format, state), Some(Vec::new()));
    let encoded = encode(&mut ChunkWriter(|piece: &[u8]| {
        buffered.take_if(|bytes| bytes.len().saturating_add(piece.len()) > BUFFERED_BYTES_MAX);
        buffered.as_mut().ok_or(io::ErrorKind::FileTooLarge)?.write_all(piece)
    }));
    let decoded = match &buffered {
        Some(bytes) => encoded.map(|()| format.decode::<S>(bytes)),
        None => read_checked(read_once(encode)?, |input| decode(format, input)),
    };
    let decoded = decoded.map_err(|error| error.to_string());
    Ok(decoded.and_then(|decoded| format.check_decoded(original, decoded)).map(|()| buffered))
}

fn encoder<S: Serialize + Send + Sync + 'static>(format: Format, state: &Arc<S>) -> WriteSnapshot {
    let state = state.clone();
    Box::new(move |out| match format {
        Format::Json => Ok(serde_json::to_writer(out, &*state)?),
        // Postcard drops the error of `out`, by which the caller recognizes a full disk.
        Format::Postcard => {
            write_checked(out, |out| postcard::to_io(&*state, out).map(drop).map_err(io::Error::other))
        }
    })
}

/// As [`Format::decode`], from a stream.
fn decode<S: DeserializeOwned>(format: Format, input: &mut dyn Read) -> Result<S, String> {
    let mut chunks = vec![Vec::new(); CHUNKS_MAX];
    // The decoders read byte by byte, which is fast only with a buffer whose type they know.
    let (arena, input) = (Arena::new(&mut chunks), BufReader::new(input));
    if format == Format::Json {
        let mut json = serde_json::Deserializer::from_reader(input);
        let state = S::deserialize(BorrowingJson(&mut json, &RefCell::new(arena)));
        return state.and_then(|state| json.end().map(|()| state)).map_err(|error| error.to_string());
    }
    let mut decoder =
        postcard::Deserializer::from_flavor(PostcardInput { input, arena, scratch: Vec::new() });
    let state = S::deserialize(&mut decoder).map_err(|error| error.to_string())?;
    match decoder.finalize().map_err(|error| error.to_string())? {
        0 => Ok(state),
        rest => Err(format!("{rest} bytes are left over")),
    }
}
