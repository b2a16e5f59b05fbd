//! Applies the committed log of a stopped node with this program, and compares the results with those that the node had computed.
//!
//! A state in memory begins with the newest snapshot, so earlier commands are not tried.
//! The node's results are in the checkpoint that it has stored last. A state on disk is such a result itself (`replay/on_disk.rs`).

pub(crate) mod on_disk;

use std::fmt;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use quorate_host::read_only;
use serde::Serialize;

use crate::api::error::{StartError, StopReason};
use crate::api::verification::DivergenceKind;
use crate::offline::inspect::Stopped;
use crate::state::application::digest::StateDigest;
use crate::state::application::erased::ApplicationState;
use crate::state::application::state_machine::StateMachine;
use crate::state::checks::audit::{Audited, Checkpoint, StateComparison};
use crate::state::checks::command_types::{CommandTypes, ProgramCommands};
use crate::state::checks::divergences::MAIN;
use crate::state::replicated::ReplicatedState;
use crate::storage::audit_files::CHECKSUMS;
use crate::storage::backup_file::BackupError;
use crate::storage::{log_only, ownership, state_folders};

const NO_CHECKPOINT: &str = "the node has stored no checksums for the end of its log; run it with its former program and with \
                             verifications on, stop it in order, and copy it again";
const NO_DIGEST: &str = "the state was too large for a digest, or the node was killed; replay with the former program too, and compare the digests";
const DIVERGED: &str =
    "the node had already computed other results than before a restart; use another member";
const OTHER_VERSION: &str = "this program has another version of its commands or its state, which may differ by design; only responses \
                             can be compared";

/// The result of a [`replay`] for one state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Replay {
    /// The group, in a fleet. `None` for the node's own state, or the catalog.
    pub group: Option<u64>,
    /// The result of the comparison.
    #[serde(flatten)]
    pub verdict: ReplayVerdict,
    /// Number of commands that were applied. Those in the snapshot or backup were not.
    pub commands: u64,
    /// Number of these whose responses were compared, up to the first difference. A node keeps checksums only of the newest.
    pub responses_compared: u64,
    /// Number of committed entries that were not tried, because they follow the last results that the node has stored.
    pub entries_left: u64,
    /// The index of the last entry in the resulting state.
    pub index: Option<u64>,
    /// The digest of that state, in hexadecimal. `None` if the log could not be replayed.
    pub digest: Option<String>,
}

/// What a [`Replay`] has found out.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case", tag = "verdict")]
#[non_exhaustive]
pub enum ReplayVerdict {
    /// The state at [`Replay::index`] is the same, and so are the responses that were compared. Of another version of the state, only the
    /// common fields are compared.
    Same,
    /// This program computes something else.
    Differs {
        /// What differs.
        kind: DivergenceKind,
        /// The log index of the first response that is known to differ, or at which the states were compared.
        at: u64,
    },
    /// The state was not compared. The responses that were compared, if any, are the same.
    NotCompared {
        /// Why, and what to do.
        cause: String,
    },
    /// No command follows the snapshot or backup, so `apply` was not tried.
    NoCommands,
}

/// Why a log was not replayed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReplayError {
    /// The data directory cannot be opened.
    #[error(transparent)]
    Start(#[from] StartError),
    /// The backup cannot be read.
    #[error(transparent)]
    Backup(#[from] BackupError),
    /// This program would not start with the data directory.
    #[error(
        "the command type of this program does not match the data directory: {cause}. To try the change anyway, replay a copy without its files `examples` and `commands`"
    )]
    OtherCommands {
        /// The difference, and the remedy.
        cause: String,
    },
    /// This program cannot read the state or apply an entry, or the disk has failed.
    #[error("the replay has failed, and the node's data is unchanged: {cause}")]
    Failed {
        /// What has failed.
        cause: String,
    },
    /// The data directory or the program has its groups [on disk](crate::fleet::Fleet::start_on_disk).
    #[error(
        "groups on disk keep no earlier state from which a replay could begin; test the new program with `TestCluster::upgrade`, then upgrade one node, and run `verify`"
    )]
    GroupsOnDisk,
}

impl ReplayError {
    pub(crate) fn failed(cause: impl fmt::Display) -> Self {
        Self::Failed { cause: cause.to_string() }
    }
}

/// Tries a program on the data directory of a stopped node, or on a copy: applies the committed entries after its snapshot, and
/// [compares](crate::docs::divergence) responses and state with those at the node's last [`shutdown`](crate::Node::shutdown).
///
/// `machine` is the state before any command. Uses no network, and only reads, like [`inspect`](crate::recovery::inspect). Blocks.
///
/// # Errors
///
/// [`ReplayError`]. A difference is no error: check [`Replay::verdict`].
pub fn replay<S: StateMachine>(dir: impl AsRef<Path>, machine: S) -> Result<Replay, ReplayError> {
    let dir = dir.as_ref();
    read_only::run(|| {
        ownership::check(dir)?;
        log_only::refuse(dir)?;
        state_folders::refuse(dir)?;
        let state = ReplicatedState::new(ApplicationState::new(machine));
        state.set_command_types(check_commands::<S>(dir, false)?);
        replay_in_memory(dir, &mut Stopped::open(dir)?, &state)
    })
}

/// A program that a start would refuse must not pass, even if the commands that are left in the log give the same results.
pub(crate) fn check_commands<S: StateMachine>(
    dir: &Path,
    has_groups: bool,
) -> Result<Arc<CommandTypes>, ReplayError> {
    let program = ProgramCommands::of::<S>(has_groups, None);
    match program.check(dir) {
        Err(StartError::Stopped(StopReason::IncompatibleCommands { cause, .. })) => {
            Err(ReplayError::OtherCommands { cause })
        }
        checked => Ok(program.offline(checked?)),
    }
}

pub(crate) fn replay_in_memory(
    dir: &Path,
    stopped: &mut Stopped,
    state: &ReplicatedState,
) -> Result<Replay, ReplayError> {
    if let Some(newest) = stopped.snapshots.newest() {
        let installed = state.install(newest.position.applied, &mut newest.read());
        installed.map_err(|error| {
            ReplayError::failed(format!("this program cannot read the snapshot: {error}"))
        })?;
    }
    let mut trial = ReplayTrial::begin(state, CHECKSUMS.read(dir, stopped.survivor.cluster_id).remove(&MAIN));
    let entries = trial.entries(stopped.survivor.committed);
    let applied = stopped.for_each_entry(entries.start, |entry| {
        if entries.contains(&entry.log_id.index) {
            state.apply(entry, false)?;
            trial.applied();
        }
        Ok(())
    });
    applied.map_err(ReplayError::failed)?;
    trial.finish(None).map_err(ReplayError::failed)
}

/// Follows the replay of one state, and records what was compared. Positions are ends, as in `state/checks/audit.rs`.
pub(crate) struct ReplayTrial<'a> {
    state: &'a dyn Audited,
    checkpoint: Option<Checkpoint>,
    /// The end up to which the node had applied its log.
    known_end: u64,
    /// Whether the node has stopped there.
    is_final: bool,
    /// The digest of its state at that end, or why there is none.
    expected: Result<StateDigest, &'static str>,
    /// Whether the state was the same there, and no command has followed.
    is_same: bool,
    difference: Option<(DivergenceKind, u64)>,
    commands: u64,
    responses_compared: u64,
    committed_end: u64,
}

impl<'a> ReplayTrial<'a> {
    /// For a state that has loaded its snapshot.
    pub(crate) fn begin(state: &'a dyn Audited, mut checkpoint: Option<Checkpoint>) -> Self {
        let (mut known_end, mut expected) = (0, Err(NO_CHECKPOINT));
        let is_final = checkpoint.as_ref().is_some_and(|checkpoint| checkpoint.is_final);
        if let Some(mut earlier) = checkpoint.clone() {
            let (before, now) = (earlier.schemes, state.schemes());
            known_end = earlier.responses.range().end;
            expected = match earlier.state {
                Some(content) if before.state == now.state => {
                    Ok(StateDigest { content, order: earlier.order })
                }
                None if before.is_comparable(now, DivergenceKind::State) => Err(NO_DIGEST),
                _ => Err(OTHER_VERSION),
            };
            // The audit does not report whether it has compared the state, so that is done here.
            (earlier.state, earlier.fields) = (None, None);
            state.audit().compare_with(Some(earlier));
            // A mismatch that the snapshot contains is the work of an earlier program.
            let mut record = state.audit().record();
            if record.replay_mismatch.is_some() {
                record.forget_replay_mismatch();
                (checkpoint, expected) = (None, Err(DIVERGED));
            }
        }
        let mut trial = Self {
            state,
            checkpoint,
            known_end,
            is_final,
            expected,
            is_same: false,
            difference: None,
            commands: 0,
            committed_end: 0,
            responses_compared: 0,
        };
        trial.compare_state();
        trial
    }

    /// The entries that are left to apply. The stored commit index may lag behind what the node had applied.
    pub(crate) fn entries(&mut self, committed: Option<u64>) -> Range<u64> {
        self.committed_end = committed.map_or(0, |last| last.saturating_add(1));
        // A busy node applies a few more entries between its checkpoint and its end. So does one that starts again, and is killed before
        // its next checkpoint. There are no results to compare them with.
        let stops_at_checkpoint =
            self.is_final && self.known_end > self.end() && self.expected != Err(NO_DIGEST);
        self.end()..if stops_at_checkpoint { self.known_end } else { self.committed_end.max(self.known_end) }
    }

    /// To be called after each entry.
    pub(crate) fn applied(&mut self) {
        let end = self.end();
        let is_command = self.state.audit().record().changed == end;
        self.applied_commands(is_command.then_some(end.saturating_sub(1)));
    }

    /// To be called after each batch instead, with the indexes of its commands.
    fn applied_commands(&mut self, indexes: impl IntoIterator<Item = u64>) {
        self.difference = self.difference.or(self.state.audit().record().replay_mismatch);
        for index in indexes {
            let agrees = self.checkpoint.as_ref().and_then(|earlier| {
                earlier.has_response(self.state.schemes(), &self.state.audit().record().responses, index)
            });
            let is_compared = agrees.is_some() && self.difference.is_none_or(|(_, at)| index <= at);
            self.responses_compared += u64::from(is_compared);
            self.commands += 1;
            self.is_same = false;
        }
        self.compare_state();
    }

    fn compare_state(&mut self) {
        if self.difference.is_some() || self.end() != self.known_end {
            return;
        }
        let comparison = match (&self.checkpoint, self.expected) {
            (_, Ok(expected)) => {
                self.state.digest().map_or(StateComparison::Unknown, |now| StateComparison::of(expected, now))
            }
            (Some(checkpoint), Err(OTHER_VERSION)) => self.state.compare_state(checkpoint),
            _ => StateComparison::Unknown,
        };
        self.is_same = comparison == StateComparison::Same;
        if let StateComparison::Differs(kind) = comparison {
            self.difference = Some((kind, self.known_end.saturating_sub(1)));
        }
    }

    fn end(&self) -> u64 {
        self.state.audit().range().end
    }

    pub(crate) fn finish(self, group: Option<u64>) -> Result<Replay, String> {
        let verdict = match self.difference {
            Some((kind, at)) => ReplayVerdict::Differs { kind, at },
            None if self.commands == 0 => ReplayVerdict::NoCommands,
            None if self.is_same => ReplayVerdict::Same,
            None => {
                ReplayVerdict::NotCompared { cause: self.expected.err().unwrap_or(NO_CHECKPOINT).to_owned() }
            }
        };
        let digest = match self.expected {
            Ok(digest) if self.is_same => digest.content,
            _ => self.state.digest()?.content,
        };
        let (index, digest) = (self.end().checked_sub(1), Some(format!("{digest:016x}")));
        Ok(Replay {
            group,
            verdict,
            commands: self.commands,
            responses_compared: self.responses_compared,
            entries_left: self.committed_end.saturating_sub(self.end()),
            index,
            digest,
        })
    }
}

impl Replay {
    pub(crate) fn impossible(group: Option<u64>, cause: String) -> Self {
        Self {
            group,
            verdict: ReplayVerdict::NotCompared { cause },
            commands: 0,
            responses_compared: 0,
            entries_left: 0,
            index: None,
            digest: None,
        }
    }
}

impl fmt::Display for Replay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(group) = self.group {
            write!(f, "group {group}: ")?;
        }
        match &self.verdict {
            ReplayVerdict::Same => f.write_str("the state is the same"),
            ReplayVerdict::Differs { kind: DivergenceKind::Response, at } => {
                write!(f, "the response to log entry {at} differs")
            }
            ReplayVerdict::Differs { kind: DivergenceKind::State, at } => {
                write!(f, "the state at index {at} differs")
            }
            ReplayVerdict::Differs { kind: DivergenceKind::Order, at } => write!(
                f,
                "the order of a list in the state at index {at} differs; if that list is a hash table, set IS_ORDERED to false"
            ),
            ReplayVerdict::NotCompared { cause } if self.responses_compared > 0 => {
                write!(f, "the compared responses are the same, but the state was not compared: {cause}")
            }
            ReplayVerdict::NotCompared { cause } => write!(f, "nothing to compare with: {cause}"),
            ReplayVerdict::NoCommands => {
                f.write_str("no command follows the snapshot or backup; copy the node after further writes")
            }
        }?;
        write!(f, " (commands replayed: {}, responses compared: {}", self.commands, self.responses_compared)?;
        if self.entries_left > 0 {
            write!(f, ", later entries not tried: {}", self.entries_left)?;
        }
        if let (Some(index), Some(digest)) = (self.index, &self.digest) {
            write!(f, ", digest at index {index}: {digest}")?;
        }
        f.write_str(")")
    }
}
