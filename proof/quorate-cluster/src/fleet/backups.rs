//! Backups under load. Each one that is complete is restored into a cluster of its own, and compared with the model.

use std::collections::BTreeMap;
use std::error::Error;
use std::io::Write as _;
use std::time::Duration;

use futures_util::StreamExt as _;
use quorate_node::Node;
use quorate_node::fleet::{GroupId, Limits, Placement};
use quorate_node::recovery::BackupFile;
use tokio::time::sleep;

use crate::fleet::any_fleet::AnyFleet;
use crate::fleet::checks::answer;
use crate::fleet::clients::{Call, Read};
use crate::fleet::ledger::Load;
use crate::fleet::model::{Before, Change, View};
use crate::fleet::on_disk::{EngineCall, calls, is_on_disk};
use crate::fleet::play::Play;
use crate::fleet::program::{DATA, Machine, listen_addr};
use crate::fleet::record::{self, count};
use crate::promise::{Promise, Verdict, Violation, ensure};
use crate::simulation::events::note;

/// The groups of `split`. The newer one has the smaller id, so the order of ids is not that of their age.
const OLD: GroupId = 99;
const NEW: GroupId = 0;
/// The machine on which backups are stored and restored.
pub(crate) const ARCHIVE: Machine = 200;
const FILE: &str = "/backup";
/// Time for which the receiver of a backup stalls. A split takes less.
const STALL: Duration = Duration::from_millis(600);

/// A backup that was received. Its bytes may end with an error.
pub(crate) struct Taken {
    bytes: Vec<u8>,
    /// Each group when the backup began, and whether it has existed from then until the end.
    groups: Vec<(Before, bool)>,
}

/// A backup that has begun.
pub(crate) type Backup = Call<Result<Taken, String>>;

/// The state of each restored group, and whether it has the token.
type States = BTreeMap<GroupId, (View, bool)>;

impl Play<'_> {
    /// Begins a backup, whose receiver stalls after this number of pieces.
    pub(crate) fn backup(&self, at: Machine, pieces: u64) -> Backup {
        self.cluster.clients.call(at, move |fleet| async move {
            let known = record::model(|model| Vec::from_iter(model.groups.keys().copied()));
            let befores =
                Vec::from_iter(known.into_iter().map(|group| record::model(|model| model.begin(group))));
            let mut stream = fleet.backup().await.map_err(|error| error.to_string())?.enumerate();
            let mut bytes = Vec::new();
            while let Some((number, piece)) = stream.next().await {
                bytes.extend_from_slice(&piece);
                if number as u64 + 1 == pieces {
                    sleep(STALL).await;
                }
            }
            let has_lasted =
                |before: &Before| record::model(|model| model.group(before.group).is_there_since(before));
            let groups = befores.into_iter().map(|before| (has_lasted(&before), before));
            Ok(Taken { bytes, groups: groups.map(|(has_lasted, before)| (before, has_lasted)).collect() })
        })
    }

    /// Hands a token to a newer group while a backup stalls, by the steps of a split. The backup must have it in one of the two.
    pub(crate) async fn split(&mut self, placement: Placement, pieces: u64, creates_early: bool) -> Verdict {
        let (was_calm, at, clients) = (self.is_undisturbed(), self.operator(), self.cluster.clients.clone());
        let create =
            async |group| answer(clients.change(at, group, Change::Create(placement.clone()))).await.is_ok();
        let set =
            async |group, token| answer(clients.write(at, group, Load::Token(token), false)).await.is_ok();
        if create(OLD).await && set(OLD, true).await && (!creates_early || create(NEW).await) {
            let backup = self.backup(at, pieces);
            sleep(STALL / 6).await;
            let is_split =
                (creates_early || create(NEW).await) && set(NEW, true).await && set(OLD, false).await;
            if let Some(states) = self.restore(backup, was_calm).await? {
                count("backups during a split", is_split.into());
                ensure(states.values().any(|(_, has_token)| *has_token), Promise::Restores, || {
                    format!("the data of a split is neither in group {OLD} nor in group {NEW}")
                })?;
            }
        }
        for group in [OLD, NEW] {
            drop(answer(clients.change(at, group, Change::Remove)).await);
        }
        Ok(())
    }

    /// Restores a backup, and compares it with the model. `None` if it is not complete, which needs a fault or a change.
    pub(crate) async fn restore(&self, backup: Backup, was_calm: bool) -> Result<Option<States>, Violation> {
        let stored =
            answer(backup).await.and_then(|Taken { bytes, groups }| self.archive(&bytes).map(|()| groups));
        let groups = match stored {
            Ok(groups) => groups,
            Err(why) => {
                note(format_args!("no backup: {why}"));
                count("backups that failed", 1);
                return ensure(!was_calm, Promise::Restores, || format!("a backup fails: {why}"))
                    .map(|()| None);
            }
        };
        let broken = |why| Violation(Promise::Restores, format!("a complete backup: {why}"));
        let states = self.restore_archived().await?.map_err(broken)?;
        for (before, has_lasted) in groups {
            match states.get(&before.group) {
                Some((view, _)) => {
                    record::model(|model| model.read(&before, *view)).map_err(|it| broken(it.1))?
                }
                None if has_lasted => return Err(broken(format!("it lacks group {}", before.group))),
                None => {}
            }
        }
        count("backups restored", 1);
        Ok(Some(states))
    }

    /// Stores the bytes of a backup on the machine [`ARCHIVE`].
    pub(crate) fn archive(&self, bytes: &[u8]) -> Result<(), String> {
        self.cluster.machine(ARCHIVE).with(|| store(bytes)).map_err(|error| error.to_string())
    }

    /// Restores the stored backup there, and returns its states, or why that fails. Leaves the machine empty.
    pub(crate) async fn restore_archived(&self) -> Result<Result<States, String>, Violation> {
        let process = self.cluster.machine(ARCHIVE).start();
        let states = process.run(async { read_restored().await.map_err(|error| error.to_string()) }).await;
        process.kill();
        self.cluster.erase(ARCHIVE)?;
        self.cluster.offline(ARCHIVE, || quorate_host::fs::remove_file(FILE))?;
        Ok(states.unwrap_or_else(|| Err("its node has died".to_owned())))
    }
}

/// Writes the file, which verifies it.
fn store(bytes: &[u8]) -> Result<(), Box<dyn Error>> {
    let mut file = BackupFile::create(FILE)?;
    file.write_all(bytes)?;
    file.finish()?;
    Ok(())
}

/// Restores the file into a new cluster of one node, and reads all its groups.
async fn read_restored() -> Result<States, Box<dyn Error + Send + Sync>> {
    let builder = Node::builder(1, DATA, listen_addr(ARCHIVE)).insecure_peers().bootstrap();
    let (fleet, mut states) = (AnyFleet::start(builder, Limits::default()).await?, States::new());
    let before = calls(ARCHIVE, EngineCall::Restored);
    fleet.restore(FILE).await?;
    for group in fleet.groups() {
        states
            .insert(group, fleet.read(group, Read::Quorum, |ledger| (ledger.view, ledger.has_token)).await?);
    }
    fleet.abort().await;
    let used = states.values().filter(|(view, _)| view.length > 0).count() as u64;
    if is_on_disk(ARCHIVE) && calls(ARCHIVE, EngineCall::Restored) - before < used {
        return Err("a state on disk is not told that it was restored".into());
    }
    Ok(states)
}
