//! Receives snapshots: first into a partial file per sender, which an interrupted transfer resumes, then into the state
//! machine, for as long as that takes.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate::AsyncRuntime as _;
use quorate::impls::TokioRuntime;
use quorate::rt::nonpoison::Mutex;
use quorate::watch;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::Streaming;

use crate::codec;
use crate::error::TransportError;
use crate::inner::TransportInner;
use crate::network::write_message;
use crate::seed::DeltaBase;
use crate::shared_chunks::Own;
use crate::snapshot::{SnapshotFiles, SnapshotInstaller, SnapshotSink};
use crate::transport::Transport;
use crate::wire;

/// Minimum size of a snapshot that is compared with the state of this node, in bytes. A small one is sent sooner.
const COMPARED_BYTES_MIN: u64 = 1024 * 1024;

/// Maximum number of senders with a partial file.
const SENDERS_MAX: usize = 8;

/// Maximum wait for the transfer of an earlier sender to end. After that, its data is not used.
const TAKE_OVER_MAX: Duration = Duration::from_secs(1);

pub(crate) type Down = mpsc::Sender<Result<wire::SnapshotDown, tonic::Status>>;

/// A transfer that a member has begun. It sends no data until a [`SnapshotReceiver`] takes this. Dropping it ends the transfer.
pub struct IncomingSnapshot {
    from: String,
    header: wire::SnapshotHeader,
    up: Streaming<wire::SnapshotUp>,
    down: Down,
}

impl IncomingSnapshot {
    /// Waits for the header. Errors go to the sender.
    pub(crate) async fn read(
        inner: &TransportInner,
        from: String,
        mut up: Streaming<wire::SnapshotUp>,
        down: Down,
    ) -> Option<Self> {
        let error = match next_message(inner, &mut up).await {
            Ok(Some(wire::snapshot_up::Part::Header(header))) => {
                return Some(Self { from, header, up, down });
            }
            Ok(Some(_)) => malformed("a snapshot without a header"),
            // The sender has given up before its header was sent, for example because it has lost its leadership.
            Ok(None) => sender_left(),
            Err(error) => error,
        };
        count(inner, &error);
        let _ = down.try_send(last_message(Err(error)));
        None
    }

    /// The group that the sender has named.
    pub fn group(&self) -> u64 {
        self.header.group
    }

    /// Size of the data in bytes.
    pub fn length(&self) -> u64 {
        self.header.length
    }

    /// Ends the transfer with this response, without its data.
    pub fn respond(self, response: &impl Serialize) {
        let _ = self.down.try_send(last_message(write_message("a response", response)));
    }

    /// Ends the transfer with [`TransportError::UnknownGroup`].
    pub fn reject_unknown_group(self) {
        let _ = self.down.try_send(last_message(Err(TransportError::UnknownGroup { found: self.group() })));
    }
}

/// Receives the snapshots of one group, one per sender. Dropping it discards the data of interrupted transfers.
pub struct SnapshotReceiver<I: SnapshotInstaller, F: SnapshotFiles> {
    inner: Arc<TransportInner>,
    installer: Arc<I>,
    files: Arc<F>,
    /// With the latest vote of each sender.
    slots: Mutex<BTreeMap<String, (I::Vote, Arc<SenderSlot<F>>)>>,
}

/// The incoming snapshot of one sender. The newest transfer takes over: an older one, which may hang on a dead
/// connection, stops and leaves its partial file behind.
struct SenderSlot<F: SnapshotFiles> {
    turn: watch::Sender<u64>,
    stage: tokio::sync::Mutex<ReceiveStage<F>>,
}

enum ReceiveStage<F: SnapshotFiles> {
    Empty,
    Receiving(PartialSnapshot<F>),
    Installing(Key, Outcome),
}

type Outcome = watch::Receiver<Option<Result<wire::Message, TransportError>>>;

/// Identifies a transfer, so that it can be resumed: the sender's vote, and the snapshot's metadata and data.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Key {
    vote: Bytes,
    meta: Bytes,
    length: u64,
    checksum: u32,
}

struct PartialSnapshot<F: SnapshotFiles> {
    key: Key,
    sink: F::Sink,
    received: u64,
    checksum: u32,
    seed: DeltaBase<F::Source>,
}

impl<I: SnapshotInstaller<Data = F::Data>, F: SnapshotFiles> SnapshotReceiver<I, F> {
    /// Creates a receiver with the limits and counters of `transport`.
    pub fn new(transport: &Transport, installer: Arc<I>, files: Arc<F>) -> Self {
        Self { inner: Arc::clone(&transport.inner), installer, files, slots: Mutex::default() }
    }

    /// Receives and installs a snapshot, and sends the response or the error to its sender.
    ///
    /// A repetition of a complete transfer gets the response of the first, and is not installed again.
    pub async fn receive(&self, snapshot: IncomingSnapshot) {
        let IncomingSnapshot { from, header, up, down } = snapshot;
        let outcome = match self.begin(&from, header, up, &down).await {
            Ok(outcome) => self.wait_installed(outcome, &down).await,
            Err(error) => Err(error),
        };
        let _ = down.send(last_message(outcome.inspect_err(|error| count(&self.inner, error)))).await;
    }

    /// Takes over from an older transfer, receives all data, and starts the installation.
    async fn begin(
        &self,
        from: &str,
        header: wire::SnapshotHeader,
        mut up: Streaming<wire::SnapshotUp>,
        down: &Down,
    ) -> Result<Outcome, TransportError> {
        let (vote, meta) = read_header(&header)?;
        let (size, max) = (header.length, self.inner.options.snapshot_size_max);
        if size > max {
            let (size, max) =
                (usize::try_from(size).unwrap_or(usize::MAX), usize::try_from(max).unwrap_or(usize::MAX));
            return Err(TransportError::TooLarge { what: "a snapshot".into(), size, max });
        }
        let is_compared = header.compares && size >= COMPARED_BYTES_MIN;
        let key =
            Key { vote: header.vote, meta: header.meta, length: header.length, checksum: header.checksum };
        let slot = self.slot(from, &vote)?;
        let mut turn = slot.turn.subscribe();
        slot.turn.send_modify(|turn| *turn = turn.wrapping_add(1));
        let ours = *turn.borrow_and_update();
        let mut stage = slot.stage.lock().await;
        if *turn.borrow_and_update() != ours {
            return Err(TransportError::Superseded);
        }
        if let ReceiveStage::Installing(installing, outcome) = &*stage
            && *installing == key
            && !matches!(&*outcome.borrow(), Some(Err(_)))
        {
            return Ok(outcome.clone());
        }
        self.open(&mut stage, key, from, &vote).await?;
        let is_complete =
            matches!(&*stage, ReceiveStage::Receiving(partial) if partial.received == partial.key.length);
        if is_compared && !is_complete {
            tokio::select! {
                biased;
                _ = turn.changed() => return Err(TransportError::Superseded),
                compared = self.compare(&mut stage, down) => compared?,
            }
        }
        self.transfer(&mut stage, &mut up, down, &mut turn).await?;
        self.install(&mut stage, vote, meta).await
    }

    /// Continues the partial file of the same snapshot, or begins a new one. Earlier partial files become its seed.
    async fn open(
        &self,
        stage: &mut ReceiveStage<F>,
        key: Key,
        from: &str,
        vote: &I::Vote,
    ) -> Result<(), TransportError> {
        if let ReceiveStage::Receiving(partial) = &*stage
            && partial.key == key
        {
            if partial.received > 0 {
                self.inner.metrics.snapshots_resumed.increment();
            }
            return Ok(());
        }
        let mut former = self.take_from_predecessors(from, vote).await;
        former.extend(stage.take_partial());
        *stage = ReceiveStage::Empty;
        let (files, from, length) = (Arc::clone(&self.files), from.to_string(), key.length);
        let created = blocking(move || {
            let seed = seed_of(&*files, former);
            if let Ok(sink) = files.create(&from, length) {
                return Ok((sink, seed));
            }
            // The seed may take the space that is missing.
            drop(seed);
            Ok((files.create(&from, length)?, DeltaBase::default()))
        });
        let (sink, seed) = created.await?;
        *stage = ReceiveStage::Receiving(PartialSnapshot { key, sink, received: 0, checksum: 0, seed });
        Ok(())
    }

    /// Ends the transfers of other senders whose vote is not greater, and takes their partial files.
    async fn take_from_predecessors(&self, from: &str, vote: &I::Vote) -> Vec<PartialSnapshot<F>> {
        let earlier: Vec<_> = {
            let slots = self.slots.lock();
            let earlier =
                slots.iter().filter(|(sender, (theirs, _))| *sender != from && I::supersedes(vote, theirs));
            earlier.map(|(_, (_, slot))| Arc::clone(slot)).collect()
        };
        let mut partials = Vec::new();
        for slot in earlier {
            slot.turn.send_modify(|turn| *turn = turn.wrapping_add(1));
            if let Ok(mut stage) = timeout(TAKE_OVER_MAX, slot.stage.lock()).await {
                partials.extend(stage.take_partial());
            }
        }
        partials
    }

    /// Tells the sender which data this node has already.
    async fn compare(&self, stage: &mut ReceiveStage<F>, down: &Down) -> Result<(), TransportError> {
        let ReceiveStage::Receiving(partial) = stage else { return Ok(()) };
        let tell = async |chunks| {
            let part = Some(wire::snapshot_down::Part::Own(chunks));
            let notified = down.send(Ok(wire::SnapshotDown { part })).await;
            notified.map_err(|_| TransportError::Lost { message: "the sender left".into() })
        };
        let (interval, length) = (self.inner.options.installing_interval, partial.key.length);
        while timeout(interval, partial.seed.read(&self.files, length)).await.is_err() {
            // The sender must not give up in the meantime.
            tell(wire::OwnChunks::default()).await?;
        }
        for chunks in partial.seed.own.as_ref().map(Own::messages).unwrap_or_default() {
            tell(chunks).await?;
        }
        Ok(())
    }

    /// Receives the missing chunks. If the sender disconnects or starts again, the data received so far is kept.
    async fn transfer(
        &self,
        stage: &mut ReceiveStage<F>,
        up: &mut Streaming<wire::SnapshotUp>,
        down: &Down,
        turn: &mut watch::Receiver<u64>,
    ) -> Result<(), TransportError> {
        let (mut received, length) = match stage {
            ReceiveStage::Receiving(partial) => (partial.received, partial.key.length),
            _ => (0, 0),
        };
        acknowledge(down, received).await;
        while received < length {
            let part = tokio::select! {
                biased;
                _ = turn.changed() => return Err(TransportError::Superseded),
                () = down.closed() => None,
                part = next_message(&self.inner, up) => part?,
            };
            received = match part {
                Some(wire::snapshot_up::Part::Chunk(chunk)) => {
                    check_chunk(&chunk, received, length)?;
                    self.inner.metrics.snapshot_bytes_received.add(chunk.data.len() as u64);
                    self.store(stage, chunk.data).await?
                }
                Some(wire::snapshot_up::Part::Shared(shared)) => {
                    let data = self.read_shared(stage, shared).await?;
                    if shared.offset != received || data.len() as u64 > length.saturating_sub(received) {
                        return Err(malformed("shared data out of place"));
                    }
                    self.store(stage, data).await?
                }
                Some(wire::snapshot_up::Part::Header(_)) => return Err(malformed("a second header")),
                None => return Err(sender_left()),
            };
            acknowledge(down, received).await;
        }
        Ok(())
    }

    /// Reads data that the sender has found in the state of this node. If that fails, the data received so far is kept, and the
    /// next transfer sends the rest as a whole.
    async fn read_shared(
        &self,
        stage: &mut ReceiveStage<F>,
        shared: wire::SharedChunks,
    ) -> Result<Bytes, TransportError> {
        let ReceiveStage::Receiving(partial) = stage else {
            return Err(malformed("shared data without a snapshot"));
        };
        let Some(mut own) = partial.seed.own.take() else {
            return Err(malformed("shared data of a state that was not compared"));
        };
        let (data, own) = blocking(move || Ok((own.read(&shared)?, own))).await?;
        partial.seed.own = Some(own);
        Ok(data)
    }

    /// Writes the next data.
    async fn store(&self, stage: &mut ReceiveStage<F>, data: Bytes) -> Result<u64, TransportError> {
        let ReceiveStage::Receiving(mut partial) = std::mem::replace(stage, ReceiveStage::Empty) else {
            return Err(malformed("a piece without a snapshot"));
        };
        partial = blocking(move || {
            partial.sink.write(&data)?;
            partial.checksum = crc32c::crc32c_append(partial.checksum, &data);
            partial.received = partial.received.saturating_add(data.len() as u64);
            Ok(partial)
        })
        .await?;
        let received = partial.received;
        *stage = ReceiveStage::Receiving(partial);
        Ok(received)
    }

    /// Passes a complete snapshot to the installer, in its own task: a sender that disconnects does not stop it.
    async fn install(
        &self,
        stage: &mut ReceiveStage<F>,
        vote: I::Vote,
        meta: I::Meta,
    ) -> Result<Outcome, TransportError> {
        let ReceiveStage::Receiving(partial) = std::mem::replace(stage, ReceiveStage::Empty) else {
            return Err(malformed("an end without a snapshot"));
        };
        let PartialSnapshot { key, sink, checksum: found, seed, .. } = partial;
        if found != key.checksum {
            return Err(TransportError::CorruptSnapshot { offset: 0, expected: key.checksum, found });
        }
        let (sender, outcome) = watch::channel(None);
        *stage = ReceiveStage::Installing(key, outcome.clone());
        let installer = Arc::clone(&self.installer);
        TokioRuntime::spawn(async move {
            let install = async {
                // This takes long if the application moves the data to another place.
                let snapshot = blocking(move || {
                    drop(seed);
                    sink.finish()
                });
                let snapshot = snapshot.await?;
                write_message("a response", &installer.install(vote, meta, snapshot).await?)
            };
            sender.send_replace(Some(install.await));
        });
        Ok(outcome)
    }

    /// Waits for the installation, and tells the sender at intervals that it is still in progress.
    async fn wait_installed(
        &self,
        mut outcome: Outcome,
        down: &Down,
    ) -> Result<wire::Message, TransportError> {
        let vanished = || TransportError::Stopped { message: "the installation was aborted".into() };
        loop {
            let installed =
                async { outcome.wait_for(Option::is_some).await.ok().and_then(|answer| answer.clone()) };
            match timeout(self.inner.options.installing_interval, installed).await {
                Ok(answer) => return answer.unwrap_or_else(|| Err(vanished())),
                Err(_) => {
                    let part = wire::snapshot_down::Part::Installing(true);
                    if down.send(Ok(wire::SnapshotDown { part: Some(part) })).await.is_err() {
                        return Err(sender_left());
                    }
                }
            }
        }
    }

    fn slot(&self, from: &str, vote: &I::Vote) -> Result<Arc<SenderSlot<F>>, TransportError> {
        let mut slots = self.slots.lock();
        if let Some((latest, slot)) = slots.get_mut(from) {
            *latest = vote.clone();
            return Ok(Arc::clone(slot));
        }
        if slots.len() >= SENDERS_MAX {
            slots.retain(|_, (_, slot)| Arc::strong_count(slot) > 1);
        }
        if slots.len() >= SENDERS_MAX {
            return Err(TransportError::NotStored {
                message: "too many snapshots are being received".into(),
            });
        }
        let slot = Arc::new(SenderSlot {
            turn: watch::channel(0).0,
            stage: tokio::sync::Mutex::new(ReceiveStage::Empty),
        });
        slots.insert(from.to_string(), (vote.clone(), Arc::clone(&slot)));
        Ok(slot)
    }
}

async fn next_message(
    inner: &TransportInner,
    up: &mut Streaming<wire::SnapshotUp>,
) -> Result<Option<wire::snapshot_up::Part>, TransportError> {
    let stall = inner.options.snapshot_stall_timeout;
    match timeout(stall, up.message()).await {
        Ok(Ok(message)) => Ok(message.and_then(|message| message.part)),
        Ok(Err(status)) => Err(TransportError::from_status(&status)),
        Err(_) => Err(TransportError::TimedOut(stall)),
    }
}

fn last_message(outcome: Result<wire::Message, TransportError>) -> Result<wire::SnapshotDown, tonic::Status> {
    let response = outcome.map_err(|error| error.to_status())?;
    Ok(wire::SnapshotDown { part: Some(wire::snapshot_down::Part::Done(response)) })
}

fn count(inner: &TransportInner, error: &TransportError) {
    match error {
        TransportError::CorruptSnapshot { .. } => inner.metrics.snapshots_corrupt.increment(),
        TransportError::Malformed { .. } => inner.metrics.malformed.increment(),
        TransportError::TooLarge { .. } | TransportError::RefusedSize { .. } => {
            inner.metrics.oversize.increment()
        }
        _ => {}
    }
}

impl<F: SnapshotFiles> ReceiveStage<F> {
    fn take_partial(&mut self) -> Option<PartialSnapshot<F>> {
        match std::mem::replace(self, Self::Empty) {
            Self::Receiving(partial) => Some(partial),
            other => {
                *self = other;
                None
            }
        }
    }
}

/// What the next transfer can use of unfinished ones. Blocks.
fn seed_of<F: SnapshotFiles>(files: &F, mut former: Vec<PartialSnapshot<F>>) -> DeltaBase<F::Source> {
    // What was read for one snapshot also serves for another.
    let farthest = former.iter_mut().max_by_key(|partial| partial.received);
    let mut seed = farthest.map(|partial| std::mem::take(&mut partial.seed)).unwrap_or_default();
    for PartialSnapshot { sink, .. } in former.into_iter().filter(|partial| partial.received > 0) {
        match files.salvage(sink) {
            Ok(unfinished) => unfinished.into_iter().for_each(|unfinished| seed.add(unfinished)),
            Err(error) => tracing::debug!(%error, "cannot use the data of an unfinished transfer"),
        }
    }
    seed
}

/// Decodes the sender's vote and the snapshot's metadata.
pub(crate) fn read_header<V: DeserializeOwned, M: DeserializeOwned>(
    header: &wire::SnapshotHeader,
) -> Result<(V, M), TransportError> {
    codec::check_encoding(header.encoding)?;
    let vote = codec::decode("a vote", &header.vote)?;
    let meta = codec::decode("the meta data of a snapshot", &header.meta)?;
    Ok((vote, meta))
}

/// Checks that a chunk comes directly after `received` of `length` bytes, and that it is intact.
pub(crate) fn check_chunk(
    chunk: &wire::SnapshotChunk,
    received: u64,
    length: u64,
) -> Result<(), TransportError> {
    let size = u64::try_from(chunk.data.len()).unwrap_or(u64::MAX);
    if chunk.offset != received || size == 0 || size > length.saturating_sub(received) {
        let what = format!("a piece of {size} bytes at {} instead of {received} of {length}", chunk.offset);
        return Err(TransportError::Malformed { what });
    }
    let found = crc32c::crc32c(&chunk.data);
    if found != chunk.checksum {
        return Err(TransportError::CorruptSnapshot {
            offset: chunk.offset,
            expected: chunk.checksum,
            found,
        });
    }
    Ok(())
}

/// Tells the sender how much has arrived. A lost sender is noticed elsewhere.
async fn acknowledge(down: &Down, received: u64) {
    let part = Some(wire::snapshot_down::Part::Received(received));
    let _ = down.send(Ok(wire::SnapshotDown { part })).await;
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, TransportError> {
    let failed = |error: io::Error| TransportError::NotStored { message: error.to_string() };
    TokioRuntime::spawn_blocking(work).await.and_then(|result| result).map_err(failed)
}

fn sender_left() -> TransportError {
    TransportError::Lost { message: "the sender left".into() }
}

fn malformed(what: &str) -> TransportError {
    TransportError::Malformed { what: what.into() }
}
