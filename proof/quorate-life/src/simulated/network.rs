//! Requests of clients over the simulated network, from the machine of the operator.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use quorate_node::site::{Duplex, Site};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::time::{Instant, sleep, timeout};

use super::events;
use super::sites::{Sites, address};
use crate::backend::{Answer, Backend as _, Network, Pending};
use crate::http::{GRACE, RESPONSE_BYTES_MAX, Request, STREAM_BEGINS, Silence};

/// The first port of each machine.
const PORT: u16 = 7400;

impl Network for Sites {
    fn addresses(&self, number: u8, old: &[SocketAddr]) -> io::Result<[SocketAddr; 2]> {
        let first = old.first().map_or(PORT, |old| old.port() + 2);
        Ok([first, first + 1].map(|port| (address(number), port).into()))
    }

    fn exchange(&self, request: &Request) -> Answer {
        let answer = self.world.block_on(exchange(request));
        events::note((&answer, self.now()), || {
            let line = request.text.lines().next().unwrap_or_default();
            let text = answer.as_deref().map(String::from_utf8_lossy);
            format!("    {:.3} {} {line}: {text:?}\n", self.now().as_secs_f64(), request.address)
        });
        answer
    }

    fn open(&self, request: &Request) -> Option<Pending<Vec<u8>>> {
        let begin = async {
            let (mut stream, mut status) = (connect(request).await.ok()?, [0; STREAM_BEGINS.len()]);
            stream.write_all(request.text.as_bytes()).await.ok()?;
            timeout(request.within, stream.read_exact(&mut status)).await.ok()?.ok()?;
            (status == *STREAM_BEGINS).then_some(stream)
        };
        let (stream, world) = (self.world.block_on(begin)?, self.world.clone());
        Some(Box::new(move || {
            let (mut stream, mut received) = (stream.take(RESPONSE_BYTES_MAX), Vec::new());
            // The error says that no more has arrived, or that the node has ended.
            let _ = world.block_on(async {
                timeout(Duration::from_millis(1), stream.read_to_end(&mut received)).await
            });
            events::note(&received, String::new);
            received
        }))
    }

    fn repeat(&self, requests: Vec<Request>, pause: Duration) -> Pending<Vec<(Answer, Duration)>> {
        let (end, mut ended) = oneshot::channel::<()>();
        let client = async move {
            let (begun, mut answers) = (Instant::now(), Vec::new());
            for request in requests.iter().take_while(|_| ended.try_recv() == Err(TryRecvError::Empty)) {
                answers.push((exchange(request).await, begun.elapsed()));
                sleep(pause).await;
            }
            answers
        };
        let (client, world) = (self.world.block_on(async { Some(tokio::spawn(client)) }), self.world.clone());
        Box::new(move || {
            drop(end);
            let answers = world.block_on(async { client?.await.ok() }).unwrap_or_default();
            events::note(&answers, String::new);
            answers
        })
    }
}

async fn connect(request: &Request) -> io::Result<Box<dyn Duplex>> {
    let connecting = Site::default().connector().connect(request.address.to_string());
    Ok(timeout(request.within, connecting).await??.stream)
}

async fn exchange(request: &Request) -> Answer {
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
