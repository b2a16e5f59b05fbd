//! Receivers for the results of writes.

use crate::async_runtime::AsyncOneshotSendExt as _;
use crate::raft::ClientWriteResult;
use crate::{AsyncRuntime, OptionalSend, RaftTypeConfig};

/// Receives the result of one write, in a task of the node. It must not block.
pub trait Responder<C: RaftTypeConfig>: OptionalSend + 'static {
    /// What the caller of the write gets to wait on; `()` if it does not wait.
    type Receiver;

    /// Creates the responder for a write. Returns the data to propose too.
    fn from_app_data(app_data: C::D) -> (C::D, Self, Self::Receiver)
    where
        Self: Sized;

    /// The entry was applied, or the write failed.
    fn send(self, result: ClientWriteResult<C>);
}

/// Sends the result through a channel.
pub struct OneshotResponder<C: RaftTypeConfig> {
    tx: <C::AsyncRuntime as AsyncRuntime>::OneshotSender<ClientWriteResult<C>>,
}

impl<C: RaftTypeConfig> OneshotResponder<C> {
    /// Sends the result through `tx`.
    pub fn new(tx: <C::AsyncRuntime as AsyncRuntime>::OneshotSender<ClientWriteResult<C>>) -> Self {
        Self { tx }
    }
}

impl<C: RaftTypeConfig> Responder<C> for OneshotResponder<C> {
    type Receiver = <C::AsyncRuntime as AsyncRuntime>::OneshotReceiver<ClientWriteResult<C>>;

    fn from_app_data(app_data: C::D) -> (C::D, Self, Self::Receiver) {
        let (tx, rx) = C::AsyncRuntime::oneshot();
        (app_data, Self { tx }, rx)
    }

    fn send(self, result: ClientWriteResult<C>) {
        // The receiver may have been dropped.
        let _ = self.tx.send(result);
    }
}
