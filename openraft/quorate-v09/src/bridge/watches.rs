//! Publishes the engine's metrics through tokio's own watch channels.
//!
//! The engine publishes progress once a millisecond, and a task passes that on. An application also expects to see the effect of
//! a call as soon as it returns. So each call publishes too, but only to channels that the application watches.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use quorate::async_runtime::WatchReceiver as _;
use quorate::type_config::alias::WatchReceiverOf;
use tokio::sync::watch;

use super::boxed::Noted;
use super::types::Types;
use super::{Convert as _, Engine};
use crate::metrics::{RaftDataMetrics, RaftServerMetrics};
use crate::type_config::TypeConfigExt as _;
use crate::{LogIdOptionExt as _, RaftMetrics, RaftTypeConfig, StoredMembership};

type All<C> = RaftMetrics<<C as RaftTypeConfig>::NodeId, <C as RaftTypeConfig>::Node>;
type Server<C> = RaftServerMetrics<<C as RaftTypeConfig>::NodeId, <C as RaftTypeConfig>::Node>;

/// The three watches of a node.
pub(crate) struct Watches<C: RaftTypeConfig> {
    pub(crate) all: Watch<C, All<C>>,
    pub(crate) data: Watch<C, RaftDataMetrics<C::NodeId>>,
    pub(crate) server: Watch<C, Server<C>>,
}

impl<C: RaftTypeConfig> Watches<C> {
    /// Starts the task. It holds the senders, so the channels close when the node stops.
    pub(crate) fn start(engine: &Engine<C>, noted: Arc<Noted<C>>) -> Self {
        let source = Arc::new(Source { all: engine.metrics(), data: engine.data_metrics(), noted });
        let (all, all_feed) =
            Watch::new(&source, RaftMetrics::new_initial(engine.node_id().clone()), Source::all);
        let (data, data_feed) = Watch::new(&source, RaftDataMetrics::default(), Source::data);
        let (server, server_feed) = Watch::new(&source, RaftServerMetrics::default(), Source::server);
        let mut changes = engine.metrics();
        drop(C::spawn(async move {
            let mut is_running = true;
            while is_running {
                is_running = changes.changed().await.is_ok();
                all_feed.publish_if(!is_running);
                data_feed.publish_if(!is_running);
                server_feed.publish_if(!is_running);
            }
        }));
        Self { all, data, server }
    }

    /// Brings the channels that the application watches up to date.
    pub(crate) fn publish(&self, engine: &Engine<C>) {
        let (all, data, server) = (self.all.watched(), self.data.watched(), self.server.watched());
        if all.is_some() || data.is_some() || server.is_some() {
            // This makes the engine publish.
            drop(engine.metrics());
            all.inspect(|feed| feed.publish_if(false));
            data.inspect(|feed| feed.publish_if(false));
            server.inspect(|feed| feed.publish_if(false));
        }
    }

    /// Whether the channels that the application watches show the entry at `index` as applied.
    pub(crate) fn shows(&self, index: u64) -> bool {
        self.all.shows(index) && self.data.shows(index)
    }
}

/// One channel, as the handle of a node sees it.
pub(crate) struct Watch<C: RaftTypeConfig, T> {
    /// Has seen no value, and so its clones report a change at once.
    receiver: watch::Receiver<T>,
    feed: Weak<Feed<C, T>>,
    /// Held from the clone of the receiver until the channel is up to date, so that a second caller finds it so too.
    subscribing: Mutex<()>,
    /// False if the application has no receiver. With this, writes on several threads only read shared memory.
    may_be_watched: AtomicBool,
    applied_end: Arc<AtomicU64>,
}

impl<C: RaftTypeConfig, T> Watch<C, T> {
    fn new(source: &Arc<Source<C>>, initial: T, update: Update<C, T>) -> (Self, Arc<Feed<C, T>>) {
        let (sender, receiver) = watch::channel(initial);
        let (subscribing, may_be_watched, applied_end) = Default::default();
        let feed =
            Arc::new(Feed { sender, source: source.clone(), update, applied_end: Arc::clone(&applied_end) });
        feed.publish_if(true);
        (Self { receiver, feed: Arc::downgrade(&feed), subscribing, may_be_watched, applied_end }, feed)
    }

    pub(crate) fn subscribe(&self, engine: &Engine<C>) -> watch::Receiver<T> {
        let _turn = self.subscribing.lock().unwrap_or_else(PoisonError::into_inner);
        let receiver = self.receiver.clone();
        self.may_be_watched.store(true, Ordering::SeqCst);
        // With other receivers, the channel is up to date. Writing would also deadlock a caller that borrows from one of them.
        if let Some(feed) = self.feed.upgrade().filter(|feed| feed.sender.receiver_count() == 2) {
            drop(engine.metrics());
            feed.publish_if(true);
        }
        receiver
    }

    /// The sender, if the application has a receiver.
    fn watched(&self) -> Option<Arc<Feed<C, T>>> {
        let feed = self.may_be_watched.load(Ordering::SeqCst).then(|| self.feed.upgrade())??;
        if !feed.is_watched()
            && let Ok(_turn) = self.subscribing.try_lock()
        {
            self.may_be_watched.store(feed.is_watched(), Ordering::SeqCst);
        }
        feed.is_watched().then_some(feed)
    }

    fn shows(&self, index: u64) -> bool {
        !self.may_be_watched.load(Ordering::SeqCst) || self.applied_end.load(Ordering::Acquire) > index
    }
}

/// Replaces metrics by the current ones. Returns whether receivers are woken.
type Update<C, T> = fn(&Source<C>, &mut T) -> bool;

/// The sender of one channel.
struct Feed<C: RaftTypeConfig, T> {
    sender: watch::Sender<T>,
    source: Arc<Source<C>>,
    update: Update<C, T>,
    /// The channel shows all entries before this index as applied.
    applied_end: Arc<AtomicU64>,
}

impl<C: RaftTypeConfig, T> Feed<C, T> {
    /// Whether there is a receiver besides that of the handle.
    fn is_watched(&self) -> bool {
        self.sender.receiver_count() > 1
    }

    fn publish_if(&self, even_unwatched: bool) {
        if even_unwatched || self.is_watched() {
            let applied_end = self.source.noted.applied().next_index();
            // The source is read under the channel's lock, so no publication replaces a later one.
            self.sender.send_if_modified(|metrics| (self.update)(&self.source, metrics));
            self.applied_end.fetch_max(applied_end, Ordering::Release);
        }
    }
}

/// The engine's metrics. This holds no handle of the engine, which stops when the last one is dropped.
struct Source<C: RaftTypeConfig> {
    all: WatchReceiverOf<Types<C>, quorate::RaftMetrics<Types<C>>>,
    data: WatchReceiverOf<Types<C>, quorate::metrics::RaftDataMetrics<Types<C>>>,
    noted: Arc<Noted<C>>,
}

#[expect(deprecated, reason = "0.9 has `millis_since_quorum_ack`")]
impl<C: RaftTypeConfig> Source<C> {
    fn all(&self, metrics: &mut All<C>) -> bool {
        let applied = self.noted.applied();
        let engine = self.all.borrow_watched();
        let last_applied = applied.max(engine.last_applied.clone().convert());
        *metrics = RaftMetrics {
            running_state: engine.running_state.clone().convert(),
            id: engine.id.clone(),
            current_term: engine.current_term,
            vote: engine.vote.clone().convert(),
            last_log_index: engine.last_log_index.max(last_applied.index()),
            last_applied,
            snapshot: engine.snapshot.clone().convert(),
            purged: engine.purged.clone().convert(),
            state: engine.state,
            current_leader: engine.current_leader.clone(),
            millis_since_quorum_ack: engine.millis_since_quorum_ack,
            membership_config: membership(&engine, &metrics.membership_config),
            replication: replication(&engine),
        };
        true
    }

    fn data(&self, metrics: &mut RaftDataMetrics<C::NodeId>) -> bool {
        let applied = self.noted.applied();
        let engine = self.all.borrow_watched();
        let last_applied = applied.max(engine.last_applied.clone().convert());
        let current = RaftDataMetrics {
            last_log: last_applied.clone().max(self.data.borrow_watched().last_log.clone().convert()),
            last_applied,
            snapshot: engine.snapshot.clone().convert(),
            purged: engine.purged.clone().convert(),
            millis_since_quorum_ack: engine.millis_since_quorum_ack,
            replication: replication(&engine),
        };
        std::mem::replace(metrics, current) != *metrics
    }

    fn server(&self, metrics: &mut Server<C>) -> bool {
        let engine = self.all.borrow_watched();
        let current = RaftServerMetrics {
            id: engine.id.clone(),
            vote: engine.vote.clone().convert(),
            state: engine.state,
            current_leader: engine.current_leader.clone(),
            membership_config: membership(&engine, &metrics.membership_config),
        };
        std::mem::replace(metrics, current) != *metrics
    }
}

/// The membership in `engine`; `shown` itself if that is the same.
fn membership<C: RaftTypeConfig>(
    engine: &quorate::RaftMetrics<Types<C>>,
    shown: &Arc<StoredMembership<C::NodeId, C::Node>>,
) -> Arc<StoredMembership<C::NodeId, C::Node>> {
    let current = &engine.membership_config;
    match shown.log_id == current.log_id().clone().convert() {
        true => shown.clone(),
        false => Arc::new(quorate::StoredMembership::clone(current).convert()),
    }
}

fn replication<C: RaftTypeConfig>(
    engine: &quorate::RaftMetrics<Types<C>>,
) -> crate::metrics::Replication<C::NodeId> {
    let members = engine.replication.as_ref()?.iter();
    Some(members.map(|(id, last)| (id.clone(), last.clone().convert())).collect())
}
