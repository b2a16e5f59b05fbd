//! Calls into the application's network. A panic in one of them is a failed call.
//!
//! Only the network's own code is guarded. After a panic in the engine or in a store, the node's state is unknown, and the node stops.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

use futures_util::{Stream, StreamExt, stream};

use crate::engine::peer::PeerHandle;
use crate::engine::peer_health::CallKind;
use crate::engine::state::Engine;
use crate::engine::sync::yield_now;
use crate::errors::{Fatal, Unreachable};
use crate::network::RaftNetworkFactory;
use crate::runtime::Mutex;
use crate::type_config::alias::MutexOf;
use crate::type_config::{RaftTypeConfig, TypeConfigExt};

/// A call has panicked. Its client may be in any state, and gets no further request.
pub(crate) struct Panicked;

impl Panicked {
    pub(crate) fn error<C: RaftTypeConfig, E: From<Unreachable<C>>>(self) -> E {
        Unreachable::from_string("the network panicked").into()
    }
}

/// Creates the client for one kind of calls.
pub(crate) async fn new_client<C: RaftTypeConfig, NF: RaftNetworkFactory<C>>(
    peer: &PeerHandle<C>,
    factory: &MutexOf<C, NF>,
    kind: CallKind,
) -> Result<NF::Network, Panicked> {
    let client = guard_call(peer, async {
        let mut factory = factory.lock().await;
        let (id, node) = (peer.id.clone(), &peer.node);
        match kind {
            CallKind::Entries | CallKind::Vote => factory.new_client(id, node).await,
            CallKind::Heartbeat => factory.new_heartbeat_client(id, node).await,
            CallKind::Snapshot => factory.new_snapshot_client(id, node).await,
        }
    })
    .await;
    // The release of the lock may have woken the task of another peer. tokio would run that task only after this one, whose call may
    // block the thread.
    yield_now().await;
    client
}

/// Gives the factory a moment, before the client of a vote request stands in. Returns `false` as soon as the peer is closed.
///
/// Only for the task of the vote requests, which the closing wakes.
pub(crate) async fn wait_for_factory<C: RaftTypeConfig>(engine: &Engine<C>, peer: &PeerHandle<C>) -> bool {
    let mut moment = pin!(C::sleep(engine.config.heartbeat_interval() / 4));
    std::future::poll_fn(|cx| match peer.is_closed() {
        true => Poll::Ready(false),
        false => moment.as_mut().poll(cx).map(|()| true),
    })
    .await
}

/// Runs a function or a poll of the network.
pub(crate) fn guard<C: RaftTypeConfig, T>(
    peer: &PeerHandle<C>,
    f: impl FnOnce() -> T,
) -> Result<T, Panicked> {
    catch_unwind(AssertUnwindSafe(f)).map_err(|panic| {
        peer.call_panicked(message_of(&*panic));
        Panicked
    })
}

/// Awaits a call of the network. Pass an `async` block, so that the creation of the call's future is guarded too.
pub(crate) async fn guard_call<C: RaftTypeConfig, T>(
    peer: &PeerHandle<C>,
    call: impl Future<Output = T>,
) -> Result<T, Panicked> {
    let mut call = pin!(call);
    std::future::poll_fn(|cx| guard(peer, || call.as_mut().poll(cx))?.map(Ok)).await
}

/// Prepares the engine's requests for the network, which polls them. A panic in them stops the node, and does not reach [`guard`].
pub(crate) fn outgoing<C: RaftTypeConfig, S: Stream>(
    engine: Arc<Engine<C>>,
    requests: S,
) -> impl Stream<Item = S::Item> + Unpin {
    let mut requests = Box::pin(requests.fuse());
    stream::poll_fn(move |cx| {
        catch_unwind(AssertUnwindSafe(|| requests.poll_next_unpin(cx))).unwrap_or_else(|_| {
            engine.stop(Fatal::Panicked);
            Poll::Ready(None)
        })
    })
}

fn message_of(panic: &(dyn Any + Send)) -> Option<&str> {
    panic.downcast_ref::<String>().map(String::as_str).or_else(|| panic.downcast_ref().copied())
}
