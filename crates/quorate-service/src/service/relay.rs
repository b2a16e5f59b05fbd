//! Answers a read of a group on any node: from the local replica if that can, and otherwise through the nodes of the others.
//!
//! The node that has the client checks its token. Members trust each other, and never pass a read on a second time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate::rt::nonpoison::Mutex;
use quorate_host::Host;
use quorate_node::fleet::{Fleet, GroupId, GroupLocation, RELAY_REQUEST_BYTES_MAX, RELAY_RESPONSE_BYTES_MAX};
use quorate_node::{NodeId, StateMachine};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use super::reads::{Answered, LocalState, QueryRead, ReadHandlers, StateAnswer, StateRead, dropped};
use crate::access::TokenId;
use crate::api::ErrorBody;
use crate::http::error::ApiError;

/// Maximum reads that a node relays at once. Each [`RelayShare`] gets at most half of what the others leave free.
const RELAYED_MAX: usize = 1024;
/// Time for one replica to catch up in the first round. It doubles with each round.
const FIRST_ATTEMPT: Duration = Duration::from_millis(500);
/// Minimum duration of a round in which the group has not changed, as a fraction of that time.
const PAUSE_DIVISOR: u32 = 10;
/// Time for which a node is asked last after it did not respond.
const AVOIDED_FOR: Duration = Duration::from_secs(10);

/// The channel of the service's own routes.
pub(super) const SERVICE_CHANNEL: u8 = 255;

/// The error code for a read that only a node with a replica can serve now.
const NOT_RELAYED: &str = "not_relayed";

pub(super) struct GroupReads<S> {
    pub(super) fleet: Fleet<S>,
    channel: u8,
    handlers: ReadHandlers<S>,
    relayed: Arc<Mutex<RelayLoad>>,
}

#[derive(Default)]
struct RelayLoad {
    total: usize,
    by_share: BTreeMap<RelayShare, usize>,
    /// When each node last failed to respond.
    silent: BTreeMap<NodeId, Instant>,
}

/// What a relayed read counts for: its token if that is limited to groups, and otherwise its group.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RelayShare {
    Token(TokenId),
    Group(GroupId),
}

/// A relayed read in flight, until this is dropped.
struct RelayPermit<'a>(&'a Mutex<RelayLoad>, RelayShare);

#[derive(Serialize, Deserialize)]
struct ReplicaRead {
    group: GroupId,
    within: Duration,
    read: StateRead,
}

/// An answer, or the status and the body of an error.
type RelayedAnswer = Result<StateAnswer, (u16, ErrorBody)>;

impl<S: StateMachine> GroupReads<S> {
    /// For the service's own routes.
    pub(super) fn new(fleet: Fleet<S>, handlers: ReadHandlers<S>) -> Self {
        let reads = Self::on_channel(fleet, SERVICE_CHANNEL, handlers);
        let load = reads.relayed.clone();
        reads.fleet.node().watch_limit(
            "relayed_reads",
            "send clients to the nodes of their groups",
            move || (load.lock().total, RELAYED_MAX),
        );
        reads
    }

    pub(super) fn on_channel(fleet: Fleet<S>, channel: u8, handlers: ReadHandlers<S>) -> Self {
        Self { fleet, channel, handlers, relayed: Arc::default() }
    }

    /// Asks the replicas in turn, and again while one of them waits for a leader or catches up. Also returns the address to which the
    /// client should send its next read, if that is another one.
    pub(super) async fn answer(
        &self,
        (group, share): (GroupId, RelayShare),
        mut read: StateRead,
        limit: Duration,
    ) -> (Answered, Option<String>) {
        let (began, limit, mut attempt) = (Instant::now(), limit.min(self.fleet.timeout()), FIRST_ATTEMPT);
        let left = || limit.saturating_sub(began.elapsed());
        let cause = format!("no member has a replica of group {group}: see `group show {group}`");
        let mut failure = ApiError::unavailable("unreachable", cause);
        'rounds: loop {
            let (handle, round_began) = (self.fleet.with_timeout(left()).group(group), Instant::now());
            let location = match handle.locate().await {
                Ok(location) => location,
                Err(error) => return (Err(error.into()), None),
            };
            let replicas = self.replicas(&location);
            // This node may not know which of them are up, so it must not name the same one to each retry.
            let any_address = || {
                replicas
                    .iter()
                    .flatten()
                    .min_by_key(|_| Host::default().random())
                    .map(|(_, address)| address.clone())
            };
            let (mut may_pass, mut lacks_leader) = (false, false);
            for (number, (node, address)) in replicas.iter().cloned().map(Option::unzip).enumerate() {
                // A node may freeze after it has accepted the read.
                let mut within = left() / 3 * 2;
                if let StateRead::Feed(feed) = &mut read {
                    feed.wait = feed.wait.min(left() / 2);
                    within = within.min(feed.wait.saturating_add(attempt.saturating_mul(2)));
                }
                let within = if number + 1 < replicas.len() { within } else { left() };
                let request = ReplicaRead { group, within: attempt.min(left() / 2), read: read.clone() };
                let answered = match node {
                    None => self.answer_here(request).await,
                    Some(node) => tokio::select! {
                        biased;
                        // This may be the frozen leader. The local replica learns of its successor, and can then answer.
                        () = handle.location_changed(&location), if lacks_leader && !left().is_zero() => continue 'rounds,
                        answered = self.relay(node, share, &request, within) => answered,
                    },
                };
                match answered {
                    Err(error) if error.code() == NOT_RELAYED => return (Err(error), any_address()),
                    // A replica that has restarted or has just arrived has fewer events than the others.
                    Err(error) if matches!(error.status(), 410 | 503) => {
                        lacks_leader |= node.is_none() && error.code() == "no_leader";
                        may_pass |= matches!(error.code(), "no_leader" | "leader_unreachable" | "lagging");
                        if rank(&error) >= rank(&failure) {
                            failure = error;
                        }
                    }
                    answered => return (answered, address),
                }
            }
            if !may_pass || failure.status() == 410 && attempt > FIRST_ATTEMPT || left() < attempt / 2 {
                let address = any_address().filter(|_| failure.code() == "unreachable");
                return (Err(failure), address);
            }
            // Replicas wait for a leader themselves, so the next round follows without a gap. If all have refused at once, the group has
            // moved, and this node's catalog is about to tell where.
            let _ =
                timeout_at(round_began + attempt / PAUSE_DIVISOR, handle.location_changed(&location)).await;
            attempt = attempt.saturating_mul(2);
        }
    }

    /// Serves the reads of other members.
    pub(super) async fn serve(self: &Arc<Self>) {
        let respond = |request: Bytes| async move {
            let answered = match serde_json::from_slice(&request) {
                // In a task of its own, a slow query or a panic affects only its own request, as for a client of this node.
                Ok(request) => {
                    let this = self.clone();
                    let mut task = JoinSet::from_iter([async move { this.answer_here(request).await }]);
                    task.join_next()
                        .await
                        .and_then(Result::ok)
                        .unwrap_or_else(|| Err(ApiError::failed("the query panicked")))
                }
                Err(error) => Err(misread(&error)),
            };
            let response = encode(answered);
            if response.len() <= RELAY_RESPONSE_BYTES_MAX {
                response
            } else {
                encode(Err(too_large("answer", RELAY_RESPONSE_BYTES_MAX)))
            }
        };
        self.fleet.serve_relayed(self.channel, respond).await;
    }

    /// The nodes to ask, in order, with their addresses for clients. `None` is this node.
    fn replicas(&self, location: &GroupLocation) -> Vec<Option<(NodeId, String)>> {
        let mut others = Vec::from_iter(location.others.clone());
        let mut load = self.relayed.lock();
        load.silent.retain(|_, since| since.elapsed() < AVOIDED_FOR);
        others.sort_by_key(|(node, _)| (load.silent.get(node).copied(), Some(*node) != location.leader));
        location.is_here.then_some(None).into_iter().chain(others.into_iter().map(Some)).collect()
    }

    /// A group that is removed and created again counts its indexes from the beginning. So an index is valid only with its generation:
    /// otherwise a subscriber would take the events of the new group for those that follow the state of the old one.
    async fn answer_here(&self, ReplicaRead { group: id, within, mut read }: ReplicaRead) -> Answered {
        let group = self.fleet.with_timeout(within).group(id);
        let GroupLocation { generation, is_arriving, .. } = group.locate().await?;
        // A new replica begins empty. It must catch up first, or a stale query would see all data vanish during a move.
        if let StateRead::Query(QueryRead { is_stale: is_stale @ true, .. }) = &mut read {
            *is_stale = !is_arriving && group.status().await.is_ok_and(|status| status.applied.is_some());
        }
        let mut is_other = false;
        if let StateRead::Feed(feed) = &mut read
            && feed.generation.is_some_and(|wanted| wanted != generation)
        {
            // This node's catalog may lag. A linearizable read of the present index brings it up to date.
            (is_other, feed.after, feed.wait) = (true, None, Duration::ZERO);
        }
        let answer = self.handlers.answer(LocalState::Group(group.clone()), read).await?;
        if group.locate().await?.generation != generation {
            Err(ApiError::unavailable(
                "lagging",
                format!("group {id} was created again during the read: try again"),
            ))
        } else if is_other {
            Err(dropped(format!(
                "group {id} was created again: read its state, and continue from the index of that"
            )))
        } else {
            Ok(StateAnswer { generation: Some(generation), ..answer })
        }
    }

    async fn relay(
        &self,
        node: NodeId,
        share: RelayShare,
        request: &ReplicaRead,
        within: Duration,
    ) -> Answered {
        let encoded = serde_json::to_vec(request).map_err(ApiError::failed)?;
        if encoded.len() > RELAY_REQUEST_BYTES_MAX {
            return Err(too_large("query", RELAY_REQUEST_BYTES_MAX));
        }
        let _permit = RelayPermit::take(&self.relayed, share)?;
        let response = self
            .fleet
            .with_timeout(within)
            .relay(node, self.channel, encoded.into())
            .await
            .map_err(|error| {
                self.relayed.lock().silent.insert(node, Instant::now());
                ApiError::unavailable("unreachable", format!("cannot read group {}: {error}", request.group))
            })?;
        let answer: RelayedAnswer = serde_json::from_slice(&response).map_err(|error| misread(&error))?;
        answer.map_err(|(status, body)| ApiError::of_member(node, status, body))
    }
}

impl<'a> RelayPermit<'a> {
    fn take(relayed: &'a Mutex<RelayLoad>, share: RelayShare) -> Result<Self, ApiError> {
        let mut load = relayed.lock();
        if load.total + load.by_share.get(&share).unwrap_or(&0) >= RELAYED_MAX {
            let error = "this node relays too many reads: try again, or ask a node of the group";
            return Err(ApiError::unavailable(NOT_RELAYED, error));
        }
        load.total += 1;
        *load.by_share.entry(share).or_default() += 1;
        Ok(Self(relayed, share))
    }
}

impl Drop for RelayPermit<'_> {
    fn drop(&mut self) {
        let mut load = self.0.lock();
        load.total -= 1;
        let left = load.by_share.remove(&self.1).filter(|count| *count > 1);
        load.by_share.extend(left.map(|count| (self.1, count - 1)));
    }
}

/// How much an error tells the client. Of those of all replicas, it gets the highest.
fn rank(error: &ApiError) -> u8 {
    match error.code() {
        "unreachable" => 0,
        "lagging" => 1,
        "dropped" => 3,
        _ => 2,
    }
}

fn encode(answered: Answered) -> Bytes {
    let answer: RelayedAnswer = answered.map_err(|error| (error.status(), error.body()));
    serde_json::to_vec(&answer).unwrap_or_default().into()
}

fn too_large(what: &str, max: usize) -> ApiError {
    let error =
        format!("the {what} exceeds the {max} bytes that members relay: ask a node of the group directly");
    ApiError::unavailable(NOT_RELAYED, error)
}

fn misread(error: &serde_json::Error) -> ApiError {
    ApiError::unavailable(
        "too_new",
        format!("cannot decode a message of another member: {error}; complete the upgrade"),
    )
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use quorate_node::Feed;
    use quorate_node::fleet::Placement;
    use quorate_node::testing::{ManyGroups, Program, TestCluster};
    use tokio::time::sleep;

    use super::*;
    use crate::service::reads::{FeedRead, feed_handler, query_handler};
    use crate::value_body::ValueBody;

    #[derive(Clone, Default, Serialize, Deserialize)]
    struct Events(Feed<()>);

    impl StateMachine for Events {
        type Command = ();
        type Response = ();

        fn apply(&mut self, _index: u64, (): ()) {}
    }

    fn reads(fleet: Fleet<Events>) -> Arc<GroupReads<Events>> {
        let (query, feed) = (query_handler(|_, ()| Ok(())), feed_handler(|it: &Events| &it.0));
        Arc::new(GroupReads::new(fleet, ReadHandlers { query: Some(query), feed: Some(feed), tables: None }))
    }

    /// Begins a request every 10 ms while the group has no leader, so that the election meets each phase of their rounds. Returns the
    /// virtual time from the first response to the last.
    async fn spread_of_responses(fleet: Fleet<Events>) -> Duration {
        let (is_here, reads) = (fleet.group(1).locate().await.unwrap().is_here, &reads(fleet));
        let requests = (0..80).map(|number| async move {
            sleep(Duration::from_millis(10) * number).await;
            let read = match number % 2 {
                0 => StateRead::Query(QueryRead {
                    query: ValueBody::of_read(&()).unwrap(),
                    is_typed: true,
                    is_stale: false,
                }),
                _ => StateRead::Feed(FeedRead { after: None, generation: None, wait: Duration::ZERO }),
            };
            if is_here && number == 0 {
                reads.fleet.group(1).propose(()).await.unwrap();
            } else {
                reads.answer((1, RelayShare::Group(1)), read, Duration::MAX).await.0.unwrap();
            }
            Instant::now()
        });
        let ends = join_all(requests).await;
        *ends.iter().max().unwrap() - *ends.iter().min().unwrap()
    }

    /// Node 2 leads the group until the fault. Node 1 has no replica.
    fn requests_follow_the_election(
        fault: fn(&mut TestCluster<Events, ManyGroups>, NodeId),
        nodes: &[NodeId],
    ) {
        let program = Program::fleet([1], |_| Events::default())
            .placement(Placement::voters([2, 3, 4]).preferring(2))
            // The election then takes longer than the first round.
            .heartbeat(Duration::from_millis(150))
            .task(|fleet| async move { reads(fleet).serve().await });
        let mut cluster = TestCluster::start(1, 4, program);
        cluster.pass(Duration::from_secs(3));
        assert_eq!(cluster.group(1).leader(), 2);
        fault(&mut cluster, 2);
        let tasks = Vec::from_iter(nodes.iter().map(|node| cluster.spawn(*node, spread_of_responses)));
        let spreads = Vec::from_iter(tasks.into_iter().map(|task| cluster.wait(task).unwrap()));
        assert!(spreads.iter().all(|spread| *spread < Duration::from_millis(25)), "{spreads:?}");
    }

    #[test]
    fn reads_on_any_node_go_on_when_a_killed_leader_is_replaced() {
        requests_follow_the_election(TestCluster::kill, &[1, 3, 4]);
    }

    #[test]
    fn requests_on_a_replica_leave_a_frozen_leader_when_it_is_replaced() {
        requests_follow_the_election(TestCluster::halt, &[3, 4]);
    }
}
