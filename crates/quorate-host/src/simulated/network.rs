//! The simulated network: connections that behave as those of TCP do.
//!
//! Packets of one connection and direction arrive in order. While a link is cut, or the receiver has no power, they wait, as if they
//! were sent again and again. A packet for a connection that the receiver does not know resets it.
//!
//! As with real sockets, only the connections of clients have keepalive and a user timeout. Members send pings of their own.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::{poll_fn, ready};
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU32;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream;
use quorate_grpc::{Connection, Connector, Duplex, Incoming, Lookup};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::process::{Kernel, current};
use crate::Listener;

/// Maximum bytes that one end has written and the other has not read. Further writes wait.
const WINDOW_BYTES: usize = 1024 * 1024;
/// The first port that the system chooses.
const PORT_MIN: u16 = 32768;
/// An odd number without a pattern, so that products spread over all bits.
const DIGEST_FACTOR: u64 = 0x9e37_79b9_7f4a_7c15;

pub(super) struct Network {
    /// The time of the last delivery.
    now: Duration,
    random: SmallRng,
    delay_max_ms: u64,
    /// Bytes a second in each direction of a connection, on the routes that have a limit.
    pub(super) bandwidths: BTreeMap<(IpAddr, IpAddr), NonZeroU32>,
    /// Whether each machine has power.
    machines: BTreeMap<IpAddr, bool>,
    cuts: BTreeSet<(IpAddr, IpAddr)>,
    /// The routes on which no connection can be opened.
    refused: BTreeSet<(IpAddr, IpAddr)>,
    /// The largest write that passes, on the routes that have a limit.
    packet_max: BTreeMap<(IpAddr, IpAddr), usize>,
    /// The addresses of each name, and the time that its lookup takes.
    pub(super) names: BTreeMap<String, (Vec<IpAddr>, Duration)>,
    ports: BTreeMap<SocketAddr, ListeningPort>,
    /// The open ends of connections. The other end of `id` is `id ^ 1`.
    ends: BTreeMap<u64, SocketEnd>,
    connections: u64,
    /// Packets on their way, by the end that they go to.
    flights: BTreeMap<u64, PacketInFlight>,
    /// Whether a packet was sent, and who waits for that.
    sent: (bool, Option<Waker>),
    digest: u64,
}

struct ListeningPort {
    process: u32,
    user_timeout: Option<Duration>,
    /// Ends that were not accepted yet.
    backlog: VecDeque<u64>,
    waker: Option<Waker>,
}

struct SocketEnd {
    process: u32,
    /// This machine, and that of the other end.
    route: (IpAddr, IpAddr),
    /// Time without an acknowledgement after which this end gives up.
    user_timeout: Option<Duration>,
    unacknowledged_since: Option<Duration>,
    is_open: bool,
    inbox: VecDeque<Bytes>,
    /// Whether the other end has finished writing.
    has_ended: bool,
    is_reset: bool,
    /// Bytes that the other end has not read.
    unread: usize,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

struct PacketInFlight {
    route: (IpAddr, IpAddr),
    /// Each with the time at which it is due.
    packets: VecDeque<(Duration, Packet)>,
}

enum Packet {
    Open { port: u16 },
    Accept,
    Data(Bytes),
    Finish,
    Reset,
}

impl Network {
    pub(super) fn new(seed: u64) -> Self {
        let (machines, cuts, ports, ends, flights, sent) = Default::default();
        let (now, random) = (Duration::ZERO, SmallRng::seed_from_u64(seed));
        Self {
            now,
            random,
            delay_max_ms: 1,
            bandwidths: BTreeMap::new(),
            machines,
            cuts,
            refused: BTreeSet::new(),
            packet_max: BTreeMap::new(),
            names: BTreeMap::new(),
            ports,
            ends,
            connections: 0,
            flights,
            sent,
            digest: 0,
        }
    }

    pub(super) fn set_delay(&mut self, delay_max: Duration) {
        self.delay_max_ms = u32::try_from(delay_max.as_millis()).unwrap_or(u32::MAX).into();
    }

    pub(super) fn set_cut(&mut self, from: IpAddr, to: IpAddr, is_cut: bool) {
        let _ = if is_cut { self.cuts.insert((from, to)) } else { self.cuts.remove(&(from, to)) };
    }

    pub(super) fn set_refused(&mut self, route: (IpAddr, IpAddr), is_refused: bool) {
        if !is_refused {
            self.refused.remove(&route);
        } else if self.refused.insert(route) {
            self.opened_on(route).into_iter().for_each(|id| self.reset(id));
        }
    }

    pub(super) fn set_packet_max(&mut self, route: (IpAddr, IpAddr), bytes: Option<usize>) {
        self.packet_max.remove(&route);
        self.packet_max.extend(bytes.map(|bytes| (route, bytes)));
    }

    pub(super) fn reset_one(&mut self, one: IpAddr, other: IpAddr) -> bool {
        let all = &self.opened_on((one, other)) | &self.opened_on((other, one));
        let chosen = all.iter().nth(self.random.random_range(0..all.len().max(1)));
        chosen.inspect(|id| self.reset(**id)).is_some()
    }

    /// A machine that loses power also loses the packets that it has sent.
    pub(super) fn set_on(&mut self, machine: IpAddr, is_on: bool) {
        self.machines.insert(machine, is_on);
        self.flights.retain(|_, flight| is_on || flight.route.0 != machine);
    }

    pub(super) fn is_on(&self, machine: IpAddr) -> bool {
        self.machines.get(&machine) != Some(&false)
    }

    /// Closes the ports and connections of a process.
    pub(super) fn close_all(&mut self, process: u32) {
        self.ports.retain(|_, port| port.process != process);
        let ends: Vec<u64> =
            self.ends.iter().filter(|(_, end)| end.process == process).map(|(id, _)| *id).collect();
        ends.into_iter().for_each(|id| self.close(id));
    }

    /// A digest of the times and connections of all packets so far.
    pub(super) fn digest(&self) -> u64 {
        self.digest
    }

    /// Ready if a packet was sent since [`forget_sent`](Self::forget_sent).
    pub(super) fn poll_sent(&mut self, context: &Context<'_>) -> Poll<()> {
        if self.sent.0 { Poll::Ready(()) } else { wait(&mut self.sent.1, context) }
    }

    pub(super) fn forget_sent(&mut self) {
        self.sent = (false, None);
    }

    /// The time of the next delivery.
    pub(super) fn next_due(&self) -> Option<Duration> {
        self.flights.values().filter_map(|flight| self.due(flight)).min()
    }

    /// Delivers the packets that are due, and returns whether there were any. Answers wait for the next call.
    pub(super) fn deliver(&mut self, now: Duration) -> bool {
        if std::mem::replace(&mut self.now, now).as_secs() < now.as_secs() {
            self.time_out();
        }
        let is_due = |(_, flight): &(_, &PacketInFlight)| self.due(flight).is_some_and(|due| due <= now);
        let due: Vec<u64> = self.flights.iter().filter(is_due).map(|(id, _)| *id).collect();
        for id in &due {
            let Some(mut flight) = self.flights.remove(id) else { continue };
            let count = flight
                .packets
                .iter()
                .take_while(|(due, packet)| *due <= now && self.fits(flight.route, packet))
                .count();
            flight.packets.drain(..count).for_each(|(_, packet)| self.receive(*id, flight.route, packet));
            if !flight.packets.is_empty() {
                self.flights.insert(*id, flight);
            }
        }
        !due.is_empty()
    }

    /// The connections that the first machine has opened to the second, by the id of the dialer's end. That id is even.
    fn opened_on(&self, (from, to): (IpAddr, IpAddr)) -> BTreeSet<u64> {
        let route = |id: u64| if id.is_multiple_of(2) { (from, to) } else { (to, from) };
        self.ends.iter().filter(|(id, end)| end.route == route(**id)).map(|(id, _)| id & !1).collect()
    }

    /// Loses the packets of a connection that are in flight, and sends a reset to both ends.
    fn reset(&mut self, id: u64) {
        for id in [id, id ^ 1] {
            self.flights.remove(&id);
            if let Some((to, from)) = self.ends.get(&id).map(|end| end.route) {
                self.send(id ^ 1, (from, to), Packet::Reset);
            }
        }
    }

    fn due(&self, flight: &PacketInFlight) -> Option<Duration> {
        let (due, packet) = flight.packets.front()?;
        (self.is_passable(flight.route) && self.fits(flight.route, packet)).then_some(*due)
    }

    fn is_passable(&self, route: (IpAddr, IpAddr)) -> bool {
        !self.cuts.contains(&route) && self.is_on(route.1)
    }

    fn fits(&self, route: (IpAddr, IpAddr), packet: &Packet) -> bool {
        !matches!((packet, self.packet_max.get(&route)), (Packet::Data(bytes), Some(max)) if bytes.len() > *max)
    }

    /// Fails the ends whose data or keepalive probes have had no acknowledgement for their user timeout.
    fn time_out(&mut self) {
        let is_acknowledged = |id: u64, &SocketEnd { route: (from, to), has_ended, .. }: &SocketEnd| {
            self.is_passable((from, to))
                && self.is_passable((to, from))
                && (has_ended || self.ends.contains_key(&(id ^ 1)))
                && self.flights.get(&(id ^ 1)).is_none_or(|flight| self.due(flight).is_some())
        };
        let acknowledged = Vec::from_iter(self.ends.iter().map(|(id, end)| is_acknowledged(*id, end)));
        for ((id, end), is_acknowledged) in self.ends.iter_mut().zip(acknowledged) {
            let since = end.unacknowledged_since.unwrap_or(self.now);
            end.unacknowledged_since = (end.is_open && !end.is_reset && !is_acknowledged).then_some(since);
            if !is_acknowledged && end.user_timeout.is_some_and(|timeout| self.now >= since + timeout) {
                // The other end must not take a later `Finish` for the end of complete data.
                if let Some(flight) = self.flights.get_mut(&(id ^ 1)) {
                    flight.packets = [(self.now, Packet::Reset)].into();
                }
                end.is_reset = true;
                wake(&mut end.reader);
                wake(&mut end.writer);
            }
        }
    }

    fn receive(&mut self, id: u64, (from, to): (IpAddr, IpAddr), packet: Packet) {
        if let Packet::Open { port } = packet
            && !self.refused.contains(&(from, to))
            && let Some(port) = self.ports.get_mut(&SocketAddr::new(to, port))
        {
            port.backlog.push_back(id);
            wake(&mut port.waker);
            self.ends.insert(
                id,
                SocketEnd { is_open: true, ..SocketEnd::new(port.process, (to, from), port.user_timeout) },
            );
            return self.send(id, (to, from), Packet::Accept);
        }
        let end = match (self.ends.get_mut(&id), &packet) {
            // The other end may not know of the reset yet. Its data would follow a gap.
            (Some(SocketEnd { is_reset: true, .. }), _) => return,
            (Some(end), _) => end,
            (None, Packet::Finish | Packet::Reset) => return,
            (None, _) => return self.send(id, (to, from), Packet::Reset),
        };
        match packet {
            Packet::Open { .. } | Packet::Accept => end.is_open = true,
            Packet::Data(bytes) => end.inbox.push_back(bytes),
            Packet::Finish => end.has_ended = true,
            Packet::Reset => {
                end.is_reset = true;
                wake(&mut end.writer);
            }
        }
        wake(&mut end.reader);
    }

    /// Sends a packet from the end `id` to the other one.
    fn send(&mut self, id: u64, route: (IpAddr, IpAddr), packet: Packet) {
        let mut due = self.now + Duration::from_millis(self.random.random_range(0..=self.delay_max_ms));
        let flight =
            self.flights.entry(id ^ 1).or_insert_with(|| PacketInFlight { route, packets: VecDeque::new() });
        if let (Packet::Data(bytes), Some(bandwidth)) = (&packet, self.bandwidths.get(&route)) {
            let begin = flight.packets.back().map_or(due, |(previous, _)| due.max(*previous));
            due = begin + Duration::from_secs(bytes.len() as u64) / bandwidth.get();
        }
        flight.packets.push_back((due, packet));
        self.digest =
            (self.digest.rotate_left(23) ^ (id << 40) ^ due.as_millis() as u64).wrapping_mul(DIGEST_FACTOR);
        self.sent.0 = true;
        wake(&mut self.sent.1);
    }

    fn close(&mut self, id: u64) {
        let Some(end) = self.ends.remove(&id) else { return };
        match end.is_open {
            true => {
                self.send(id, end.route, if end.inbox.is_empty() { Packet::Finish } else { Packet::Reset })
            }
            // The attempt to connect is not repeated any more.
            false => drop(self.flights.remove(&(id ^ 1))),
        }
    }

    fn end(&mut self, id: u64) -> io::Result<&mut SocketEnd> {
        Ok(self.ends.get_mut(&id).ok_or(ErrorKind::NotConnected)?)
    }
}

impl SocketEnd {
    fn new(process: u32, route: (IpAddr, IpAddr), user_timeout: Option<Duration>) -> Self {
        let (is_open, inbox, has_ended, is_reset, unread, reader, writer) = Default::default();
        Self {
            process,
            route,
            user_timeout,
            unacknowledged_since: None,
            is_open,
            inbox,
            has_ended,
            is_reset,
            unread,
            reader,
            writer,
        }
    }
}

fn wake(waker: &mut Option<Waker>) {
    waker.take().into_iter().for_each(Waker::wake);
}

fn wait<T>(waker: &mut Option<Waker>, context: &Context<'_>) -> Poll<T> {
    *waker = Some(context.waker().clone());
    Poll::Pending
}

pub(super) fn look_up(name: String) -> Lookup {
    let find = || {
        let (host, port) = name.rsplit_once(':')?;
        let (machines, delay) = current()?.state().ok()?.network.names.get(host)?.clone();
        let port = port.parse().ok()?;
        Some((Vec::from_iter(machines.into_iter().map(|ip| SocketAddr::new(ip, port))), delay))
    };
    let (addresses, delay) = find().unwrap_or_default();
    let answered = tokio::time::Instant::now() + delay;
    Box::pin(async move {
        tokio::time::sleep_until(answered).await;
        if addresses.is_empty() { Err("the name is unknown".to_owned()) } else { Ok(addresses) }
    })
}

pub(super) async fn connect(
    kernel: Kernel,
    to: SocketAddr,
    user_timeout: Option<Duration>,
) -> io::Result<impl Duplex> {
    let socket = Socket::open(kernel, to, user_timeout)?;
    poll_fn(|context| socket.poll_open(context)).await?;
    Ok(socket)
}

/// An open port.
struct Listening(Kernel, SocketAddr);

pub(super) fn listen(kernel: &Kernel, addr: &str, user_timeout: Option<Duration>) -> io::Result<Listener> {
    let mut address: SocketAddr = addr.parse().map_err(|_| {
        io::Error::new(ErrorKind::NotFound, "a simulated machine listens only on an IP address")
    })?;
    if address.ip() != kernel.address && !address.ip().is_unspecified() {
        return Err(ErrorKind::AddrNotAvailable.into());
    }
    let network = &mut kernel.state()?.network;
    let ports = if address.port() == 0 { PORT_MIN..=u16::MAX } else { address.port()..=address.port() };
    let free =
        ports.map(|port| SocketAddr::new(kernel.address, port)).find(|at| !network.ports.contains_key(at));
    let free = free.ok_or(ErrorKind::AddrInUse)?;
    network.ports.insert(
        free,
        ListeningPort { process: kernel.id, user_timeout, backlog: VecDeque::new(), waker: None },
    );
    address.set_port(free.port());
    let listening = Listening(kernel.clone(), free);
    let incoming =
        stream::poll_fn(move |context| listening.poll_accept(context).map(|accepted| Some(Ok(accepted))));
    Ok(Listener { address, incoming: Box::pin(incoming) })
}

impl Listening {
    fn poll_accept(&self, context: &Context<'_>) -> Poll<Incoming> {
        let Ok(mut state) = self.0.state() else { return Poll::Pending };
        let Some(port) = state.network.ports.get_mut(&self.1) else { return Poll::Pending };
        let Some(id) = port.backlog.pop_front() else { return wait(&mut port.waker, context) };
        let peer = state.network.end(id).map_or(self.0.address, |end| end.route.1);
        let connection = Box::pin(ready(Ok(Connection::unsecured(Socket(self.0.clone(), id)))));
        Poll::Ready(Incoming { connection, address: SocketAddr::new(peer, PORT_MIN | id as u16).to_string() })
    }
}

impl Drop for Listening {
    fn drop(&mut self) {
        let Ok(mut state) = self.0.state() else { return };
        let port = state.network.ports.remove(&self.1);
        port.into_iter().flat_map(|port| port.backlog).for_each(|id| state.network.close(id));
    }
}

impl Connector for Kernel {
    fn reset_stream_duration(&self) -> Option<Duration> {
        // `h2` measures this on the real clock, and answers a late response differently afterwards. A run would not repeat.
        Some(Duration::MAX)
    }

    fn connect(&self, address: String) -> BoxFuture<'static, io::Result<Connection>> {
        let kernel = self.clone();
        Box::pin(async move {
            kernel
                .resolver
                .connect(&address, |to| connect(kernel.clone(), to, None))
                .await
                .map(Connection::unsecured)
        })
    }
}

/// One end of a connection.
struct Socket(Kernel, u64);

impl Socket {
    fn open(kernel: Kernel, to: SocketAddr, user_timeout: Option<Duration>) -> io::Result<Self> {
        let network = &mut kernel.state()?.network;
        network.connections += 1;
        let (id, route) = (network.connections * 2, (kernel.address, to.ip()));
        network.ends.insert(id, SocketEnd::new(kernel.id, route, user_timeout));
        network.send(id, route, Packet::Open { port: to.port() });
        Ok(Self(kernel.clone(), id))
    }

    fn poll_open(&self, context: &Context<'_>) -> Poll<io::Result<()>> {
        match self.0.state()?.network.end(self.1)? {
            SocketEnd { is_open: true, .. } => Poll::Ready(Ok(())),
            SocketEnd { is_reset: true, .. } => Poll::Ready(Err(ErrorKind::ConnectionRefused.into())),
            SocketEnd { reader, .. } => wait(reader, context),
        }
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let network = &mut self.0.state()?.network;
        let end = network.end(self.1)?;
        if end.inbox.is_empty() && !end.has_ended {
            return if end.is_reset {
                Poll::Ready(Err(ErrorKind::ConnectionReset.into()))
            } else {
                wait(&mut end.reader, context)
            };
        }
        let available = buffer.remaining();
        while buffer.remaining() > 0
            && let Some(mut bytes) = end.inbox.pop_front()
        {
            buffer.put_slice(&bytes.split_to(bytes.len().min(buffer.remaining())));
            if !bytes.is_empty() {
                end.inbox.push_front(bytes);
            }
        }
        if let Ok(other) = network.end(self.1 ^ 1) {
            other.unread -= available - buffer.remaining();
            wake(&mut other.writer);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let mut state = self.0.state()?;
        let end = state.network.end(self.1)?;
        let bytes = bytes.get(..WINDOW_BYTES - end.unread).unwrap_or(bytes);
        if end.is_reset {
            return Poll::Ready(Err(ErrorKind::BrokenPipe.into()));
        } else if end.unread == WINDOW_BYTES {
            return wait(&mut end.writer, context);
        } else if !bytes.is_empty() {
            end.unread += bytes.len();
            let route = end.route;
            state.network.send(self.1, route, Packet::Data(Bytes::copy_from_slice(bytes)));
            let usage = &mut state.hardware(route.0).usage;
            usage.packets += 1;
            usage.bytes += bytes.len() as u64;
        }
        Poll::Ready(Ok(bytes.len()))
    }

    /// One packet, as on a real socket. Without this, HTTP/2 would write a frame in parts that pass a wrong MTU.
    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll_write(context, &Vec::from_iter(slices.iter().map(|slice| &**slice)).concat())
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        let network = &mut self.0.state()?.network;
        let route = network.end(self.1)?.route;
        network.send(self.1, route, Packet::Finish);
        Poll::Ready(Ok(()))
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        if let Ok(mut state) = self.0.state() {
            state.network.close(self.1);
        }
    }
}
