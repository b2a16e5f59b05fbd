//! What all parts of a run share: the running members, the state of the network, and the records for the checks.

use std::collections::BTreeMap;
use std::fmt::Arguments;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use quorate_check::linearizability::Operation;
use quorate_check::rng::SeededRng;
use tokio::time::Instant;

use crate::disk::Disk;
use crate::hooks::Hooks;
use crate::member::{Member, Process};
use crate::settings::{Format, Settings};
use crate::wire::Weather;

pub(crate) struct World {
    pub(crate) settings: Settings,
    began: Instant,
    traced: bool,
    shared: Mutex<Shared>,
}

pub(crate) struct Shared {
    pub(crate) rng: SeededRng,
    pub(crate) running: BTreeMap<u64, Running>,
    pub(crate) weather: Weather,
    pub(crate) hooks: Hooks,
    /// By index, the first entry that any member applied, and the digest of the state after it.
    pub(crate) applied: BTreeMap<u64, (Vec<u8>, u64)>,
    pub(crate) history: Vec<Operation<u64, u64>>,
    /// When writes were acknowledged.
    pub(crate) writes_ms: Vec<u64>,
    pub(crate) counts: BTreeMap<String, u64>,
    pub(crate) problems: Vec<String>,
    /// Orders the events of clients within a millisecond.
    moment: u64,
}

#[derive(Clone)]
pub(crate) struct Running {
    pub(crate) process: Arc<Process>,
    pub(crate) member: Arc<dyn Member>,
    pub(crate) disk: Disk,
}

impl World {
    pub(crate) fn new(mut settings: Settings) -> Arc<Self> {
        if std::env::var_os("JSON").is_some() {
            settings.format = Format::Json;
        }
        let shared = Shared {
            rng: SeededRng::of(settings.seed, 0, 1),
            running: BTreeMap::new(),
            weather: Weather::default(),
            hooks: Hooks::default(),
            applied: BTreeMap::new(),
            history: Vec::new(),
            writes_ms: Vec::new(),
            counts: BTreeMap::new(),
            problems: Vec::new(),
            moment: 0,
        };
        let traced = std::env::var_os("TRACE").is_some();
        Arc::new(Self { settings, began: Instant::now(), traced, shared: Mutex::new(shared) })
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Shared> {
        self.shared.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn below(&self, end: u64) -> u64 {
        self.lock().rng.below(end)
    }

    pub(crate) fn percent(&self, chance: u64) -> bool {
        self.below(100) < chance
    }

    pub(crate) fn pick<T>(&self, from: impl IntoIterator<Item = T>) -> Option<T> {
        let all: Vec<T> = from.into_iter().collect();
        let place = self.below(all.len() as u64);
        all.into_iter().nth(place as usize)
    }

    /// Lets a random time between the two bounds pass.
    pub(crate) async fn pause(&self, min_ms: u64, max_ms: u64) {
        if max_ms > 0 {
            tokio::time::sleep(Duration::from_millis(min_ms + self.below(max_ms - min_ms + 1))).await;
        }
    }

    pub(crate) fn now_ms(&self) -> u64 {
        self.began.elapsed().as_millis() as u64
    }

    /// A number greater than all that were returned before.
    pub(crate) fn moment(&self) -> u64 {
        let mut shared = self.lock();
        shared.moment += 1;
        shared.moment
    }

    pub(crate) fn running(&self, id: u64) -> Option<Running> {
        self.lock().running.get(&id).cloned()
    }

    pub(crate) fn all_running(&self) -> Vec<Running> {
        self.lock().running.values().cloned().collect()
    }

    /// The members that believe to lead, the one with the highest term last.
    pub(crate) fn leaders(&self) -> Vec<Running> {
        let mut leaders = self.all_running();
        leaders.retain(|running| running.member.view().leads);
        leaders.sort_by_key(|running| running.member.view().term);
        leaders
    }

    pub(crate) fn count(&self, event: impl Into<String>) {
        *self.lock().counts.entry(event.into()).or_default() += 1;
    }

    /// Fails the run.
    pub(crate) fn problem(&self, text: String) {
        self.trace(format_args!("PROBLEM {text}"));
        self.lock().problems.push(text);
    }

    pub(crate) fn trace(&self, event: Arguments<'_>) {
        if self.traced {
            println!("{:6} {event}", self.now_ms());
        }
    }
}

pub(crate) fn digest(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}
