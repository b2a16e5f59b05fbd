//! The observer: sees what every node appends, votes and applies, over its crashes, and checks the invariants.
//!
//! It records a violation instead of panicking, because it may be called from a task that catches panics.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate::EntryPayload;
use quorate::raft::AppendEntriesRequest;
use quorate::rt::nonpoison::Mutex;
use quorate::type_config::alias::StoredMembershipOf;
use quorate::vote::RaftLeaderId;
use quorate_core::Membership;
use quorate_node::testing::{LogCommand, encode};

use crate::invariants::quorum;

use crate::library::added::{Added, Members, rules_of};
use crate::library::cluster::Damage;
use crate::library::types::{LogId, Types, Vote};
use crate::library::watched::WatchedState;

/// The observer, shared by everything that reports to it.
pub struct Watch<C: Types>(Arc<Mutex<Observer<C>>>);

impl<C: Types> Clone for Watch<C> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

/// An entry that some node applied.
struct Committed<C: Types> {
    log_id: LogId<C>,
    hash: u64,
    /// The hash of its command, if it has one.
    command: Option<u64>,
    /// The greatest vote on any disk at the time. The leader that committed the entry had no greater vote.
    by: Option<Vote<C>>,
}

/// How often nodes were asked for a command, refused it, and applied it as an entry of its own.
#[derive(Clone, Copy, Default)]
struct Asked {
    asked: u64,
    refused: u64,
    applied: u64,
}

impl Asked {
    fn is_sound(self) -> bool {
        self.applied + self.refused <= self.asked
    }
}

struct Observer<C: Types> {
    /// I5: the entry first applied at each index.
    committed_log: BTreeMap<u64, Committed<C>>,
    /// I4: every entry that any log ever contained.
    written: BTreeMap<LogId<C>, u64>,
    /// I1: the greatest vote that each node sent to others.
    granted: BTreeMap<u64, Vote<C>>,
    /// I9: the greatest vote on each node's disk.
    saved: BTreeMap<u64, Vote<C>>,
    /// I7, I13: entries that each node reported as durable and has not removed since.
    durable: BTreeMap<u64, BTreeMap<u64, LogId<C>>>,
    /// I2: the vote of every leader.
    leaders: BTreeMap<(u64, u64), Vote<C>>,
    /// I10: the last index that each node applied.
    applied: BTreeMap<u64, Option<u64>>,
    /// I17: the checksum of the snapshot at each index.
    images: BTreeMap<u64, u32>,
    /// I17: the checksum of the application's data after the entries below each index.
    states_at: BTreeMap<u64, u32>,
    /// I7: the last index of each node that is covered by a snapshot instead of the log.
    covered: BTreeMap<u64, u64>,
    /// I7, I12: the voters and rules of every committed membership, by index.
    memberships: BTreeMap<u64, Membership<u64>>,
    /// I4, I7, I12: what the library adds to the values of the core.
    added: Added<C>,
    /// I11: the index after the last entry of each node's newest durable snapshot.
    snapshots: BTreeMap<u64, u64>,
    /// I13: the index after the last entry of the state that each node's application saved on its own.
    states: BTreeMap<u64, u64>,
    /// I11: the index after the last entry of the state with which each node last started.
    restored: BTreeMap<u64, u64>,
    /// I13: the outcome of each command that nodes were asked for.
    commands: BTreeMap<u64, Asked>,
    /// I14: the index after the last entry whose effect any client has seen.
    seen: u64,
    /// The newest leader that committed anything.
    newest: Option<LogId<C>>,
    /// Whether a write was acknowledged, or a newer leader committed something, since the last call of `take_news`.
    news: bool,
    violation: Option<String>,
    tally: SeenTally,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SeenTally {
    pub elections: u64,
    pub commits: u64,
    pub changes: u64,
    pub built: u64,
    pub installed: u64,
    pub appended: u64,
    pub purged: u64,
    pub probes: u64,
}

impl<C: Types> Default for Watch<C> {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(Observer {
            committed_log: BTreeMap::new(),
            written: BTreeMap::new(),
            granted: BTreeMap::new(),
            saved: BTreeMap::new(),
            durable: BTreeMap::new(),
            leaders: BTreeMap::new(),
            applied: BTreeMap::new(),
            images: BTreeMap::new(),
            states_at: BTreeMap::new(),
            covered: BTreeMap::new(),
            memberships: BTreeMap::new(),
            added: Added::default(),
            snapshots: BTreeMap::new(),
            states: BTreeMap::new(),
            restored: BTreeMap::new(),
            commands: BTreeMap::new(),
            seen: 0,
            newest: None,
            news: false,
            violation: None,
            tally: SeenTally::default(),
        })))
    }
}

/// Data that a node's disk had, and that is missing at its start.
pub struct Lost {
    pub text: String,
    /// Only the last entries of the log are missing.
    is_tail: bool,
}

impl Lost {
    /// Whether a disk with such damage may lose this data undetectably. That is the latest data, or, if the disk lost
    /// or misdirected writes, any data.
    pub fn is_undetectable(&self, damage: Damage) -> bool {
        match damage {
            Damage::None => false,
            Damage::Rotten => self.is_tail,
            Damage::Lying => true,
        }
    }
}

/// Whether a node that voted for `before` may vote for `vote`.
fn may_follow<C: Types>(before: &Vote<C>, vote: &Vote<C>) -> bool {
    matches!(before.partial_cmp(vote), Some(Ordering::Less | Ordering::Equal))
}

/// A hash of the whole entry.
pub fn hash_of<C: Types>(entry: &C::Entry) -> u64 {
    hash(&encode(entry).unwrap_or_default())
}

/// A hash of a command.
pub fn hash_of_command(command: &LogCommand) -> u64 {
    hash(&encode(command).unwrap_or_default())
}

fn hash(bytes: &[u8]) -> u64 {
    u64::from(crc32c::crc32c(bytes)) << 32 | bytes.len() as u64
}

impl<C: Types> Observer<C> {
    /// Whether a node's disk has this entry or a snapshot that covers it, whether the node is up or down.
    fn holds(&self, node: u64, log_id: &LogId<C>) -> bool {
        let entry = self.durable.get(&node).and_then(|durable| durable.get(&log_id.index));
        entry == Some(log_id) || self.covered.get(&node) >= Some(&log_id.index)
    }

    fn note(&mut self, text: impl FnOnce() -> String) {
        if self.violation.is_none() {
            self.violation = Some(text());
        }
    }

    /// An entry is applied for the first time.
    fn commit(&mut self, entry: &C::Entry, hash: u64) {
        self.tally.commits += 1;
        let log_id = entry.log_id.clone();
        if self.newest.as_ref().is_none_or(|newest| newest.leader_id < log_id.leader_id) {
            self.newest = Some(log_id.clone());
            self.news = true;
        }
        let rank = |vote: &&Vote<C>| (vote.leader_id().term(), *vote.leader_id().node_id());
        let by = self.saved.values().max_by_key(rank).cloned();
        let mut command = None;
        match &entry.payload {
            EntryPayload::Membership(membership) => {
                self.tally.changes += 1;
                self.commit_membership(log_id.index, rules_of(membership));
            }
            EntryPayload::Normal(content) => {
                let content = hash_of_command(content);
                self.tells(content, |asked| asked.applied += 1);
                command = Some(content);
            }
            EntryPayload::Blank => {}
        }
        self.committed_log.insert(log_id.index, Committed { log_id, hash, command, by });
    }

    /// I13: a write that was reported as not made must never be applied.
    fn tells(&mut self, command: u64, news: impl FnOnce(&mut Asked)) {
        let asked = self.commands.entry(command).or_default();
        news(asked);
        if !asked.is_sound() {
            self.note(|| "I13: a client was notified that a write was not made, but it was".to_owned());
        }
    }

    /// I6: a leader has all entries that lesser leaders committed.
    fn check_complete(&mut self, node: u64, vote: &Vote<C>) {
        let covered = self.covered.get(&node).map_or(0, |covered| covered + 1);
        let lesser = |by: &Vote<C>| matches!(by.partial_cmp(vote), Some(Ordering::Less));
        let missing = self
            .committed_log
            .range(covered..)
            .map(|(_, entry)| entry)
            .find(|entry| entry.by.as_ref().is_some_and(lesser) && !self.holds(node, &entry.log_id));
        if let Some(missing) = missing {
            let text = format!("I6: leader {vote} lacks {}", missing.log_id);
            self.note(|| text);
        }
    }

    /// I12: quorums of adjacent memberships overlap.
    fn commit_membership(&mut self, index: u64, voters: Membership<u64>) {
        if let Some((_, before)) = self.memberships.range(..index).next_back()
            && !quorum::intersect(before, &voters)
        {
            let text = format!(
                "I12: the voters {voters:?} at {index} follow {before:?} without overlapping quorums"
            );
            self.note(|| text);
        }
        self.memberships.insert(index, voters);
    }
}

impl<C: Types> Watch<C> {
    /// The first violation.
    pub fn violation(&self) -> Option<String> {
        self.0.lock().violation.clone()
    }

    pub fn tally(&self) -> SeenTally {
        self.0.lock().tally.clone()
    }

    /// The number of entries known to be committed.
    pub fn committed_end(&self) -> u64 {
        self.0.lock().committed_log.last_key_value().map_or(0, |(index, _)| index + 1)
    }

    /// I1, I9: a node sends one vote per term, even over crashes, and only a vote that is durable.
    pub fn granted(&self, node: u64, vote: &Vote<C>) {
        let mut observer = self.0.lock();
        let before = observer.granted.get(&node).cloned();
        if let Some(before) = before {
            let ordered = before.leader_id().partial_cmp(vote.leader_id());
            if !matches!(ordered, Some(Ordering::Less | Ordering::Equal)) {
                let text = format!("I1: node {node} voted for {vote} after it had voted for {before}");
                observer.violation.get_or_insert(text);
            }
        }
        let saved = observer.saved.get(&node);
        if !saved.is_some_and(|saved| may_follow::<C>(vote, saved)) {
            let text = format!("I1: node {node} votes for {vote}, but its disk has {saved:?}");
            observer.violation.get_or_insert(text);
        }
        observer.granted.insert(node, vote.clone());
    }

    /// I9: a node's durable vote never goes back.
    pub fn saved(&self, node: u64, vote: &Vote<C>) {
        let mut observer = self.0.lock();
        let before = observer.saved.insert(node, vote.clone());
        if let Some(before) = before.filter(|before| !may_follow::<C>(before, vote)) {
            let text = format!("I9: node {node} saved the vote {vote} over {before}");
            observer.violation.get_or_insert(text);
        }
    }

    /// I9, I13: a node that starts still has its vote and all entries that it reported as durable. Returns what is
    /// missing.
    pub fn started(
        &self,
        node: u64,
        vote: Option<&Vote<C>>,
        has: &BTreeMap<u64, LogId<C>>,
        purged: u64,
    ) -> Option<Lost> {
        let mut observer = self.0.lock();
        let observer = &mut *observer;
        let saved = observer.saved.get(&node).cloned();
        if let Some(saved) = saved.filter(|saved| vote.is_none_or(|vote| !may_follow::<C>(saved, vote))) {
            let text = format!("I9: node {node} starts with the vote {vote:?}, but had saved {saved}");
            return Some(Lost { text, is_tail: false });
        }
        observer.saved.extend(vote.map(|vote| (node, vote.clone())));
        let durable = observer.durable.entry(node).or_default();
        let lost = durable.range(purged..).find(|(index, log_id)| has.get(index) != Some(log_id));
        let lost = lost.map(|(index, log_id)| {
            let found = has.get(index);
            let text = format!("I13: node {node} had {log_id} on its disk, but starts with {found:?} there");
            Lost { text, is_tail: found.is_none() }
        });
        // Entries found at the start are made durable before they count, whether or not they were reported as flushed.
        *durable = has.clone();
        observer.added.started(node, has);
        lost
    }

    /// Records a violation.
    pub fn violated(&self, text: String) {
        self.0.lock().note(|| text);
    }

    /// The voters of every membership that is or may come into force.
    pub fn voters(&self) -> Vec<Membership<u64>> {
        let observer = self.0.lock();
        let last = observer.memberships.last_key_value();
        let end = last.map_or(0, |(index, _)| index + 1);
        let proposed = observer.added.memberships().filter(|(id, _)| id.index >= end);
        let mut all: Vec<_> = last.map(|(_, voters)| voters.clone()).into_iter().collect();
        for voters in proposed.map(|(_, members)| rules_of(members)) {
            if !all.contains(&voters) {
                all.push(voters);
            }
        }
        all
    }

    /// I4: entries with the same log id are equal once they have left the memory of the leader, to another node or to
    /// its disk.
    pub fn published(&self, node: u64, entries: impl IntoIterator<Item = (LogId<C>, u64)>) {
        let mut observer = self.0.lock();
        for (log_id, hash) in entries {
            let known = *observer.written.entry(log_id.clone()).or_insert(hash);
            if known != hash {
                let text = format!("I4: node {node} has a different entry {log_id} than before");
                observer.violation.get_or_insert(text);
            }
        }
    }

    /// A node writes a membership to its log.
    pub fn proposed(&self, log_id: &LogId<C>, members: &Members) {
        self.0.lock().added.proposed(log_id, members);
    }

    /// A node writes entries to its log.
    pub fn appends(&self, node: u64, entries: &[(LogId<C>, u64)]) {
        self.0.lock().added.appends(node, entries.iter().map(|(log_id, _)| log_id));
    }

    /// I12: a node uses the membership of the entry that it names, with all addresses.
    pub fn uses(&self, node: u64, stored: &StoredMembershipOf<C>) {
        let mut observer = self.0.lock();
        if let Some(wrong) = observer.added.uses(node, stored) {
            observer.note(|| wrong);
        }
    }

    /// A node calls another one at this address.
    pub fn calls(&self, from: u64, to: u64, address: &str) {
        self.0.lock().added.calls(from, to, address);
    }

    /// Forgets all calls, before a period without changes.
    pub fn forget_calls(&self) {
        self.0.lock().added.forget_calls();
    }

    /// I4: a leader sends the entries of its own log.
    pub fn sends(&self, node: u64, request: &AppendEntriesRequest<C>) {
        let mut observer = self.0.lock();
        // A request that was created before the node stopped leading may leave later.
        if observer.saved.get(&node) != Some(&request.vote) {
            return;
        }
        let entries: Vec<LogId<C>> = request.entries.iter().map(|entry| entry.log_id.clone()).collect();
        if let Some(wrong) = observer.added.sends(node, &request.prev_log_id, &entries) {
            observer.note(|| wrong);
        }
    }

    /// These entries are now on the node's disk.
    pub fn flushed(&self, node: u64, entries: Vec<(LogId<C>, u64)>) {
        self.published(node, entries.iter().cloned());
        let mut observer = self.0.lock();
        observer.tally.appended += entries.len() as u64;
        let durable = observer.durable.entry(node).or_default();
        durable.extend(entries.into_iter().map(|(log_id, _)| (log_id.index, log_id)));
    }

    /// A node is about to remove all entries at or after an index.
    pub fn truncates(&self, node: u64, from: u64) {
        let mut observer = self.0.lock();
        observer.added.truncates(node, from);
        observer.durable.entry(node).or_default().split_off(&from);
        let committed = observer.applied.get(&node).copied().flatten();
        if committed.is_some_and(|applied| from <= applied) {
            let text = format!("I5: node {node} removes applied entries, from {from} on");
            observer.violation.get_or_insert(text);
        }
    }

    /// A node is about to remove all entries up to and including an index.
    pub fn purges(&self, node: u64, upto: u64) {
        let mut observer = self.0.lock();
        let observer = &mut *observer;
        observer.tally.purged += 1;
        observer.added.purges(node, upto);
        let snapshot = observer.snapshots.get(&node).copied().unwrap_or_default();
        // A log that ended before the application's state starts over after that state.
        let restarts = observer.restored.get(&node) == Some(&(upto + 1));
        if upto >= snapshot && !restarts {
            let text =
                format!("I11: node {node} purges up to {upto}, but its snapshot ends before {snapshot}");
            observer.note(|| text);
        }
        let durable = observer.durable.entry(node).or_default();
        *durable = durable.split_off(&(upto + 1));
        let covered = observer.covered.entry(node).or_default();
        *covered = upto.max(*covered);
    }

    /// I5, I10: all nodes apply the same entries, in order.
    pub fn applied(&self, node: u64, entry: &C::Entry) {
        let mut observer = self.0.lock();
        let observer = &mut *observer;
        let (index, hash) = (entry.log_id.index, hash_of::<C>(entry));
        let last = observer.applied.entry(node).or_default();
        let next = last.map_or(0, |last| last + 1);
        if index != next {
            let text = format!("I10: node {node} applies {}, next is {next}", entry.log_id);
            observer.violation.get_or_insert(text);
        }
        *last = Some(index);
        match observer.committed_log.get(&index) {
            Some(committed_log) if committed_log.log_id != entry.log_id || committed_log.hash != hash => {
                let text = format!(
                    "I5: node {node} applies {}, but another node applied {}",
                    entry.log_id, committed_log.log_id
                );
                observer.violation.get_or_insert(text);
            }
            Some(_) => {}
            None => observer.commit(entry, hash),
        }
    }

    /// I17: an installed snapshot never moves a state back, and contains only committed entries.
    pub fn installed(&self, node: u64, last: &LogId<C>) {
        let mut observer = self.0.lock();
        let observer = &mut *observer;
        observer.tally.installed += 1;
        let applied = observer.applied.entry(node).or_default();
        if applied.is_some_and(|applied| applied > last.index) {
            let text = format!("I17: node {node} goes back from {applied:?} to a snapshot of {last}");
            observer.violation.get_or_insert(text);
        }
        *applied = Some(last.index);
        let covered = observer.covered.entry(node).or_default();
        *covered = last.index.max(*covered);
        observer.snapshots.insert(node, last.index + 1);
        if observer.committed_log.get(&last.index).is_none_or(|committed_log| committed_log.log_id != *last) {
            let text = format!("I17: node {node} installs a snapshot of {last}, which no node applied");
            observer.violation.get_or_insert(text);
        }
    }

    /// I16, I17: an installed snapshot equals the one built.
    pub fn holds_snapshot(&self, node: u64, last: &LogId<C>, checksum: u32) {
        let mut observer = self.0.lock();
        let known = observer.images.get(&last.index).copied();
        if known.is_some_and(|known| known != checksum) {
            observer.note(|| {
                format!("I17: node {node} installs a snapshot of {last} that differs from the one built")
            });
        }
    }

    /// I17: snapshots of one index are identical, byte by byte.
    pub fn built(&self, node: u64, last: &LogId<C>, checksum: u32) {
        let mut observer = self.0.lock();
        observer.tally.built += 1;
        observer.snapshots.insert(node, last.index + 1);
        let known = *observer.images.entry(last.index).or_insert(checksum);
        if known != checksum {
            let text =
                format!("I17: node {node} builds a snapshot of {last} that differs from that of others");
            observer.violation.get_or_insert(text);
        }
    }

    /// I17: the data of a node is that after the entries up to the position that it publishes.
    pub fn holds_state(&self, node: u64, state: Option<&WatchedState<C>>) {
        let Some(state) = state else { return };
        let end = state.shared.applied().map_or(0, |last| last + 1);
        let found = (state.checksum)();
        let mut observer = self.0.lock();
        let known = *observer.states_at.entry(end).or_insert(found);
        if known != found {
            observer.note(|| {
                format!("I17: node {node} has other data than others after the entries below {end}")
            });
        }
    }

    /// The state on disk of a node is durable up to this entry.
    pub fn synced(&self, node: u64, last: &LogId<C>) {
        let mut observer = self.0.lock();
        observer.tally.built += 1;
        observer.snapshots.insert(node, last.index + 1);
        observer.states.insert(node, last.index + 1);
    }

    /// I2: a node that sends entries as a leader is the one that its vote names, and the only leader of its term.
    pub fn leads(&self, node: u64, vote: &Vote<C>) {
        let leader = vote.leader_id();
        let key = (leader.term(), *leader.node_id());
        let mut observer = self.0.lock();
        if key.1 != node {
            let text = format!("I2: node {node} leads with the vote {vote}");
            observer.violation.get_or_insert(text);
        }
        if observer.leaders.contains_key(&key) {
            return;
        }
        observer.tally.elections += 1;
        let same_term = observer.leaders.range((key.0, 0)..=(key.0, u64::MAX));
        // If leader ids are ordered by term and node, a term may have several leaders.
        let other =
            same_term.map(|(_, other)| other).find(|other| other.leader_id().partial_cmp(leader).is_none());
        if let Some(other) = other.cloned() {
            let text = format!("I2: both {vote} and {other} lead");
            observer.violation.get_or_insert(text);
        }
        observer.check_complete(node, vote);
        observer.leaders.insert(key, vote.clone());
    }

    /// A node is asked for a command.
    pub fn asked(&self, command: u64) {
        self.0.lock().tells(command, |asked| asked.asked += 1);
    }

    /// A node tells a client that it did not make a write and will not.
    pub fn refused(&self, command: u64) {
        self.0.lock().tells(command, |asked| asked.refused += 1);
    }

    /// I7: an entry to be acknowledged is on the disks of a quorum. The membership is that of the entry's index or a
    /// later one that may be in force at the leader. If there is no quorum, returns the nodes that have the entry.
    pub fn lacks_quorum(&self, log_id: &LogId<C>) -> Option<BTreeSet<u64>> {
        let observer = self.0.lock();
        let at = observer.memberships.range(..=log_id.index).next_back();
        let later = observer.added.memberships().filter(|(id, _)| id.index > log_id.index);
        let is_committed =
            |voters: &Membership<u64>| quorum::commits(voters, |id| observer.holds(id, log_id));
        if at.is_some_and(|(_, voters)| is_committed(voters))
            || later.into_iter().any(|(_, members)| is_committed(&rules_of(members)))
        {
            return None;
        }
        Some(observer.durable.keys().copied().filter(|id| observer.holds(*id, log_id)).collect())
    }

    /// I13: an acknowledged write was applied, and is the one that the client asked for.
    pub fn acknowledged(&self, log_id: &LogId<C>, command: u64) {
        let mut observer = self.0.lock();
        let observer = &mut *observer;
        match observer
            .committed_log
            .get(&log_id.index)
            .filter(|committed_log| committed_log.log_id == *log_id)
        {
            None => {
                observer
                    .note(|| format!("I13: {log_id} is acknowledged to a client, but no node applied it"));
            }
            Some(committed_log) if committed_log.command != Some(command) => {
                observer
                    .note(|| format!("I13: {log_id} is acknowledged to a client, but it is not its write"));
            }
            Some(_) => {}
        }
        observer.seen = observer.seen.max(log_id.index + 1);
        observer.news = true;
    }

    /// The index below which a read that begins now must see all entries.
    pub fn floor(&self) -> u64 {
        self.0.lock().seen
    }

    /// I14: a read that began with `floor` will wait for the entries below `end`. No client has seen those yet: the reads
    /// of a new leader wait for an entry of its own, which may never be committed.
    pub fn awaits(&self, node: u64, floor: u64, end: u64) {
        if end < floor {
            let text = format!(
                "I14: a read of node {node} waits for entries up to {end}, but others had seen {floor}"
            );
            self.0.lock().note(|| text);
        }
    }

    /// I14: a read that began with `floor` sees the entries below `seen`, and all later reads must too.
    pub fn read(&self, node: u64, floor: u64, seen: u64) {
        self.awaits(node, floor, seen);
        let mut observer = self.0.lock();
        observer.seen = observer.seen.max(seen);
    }

    /// Begins a lease read for checking. Returns the index that it must see, and the last entry of the newest leader
    /// that has committed anything.
    pub fn probe(&self) -> (u64, Option<LogId<C>>) {
        let mut observer = self.0.lock();
        observer.tally.probes += 1;
        (observer.seen, observer.newest.clone())
    }

    /// I15: a lease read may see `read`. It began when others had seen the entries below `floor`, and when `newest` was
    /// the newest leader that had committed anything.
    pub fn leased(&self, node: u64, (floor, newest): (u64, Option<LogId<C>>), read: &LogId<C>) {
        if let Some(newest) = newest.filter(|newest| read.leader_id < newest.leader_id) {
            let text = format!("I15: node {node} reads {read} by its lease, but {newest} was committed");
            self.0.lock().note(|| text);
        }
        if read.index + 1 < floor {
            let text = format!("I15: node {node} reads {read} by its lease, but others had seen {floor}");
            self.0.lock().note(|| text);
        }
    }

    /// Whether there was news since the last call, so that leases should be checked.
    pub fn take_news(&self) -> bool {
        std::mem::take(&mut self.0.lock().news)
    }

    /// I12: a node that has applied all committed entries uses the last membership among them, and calls the members at
    /// their addresses.
    pub fn acts_on(&self, node: u64, applied: u64, members: &Members) {
        let mut observer = self.0.lock();
        let observer = &mut *observer;
        if let Some(wrong) = observer.added.called(node, members) {
            observer.note(|| wrong);
        }
        let voters = rules_of(members);
        let end = observer.committed_log.last_key_value().map_or(0, |(index, _)| index + 1);
        let last = observer.memberships.last_key_value().map(|(_, last)| last.clone());
        if let Some(last) = last.filter(|last| applied == end && *last != voters) {
            observer
                .note(|| format!("I12: node {node} uses the voters {voters:?}, but the last are {last:?}"));
        }
    }

    /// The application of a node saved its state with the entries below `end`.
    pub fn saved_state(&self, node: u64, end: u64) {
        self.0.lock().states.insert(node, end);
    }

    /// I10, I17: a node starts with an application state that contains the entries below `end`. None of them may be
    /// applied again, and no older snapshot may replace this state.
    pub fn restored(&self, node: u64, end: u64) {
        let mut observer = self.0.lock();
        let saved = observer.states.insert(node, end).unwrap_or_default();
        observer.restored.insert(node, end);
        observer.applied.insert(node, end.checked_sub(1));
        if end < saved {
            observer
                .note(|| format!("I13: node {node} starts with a state up to {end}, but had saved {saved}"));
        }
    }

    /// The end of the snapshot with which a node starts.
    pub fn has_snapshot(&self, node: u64, end: u64) {
        self.0.lock().snapshots.insert(node, end);
    }
}
