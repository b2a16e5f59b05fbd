//! The methods of [`Fleet`] that pass requests of the application between members.

use bytes::Bytes;

use super::Fleet;
use crate::api::member::NodeId;
use crate::fleet::operations::relay::{RelayError, relay, serve_relayed};
use crate::state::application::state_machine::StateMachine;

impl<S: StateMachine> Fleet<S> {
    /// Sends a request to [`serve_relayed`](Self::serve_relayed) on another member, over the connections between members. With this, a
    /// server answers a read for a group that is [elsewhere](crate::fleet::Group::locate).
    ///
    /// # Errors
    ///
    /// If the member does not accept the request within an election timeout, or does not respond within the timeout of
    /// this handle. Also beyond [`RELAY_REQUEST_BYTES_MAX`](crate::fleet::RELAY_REQUEST_BYTES_MAX) and
    /// [`RELAY_RESPONSE_BYTES_MAX`](crate::fleet::RELAY_RESPONSE_BYTES_MAX).
    pub async fn relay(&self, node: NodeId, channel: u8, request: Bytes) -> Result<Bytes, RelayError> {
        relay(&self.client, node, channel, request).await
    }

    /// Responds to the requests that other members [`relay`](Self::relay) on a channel, until the node stops, or this is dropped or
    /// called again with that channel. `quorate-service` uses channel 255. All responses run in this task, so spawn slow ones.
    pub async fn serve_relayed<F: Future<Output = Bytes>>(&self, channel: u8, respond: impl Fn(Bytes) -> F) {
        serve_relayed(&self.client, channel, respond).await;
    }
}
