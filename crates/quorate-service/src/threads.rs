//! The threads of a server.
//!
//! A node's tasks wake each other several times for each write. That is cheapest on one thread, so they have one for
//! themselves: the *protocol thread*. Nothing that may block runs on it. Disks have their own threads. The application's routes
//! and tasks run on the *pool*, which is the ordinary runtime with a thread for each core. Its state machine runs on
//! threads that may block.
//!
//! If an application's commands and routes are [short](crate::application::Application::is_short), they run on the protocol
//! thread too, and a request needs no second thread. While that thread works more than half of the time, and several connections are
//! active, they move to the pool. The pool then parses, checks and encodes their requests and responses.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;
use std::time::{Duration, Instant};

use quorate::rt::nonpoison::Mutex;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::task::JoinSet;
use tokio::time::timeout;

/// Excess of work over rest from which the protocol thread is busy.
const WORK_MAX: Duration = Duration::from_millis(10);
/// How long a connection stays on the pool before it tries the protocol thread again.
const AWAY: Duration = Duration::from_millis(200);

/// The protocol thread. Its tasks end when this is dropped.
#[derive(Debug)]
pub(crate) struct ProtocolThread {
    /// `None` only while it is dropped.
    runtime: Option<Runtime>,
    handle: Handle,
    rests: Arc<Rests>,
    guests: AtomicU64,
}

impl ProtocolThread {
    pub(crate) fn start() -> io::Result<Self> {
        let rests = Arc::new(Rests::new(Instant::now()));
        let (begins, ends) = (rests.clone(), rests.clone());
        // Only this kind of runtime can pass its tasks to another thread, for `Builder::state_may_block`.
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("node")
            .on_thread_park(move || begins.begin(Instant::now()))
            .on_thread_unpark(move || ends.end(Instant::now()))
            .enable_all()
            .build()?;
        Ok(Self {
            handle: runtime.handle().clone(),
            runtime: Some(runtime),
            rests,
            guests: AtomicU64::new(0),
        })
    }

    /// Tasks that are spawned with this, and those that they spawn, run on the thread.
    pub(crate) fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Runs `work` on the protocol thread, and in the caller's task while that thread is busy. Each of its steps must be short.
    pub(crate) async fn lend(&self, work: impl Future<Output = ()> + Send + 'static) {
        let mut work: Pin<Box<dyn Future<Output = ()> + Send>> = Box::pin(work);
        // Dropping the set drops the work.
        let mut task = JoinSet::new();
        let guest = self.guests.fetch_add(1, Ordering::Relaxed);
        loop {
            let rests = self.rests.clone();
            let visit = async move {
                let is_done = poll_fn(|cx| match rests.turns_away(guest, Instant::now()) {
                    true => Poll::Ready(false),
                    false => work.as_mut().poll(cx).map(|()| true),
                });
                (!is_done.await).then_some(work)
            };
            task.spawn_on(visit, &self.handle);
            let Some(Ok(Some(rest))) = task.join_next().await else { return };
            work = rest;
            if timeout(AWAY, &mut work).await.is_ok() {
                return;
            }
        }
    }
}

impl Drop for ProtocolThread {
    fn drop(&mut self) {
        // Without waiting: a disk or a state machine may hang.
        self.runtime.take().into_iter().for_each(Runtime::shutdown_background);
    }
}

/// Tells whether the thread has time for guests: the work that it is lent to.
#[derive(Debug)]
struct Rests(Mutex<RecentLoad>);

#[derive(Debug)]
struct RecentLoad {
    /// Work minus rest, until `changed`. Its limit lets the guests return soon after a long load.
    excess: Duration,
    /// When the thread last began or ended a rest.
    changed: Instant,
    last_guest: Option<u64>,
    crowded_until: Instant,
}

impl Rests {
    fn new(now: Instant) -> Self {
        Self(Mutex::new(RecentLoad {
            excess: Duration::ZERO,
            changed: now,
            last_guest: None,
            crowded_until: now,
        }))
    }

    fn begin(&self, now: Instant) {
        let load = &mut *self.0.lock();
        (load.excess, load.changed) = ((load.excess + (now - load.changed)).min(2 * WORK_MAX), now);
    }

    fn end(&self, now: Instant) {
        let load = &mut *self.0.lock();
        (load.excess, load.changed) = (load.excess.saturating_sub(now - load.changed), now);
    }

    /// Whether a guest that has work must leave. A single one stays: it would only wait for the other thread.
    fn turns_away(&self, guest: u64, now: Instant) -> bool {
        let mut load = self.0.lock();
        if load.last_guest.replace(guest).is_some_and(|last| last != guest) {
            // A guest that has left still counts, because it asks again within this time. So does a frequent health check.
            load.crowded_until = now + 2 * AWAY;
        }
        now < load.crowded_until && load.excess + (now - load.changed) >= WORK_MAX
    }
}

/// On real threads. A test waits for what must happen, and asserts no time.
#[cfg(test)]
mod tests {
    use std::sync::RwLock;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use quorate_node::{Node, ReadError, StateMachine};
    use serde::{Deserialize, Serialize};
    use tokio::task::yield_now;

    use super::*;

    const WAIT_MAX: Duration = Duration::from_secs(120);

    fn is_on_protocol_thread() -> bool {
        std::thread::current().name() == Some("node")
    }

    async fn until(condition: impl Fn() -> bool) {
        let (waiting, mut looks) = (Instant::now(), tokio::time::interval(Duration::from_millis(5)));
        while !condition() {
            assert!(waiting.elapsed() < WAIT_MAX);
            looks.tick().await;
        }
    }

    #[test]
    fn several_guests_are_turned_away_while_the_thread_works_more_than_it_rests() {
        let mut now = Instant::now();
        let rests = Rests::new(now);
        let mut is_turned_away = |work_ms, rest_ms, guests| {
            let turn = |number| {
                rests.begin(now + Duration::from_millis(work_ms));
                now += Duration::from_millis(work_ms + rest_ms);
                rests.end(now);
                rests.turns_away(number % guests, now)
            };
            (0..200_u64).map(turn).fold(false, |_, last| last)
        };
        assert!(is_turned_away(3, 2, 2));
        assert!(!is_turned_away(2, 3, 2));
        assert!(!is_turned_away(5, 0, 1), "the second guest has gone");
        assert!(is_turned_away(5, 0, 2));
    }

    #[tokio::test]
    async fn work_leaves_the_thread_when_it_is_busy_and_returns_when_it_is_not() {
        let (thread, left, returned) =
            (ProtocolThread::start().unwrap(), Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
        let guest = || {
            let (left, returned) = (left.clone(), returned.clone());
            thread.lend(async move {
                until(is_on_protocol_thread).await;
                while left.load(Ordering::SeqCst) == 0 {
                    left.fetch_add((!is_on_protocol_thread()).into(), Ordering::SeqCst);
                    yield_now().await;
                }
                until(is_on_protocol_thread).await;
                returned.fetch_add(1, Ordering::SeqCst);
            })
        };
        timeout(WAIT_MAX, async { tokio::join!(guest(), guest()) }).await.unwrap();
        assert_eq!(returned.load(Ordering::SeqCst), 2);
    }

    /// Commands wait while this is locked.
    static GATE: RwLock<()> = RwLock::new(());
    static STALLED: AtomicUsize = AtomicUsize::new(0);

    #[derive(Clone, Serialize, Deserialize)]
    struct Stalling;

    impl StateMachine for Stalling {
        type Command = ();
        type Response = ();

        fn apply(&mut self, _index: u64, (): ()) {
            STALLED.fetch_add(1, Ordering::SeqCst);
            drop(GATE.read());
        }
    }

    #[test]
    fn heartbeats_go_on_while_all_state_machines_and_the_whole_pool_stall() {
        let (folder, threads) =
            (tempfile::tempdir().unwrap(), [(); 3].map(|()| ProtocolThread::start().unwrap()));
        let [pool, test] =
            [(); 2].map(|()| Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap());
        let mut nodes: Vec<Node<Stalling>> = Vec::new();
        for (id, thread) in (1..).zip(&threads) {
            let builder =
                Node::builder(id, folder.path().join(id.to_string()), "127.0.0.1:0").state_may_block();
            let builder = match nodes.first() {
                None => builder.bootstrap(),
                Some(first) => builder.join(first.member().peer_addr.clone()),
            };
            nodes.push(test.block_on(thread.handle().spawn(builder.start(Stalling))).unwrap().unwrap());
        }

        let gate = GATE.write().unwrap();
        let first = nodes[0].with_timeout(WAIT_MAX);
        let proposed = test.spawn(async move { first.propose(()).await });
        test.block_on(until(|| STALLED.load(Ordering::SeqCst) == 3));
        let reader = nodes[0].clone();
        let read = pool.spawn(async move { reader.read_stale(|_| ()) });

        // A leader confirms each read with heartbeats, before the read waits for the state.
        for node in &nodes {
            let node = node.with_timeout(Duration::from_millis(200));
            let confirmed =
                async { while !matches!(node.read(|_| ()).await, Err(ReadError::Lagging { .. })) {} };
            test.block_on(async { timeout(WAIT_MAX, confirmed).await }).unwrap();
        }
        assert!(!read.is_finished() && !proposed.is_finished());

        drop(gate);
        test.block_on(proposed).unwrap().unwrap();
        test.block_on(read).unwrap();
    }
}
