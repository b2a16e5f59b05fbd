//! Ids and addresses of members, and ids of clusters.

use std::fmt;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The id of a node, chosen by the operator: unique in its cluster, not zero, and never reused after a removal.
pub type NodeId = u64;

/// One member in the replicated membership: its uid and its addresses.
///
/// The uid belongs to one formatted data directory. A node that comes back with the same id and an empty disk has
/// another uid. It is rejected, because it has lost its log and its vote.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The unique id of the member's data directory.
    pub uid: Uid,
    /// The address for other members, `host:port`.
    pub peer_addr: String,
    /// The address for clients of the application. Empty if the node serves none.
    pub client_addr: String,
    /// The newest command version that the member reads, see
    /// [`StateMachine::COMMAND_VERSION`](crate::StateMachine::COMMAND_VERSION). Each member reports its own; `None`
    /// until then.
    #[serde(default)]
    pub command_version: Option<u32>,
}

impl Member {
    /// A member without an address for clients, which has not reported the command version that it reads.
    pub fn new(uid: Uid, peer_addr: impl Into<String>) -> Self {
        Self { uid, peer_addr: peer_addr.into(), client_addr: String::new(), command_version: None }
    }
}

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.uid, self.peer_addr)
    }
}

macro_rules! hex_id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        ///
        /// Shown, and written to JSON, as 32 hexadecimal digits.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub u128);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:032x}", self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{self}")
            }
        }

        impl std::str::FromStr for $name {
            type Err = std::num::ParseIntError;

            fn from_str(text: &str) -> Result<Self, Self::Err> {
                u128::from_str_radix(text, 16).map(Self)
            }
        }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                if serializer.is_human_readable() {
                    serializer.collect_str(self)
                } else {
                    self.0.serialize(serializer)
                }
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                if deserializer.is_human_readable() {
                    String::deserialize(deserializer)?.parse().map_err(D::Error::custom)
                } else {
                    u128::deserialize(deserializer).map(Self)
                }
            }
        }
    };
}

hex_id! {
    /// The random id of a data directory, created when the directory is formatted.
    Uid
}

hex_id! {
    /// The id of a cluster, derived from the node that bootstrapped it.
    ClusterId
}

/// The name of a log entry: its index, and a checksum of its content, such as `512:9f3a01bc`.
///
/// A node that stops at an entry names it in [`StopReason::CannotApply`](crate::StopReason::CannotApply). Because of
/// the checksum, [`Builder::skip_entry`](crate::Builder::skip_entry) never skips another entry by mistake.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryId {
    /// Its index in the log.
    pub index: u64,
    /// The CRC-32C of the entry as the log holds it.
    pub checksum: u32,
}

impl fmt::Display for EntryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{:08x}", self.index, self.checksum)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_hexadecimal_for_people_and_compact_for_disks() {
        let uid = Uid(0xab);
        let text = "000000000000000000000000000000ab";
        assert_eq!((uid.to_string(), text.parse::<Uid>().ok()), (text.to_owned(), Some(uid)));
        let member = Member::new(uid, "host:1");
        let json = serde_json::to_string(&member).unwrap();
        assert_eq!(
            json,
            format!(r#"{{"uid":"{text}","peer_addr":"host:1","client_addr":"","command_version":null}}"#)
        );
        assert_eq!(serde_json::from_str::<Member>(&json).unwrap(), member);
        assert!(serde_json::from_str::<Uid>("\"no\"").is_err());
        let bytes = postcard::to_stdvec(&uid).unwrap();
        assert_eq!((bytes.len(), postcard::from_bytes::<Uid>(&bytes).unwrap()), (2, uid));
    }
}
