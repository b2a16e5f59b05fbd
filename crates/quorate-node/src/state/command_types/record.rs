//! What a node knows about command types: that of its program, the parts of it that the data holds, and those of the other members.
//!
//! The record is JSON in the file `commands`, with a checksum. Members exchange the same JSON.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::api::error::StartError;
use crate::api::member::NodeId;
use crate::atomic_files::{read_small, replace_file_in_place};
use crate::state::command::Format;
use crate::state::schema::compare::{DifferenceKind, TypeDifference, compare};
use crate::state::schema::{Element, Schema};

const FILE: &str = "commands";
/// The copy that [`replace_file_in_place`] leaves.
const FILE_NEW: &str = "commands.new";

/// The commands that a program reads.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CommandType {
    pub(super) version: u32,
    /// Whether they are for the groups of a fleet.
    pub(super) has_groups: bool,
    /// For postcard and for JSON. A program reads both, and a type may differ between them.
    pub(super) schemas: [Schema; 2],
    /// The responses, if they are in postcard. Members store and forward them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) responses: Option<Schema>,
    /// The state in each format that its snapshots may have, if serde writes them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) state: Vec<Schema>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TypeRecord {
    pub(crate) node: NodeId,
    pub(super) incarnation: u64,
    pub(super) program: CommandType,
    pub(super) usage: TypeUsage,
    pub(super) members: BTreeMap<NodeId, MemberType>,
}

/// The commands that a cluster has applied, in the terms of one [`CommandType`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct TypeUsage {
    /// The greatest command version.
    pub(super) version: u32,
    /// The elements of the first program that was recorded. They count as used, so that commands need no scan until a type is extended.
    pub(super) assumed: BTreeSet<Element>,
    /// The later elements that a command has used.
    pub(super) applied: BTreeSet<Element>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct MemberType {
    pub(super) incarnation: u64,
    /// `None` if it is the program of the record.
    pub(super) program: Option<CommandType>,
}

/// Whose record a program is checked against. It decides which differences are a reason to refuse the program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RecordSource {
    OwnDirectory,
    /// That of a member, on a node without data.
    PeerOfEmpty,
    /// That of a member, on a node with data but without a record.
    PeerOfUnrecorded,
    /// That of a member, on a node that has passed its own record. A member with a wrong program must not stop the others.
    Peer,
    /// As `Peer`, while the program is new to this node: the others may have applied variants that its own record lacks.
    PeerOfUpgraded,
    Backup,
}

impl TypeRecord {
    /// `None` if the file is missing, or if both copies are damaged. Blocks.
    pub(crate) fn read(dir: &Path) -> Result<Option<Self>, StartError> {
        for file in [FILE, FILE_NEW].map(|name| dir.join(name)) {
            match read_small(&file).map(|bytes| Self::decode(&bytes)) {
                Ok(Some(record)) => return Ok(Some(record)),
                Ok(None) => {
                    tracing::warn!(file = %file.display(), "ignoring a damaged description of the command type")
                }
                Err(error)
                    if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) =>
                {
                    break;
                }
                Err(error) => {
                    let cause =
                        format!("{error}; if this persists, remove the file, and the node writes it again");
                    return Err(StartError::io("read", &file, &io::Error::new(error.kind(), cause)));
                }
            }
        }
        Ok(None)
    }

    /// Blocks.
    pub(crate) fn write(&self, dir: &Path) -> io::Result<()> {
        replace_file_in_place(dir, FILE, &self.encode()?)
    }

    /// The checksum comes first: `without_checksum` looks for a word that may also be the name of a variant.
    pub(super) fn encode(&self) -> io::Result<Vec<u8>> {
        let json = serde_json::to_string(self)?;
        Ok(format!("{:08x}\n{json}\n", crc32c::crc32c(json.as_bytes())).into_bytes())
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut lines = bytes.split(|byte| *byte == b'\n');
        let checksum = u32::from_str_radix(str::from_utf8(lines.next()?).ok()?, 16).ok()?;
        serde_json::from_slice(lines.next().filter(|json| crc32c::crc32c(json) == checksum)?).ok()
    }

    /// The newest command version that the program reads.
    pub(crate) fn version(&self) -> u32 {
        self.program.version
    }

    /// The same without the other members, for a backup.
    pub(crate) fn without_members(self) -> Self {
        Self { members: BTreeMap::new(), ..self }
    }

    /// The usage in the terms of another program, and why that program must be refused. The usage lacks a format that it misreads.
    pub(super) fn translate(
        &self,
        reader: &CommandType,
        source: RecordSource,
    ) -> (TypeUsage, Option<String>) {
        if self.program == *reader {
            return (self.usage.clone(), None);
        }
        let (version, reads) = (self.usage.version, reader.version);
        let mut usage = TypeUsage { version: version.min(reads), ..TypeUsage::default() };
        let mut refusal = (version > reads).then(|| {
            format!("the state contains commands of version {version}, and this program reads up to version {reads}; start the newer program")
        });
        for (written, read) in self.program.schemas.iter().zip(&reader.schemas) {
            if !self.usage.contains(&written.root()) {
                continue;
            }
            let comparison = compare(written, read);
            let first = |source| {
                comparison.differences.iter().find(|difference| self.usage.forbids(difference, source))
            };
            refusal = refusal.or_else(|| first(source).map(|difference| explain(difference, written)));
            if first(source).or(first(RecordSource::PeerOfUnrecorded)).is_some() {
                continue;
            }
            for (old, new) in comparison.matches {
                if self.usage.applied.contains(&old) {
                    usage.applied.insert(new);
                } else if self.usage.assumed.contains(&old) {
                    usage.assumed.insert(new);
                }
            }
        }
        if matches!(source, RecordSource::OwnDirectory | RecordSource::PeerOfEmpty | RecordSource::Backup) {
            refusal = refusal
                .or_else(|| {
                    misread("Response", self.program.responses.as_ref()?, reader.responses.as_ref()?, reader)
                })
                .or_else(|| {
                    self.program
                        .state
                        .iter()
                        .zip(&reader.state)
                        .find_map(|(written, read)| misread("State", written, read, reader))
                });
        }
        (usage, refusal)
    }

    /// Takes over the programs of members from another record, where it has seen a later start.
    pub(super) fn learn_members(&mut self, other: &Self, is_removed: impl Fn(NodeId) -> bool) {
        let author = MemberType { incarnation: other.incarnation, program: None };
        for (id, member) in other.members.iter().chain([(&other.node, &author)]) {
            let is_later = self.members.get(id).is_none_or(|known| known.incarnation < member.incarnation);
            if is_later && *id != self.node {
                let program = member.program.as_ref().unwrap_or(&other.program);
                let program = (*program != self.program).then(|| program.clone());
                self.members.insert(*id, MemberType { incarnation: member.incarnation, program });
            }
        }
        self.members.retain(|id, _| !is_removed(*id));
    }

    /// The members that run another program.
    pub(super) fn other_programs(&self) -> impl Iterator<Item = (NodeId, &CommandType)> {
        self.members.iter().filter_map(|(id, member)| Some((*id, member.program.as_ref()?)))
    }
}

impl TypeUsage {
    pub(super) fn contains(&self, element: &Element) -> bool {
        self.assumed.contains(element) || self.applied.contains(element)
    }

    fn forbids(&self, difference: &TypeDifference, source: RecordSource) -> bool {
        let is_used = self.contains(&difference.element);
        match (source, difference.is_absence()) {
            (RecordSource::OwnDirectory | RecordSource::PeerOfEmpty | RecordSource::Backup, true) => is_used,
            (RecordSource::Peer, true) if difference.kind == DifferenceKind::Replaced => false,
            (_, true) if difference.is_partial => false,
            // A member that began its record during an upgrade assumes variants that no command has used.
            (_, true) => self.applied.contains(&difference.element),
            // Also if it is unused here: the others may have used it while this node was down.
            (RecordSource::OwnDirectory, false) => true,
            (RecordSource::Peer | RecordSource::Backup, false) => false,
            (RecordSource::PeerOfUpgraded, false) if !self.applied.contains(&difference.element) => false,
            (_, false) => is_used && difference.kind != DifferenceKind::Narrowed,
        }
    }
}

/// A change of the responses or of the state that would decode without an error, and give other data. Most other changes fail to decode.
fn misread(name: &str, written: &Schema, read: &Schema, program: &CommandType) -> Option<String> {
    let comparison = (written.format == read.format).then(|| compare(written, read))?;
    let cause = match written.format {
        Format::Postcard => {
            let is_silent = |it: &&TypeDifference| {
                matches!(
                    it.kind,
                    DifferenceKind::Moved | DifferenceKind::OtherNumber | DifferenceKind::Replaced
                )
            };
            explain(comparison.differences.iter().find(is_silent)?, written)
        }
        Format::Json => {
            // A command may rename a field with an alias, also in a type that it shares with the state.
            let in_commands = program.schemas[1].elements();
            let has = |name: &str| in_commands.iter().any(|it| it.name() == name);
            let is_only_in_state =
                |(path, alias): &(String, String)| !(has(alias) && path.rsplit('.').next().is_some_and(has));
            let (path, new) =
                comparison.lossy_rename.or(comparison.added_aliases.into_iter().find(is_only_in_state))?;
            format!(
                "field `{path}` seems to be renamed to `{new}`, and would lose its data; keep the stored name with `serde(rename)`, and neither add nor remove an alias. If the fields are unrelated, change them in two releases"
            )
        }
    };
    Some(cause.replace("`Command", &format!("`{name}")))
}

fn explain(difference: &TypeDifference, written: &Schema) -> String {
    let remedy = match difference.kind {
        DifferenceKind::Moved => "restore the order, and add new variants at the end",
        DifferenceKind::OtherNumber | DifferenceKind::Changed | DifferenceKind::Narrowed => {
            "undo this change, and add a new variant instead"
        }
        DifferenceKind::Missing | DifferenceKind::Replaced | DifferenceKind::Ignored => {
            "the state may depend on it, so start a program that has it"
        }
    };
    format!("{} (Format::{:?}); {remedy}", difference.text, written.format)
}

#[cfg(test)]
mod tests {
    use quorate_log::golden;

    use super::*;

    #[test]
    fn the_file_keeps_its_format() {
        type Command = Result<(Option<bool>, Vec<i8>, BTreeMap<String, f32>), [std::ops::Range<u64>; 2]>;
        let schemas = [Format::Postcard, Format::Json].map(Schema::of::<Command>);
        let usage = TypeUsage {
            version: 1,
            assumed: schemas[0].elements().into_iter().collect(),
            applied: [schemas[1].root()].into(),
        };
        let program =
            CommandType { version: 2, has_groups: false, schemas, responses: None, state: Vec::new() };
        let members = [(2, MemberType { incarnation: 4, program: None })].into();
        let record = TypeRecord { node: 1, incarnation: 3, program, usage, members };
        let bytes = record.encode().unwrap();
        golden::check(&crate::golden_tests::folder("commands-1"), &[(FILE.to_owned(), bytes.clone())].into())
            .unwrap();
        assert_eq!(TypeRecord::decode(&bytes), Some(record));
        assert_eq!(
            TypeRecord::decode(String::from_utf8(bytes).unwrap().replace("Ok", "OK").as_bytes()),
            None
        );
    }
}
