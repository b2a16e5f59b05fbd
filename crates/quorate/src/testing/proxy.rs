//! A TCP proxy that simulates network faults: it holds, drops or delays bytes, and cuts or refuses connections.
//!
//! It runs on its own threads, so it works with any runtime.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;
use std::{io, thread};

use quorate_rt::nonpoison::Mutex;

/// Interval at which threads check for changes.
const LOOK_INTERVAL: Duration = Duration::from_millis(5);

/// Maximum bytes forwarded at once.
const CHUNK_BYTES: usize = 16 * 1024;

/// Maximum open connections. Further ones are refused.
const CONNECTIONS_MAX: usize = 256;

/// A fault of the simulated network.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// No fault.
    None,
    /// Holds all bytes until the fault ends, then delivers them: a link that is down for a while.
    Hold,
    /// Drops all bytes. Connections that lost bytes stay open but silent forever: a peer that lost its power.
    Lose,
    /// Delays each chunk of bytes.
    Delay(Duration),
    /// Cuts each connection after this many bytes in either direction.
    CutAfter(u64),
    /// Cuts open connections and closes new ones at once.
    Refuse,
}

struct ProxyState {
    fault: Fault,
    /// Both streams of each open connection, by connection number.
    open: BTreeMap<u64, [TcpStream; 2]>,
    accepted: u64,
    stopped: bool,
}

/// A proxy in front of one server. Dropping it stops the proxy.
pub struct Proxy {
    address: SocketAddr,
    state: Arc<Mutex<ProxyState>>,
}

impl Proxy {
    /// Listens on a free local port and forwards connections to `target`.
    pub fn start(target: SocketAddr) -> Result<Self, io::Error> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        listener.set_nonblocking(true)?;
        let address = listener.local_addr()?;
        let state = Arc::new(Mutex::new(ProxyState {
            fault: Fault::None,
            open: BTreeMap::new(),
            accepted: 0,
            stopped: false,
        }));
        let shared = state.clone();
        thread::spawn(move || accept(&listener, target, &shared));
        Ok(Self { address, state })
    }

    /// The address on which the proxy listens.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Replaces the current fault.
    pub fn set(&self, fault: Fault) {
        self.state.lock().fault = fault;
        if fault == Fault::Refuse {
            self.cut();
        }
    }

    /// Cuts all open connections.
    pub fn cut(&self) {
        for stream in std::mem::take(&mut self.state.lock().open).values().flatten() {
            close(stream);
        }
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.state.lock().stopped = true;
        self.cut();
    }
}

fn close(stream: &TcpStream) {
    // It may be closed already.
    let _ = stream.shutdown(Shutdown::Both);
}

fn accept(listener: &TcpListener, target: SocketAddr, state: &Arc<Mutex<ProxyState>>) {
    while !state.lock().stopped {
        match listener.accept() {
            Ok((client, _)) => {
                if let Err(error) = forward(client, target, state) {
                    tracing::debug!(%error, "the proxy failed to forward a connection");
                }
            }
            Err(_) => thread::sleep(LOOK_INTERVAL),
        }
    }
}

/// Connects `client` to the server, with one thread per direction.
fn forward(client: TcpStream, target: SocketAddr, state: &Arc<Mutex<ProxyState>>) -> Result<(), io::Error> {
    if state.lock().fault == Fault::Refuse {
        return Ok(());
    }
    let server = TcpStream::connect(target)?;
    for stream in [&client, &server] {
        stream.set_nonblocking(false)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(LOOK_INTERVAL))?;
    }
    let ways = [(client.try_clone()?, server.try_clone()?), (server.try_clone()?, client.try_clone()?)];
    let number = {
        let mut state = state.lock();
        if state.stopped || state.open.len() >= CONNECTIONS_MAX {
            return Ok(());
        }
        state.accepted = state.accepted.saturating_add(1);
        let number = state.accepted;
        state.open.insert(number, [client, server]);
        number
    };
    for (from, to) in ways {
        let state = state.clone();
        thread::spawn(move || {
            // In any case, close both ends.
            let _ = pump(&from, &to, &state);
            close(&from);
            close(&to);
            state.lock().open.remove(&number);
        });
    }
    Ok(())
}

/// Forwards bytes in one direction until one end closes or a fault cuts the connection.
fn pump(mut from: &TcpStream, mut to: &TcpStream, state: &Mutex<ProxyState>) -> Result<(), io::Error> {
    let mut chunk = vec![0; CHUNK_BYTES];
    let (mut passed, mut lost) = (0_u64, false);
    loop {
        let count = match from.read(&mut chunk) {
            Ok(0) => return Ok(()),
            Ok(count) => count,
            Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut) => {
                if state.lock().stopped {
                    return Ok(());
                }
                continue;
            }
            Err(error) => return Err(error),
        };
        let Some(mut bytes) = chunk.get(..count) else { return Ok(()) };
        let mut fault = state.lock().fault;
        while fault == Fault::Hold {
            thread::sleep(LOOK_INTERVAL);
            fault = state.lock().fault;
        }
        lost |= fault == Fault::Lose;
        if lost {
            continue;
        }
        if let Fault::Delay(delay) = fault {
            thread::sleep(delay);
        }
        let mut cut = false;
        if let Fault::CutAfter(limit) = fault {
            let bytes_left = limit.saturating_sub(passed);
            cut = bytes_left < count as u64;
            bytes = bytes.get(..count.min(bytes_left as usize)).unwrap_or_default();
        }
        to.write_all(bytes)?;
        passed = passed.saturating_add(bytes.len() as u64);
        if cut {
            return Ok(());
        }
    }
}
