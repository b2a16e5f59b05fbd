//! The work of a node, one effect at a time. Each function returns whether there was anything to do.

use quorate_core::log::next_index;
use quorate_core::work::{Ask, Write};
use quorate_core::{Mode, Replica};

use crate::core::cluster::{Announce, Cluster};
use crate::core::node::Stream;
use crate::core::wire::{Body, Context, DiskOp, Envelope, Ids, Image, Opt};
use crate::invariants::i19_resources::within;
use crate::invariants::{i17_snapshot, i19_resources};

/// Size assumed for each entry.
const ENTRY_BYTES: u64 = 100;

/// Asserts that `ready` announces work exactly when there is work to pull.
///
/// A loop sleeps until `ready` announces work. Unannounced work would wait forever, and announced but missing work
/// would keep the loop busy.
fn check_ready(id: u64, work: &str, ready: bool, pulled: bool) {
    assert_eq!(ready, pulled, "I18: {id}: `ready` (left) and the pulled work (right) differ on {work}");
}

impl<L: Ids> Cluster<L> {
    /// Pulls and does one write. Readers see it, but a crash may still undo it.
    pub fn write(&mut self, id: u64) -> bool {
        let most = self.options.write_entries_max.max(1);
        let node = self.node_mut(id);
        let ready = node.replica.ready().write;
        let write = node.replica.next_write();
        check_ready(id, "a write", ready, write.is_some());
        let Some(write) = write else { return false };
        let (seq, op) = match write {
            Write::Vote { seq, vote } => (Some(seq), DiskOp::Vote(vote)),
            Write::Append { seq, first, last } => {
                within(id, "entries in a write", last.index + 1 - first, most);
                let entries: Vec<_> = node.pending.drain(..(last.index - first + 1) as usize).collect();
                assert_eq!(
                    entries.first().unwrap().id.index,
                    first,
                    "I4: appends come in the order of their entries"
                );
                assert_eq!(entries.last().unwrap().id, last, "I4: an append ends at its announced entry");
                (Some(seq), DiskOp::Append(entries))
            }
            Write::Truncate { seq, after } => (Some(seq), DiskOp::Truncate(after)),
            Write::Purge { upto } => (None, DiskOp::Purge(upto)),
            Write::Committed { commit } => (None, DiskOp::Committed(commit)),
        };
        node.view.apply(&op);
        if let Some(seq) = seq {
            node.replica.written(seq);
        }
        match &op {
            DiskOp::Purge(upto) => node.replica.purge_finished(upto),
            DiskOp::Committed(commit) => node.replica.commit_saved(commit.clone()),
            _ => {}
        }
        node.behind.push_back((seq, op));
        self.settle(id);
        true
    }

    /// Makes the first `count` finished writes durable.
    pub fn flush(&mut self, id: u64, count: usize) -> bool {
        let mut seq = None;
        let hangs = self.node(id).disk_hangs || self.now_us < self.node(id).disk_hangs_until;
        let count = if hangs { 0 } else { count };
        for _ in 0..count {
            let Some((number, op)) = self.node_mut(id).behind.pop_front() else { break };
            match &op {
                DiskOp::Vote(vote) => self.oracle.monotonic.vote_durable(id, vote),
                DiskOp::Append(entries) => {
                    let first = entries.first().map_or(0, |entry| entry.id.index);
                    let durable = &self.node(id).durable;
                    let prev = first.checked_sub(1).and_then(|index| durable.get(index));
                    let prev = prev.map(|entry| entry.id.clone()).or_else(|| durable.purged.clone());
                    let entries = entries.clone();
                    self.note_entries(&entries, prev.as_ref());
                }
                DiskOp::Truncate(after) => {
                    let keep = next_index(after.as_ref());
                    let author = self.node_mut(id).truncations.pop_front().flatten();
                    let durable = &self.node(id).durable;
                    let (entries, vote) = (&durable.entries, durable.vote.as_ref());
                    let leader = vote
                        .expect("I9: a leader's vote is saved before it truncates")
                        .leader_id
                        .to_committed();
                    assert!(
                        author.as_ref() <= Some(&leader),
                        "I9: {id} truncates for a log that is newer than its vote"
                    );
                    // An author that is older than the replaced log excuses nothing.
                    let newest = entries.back().map(|last| last.id.leader_id.clone());
                    let leader = if author.is_some() { author.max(newest).unwrap() } else { leader };
                    for entry in entries.iter().filter(|entry| entry.id.index >= keep) {
                        self.oracle.committed_log.removed(id, &entry.id, &leader);
                    }
                }
                DiskOp::Purge(upto) => self.check_purge(id, upto),
                _ => {}
            }
            let node = self.node_mut(id);
            node.durable.apply(&op);
            seq = number.or(seq);
        }
        let Some(seq) = seq else { return false };
        let now = self.node(id).clock.at(self.now_us);
        self.replica(id).flushed(now, seq);
        self.settle(id);
        true
    }

    /// Passes the next committed entries to the state machine, unless it is still applying others.
    ///
    /// During the installation of a snapshot, the replica must return no entries.
    pub fn apply_begin(&mut self, id: u64) -> bool {
        let most = self.options.apply_entries_max.max(1);
        let node = self.node_mut(id);
        if node.applying.is_some() {
            return false;
        }
        let ready = node.replica.ready().apply;
        node.applying = node.replica.next_apply();
        check_ready(id, "entries to apply", ready, node.applying.is_some());
        if let Some(apply) = &node.applying {
            assert!(!node.installing, "I17: {id} hands out {apply:?} during the installation of a snapshot");
            within(id, "entries handed to the state machine", apply.last.index + 1 - apply.first, most);
        }
        let some = node.applying.is_some();
        self.settle(id);
        some
    }

    /// Finishes applying entries and answers their clients.
    pub fn apply_end(&mut self, id: u64) -> bool {
        let Some(apply) = self.node_mut(id).applying.take() else { return false };
        let Self { nodes, oracle, .. } = self;
        let node = nodes.get_mut(&id).unwrap();
        for index in apply.first..=apply.last.index {
            let entry =
                node.view.get(index).unwrap_or_else(|| panic!("I11: {id}: entry {index} cannot be read"));
            oracle.applied.applies(id, &entry.view(), &oracle.committed_log);
            node.sm.apply(entry);
        }
        assert_eq!(node.sm.last.as_ref(), Some(&apply.last), "I10: {id}: a different entry was applied");
        let end = apply.last.index + 1;
        node.replica.applied_to(apply.last);
        if node.building.is_none() {
            let stored = node.snapshot.as_ref().map_or(0, |snapshot| snapshot.next());
            i19_resources::check_snapshot(&node.replica, end, stored);
        }
        let (done, waiting) = node.clients.drain(..).partition(|client| client.index < end);
        node.clients = waiting;
        let done: Vec<_> = done;
        for client in done {
            let Self { oracle, nodes, .. } = self;
            oracle.acknowledged(&client, |node| nodes[&node].supplies(&client));
            self.tally.writes += 1;
        }
        if self.announce == Announce::Applied {
            // A client may read from a follower, and then from the leader.
            self.oracle.reads.saw(end);
        }
        self.check_image(&self.node(id).sm);
        self.settle(id);
        true
    }

    pub fn install_begin(&mut self, id: u64) -> bool {
        let node = self.node_mut(id);
        let ready = node.replica.ready().install;
        let install = node.replica.next_install();
        check_ready(id, "a snapshot to install", ready, install.is_some());
        if install.is_none() {
            return false;
        }
        assert!(!node.installing, "I17: {id} installs {install:?} during another installation");
        assert!(node.applying.is_none(), "I17: {id} installs {install:?} while it applies entries");
        let offered = node.offered.as_ref().and_then(|(image, ..)| image.last.clone());
        assert_eq!(install, offered, "I17: {id} installs (left) another snapshot than it accepted (right)");
        node.installing = true;
        true
    }

    pub fn install_end(&mut self, id: u64) -> bool {
        let node = self.node_mut(id);
        if !node.installing {
            return false;
        }
        node.installing = false;
        let (image, request) = node.offered.take().unwrap();
        i17_snapshot::check_install(id, node.sm.next(), image.next());
        node.sm = image.clone();
        node.snapshot = Some(image);
        if let Some(reply) = node.replica.installed()
            && let Some((from, req)) = request
        {
            let body = Body::SnapshotReply(reply.message);
            node.replies.push((reply.after, Envelope { from: id, to: from, req, body }));
        }
        let Self { oracle, nodes, .. } = self;
        oracle.applied.stands_at(id, nodes[&id].sm.next(), nodes[&id].sm.hash, &oracle.committed_log);
        self.settle(id);
        true
    }

    pub fn build_begin(&mut self, id: u64) -> bool {
        let node = self.node_mut(id);
        let ready = node.replica.ready().build;
        let builds = node.replica.next_build();
        check_ready(id, "a snapshot to build", ready, builds);
        if !builds {
            return false;
        }
        assert!(node.building.is_none(), "I17: {id} builds two snapshots at a time");
        assert!(!node.installing, "I17: {id} builds a snapshot during the installation of one");
        let mut image = node.sm.clone();
        // The state machine may have applied entries that it has not reported yet.
        if let Some(apply) = &node.applying {
            for index in apply.first..=apply.last.index {
                image.apply(node.view.get(index).expect("I11: what is applied can be read"));
            }
        }
        node.building = Some(image);
        self.settle(id);
        true
    }

    pub fn build_end(&mut self, id: u64) -> bool {
        let Some(image) = self.node_mut(id).building.take() else { return false };
        self.check_image(&image);
        self.oracle.snapshots.built(image.next(), image.hash);
        self.tally.built += 1;
        let node = self.node_mut(id);
        let last = image.last.clone();
        if image.next() > node.snapshot.as_ref().map_or(0, |snapshot| snapshot.next()) {
            node.snapshot = Some(image);
        }
        let (before, first) = (node.replica.snapshot().cloned(), node.replica.log().first_index());
        node.replica.built(last.clone());
        self.tell(id, || format!("{id} builds a snapshot up to {}", Opt(last.as_ref())));
        self.settle(id);
        let node = self.node(id);
        if node.sends.is_empty() && !node.attributes.log_only && before.as_ref() != node.replica.snapshot() {
            i19_resources::check_log(&node.replica, &self.options, node.timed_out);
            i19_resources::check_kept(&node.replica, &self.options, node.clock.at(self.now_us), first);
        }
        true
    }

    fn request(&mut self, from: u64, to: u64, context: Context<L>, body: Body<L>) {
        self.requests += 1;
        let req = self.requests;
        self.node_mut(from).contexts.insert(req, (to, context));
        self.post(Envelope { from, to, req, body });
    }

    pub fn ask(&mut self, id: u64, peer: u64) -> bool {
        let ready = self.node(id).replica.peer_ready(&peer).ask;
        let ask = self.replica(id).next_ask(&peer);
        check_ready(id, "a vote request or a transfer", ready, ask.is_some());
        let Some(ask) = ask else { return false };
        let (context, body) = match ask {
            Ask::PreVote(request) => (Context::PreVote(request.vote.clone()), Body::PreVote(request)),
            Ask::Vote(request) => {
                self.oracle.votes.vote_leaves(id, &request.vote);
                (Context::Vote(request.vote.clone()), Body::Vote(request))
            }
            Ask::Transfer(transfer) => {
                self.check_may_lead(id, transfer.to);
                (Context::Transfer, Body::Transfer(transfer))
            }
        };
        self.request(id, peer, context, body);
        self.settle(id);
        true
    }

    pub fn heartbeat(&mut self, id: u64, peer: u64) -> bool {
        let now = self.node(id).clock.at(self.now_us);
        let ready = self.node(id).replica.peer_ready(&peer).heartbeat;
        let send = self.replica(id).next_heartbeat(now, &peer);
        check_ready(id, "a heartbeat", ready, send.is_some());
        let Some(send) = send else { return false };
        let body = Body::Heartbeat { vote: send.vote, prev: send.prev, commit: send.commit };
        self.request(id, peer, Context::Heartbeat(send.ticket), body);
        if self.node(peer).attributes.log_only
            && let Some(watermark) = self.replica(id).purge_watermark()
        {
            self.check_watermark(id, &watermark);
            self.post(Envelope { from: id, to: peer, req: 0, body: Body::Watermark(watermark) });
        }
        self.settle(id);
        true
    }

    /// Lets a leader tell idle peers what is committed, and any other node apply it.
    pub fn pass_commit_on(&mut self, id: u64) -> bool {
        let due = self.node(id).replica.has_commit_to_pass_on();
        let is_checked = !due && self.announce == Announce::Applied;
        let replica = self.replica(id);
        let appends = |replica: &Replica<L>| {
            let leader = replica.leading().filter(|_| is_checked)?;
            Some(leader.peers().filter(|(peer, _)| replica.peer_ready(peer).append).count())
        };
        let before = appends(replica);
        replica.pass_commit_on();
        check_ready(id, "a commit to pass on", false, appends(replica) != before);
        due
    }

    /// Pulls an append for `peer`. Its entries are read later.
    pub fn append_begin(&mut self, id: u64, peer: u64) -> bool {
        let now = self.node(id).clock.at(self.now_us);
        let ready = self.node(id).replica.peer_ready(&peer).append;
        let send = self.replica(id).next_append(now, &peer);
        // Only now may the replica find that the peer needs a snapshot.
        let snapshot = self.node(id).replica.leading().is_some_and(|leader| {
            leader.peers().any(|(id, progress)| *id == peer && progress.mode() == Mode::Snapshot)
        });
        check_ready(id, "an append request", ready, send.is_some() || ready && snapshot);
        let membership = &self.node(id).replica.effective_membership().membership;
        assert!(!ready || membership.receives_log(&peer), "I12: {id} replicates to {peer}, against its role");
        if let Some(send) = send {
            let most = self.options.payload_entries_max.max(1);
            within(id, "entries in a request", send.end - send.first, most);
            assert_eq!(
                next_index(send.prev.as_ref()),
                send.first,
                "I4: an append follows its previous entry"
            );
            self.node_mut(id).sends.push((peer, send));
        }
        self.settle(id);
        ready
    }

    /// Reads the entries of the oldest pulled append, except for the last `short`, and sends them.
    pub fn append_end(&mut self, id: u64, short: u64) -> bool {
        if self.node(id).sends.is_empty() {
            return false;
        }
        let (peer, send) = self.node_mut(id).sends.remove(0);
        let node = self.node_mut(id);
        let session = node.replica.peer_ready(&peer).session;
        let least = send.end.min(send.first + 1);
        let end = send.end.saturating_sub(short).max(least);
        let entries: Option<Vec<_>> = (send.first..end).map(|index| node.view.get(index).cloned()).collect();
        let known = end.checked_sub(1).and_then(|last| node.replica.log().get(last));
        let stale = !node.replica.sent(&peer, &send.ticket, end, ENTRY_BYTES * (end - send.first));
        i19_resources::check(&self.node(id).replica, &self.options, ENTRY_BYTES);
        if stale {
            self.settle(id);
            return true;
        }
        let entries =
            entries.unwrap_or_else(|| panic!("I11: {id}: entries {}..{end} cannot be read", send.first));
        if let Some(last) = entries.last() {
            assert_eq!(known.as_ref(), Some(&last.id), "I4: {id}: a stale entry was read");
        }
        self.note_entries(&entries, send.prev.as_ref());
        let context = Context::Append { ticket: send.ticket, session, prev: send.prev.clone() };
        let body = Body::Append { vote: send.vote, prev: send.prev, entries, commit: send.commit };
        let req = self.requests + 1;
        let streams = &mut self.node_mut(id).streams;
        let stream = streams.entry(peer).or_insert_with(|| Stream { session, requests: Default::default() });
        if stream.session != session {
            *stream = Stream { session, requests: Default::default() };
        }
        stream.requests.push_back((req, None));
        self.request(id, peer, context, body);
        self.settle(id);
        true
    }

    /// Fails to read the entries of the oldest pulled append.
    pub fn fail_read(&mut self, id: u64) {
        let (peer, send) = self.node_mut(id).sends.remove(0);
        self.replica(id).peer_lost(&peer, &send.ticket);
        self.settle(id);
    }

    pub fn send_snapshot(&mut self, id: u64, peer: u64) -> bool {
        let now = self.node(id).clock.at(self.now_us);
        let ready = self.node(id).replica.peer_ready(&peer).snapshot;
        let send = self.replica(id).next_snapshot(now, &peer);
        check_ready(id, "a snapshot to send", ready, send.is_some());
        let Some(send) = send else { return false };
        let image = self.image_to_send(id);
        let context = Context::Snapshot { ticket: send.ticket, last: image.last.clone() };
        self.request(id, peer, context, Body::Snapshot { vote: send.vote, image });
        self.settle(id);
        true
    }

    pub(crate) fn image_to_send(&self, id: u64) -> Image<L> {
        self.check_serves(id);
        let node = self.node(id);
        let image = node.snapshot.as_ref().unwrap_or_else(|| panic!("I17: {id}: no snapshot to send"));
        if self.sends_state && node.sm.next() > image.next() { &node.sm } else { image }.clone()
    }

    /// Calls the replica's timeout. Returns whether it was due. A call before the deadline must change nothing.
    pub fn timeout(&mut self, id: u64) -> bool {
        if !self.is_awake(id) || self.now_us < self.node(id).starved_until {
            return false;
        }
        let now = self.node(id).clock.at(self.now_us);
        if self.node(id).replica.deadline().is_none_or(|deadline| now < deadline) {
            let state = |replica: &Replica<L>| {
                let (vote, last) = (replica.vote().clone(), replica.log().last().cloned());
                (vote, last, replica.server_state(), replica.deadline(), replica.ready())
            };
            let before = state(&self.node(id).replica);
            let rng = self.rng.0;
            self.replica(id).timeout(now, rng);
            let after = state(&self.node(id).replica);
            assert_eq!(before, after, "I18: {id} acts on a timeout before its deadline");
            return false;
        }
        let rng = self.rng.next_u64();
        let heir = |replica: &Replica<L>| replica.leading()?.transferring_to().copied();
        let node = self.node_mut(id);
        let (before, stays) =
            (heir(&node.replica), node.replica.effective_membership().membership.contains(&id));
        node.timed_out = now;
        node.replica.timeout(now, rng);
        if let Some(to) = heir(&node.replica).filter(|_| before.is_none() && stays) {
            self.check_transfer(id, to);
        }
        if self.node(id).commit_paused_until.is_some_and(|until| now >= until) {
            self.check_commits(id);
        }
        self.settle(id);
        true
    }

    /// Takes over from the leader if this node was asked to and is ready, or refuses.
    pub fn take_over(&mut self, id: u64) -> bool {
        let Some(transfer) = self.node(id).takeovers.first().cloned() else { return false };
        let Some(outcome) = self.node(id).replica.transfer_outcome(&transfer) else { return false };
        self.node_mut(id).takeovers.remove(0);
        if outcome.is_ok() {
            let (now, rng) = (self.node(id).clock.at(self.now_us), self.rng.next_u64());
            let is_from_log_only = self.oracle.log_only.contains(transfer.from.leader_id.node_id());
            self.node_mut(id).was_needed |= is_from_log_only;
            self.replica(id).take_over(now, rng);
        }
        self.settle(id);
        true
    }

    /// Does everything that the node can do now, once.
    pub fn work(&mut self, id: u64) -> bool {
        if !self.is_awake(id) {
            return false;
        }
        let mut did = self.pass_commit_on(id);
        while self.write(id) {
            did = true;
        }
        did |= self.flush(id, usize::MAX);
        did |= self.apply_begin(id) | self.apply_end(id);
        did |= self.install_begin(id) | self.install_end(id);
        did |= self.build_begin(id) | self.build_end(id);
        did |= self.take_over(id);
        did |= self.supply_end(id);
        did |= self.pass_commit_on(id);
        for peer in self.ids().into_iter().filter(|peer| *peer != id) {
            did |= self.ask(id, peer);
            did |= self.heartbeat(id, peer);
            let rests = self.node(id).backoff.get(&peer).is_some_and(|until| self.now_us < *until);
            while !rests && self.append_begin(id, peer) {
                did = true;
                while self.append_end(id, 0) {}
            }
            while self.append_end(id, 0) {
                did = true;
            }
            did |= !rests && self.send_snapshot(id, peer);
        }
        did
    }
}
