//! Encodes the responses of the application, and decodes them for their callers. A caller gets what `apply` has returned, or an error.
//!
//! A command by position gets a response in its own format, whose size is replicated. A command in the named encoding gets a
//! *tagged* reply: the [number of an encoding](Encoding::number) or one of the tags below, and then the content. So a retry can decode the
//! stored reply, also if the first copy had another encoding.

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::api::error::{NotAccepted, ProposeError};
use crate::state::application::command::{ApplyReply, Encoding, Format, decode, encode_named, unpanicked};
use crate::state::application::fingerprint::quick_digest;
use crate::state::application::state_machine::StateMachine;

/// Maximum size of a response in a group of a fleet, in bytes. It must fit into a frame, and is kept until its caller has it.
const RESPONSE_BYTES_MAX: usize = 4 * 1024 * 1024;

/// The size of a reply without its content. It was the size of [`ApplyReply`] in memory on 64-bit platforms in the first
/// release. Never change it: see [`ApplyReply::replicated_size`].
const REPLY_OVERHEAD: usize = 40;

/// The tag of a text that says why there is no response.
const TAG_FAILED: u8 = 0;
/// The tag of postcard after a digest of the value with its names. A caller whose type has other positions notices that.
/// Only stored replies of releases up to 0.1.5 have it.
const TAG_BY_POSITION: u8 = 4;

/// Replaces each byte of a response by position that may be misread. Another program may keep that response, and count its size.
const WITHHELD: &str = "?";

/// A response on its way to the caller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct EncodedResponse {
    pub(crate) bytes: Bytes,
    pub(crate) is_tagged: bool,
}

impl EncodedResponse {
    pub(crate) fn plain(bytes: Bytes) -> Self {
        Self { bytes, is_tagged: false }
    }

    pub(crate) fn tagged(bytes: Bytes) -> Self {
        Self { bytes, is_tagged: true }
    }

    /// The response to a command with an idempotency key is tagged in every encoding.
    pub(crate) fn keyed(self) -> Self {
        Self::tagged(self.bytes)
    }

    /// Decodes the response whole. `untagged` is the encoding if there is no tag.
    pub(crate) fn decode<T: Serialize + DeserializeOwned>(&self, untagged: Encoding) -> Result<T, String> {
        if !self.is_tagged {
            return untagged.decode(&self.bytes);
        }
        match self.bytes.split_first() {
            None => Err("it was dropped to make space for newer responses".to_owned()),
            Some((&TAG_FAILED, cause)) => Err(String::from_utf8_lossy(cause).into_owned()),
            Some((&TAG_BY_POSITION, rest)) => {
                let (written, bytes) = rest.split_first_chunk().ok_or("its digest is missing")?;
                let value = decode(bytes)?;
                let cause = "it is stored by position, and this program has other names or positions";
                if digest(&value)? == *written { Ok(value) } else { Err(cause.to_owned()) }
            }
            Some((number, bytes)) => {
                Encoding::numbered(*number).ok_or("its encoding is unknown")?.decode(bytes)
            }
        }
    }
}

impl ApplyReply {
    pub(crate) const EMPTY: Self = Self::Response(Bytes::new());

    /// Encodes the response to a command in `encoding`. The command is applied already, so an error concerns only the caller.
    pub(crate) fn of<T: Serialize + DeserializeOwned + 'static>(
        response: &T,
        encoding: Encoding,
        by_position: Format,
    ) -> Self {
        let Some(format) = encoding.released() else {
            return tagged(response, by_position).map_or_else(Self::failed, Self::Tagged);
        };
        let bytes = match unpanicked(|| format.encode(response)).unwrap_or_else(Err) {
            Ok(bytes) => bytes,
            Err(cause) => return Self::NoResponse(cause),
        };
        match unpanicked(|| format.check_read_back(response, quick_digest(response).ok(), &bytes))
            .unwrap_or_else(Err)
        {
            // Without bytes, there is no other value that the caller could decode.
            Err(cause) if !bytes.is_empty() => Self::withheld(&bytes, &cause),
            _ => Self::Response(bytes),
        }
    }

    /// The reply in place of a response that its caller may misread. It has the same replicated size.
    fn withheld(bytes: &[u8], cause: &str) -> Self {
        tracing::debug!(cause, "withholding a response");
        Self::NoResponse(WITHHELD.repeat(bytes.len()))
    }

    /// Puts the encoding before the response to an idempotency key, because a retry may reach a node that uses another one.
    pub(crate) fn tag_for_key(&mut self, encoding: Encoding) {
        match self {
            Self::Response(response) => *response = [&[encoding.number()][..], &response[..]].concat().into(),
            Self::NoResponse(cause) if is_withheld(cause) => cause.push_str(WITHHELD),
            _ => {}
        }
    }

    /// Replaces a response that is too large for a group of a fleet.
    pub(crate) fn limit_for_group(&mut self) {
        if self.size() > REPLY_OVERHEAD + RESPONSE_BYTES_MAX {
            let cause = format!("it exceeds the limit of {RESPONSE_BYTES_MAX} bytes");
            *self =
                if matches!(self, Self::Tagged(_)) { Self::failed(cause) } else { Self::NoResponse(cause) };
        }
    }

    /// The result of a command for its caller.
    pub(crate) fn into_result(self) -> Result<EncodedResponse, ProposeError> {
        match self {
            Self::Response(response) => Ok(EncodedResponse::plain(response)),
            Self::Tagged(response) => Ok(EncodedResponse::tagged(response)),
            Self::NoResponse(cause) => Err(ProposeError::NoResponse { cause }),
            Self::NotLeader(term) => Err(NotAccepted::NotLeader { term }.into()),
            Self::Expired(index) => Err(ProposeError::Expired { index }),
            Self::Reused => Err(NotAccepted::Reused.into()),
            Self::KeyReused => Err(NotAccepted::KeyReused.into()),
            Self::TooManyKeys => Err(NotAccepted::TooManyKeys.into()),
            Self::EarlierFailed => Err(NotAccepted::EarlierFailed.into()),
        }
    }

    /// The response as its caller would get it, for checks without a node.
    pub(crate) fn decode<S: StateMachine>(self, untagged: Encoding) -> Result<S::Response, String> {
        match self {
            Self::NoResponse(cause) => Err(explain::<S>(cause)),
            reply => reply.into_result().map_err(|error| error.to_string())?.decode(untagged),
        }
    }

    /// The size of the reply on this member, in bytes.
    pub(crate) fn size(&self) -> usize {
        self.replicated_size().saturating_add(self.local_size())
    }

    /// The size with which the reply counts in the table of sessions, in bytes.
    ///
    /// The table decides with it which requests are applied. So it must be the same in each program and on each platform
    /// that can be a member.
    pub(crate) fn replicated_size(&self) -> usize {
        let content = match self {
            Self::Response(response) => response.len(),
            // Released members count the text, so that of each cause must keep its length. A test knows them.
            Self::NoResponse(cause) => cause.len(),
            _ => 0,
        };
        REPLY_OVERHEAD.saturating_add(content)
    }

    /// The part of the size that depends on the program: a newer one may add a field to a named response.
    pub(crate) fn local_size(&self) -> usize {
        if let Self::Tagged(response) = self { response.len() } else { 0 }
    }

    fn failed(cause: String) -> Self {
        Self::Tagged([&[TAG_FAILED], cause.as_bytes()].concat().into())
    }
}

/// Turns the cause in a [`ApplyReply::NoResponse`] into one for the caller.
pub(crate) fn explain<S: StateMachine>(cause: String) -> String {
    match (is_withheld(&cause), S::FORMAT) {
        (false, _) => cause,
        (true, Format::Json) => format!("it does not read back from Format::Json; {}", S::FORMAT.advice()),
        (true, Format::Postcard) => {
            "it does not read back from Format::Postcard; the leader logs the cause at the level debug"
                .to_owned()
        }
    }
}

fn is_withheld(cause: &str) -> bool {
    !cause.is_empty() && cause.trim_start_matches(WITHHELD).is_empty()
}

fn tagged<T: Serialize + DeserializeOwned + 'static>(
    response: &T,
    by_position: Format,
) -> Result<Bytes, String> {
    let tag = [Encoding::Named.number()];
    let bytes = unpanicked(|| encode_named(response, by_position, RESPONSE_BYTES_MAX - tag.len(), 0))??;
    Ok([&tag[..], &bytes].concat().into())
}

fn digest<T: Serialize>(value: &T) -> Result<[u8; 8], String> {
    Ok(quorate_codec::digest(value).map_err(|error| error.to_string())?.values.to_le_bytes())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde::ser::Error as _;
    use serde::{Deserialize, Serializer};

    use super::*;

    /// A response that cannot be encoded.
    #[derive(Deserialize)]
    struct Broken;

    impl Serialize for Broken {
        fn serialize<S: Serializer>(&self, _: S) -> Result<S::Ok, S::Error> {
            Err(S::Error::custom("broken"))
        }
    }

    /// A list whose length is unknown until its end, which postcard cannot write.
    #[derive(Deserialize)]
    struct Endless;

    impl Serialize for Endless {
        fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            serde::ser::SerializeSeq::end(serializer.serialize_seq(None)?)
        }
    }

    fn of<T: Serialize + DeserializeOwned + 'static>(response: &T, encoding: Encoding) -> ApplyReply {
        ApplyReply::of(response, encoding, Format::Postcard)
    }

    #[test]
    fn a_stored_response_by_position_is_not_misread() {
        #[derive(Debug, Serialize, Deserialize)]
        enum Swapped {
            Err(u8),
            Ok(u8),
        }
        let written = Ok::<u8, u8>(1);
        let stored = [&[TAG_BY_POSITION][..], &digest(&written).unwrap(), &[0, 1]].concat();
        let response = EncodedResponse::tagged(stored.into());
        assert_eq!(response.decode(Encoding::Json), Ok(written));
        assert!(response.decode::<Swapped>(Encoding::Json).unwrap_err().contains("other names or positions"));
    }

    /// Released members count these sizes. If this test fails, members of a mixed cluster would remove different sessions,
    /// and apply different requests. Then keep the old number, for example by writing the old text of an error.
    #[test]
    fn every_version_counts_the_same_size_of_a_reply() {
        let [postcard, json] = [Encoding::Postcard, Encoding::Json];
        let keys = BTreeMap::from([([1], 2)]);
        let mut keyed = of(&Some(()), json);
        keyed.tag_for_key(json);
        for (reply, size) in [
            (ApplyReply::EMPTY, 40),
            (of(&"12345".to_owned(), postcard), 46),
            (of(&"12345".to_owned(), json), 47),
            (ApplyReply::NotLeader(7), 40),
            (ApplyReply::Expired(7), 40),
            (of(&Broken, postcard), 65),
            (of(&Endless, postcard), 78),
            (of(&Broken, json), 46),
            (of(&keys, json), 60),
            (of(&Some(()), json), 44),
            (keyed, 45),
            (of(&keys, Encoding::Named), 40),
            (of(&Broken, Encoding::Named), 40),
        ] {
            assert_eq!(reply.replicated_size(), size, "{reply:?}");
        }
    }
}
