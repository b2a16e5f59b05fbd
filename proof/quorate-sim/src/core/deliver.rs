//! Delivery of messages.

use quorate_core::Install;
use quorate_core::ids::Vote;
use quorate_core::log::next_index;
use quorate_core::message::{Append, AppendReply};

use crate::core::cluster::{Announce, Cluster, Hints};
use crate::core::wire::{Body, Context, Entry, Envelope, Id, Ids, Image, ids_of};

/// How long a peer that did not respond is left alone.
pub(crate) const BACKOFF_US: u64 = 20_000;

/// Maximum transfer requests that a node remembers.
const TAKEOVERS_MAX: usize = 4;

impl<L: Ids> Cluster<L> {
    /// Takes the message at `at` off the network and delivers it to its node. If that node is paused, the message moves
    /// to the end of the queue.
    pub fn deliver(&mut self, at: usize) -> bool {
        let mut envelope = self.net.remove(at);
        if self.node(envelope.to).up && !self.is_awake(envelope.to) {
            self.net.push(envelope);
            return false;
        }
        let cut = self.cut.contains(&(envelope.from, envelope.to));
        if !matches!(envelope.body, Body::Lost) && (cut || !self.node(envelope.to).up) {
            self.tell(envelope.to, || {
                format!("{}->{} {} is lost", envelope.from, envelope.to, envelope.body)
            });
            self.lose(envelope);
            return true;
        }
        if !self.node(envelope.to).up {
            return true;
        }
        if self.announce == Announce::LikeOpenraft {
            self.replace_commit(&mut envelope.body);
        }
        self.tell(envelope.to, || format!("{}->{} {}", envelope.from, envelope.to, envelope.body));
        let to = envelope.to;
        if envelope.body.is_request() {
            self.requested(envelope);
        } else {
            self.answered(envelope);
        }
        self.settle(to);
        true
    }

    /// See [`Announce::LikeOpenraft`]. As a follower, the deposed leader may have learned of any part of the committed log.
    fn replace_commit(&mut self, body: &mut Body<L>) {
        let (Body::Append { vote, commit, .. } | Body::Heartbeat { vote, commit, .. }) = body else { return };
        let later = &self.oracle.committed_log.entries()[next_index(commit.as_ref()) as usize..];
        if later.last().is_some_and(|last| last.id.leader_id > vote.leader_id.to_committed()) {
            *commit = self.rng.pick(later).map(|entry| entry.id.clone());
            self.tally.foreign_commits += 1;
        } else if self.rng.chance(1, 16) {
            *commit = None;
        }
    }

    fn requested(&mut self, envelope: Envelope<L>) {
        let Envelope { from, to, req, body } = envelope;
        let now = self.node(to).clock.at(self.now_us);
        let reply = |body| Envelope { from: to, to: from, req, body };
        let node = self.node_mut(to);
        if let Body::PreVote(request) | Body::Vote(request) = &body {
            node.was_needed |= request.last.as_ref() < node.replica.log().last();
        }
        let (after, body) = match body {
            Body::PreVote(request) => {
                let answer = node.replica.pre_vote(now, &request);
                self.post(reply(Body::VoteReply(answer)));
                return;
            }
            Body::Vote(request) => {
                let (vote, heard) = (node.replica.vote().clone(), node.replica.vote_heard());
                let answer = node.replica.vote_request(now, &request);
                self.check_election_timer(to, &vote, heard);
                (answer.after, Body::VoteReply(answer.message))
            }
            Body::Transfer(transfer) => {
                node.replica.transfer_request(&transfer);
                if transfer.to == to {
                    node.takeovers.push(transfer);
                    node.takeovers.truncate(TAKEOVERS_MAX);
                }
                (0, Body::Lost)
            }
            Body::Watermark(watermark) => return node.replica.set_purge_watermark(&watermark),
            Body::Fetch(request) => return self.supply_begin(to, from, &request),
            Body::FetchedEntries { donor, entries } => return self.append_fetched(to, &donor, entries),
            Body::FetchedSnapshot { vote, image } => return self.install_fetched(to, &vote, image),
            Body::Append { vote, prev, entries, commit } => self.append(to, vote, prev, entries, commit),
            Body::Heartbeat { vote, prev, commit } => self.append(to, vote, prev, Vec::new(), commit),
            Body::Snapshot { vote, image } => {
                let Some(answer) = self.offer(to, from, req, &vote, image) else { return };
                answer
            }
            _ => unreachable!("a response is not a request"),
        };
        self.node_mut(to).replies.push((after, reply(body)));
    }

    fn append(
        &mut self,
        to: u64,
        vote: Vote<L>,
        prev: Option<Id<L>>,
        entries: Vec<Entry<L>>,
        commit: Option<Id<L>>,
    ) -> (u64, Body<L>) {
        let now = self.node(to).clock.at(self.now_us);
        for entry in &entries {
            self.oracle.bytes.received(to, &entry.view());
        }
        let (ids, memberships) = ids_of(next_index(prev.as_ref()), &entries);
        let request = Append { vote, prev, entries: ids, memberships, commit };
        let node = self.node_mut(to);
        let appended = node.replica.append(now, &request);
        if let Some(from) = appended.new_from {
            node.queue_entries(entries, from);
        }
        (appended.reply.after, Body::AppendReply(appended.reply.message))
    }

    fn offer(
        &mut self,
        to: u64,
        from: u64,
        req: u64,
        vote: &Vote<L>,
        image: Image<L>,
    ) -> Option<(u64, Body<L>)> {
        let now = self.node(to).clock.at(self.now_us);
        self.oracle.bytes.received_snapshot(to, image.next(), image.hash, &self.oracle.committed_log);
        let node = self.node_mut(to);
        let last = image.last.clone().unwrap();
        match node.replica.install(now, vote, &last, image.membership.clone()) {
            Install::Accepted => {
                assert!(node.offered.is_none(), "I17: {to} accepts two snapshots at a time");
                node.offered = Some((image, Some((from, req))));
                None
            }
            Install::Covered(reply) | Install::HigherVote(reply) => {
                Some((reply.after, Body::SnapshotReply(reply.message)))
            }
            Install::Busy => Some((0, Body::Lost)),
            Install::Impossible(why) => panic!("I17: {to}: {why}"),
        }
    }

    fn answered(&mut self, envelope: Envelope<L>) {
        let Envelope { from: _, to, req, body } = envelope;
        let Some((peer, context)) = self.node_mut(to).contexts.remove(&req) else { return };
        let (now, rng) = (self.node(to).clock.at(self.now_us), self.rng.next_u64());
        if matches!(body, Body::Lost) {
            let until = self.now_us + BACKOFF_US;
            self.node_mut(to).backoff.insert(peer, until);
        }
        let replica = self.replica(to);
        match (context, body) {
            (Context::PreVote(asked), Body::VoteReply(reply)) => {
                replica.pre_vote_answer(now, rng, &peer, &asked, &reply);
            }
            (Context::Vote(asked), Body::VoteReply(reply)) => {
                replica.vote_answer(now, &peer, &asked, &reply);
            }
            (Context::Heartbeat(ticket), Body::AppendReply(reply)) => {
                replica.heartbeat_answer(now, &peer, &ticket, Some(&reply));
            }
            (Context::Heartbeat(ticket), _) => replica.heartbeat_answer(now, &peer, &ticket, None),
            (Context::Snapshot { ticket, last }, Body::SnapshotReply(vote)) => {
                replica.snapshot_answer(now, &peer, &ticket, last.as_ref(), &vote);
            }
            (Context::Snapshot { ticket, .. }, _) => replica.peer_lost(&peer, &ticket),
            (context @ Context::Append { .. }, Body::AppendReply(reply)) => {
                self.node_mut(to).contexts.insert(req, (peer, context));
                let is_conflict = reply == AppendReply::Conflict;
                self.append_answered(to, peer, req, reply);
                if is_conflict {
                    self.give_hint(to, peer, rng);
                }
            }
            (Context::Append { session, .. }, _) => replica.stream_lost(&peer, session),
            _ => {}
        }
    }

    /// Gives a leader the hint of a conflict. A wrong peer always claims the leader's whole log, or a random part of it.
    fn give_hint(&mut self, to: u64, peer: u64, random: u64) {
        let log = self.node(to).replica.log();
        let hint = match self.hints {
            Hints::None => return,
            Hints::True => self.node(peer).replica.conflict_hint(),
            Hints::Wrong if peer.is_multiple_of(2) => log.runs().cloned().collect(),
            Hints::Wrong => Vec::from_iter(log.before(random % (log.next_index() + 1))),
        };
        self.tally.hints += 1;
        self.replica(to).follow_hint(&peer, &hint);
    }

    /// Handles responses in the order of their requests.
    fn append_answered(&mut self, to: u64, peer: u64, req: u64, reply: AppendReply<L>) {
        let now = self.node(to).clock.at(self.now_us);
        let node = self.node_mut(to);
        let stream = node.streams.get_mut(&peer).expect("a request belongs to a stream");
        if !stream.requests.iter().any(|(number, _)| *number == req) {
            // The response belongs to an earlier stream. The core must detect that itself.
            if let Some((_, Context::Append { ticket, prev, .. })) = node.contexts.remove(&req) {
                node.replica.append_answer(now, &peer, &ticket, prev.as_ref(), &reply);
            }
            return;
        }
        if let Some((_, answer)) = stream.requests.iter_mut().find(|(number, _)| *number == req) {
            *answer = Some(reply);
        }
        while let Some((number, Some(reply))) =
            node.streams.get(&peer).and_then(|s| s.requests.front()).cloned()
        {
            node.streams.get_mut(&peer).unwrap().requests.pop_front();
            if let Some((_, Context::Append { ticket, prev, .. })) = node.contexts.remove(&number) {
                node.replica.append_answer(now, &peer, &ticket, prev.as_ref(), &reply);
            }
        }
    }
}
