//! How the acts of [`divergence`](crate::divergence) reach the nodes of a service.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use futures_util::FutureExt as _;
use quorate_node::divergence::{Refilled, Verification};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::divergence::Replicas;
use crate::divergence::application::{Mark, STAIN};
use crate::promise::Trouble;
use crate::server::observe::members_of;
use crate::server::store::JSON;
use crate::server::world::World;

/// Time for a node to compare or refill a state.
const CALL_MAX: Duration = Duration::from_secs(10);

/// Runs such an act. It never waits, because each call of a [`World`] blocks.
pub(crate) fn at_once<T>(act: impl Future<Output = Result<T, Trouble>>) -> Result<T, Trouble> {
    act.now_or_never().unwrap_or_else(|| Err(Trouble::Cannot("an act waits".to_owned())))
}

impl World {
    fn call<T: DeserializeOwned>(&mut self, machine: u64, path: &str, body: Value) -> Result<T, String> {
        match self.send(machine as u8, ("POST", path, &body.to_string()), JSON, CALL_MAX) {
            Ok(answer) if answer.status == 200 => serde_json::from_str(&answer.text).map_err(|_| answer.text),
            failed => Err(format!("{:?}", failed.map(|answer| answer.text))),
        }
    }
}

impl Replicas for World {
    async fn recover_all(&mut self) -> Result<(), Trouble> {
        self.heal()
    }

    async fn fit_group(&mut self) -> Result<Option<(u64, Vec<u64>)>, Trouble> {
        self.heal()?;
        self.check()?;
        let (reports, mut all) = (self.observe()?, self.running());
        let members = reports.iter().map(|report| members_of(&report.body).len()).max();
        let is_fit =
            self.model.clusters() == 1 && members == Some(all.len()) && self.serving().len() == all.len();
        all.retain(|machine| !self.disk(*machine as u8).is_log_only);
        Ok((is_fit && !self.is_at_once()).then_some((0, all)))
    }

    fn running(&self) -> Vec<u64> {
        self.awake().into_iter().map(u64::from).collect()
    }

    fn count(&mut self, event: &str) {
        self.tally.add(event, 1);
    }

    async fn pass(&mut self, time: Duration) {
        self.backend.sleep(time);
    }

    async fn end(&mut self, machine: u64, is_orderly: bool) -> Result<(), Trouble> {
        if is_orderly {
            self.stop(machine as u8)?;
        }
        self.kill(machine as u8);
        self.fix_disk(machine as u8)
    }

    async fn launch(&mut self, machine: u64) -> Result<(), Trouble> {
        self.start_as_usual(machine as u8)
    }

    async fn refusal(&mut self, machine: u64) -> Result<String, Trouble> {
        let (flags, machine) = (self.flags(machine as u8)?, self.machine(machine as u8));
        machine.start(&flags)?;
        machine.await_end();
        Ok(machine.ended().map(|_| machine.last_words()).unwrap_or_default())
    }

    fn replay(&mut self, machine: u64) -> Result<String, Trouble> {
        let data = self.machine(machine as u8).data().display().to_string();
        self.offline(machine as u8, &["replay", "--data", &data]).map(|done| done.output + &done.error)
    }

    fn files(&mut self, machine: u64) -> Result<BTreeMap<PathBuf, Vec<u8>>, Trouble> {
        let data = self.machine(machine as u8).data();
        self.backend
            .files(&data)
            .into_iter()
            .map(|(file, _)| Ok((file.clone(), self.backend.read(&file)?)))
            .collect()
    }

    async fn alarm(&mut self, machine: u64) -> Result<String, Trouble> {
        let mut alarms = self.report(machine as u8)?.into_iter().flat_map(|report| report.alarms);
        Ok(alarms.find(|(kind, _)| kind == "diverged").unwrap_or_default().1)
    }

    async fn leads(&mut self, machine: u64, _: u64) -> Result<bool, Trouble> {
        Ok(self.report(machine as u8)?.is_some_and(|report| report.leads()))
    }

    async fn reads_stain(&mut self, machine: u64, _: u64) -> Option<bool> {
        Some(self.call::<Value>(machine, "/v1/query", json!("mark")).ok()?.get("spot")? == STAIN)
    }

    async fn force_backup(&mut self, machine: u64) -> Option<String> {
        let answer = self.send(machine as u8, ("GET", "/v1/admin/forced-backup", ""), "", CALL_MAX).ok()?;
        (answer.status == 200).then_some(answer.text)
    }

    async fn snapshots_installed(&mut self, machine: u64) -> Option<u64> {
        Some(self.machine(machine as u8).snapshots_installed())
    }

    async fn propose(&mut self, machine: u64, _: u64, mark: Mark) -> Result<bool, String> {
        match self.call::<Value>(machine, "/v1/command", json!({"key": "mark", "mark": mark})) {
            Err(error) if error.contains("too_new") => Ok(false),
            result => result.map(|_| true),
        }
    }

    async fn compare(&mut self, machine: u64, _: u64) -> Result<Verification, String> {
        self.call(machine, "/v1/admin/verify", json!({}))
    }

    async fn refill(&mut self, machine: u64, _: u64) -> Result<Refilled, String> {
        let id = self.machine(machine as u8).id;
        self.call(machine, "/v1/admin/refill", json!({"id": id}))
    }
}
