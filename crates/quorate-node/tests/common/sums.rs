//! States that add up their commands, so that every repetition shows.

use std::io::{self, Read, Write};
use std::sync::Arc;

use quorate_node::{Snapshot, StateMachine};
use serde::{Deserialize, Serialize};

/// A sum. From version 1 on, it reads amounts above 100.
#[derive(Debug, Default, Clone, PartialEq, Serialize, Deserialize)]
pub struct Sum<const VERSION: u32 = 0>(pub u64);

impl<const VERSION: u32> StateMachine for Sum<VERSION> {
    type Command = u64;
    type Response = u64;
    const COMMAND_VERSION: u32 = VERSION;

    fn command_version(add: &u64) -> u32 {
        u32::from(*add > 100)
    }

    fn apply(&mut self, _index: u64, add: u64) -> u64 {
        self.0 += add;
        self.0
    }
}

/// A sum with a snapshot format of its own. Its hook gets the number of each [`Step`], and may change it, fail or block.
#[derive(Clone)]
pub struct HookedSum {
    pub sum: u64,
    hook: Arc<dyn Fn(Step, u64) -> io::Result<u64> + Send + Sync>,
}

#[derive(Clone, Copy, PartialEq)]
pub enum Step {
    /// The number is the command. An error becomes a panic.
    Apply,
    WriteSnapshot,
    ReadSnapshot,
}

impl HookedSum {
    pub fn new(hook: impl Fn(Step, u64) -> io::Result<u64> + Send + Sync + 'static) -> Self {
        Self { sum: 0, hook: Arc::new(hook) }
    }

    pub fn plain() -> Self {
        Self::new(|_, number| Ok(number))
    }
}

impl StateMachine for HookedSum {
    type Command = u64;
    type Response = u64;

    fn apply(&mut self, _index: u64, add: u64) -> u64 {
        self.sum += (self.hook)(Step::Apply, add).unwrap();
        self.sum
    }
}

impl Snapshot for HookedSum {
    type Frozen = Self;

    fn freeze(&self) -> Self {
        self.clone()
    }

    fn write_snapshot(frozen: Self, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&(frozen.hook)(Step::WriteSnapshot, frozen.sum)?.to_le_bytes())
    }

    fn read_snapshot(&self, input: &mut dyn Read) -> io::Result<Self> {
        let mut bytes = [0; 8];
        input.read_exact(&mut bytes)?;
        Ok(Self { sum: (self.hook)(Step::ReadSnapshot, u64::from_le_bytes(bytes))?, ..self.clone() })
    }
}
