//! Requests to the nodes, from the machine of the operator. Each has a connection of its own.

use std::io;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_host::{Duplex, Host};
use quorate_node::testing::World;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::runtime::Runtime;
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use super::http::{GRACE, RESPONSE_BYTES_MAX, Request, Response, STREAM_BEGINS, Silence};
use crate::simulation::events;

/// The bytes of a response.
pub(crate) type Answer = Result<Vec<u8>, Silence>;

/// Ends something that runs beside the acts, and returns what it has got.
pub(crate) type Pending<T> = Box<dyn FnOnce() -> T>;

/// Runs the code of clients.
#[derive(Clone)]
pub(crate) enum Network {
    Simulated(Rc<World>),
    Real(Rc<Runtime>),
}

impl Network {
    pub(crate) fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        match self {
            Self::Simulated(world) => world.block_on(future),
            Self::Real(runtime) => runtime.block_on(future),
        }
    }

    /// Starts a task that goes on beside the acts.
    #[expect(clippy::async_yields_async, reason = "the caller awaits the task later")]
    pub(crate) fn spawn<F: Future<Output: Send> + Send + 'static>(&self, task: F) -> JoinHandle<F::Output> {
        self.block_on(async { tokio::spawn(task) })
    }

    pub(crate) fn exchange(&self, request: &Request) -> Result<Response, Silence> {
        self.block_on(noted_exchange(request))
    }

    /// Sends requests at the same time.
    pub(crate) fn exchange_all(&self, requests: &[Request]) -> Vec<Result<Response, Silence>> {
        self.block_on(join_all(requests.iter().map(noted_exchange)))
    }

    /// Requests a stream, and returns when it has begun with the status 200.
    pub(crate) fn open(&self, request: &Request) -> Option<Pending<Vec<u8>>> {
        let (stream, network) = (self.block_on(open(request))?, self.clone());
        Some(Box::new(move || {
            let (mut stream, mut received) = (stream.take(RESPONSE_BYTES_MAX), Vec::new());
            // The error says that no more has arrived, or that the node has ended.
            let _ = network.block_on(async {
                timeout(Duration::from_millis(1), stream.read_to_end(&mut received)).await
            });
            events::hash(&received);
            received
        }))
    }

    /// Opens a stream, and reads it beside the acts. The result is the moment at which one of `texts` has arrived, if it did in time.
    pub(crate) fn await_text(&self, request: &Request, texts: Vec<String>) -> Pending<Option<Instant>> {
        let (stream, network, within) = (self.block_on(open(request)), self.clone(), request.within + GRACE);
        let read = async move {
            let (mut stream, mut received) = (stream?.take(RESPONSE_BYTES_MAX), Vec::new());
            while !texts.iter().any(|text| String::from_utf8_lossy(&received).contains(text)) {
                stream.read_buf(&mut received).await.ok().filter(|bytes| *bytes > 0)?;
            }
            Some(Instant::now())
        };
        let reader = self.spawn(async move { timeout(within, read).await.ok()? });
        Box::new(move || network.block_on(reader).ok()?)
    }

    /// Sends requests one after the other, with a pause. Each answer has the time from the first request to its arrival.
    pub(crate) fn repeat(&self, requests: Vec<Request>, pause: Duration) -> Pending<Vec<(Answer, Duration)>> {
        let ((end, mut ended), network) = (oneshot::channel::<()>(), self.clone());
        let begun = self.block_on(async { Instant::now() });
        let client = self.spawn(async move {
            let mut answers = Vec::new();
            for request in requests.iter().take_while(|_| ended.try_recv() == Err(TryRecvError::Empty)) {
                answers.push((exchange(request).await, begun.elapsed()));
                sleep(pause).await;
            }
            answers
        });
        Box::new(move || {
            drop(end);
            let answers = network.block_on(client).unwrap_or_default();
            events::hash(&answers);
            answers
        })
    }
}

pub(crate) async fn open(request: &Request) -> Option<Box<dyn Duplex>> {
    let (mut stream, mut status) = (connect(request).await.ok()?, [0; STREAM_BEGINS.len()]);
    stream.write_all(request.text.as_bytes()).await.ok()?;
    timeout(request.within, stream.read_exact(&mut status)).await.ok()?.ok()?;
    (status == *STREAM_BEGINS).then_some(stream)
}

pub(crate) async fn connect(request: &Request) -> io::Result<Box<dyn Duplex>> {
    let connecting = Host::default().connector().connect(request.address.to_string());
    Ok(timeout(request.within, connecting).await??.stream)
}

pub(crate) async fn exchange(request: &Request) -> Answer {
    let (mut stream, mut answer) = (connect(request).await.map_err(|_| Silence::Refused)?, Vec::new());
    let converse = async {
        stream.write_all(request.text.as_bytes()).await?;
        stream.take(RESPONSE_BYTES_MAX).read_to_end(&mut answer).await
    };
    match timeout(request.within + GRACE, converse).await {
        Ok(Ok(_)) => Ok(answer),
        _ => Err(Silence::Unanswered),
    }
}

async fn noted_exchange(request: &Request) -> Result<Response, Silence> {
    let (answer, line) = (exchange(request).await, request.text.lines().next().unwrap_or_default());
    events::hash(&answer);
    events::note(format_args!(
        "{} {line}: {:.400?}",
        request.address,
        answer.as_deref().map(String::from_utf8_lossy)
    ));
    Response::of(answer)
}
