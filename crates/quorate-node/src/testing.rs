//! A cluster for the tests of an application: its own state machine and tasks on simulated machines, in virtual time.
//!
//! [`TestCluster`] takes commands and faults one by one. [`Search`] draws them from seeds, and shortens a sequence that fails.
//! [`docs::testing`](crate::docs::testing) shows both, for one group and for fleets. Needs the feature `testing`.

mod cluster;
mod faults;
mod groups;
mod kind;
mod moves;
mod program;
mod search;
mod settle;
mod trace;
mod upgrade;

use std::any::Any;
use std::fmt;

use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

pub use self::cluster::{Task, TestCluster};
pub use self::groups::TestGroup;
pub use self::kind::{ClusterKind, ManyGroups, OneGroup};
pub use self::program::Program;
pub use self::search::{Outcome, Search};
// For our own simulators: whole machines, and the storage of a node.
#[doc(hidden)]
pub use crate::{
    state::application::command::{ApplyReply, CallerRequest, LogCommand, SessionReply, decode, encode},
    state::application::erased::ApplicationState,
    state::records::entry::NodeEntry,
    state::records::raft_types::{AppliedPosition, KnownMembers, NodeTypes},
    state::replicated::ReplicatedState,
    state::replicated::apply::NodeApplier,
    state::replicated::backing::log_only::LogOnly,
    state::replicated::snapshots::{DurableSnapshot, NodeSnapshots, SnapshotFile},
    state::replicated::stores::StoreFolders,
};
#[doc(hidden)]
pub use quorate_host::simulated::{Machine as SimulatedMachine, Process, World};

/// What a test has found. `Debug` prints the same text as `Display`, so that `?` and `unwrap` show it legibly.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct TestFailure(String);

impl fmt::Debug for TestFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Random numbers that follow from a seed.
#[derive(Debug, Clone)]
pub struct Random(SmallRng);

impl Random {
    /// The numbers of this seed.
    pub fn new(seed: u64) -> Self {
        Self(SmallRng::seed_from_u64(seed))
    }

    /// A number from 0 up to `end`, exclusive. 0 if `end` is 0.
    pub fn below(&mut self, end: u64) -> u64 {
        self.0.random_range(0..end.max(1))
    }

    /// One of the choices. An empty array does not compile.
    #[expect(clippy::indexing_slicing, reason = "the index is below the length")]
    pub fn pick<T: Clone, const N: usize>(&mut self, choices: [T; N]) -> T {
        const { assert!(N > 0, "there must be a choice") };
        choices[self.below(N as u64) as usize].clone()
    }

    fn choose<T>(&mut self, choices: Vec<T>) -> Option<T> {
        let position = self.below(choices.len() as u64);
        choices.into_iter().nth(position as usize)
    }
}

/// Fails the test.
#[track_caller]
#[expect(clippy::panic, reason = "this is how a test fails")]
fn fail(cause: impl fmt::Display) -> ! {
    panic!("{cause}")
}

fn text_of(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("a panic without a text")
}
