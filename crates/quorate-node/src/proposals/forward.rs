//! Forwards proposals to the leader in batches: proposals that arrive while requests are in flight are sent together.
//!
//! This module never retries, but it must report correctly whether a command may have reached the leader. If a caller timed out with
//! "not delivered" while its command stayed in the queue, the command could be sent and applied later, in addition to the one that the
//! application proposes instead. So the caller and the sending task compete for the [`PendingCommands`], and only one gets them.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use quorate::AsyncRuntime as _;
use quorate::impls::TokioRuntime;
use quorate::rt::nonpoison::Mutex;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::{Instant, timeout};
use tracing::{Span, debug_span};

use crate::api::error::ProposeError;
use crate::api::member::{Member, NodeId};
use crate::cluster::messages::{BATCH_BYTES_MAX, BATCH_MAX, Outcomes, PeerCallError};
use crate::cluster::peers::Peers;
use crate::state::application::command::LogCommand;
use crate::state::records::admission::RETRY_AFTER;
use crate::state::records::raft_types::NodeConfig;
use crate::state::records::replicated_metadata::SMALL_BYTES_MAX;
use crate::state::records::window::wait_max;

/// Maximum requests in flight for each queue. Further proposals wait for the next batch.
const CALLS_MAX: usize = 2;
/// Maximum number of callers in one queue. Further callers wait.
const QUEUE_MAX: usize = 4096;
/// Maximum number of queues. One more removes them all, to drop those of former leaders. Queued proposals are still sent.
const QUEUES_MAX: usize = 16;
/// Maximum wait after a caller's deadline for its request to end. Only the transport knows whether it had a connection by then.
const END_WITHIN: Duration = Duration::from_millis(10);

/// One queue per leader, so that a leader that hangs delays only its own proposals, and per [`Priority`].
pub(super) struct Forwarder {
    peers: Arc<Peers>,
    queues: Mutex<BTreeMap<(NodeId, Priority), (Member, mpsc::Sender<QueuedForward>)>>,
}

/// The leader lets small commands pass large ones. In one queue, they would wait here behind the requests that it holds back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Priority {
    Urgent,
    Small,
    Large,
}

impl Priority {
    fn of(commands: &[LogCommand], bytes: usize) -> Self {
        if commands.iter().all(LogCommand::is_urgent) {
            Self::Urgent
        } else if bytes <= SMALL_BYTES_MAX {
            Self::Small
        } else {
            Self::Large
        }
    }
}

/// The queued commands of one caller. They are sent in one request.
#[derive(Debug)]
struct QueuedForward {
    commands: PendingCommands,
    number: usize,
    bytes: usize,
    /// After this time, the commands are refused instead of sent.
    send_by: Instant,
    deadline: Instant,
    reply: oneshot::Sender<Result<Outcomes, PeerCallError>>,
}

/// Commands that the sending task has taken. Their caller can no longer withdraw them.
struct OutgoingCommands {
    commands: Vec<LogCommand>,
    deadline: Instant,
    reply: oneshot::Sender<Result<Outcomes, PeerCallError>>,
}

impl Forwarder {
    pub(super) fn new(peers: Arc<Peers>) -> Self {
        Self { peers, queues: Mutex::default() }
    }

    /// Sends the commands of one caller to a leader, batched with those of others. Returns one outcome for each.
    pub(super) async fn propose(
        &self,
        leader: (NodeId, &Member),
        commands: Vec<LogCommand>,
        within: Duration,
    ) -> Result<Outcomes, PeerCallError> {
        let number = commands.len();
        let bytes = commands.iter().map(|command| command.payload.len()).sum();
        let queue = self.queue(leader, Priority::of(&commands, bytes));

        let pending = PendingCommands::new(commands);
        let (reply, answer) = oneshot::channel();
        let now = Instant::now();
        let waiting = QueuedForward {
            commands: pending.clone(),
            number,
            bytes,
            send_by: now + wait_max(within),
            deadline: now + within,
            reply,
        };
        let mut proposed = pin!(async {
            if queue.send(waiting).await.is_err() {
                return Err(PeerCallError::Undelivered("the node is stopping".to_owned()));
            }
            answer.await.map_err(|_| PeerCallError::Unanswered("the node is stopping".to_owned()))?
        });

        let _withdrawn = ForwardGuard(&pending);
        if let Ok(answer) = timeout(within, &mut proposed).await {
            return answer;
        }

        // The time is over. Commands that are still here have not been sent, and now never will be.
        if pending.take().is_some() {
            return Err(PeerCallError::Undelivered("other proposals were not answered".to_owned()));
        }
        match timeout(END_WITHIN, proposed).await {
            Ok(answer) => answer,
            Err(_) => Err(PeerCallError::Unanswered("no answer in time".to_owned())),
        }
    }

    /// Removes all queues. Proposals that are queued already are still sent.
    pub(super) fn clear(&self) {
        self.queues.lock().clear();
    }

    /// The queue for a leader and a priority. Creates it and its sending task if necessary.
    fn queue(&self, (id, member): (NodeId, &Member), priority: Priority) -> mpsc::Sender<QueuedForward> {
        let mut queues = self.queues.lock();
        if let Some((known, sender)) = queues.get(&(id, priority))
            && known == member
        {
            return sender.clone();
        }

        if queues.len() >= QUEUES_MAX {
            queues.clear();
        }
        let (sender, queue) = mpsc::channel(QUEUE_MAX);
        TokioRuntime::spawn(send_batches(self.peers.clone(), id, member.clone(), queue));
        queues.insert((id, priority), (member.clone(), sender.clone()));
        sender
    }
}

/// Sends queued proposals in batches until all senders are dropped.
async fn send_batches(
    peers: Arc<Peers>,
    id: NodeId,
    member: Member,
    mut queue: mpsc::Receiver<QueuedForward>,
) {
    let calls = Arc::new(Semaphore::new(CALLS_MAX));
    let mut left_over = None;
    // Acquire a permit first: while there is none, proposals gather for the next batch.
    while let Ok(permit) = calls.clone().acquire_owned().await {
        let first = match left_over.take() {
            Some(first) => first,
            None => match queue.recv().await {
                Some(first) => first,
                None => return,
            },
        };

        // Add the callers that wait already, until the batch is full.
        let mut number = first.number;
        let mut bytes = first.bytes;
        let mut batch: Vec<OutgoingCommands> = first.take_for_sending().into_iter().collect();
        // Limit the batch by the speed of the link, so that a caller does not wait long for the commands of others.
        let bytes_max = peers.transport().call_size::<NodeConfig>(&id, &member).min(BATCH_BYTES_MAX);
        while number < BATCH_MAX && bytes < bytes_max {
            let Ok(next) = queue.try_recv() else { break };
            number = number.saturating_add(next.number);
            if number > BATCH_MAX {
                left_over = Some(next);
                break;
            }
            bytes = bytes.saturating_add(next.bytes);
            batch.extend(next.take_for_sending());
        }

        let peers = peers.clone();
        let member = member.clone();
        TokioRuntime::spawn(async move {
            deliver(&peers, id, &member, batch).await;
            drop(permit);
        });
    }
}

/// Sends a batch in one request, and gives each caller the outcomes of its own commands.
async fn deliver(peers: &Peers, id: NodeId, member: &Member, mut batch: Vec<OutgoingCommands>) {
    let Some(deadline) = batch.iter().map(|outgoing| outgoing.deadline).max() else { return };
    let within = deadline.saturating_duration_since(Instant::now());
    let numbers: Vec<usize> = batch.iter().map(|outgoing| outgoing.commands.len()).collect();
    let commands: Vec<LogCommand> =
        batch.iter_mut().flat_map(|outgoing| std::mem::take(&mut outgoing.commands)).collect();

    let _spans = forward_spans(&commands, id);
    let mut answered = peers.propose((id, member), commands, within).await.map(Vec::into_iter);

    for (outgoing, number) in batch.into_iter().zip(numbers) {
        let own = match &mut answered {
            Ok(outcomes) => Ok(outcomes.take(number).collect()),
            Err(failure) => Err(failure.clone()),
        };
        // Ignore callers that gave up.
        let _ = outgoing.reply.send(own);
    }
}

/// One span for each command with a request id, if such spans are enabled.
fn forward_spans(commands: &[LogCommand], leader: NodeId) -> Vec<Span> {
    let requests = commands.iter().filter_map(|command| command.request.as_ref());
    let spans = requests.map(|request| debug_span!(parent: None, "forward", request = %request.id, leader));
    spans.filter(|span| !span.is_disabled()).collect()
}

impl QueuedForward {
    /// Takes the commands to send them. `None` if their caller has given up, or they have waited too long.
    fn take_for_sending(self) -> Option<OutgoingCommands> {
        let Self { commands, send_by, deadline, reply, .. } = self;
        let commands = commands.take()?;
        if Instant::now() > send_by {
            let refusal = Ok(Err(ProposeError::Overloaded { retry_after: RETRY_AFTER }));
            let _ = reply.send(Ok(vec![refusal; commands.len()]));
            return None;
        }
        Some(OutgoingCommands { commands, deadline, reply })
    }
}

/// Commands that are taken once: by the task that sends them, or by their caller when it gives up. So commands that
/// were given up first are certainly never sent, and do not use memory until the queue reaches them.
#[derive(Debug, Clone)]
struct PendingCommands(Arc<Mutex<Option<Vec<LogCommand>>>>);

impl PendingCommands {
    fn new(commands: Vec<LogCommand>) -> Self {
        Self(Arc::new(Mutex::new(Some(commands))))
    }

    fn take(&self) -> Option<Vec<LogCommand>> {
        self.0.lock().take()
    }
}

/// Withdraws queued commands when the caller's future is dropped.
struct ForwardGuard<'a>(&'a PendingCommands);

impl Drop for ForwardGuard<'_> {
    fn drop(&mut self) {
        self.0.take();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_are_either_sent_or_given_up() {
        let pending = PendingCommands::new(vec![LogCommand::new("a".into())]);
        let (reply, _answer) = oneshot::channel();
        let (commands, deadline) = (pending.clone(), Instant::now());
        let waiting = QueuedForward {
            send_by: Instant::now() + Duration::from_secs(3600),
            commands,
            number: 1,
            bytes: 1,
            deadline,
            reply,
        };
        drop(ForwardGuard(&pending));
        assert!(waiting.take_for_sending().is_none());
    }
}
