//! Proposals that are applied at most once. This is the caller's side: it sends each command to the present leader until its result is
//! known, or the time is over. [`forward`] carries commands to another node; [`append`] is the leader's side, and
//! [`gather`] joins its own callers into batches.
//!
//! A retry alone would apply commands twice. A follower forwards "add 1", the leader replicates it, and crashes before it responds. The
//! follower cannot know whether the entry has survived, and sends the command to the next leader, whose log then has it twice. So the
//! command gets its request id before the first attempt, and keeps it through all retries and forwarding. The replicated state stores
//! the response in a session (thesis §6.3), and answers a later copy with it, without applying the command.
//!
//! A remote client brings its own id. It may retry through another node, which would otherwise assign a second id to the same command.

mod append;
mod checks;
mod forward;
mod gather;
mod group_stamps;
mod keyed;
pub(crate) mod migrations;
pub(crate) mod timers;

use std::slice;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use quorate::rt::nonpoison::Mutex;
use quorate::sessions;
use quorate::sessions::RequestId;
use tokio::time::timeout;
use tracing::Span;

use self::append::LeaderId;
use self::checks::check_each;
use self::forward::Forwarder;
use self::gather::SharedBatch;
use crate::api::builder::GroupLimits;
use crate::api::error::{NotAccepted, OutcomeUnknown, ProposeError, Unanswered};
use crate::api::leadership_watch::Leader;
use crate::api::metrics::Meter;
use crate::cluster::local_member::LocalMember;
use crate::cluster::messages::{BATCH_BYTES_MAX, BATCH_MAX, Outcomes, Proposed, Redirect};
use crate::cluster::peers::Peers;
use crate::leadership::{Leadership, RequestAttempts, RequestEffect};
use crate::reads::Reads;
use crate::state::application::cluster_version::ClusterVersion;
use crate::state::application::command::{CallerRequest, LogCommand};
pub(crate) use crate::state::records::admission::Checked;
use crate::state::records::admission::{BatchPermit, ProposalsInFlight, RETRY_AFTER};
use crate::state::records::replicated_metadata::ReplicatedMetadata;
use crate::state::records::window::ApplyWindow;
use crate::storage::space::Space;
use crate::time::ClusterTime;
use quorate_host::Host;

/// A command until its caller has the result.
struct Proposal<'a> {
    command: LogCommand,
    caller: RequestOrigin<'a>,
    result: Option<Proposed>,
    _span: Span,
}

/// Who gave the request its id.
enum RequestOrigin<'a> {
    /// This node.
    Local(sessions::Request<'a>),
    /// A remote client, which may have sent the request to other nodes too.
    Remote { is_in_doubt: bool },
}

/// The proposals through this node, and on a leader those in its log.
pub(crate) struct Proposals {
    local: Arc<LocalMember>,
    leadership: Arc<Leadership>,
    reads: Arc<Reads>,
    time: Arc<ClusterTime>,
    space: Arc<Space>,
    peers: Arc<Peers>,
    forwarder: Forwarder,
    /// The batch that single commands join. Its task owns it, so that its callers notice if that task never runs.
    newest_batch: Mutex<Weak<SharedBatch>>,
    pub(crate) command_bytes_max: usize,
    /// The proposals of local callers, until they are answered.
    in_flight: Arc<ProposalsInFlight>,
    /// All proposals in this leader's log, until they are applied. Those of callers that gave up count too.
    proposed: Arc<ProposalsInFlight>,
    window: Arc<ApplyWindow>,
    /// Small commands pass large ones, but thousands of them would fill the log too.
    small_window: Arc<ApplyWindow>,
    tiny_window: Arc<ApplyWindow>,
    /// The sessions of local callers.
    sessions: sessions::Client,
    /// Held while this leader commits an entry for the [stamps of groups](group_stamps).
    logging_stamp: tokio::sync::Mutex<()>,
    meter: Meter,
}

impl Proposals {
    pub(crate) fn new(
        local: Arc<LocalMember>,
        leadership: Arc<Leadership>,
        peers: Arc<Peers>,
        reads: Arc<Reads>,
        time: Arc<ClusterTime>,
        space: Arc<Space>,
        limits: GroupLimits,
    ) -> Self {
        Self {
            window: ApplyWindow::new(local.timeouts().election_min / 2),
            small_window: ApplyWindow::new(local.timeouts().election_min / 2),
            tiny_window: ApplyWindow::new(local.timeouts().election_min / 2),
            local,
            leadership,
            reads,
            time,
            space,
            forwarder: Forwarder::new(peers.clone()),
            newest_batch: Mutex::default(),
            peers,
            command_bytes_max: limits.command_bytes,
            in_flight: ProposalsInFlight::new(limits.in_flight, limits.in_flight_bytes),
            proposed: ProposalsInFlight::new(limits.in_flight, limits.in_flight_bytes),
            sessions: sessions::Client::new(Host::default().random()),
            logging_stamp: tokio::sync::Mutex::default(),
            meter: Meter::default(),
        }
    }

    pub(crate) fn meter(&self) -> &Meter {
        &self.meter
    }

    /// Number and bytes of the proposals of local callers that are not answered yet.
    pub(crate) fn in_flight(&self) -> (usize, usize) {
        self.in_flight.usage()
    }

    /// The limits of these two numbers.
    pub(crate) fn in_flight_max(&self) -> (usize, usize) {
        self.in_flight.limits()
    }

    /// Ends the tasks that forward proposals, once they have sent what is queued.
    pub(crate) fn close(&self) {
        self.forwarder.clear();
    }

    /// Proposes a command, and returns the encoded response. `id` is given by remote clients.
    pub(crate) async fn propose(
        self: &Arc<Self>,
        command: LogCommand,
        id: Option<RequestId>,
        within: Duration,
    ) -> Proposed {
        let mut attempts = RequestAttempts::new(RequestEffect::Proposal, within);
        let mut checked = Ok(command);
        let (_permit, within) = self.admit(slice::from_mut(&mut checked), within).await;
        let mut proposal = self.begin(checked?, id);

        // A leader writes to its own log. Any other node sends the command to the leader.
        if proposal.is_open()
            && self.local.raft().is_leader()
            && let Ok(result) = self.propose_together(&proposal.command, within).await
        {
            proposal.settle(result);
        }

        self.finish(&mut attempts, proposal).await
    }

    /// Proposes a command that is applied only if this node writes it to the log as the given leader.
    pub(crate) async fn propose_as(
        &self,
        leader: &Leader,
        command: LogCommand,
        within: Duration,
    ) -> Proposed {
        let mut attempts = RequestAttempts::new(RequestEffect::Proposal, within);
        let mut checked = Ok(command);
        let (_permit, within) = self.admit(slice::from_mut(&mut checked), within).await;
        let mut proposal = self.begin(checked?, None);
        if let Some(request) = &mut proposal.command.request {
            request.leader = Some(leader.token());
        }

        let leader = LeaderId { term: leader.term, node_id: leader.id };
        match self.propose_here(proposal.command.clone(), Some(leader), within).await {
            Ok(result) => proposal.settle(result),
            Err(_) => proposal.settle(Err(NotAccepted::NotLeader { term: leader.term }.into())),
        }

        // The next leader knows whether the command was applied.
        self.finish(&mut attempts, proposal).await
    }

    pub(crate) fn metadata_bytes_max(&self) -> usize {
        if self.local.fleet().has_groups() && self.local.state().cluster_version() >= ClusterVersion::V6 {
            ReplicatedMetadata::FLEET_BYTES_MAX
        } else {
            ReplicatedMetadata::BYTES_MAX
        }
    }

    /// Replaces the replicated metadata if it has this revision. Returns whether it has this content then.
    pub(crate) async fn set_metadata(
        self: &Arc<Self>,
        replaced: u64,
        bytes: Bytes,
        within: Duration,
    ) -> Result<bool, ProposeError> {
        let max = self.metadata_bytes_max();
        if bytes.len() > max {
            return Err(ProposeError::TooLarge { size: bytes.len(), max });
        }

        let state = self.local.state();
        let command = if state.cluster_version() >= ClusterVersion::V6 {
            LogCommand::edit_metadata(&state.metadata(), replaced, &bytes)
        } else {
            LogCommand::set_metadata(replaced, &bytes)
        };
        let response = self.propose(command, None, within).await?;
        // The response is a boolean in one byte; see `TimeAndMetadata::reply_to`.
        Ok(*response.bytes == [1])
    }

    /// Proposes several commands. Returns the encoded response to each, in order.
    pub(crate) async fn propose_many(
        &self,
        commands: Vec<(Option<RequestId>, Checked)>,
        within: Duration,
    ) -> Vec<Proposed> {
        let mut attempts = RequestAttempts::new(RequestEffect::Proposal, within);
        let (ids, mut commands): (Vec<_>, Vec<_>) = commands.into_iter().unzip();
        let (_permit, _) = self.admit(&mut commands, within).await;
        let mut proposals = Vec::with_capacity(commands.len());
        for (id, checked) in ids.into_iter().zip(commands) {
            proposals.push(checked.map(|command| self.begin(command, id)));
        }

        let mut open: Vec<_> = proposals.iter_mut().flatten().filter(|proposal| proposal.is_open()).collect();
        // One part after the other. If two parts were in flight, the second could enter the log first.
        while !open.is_empty() {
            let sizes = open.iter().map(|proposal| proposal.command.payload.len());
            let rest = open.split_off(part_len(sizes));
            self.propose_until_settled(&mut attempts, open).await;
            open = rest;
        }

        let waited = attempts.elapsed();
        proposals.into_iter().map(|proposal| self.end(proposal?, waited)).collect()
    }

    /// Checks and admits the commands of a caller. Also returns the time that is left.
    async fn admit(&self, commands: &mut [Checked], within: Duration) -> (BatchPermit, Duration) {
        let within = self.check_types(commands, within).await;

        let offered = commands.iter().flatten().count();
        check_each(commands, |command| self.check_size(command));
        let permit = self.in_flight.admit(commands);

        let admitted = commands.iter().flatten().count();
        for _ in admitted..offered {
            self.meter.count_failure();
        }
        (permit, within)
    }

    /// Gives a command its request id.
    fn begin(&self, command: LogCommand, id: Option<RequestId>) -> Proposal<'_> {
        let (id, caller) = match id {
            Some(id) => (id, RequestOrigin::Remote { is_in_doubt: false }),
            None => {
                let request = self.sessions.begin(self.local.state().applied().unwrap_or(0));
                (request.id(), RequestOrigin::Local(request))
            }
        };

        let span = tracing::debug_span!("propose", request = %id);
        let command = command.with_request(CallerRequest { id, leader: None });
        let result = self.known_result(&command);
        Proposal { command, caller, result, _span: span }
    }

    /// Brings a command that is still open to the leader, and returns its result.
    async fn finish(&self, attempts: &mut RequestAttempts, mut proposal: Proposal<'_>) -> Proposed {
        if proposal.is_open() {
            // A large future, which a leader rarely needs.
            Box::pin(self.propose_until_settled(attempts, vec![&mut proposal])).await;
        }
        self.end(proposal, attempts.elapsed())
    }

    /// The result of a proposal that is settled or has failed.
    fn end(&self, proposal: Proposal<'_>, waited: Duration) -> Proposed {
        let result = proposal.into_result();
        self.meter.record(waited, &result);
        result
    }

    /// Proposes commands that fit into one message, until each has a result or the time is over.
    async fn propose_until_settled(&self, attempts: &mut RequestAttempts, mut open: Vec<&mut Proposal<'_>>) {
        while open.iter().any(|proposal| proposal.is_open()) {
            self.look_up(attempts, &mut open).await;
            end_overtaken(&mut open);
            open.retain(|proposal| proposal.is_open());

            if let Err(unanswered) = self.attempt(attempts, &mut open).await {
                for proposal in open.iter_mut() {
                    proposal.fail(&unanswered, attempts.elapsed());
                }
            }
        }
    }

    /// Looks for the results of commands that may have been applied.
    ///
    /// This spares most of the repeated log entries. It also protects the cluster from a command at which the state machine
    /// panics: this node tries to apply the first copy itself before it proposes another. That is best effort: if it gets no read index,
    /// or does not apply up to it in time, the command may be proposed again.
    async fn look_up(&self, attempts: &RequestAttempts, open: &mut [&mut Proposal<'_>]) {
        if !open.iter().any(|proposal| proposal.is_open() && proposal.is_in_doubt()) {
            return;
        }

        let Ok(entry) = self.reads.index(attempts.remaining()).await else { return };
        // If this node lags, stop waiting: it is safe to propose the commands again.
        let apply_timeout = attempts.remaining().min(self.local.timeouts().election_max.saturating_mul(2));
        if timeout(apply_timeout, self.local.state().wait_applied(&entry)).await.is_err() {
            return;
        }

        for proposal in open.iter_mut().filter(|proposal| proposal.is_open()) {
            if let Some(reply) = self.local.state().reply_to(&proposal.command) {
                proposal.settle(reply.into_result());
            }
        }
    }

    /// Sends the commands to the leader, and settles those that it decides. Pauses if any must be proposed again.
    async fn attempt(
        &self,
        attempts: &mut RequestAttempts,
        open: &mut [&mut Proposal<'_>],
    ) -> Result<(), Unanswered> {
        if open.is_empty() {
            return Ok(());
        }
        attempts.check()?;

        let commands = || open.iter().map(|proposal| proposal.command.clone());
        let here = |within| async move {
            let outcomes = self.propose_many_here(commands().map(Ok).collect(), None, None, within).await?;
            merge_redirects(outcomes)
        };
        let there = |id, member, within| async move {
            let outcomes = self.forwarder.propose((id, &member), commands().collect(), within).await?;
            Ok(merge_redirects(outcomes)?)
        };
        // A lost answer may hide that a leader has applied only the end of a batch, so `look_up` must come before the next copy.
        attempts.ends_at_doubt = open.len() > 1;
        let outcomes = self.leadership.ask(attempts, here, there).await;

        if attempts.take_doubt() {
            for proposal in open.iter_mut() {
                proposal.unanswered();
            }
        }
        if matches!(outcomes, Err(Unanswered::OutcomeUnknown(OutcomeUnknown::LeaderChanged))) {
            return Ok(());
        }

        settle_each(open, outcomes?, attempts);
        if open.iter().any(|proposal| proposal.is_open()) {
            self.leadership.pause(attempts).await?;
        }
        Ok(())
    }
}

impl Proposal<'_> {
    /// Whether the command has no result yet.
    fn is_open(&self) -> bool {
        self.result.is_none()
    }

    /// Records that a copy of the command may be in the log of a leader.
    fn unanswered(&mut self) {
        match &mut self.caller {
            RequestOrigin::Local(request) => request.unanswered(),
            RequestOrigin::Remote { is_in_doubt } => *is_in_doubt = true,
        }
    }

    fn is_in_doubt(&self) -> bool {
        match &self.caller {
            RequestOrigin::Local(request) => request.is_in_doubt(),
            RequestOrigin::Remote { is_in_doubt } => *is_in_doubt,
        }
    }

    /// Handles a leader's answer to one copy of the command. `result` stays `None` if the command must be proposed again.
    ///
    /// A refusal is final only if no earlier copy is in doubt. Suppose that the first attempt times out with its entry in the log, and
    /// the second is refused as overloaded. That error promises that the command was not applied. The caller would propose it under a
    /// new id, and both would take effect. For the same reason, a request whose session has expired gets a new id only if no copy is in
    /// doubt.
    fn settle(&mut self, answer: Proposed) {
        let is_in_doubt = self.is_in_doubt();
        self.result = match (answer, &mut self.caller) {
            (Err(ProposeError::OutcomeUnknown(_)), _) => {
                self.unanswered();
                None
            }
            (Err(ProposeError::Expired { index }), RequestOrigin::Local(request)) => {
                if request.expired(index) {
                    if let Some(sent) = &mut self.command.request {
                        sent.id = request.id();
                    }
                    None
                } else {
                    Some(Err(OutcomeUnknown::Expired.into()))
                }
            }
            // An earlier copy may have been applied. The client knows only of those that it has sent itself.
            (Err(ProposeError::Expired { .. }), RequestOrigin::Remote { is_in_doubt: true }) => {
                Some(Err(OutcomeUnknown::Expired.into()))
            }
            // The state machine decided this, for all copies.
            (
                result @ Err(ProposeError::NotAccepted(
                    NotAccepted::NotLeader { .. }
                    | NotAccepted::Reused
                    | NotAccepted::KeyReused
                    | NotAccepted::TooManyKeys
                    | NotAccepted::EarlierFailed,
                )),
                _,
            ) => Some(result),
            // This copy was refused, but another one may be in the log.
            (Err(refusal), _) if refusal.is_refusal() && is_in_doubt => None,
            (result, _) => Some(result),
        };
    }

    /// Gives up, unless there is a result. The time of a batch may run out when only some of its commands are applied. `NotAccepted` for
    /// those would make the caller propose them again.
    fn fail(&mut self, unanswered: &Unanswered, waited: Duration) {
        let error = match unanswered {
            Unanswered::Stopped(reason) | Unanswered::OutcomeUnknown(OutcomeUnknown::Stopped(reason))
                if self.is_in_doubt() =>
            {
                OutcomeUnknown::Stopped(reason.clone()).into()
            }
            _ if self.is_in_doubt() => OutcomeUnknown::Timeout { waited }.into(),
            _ => unanswered.clone().into(),
        };
        self.result.get_or_insert(Err(error));
    }

    fn into_result(self) -> Proposed {
        // Each proposal is settled, or has failed.
        self.result.unwrap_or_else(|| Err(OutcomeUnknown::LeaderChanged.into()))
    }
}

/// Passes the leader's outcomes to their proposals. A command that was redirected stays open.
fn settle_each(batch: &mut [&mut Proposal<'_>], outcomes: Outcomes, attempts: &RequestAttempts) {
    for (proposal, outcome) in batch.iter_mut().zip(outcomes) {
        let Ok(mut result) = outcome else { continue };
        // The caller has waited for all attempts.
        match &mut result {
            Err(ProposeError::NotAccepted(reason)) => reason.waited(attempts.elapsed()),
            Err(ProposeError::OutcomeUnknown(reason)) => reason.waited(attempts.elapsed()),
            _ => {}
        }
        proposal.settle(result);
    }
}

/// Gives up the open commands of a batch that come before an applied one.
///
/// A leader may refuse a large put, and admit the small delete after it. If the put were proposed again, it would undo that delete.
fn end_overtaken(batch: &mut [&mut Proposal<'_>]) {
    let is_applied = |proposal: &&mut Proposal<'_>| {
        matches!(proposal.result, Some(Ok(_) | Err(ProposeError::NoResponse { .. })))
    };
    let Some(last_applied) = batch.iter().rposition(is_applied) else { return };
    for proposal in batch.iter_mut().take(last_applied) {
        let error = match proposal.is_in_doubt() {
            true => OutcomeUnknown::LeaderChanged.into(),
            false => ProposeError::Overloaded { retry_after: RETRY_AFTER },
        };
        proposal.result.get_or_insert(Err(error));
    }
}

/// Returns one redirect if all commands were redirected. The caller then sends all of them to the next leader.
fn merge_redirects(mut outcomes: Outcomes) -> Result<Outcomes, Redirect> {
    if outcomes.iter().all(Result::is_err)
        && let Some(Err(redirect)) = outcomes.pop()
    {
        return Err(redirect);
    }
    Ok(outcomes)
}

/// Number of commands with these sizes that fit into one message. At least one, regardless of its size.
fn part_len(sizes: impl Iterator<Item = usize>) -> usize {
    let mut bytes = 0_usize;
    let fits = |size: &usize| {
        bytes = bytes.saturating_add(*size);
        bytes <= BATCH_BYTES_MAX
    };
    sizes.take(BATCH_MAX).take_while(fits).count().max(1)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::state::application::response::EncodedResponse;

    #[test]
    fn redirected_commands_are_answered_together() {
        let redirect = Redirect { leader: None, cause: "not here".to_owned() };
        assert_eq!(merge_redirects(vec![Err(redirect.clone()); 2]), Err(redirect.clone()));
        let (done, redirect) = (Ok(Ok(EncodedResponse::plain(Bytes::from_static(b"done")))), Err(redirect));
        for mixed in [vec![redirect.clone(), done.clone()], vec![done, redirect], Vec::new()] {
            assert_eq!(merge_redirects(mixed.clone()), Ok(mixed));
        }
    }

    /// The client has sent the request once, and would send it again with another id.
    #[test]
    fn a_request_that_expired_after_this_node_proposed_it_twice_has_an_unknown_outcome() {
        for (is_in_doubt, expected) in
            [(false, ProposeError::Expired { index: 7 }), (true, OutcomeUnknown::Expired.into())]
        {
            let (command, caller) = (LogCommand::new(Bytes::new()), RequestOrigin::Remote { is_in_doubt });
            let mut proposal = Proposal { command, caller, result: None, _span: Span::none() };
            proposal.settle(Err(ProposeError::Expired { index: 7 }));
            assert_eq!(proposal.into_result(), Err(expected));
        }
    }

    #[test]
    fn an_applied_command_keeps_its_response_when_its_batch_times_out() {
        let (command, waited) = (LogCommand::new(Bytes::new()), Duration::ZERO);
        let caller = RequestOrigin::Remote { is_in_doubt: false };
        let mut proposal = Proposal { command, caller, result: None, _span: Span::none() };
        proposal.settle(Ok(EncodedResponse::plain(Bytes::from_static(b"done"))));
        proposal.fail(&Unanswered::NotAccepted(NotAccepted::NoLeader { waited }), waited);
        assert_eq!(proposal.into_result(), Ok(EncodedResponse::plain(Bytes::from_static(b"done"))));
    }

    #[test]
    fn a_part_is_limited_in_commands_and_bytes() {
        let part = |sizes: &[usize]| part_len(sizes.iter().copied());
        assert_eq!(part(&[1; BATCH_MAX + 1]), BATCH_MAX);
        assert_eq!(part(&[BATCH_BYTES_MAX / 2; 3]), 2);
        assert_eq!(part(&[BATCH_BYTES_MAX + 1, 1]), 1);
    }
}
