//! Conditional requests (RFC 9110, section 13): the headers `If-Match` and `If-None-Match`, with revisions as entity tags.
//!
//! The tag of a value is its revision in quotes: `"17"`. The same value in JSON has other bytes, and so another tag:
//! `"17-json"`. In the conditions of a write, both stand for revision 17.
//!
//! A condition of a write becomes a part of the command, so that nothing can change between the check and the write.

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, header};
use bytes::Bytes;

use super::error::ApiError;
use crate::machine::{Command, Comparison, Condition, Expect, Expiry, Operation, Revisions, Transaction};

/// End of the tag of a value in JSON.
const JSON_SUFFIX: &str = "-json";

/// The conditions of a request. Without the headers, there are none.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Conditions {
    if_match: Option<Tags>,
    if_none_match: Option<Tags>,
}

/// The value of one of the headers.
#[derive(Debug, PartialEq, Eq)]
enum Tags {
    /// `*`: any value, if there is one.
    Any,
    These(Vec<Tag>),
}

#[derive(Debug, PartialEq, Eq)]
struct Tag {
    /// Whether the tag is marked as weak. A proxy does that when it compresses a response.
    is_weak: bool,
    /// The text between the quotes.
    text: String,
}

/// What the conditions of a read allow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadVerdict {
    Send,
    /// The client has the value already.
    NotModified,
    Failed,
}

/// Returns the entity tag of a value.
pub(super) fn entity_tag(revision: u64, in_json: bool) -> String {
    format!("\"{revision}{}\"", if in_json { JSON_SUFFIX } else { "" })
}

impl Conditions {
    pub(super) fn of(headers: &HeaderMap) -> Result<Self, ApiError> {
        let if_match = Tags::of(headers, &header::IF_MATCH)?;
        Ok(Self { if_match, if_none_match: Tags::of(headers, &header::IF_NONE_MATCH)? })
    }

    /// Whether a read sends the value with this entity tag. `If-Match` counts first.
    pub(super) fn of_read(&self, entity_tag: &str) -> ReadVerdict {
        // Weak tags are never the same bytes, but good enough to keep what the client has.
        let includes = |tags: &Tags, weak: bool| match tags {
            Tags::Any => true,
            Tags::These(tags) => {
                tags.iter().any(|tag| (weak || !tag.is_weak) && entity_tag == format!("\"{}\"", tag.text))
            }
        };
        if self.if_match.as_ref().is_some_and(|tags| !includes(tags, false)) {
            ReadVerdict::Failed
        } else if self.if_none_match.as_ref().is_some_and(|tags| includes(tags, true)) {
            ReadVerdict::NotModified
        } else {
            ReadVerdict::Send
        }
    }

    /// The command that sets a key under these conditions.
    pub(super) fn put(&self, key: String, value: Bytes) -> Command {
        let condition = self.of_write();
        if condition == Condition::default() {
            return Command::Put { key, value };
        }
        match expectation(&condition) {
            Some(expect) => Command::Cas { key, expect, value },
            None => Command::WriteIf { key, condition, value: Some(value) },
        }
    }

    /// The command that sets a key that expires under these conditions.
    pub(super) fn put_expiring(&self, key: String, value: Bytes, expiry: Expiry) -> Command {
        let condition = Some(self.of_write()).filter(|condition| *condition != Condition::default());
        let comparison = condition.map(|condition| Comparison { key: key.clone(), condition, value: None });
        let writes = vec![Operation::Put { key, value, expiry: Some(expiry) }];
        Command::Transaction(Transaction { comparisons: Vec::from_iter(comparison), writes })
    }

    /// The command that deletes a key under these conditions.
    pub(super) fn delete(&self, key: String) -> Command {
        let condition = self.of_write();
        if condition == Condition::default() {
            Command::Delete { key }
        } else {
            Command::WriteIf { key, condition, value: None }
        }
    }

    fn of_write(&self) -> Condition {
        Condition {
            one_of: self.if_match.as_ref().map(|tags| tags.revisions(false)),
            none_of: self.if_none_match.as_ref().map(|tags| tags.revisions(true)),
        }
    }
}

/// The same condition as that of a compare-and-set, if that command can express it.
fn expectation(condition: &Condition) -> Option<Expect> {
    match condition {
        Condition { one_of: None, none_of: Some(Revisions::Any) } => Some(Expect::Absent),
        Condition { one_of: Some(Revisions::These(revisions)), none_of: None } => {
            match revisions.as_slice() {
                [revision] => Some(Expect::Revision(*revision)),
                _ => None,
            }
        }
        _ => None,
    }
}

impl<S: Sync> FromRequestParts<S> for Conditions {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        Self::of(&parts.headers)
    }
}

impl Tags {
    /// Reads all lines of a header; `None` if there are none.
    fn of(headers: &HeaderMap, name: &HeaderName) -> Result<Option<Self>, ApiError> {
        let lines: Vec<&[u8]> = headers.get_all(name).iter().map(HeaderValue::as_bytes).collect();
        if lines.is_empty() {
            return Ok(None);
        }
        // A header in several lines means the same as one with commas between them.
        let text = lines.join(&b","[..]);
        Self::parse(&text).map(Some).ok_or_else(|| {
            let text = String::from_utf8_lossy(&text);
            ApiError::invalid(format!(
                "the header {name} is {text:?}: give * or the ETag of a response with its quotes, such as \"17\"; \
                 separate several with commas"
            ))
        })
    }

    fn parse(text: &[u8]) -> Option<Self> {
        if text.trim_ascii() == b"*" {
            return Some(Self::Any);
        }
        let mut tags = Vec::new();
        let mut rest = text.trim_ascii_start();
        while !rest.is_empty() {
            if let Some(next) = rest.strip_prefix(b",") {
                rest = next.trim_ascii_start();
                continue;
            }
            let (tag, next) = Tag::parse(rest)?;
            tags.push(tag);
            rest = next.trim_ascii_start();
            if !rest.is_empty() && !rest.starts_with(b",") {
                return None;
            }
        }
        // A variable was empty, most likely. To ignore the header would overwrite what it protects.
        if tags.is_empty() { None } else { Some(Self::These(tags)) }
    }

    /// The revisions that these tags name. Other tags match no value.
    fn revisions(&self, weak: bool) -> Revisions {
        match self {
            Self::Any => Revisions::Any,
            Self::These(tags) => {
                let tags = tags.iter().filter(|tag| weak || !tag.is_weak);
                Revisions::These(tags.filter_map(Tag::revision).collect())
            }
        }
    }
}

impl Tag {
    /// Reads a tag, and returns what follows it. A tag may contain commas.
    fn parse(text: &[u8]) -> Option<(Self, &[u8])> {
        let (is_weak, text) = text.strip_prefix(b"W/").map_or((false, text), |text| (true, text));
        let text = text.strip_prefix(b"\"")?;
        let end = text.iter().position(|byte| *byte == b'"')?;
        let (tag, rest) = text.split_at_checked(end)?;
        let is_valid = |byte: &u8| *byte > b' ' && *byte != 0x7f;
        let tag = tag.iter().all(is_valid).then(|| String::from_utf8_lossy(tag).into_owned())?;
        Some((Self { is_weak, text: tag }, rest.get(1..)?))
    }

    fn revision(&self) -> Option<u64> {
        let text = self.text.strip_suffix(JSON_SUFFIX).unwrap_or(&self.text);
        // Only one spelling of each number is a tag.
        text.parse().ok().filter(|revision: &u64| revision.to_string() == text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn conditions(lines: &[(HeaderName, &str)]) -> Result<Conditions, String> {
        let mut headers = HeaderMap::new();
        for (name, value) in lines {
            headers.append(name.clone(), HeaderValue::from_str(value).unwrap());
        }
        Conditions::of(&headers).map_err(|error| error.body().error)
    }

    fn if_match(text: &str) -> Conditions {
        conditions(&[(header::IF_MATCH, text)]).unwrap()
    }

    fn if_none_match(text: &str) -> Conditions {
        conditions(&[(header::IF_NONE_MATCH, text)]).unwrap()
    }

    #[test]
    fn a_read_compares_the_tag_of_what_it_would_send() {
        use ReadVerdict::{Failed, NotModified, Send};
        for (text, matched, unmatched) in [
            ("*", Send, NotModified),
            ("\"17\"", Send, NotModified),
            ("\"a,b\" ,, \"17\",", Send, NotModified),
            ("W/\"17\"", Failed, NotModified),
            ("\"17-json\"", Failed, Send),
            ("\"017\", \"1\", \"\"", Failed, Send),
        ] {
            assert_eq!(if_match(text).of_read("\"17\""), matched, "{text}");
            assert_eq!(if_none_match(text).of_read("\"17\""), unmatched, "{text}");
        }
        let both = |first, second| {
            let both = [(header::IF_MATCH, first), (header::IF_NONE_MATCH, second)];
            conditions(&both).unwrap().of_read("\"17\"")
        };
        assert_eq!([both("\"1\"", "*"), both("*", "*"), both("*", "\"1\"")], [Failed, NotModified, Send]);
    }

    #[test]
    fn a_condition_of_a_write_is_a_part_of_its_command() {
        let cas = |expect| Command::Cas { key: "k".into(), expect, value: "v".into() };
        let put = |conditions: Conditions| conditions.put("k".into(), "v".into());
        assert_eq!(put(Conditions::default()), Command::Put { key: "k".into(), value: "v".into() });
        assert_eq!(put(if_none_match(" * ")), cas(Expect::Absent));
        assert_eq!(put(if_match("\"17\"")), cas(Expect::Revision(17)));
        assert_eq!(put(if_match("\"17-json\"")), cas(Expect::Revision(17)));

        let these = |revisions: &[u64]| Some(Revisions::These(revisions.to_vec()));
        for (conditions, one_of, none_of) in [
            (if_match("*"), Some(Revisions::Any), None),
            (if_match("\"1\", W/\"2\", \"+3\", \"x\", \"4\""), these(&[1, 4]), None),
            (if_match("W/\"2\""), these(&[]), None),
            (if_none_match("\"1\", W/\"2\""), None, these(&[1, 2])),
        ] {
            let condition = Condition { one_of, none_of };
            let command = |value| Command::WriteIf { key: "k".into(), condition: condition.clone(), value };
            assert_eq!(conditions.delete("k".into()), command(None));
            assert_eq!(put(conditions), command(Some("v".into())));
        }
    }

    #[test]
    fn a_header_that_cannot_be_read_is_an_error() {
        for text in
            ["", " ", ",", "17", "\"17", "17\"", "*, \"17\"", "\"1\" \"2\"", "w/\"1\"", "W/1", "\"a b\""]
        {
            for name in [header::IF_MATCH, header::IF_NONE_MATCH] {
                let error = conditions(&[(name.clone(), text)]).unwrap_err();
                assert!(
                    error.contains(name.as_str()) && error.contains("with its quotes"),
                    "{text:?}: {error}"
                );
            }
        }
        let lines = [(header::IF_MATCH, "\"1\""), (header::IF_MATCH, "\"2\"")];
        assert_eq!(conditions(&lines), Ok(if_match("\"1\", \"2\"")), "several lines are one list");
        assert!(conditions(&[(header::IF_MATCH, "*"), (header::IF_MATCH, "*")]).is_err());
    }
}
