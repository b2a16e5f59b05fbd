//! The simulated network: links, latency and faults.
//!
//! It has no TLS, which would turn each damaged, lost or repeated frame into a broken connection, and so hide how nodes
//! handle them. `quorate-cluster` uses certificates.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, MutexGuard, Weak};
use std::time::Duration;

use bytes::Bytes;
use quorate::rt::nonpoison::Mutex;
use quorate_rt::{AsyncRuntime, Select2};
use tokio::sync::{mpsc, oneshot};

use crate::library::runtime::SimRuntime;
use crate::library::server::Server;
use crate::library::types::Types;
use crate::library::{frames, server, world};

/// Maximum frames in flight at a time, in both directions and for all nodes together; more are a storm (I19).
pub const IN_FLIGHT_MAX: u64 = 20_000;
/// First address of clients.
pub const ADDRESSES: u64 = 1_000;
/// Maximum time until one end of a connection learns that the other end has silently died.
const KEEPALIVE_NS_MAX: u64 = 20_000_000_000;
/// Bandwidth of each connection over a slow link.
const SLOW_BYTES_A_SECOND: u64 = 20_000;

/// Latency and fault rates of the network, per 10,000 frames.
#[derive(Clone, Debug, Default)]
pub struct NetFaults {
    pub lose: u64,
    pub duplicate: u64,
    pub delay: u64,
    pub flip: u64,
    pub spoil: u64,
    /// A call or a connection that never gets a response.
    pub hang: u64,
    /// The usual latency, in nanoseconds.
    pub latency_ns: u64,
    /// Maximum delay of a late frame.
    pub delay_ns_max: u64,
}

/// Counts of frames and faults.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NetTally {
    pub lost: u64,
    pub duplicated: u64,
    pub late: u64,
    pub flipped: u64,
    pub spoiled: u64,
    pub hung: u64,
    pub half_open: u64,
}

/// Why there is no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Broken {
    /// The other end is not there.
    Refused,
    /// The connection broke, or the response was unreadable.
    Reset,
    /// No response arrived in time.
    Silent,
}

/// The network, shared by all nodes and clients.
pub struct Net<C: Types>(Arc<Mutex<State<C>>>);

impl<C: Types> Clone for Net<C> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

struct State<C: Types> {
    faults: NetFaults,
    /// Whether faults happen now.
    storm: bool,
    /// Cut links, as (from, to).
    cut: BTreeSet<(u64, u64)>,
    slow: BTreeSet<(u64, u64)>,
    servers: BTreeMap<u64, Arc<Server<C>>>,
    channels: Vec<Weak<Channel>>,
    tally: NetTally,
    in_flight: u64,
    /// Maximum frames in flight at a time so far.
    in_flight_peak: u64,
    /// Maximum message size of an append request.
    parts_bytes: usize,
}

/// The fate of one frame.
struct Fate {
    after_ns: u64,
    /// The part of that for which later frames of the same connection wait.
    carry_ns: u64,
    frame: Bytes,
    copy_after_ns: Option<u64>,
}

/// Receives the response to a call, or the refusal by the other end.
type AnswerTx = oneshot::Sender<Result<Bytes, Broken>>;

impl<C: Types> Net<C> {
    pub fn new(faults: NetFaults) -> Self {
        Self(Arc::new(Mutex::new(State {
            faults,
            storm: false,
            cut: BTreeSet::new(),
            slow: BTreeSet::new(),
            servers: BTreeMap::new(),
            channels: Vec::new(),
            tally: NetTally::default(),
            in_flight: 0,
            in_flight_peak: 0,
            parts_bytes: 64 * 1024,
        })))
    }

    fn lock(&self) -> MutexGuard<'_, State<C>> {
        self.0.lock()
    }

    /// Lets `server` answer for the node from now on.
    pub fn connect(&self, id: u64, server: Server<C>) {
        self.lock().servers.insert(id, Arc::new(server));
    }

    /// Stops responding for the node. The other ends of its connections learn of it soon or much later.
    pub fn disconnect(&self, id: u64) {
        let (server, channels) = {
            let mut state = self.lock();
            let mut channels: Vec<Arc<Channel>> = state.channels.iter().filter_map(Weak::upgrade).collect();
            state.channels.retain(|channel| channel.strong_count() > 0);
            channels.retain(|channel| channel.from == id || channel.to == id);
            (state.servers.remove(&id), channels)
        };
        drop(server);
        for channel in channels {
            let quiet = world::chance(1, 2);
            self.lock().tally.half_open += u64::from(quiet);
            let after = if quiet { world::below(KEEPALIVE_NS_MAX) } else { world::below(2_000_000) };
            channel.silence();
            world::call_after(after, move || channel.end(Broken::Reset));
        }
    }

    pub fn server(&self, id: u64) -> Option<Arc<Server<C>>> {
        self.lock().servers.get(&id).cloned()
    }

    pub fn cut(&self, from: u64, to: u64) {
        self.lock().cut.insert((from, to));
    }

    pub fn slow(&self, from: u64, to: u64) {
        self.lock().slow.insert((from, to));
    }

    /// Repairs all links between these nodes.
    pub fn mend(&self, among: impl Fn(u64) -> bool) {
        let mut state = self.lock();
        state.cut.retain(|(from, to)| !(among(*from) && among(*to)));
        state.slow.retain(|(from, to)| !(among(*from) && among(*to)));
    }

    pub fn set_storm(&self, storm: bool) {
        self.lock().storm = storm;
    }

    pub fn set_parts_bytes(&self, bytes: usize) {
        self.lock().parts_bytes = bytes;
    }

    /// Maximum message size of an append request.
    pub fn parts_bytes(&self) -> usize {
        self.lock().parts_bytes
    }

    pub fn tally(&self) -> NetTally {
        self.lock().tally.clone()
    }

    /// Maximum frames in flight at a time so far.
    pub fn in_flight_peak(&self) -> u64 {
        self.lock().in_flight_peak
    }

    fn is_cut(&self, from: u64, to: u64) -> bool {
        self.lock().cut.contains(&(from, to))
    }

    /// Whether the machine has lost its power, so that it sends nothing.
    fn is_dead(&self, id: u64) -> bool {
        self.lock().servers.get(&id).is_some_and(|server| server.has_lost_power())
    }

    /// Draws the fate of a frame; `None` if it is lost.
    fn fate(&self, from: u64, to: u64, frame: Bytes) -> Option<Fate> {
        if self.is_dead(from) {
            return None;
        }
        let mut state = self.lock();
        let state = &mut *state;
        world::mix(u64::from(crc32c::crc32c(&frame)) << 16 | from << 8 | to);
        let happens = |rate: u64| state.storm && rate > 0 && world::chance(rate, 10_000);
        // Requests and responses of clients may be lost, but are never duplicated or spoiled.
        let of_client = from >= ADDRESSES || to >= ADDRESSES;
        let latency = state.faults.latency_ns;
        let mut after_ns = latency / 2 + world::below(latency.max(1));
        if state.cut.contains(&(from, to)) || happens(state.faults.lose) {
            state.tally.lost += 1;
            return None;
        }
        let is_slow = state.slow.contains(&(from, to));
        let carry_ns = if is_slow { 1_000_000_000 / SLOW_BYTES_A_SECOND * frame.len() as u64 } else { 0 };
        after_ns += carry_ns;
        if happens(state.faults.delay) {
            after_ns += world::below(state.faults.delay_ns_max);
            state.tally.late += 1;
        }
        let duplicated = !of_client && happens(state.faults.duplicate);
        let copy_after_ns = duplicated.then(|| after_ns + world::below(state.faults.delay_ns_max));
        let frame = if happens(state.faults.flip) {
            state.tally.flipped += 1;
            frames::flip_a_bit(&frame)
        } else if !of_client && happens(state.faults.spoil) {
            state.tally.spoiled += 1;
            frames::spoil(&frame)
        } else {
            frame
        };
        state.in_flight += 1;
        state.in_flight_peak = state.in_flight_peak.max(state.in_flight);
        Some(Fate { after_ns, carry_ns, frame, copy_after_ns })
    }

    fn hangs(&self) -> bool {
        let mut state = self.lock();
        let hangs = state.storm && state.faults.hang > 0 && world::chance(state.faults.hang, 10_000);
        state.tally.hung += u64::from(hangs);
        hangs
    }

    fn arrived(&self) {
        let mut state = self.lock();
        state.in_flight = state.in_flight.saturating_sub(1);
    }

    /// Sends a request and returns its response, or an error after `ttl` at the latest. With a hang fault, never
    /// returns.
    pub async fn call(&self, from: u64, to: u64, frame: Bytes, ttl: Duration) -> Result<Bytes, Broken> {
        if self.hangs() {
            std::future::pending::<()>().await;
        }
        let mut deadline = SimRuntime::sleep(ttl);
        let (tx, rx) = oneshot::channel();
        self.ask(from, to, frame, Some(tx));
        match SimRuntime::select2(rx, &mut deadline).await {
            Select2::First(Ok(answer)) => answer,
            Select2::First(Err(_)) => {
                deadline.await;
                Err(Broken::Silent)
            }
            Select2::Second(()) => Err(Broken::Silent),
        }
    }

    /// Sends a request. Its response goes to `tx`, if there is one.
    fn ask(&self, from: u64, to: u64, frame: Bytes, tx: Option<AnswerTx>) {
        let Some(fate) = self.fate(from, to, frame.clone()) else { return };
        if let Some(copy_after_ns) = fate.copy_after_ns {
            self.ask_again(from, to, frame, copy_after_ns);
        }
        let net = self.clone();
        world::call_after(fate.after_ns, move || {
            net.arrived();
            match net.server(to).filter(|_| !net.is_cut(from, to)) {
                Some(server) => {
                    world::spawn_on(to, server::answer(net, server, from, to, fate.frame, tx));
                }
                None => net.refuse(to, from, tx),
            }
        });
    }

    /// Sends a copy of a request much later. No caller waits for its response.
    pub fn ask_again(&self, from: u64, to: u64, frame: Bytes, after_ns: u64) {
        self.lock().tally.duplicated += 1;
        let net = self.clone();
        world::call_after(after_ns, move || {
            if let Some(server) = net.server(to).filter(|_| !net.is_cut(from, to)) {
                world::spawn_on(to, server::answer(net, server, from, to, frame, None));
            }
        });
    }

    /// Handles a request to a node that is not there. Half of the time, its machine refuses the connection.
    fn refuse(&self, from: u64, to: u64, tx: Option<AnswerTx>) {
        if !self.is_cut(from, to) && world::chance(1, 2) {
            self.reply(from, to, Err(Broken::Refused), tx);
        }
    }

    /// Sends the response to a request.
    pub fn reply(&self, from: u64, to: u64, answer: Result<Bytes, Broken>, tx: Option<AnswerTx>) {
        let Some(tx) = tx else { return };
        let frame = answer.clone().unwrap_or_default();
        let Some(fate) = self.fate(from, to, frame) else { return };
        let net = self.clone();
        world::call_after(fate.after_ns, move || {
            net.arrived();
            if !net.is_cut(from, to) {
                // The caller may have given up.
                let _ = tx.send(answer.map(|_| fate.frame));
            }
        });
    }

    /// Opens a connection. Returns the end to send on, and the end to receive from. The first frame tells the other
    /// side the purpose.
    pub fn open(&self, from: u64, to: u64) -> (Arc<Channel>, FrameRx) {
        let (up_tx, up_rx) = mpsc::unbounded_channel();
        let (down_tx, down_rx) = mpsc::unbounded_channel();
        let up = Arc::new(Channel::new(from, to, up_tx));
        let down = Arc::new(Channel::new(to, from, down_tx));
        {
            let mut state = self.lock();
            state.channels.retain(|channel| channel.strong_count() > 0);
            state.channels.extend([Arc::downgrade(&up), Arc::downgrade(&down)]);
        }
        let latency = self.lock().faults.latency_ns;
        let net = self.clone();
        let cut = self.is_cut(from, to) || self.hangs();
        world::call_after(latency, move || match net.server(to).filter(|_| !cut) {
            Some(server) => world::spawn_on(to, server::serve(net, server, up_rx, down)),
            None => {
                if !cut && world::chance(1, 2) {
                    down.end(Broken::Refused);
                } else {
                    // The other end never responds. The channel stays open until the keepalive ends it.
                    world::call_after(KEEPALIVE_NS_MAX, move || down.end(Broken::Silent));
                }
            }
        });
        (up, down_rx)
    }

    /// Sends a frame on a connection. Frames arrive in order; after one is lost, none arrives.
    pub fn send(&self, channel: &Arc<Channel>, frame: Bytes) {
        if channel.is_silent() {
            return;
        }
        let Some(fate) = self.fate(channel.from, channel.to, frame.clone()) else {
            channel.silence();
            if world::chance(1, 2) {
                let channel = channel.clone();
                world::call_after(world::below(1_000_000_000), move || channel.end(Broken::Reset));
            }
            return;
        };
        if let Some(copy_after_ns) = fate.copy_after_ns
            && frames::open(&frame).is_some_and(|(kind, _)| kind == frames::Kind::Append)
        {
            // As if the sender had retried with a call, and the first attempt had arrived after all.
            self.ask_again(channel.from, channel.to, frame, copy_after_ns);
        }
        let (net, channel) = (self.clone(), channel.clone());
        let after_ns = channel.in_order(fate.after_ns, fate.carry_ns);
        world::call_after(after_ns, move || {
            net.arrived();
            if net.is_cut(channel.from, channel.to) {
                channel.silence();
            }
            channel.push(fate.frame);
        });
    }
}

/// The receiving end of a [`Channel`].
pub type FrameRx = mpsc::UnboundedReceiver<Result<Bytes, Broken>>;

/// One direction of a connection.
pub struct Channel {
    pub from: u64,
    pub to: u64,
    state: Mutex<ChannelState>,
}

struct ChannelState {
    tx: Option<mpsc::UnboundedSender<Result<Bytes, Broken>>>,
    /// When the last frame arrives.
    last_ns: u64,
    /// No frame arrives any more, and the other end has not been notified.
    silent: bool,
}

impl Channel {
    fn new(from: u64, to: u64, tx: mpsc::UnboundedSender<Result<Bytes, Broken>>) -> Self {
        Self { from, to, state: Mutex::new(ChannelState { tx: Some(tx), last_ns: 0, silent: false }) }
    }

    fn lock(&self) -> MutexGuard<'_, ChannelState> {
        self.state.lock()
    }

    fn is_silent(&self) -> bool {
        self.lock().silent
    }

    fn silence(&self) {
        self.lock().silent = true;
    }

    /// Time until a frame arrives that would take `after_ns` on its own, but not before earlier frames, and `carry_ns`
    /// after the last one.
    fn in_order(&self, after_ns: u64, carry_ns: u64) -> u64 {
        let now = world::now_ns();
        let mut state = self.lock();
        state.last_ns = (state.last_ns + carry_ns).max(now + after_ns);
        state.last_ns - now
    }

    fn push(&self, frame: Bytes) {
        let tx = {
            let state = self.lock();
            if state.silent { None } else { state.tx.clone() }
        };
        if let Some(tx) = tx {
            // The other end may have closed.
            let _ = tx.send(Ok(frame));
        }
    }

    /// Tells the other end that the connection is over.
    pub fn end(&self, why: Broken) {
        let tx = self.lock().tx.take();
        if let Some(tx) = tx {
            let _ = tx.send(Err(why));
        }
    }

    /// Closes this end. The other end still receives everything sent earlier.
    pub fn close(self: &Arc<Self>) {
        let after_ns = self.in_order(0, 0);
        let channel = self.clone();
        world::call_after(after_ns, move || {
            let tx = channel.lock().tx.take();
            drop(tx);
        });
    }
}
