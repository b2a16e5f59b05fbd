//! What is simulated: the core alone, the whole library, or the storage of one node.

use quorate_check::{Checker, Run, Violation};

use crate::core;
#[cfg(feature = "library")]
use crate::library;
use crate::plan::Plan;
use crate::run::{self, Outcome};
#[cfg(feature = "library")]
use crate::storage;
use crate::trace::Trace;
use crate::{shrink, timeline};

/// The part of the product that is simulated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Layer {
    /// The core alone, with its effects as values.
    #[default]
    Core,
    /// The whole library, on a runtime with virtual time, over simulated disks and a simulated network.
    Library,
    /// The storage of one node, alone.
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
            #[cfg(not(feature = "library"))]
            Self::Library | Self::Storage => panic!("this layer needs the feature `library`"),
        }
    }

    /// The name, the maximum seeds to find a seeded bug, and the maximum runs to shrink a failure.
    fn parameters(self) -> (&'static str, u64, u64) {
        match self {
            Self::Core => ("core", 20_000, 4000),
            Self::Library => ("library", 3_000, 300),
            Self::Storage => ("storage", 10_000, 2000),
        }
    }
}

impl Checker for Layer {
    fn name(&self) -> String {
        self.parameters().0.to_owned()
    }

    fn command(&self) -> String {
        format!("cargo xtask sim --layer {}", self.name())
    }

    fn play(&self, Run { seed, mutant, .. }: &Run) -> Result<quorate_check::Outcome, String> {
        quorate_check::mutants::switch_on(*mutant)?;
        let mut outcome = quorate_check::Outcome::default();
        match run::check_seed(*self, *seed, &Plan::default(), None) {
            Ok(Outcome { tally, hash, .. }) => {
                outcome.tally.extend(tally.rows());
                outcome.digest = hash;
            }
            Err(violation) => outcome.violation = Some(violation),
        }
        Ok(outcome)
    }

    /// Draws the rest of the run as a timeline with one column for each node.
    fn shrink(&self, run: &Run, _: &Violation) -> String {
        let play = |plan: &Plan| run::check_seed(*self, run.seed, plan, None).err();
        let Some(shrink::Shrunk { plan, violation, whole, left }) =
            shrink::shrink(self.parameters().2, &play)
        else {
            return "it passes when it is played again\n".to_owned();
        };
        let timeline = timeline::draw(&run::explain(*self, run.seed, &plan).0);
        let (acts, all_acts) = (left.acts.len(), whole.acts.len());
        format!(
            "{timeline}\n{}\n{} of {} steps and {acts} of {all_acts} acts are left\n",
            violation.what, left.steps, whole.steps
        )
    }

    fn runs_per_mutant(&self) -> u64 {
        self.parameters().1
    }

    fn floor(&self) -> &'static [(&'static str, u64)] {
        match self {
            Self::Core => &[
                ("elections won", 20_000),
                ("snapshots installed", 500),
                ("membership changes committed", 2_000),
                ("writes acknowledged", 50_000),
                ("reads by a quorum", 5_000),
                ("reads by the lease", 5_000),
                ("transfers to a preferred voter", 500),
                ("changes that waited for a voter", 200),
                ("trials of the only possible leader", 200),
                ("tabulated memberships proposed", 1_000),
                ("elections won by a voter that does not campaign", 50),
                ("conflict hints", 5_000),
                ("fetches of entries", 5_000),
                ("fetches that removed entries", 200),
                ("fetches of snapshots", 500),
                ("relaxed reads", 5_000),
                ("fault: commits of a later leader announced", 500),
                ("fault: leaders that reach too few voters", 200),
                ("leaders reported as unreachable", 5_000),
                ("fault: crashes", 5_000),
            ],
            Self::Library => &[
                ("elections won", 40),
                ("snapshots installed", 30),
                ("membership changes committed", 40),
                ("writes acknowledged", 2_500),
                ("requests applied once", 400),
                ("reads by a quorum", 1_500),
                ("reads by the lease", 400),
                ("fault: crashes", 30),
                ("fault: messages lost", 500),
                ("fault: damage to disks", 20),
                ("histories of keys checked", 100),
            ],
            Self::Storage => &[
                ("writes acknowledged", 20_000),
                ("requests applied once", 50_000),
                ("snapshots built", 2_000),
                ("fault: crashes", 10_000),
                ("fault: disk errors", 500),
                ("fault: damage to disks", 500),
                ("crashes in a reused segment", 300),
                ("crashes in a reused segment of groups", 40),
            ],
        }
    }
}
