//! The faults of links between real processes: a proxy in front of each node's port for members.
//!
//! A node has one address for all others, so the proxy identifies the other end of a connection by its source address
//! ([`source_of`]). Data from one node to another travels on the connections that it opened and on those that it accepted. A fault of a
//! link affects both, and nothing else.
//!
//! A connection is accepted before the proxy knows its link. So a node whose link is cut sees an open but silent connection, never an
//! unanswered one.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};

use crate::faults::Faults;
use crate::server::world::PORT_TAKEN;

/// Bytes forwarded at a time. A slow link delays each such chunk.
const CHUNK_BYTES: usize = 256 * 1024;

/// Maximum connections through one gate; further ones wait.
const CONNECTIONS_MAX: usize = 512;

/// What a link does while it is cut.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Cut {
    /// Bytes wait until the fault ends, and then arrive.
    #[default]
    Hold,
    /// Bytes are lost. Connections that lost some stay open and silent even after the fault, as if the other end had died.
    Lose,
    /// Connections are closed, and new ones at once.
    Reset,
}

#[derive(Default)]
pub(super) struct Proxy {
    faults: watch::Sender<(Faults, Cut)>,
    /// Set when a refusal was printed. Nodes retry hundreds of times.
    refusal: OnceLock<()>,
}

/// The proxy in front of one port. Closed on drop.
pub(super) struct Gate {
    pub(super) address: SocketAddr,
    accepting: AbortHandle,
}

impl Proxy {
    pub(super) fn impose(&self, faults: &Faults, cut: Cut) {
        self.faults.send_replace((faults.clone(), cut));
    }

    /// Forwards the connections of `address` to `target`, a port of the machine `to`.
    pub(super) async fn gate(
        self: Arc<Self>,
        to: u8,
        address: SocketAddr,
        target: SocketAddr,
    ) -> io::Result<Gate> {
        let listener = TcpListener::bind(address)
            .await
            .map_err(|error| io::Error::other(format!("{PORT_TAKEN} {address}: {error}")))?;
        let address = listener.local_addr()?;
        let accepting = tokio::spawn(async move {
            // Connections belong to this task, so that they end with the gate. One that fails has simply ended.
            let mut connections = JoinSet::new();
            loop {
                if connections.len() >= CONNECTIONS_MAX {
                    connections.join_next().await;
                }
                if let Ok((stream, _)) = listener.accept().await {
                    connections.spawn(self.clone().forward(stream, to, target));
                }
            }
        });
        Ok(Gate { address, accepting: accepting.abort_handle() })
    }

    async fn forward(self: Arc<Self>, stream: TcpStream, to: u8, target: SocketAddr) -> io::Result<()> {
        let source = stream.peer_addr()?.ip();
        let Some(from) = (1..=u8::MAX).find(|machine| source_of(*machine) == source) else {
            // No cut would affect this connection, and the run would pass without its faults.
            self.refusal.get_or_init(|| {
                eprintln!(
                    "the proxy refuses {source}, which has not loaded preload.so: link the nodes dynamically, \
                     and use a TMPDIR that allows execution and has no space or colon"
                );
            });
            return Ok(());
        };
        let mut faults = self.faults.subscribe();
        let is_reset = async {
            faults.wait_for(|(faults, cut)| *cut == Cut::Reset && faults.is_cut(from, to)).await.is_ok()
        };
        let passing = async {
            self.passable(from, to).await;
            let server = TcpStream::connect(target).await?;
            stream.set_nodelay(true).and(server.set_nodelay(true))?;
            let ((from_dialler, to_dialler), (from_server, to_server)) =
                (stream.into_split(), server.into_split());
            // One direction may end before the other, as with any connection.
            tokio::try_join!(
                self.pump(from_dialler, to_server, (from, to)),
                self.pump(from_server, to_dialler, (to, from))
            )
        };
        tokio::select! {
            _ = is_reset => Ok(()),
            result = passing => result.map(drop),
        }
    }

    /// Waits until a link carries data again.
    async fn passable(&self, from: u8, to: u8) {
        let _ = self.faults.subscribe().wait_for(|(faults, _)| !faults.is_blocked(from, to)).await;
    }

    /// Forwards bytes in one direction until an end closes. If the link is cut, the other end learns of that only after the fault.
    async fn pump(
        &self,
        mut input: OwnedReadHalf,
        mut output: OwnedWriteHalf,
        (from, to): (u8, u8),
    ) -> io::Result<()> {
        let (mut chunk, mut has_lost) = (vec![0; CHUNK_BYTES], false);
        loop {
            let read = input.read(&mut chunk).await;
            let (faults, cut) = self.faults.borrow().clone();
            has_lost |= cut == Cut::Lose && faults.is_blocked(from, to);
            if !faults.lag.is_zero() {
                tokio::time::sleep(faults.lag / 2).await;
            }
            self.passable(from, to).await;
            match chunk.get(..read?).unwrap_or_default() {
                [] => return output.shutdown().await,
                _ if has_lost => {}
                bytes => output.write_all(bytes).await?,
            }
        }
    }
}

impl Drop for Gate {
    fn drop(&mut self) {
        self.accepting.abort();
    }
}

/// The loopback address from which the node of a machine connects (`preload.c`).
pub(super) fn source_of(machine: u8) -> IpAddr {
    [127, 0, 1, machine].into()
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::time::Duration;

    use tokio::net::TcpSocket;

    use super::*;
    use crate::acts::Workload;

    /// Echoes a byte, if it passes in time.
    async fn echo(stream: &mut TcpStream, byte: u8, time: Duration) -> Option<io::Result<u8>> {
        let _ = stream.write_u8(byte).await;
        tokio::time::timeout(time, stream.read_u8()).await.ok()
    }

    #[tokio::test]
    async fn a_cut_link_holds_loses_or_resets() {
        let (short, long) = (Duration::from_millis(50), Duration::from_secs(600));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (proxy, target) = (Arc::<Proxy>::default(), listener.local_addr().unwrap());
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let (mut from, mut to) = stream.into_split();
                tokio::spawn(async move { tokio::io::copy(&mut from, &mut to).await });
            }
        });
        let gate = proxy.clone().gate(2, (target.ip(), 0).into(), target).await.unwrap();
        let impose = |act: &str, cut| {
            let mut faults = Faults::default();
            faults.apply(Workload::Server.parse_act(act).unwrap(), &[1, 2, 3]);
            proxy.impose(&faults, cut);
        };
        let mut unknown = TcpStream::connect(gate.address).await.unwrap();
        assert!(echo(&mut unknown, 1, long).await.unwrap().is_err());
        for cut in [Cut::Hold, Cut::Lose, Cut::Reset] {
            let socket = TcpSocket::new_v4().unwrap();
            socket.bind((source_of(1), 0).into()).unwrap();
            let mut stream = socket.connect(gate.address).await.unwrap();
            impose("cut 2 3", cut);
            assert_eq!(echo(&mut stream, 1, long).await.unwrap().unwrap(), 1);
            impose("block from=2 to=1", cut);
            match cut {
                Cut::Reset => assert!(stream.read_u8().await.is_err()),
                _ => assert!(echo(&mut stream, 2, short).await.is_none()),
            }
            impose("mend", cut);
            if cut == Cut::Hold {
                assert_eq!(stream.read_u8().await.unwrap(), 2);
            }
        }
    }
}
