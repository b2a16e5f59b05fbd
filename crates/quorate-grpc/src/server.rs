//! The listening side: accepts connections, performs the handshake, and passes on admitted requests.

use std::io;
use std::marker::PhantomData;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::{Stream, StreamExt, stream};
use quorate::errors::Fatal;
use quorate::impls::TokioRuntime;
use quorate::raft::VoteRequest;
use quorate::{AsyncRuntime as _, RaftTypeConfig};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::transport::server::Connected;
use tonic::{Request, Response, Status, Streaming};

use crate::admission::{AcceptedConnection, ConnectionPurpose, RequestKind};
use crate::append::{self, AppendDecoder, AppendWindow};
use crate::error::{DialFailure, HandshakeError, TransportError};
use crate::frame_stream::{self, Opening};
use crate::handshake::{self, Follows};
use crate::inner::TransportInner;
use crate::io::{Guarded, Incoming};
use crate::network::{read_message, write_message};
use crate::peer::{CONNECTION_WINDOW, STREAM_WINDOW};
use crate::raft_messages::{read_vote_request, write_append_response, write_stream_result};
use crate::raw_listener;
use crate::service::{CallHandler, Caller, PeerService, RaftInstaller};
use crate::snapshot::SnapshotFiles;
use crate::snapshot_receive::{IncomingSnapshot, SnapshotReceiver};
use crate::transport::Transport;
use crate::wire::{self, peer_server};

/// Delay after the operating system refused to accept a connection, for example for lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// Maximum messages waiting for the sender of a snapshot to read them.
const SNAPSHOT_ANSWERS_WAITING_MAX: usize = 16;

impl Transport {
    /// Serves peers on the connections from `incoming` until `shutdown` completes. Then closes all
    /// connections of this transport.
    ///
    /// Raft messages go to `raft`, snapshots to `snapshots`, and calls to `calls`. For plain TCP, see
    /// [`tcp_incoming`](crate::tcp_incoming).
    ///
    /// Dropping the future stops accepting, but leaves accepted connections open; use `shutdown` instead.
    ///
    /// # Errors
    /// If `incoming` ends, or if HTTP/2 cannot be served at all.
    pub async fn serve<C, P, F, H>(
        &self,
        incoming: impl Stream<Item = io::Result<Incoming>> + Send,
        raft: Arc<P>,
        snapshots: Arc<F>,
        calls: Arc<H>,
        shutdown: impl Future<Output = ()> + Send,
    ) -> io::Result<()>
    where
        C: RaftTypeConfig,
        P: PeerService<C, SnapshotData = F::Data>,
        F: SnapshotFiles,
        H: CallHandler,
    {
        let inner = &self.inner;
        let options = &inner.options;
        let installer = Arc::new(RaftInstaller(Arc::clone(&raft), PhantomData));
        let inbox = Arc::new(SnapshotReceiver::new(self, installer, snapshots));
        let handlers = Handlers { inner: Arc::clone(inner), raft: Arc::clone(&raft), inbox, calls };
        let size_max = options.frame_size_max();
        let service = peer_server::PeerServer::new(handlers)
            .max_decoding_message_size(size_max)
            .max_encoding_message_size(size_max);
        let (admitted, receiver) = mpsc::channel(1);
        let admitted_stream =
            stream::unfold(receiver, |mut receiver: mpsc::Receiver<AdmittedIo>| async move {
                Some((Ok::<_, io::Error>(receiver.recv().await?), receiver))
            });
        let serving = tonic::transport::Server::builder()
            .http2_keepalive_interval(Some(options.keep_alive_interval))
            .http2_keepalive_timeout(Some(options.keep_alive_timeout))
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .max_concurrent_streams(options.requests_per_connection_max)
            // While this process is paused, all requests of a member may time out. The default would close its connection after 20 of them.
            .http2_max_pending_accept_reset_streams(Some(options.requests_per_connection_max as usize))
            .add_service(service)
            .serve_with_incoming(admitted_stream);
        let mut serving = pin!(serving);
        let ended = tokio::select! {
            biased;
            () = shutdown => Ok(()),
            () = accept_all(self, incoming, admitted, raft) => {
                Err(io::Error::new(io::ErrorKind::BrokenPipe, "no more connections can arrive"))
            }
            result = &mut serving => {
                return result.map_err(io::Error::other);
            }
        };
        self.close();
        // This ends, because no more connections arrive and the existing ones are closed.
        let _ = serving.await;
        ended
    }
}

/// Accepts connections, with a limited number of concurrent handshakes.
async fn accept_all<C: RaftTypeConfig, P: PeerService<C>>(
    transport: &Transport,
    incoming: impl Stream<Item = io::Result<Incoming>>,
    admitted: mpsc::Sender<AdmittedIo>,
    raft: Arc<P>,
) {
    let inner = &transport.inner;
    let handshakes = Arc::new(Semaphore::new(inner.options.handshakes_max.max(1)));
    let connections = Arc::new(Semaphore::new(inner.options.connections_max.max(1)));
    let mut incoming = pin!(incoming);
    let mut tasks = JoinSet::new();
    let mut is_failing = false;
    while let Ok(turn) = Arc::clone(&handshakes).acquire_owned().await {
        match incoming.next().await {
            Some(Ok(new)) => {
                is_failing = false;
                let place = Arc::clone(&connections).try_acquire_owned().ok();
                let (transport, admitted, raft) = (transport.clone(), admitted.clone(), Arc::clone(&raft));
                tasks.spawn(async move {
                    match admit(&transport, new, turn, place).await {
                        // Fails only if the listener is shutting down.
                        Some((new, Follows::Http2)) => drop(admitted.send(new).await),
                        Some((new, Follows::Frames)) => {
                            raw_listener::serve(&transport.inner, &*raft, &new.session, new.connection).await;
                        }
                        None => {}
                    }
                });
                while tasks.try_join_next().is_some() {}
            }
            Some(Err(error)) => {
                if !is_failing {
                    tracing::warn!("cannot accept peer connections, retrying: {error}");
                }
                is_failing = true;
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
            None => return,
        }
    }
}

/// Performs the handshake. Counts and logs a refusal.
async fn admit(
    transport: &Transport,
    new: Incoming,
    turn: OwnedSemaphorePermit,
    place: Option<OwnedSemaphorePermit>,
) -> Option<(AdmittedIo, Follows)> {
    let inner = &transport.inner;
    let limit = inner.options.handshake_timeout;
    let handshake = async {
        let has_place = place.is_some();
        let mut connection = Guarded::new(new.connection.await?, move || drop(place));
        if !has_place {
            let busy = HandshakeError::Busy { max: inner.options.connections_max };
            handshake::refuse(&mut connection, &inner.admission, &busy).await;
            return Err(DialFailure::Ours(busy));
        }
        let (session, follows) = handshake::accept(&mut connection, &inner.admission).await?;
        Ok((AdmittedIo { connection, session }, follows))
    };
    let result = timeout(limit, handshake).await;
    drop(turn);
    match result {
        Ok(Ok((new, follows))) => {
            inner.metrics.accepted.increment();
            transport.peers.seen(&new.session.peer.node_id);
            return Some((new, follows));
        }
        Ok(Err(DialFailure::Ours(error) | DialFailure::Outsider(error))) => {
            inner.note_refused_dialer(&new.address, &error)
        }
        Ok(Err(DialFailure::Theirs(error))) => {
            inner.note_refused_dialer(&new.address, &error);
            inner.admission.roster().refused(&new.address, &error);
        }
        Ok(Err(DialFailure::Io(error))) => {
            tracing::debug!("a connection from {} broke: {error}", new.address)
        }
        Err(_) => inner.note_refused_dialer(&new.address, &HandshakeError::TimedOut(limit)),
    }
    None
}

/// A connection after its handshake, for the HTTP/2 server.
struct AdmittedIo {
    connection: Guarded,
    session: Arc<AcceptedConnection>,
}

impl Connected for AdmittedIo {
    type ConnectInfo = Arc<AcceptedConnection>;

    fn connect_info(&self) -> Arc<AcceptedConnection> {
        Arc::clone(&self.session)
    }
}

impl AsyncRead for AdmittedIo {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_read(cx, buf)
    }
}

impl AsyncWrite for AdmittedIo {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.connection).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.connection).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.connection.is_write_vectored()
    }
}

/// Handlers for the requests of peers. Each request must be admitted first.
struct Handlers<C: RaftTypeConfig, P: PeerService<C>, F: SnapshotFiles, H> {
    inner: Arc<TransportInner>,
    raft: Arc<P>,
    inbox: Arc<SnapshotReceiver<RaftInstaller<C, P>, F>>,
    calls: Arc<H>,
}

impl<C, P, F, H> Handlers<C, P, F, H>
where
    C: RaftTypeConfig,
    P: PeerService<C, SnapshotData = F::Data>,
    F: SnapshotFiles,
    H: CallHandler,
{
    fn admit<T>(&self, request: &Request<T>, kind: RequestKind) -> Result<Arc<AcceptedConnection>, Status> {
        let Some(session) = request.extensions().get::<Arc<AcceptedConnection>>() else {
            return Err(Status::internal("a request without a connection"));
        };
        self.inner.admission.admit_request(session, kind).map_err(|error| error.to_status())?;
        Ok(Arc::clone(session))
    }

    async fn admit_vote(&self, request: Request<wire::Message>) -> Result<VoteRequest<C>, Status> {
        self.admit(&request, RequestKind::Raft)?;
        read_vote_request(request.get_ref(), &*self.raft).await.map_err(|error| self.refuse(&error))
    }

    fn refuse(&self, error: &TransportError) -> Status {
        self.inner.metrics.count_failure(error);
        error.to_status()
    }
}

type Answers<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl<C, P, F, H> peer_server::Peer for Handlers<C, P, F, H>
where
    C: RaftTypeConfig,
    P: PeerService<C, SnapshotData = F::Data>,
    F: SnapshotFiles,
    H: CallHandler,
{
    type StreamAppendStream = Answers<wire::Message>;
    type InstallSnapshotStream = Answers<wire::SnapshotDown>;
    type PipeStream = Answers<wire::Frame>;

    async fn vote(&self, request: Request<wire::Message>) -> Result<Response<wire::Message>, Status> {
        answer(self.raft.vote(self.admit_vote(request).await?).await, write_message)
    }

    async fn pre_vote(&self, request: Request<wire::Message>) -> Result<Response<wire::Message>, Status> {
        answer(self.raft.pre_vote(self.admit_vote(request).await?).await, write_message)
    }

    async fn transfer_leader(
        &self,
        request: Request<wire::Message>,
    ) -> Result<Response<wire::Message>, Status> {
        self.admit(&request, RequestKind::Raft)?;
        let rpc = read_message(request.get_ref()).map_err(|error| self.refuse(&error))?;
        answer(self.raft.handle_transfer_leader(rpc).await, write_message)
    }

    async fn append_entries(
        &self,
        request: Request<wire::AppendRequest>,
    ) -> Result<Response<wire::Message>, Status> {
        self.admit(&request, RequestKind::Raft)?;
        let rpc = append::read_request::<C>(request.get_ref(), P::decode_shared)
            .map_err(|error| self.refuse(&error))?;
        answer(self.raft.append_entries(rpc).await, write_append_response)
    }

    async fn stream_append(
        &self,
        request: Request<Streaming<wire::AppendRequest>>,
    ) -> Result<Response<Self::StreamAppendStream>, Status> {
        self.admit(&request, RequestKind::Raft)?;
        let options = &self.inner.options;
        let window = AppendWindow::new(options.append_in_flight_max, options.append_in_flight_bytes_max);
        let messages =
            request.into_inner().map(|read| read.map_err(|status| TransportError::from_status(&status)));
        let requests = AppendDecoder::<C, _>::new(messages, Arc::clone(&window), P::decode_shared);
        let answered = Arc::clone(&window);
        let answers = self.raft.stream_append(requests).map(move |result| {
            answered.pop();
            answer(result, write_stream_result).map(Response::into_inner)
        });
        let inner = Arc::clone(&self.inner);
        let unreadable = stream::once(async move {
            let error = window.take_error()?;
            inner.metrics.count_failure(&error);
            Some(Err(error.to_status()))
        });
        Ok(Response::new(Box::pin(answers.chain(unreadable.filter_map(std::future::ready)))))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<wire::SnapshotUp>>,
    ) -> Result<Response<Self::InstallSnapshotStream>, Status> {
        let session = self.admit(&request, RequestKind::Raft)?;
        let (down, answers) = mpsc::channel(SNAPSHOT_ANSWERS_WAITING_MAX);
        let (inner, inbox, calls) =
            (Arc::clone(&self.inner), Arc::clone(&self.inbox), Arc::clone(&self.calls));
        let (from, up) = (session.peer.node_id.clone(), request.into_inner());
        TokioRuntime::spawn(async move {
            match IncomingSnapshot::read(&inner, from, up, down).await {
                Some(snapshot) if snapshot.group() != 0 => calls.accept_snapshot(snapshot),
                Some(snapshot) => {
                    // A long installation must not keep the application's handler alive.
                    drop(calls);
                    inbox.receive(snapshot).await;
                }
                None => {}
            }
        });
        let answers =
            stream::unfold(answers, |mut answers| async move { Some((answers.recv().await?, answers)) });
        Ok(Response::new(Box::pin(answers)))
    }

    async fn call(&self, request: Request<wire::CallRequest>) -> Result<Response<wire::CallReply>, Status> {
        let session = self.admit(&request, RequestKind::Call)?;
        let caller =
            Caller { peer: session.peer.clone(), is_member: session.purpose == ConnectionPurpose::Raft };
        let wire::CallRequest { kind, body } = request.into_inner();
        let answered = self.calls.call(caller, kind, body).await;
        let body = answered.map_err(|refusal| TransportError::Refused(refusal).to_status())?;
        let (size, max) = (body.len(), session.message_size_max);
        if size > max {
            // The handler has acted, so this must not look like an undelivered call.
            let message = format!("a response of {size} bytes exceeds the limit of {max} bytes");
            return Err(self.refuse(&TransportError::Other { message }));
        }
        Ok(Response::new(wire::CallReply { body }))
    }

    async fn pipe(
        &self,
        request: Request<Streaming<wire::Frame>>,
    ) -> Result<Response<Self::PipeStream>, Status> {
        let session = self.admit(&request, RequestKind::Raft)?;
        let (kind, lane) = frame_stream::read_head(&request).map_err(|error| self.refuse(&error))?;
        let caller = Caller { peer: session.peer.clone(), is_member: true };
        let (opening, outbound) = Opening::new(session);
        // Only the dialer replaces a connection.
        let frames = opening.finish(request.into_inner(), &self.inner, std::future::pending());
        let accepted = self.calls.accept_frame_stream(caller, kind, lane, frames);
        accepted.map_err(|refusal| TransportError::Refused(refusal).to_status())?;
        Ok(Response::new(Box::pin(outbound.map(Ok))))
    }

    async fn probe(&self, _request: Request<wire::Empty>) -> Result<Response<wire::Empty>, Status> {
        Ok(Response::new(wire::Empty {}))
    }
}

fn answer<C: RaftTypeConfig, A>(
    result: Result<A, Fatal<C>>,
    write: impl FnOnce(&'static str, &A) -> Result<wire::Message, TransportError>,
) -> Result<Response<wire::Message>, Status> {
    let value = result.map_err(|fatal| TransportError::Stopped { message: fatal.to_string() }.to_status())?;
    write("an answer", &value).map(Response::new).map_err(|error| error.to_status())
}
