//! The results of many writes of one call.
//!
//! They share one place, because a channel for each write costs as much as the write itself.

use std::mem::replace;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::vec::IntoIter;

use futures_util::Stream;
use quorate_rt::nonpoison::Mutex;

use crate::base::BoxFuture;
use crate::errors::Fatal;
use crate::type_config::RaftTypeConfig;
use crate::types::requests::{ClientWriteResult, WriteResponse, WriteResult};

struct ResultSlots<C: RaftTypeConfig> {
    /// One for each write, in order.
    results: Vec<ResultSlot<C>>,
    /// Number of results that the stream has taken.
    taken: usize,
    /// The task that waits for the next result.
    waker: Option<Waker>,
}

enum ResultSlot<C: RaftTypeConfig> {
    Awaited,
    Here(ClientWriteResult<C>),
    /// The node has stopped, and will never send it.
    Lost,
}

type Shared<C> = Arc<Mutex<ResultSlots<C>>>;

/// Receives the result of one of the writes.
pub(crate) struct ResultSender<C: RaftTypeConfig> {
    /// `None` once the result was sent.
    place: Option<Shared<C>>,
    at: usize,
}

impl<C: RaftTypeConfig> ResultSender<C> {
    pub(crate) fn send(mut self, result: ClientWriteResult<C>) {
        self.put(ResultSlot::Here(result));
    }

    fn put(&mut self, arrival: ResultSlot<C>) {
        let Some(shared) = self.place.take() else { return };
        let mut place = shared.lock();
        let is_next = place.taken == self.at;
        if let Some(result) = place.results.get_mut(self.at) {
            *result = arrival;
        }
        let waker = if is_next { place.waker.take() } else { None };
        drop(place);
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

impl<C: RaftTypeConfig> Drop for ResultSender<C> {
    fn drop(&mut self) {
        self.put(ResultSlot::Lost);
    }
}

/// The results in the order of the writes, each as soon as it and all before it are available. If one is lost, the stream
/// ends with an error.
pub(crate) struct Results<C: RaftTypeConfig> {
    /// `None` after the last result.
    place: Option<Shared<C>>,
    /// Results that were taken from the place together.
    ready: IntoIter<ResultSlot<C>>,
    /// The error for a lost result.
    cause: BoxFuture<'static, Fatal<C>>,
}

// Nothing in it is pinned.
impl<C: RaftTypeConfig> Unpin for Results<C> {}

/// Creates the stream, and a sender for each write.
pub(crate) fn results<C: RaftTypeConfig>(
    count: usize,
    cause: BoxFuture<'static, Fatal<C>>,
) -> (impl ExactSizeIterator<Item = ResultSender<C>>, Results<C>) {
    let results = (0..count).map(|_| ResultSlot::Awaited).collect();
    let place = Arc::new(Mutex::new(ResultSlots { results, taken: 0, waker: None }));
    let stream = Results { place: Some(place.clone()), ready: Vec::new().into_iter(), cause };
    ((0..count).map(move |at| ResultSender { place: Some(place.clone()), at }), stream)
}

impl<C: RaftTypeConfig> ResultSlots<C> {
    /// Takes all results that are available, up to the first one that is not.
    fn take(&mut self) -> Vec<ResultSlot<C>> {
        let rest = self.results.get_mut(self.taken..).unwrap_or_default();
        let ready = rest.iter().take_while(|result| !matches!(result, ResultSlot::Awaited)).count();
        self.taken = self.taken.saturating_add(ready);
        rest.iter_mut().take(ready).map(|result| replace(result, ResultSlot::Awaited)).collect()
    }
}

impl<C: RaftTypeConfig> Stream for Results<C> {
    type Item = Result<WriteResult<C>, Fatal<C>>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.ready.as_slice().is_empty() {
            let Some(shared) = &self.place else { return Poll::Ready(None) };
            let mut place = shared.lock();
            let ready = place.take();
            if ready.is_empty() && place.taken < place.results.len() {
                place.waker = Some(context.waker().clone());
                return Poll::Pending;
            }
            drop(place);
            self.ready = ready.into_iter();
        }
        if let Some(ResultSlot::Lost) = self.ready.as_slice().first() {
            let cause = ready!(self.cause.as_mut().poll(context));
            (self.place, self.ready) = (None, Vec::new().into_iter());
            return Poll::Ready(Some(Err(cause)));
        }
        let Some(ResultSlot::Here(result)) = self.ready.next() else {
            self.place = None;
            return Poll::Ready(None);
        };
        Poll::Ready(Some(Ok(result.map(WriteResponse::from))))
    }
}
