//! Records the commands that the members of a test cluster apply, and their results. A failure then names the first command at which
//! members differ, and an upgrade can replay the commands, also those that snapshots cover. Recording ends at `TRACE_BYTES_MAX`.

use std::collections::BTreeMap;
use std::sync::{Arc, MutexGuard};

use quorate::rt::nonpoison::Mutex;

use crate::api::member::NodeId;
use crate::api::verification::DivergenceKind;
use crate::fleet::GroupId;
use crate::fleet::probe::FleetProbe;
use crate::state::application::command::{ApplyReply, LogCommand, SessionReply, unpanicked};
use crate::state::application::digest::{Schemes, StateDigest};
use crate::state::application::disk_state_machine::ApplyCommand;
use crate::state::application::erased::ApplyPoint;
use crate::state::application::state_machine::StateMachine;
use crate::state::checks::audit::{ApplyObserver, Audited};

/// Maximum size of the recorded commands, responses and first states of all groups, in bytes. Later ones are not recorded.
const TRACE_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Approximate size of a record without these, in bytes.
const RECORD_BYTES: usize = 512;
/// Maximum total size of the states that are digested after a command, in bytes. The cost grows with the square of a test's length.
const DIGESTED_BYTES_MAX: usize = 2 * 1024 * 1024;
/// Maximum characters that a failure shows of a command or a response.
const SHOWN_CHARS_MAX: usize = 400;

/// A group of a fleet with its generation, or `None` for the main group.
pub(super) type TraceKey = Option<(GroupId, u64)>;

/// The commands of one group. The default is the main group of a new cluster.
#[derive(Clone, Default)]
pub(super) struct CommandTrace {
    pub(super) key: TraceKey,
    all: Arc<Mutex<TracedLogs>>,
}

#[derive(Default)]
struct TracedLogs {
    logs: BTreeMap<TraceKey, TracedLog>,
    bytes: usize,
    /// The sum of the sizes of the states that were digested.
    digested_bytes: usize,
}

#[derive(Default)]
struct TracedLog {
    /// The snapshot of the state with which the group began, unless it began empty.
    seed: Option<Arc<[u8]>>,
    commands: BTreeMap<u64, TracedCommand>,
    /// The estimated size of the state.
    state_bytes: usize,
}

struct TracedCommand {
    at: ApplyPoint,
    command: LogCommand,
    /// The response when the command was first applied.
    reply: ApplyReply,
    /// The latest result of each member.
    results: BTreeMap<NodeId, TracedResult>,
}

struct TracedResult {
    schemes: Schemes,
    response: u64,
    state: Option<StateDigest>,
}

impl CommandTrace {
    /// The trace of another group of the same cluster.
    pub(super) fn of(&self, key: TraceKey) -> Self {
        Self { key, all: self.all.clone() }
    }

    /// The traces of all groups that have had a replica, also of removed ones.
    pub(super) fn all(&self) -> Vec<Self> {
        self.lock().logs.keys().map(|key| self.of(*key)).collect()
    }

    pub(super) fn group(&self) -> Option<GroupId> {
        self.key.map(|(group, _)| group)
    }

    pub(super) fn seed(&self) -> Option<Arc<[u8]>> {
        self.lock().log(self.key).seed.clone()
    }

    /// Records what the replicas of a member's fleet apply.
    pub(super) fn probe(&self, node: NodeId, in_memory: bool) -> Arc<FleetProbe> {
        let main = self.clone();
        FleetProbe::new(Box::new(move |key, seed| {
            if let Some(seed) = seed.filter(|_| main.is_complete()).and_then(snapshot_of) {
                let mut all = main.lock();
                all.bytes += seed.len();
                all.log(Some(key)).state_bytes = seed.len();
                all.log(Some(key)).seed = Some(seed.into());
            }
            main.of(Some(key)).observer(node, in_memory)
        }))
    }

    /// Records what a member applies. A state on disk cannot be read within a transaction, so only `in_memory` ones are digested.
    pub(super) fn observer(&self, node: NodeId, in_memory: bool) -> ApplyObserver {
        // An upgrade also checks the state of a group without commands.
        self.lock().log(self.key);
        let trace = self.clone();
        Arc::new(move |replica, at, command, reply| {
            let mut all = trace.lock();
            all.add(trace.key, at, command, reply);
            let state = if in_memory { all.digest(trace.key, replica, command) } else { None };
            if let Some(traced) = all.log(trace.key).commands.get_mut(&at.index) {
                traced.results.insert(
                    node,
                    TracedResult { schemes: replica.schemes(), response: reply.checksum, state },
                );
            }
        })
    }

    /// Describes the first command to which two members respond differently, or after which their `states` differ. Each member comes with
    /// the index of the snapshot that it has loaded: what it computed up to there is replaced.
    pub(super) fn first_difference<S: StateMachine>(
        &self,
        members: &BTreeMap<NodeId, u64>,
        states: bool,
    ) -> Option<String> {
        self.lock().log(self.key).commands.iter().find_map(|(index, traced)| {
            let is_current = |node| members.get(node).is_some_and(|loaded| index > loaded || states);
            let mut results = traced.results.iter().filter(|(node, _)| is_current(*node));
            let (first, one) = results.next()?;
            results.find_map(|(other, two)| {
                let differ = |kind, both| one.schemes.agrees(two.schemes, kind, both) == Some(false);
                let what = if differ(DivergenceKind::Response, (one.response, two.response)) {
                    "their responses to"
                } else {
                    let (ours, theirs) = one.state.zip(two.state).filter(|_| states)?;
                    let contents = (ours.content, theirs.content);
                    if !one.schemes.agrees(two.schemes, DivergenceKind::State, contents)? {
                        "their states after"
                    } else if ours.order? != theirs.order? {
                        "the order of a list (see `IS_ORDERED`) after"
                    } else {
                        return None;
                    }
                };
                Some(format!("node {first} and node {other} first differ in {what} {}", traced.shown::<S>()))
            })
        })
    }

    /// Applies the recorded commands to a first state of the type `S`, and fails at the first response that differs from the recorded one.
    pub(super) fn replay<S: StateMachine>(&self, last: u64, apply: ApplyCommand<'_>) -> Result<(), String> {
        for (_, traced) in self.lock().log(self.key).commands.range(..=last) {
            let now = apply(traced.at, &traced.command, true)
                .map_err(|cause| format!("cannot apply {}: {cause}", traced.shown::<S>()))?;
            let (before, now) = (&traced.reply, &now.reply);
            if [before, now].iter().any(|reply| matches!(reply, ApplyReply::NoResponse(_))) {
                continue;
            }
            // The main group encodes no response to a command without a request id.
            let is_unawaited = self.key.is_none() && traced.command.request.is_none();
            if before == now || is_unawaited {
                continue;
            }
            // The new type reads both, so that aliases, defaults and the order of a hash map make no difference.
            let [before, now] = [before, now].map(|reply| reply.clone().decode::<S>(traced.command.format));
            if quorate_codec::digest(&before) != quorate_codec::digest(&now) {
                return Err(format!(
                    "responds to {} with {}, and the old one with {}",
                    traced.shown::<S>(),
                    json(now),
                    json(before)
                ));
            }
        }
        Ok(())
    }

    /// Whether all commands were recorded.
    pub(super) fn is_complete(&self) -> bool {
        self.lock().bytes < TRACE_BYTES_MAX
    }

    fn lock(&self) -> MutexGuard<'_, TracedLogs> {
        self.all.lock()
    }
}

impl TracedLogs {
    fn log(&mut self, key: TraceKey) -> &mut TracedLog {
        self.logs.entry(key).or_default()
    }

    fn add(&mut self, key: TraceKey, at: ApplyPoint, command: &LogCommand, reply: &SessionReply) {
        if self.bytes < TRACE_BYTES_MAX && !self.log(key).commands.contains_key(&at.index) {
            self.bytes += RECORD_BYTES + command.payload.len() + reply.reply.size();
            // The payload is a part of a larger buffer.
            let command = LogCommand { payload: command.payload.to_vec().into(), ..command.clone() };
            self.log(key).commands.insert(
                at.index,
                TracedCommand { at, command, reply: reply.reply.clone(), results: BTreeMap::new() },
            );
        }
    }

    fn digest(&mut self, key: TraceKey, replica: &dyn Audited, command: &LogCommand) -> Option<StateDigest> {
        let log = self.logs.get_mut(&key)?;
        log.state_bytes += command.payload.len();
        self.digested_bytes = self.digested_bytes.saturating_add(log.state_bytes);
        if self.digested_bytes > DIGESTED_BYTES_MAX {
            return None;
        }
        if log.commands.len().is_power_of_two() {
            log.state_bytes = snapshot_of(replica)?.len();
        }
        replica.digest().ok()
    }
}

impl TracedCommand {
    fn shown<S: StateMachine>(&self) -> String {
        let command = if self.command.is_wake() {
            "a timer".to_owned()
        } else if self.command.migration_step().is_some() {
            "a step of a migration".to_owned()
        } else {
            json(self.command.decode::<S::Command>())
        };
        format!("log entry {} ({command})", self.at.index)
    }
}

/// The application's part of a snapshot.
pub(super) fn snapshot_of(replica: &dyn Audited) -> Option<Vec<u8>> {
    let mut snapshot = Vec::new();
    unpanicked(|| replica.application().freeze()(&mut snapshot)).ok()?.ok()?;
    Some(snapshot)
}

/// Commands and responses need not implement `Debug`.
fn json(value: Result<impl serde::Serialize, String>) -> String {
    let text = value.and_then(|value| serde_json::to_string(&value).map_err(|error| error.to_string()));
    text.unwrap_or_else(|cause| format!("a value that cannot be shown: {cause}"))
        .chars()
        .take(SHOWN_CHARS_MAX)
        .collect()
}
