//! The network: carries bytes between processes, and delays, loses and repeats them.

use std::collections::BTreeSet;
use std::fmt::{self, Display, Formatter};
use std::future::ready;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::stream::{self, BoxStream, StreamExt};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;

use crate::member::{Process, Rpc};
use crate::world::World;

/// The current faults of the network.
#[derive(Clone, Debug, Default)]
pub(crate) struct Weather {
    /// Pairs of sender and receiver.
    pub(crate) cuts: BTreeSet<(u64, u64)>,
    pub(crate) lost_percent: u64,
    pub(crate) late_percent: u64,
    pub(crate) repeated_percent: u64,
}

/// A connection from a process to a member.
#[derive(Clone)]
pub(crate) struct Link {
    pub(crate) from: Arc<Process>,
    pub(crate) to: u64,
}

impl Link {
    /// Sends a request, which may arrive even if the caller gives up.
    pub(crate) async fn call<A: DeserializeOwned>(
        &self,
        rpc: Rpc,
        request: &impl Serialize,
    ) -> io::Result<A> {
        let world = &self.from.world;
        let request = world.settings.format.encode(request);
        let repeated_percent = world.lock().weather.repeated_percent;
        if world.percent(repeated_percent) {
            let (link, request) = (self.clone(), request.clone());
            tokio::spawn(async move {
                link.from.world.pause(0, 500).await;
                link.from.world.count("messages repeated");
                link.exchange(rpc, request).await
            });
        }
        if let Ok(Some(answer)) = tokio::spawn(self.clone().exchange(rpc, request)).await {
            return Ok(world.settings.format.decode(&answer));
        }
        Err(self.failure().await)
    }

    /// Opens a stream of appends. It keeps the order in both directions, and ends with an error at the first loss.
    pub(crate) fn stream<Q: Serialize, A: DeserializeOwned + Send + 'static>(
        &self,
        requests: impl stream::Stream<Item = Q> + Send + 'static,
    ) -> BoxStream<'static, io::Result<A>> {
        let link = self.clone();
        let failure = stream::once(async move { Err(link.failure().await) });
        let Some(target) = self.from.world.running(self.to) else { return failure.boxed() };
        let (world, broken) = (self.from.world.clone(), Arc::<AtomicBool>::default());
        let format = world.settings.format;
        let requests = requests.map(move |request| format.encode(&request)).boxed();
        let requests = relay(self.from.clone(), target.process.clone(), requests, broken.clone());
        let route = format!("{:?} to {:?}: Append in a stream", self.from.library, target.process.library);
        let answers =
            relay(target.process, self.from.clone(), target.member.serve_stream(requests), broken.clone());
        let answers = answers.map(move |answer| {
            world.count(&route);
            Ok(format.decode(&answer))
        });
        let end = stream::iter([failure]).filter(move |_| ready(broken.load(Ordering::Relaxed)));
        answers.chain(end.flatten()).boxed()
    }

    async fn exchange(self, rpc: Rpc, request: Vec<u8>) -> Option<Vec<u8>> {
        let (from, world) = (&self.from, &self.from.world);
        if !from.is_alive() || !travel(world, from.id, self.to).await {
            return None;
        }
        let target = world.running(self.to)?;
        world.trace(format_args!("{} > {} {rpc:?} {}", from.id, self.to, Text(&request)));
        let answer = target.member.serve(rpc, request).await;
        if !target.process.is_alive() {
            return None;
        }
        world.trace(format_args!("{} < {} {rpc:?} {}", from.id, self.to, Text(&answer)));
        world.count(format!("{:?} to {:?}: {rpc:?}", from.library, target.process.library));
        (travel(world, self.to, from.id).await && from.is_alive()).then_some(answer)
    }

    /// A loss shows at once, or only after the caller's timeout.
    async fn failure(&self) -> io::Error {
        let world = &self.from.world;
        let silent = world.running(self.to).is_some() && world.percent(50);
        world.pause(2, if silent { 700 } else { 10 }).await;
        io::Error::other("no answer")
    }
}

/// Lets the time of one trip pass, and returns whether the message arrives.
async fn travel(world: &World, from: u64, to: u64) -> bool {
    let Weather { lost_percent, late_percent, .. } = world.lock().weather;
    world.pause(1, if world.percent(late_percent) { 400 } else { 4 }).await;
    !world.percent(lost_percent) && !world.lock().weather.cuts.contains(&(from, to))
}

/// One direction of a stream, with several messages in flight.
fn relay(
    from: Arc<Process>,
    to: Arc<Process>,
    input: BoxStream<'static, Vec<u8>>,
    broken: Arc<AtomicBool>,
) -> BoxStream<'static, Vec<u8>> {
    let trips = input.map(move |bytes| {
        let (from, to, sent) = (from.clone(), to.clone(), from.is_alive());
        async move {
            let arrives = sent && travel(&from.world, from.id, to.id).await && to.is_alive();
            from.world.trace(format_args!("{} | {} {arrives} {}", from.id, to.id, Text(&bytes)));
            arrives.then_some(bytes)
        }
    });
    let (sender, mut receiver) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        let mut trips = trips.buffered(16);
        while let Some(arrived) = trips.next().await {
            let Some(bytes) = arrived else { return broken.store(true, Ordering::Relaxed) };
            if sender.send(bytes).is_err() {
                break;
            }
        }
    });
    stream::poll_fn(move |context| receiver.poll_recv(context)).boxed()
}

/// A message in a trace.
struct Text<'a>(&'a [u8]);

impl Display for Text<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(&String::from_utf8_lossy(self.0))
    }
}
