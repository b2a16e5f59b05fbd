//! A replicated job queue with workers, retries, schedules and a page. `docs/tutorials/application.md` explains it.
#![allow(missing_docs)]

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_node::{Feed, StateMachine, Time};
use quorate_service::extension::cli::output;
use quorate_service::{Client, Failure};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

/// Time after which a worker counts as dead, and its attempt as failed.
pub const LEASE: Duration = Duration::from_secs(30);
const ATTEMPTS_MAX: u32 = 5;
const JOBS_MAX: usize = 10_000;
const TEXT_BYTES_MAX: usize = 200;

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Queue {
    now: Time,
    /// By the log index at which they were added.
    pub jobs: BTreeMap<u64, Job>,
    pub ready: BTreeSet<u64>,
    /// The jobs that wait or run, by the time at which that ends.
    timers: BTreeSet<(Time, u64)>,
    pub done: u64,
    /// Each change of a job: its id, and its new stage.
    pub events: Feed<(u64, Stage)>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Job {
    pub text: String,
    /// For a job that repeats: the seconds from the end of one run to the next.
    every: Option<u64>,
    failures: u32,
    pub stage: Stage,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub enum Stage {
    Waiting { until: Time },
    Ready,
    Running { until: Time, ticket: u64 },
    Failed,
    Gone,
}

#[derive(Debug, Serialize, Deserialize)]
pub enum Command {
    Add { text: String, after: u64, every: Option<u64> },
    Cancel { id: u64 },
    Take,
    Finish { id: u64, ticket: u64, is_done: bool },
}

#[derive(Debug, Serialize, Deserialize)]
pub enum Response {
    Added { id: u64 },
    Taken { id: u64, ticket: u64, text: String },
    Ok,
    Refused(String),
}

impl StateMachine for Queue {
    type Command = Command;
    type Response = Response;

    fn apply(&mut self, index: u64, command: Command) -> Response {
        match command {
            Command::Add { text, .. } if text.len() > TEXT_BYTES_MAX || self.jobs.len() >= JOBS_MAX => {
                return Response::Refused(format!("at most {JOBS_MAX} jobs of {TEXT_BYTES_MAX} bytes"));
            }
            Command::Add { text, after, every } => {
                self.jobs.insert(index, Job { text, every, failures: 0, stage: Stage::Ready });
                self.enter(index, index, self.wait(after));
                return Response::Added { id: index };
            }
            Command::Cancel { id } if self.jobs.contains_key(&id) => self.enter(index, id, Stage::Gone),
            Command::Take => {
                if let Some((&id, job)) = self.ready.first().and_then(|id| self.jobs.get_key_value(id)) {
                    let text = job.text.clone();
                    self.enter(index, id, Stage::Running { until: self.now + LEASE, ticket: index });
                    return Response::Taken { id, ticket: index, text };
                }
            }
            Command::Finish { id, ticket, is_done } if self.ticket(id) == Some(ticket) => {
                self.finish(index, id, is_done);
            }
            _ => return Response::Refused("there is no such job, or no longer".to_owned()),
        }
        Response::Ok
    }

    fn clock(&mut self) -> Option<&mut Time> {
        Some(&mut self.now)
    }

    fn next_wake(&self) -> Option<Time> {
        self.timers.first().map(|(until, _)| *until)
    }

    fn wake(&mut self, index: u64) {
        while let Some(&(_, id)) = self.timers.first().filter(|(until, _)| *until <= self.now) {
            match self.ticket(id) {
                Some(_) => self.finish(index, id, false),
                None => self.enter(index, id, Stage::Ready),
            }
        }
    }
}

impl Queue {
    /// Names the present attempt of a job, so that a worker that was too slow cannot end the next one.
    fn ticket(&self, id: u64) -> Option<u64> {
        if let Stage::Running { ticket, .. } = self.jobs.get(&id)?.stage { Some(ticket) } else { None }
    }

    fn wait(&self, seconds: u64) -> Stage {
        Stage::Waiting { until: self.now + Duration::from_secs(seconds) }
    }

    fn finish(&mut self, index: u64, id: u64, is_done: bool) {
        let Some(job) = self.jobs.get_mut(&id) else { return };
        job.failures = if is_done { 0 } else { job.failures + 1 };
        self.done += u64::from(is_done);
        let next = match (job.failures, job.every) {
            (0, None) => Stage::Gone,
            (0, Some(every)) => self.wait(every),
            (ATTEMPTS_MAX.., _) => Stage::Failed,
            (failures, _) => self.wait(1 << failures),
        };
        self.enter(index, id, next);
    }

    fn enter(&mut self, index: u64, id: u64, stage: Stage) {
        let Some(job) = self.jobs.get_mut(&id) else { return };
        match std::mem::replace(&mut job.stage, stage) {
            Stage::Waiting { until } | Stage::Running { until, .. } => self.timers.remove(&(until, id)),
            _ => self.ready.remove(&id),
        };
        match stage {
            Stage::Waiting { until } | Stage::Running { until, .. } => _ = self.timers.insert((until, id)),
            Stage::Ready => _ = self.ready.insert(id),
            Stage::Gone => _ = self.jobs.remove(&id),
            Stage::Failed => {}
        }
        self.events.push(index, (id, stage));
    }
}

/// The work itself. It may run twice for a job: its worker can die before the cluster has the result.
pub async fn perform(text: &str) -> bool {
    sleep(Duration::from_secs(2)).await;
    !text.contains("fail")
}

pub const PAGE: &str = r#"<!doctype html><html lang="en"><meta charset="utf-8"><title>Jobs</title>
<style>:root { color-scheme: light dark; font-family: system-ui } td, th { padding: .2em 1em .2em 0; text-align: left }</style>
<h1>Jobs</h1><form><input id="text" aria-label="Job" required> <button>Add</button>
<input id="token" type="password" aria-label="Access token" placeholder="access token, if any"></form>
<p id="note"></p><table><thead><tr><th>id<th>job<th>failures<th>stage</thead><tbody id="rows"></tbody></table>
<script type="module">
const call = async (path, body) => {
  const headers = { "content-type": "application/json", ...(token.value && { authorization: `Bearer ${token.value}` }) };
  const response = await fetch(path, { method: "POST", headers, body: JSON.stringify(body) });
  if (!response.ok) throw await response.text();
  return response.json();
};
document.forms[0].onsubmit = (event) => {
  event.preventDefault();
  call("/v1/command", { Add: { text: text.value, after: 0 } }).then((added) => added.Refused && alert(added.Refused), alert);
};
for (;; await new Promise((again) => setTimeout(again, 1000))) await call("/v1/query", null).then(([done, jobs]) => {
  note.textContent = `${done} done`;
  rows.replaceChildren();
  for (const [id, { text, failures, stage }] of Object.entries(jobs)) {
    const row = rows.insertRow();
    for (const cell of [id, text, failures, stage.length ? stage : Object.keys(stage)]) row.insertCell().textContent = cell;
  }
}, (error) => note.textContent = error);
</script>"#;

/// A replicated job queue
#[derive(clap::Subcommand)]
pub enum Subcommand {
    /// Add a job
    Add {
        text: String,
        /// Seconds until its first run
        #[arg(long, default_value_t = 0)]
        after: u64,
        /// Seconds between its runs
        #[arg(long)]
        every: Option<u64>,
    },
    /// Remove a job
    Cancel { id: u64 },
}

pub async fn run(subcommand: Subcommand, client: Client<Queue>) -> Result<(), Failure> {
    let command = match subcommand {
        Subcommand::Add { text, after, every } => Command::Add { text, after, every },
        Subcommand::Cancel { id } => Command::Cancel { id },
    };
    match client.propose(&command).await? {
        Response::Refused(cause) => Err(Failure::other(cause)),
        response => output::line(&format!("{response:?}")),
    }
}
