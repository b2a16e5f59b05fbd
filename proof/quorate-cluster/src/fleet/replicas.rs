//! How the acts of [`divergence`](crate::divergence) reach the nodes of a fleet.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use futures_util::StreamExt as _;
use quorate_host::fs;
use quorate_node::AlarmKind;
use quorate_node::divergence::{Refilled, Verification};
use quorate_node::fleet::{self, GroupError};
use quorate_node::recovery::BackupError;

use crate::acts::Verb;
use crate::divergence::Replicas;
use crate::divergence::application::{Mark, STAIN};
use crate::fleet::checks::{answer, settled_groups};
use crate::fleet::clients::Read;
use crate::fleet::ledger::{Ledger, Load};
use crate::fleet::on_disk::engines;
use crate::fleet::play::Play;
use crate::fleet::program::{DATA, id_of};
use crate::fleet::record;
use crate::promise::Trouble;
use crate::simulation::below;

impl Replicas for Play<'_> {
    async fn recover_all(&mut self) -> Result<(), Trouble> {
        self.fault(Verb::Heal, 0, 0);
        Ok(())
    }

    async fn fit_group(&mut self) -> Result<Option<(u64, Vec<u64>)>, Trouble> {
        self.calm().await?;
        let largest = settled_groups().into_iter().rev().max_by_key(|(_, placed)| placed.voters.len().min(3));
        Ok(largest.map(|(group, placed)| (group, Vec::from_iter(placed.voters))))
    }

    fn running(&self) -> Vec<u64> {
        self.cluster.ids()
    }

    fn count(&mut self, event: &str) {
        record::count(event, 1);
    }

    async fn pass(&mut self, time: Duration) {
        tokio::time::sleep(time).await;
    }

    async fn end(&mut self, machine: u64, is_orderly: bool) -> Result<(), Trouble> {
        self.launch(machine).await?;
        self.fault(if is_orderly { Verb::Stop } else { Verb::Kill }, machine, 0);
        Ok(self.until_ended(machine).await?)
    }

    async fn launch(&mut self, machine: u64) -> Result<(), Trouble> {
        self.fault(Verb::Heal, 0, 0);
        Ok(self.until_member(machine).await?)
    }

    async fn refusal(&mut self, machine: u64) -> Result<String, Trouble> {
        Ok(self.cluster.refusal(machine).await.unwrap_or_default())
    }

    fn replay(&mut self, machine: u64) -> Result<String, Trouble> {
        let replays = self.cluster.offline(machine, || fleet::replay(DATA, Ledger::new));
        Ok(replays.map_or_else(|error| error.1, |replays| serde_json::json!(replays).to_string()))
    }

    fn files(&mut self, machine: u64) -> Result<BTreeMap<PathBuf, Vec<u8>>, Trouble> {
        let read = |file: PathBuf| Some((file.clone(), fs::read(file).ok()?));
        Ok(self.cluster.machine(machine).with(|| below(DATA.as_ref()).into_iter().filter_map(read).collect()))
    }

    async fn alarm(&mut self, machine: u64) -> Result<String, Trouble> {
        let alarms = self
            .cluster
            .clients
            .call(machine, |fleet| async move { Ok::<_, String>(fleet.node().status().alarms) });
        let alarms = answer(alarms).await.into_iter().flatten();
        Ok(alarms.filter(|alarm| alarm.kind == AlarmKind::Diverged).map(|alarm| alarm.text).collect())
    }

    async fn leads(&mut self, machine: u64, group: u64) -> Result<bool, Trouble> {
        Ok(self.group_status(machine, group).await.is_ok_and(|status| status.leader == Some(id_of(machine))))
    }

    async fn reads_stain(&mut self, machine: u64, group: u64) -> Option<bool> {
        let read = self.cluster.clients.call(machine, move |fleet| async move {
            fleet.read(group, Read::Quorum, |ledger| ledger.spot.0 == STAIN).await
        });
        answer(read).await.ok()
    }

    async fn force_backup(&mut self, machine: u64) -> Option<String> {
        let backup = self.cluster.clients.call(machine, |fleet| async move {
            let pieces: Vec<_> = fleet.force_backup().await?.collect().await;
            Ok::<_, BackupError>(String::from_utf8_lossy(&pieces.concat()).into_owned())
        });
        answer(backup).await.ok()
    }

    async fn snapshots_installed(&mut self, machine: u64) -> Option<u64> {
        Some(self.status(machine).await.ok()?.counters.snapshots_installed)
    }

    async fn propose(&mut self, machine: u64, group: u64, mark: Mark) -> Result<bool, String> {
        match self.cluster.clients.write(machine, group, Load::Marked(mark), false).await {
            Ok(Ok(_)) => Ok(true),
            Ok(Err(GroupError::TooNew { .. })) => Ok(false),
            failed => Err(format!("{failed:?}")),
        }
    }

    async fn compare(&mut self, machine: u64, group: u64) -> Result<Verification, String> {
        answer(self.cluster.clients.call(machine, move |fleet| async move { fleet.verify(group).await }))
            .await
    }

    async fn refill(&mut self, machine: u64, group: u64) -> Result<Refilled, String> {
        engines(|all| all.damaged.insert(machine));
        let (at, id) = (self.operator(), id_of(machine));
        answer(self.cluster.clients.call(at, move |fleet| async move { fleet.refill(group, id).await })).await
    }
}
