//! Requests of the application between members, with which a node without a replica passes a read on.
//!
//! Each request has a frame stream of its own, with one frame in each direction. A member must accept the stream first, so a silent one
//! is detected early, also if the request itself may wait for long.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use quorate_grpc::FrameStream;
use quorate_host::memory::MemoryShare;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::api::member::NodeId;
use crate::cluster::calls::StreamPurpose;
use crate::fleet::client::timed::TimedClient;

/// Maximum size of a [relayed](crate::fleet::Fleet::relay) request, in bytes.
pub const RELAY_REQUEST_BYTES_MAX: usize = 64 * 1024;
/// Maximum size of its response, in bytes.
pub const RELAY_RESPONSE_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Maximum requests that a node serves at once, and the bytes of their responses that are not delivered yet.
const SERVED_MAX: usize = 2048;
const UNDELIVERED_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Timeout for the transfer of a request or a response.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(10);

/// A [relayed](crate::fleet::Fleet::relay) request got no response. The member may have handled it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("no response from node {node}: {cause}")]
pub struct RelayError {
    node: NodeId,
    cause: String,
}

/// Sends a request to a member, and waits for its response.
pub(crate) async fn relay(
    client: &TimedClient,
    node: NodeId,
    channel: u8,
    request: Bytes,
) -> Result<Bytes, RelayError> {
    let failed = |cause: &str| RelayError { node, cause: cause.to_owned() };
    if request.len() > RELAY_REQUEST_BYTES_MAX {
        return Err(failed("the request is too large"));
    }
    let member = client.inner().local.state().members().membership.get_node(&node).cloned();
    let member = member.ok_or_else(|| failed("it is no member of the cluster"))?;

    let exchange = async {
        let within = client.setup.options.election_timeout_max;
        let opened =
            client.inner().peers.open_stream((node, &member), StreamPurpose::Relay(channel), within).await;
        let mut stream = opened.map_err(|error| failed(&error.reason().to_string()))?;
        stream.sender.send(request);
        stream.receiver.next().await.ok_or_else(|| failed("it is overloaded, or the connection broke"))
    };
    timeout(client.timeout, Box::pin(exchange)).await.map_err(|_| failed("the time is over"))?
}

/// Responds to the requests on a channel, until the node stops.
pub(crate) async fn serve_relayed<F: Future<Output = Bytes>>(
    client: &TimedClient,
    channel: u8,
    respond: impl Fn(Bytes) -> F,
) {
    let mut streams = client.inner().peers.accept(StreamPurpose::Relay(channel));
    let respond = &respond;
    let undelivered = &Semaphore::new(MemoryShare::one_in(16).bytes(UNDELIVERED_BYTES_MAX));
    let served = stream::poll_fn(|cx| streams.poll_recv(cx)).for_each_concurrent(
        SERVED_MAX,
        |(_, _, stream)| async move {
            serve(stream, respond, undelivered).await;
        },
    );

    tokio::select! {
        biased;
        _ = client.inner().local.lifecycle().stopping() => {}
        () = served => {}
    }
}

/// The requesting node ends the stream when it has the response, or gives up.
async fn serve<F: Future<Output = Bytes>>(
    mut stream: FrameStream,
    respond: &impl Fn(Bytes) -> F,
    undelivered: &Semaphore,
) -> Option<()> {
    let request = timeout(TRANSFER_TIMEOUT, stream.receiver.next()).await.ok()?;
    let request = request.filter(|request| request.len() <= RELAY_REQUEST_BYTES_MAX)?;
    let response = tokio::select! {
        biased;
        _ = stream.receiver.next() => return None,
        response = respond(request) => response,
    };

    let size = Some(response.len()).filter(|size| *size <= RELAY_RESPONSE_BYTES_MAX)?;
    let _permit = undelivered.try_acquire_many(size as u32).ok()?;
    stream.sender.send(response);
    timeout(TRANSFER_TIMEOUT, stream.receiver.next()).await.ok().map(drop)
}
