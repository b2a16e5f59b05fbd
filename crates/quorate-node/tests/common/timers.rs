//! A state with a clock, timers and a feed, in memory and on disk.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

use quorate_node::testing::Program;
use quorate_node::{Batch, Disk, DiskStateMachine, Failed, Feed, Snapshot as _, StateMachine, Time};
use serde::{Deserialize, Serialize};

/// Each command sets a timer to so many seconds. Each wake rings one of them.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Timers {
    pub now: Time,
    pub due: BTreeSet<(Time, u64)>,
    /// The index of the command, and by how much its timer was late.
    pub rung: Vec<(u64, Duration)>,
    /// The index of the command, when it sets a timer and when that rings.
    pub events: Feed<u64>,
}

impl Timers {
    fn set(&mut self, index: u64, seconds: u64) -> (u64, Time) {
        self.due.insert((self.now + Duration::from_secs(seconds), index));
        (index, self.now)
    }

    fn ring(&mut self) -> Option<u64> {
        let (due, id) = *self.due.first().filter(|(due, _)| *due <= self.now)?;
        self.due.pop_first();
        self.rung.push((id, self.now.saturating_duration_since(due)));
        Some(id)
    }
}

impl StateMachine for Timers {
    type Command = u64;
    type Response = (u64, Time);

    fn apply(&mut self, index: u64, seconds: u64) -> (u64, Time) {
        self.events.push(index, index);
        self.set(index, seconds)
    }

    fn clock(&mut self) -> Option<&mut Time> {
        Some(&mut self.now)
    }

    fn next_wake(&self) -> Option<Time> {
        self.due.first().map(|(due, _)| *due)
    }

    fn wake(&mut self, index: u64) {
        self.ring().into_iter().for_each(|id| self.events.push(index, id));
    }
}

/// The same in a real file, which each transaction replaces. A timer of [`FAILING`] seconds fails its transaction.
pub struct FiledTimers {
    file: PathBuf,
    stored: Mutex<(Timers, BTreeMap<Vec<u8>, Vec<u8>>)>,
    is_forgetful: bool,
    events: Feed<u64>,
}

pub const FAILING: u64 = 13;

impl FiledTimers {
    pub fn open(folder: &Path) -> Result<Self, Failed> {
        let file = folder.join("timers");
        let stored =
            std::fs::read(&file).map_or(Ok(Default::default()), |bytes| postcard::from_bytes(&bytes))?;
        Ok(Self { file, stored: Mutex::new(stored), events: Feed::default(), is_forgetful: false })
    }

    /// A faulty migration.
    pub fn without_timers(self) -> Self {
        self.stored.lock().unwrap().0.due.clear();
        self
    }

    /// A changed program, which does not keep the timers that have rung.
    pub fn forgetful(self) -> Self {
        Self { is_forgetful: true, ..self }
    }
}

impl DiskStateMachine for FiledTimers {
    type Command = u64;
    type Response = (u64, Time);
    type View = Timers;

    const USES_TIME: bool = true;

    fn apply(&self, batch: Batch<'_, Self>) -> Result<(), Failed> {
        let (mut timers, mut stored) = self.stored.lock().unwrap().clone();
        let raft_metadata = batch.run_with_time(
            &mut timers,
            |timers, index, now, seconds| {
                timers.now = now;
                self.events.push(index, index);
                if seconds == FAILING { Err("asked to fail".into()) } else { Ok(timers.set(index, seconds)) }
            },
            |timers, index, now| {
                timers.now = now;
                timers.ring().into_iter().for_each(|id| self.events.push(index, id));
                timers.rung.retain(|_| !self.is_forgetful);
                Ok(())
            },
        )?;
        for (key, value) in raft_metadata {
            match value {
                Some(value) => stored.insert(key, value),
                None => stored.remove(&key),
            };
        }
        std::fs::write(&self.file, postcard::to_stdvec(&(&timers, &stored))?)?;
        *self.stored.lock().unwrap() = (timers, stored);
        Ok(())
    }

    fn next_wake(&self) -> Result<Option<Time>, Failed> {
        Ok(self.stored.lock().unwrap().0.next_wake())
    }

    fn notes(&self) -> Result<Vec<(Vec<u8>, Vec<u8>)>, Failed> {
        Ok(self.stored.lock().unwrap().1.clone().into_iter().collect())
    }

    fn sync(&self) -> Result<(), Failed> {
        Ok(())
    }

    fn view(&self) -> Result<Timers, Failed> {
        Ok(self.stored.lock().unwrap().0.clone())
    }

    fn write_snapshot(timers: &Timers, out: &mut dyn Write) -> Result<(), Failed> {
        Ok(Timers::write_snapshot(timers.clone(), out)?)
    }

    fn read_snapshot(&self, input: &mut dyn Read) -> Result<(), Failed> {
        self.stored.lock().unwrap().0 = Timers::default().read_snapshot(input)?;
        Ok(())
    }
}

/// Either kind of state.
pub trait WithTimers: StateMachine<Command = u64, Response = (u64, Time)> {
    fn program() -> Program<Self>;
    fn timers(&self) -> Timers;
    fn feed(&self) -> &Feed<u64>;
}

impl WithTimers for Timers {
    fn program() -> Program<Self> {
        Program::new(Self::default)
    }

    fn timers(&self) -> Timers {
        self.clone()
    }

    fn feed(&self) -> &Feed<u64> {
        &self.events
    }
}

impl WithTimers for Disk<FiledTimers> {
    fn program() -> Program<Self> {
        Program::on_disk(FiledTimers::open)
    }

    fn timers(&self) -> Timers {
        self.view().unwrap()
    }

    fn feed(&self) -> &Feed<u64> {
        &self.events
    }
}

/// A state that may have a clock. Its commands may be large, and only the empty one needs the time.
#[derive(Clone, Serialize, Deserialize)]
pub struct Renewals(pub Option<Time>);

impl StateMachine for Renewals {
    type Command = String;
    type Response = ();

    fn apply(&mut self, _index: u64, _text: String) {}

    fn clock(&mut self) -> Option<&mut Time> {
        self.0.as_mut()
    }

    fn needs_time(text: &String) -> bool {
        text.is_empty()
    }
}
