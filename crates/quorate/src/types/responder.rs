//! Receivers for the results of writes.

use std::sync::Arc;

use quorate_rt::nonpoison::Mutex;

use crate::base::OptionalSend;
use crate::runtime::OneshotSender;
use crate::type_config::alias::{LogIdOf, OneshotReceiverOf, OneshotSenderOf, WriteResponderOf};
use crate::type_config::{RaftTypeConfig, TypeConfigExt};
use crate::types::requests::ClientWriteResult;
use crate::types::results::ResultSender;

/// Receives the result of a write. The node's own tasks call both methods, and so does the thread in which the log
/// store reports entries as durable. They must not block.
pub trait Responder<C: RaftTypeConfig, T>: OptionalSend + Sized + 'static {
    /// The entry is committed. Called before the state machine receives it, however many others it must apply first.
    fn on_commit(&mut self, _log_id: LogIdOf<C>) {}

    /// The entry was applied, or the write failed.
    fn on_complete(self, result: T);
}

/// Sends the result through a channel.
pub struct OneshotResponder<C: RaftTypeConfig, T: OptionalSend> {
    tx: OneshotSenderOf<C, T>,
}

impl<C: RaftTypeConfig, T: OptionalSend> OneshotResponder<C, T> {
    /// Sends the result through `tx`.
    pub fn new(tx: OneshotSenderOf<C, T>) -> Self {
        Self { tx }
    }

    /// Creates a channel, and returns its receiver.
    pub fn new_pair() -> (Self, OneshotReceiverOf<C, T>) {
        let (tx, rx) = C::oneshot();
        (Self { tx }, rx)
    }
}

impl<C: RaftTypeConfig, T: OptionalSend + 'static> Responder<C, T> for OneshotResponder<C, T> {
    fn on_complete(self, result: T) {
        // The receiver may have been dropped.
        let _ = self.tx.send(result);
    }
}

/// Reports the commit and the result through one channel each.
pub struct ProgressResponder<C: RaftTypeConfig, T: OptionalSend> {
    commit: Option<OneshotSenderOf<C, LogIdOf<C>>>,
    complete: OneshotSenderOf<C, T>,
}

impl<C: RaftTypeConfig, T: OptionalSend> ProgressResponder<C, T> {
    /// Creates both channels. Returns the receiver for the commit, then the one for the result.
    pub fn new() -> (Self, OneshotReceiverOf<C, LogIdOf<C>>, OneshotReceiverOf<C, T>) {
        let (commit, committed) = C::oneshot();
        let (complete, completed) = C::oneshot();
        (Self { commit: Some(commit), complete }, committed, completed)
    }

    /// Creates a channel for the result, but none for the commit.
    pub fn complete_only() -> (Self, OneshotReceiverOf<C, T>) {
        let (complete, completed) = C::oneshot();
        (Self { commit: None, complete }, completed)
    }
}

impl<C: RaftTypeConfig, T: OptionalSend + 'static> Responder<C, T> for ProgressResponder<C, T> {
    fn on_commit(&mut self, log_id: LogIdOf<C>) {
        if let Some(commit) = self.commit.take() {
            let _ = commit.send(log_id);
        }
    }

    fn on_complete(self, result: T) {
        let _ = self.complete.send(result);
    }
}

/// Receives the result of a write.
pub(crate) enum CoreResponder<C: RaftTypeConfig> {
    /// A waiting call.
    Oneshot(OneshotSenderOf<C, ClientWriteResult<C>>),
    /// A call with many writes.
    Many(ResultSender<C>),
    /// The application's own responder.
    User(UserResponder<C>),
    /// The span of a write, with its responder if it has one. Only while a subscriber wants the span.
    Traced(Box<(tracing::Span, Option<Self>)>),
}

impl<C: RaftTypeConfig> CoreResponder<C> {
    /// The application's own responder, if this is one.
    pub(crate) fn user(&self) -> Option<&UserResponder<C>> {
        match self {
            Self::Oneshot(_) | Self::Many(_) => None,
            Self::User(responder) => Some(responder),
            Self::Traced(traced) => traced.1.as_ref()?.user(),
        }
    }

    /// Reports the commit of the entry, which is applied next. Returns the responder for its result.
    #[inline]
    pub(crate) fn committed(self, log_id: &LogIdOf<C>) -> Option<Self> {
        if let Some(responder) = self.user() {
            responder.on_commit(log_id.clone());
        }
        let Self::Traced(traced) = self else { return Some(self) };
        let (span, responder) = *traced;
        trace_commit(span, log_id);
        responder
    }

    pub(crate) fn on_complete(self, result: ClientWriteResult<C>) {
        match self {
            Self::Oneshot(tx) => {
                let _ = tx.send(result);
            }
            Self::Many(sender) => sender.send(result),
            Self::User(responder) => responder.on_complete(result),
            Self::Traced(traced) => Self::complete_traced(*traced, result),
        }
    }

    #[cold]
    fn complete_traced((span, responder): (tracing::Span, Option<Self>), result: ClientWriteResult<C>) {
        if let Err(error) = &result {
            tracing::debug!(parent: &span, %error, "the write failed");
        }
        if let Some(responder) = responder {
            responder.on_complete(result);
        }
    }
}

/// Ends the span of a write, and links it to the span in which its entry is applied.
#[cold]
fn trace_commit(span: tracing::Span, log_id: &dyn std::fmt::Display) {
    tracing::debug!(parent: &span, %log_id, "the write is committed");
    tracing::Span::current().follows_from(&span);
}

/// A responder of the application. The step that commits the entry and the loop that applies it share it; the first of
/// them reports the commit.
pub(crate) struct UserResponder<C: RaftTypeConfig> {
    shared: Arc<Mutex<ResponderState<C>>>,
}

struct ResponderState<C: RaftTypeConfig> {
    /// `None` once the result was reported.
    responder: Option<WriteResponderOf<C>>,
    committed: bool,
}

impl<C: RaftTypeConfig> Clone for UserResponder<C> {
    fn clone(&self) -> Self {
        Self { shared: self.shared.clone() }
    }
}

impl<C: RaftTypeConfig> UserResponder<C> {
    pub(crate) fn new(responder: WriteResponderOf<C>) -> Self {
        Self { shared: Arc::new(Mutex::new(ResponderState { responder: Some(responder), committed: false })) }
    }

    pub(crate) fn on_commit(&self, log_id: LogIdOf<C>) {
        let mut shared = self.shared.lock();
        if !std::mem::replace(&mut shared.committed, true)
            && let Some(responder) = &mut shared.responder
        {
            responder.on_commit(log_id);
        }
    }

    fn on_complete(self, result: ClientWriteResult<C>) {
        let responder = self.shared.lock().responder.take();
        if let Some(responder) = responder {
            responder.on_complete(result);
        }
    }
}
