//! Keeps a command out of the log if a running member cannot read it, because that member would stop at the entry.
//!
//! While the members run different programs, one member of each other program reads the real command first. Its names would not tell
//! enough: a new `untagged` variant may have only known fields, and a numeric variant is only another number.
//!
//! A program is *absent* if each of its members has announced its stop, or has not answered the
//! [exchange of records](super::type_exchange) for an election timeout.
//! A command by name passes without that program, if a quorum of the other members responds. When a member returns, it reads the command
//! whole, or stops and asks for its upgrade. A command by position could be misread without an error, so its first use needs each program.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, select_ok};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::api::error::{NotAccepted, ProposeError, is_lack_of_space};
use crate::api::member::NodeId;
use crate::cluster::calls;
use crate::cluster::local_member::LocalMember;
use crate::cluster::messages::{EncodedExamples, PeerCallError};
use crate::cluster::peers::{Peers, Recipient};
use crate::cluster::type_exchange::store;
use crate::state::application::command::{Encoding, LogCommand};
use crate::state::checks::command_types::CommandTypes;
use crate::state::records::admission::RETRY_AFTER;
use crate::state::records::quorums::Quorums;

/// A member that was silent gets this fraction of a heartbeat interval, in case it has just returned.
const SILENT_WAIT_DIVISOR: u32 = 5;
/// Maximum wait of a caller without a timeout.
const WAIT_MAX: Duration = Duration::from_secs(3600);

/// Whether commands can be committed without these members.
pub(crate) type HasQuorumWithout<'a> = &'a (dyn Fn(&BTreeSet<NodeId>) -> bool + Sync);

/// The check of commands that fit into one message.
pub(crate) struct ReaderCheck<'a> {
    pub(crate) local: &'a LocalMember,
    pub(crate) peers: &'a Peers,
    pub(crate) types: &'a Arc<CommandTypes>,
    pub(crate) commands: &'a [LogCommand],
    pub(crate) has_quorum_without: HasQuorumWithout<'a>,
}

/// For each command, why a member does not read it.
type Readings = Vec<Result<(), String>>;

#[derive(Default)]
struct ProgramAnswers {
    /// One member for each program that has answered.
    readings: BTreeMap<NodeId, Readings>,
    /// The members of the other programs.
    absent: BTreeSet<NodeId>,
    /// Whether a member has changed its program, so that its answer does not hold for the former one.
    is_outdated: bool,
}

impl ReaderCheck<'_> {
    /// Returns the verdict on each command.
    pub(crate) async fn run(&self, within: Duration) -> Vec<Result<(), ProposeError>> {
        let deadline = Instant::now() + within.min(WAIT_MAX);
        let mut error = ProposeError::Overloaded { retry_after: RETRY_AFTER };
        let until_quorum = async {
            loop {
                let answers = self.ask_programs(deadline).await;
                if !answers.absent.is_empty() {
                    error = NotAccepted::NoLeader { waited: within }.into();
                }
                if !answers.is_outdated
                    && (answers.absent.is_empty()
                        || quorum_responds(self.local, self.peers, &answers.absent, self.has_quorum_without)
                            .await)
                {
                    return answers;
                }
                sleep(self.local.timeouts().heartbeat).await;
            }
        };
        let Ok(answers) = timeout_at(deadline, until_quorum).await else {
            return vec![Err(error); self.commands.len()];
        };

        let mut verdicts = Vec::new();
        for (position, command) in self.commands.iter().enumerate() {
            verdicts.push(self.judge(position, command, &answers, deadline).await);
        }
        verdicts
    }

    async fn judge(
        &self,
        position: usize,
        command: &LogCommand,
        answers: &ProgramAnswers,
        deadline: Instant,
    ) -> Result<(), ProposeError> {
        let first_use = match command.format {
            Encoding::Named => None,
            _ => self
                .types
                .first_use(command)
                .map_err(|reason| NotAccepted::Invalid { cause: reason.to_string() })?,
        };
        for (member, readings) in &answers.readings {
            if let Some(Err(cause)) = readings.get(position) {
                return Err(self.refuse(command, *member, cause));
            }
        }
        let needs_all = first_use.as_ref().is_some_and(|first| first.has_new_stem());
        if let Some(member) = answers.absent.first()
            && needs_all
        {
            return Err(self.refuse(command, *member, "it runs another program, and does not answer"));
        }

        let Some(first_use) = first_use.filter(|_| command.format == Encoding::Postcard) else {
            return Ok(());
        };
        // Only the stored example keeps a later program from misreading the entry.
        first_use.keep_example(false);
        match timeout_at(deadline, store(self.types)).await {
            Ok(Ok(())) => Ok(()),
            // A full disk must not stop commands that free space. `keep_stored` reports the error, and tries again.
            Ok(Err(error)) if is_lack_of_space(&error) => Ok(()),
            _ => Err(ProposeError::Overloaded { retry_after: RETRY_AFTER }),
        }
    }

    fn refuse(&self, command: &LogCommand, member: NodeId, cause: &str) -> ProposeError {
        if self.local.last_refusal.lock().replace(cause.to_owned()).as_deref() != Some(cause) {
            tracing::warn!(member, cause, "rejecting commands that a member may not read");
        }
        let membership = self.local.metrics().membership_config;
        let reads = membership.get_node(&member).and_then(|member| member.command_version);
        ProposeError::TooNew { version: command.version, member, reads: reads.unwrap_or(command.version) }
    }

    async fn ask_programs(&self, deadline: Instant) -> ProgramAnswers {
        let membership = self.local.metrics().membership_config;
        let mut programs = BTreeMap::<String, Vec<Recipient<'_>>>::new();
        for (id, member) in membership.nodes() {
            if let Some(program) = reading_program(self.local, self.types, *id) {
                programs.entry(program).or_default().push((*id, member));
            }
        }
        let mut answers = ProgramAnswers::default();
        if programs.is_empty() {
            return answers;
        }

        let probes = Vec::from_iter(self.commands.iter().map(|command| self.types.probe(command)));
        let request = EncodedExamples::new(&probes);
        let mut questions = Vec::new();
        for members in programs.values() {
            questions
                .push(select_ok(members.iter().map(|to| Box::pin(self.ask_member(*to, &request, deadline)))));
        }
        for ((program, members), answer) in programs.iter().zip(join_all(questions).await) {
            match answer {
                Ok(((member, readings), _)) => {
                    answers.is_outdated |= self.types.other_program(member).as_ref() != Some(program);
                    answers.readings.insert(member, readings);
                }
                Err(()) => answers.absent.extend(members.iter().map(|(id, _)| *id)),
            }
        }
        answers
    }

    /// Asks until the member answers, or is silent. A slow or lost answer alone does not show that the member is down.
    async fn ask_member(
        &self,
        to: Recipient<'_>,
        request: &EncodedExamples,
        deadline: Instant,
    ) -> Result<(NodeId, Readings), ()> {
        let (id, _) = to;
        let heartbeat = self.local.timeouts().heartbeat;
        let is_silent = || self.local.down.contains(id);
        let mut answer = pin!(async {
            loop {
                match self.call(to, request, deadline.saturating_duration_since(Instant::now())).await {
                    Ok(readings) => return Ok((id, readings)),
                    Err(_) if is_silent() => return Err(()),
                    Err(_) => self.types.ask_again(id),
                }
                sleep(heartbeat / SILENT_WAIT_DIVISOR).await;
            }
        });
        loop {
            let wait = if is_silent() { heartbeat / SILENT_WAIT_DIVISOR } else { heartbeat };
            match timeout(wait, &mut answer).await {
                Ok(answer) => return answer,
                Err(_) if is_silent() => return Err(()),
                Err(_) => self.types.ask_again(id),
            }
        }
    }

    async fn call(
        &self,
        to: Recipient<'_>,
        request: &EncodedExamples,
        within: Duration,
    ) -> Result<Readings, PeerCallError> {
        let asked = Instant::now();
        let answers = self.peers.ask::<calls::Commands>(to, request.clone(), within).await?;
        let answers = answers.ok_or(PeerCallError::Unexpected)?;
        if answers.len() != self.commands.len() {
            return Err(PeerCallError::Unexpected);
        }
        self.local.down.note_answer(to.0, asked);
        Ok(answers.into_iter().map(|answer| self.types.hear_probe(to.0, answer)).collect())
    }
}

/// The program of member `id`, if it is another one, and the member reads commands.
fn reading_program(local: &LocalMember, types: &CommandTypes, id: NodeId) -> Option<String> {
    let program = types.other_program(id)?;
    let reads_commands = types.has_groups() || !local.state().members().settings.of(id).log_only;
    reads_commands.then_some(program)
}

/// The members that read the commands of the main group before this node proposes them, each with its program.
pub(crate) fn readers(local: &LocalMember) -> BTreeMap<NodeId, String> {
    let state = local.state();
    let Some(types) = state.own_command_types() else { return BTreeMap::new() };
    if types.is_versioned() {
        return BTreeMap::new();
    }
    let membership = local.metrics().membership_config;
    membership.nodes().filter_map(|(id, _)| Some((*id, reading_program(local, types, *id)?))).collect()
}

/// The [readers] for which commands wait, among the members to which the link is `broken`. Such commands never reach the log, so no
/// entry shows the stall.
pub(crate) async fn awaited_readers(
    local: &LocalMember,
    peers: &Peers,
    broken: &BTreeSet<NodeId>,
) -> BTreeSet<NodeId> {
    let readers = readers(local);
    let can_answer = |id: NodeId| !broken.contains(&id) && !local.down.contains(id);
    let is_present = |program: &String| readers.iter().any(|(id, its)| its == program && can_answer(*id));
    let absent = readers.iter().filter(|(_, program)| !is_present(program)).map(|(id, _)| *id);
    let absent = BTreeSet::from_iter(absent);

    let quorums = Quorums::of(local.metrics().membership_config.membership());
    let has_quorum_without = |absent: &BTreeSet<NodeId>| quorums.can_commit(|id| !absent.contains(id));
    if absent.is_disjoint(broken) || quorum_responds(local, peers, &absent, &has_quorum_without).await {
        return BTreeSet::new();
    }
    &absent & broken
}

/// Whether a quorum runs without the `absent` members. Otherwise the command would need one of them to be committed. That member
/// would then stop at it, and leave the cluster without a quorum.
async fn quorum_responds(
    local: &LocalMember,
    peers: &Peers,
    absent: &BTreeSet<NodeId>,
    has_quorum_without: HasQuorumWithout<'_>,
) -> bool {
    let membership = local.metrics().membership_config;
    let within = local.timeouts().election_max;
    let mut missing = absent.clone();
    let mut calls = FuturesUnordered::new();
    for (id, member) in membership.nodes() {
        if *id != local.id() && missing.insert(*id) {
            calls.push(
                async move { peers.ask::<calls::Version>((*id, member), (), within).await.map(|_| *id) },
            );
        }
    }
    while !has_quorum_without(&missing) {
        match calls.next().await {
            Some(Ok(id)) => _ = missing.remove(&id),
            Some(Err(_)) => {}
            None => return false,
        }
    }
    true
}
