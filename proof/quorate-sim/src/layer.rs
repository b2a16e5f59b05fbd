//! What is simulated: the core alone, the whole library, or the storage of one node.

use std::fmt;
use std::str::FromStr;

use crate::core;
#[cfg(feature = "library")]
use crate::library;
use crate::plan::Plan;
use crate::run::Outcome;
#[cfg(feature = "library")]
use crate::storage;
use crate::trace::Trace;

/// The part of the product that is simulated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Layer {
    /// The core alone, with its effects as values.
    #[default]
    Core,
    /// The whole library, on a runtime with virtual time, over simulated disks and a simulated network.
    #[cfg(feature = "library")]
    Library,
    /// The storage of one node, alone.
    #[cfg(feature = "library")]
    Storage,
}

impl Layer {
    /// Runs one seed to its end. Panics if an invariant is broken.
    pub fn run(self, seed: u64, plan: &Plan, trace: Option<Trace>) -> Outcome {
        match self {
            Self::Core => core::run_seed(seed, plan, trace),
            #[cfg(feature = "library")]
            Self::Library => library::run_seed(seed, plan, trace),
            #[cfg(feature = "library")]
            Self::Storage => storage::run_seed(seed, plan, trace),
        }
    }

    /// Default number of seeds to search for a seeded bug.
    pub fn mutant_seeds(self) -> u64 {
        match self {
            Self::Core => 20_000,
            #[cfg(feature = "library")]
            Self::Library => 3_000,
            #[cfg(feature = "library")]
            Self::Storage => 10_000,
        }
    }

    /// Maximum runs for shrinking a failing run.
    pub fn shrink_runs(self) -> u64 {
        match self {
            Self::Core => 4000,
            #[cfg(feature = "library")]
            Self::Library => 300,
            #[cfg(feature = "library")]
            Self::Storage => 2000,
        }
    }

    /// Default number of seeds of a search.
    pub fn search_seeds(self) -> u64 {
        match self {
            Self::Core => 2000,
            #[cfg(feature = "library")]
            Self::Library => 200,
            #[cfg(feature = "library")]
            Self::Storage => 5000,
        }
    }

    /// Minimum counts of a CI run; a run that does less proves little.
    pub fn floor(self) -> &'static [(&'static str, u64)] {
        match self {
            Self::Core => &[
                ("elections won", 20_000),
                ("snapshots installed", 500),
                ("membership changes committed", 2_000),
                ("writes acknowledged", 50_000),
                ("reads by a quorum", 5_000),
                ("reads by the lease", 5_000),
                ("handovers to a preferred voter", 500),
                ("changes that waited for a voter", 200),
                ("trials of the only possible leader", 200),
                ("fault: leaders that reach too few voters", 200),
                ("fault: crashes", 5_000),
            ],
            #[cfg(feature = "library")]
            Self::Library => &[
                ("elections won", 400),
                ("snapshots installed", 300),
                ("membership changes committed", 400),
                ("writes acknowledged", 25_000),
                ("requests applied once", 4_000),
                ("reads by a quorum", 15_000),
                ("reads by the lease", 4_000),
                ("fault: crashes", 300),
                ("fault: messages lost", 5_000),
                ("fault: damage to disks", 200),
                ("histories of keys checked", 1_000),
            ],
            #[cfg(feature = "library")]
            Self::Storage => &[
                ("writes acknowledged", 20_000),
                ("requests applied once", 50_000),
                ("snapshots built", 2_000),
                ("fault: crashes", 10_000),
                ("fault: disk errors", 500),
                ("fault: damage to disks", 500),
            ],
        }
    }
}

impl fmt::Display for Layer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Core => "core",
            #[cfg(feature = "library")]
            Self::Library => "library",
            #[cfg(feature = "library")]
            Self::Storage => "storage",
        })
    }
}

impl FromStr for Layer {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "core" => Ok(Self::Core),
            #[cfg(feature = "library")]
            "library" => Ok(Self::Library),
            #[cfg(feature = "library")]
            "storage" => Ok(Self::Storage),
            _ => Err(format!("no layer `{text}`; choose `core`, `library` or `storage`")),
        }
    }
}
