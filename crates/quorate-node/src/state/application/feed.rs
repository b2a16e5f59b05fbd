//! The change feed of a state: its newest events, in memory, for subscriptions and watches. `apply` pushes them on each member.
//!
//! All readers share one bounded buffer; each stores only its position. A reader that has seen all events waits under its prefix.
//! Events with other keys do not wake it, and it never looks at them. Nor can they push its own events out before it has read them:
//! those move to a [`Backlog`] of their prefix. If the backlogs outgrow their limit, the largest is emptied, and the readers that needed it
//! get an error. A subscription (`node/subscription.rs`) is not a reader: it takes batches of all keys, and no backlog is kept for it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::Arc;
use std::{fmt, mem};

use futures_util::future::BoxFuture;
use quorate::rt::nonpoison::Mutex;
use quorate::watch;
use quorate_host::Host;
use quorate_host::memory::MemoryShare;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::evicted_keys::EvictedKeys;

/// Default maximum number of events to keep.
const EVENTS_MAX: usize = 65_536;
/// Default maximum size of the events to keep, in bytes.
const EVENTS_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Number of examined events at which a batch is complete.
const BATCH_EVENTS: usize = 1024;
/// Size at which a batch is complete, in bytes.
const BATCH_BYTES: usize = 16 * 1024;
/// Maximum size of all backlogs together: the limits of the feed, divided by this.
const BACKLOG_PARTS: usize = 4;

/// The newest events of a state: a field to which `apply` pushes, and to which callers [subscribe](crate::Node::subscribe).
///
/// Each member keeps them in memory, by default up to 65,536 events and 16 MiB, and a quarter more for [readers](Self::reader) that are
/// behind. They are not part of the state: a clone is empty, and so is the feed of a state that was read from a snapshot.
///
/// ```
/// use quorate_node::{Feed, Node, StateMachine};
///
/// #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
/// struct Counter {
///     total: u64,
///     totals: Feed<u64>,
/// }
///
/// impl StateMachine for Counter {
///     type Command = u64;
///     type Response = ();
///     fn apply(&mut self, index: u64, add: u64) {
///         self.total += add;
///         self.totals.push(index, self.total);
///     }
/// }
///
/// # #[tokio::main]
/// # async fn main() -> anyhow::Result<()> {
/// # let data = tempfile::tempdir()?;
/// # let node = Node::builder(1, data.path(), "127.0.0.1:0").bootstrap().start(Counter::default()).await?;
/// let (total, index) = node.read_at(|counter| counter.total).await?;
/// let mut totals = node.subscribe(|counter| &counter.totals, index);
/// node.propose(40).await?;
/// let (_index, next) = totals.next().await?[0];
/// assert_eq!((total, next), (0, 40));
/// # Ok(())
/// # }
/// ```
pub struct Feed<E>(Arc<Mutex<RecentEvents<E>>>);

/// Events with their indexes, and the index up to which they are complete.
pub(crate) type EventBatch<E> = (Vec<(u64, E)>, u64);

/// Reads the next stored events after an index, and up to another.
pub(crate) type EventArchive<E> =
    Arc<dyn Fn(u64, u64) -> BoxFuture<'static, Result<EventBatch<E>, FeedError>> + Send + Sync>;

/// What a feed offers a subscription.
pub(crate) struct FeedOffer<E> {
    pub(crate) recent: Result<EventBatch<E>, FeedError>,
    pub(crate) archive: Option<EventArchive<E>>,
}

/// An event with a key, for [`Feed::push_all`].
#[derive(Debug, Clone)]
pub struct FeedItem<E> {
    /// What the event is about. Readers select events by a prefix of it.
    pub key: Arc<str>,
    /// The event.
    pub event: E,
    /// Its size with the key, in bytes.
    pub bytes: usize,
}

/// Reads the events of one [`Feed`] whose keys have a prefix.
pub struct FeedReader<E> {
    recent: Arc<Mutex<RecentEvents<E>>>,
    prefix: String,
    /// Distinguishes it from other readers at the same position.
    id: u64,
    after: u64,
    /// Its place in [`RecentEvents::waiting`], since it has seen all events.
    waiting: Option<watch::Receiver<Option<u64>>>,
}

/// Why a member cannot provide the next events.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FeedError {
    /// The member does not have them: the caller was too slow or began too far back, or the state was read from a snapshot.
    #[error(
        "this member has only the events after index {oldest}, not all after {after}: read the state again, and continue from \
         its index"
    )]
    Missed {
        /// The index that the caller had reached.
        after: u64,
        /// The member has all events after this index.
        oldest: u64,
    },
    /// The node has stopped.
    #[error("the node has stopped: continue on another member, after the last index that you received")]
    Stopped,
    /// The node is [log-only](crate::Builder::log_only).
    #[error("this node is log-only, and has no events: use a member with a state")]
    #[doc(alias = "witness")]
    LogOnly,
    /// The node has [stopped serving](crate::Node::is_serving).
    #[error(
        "the state of this node differs from that of the majority; use another member, and refill this one"
    )]
    Diverged,
    /// The replica of a [group](crate::fleet::Group::subscribe) has moved away, has failed, or was removed.
    #[error(
        "the replica has left this node: read the group again on one of its nodes, and continue from the index of that state"
    )]
    ReplicaEnded,
    /// The member has stored the events, but its disk fails, or its program cannot decode them.
    #[error("this member cannot read its stored events: {cause}")]
    Unreadable {
        /// What has failed, and the remedy.
        cause: String,
    },
}

struct RecentEvents<E> {
    events: VecDeque<(u64, FeedItem<E>)>,
    bytes: usize,
    /// Maximum number of events, and of their bytes.
    limits: (usize, usize),
    /// Every event with an index above this one is in `events`.
    complete_after: u64,
    /// Lets a new reader begin before `complete_after`, if only events with other keys have left `events` since its position.
    evicted: EvictedKeys,
    /// The prefixes of waiting readers. The next event with a prefix removes it, and sends the index before that event.
    waiting: BTreeMap<Vec<u8>, watch::Sender<Option<u64>>>,
    /// One for the prefix of each reader.
    backlogs: BTreeMap<Vec<u8>, Backlog<E>>,
    /// The number of events in all backlogs, and their bytes.
    backlogged: (usize, usize),
    last_reader: u64,
    is_closed: bool,
    archive: Option<EventArchive<E>>,
}

/// The events with one prefix that have left the shared buffer, and that a reader still needs.
struct Backlog<E> {
    /// The position and the id of each reader.
    readers: BTreeSet<(u64, u64)>,
    events: VecDeque<Arc<(u64, FeedItem<E>)>>,
    bytes: usize,
    /// Every event with the prefix and an index above this one is here, or in the shared buffer.
    complete_after: u64,
}

impl<E> Feed<E> {
    /// A feed whose subscriptions call `read` for the events that are not in memory. It gets the index after which to begin, and the last
    /// one to include. It returns some events, and the index up to which they are complete. It may block.
    #[doc(hidden)]
    pub fn with_archive(
        read: impl Fn(u64, u64) -> Result<(Vec<(u64, E)>, u64), FeedError> + Clone + Send + Sync + 'static,
    ) -> Self
    where
        E: Send + 'static,
    {
        let feed = Self::default();
        feed.0.lock().archive = Some(Arc::new(move |after, last| {
            let read = read.clone();
            Box::pin(async move {
                let batch = Host::default().blocking(move || read(after, last)).await;
                batch.map_err(|error| FeedError::Unreadable { cause: error.to_string() })?
            })
        }));
        feed
    }

    /// Adds an event of the log entry at `index`, and drops the oldest ones beyond the limits.
    pub fn push(&self, index: u64, event: E)
    where
        E: Serialize,
    {
        let encoded = postcard::serialize_with_flavor(&event, postcard::ser_flavors::Size::default());
        let bytes = size_of::<(u64, FeedItem<E>)>().saturating_add(encoded.unwrap_or(0));
        self.push_all(index, [FeedItem { key: Arc::default(), event, bytes }]);
    }

    /// Adds all events of the log entry at `index` at once, so that no [reader](Self::reader) sees only a part of them.
    pub fn push_all(&self, index: u64, items: impl IntoIterator<Item = FeedItem<E>>) {
        let mut recent = self.0.lock();
        let before = recent.newest();
        for item in items {
            recent.wake(item.key.as_bytes(), before);
            recent.bytes = recent.bytes.saturating_add(item.bytes);
            recent.events.push_back((index, item));
        }
        recent.trim();
    }

    /// Sets the maximum number of events to keep, and their maximum size in bytes.
    pub fn set_limits(&self, events_max: usize, bytes_max: usize) {
        let mut recent = self.0.lock();
        recent.limits = (events_max, bytes_max);
        recent.trim();
    }

    /// Drops all events, and continues after `index`. [Readers](Self::reader) that are behind it get [`FeedError::Missed`].
    pub fn restart(&self, index: u64) {
        let mut recent = self.0.lock();
        recent.wake_all();
        (recent.events, recent.bytes, recent.complete_after) = (VecDeque::new(), 0, index);
        (recent.backlogged, recent.evicted) = ((0, 0), EvictedKeys::default());
        for backlog in recent.backlogs.values_mut() {
            (backlog.events, backlog.bytes, backlog.complete_after) = (VecDeque::new(), 0, index);
        }
    }

    /// Reads the events after an index whose keys have a prefix. Thousands of readers cost nothing while their keys do not change.
    ///
    /// Most applications want [`Node::subscribe`](crate::Node::subscribe) instead, because a reader knows nothing of the node. So the
    /// state must use [`push_all`](Self::push_all), after its transaction if it is on disk. When it is read from a snapshot or
    /// restored, it must keep its feed, and [`restart`](Self::restart) it. Readers end when the feed is dropped.
    pub fn reader(&self, prefix: String, after: u64) -> FeedReader<E> {
        let recent = &mut *self.0.lock();
        recent.last_reader += 1;
        let (id, complete_after) =
            (recent.last_reader, recent.evicted.newest(&prefix).unwrap_or(recent.complete_after));
        let empty =
            || Backlog { readers: BTreeSet::new(), events: VecDeque::new(), bytes: 0, complete_after };
        recent.backlogs.entry(prefix.clone().into()).or_insert_with(empty).readers.insert((after, id));
        FeedReader { recent: self.0.clone(), prefix, id, after, waiting: None }
    }

    /// The next batch of the events after an index, up to the index `last`.
    pub(crate) fn offer(&self, after: u64, last: u64) -> FeedOffer<E>
    where
        E: Clone,
    {
        let recent = self.0.lock();
        FeedOffer { recent: recent.batch("", after, last), archive: recent.archive.clone() }
    }
}

impl<E> FeedReader<E> {
    /// Waits for the next events, with their indexes. Never returns an empty list, or only a part of the events of an index.
    /// Cancellation safe.
    ///
    /// # Errors
    ///
    /// [`FeedError`].
    pub async fn next(&mut self) -> Result<Vec<(u64, E)>, FeedError>
    where
        E: Clone,
    {
        loop {
            let found = self.take()?;
            if !found.is_empty() {
                return Ok(found);
            }
            if let Some(waiting) = &mut self.waiting {
                waiting.wait_for(Option::is_some).await.map_err(|_| FeedError::Stopped)?;
            }
        }
    }

    /// Checks that the next events are still kept.
    ///
    /// # Errors
    ///
    /// [`FeedError::Missed`] if not.
    pub fn check(&self) -> Result<(), FeedError> {
        let recent = self.recent.lock();
        recent.check(&self.prefix, self.position_in(&recent))
    }

    /// The index up to which all events have been returned.
    pub fn position(&self) -> u64 {
        self.position_in(&self.recent.lock())
    }

    fn position_in(&self, recent: &RecentEvents<E>) -> u64 {
        let skipped =
            self.waiting.as_ref().map(|waiting| waiting.borrow().unwrap_or_else(|| recent.newest()));
        self.after.max(skipped.unwrap_or(0))
    }

    fn take(&mut self) -> Result<Vec<(u64, E)>, FeedError>
    where
        E: Clone,
    {
        let mut recent = self.recent.lock();
        let (found, reached) = recent.batch(&self.prefix, self.position_in(&recent), recent.newest())?;
        recent.move_reader(&self.prefix, (self.after, self.id), Some(reached));
        (self.after, self.waiting) = (reached, None);
        if self.after >= recent.newest() {
            if recent.is_closed && found.is_empty() {
                return Err(FeedError::Stopped);
            }
            self.waiting = Some(recent.waiting.entry(self.prefix.clone().into()).or_default().subscribe());
        }
        Ok(found)
    }
}

impl<E> RecentEvents<E> {
    fn check(&self, prefix: &str, after: u64) -> Result<(), FeedError> {
        let oldest = self
            .backlogs
            .get(prefix.as_bytes())
            .map_or(self.complete_after, |backlog| backlog.complete_after);
        if after < oldest { Err(FeedError::Missed { after, oldest }) } else { Ok(()) }
    }

    fn newest(&self) -> u64 {
        self.events.back().map_or(self.complete_after, |(index, _)| *index)
    }

    fn batch(&self, prefix: &str, after: u64, last: u64) -> Result<(Vec<(u64, E)>, u64), FeedError>
    where
        E: Clone,
    {
        self.check(prefix, after)?;
        let first = self.events.partition_point(|(index, _)| *index <= after);
        let (mut found, mut bytes, mut reached) = (Vec::new(), 0_usize, after);
        let backlog = self.backlogs.get(prefix.as_bytes()).into_iter().flat_map(|backlog| {
            backlog.events.range(backlog.events.partition_point(|event| event.0 <= after)..).map(Arc::as_ref)
        });
        let due = backlog.chain(self.events.range(first..)).take_while(|(index, _)| *index <= last);
        for (examined, (index, item)) in due.enumerate() {
            if *index > reached && (examined >= BATCH_EVENTS || bytes >= BATCH_BYTES) {
                return Ok((found, reached));
            }
            reached = *index;
            if item.key.starts_with(prefix) {
                bytes = bytes.saturating_add(item.bytes);
                found.push((*index, item.event.clone()));
            }
        }
        Ok((found, reached.max(last)))
    }

    fn trim(&mut self) {
        let (events_max, bytes_max) = self.limits;
        while (self.events.len() > events_max || self.bytes > bytes_max)
            && let Some((index, oldest)) = self.events.pop_front()
        {
            self.bytes = self.bytes.saturating_sub(oldest.bytes);
            self.evicted.add(&oldest.key, index, mem::replace(&mut self.complete_after, index));
            if !self.backlogs.is_empty() {
                self.backlog(Arc::new((index, oldest)));
            }
        }
    }

    /// Keeps an event that leaves the shared buffer for the readers that lack it. Beyond the limits, the largest backlog loses all.
    fn backlog(&mut self, event: Arc<(u64, FeedItem<E>)>) {
        let ((index, item), (count, bytes)) = (&*event, &mut self.backlogged);
        for prefix in prefixes_in(&self.backlogs, item.key.as_bytes()) {
            let Some(backlog) = self.backlogs.get_mut(prefix) else { continue };
            if *index > backlog.complete_after
                && backlog.readers.first().is_some_and(|(slowest, _)| slowest < index)
            {
                (*count, *bytes) = (*count + 1, bytes.saturating_add(item.bytes));
                backlog.bytes = backlog.bytes.saturating_add(item.bytes);
                backlog.events.push_back(event.clone());
            } else {
                backlog.complete_after = backlog.complete_after.max(*index);
            }
        }
        let (events_max, bytes_max) = self.limits;
        while *count > events_max / BACKLOG_PARTS || *bytes > bytes_max / BACKLOG_PARTS {
            let size = |backlog: &&mut Backlog<E>| match *count > events_max / BACKLOG_PARTS {
                true => backlog.events.len(),
                false => backlog.bytes,
            };
            let Some(largest) = self.backlogs.values_mut().max_by_key(size) else { break };
            let Some(last) = largest.events.back() else { break };
            largest.complete_after = last.0;
            (*count, *bytes) = (
                *count - mem::take(&mut largest.events).len(),
                bytes.saturating_sub(mem::take(&mut largest.bytes)),
            );
        }
    }

    /// Gives a reader a new position, or removes it. Frees what no other reader needs.
    fn move_reader(&mut self, prefix: &str, reader: (u64, u64), to: Option<u64>) {
        let Some(backlog) = self.backlogs.get_mut(prefix.as_bytes()) else { return };
        backlog.readers.remove(&reader);
        backlog.readers.extend(to.map(|position| (position, reader.1)));
        let slowest = backlog.readers.first().map_or(u64::MAX, |(position, _)| *position);
        while backlog.events.front().is_some_and(|event| event.0 <= slowest)
            && let Some(event) = backlog.events.pop_front()
        {
            (backlog.complete_after, backlog.bytes) = (event.0, backlog.bytes.saturating_sub(event.1.bytes));
            self.backlogged = (self.backlogged.0 - 1, self.backlogged.1.saturating_sub(event.1.bytes));
        }
        if backlog.readers.is_empty() {
            self.backlogs.remove(prefix.as_bytes());
        }
    }

    /// Wakes the readers of all prefixes of a key. They have seen everything up to the index `before`.
    fn wake(&mut self, key: &[u8], before: u64) {
        for prefix in prefixes_in(&self.waiting, key) {
            if let Some(readers) = self.waiting.remove(prefix) {
                readers.send_replace(Some(before));
            }
        }
    }

    fn wake_all(&mut self) {
        for readers in mem::take(&mut self.waiting).into_values() {
            readers.send_replace(Some(self.newest()));
        }
    }
}

/// The prefixes of a key that are in a map.
fn prefixes_in<'a, V>(map: &BTreeMap<Vec<u8>, V>, mut key: &'a [u8]) -> Vec<&'a [u8]> {
    let mut prefixes = Vec::new();
    // What sorts between a key and its prefix has this prefix too. So no prefix is longer than what both have in common.
    while let Some((nearest, _)) = map.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back()
    {
        let common = nearest.iter().zip(key).take_while(|(one, other)| one == other).count();
        key = key.get(..common).unwrap_or_default();
        if common == nearest.len() {
            prefixes.push(key);
            let Some((_, shorter)) = key.split_last() else { break };
            key = shorter;
        }
    }
    prefixes
}

impl<E> Default for Feed<E> {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(RecentEvents {
            events: VecDeque::new(),
            bytes: 0,
            limits: (EVENTS_MAX, MemoryShare::one_in(32).bytes(EVENTS_BYTES_MAX)),
            complete_after: 0,
            evicted: EvictedKeys::default(),
            waiting: BTreeMap::new(),
            backlogs: BTreeMap::new(),
            backlogged: (0, 0),
            last_reader: 0,
            is_closed: false,
            archive: None,
        })))
    }
}

/// An empty feed, so that commands for a copy of the state reach no subscriber.
impl<E> Clone for Feed<E> {
    fn clone(&self) -> Self {
        Self::default()
    }
}

/// All feeds are equal, because they are not part of the state.
impl<E> PartialEq for Feed<E> {
    fn eq(&self, _other: &Self) -> bool {
        true
    }
}

impl<E> Eq for Feed<E> {}

impl<E> Serialize for Feed<E> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_none()
    }
}

/// Also reads the snapshots in JSON of a program that had no such field.
impl<'de, E> Deserialize<'de> for Feed<E> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Option::<()>::deserialize(deserializer).map(|_| Self::default())
    }
}

impl<E> Drop for Feed<E> {
    fn drop(&mut self) {
        let mut recent = self.0.lock();
        recent.is_closed = true;
        recent.wake_all();
    }
}

impl<E> Drop for FeedReader<E> {
    fn drop(&mut self) {
        let (mut recent, prefix) = (self.recent.lock(), self.prefix.as_bytes());
        self.waiting = None;
        if recent.waiting.get(prefix).is_some_and(watch::Sender::is_closed) {
            recent.waiting.remove(prefix);
        }
        recent.move_reader(&self.prefix, (self.after, self.id), None);
    }
}

impl<E> fmt::Debug for Feed<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Feed").finish_non_exhaustive()
    }
}

impl<E> fmt::Debug for FeedReader<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FeedReader").field("prefix", &self.prefix).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    fn items(keys: &[&'static str], bytes: usize) -> Vec<FeedItem<&'static str>> {
        keys.iter().map(|key| FeedItem { key: (*key).into(), event: *key, bytes }).collect()
    }

    fn next<E: Clone>(reader: &mut FeedReader<E>) -> Option<Result<Vec<(u64, E)>, FeedError>> {
        reader.next().now_or_never()
    }

    #[test]
    fn a_batch_ends_between_two_indexes() {
        let feed = Feed::default();
        let mut waiting = feed.reader("b".to_owned(), 0);
        assert_eq!(next(&mut waiting), None);
        feed.push_all(3, items(&["a", "b"], BATCH_BYTES));
        feed.push_all(5, items(&["c"], 1));
        assert_eq!(next(&mut waiting), Some(Ok(vec![(3, "b")])));
        assert_eq!(feed.offer(0, 9).recent, Ok((vec![(3, "a"), (3, "b")], 3)));
        assert_eq!(feed.offer(3, 4).recent, Ok((vec![], 4)));
        assert_eq!(feed.offer(4, 9).recent, Ok((vec![(5, "c")], 9)));
    }

    #[test]
    fn a_new_reader_continues_from_before_the_buffer_if_only_other_keys_have_left_it() {
        let feed = Feed::default();
        feed.set_limits(2, 100);
        for (index, key) in (1..).zip(["app/a", "bulk/1", "bulk/2", "bulk/3", "app/b"]) {
            feed.push_all(index, items(&[key], 1));
        }
        let first = |prefix: &str, after| next(&mut feed.reader(prefix.to_owned(), after)).unwrap();
        assert_eq!(first("app/", 1), Ok(vec![(5, "app/b")]));
        assert_eq!(first("app/", 0), Err(FeedError::Missed { after: 0, oldest: 1 }));
        assert_eq!(first("bulk/", 1), Err(FeedError::Missed { after: 1, oldest: 3 }));
        feed.restart(9);
        assert_eq!(first("app/", 5), Err(FeedError::Missed { after: 5, oldest: 9 }));
    }

    #[test]
    fn only_readers_whose_events_were_dropped_miss_them() {
        let feed = Feed::default();
        feed.set_limits(2, 100);
        let [mut idle, mut slow] = ["x", "a"].map(|prefix| feed.reader(prefix.to_owned(), 0));
        assert_eq!((next(&mut idle), next(&mut slow)), (None, None));
        feed.push_all(1, items(&["a", "ab"], 1));
        feed.push_all(2, items(&["a"], 1));
        assert_eq!(next(&mut slow), Some(Err(FeedError::Missed { after: 0, oldest: 1 })));
        feed.push_all(3, items(&["b"], 100));
        assert_eq!(feed.offer(1, 3).recent, Err(FeedError::Missed { after: 1, oldest: 2 }));
        feed.push_all(4, items(&["x"], 1));
        drop(feed);
        assert_eq!(next(&mut idle), Some(Ok(vec![(4, "x")])));
        assert_eq!(next(&mut idle), Some(Err(FeedError::Stopped)));
    }

    #[test]
    fn a_reader_that_is_dropped_leaves_nothing() {
        let feed = Feed::<u8>::default();
        let mut reader = feed.reader("a".to_owned(), 0);
        assert_eq!(next(&mut reader), None);
        drop(reader);
        assert!(feed.0.lock().waiting.is_empty() && feed.0.lock().backlogs.is_empty());
    }

    #[test]
    fn events_of_other_keys_never_push_out_those_of_a_reader() {
        let feed = Feed::default();
        feed.set_limits(16, 1000);
        let [mut quiet, mut nested, mut busy] =
            ["m", "mine", "k"].map(|prefix| feed.reader(prefix.to_owned(), 0));
        assert_eq!(next(&mut quiet), None);
        feed.push_all(1, items(&["k", "mine", "k"], 1));
        (2..100).for_each(|index| feed.push_all(index, items(&["k"; 20], 1)));
        feed.push_all(100, items(&["me"], 1));
        assert_eq!(next(&mut quiet), Some(Ok(vec![(1, "mine"), (100, "me")])));
        assert_eq!(next(&mut nested), Some(Ok(vec![(1, "mine")])));
        assert!(matches!(next(&mut busy), Some(Err(FeedError::Missed { after: 0, .. }))));
        assert!(feed.reader("m".to_owned(), 0).check().is_err());
        drop(busy);
        assert_eq!(feed.0.lock().backlogged, (0, 0));
    }

    #[test]
    fn a_state_can_get_a_feed_later() {
        #[derive(Deserialize)]
        struct Later {
            feed: Feed<u8>,
        }
        let later: Later = serde_json::from_str("{}").unwrap();
        assert_eq!(later.feed.offer(0, 1).recent, Ok((vec![], 1)));
    }
}
