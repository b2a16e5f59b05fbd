//! What a node knows about the commands of its cluster, and about the programs of the members.
//!
//! The record is JSON in the file `examples`, with a checksum. Members exchange the same JSON, and backups have it.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::code_of;
use super::example::Example;
use super::released::{ReleasedRecord, ReleasedTypes, Schema};
use crate::api::error::{StartError, StopReason};
use crate::api::member::NodeId;
use crate::atomic_files::{read_small, replace_file_in_place};
use crate::state::application::layout::ValueLayout;

const FILE: &str = "examples";
/// The record of 0.1.3. It is only read.
const RELEASED_FILE: &str = "commands";

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct TypeRecord {
    pub(crate) node: NodeId,
    /// Whether the commands are those of the groups of a fleet.
    pub(super) has_groups: bool,
    /// The newest command version that the program reads.
    pub(crate) reads: u32,
    /// The greatest command version that was applied.
    pub(super) applied_version: u32,
    pub(super) examples: Vec<Example>,
    /// By [`Example::id`], the examples that lack a field with a default, as the last program has completed them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) completed: BTreeMap<u64, Vec<u8>>,
    /// Includes `node`.
    pub(super) members: BTreeMap<NodeId, MemberProgram>,
    /// The types with which 0.1.3 wrote data of this cluster.
    pub(super) released: Option<ReleasedTypes>,
    /// Whether an operator has accepted a program that differs from these.
    pub(super) ignores_released: bool,
    /// The id of a program that has stored a value by position without an example.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) pinned: Option<String>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct MemberProgram {
    /// The start of the member at which it had this program.
    pub(super) incarnation: u64,
    /// `None` if the member last ran release 0.1.3.
    pub(super) id: Option<String>,
}

impl TypeRecord {
    /// `None` if the files are missing or damaged. Blocks.
    pub(super) fn read(dir: &Path) -> Result<Option<Self>, StartError> {
        let own: Option<Self> = serde_json::from_value(read_json(dir, FILE)?).ok();
        let file = read_json(dir, RELEASED_FILE)?;
        let Some(released) = Self::of_released(&file) else { return Ok(own) };
        // The node may have gone back to 0.1.3 since it wrote its own record.
        let mut record = own.unwrap_or_else(|| released.clone());
        for (id, member) in released.members {
            record.learn(id, member, false);
        }
        let applied_version = record.applied_version.max(released.applied_version);
        Ok(Some(Self { applied_version, released: released.released, ..record }))
    }

    /// Reads a record of this version, or from a backup of 0.1.3.
    pub(crate) fn parse(json: &[u8]) -> Option<Self> {
        serde_json::from_slice(json).ok().or_else(|| Self::of_released(&serde_json::from_slice(json).ok()?))
    }

    /// Blocks.
    pub(crate) fn write(&self, dir: &Path) -> io::Result<()> {
        replace_file_in_place(dir, FILE, &self.encode()?)
    }

    /// The same without the members, for a backup.
    pub(crate) fn without_members(self) -> Self {
        Self { members: BTreeMap::new(), pinned: None, ..self }
    }

    /// Notes the program of a member, if the member itself reports it or it is not outdated. Returns whether it is another one.
    pub(super) fn learn(&mut self, id: NodeId, mut program: MemberProgram, is_direct: bool) -> bool {
        let is_later =
            is_direct || self.members.get(&id).is_none_or(|known| known.incarnation < program.incarnation);
        // After a recovery, a new node may have the id of an old one. Reports of the old one must not replace its program again.
        program.incarnation =
            program.incarnation.max(self.members.get(&id).map_or(0, |known| known.incarnation));
        is_later && self.members.insert(id, program.clone()).is_none_or(|known| known.id != program.id)
    }

    /// Checks a value by position against one of the schemas of 0.1.3.
    pub(super) fn check_positions(
        &self,
        layout: &ValueLayout,
        schema: impl FnOnce(&ReleasedTypes) -> Option<&Schema>,
    ) -> Result<(), StopReason> {
        let Some(types) = self.released.as_ref().filter(|_| !self.ignores_released) else { return Ok(()) };
        schema(types).map_or(Ok(()), |schema| schema.check(layout)).map_err(|difference| {
            let cause =
                format!("{difference}; restore the order, and keep stored names with `serde(rename)`");
            StopReason::IncompatibleCommands { member: None, cause, code: code_of(types) }
        })
    }

    fn of_released(json: &Value) -> Option<Self> {
        let ReleasedRecord { node, incarnation, program, usage, members } =
            Deserialize::deserialize(json).ok()?;
        let members = members.into_iter().map(|(id, member)| (id, member.incarnation));
        let members = members
            .chain([(node, incarnation)])
            .map(|(id, incarnation)| (id, MemberProgram { incarnation, id: None }));
        Some(Self {
            node,
            has_groups: program.has_groups,
            reads: program.version,
            applied_version: usage.version,
            members: members.collect(),
            released: Some(program),
            ..Self::default()
        })
    }

    /// The checksum comes first: `without_checksum` looks for a word that may also be the name of a variant.
    pub(super) fn encode(&self) -> io::Result<Vec<u8>> {
        let json = serde_json::to_string(self)?;
        Ok(format!("{:08x}\n{json}\n", crc32c::crc32c(json.as_bytes())).into_bytes())
    }
}

/// Reads a file, or the copy that [`replace_file_in_place`] leaves. Null if it is missing, or if both are damaged.
fn read_json(dir: &Path, name: &str) -> Result<Value, StartError> {
    for file in [dir.join(name), dir.join(format!("{name}.new"))] {
        match read_small(&file).map(|bytes| decode(&bytes)) {
            Ok(Some(json)) => return Ok(json),
            Ok(None) => {
                tracing::warn!(file = %file.display(), "ignoring a damaged record of the command type")
            }
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
                break;
            }
            Err(error) => {
                let cause =
                    format!("{error}; if this persists, remove the file, and the node writes it again");
                return Err(StartError::io("read", &file, &io::Error::new(error.kind(), cause)));
            }
        }
    }
    Ok(Value::Null)
}

fn decode(bytes: &[u8]) -> Option<Value> {
    let mut lines = bytes.split(|byte| *byte == b'\n');
    let checksum = u32::from_str_radix(str::from_utf8(lines.next()?).ok()?, 16).ok()?;
    serde_json::from_slice(lines.next().filter(|json| crc32c::crc32c(json) == checksum)?).ok()
}
