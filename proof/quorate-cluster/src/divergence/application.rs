//! The part of the checker's applications that differs between machines: their release, and a defect in `apply`.
//!
//! It changes only data that the other models do not read, so all other promises hold while replicas differ.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use serde::ser::SerializeStruct as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::simulation::here;

/// The releases of `deploy`. The second adds [`Mark::Added`] and changes the type of the state, the third raises the command version, and the fourth
/// removes [`Mark::Bait`].
pub(crate) const FIRST: u64 = 1;
pub(crate) const EXTENDED: u64 = 2;
pub(crate) const VERSIONED: u64 = 3;
pub(crate) const REDUCED: u64 = 4;

/// What a defect leaves in a state. A search for its digits finds it in a backup.
pub(crate) const STAIN: u64 = 7_654_321_987;

/// What the machines of a simulation run.
#[derive(Default)]
pub(crate) struct Deployment {
    pub(crate) releases: BTreeMap<u64, u64>,
    /// The oldest release that reads the log.
    pub(crate) needed: u64,
    pub(crate) defect: Option<Defect>,
    /// The group of the last defect.
    pub(crate) wrong_group: Option<u64>,
    /// Whether a snapshot has taken a defect to another machine, or has taken the place of its command. Any alarm for its group may
    /// be true then.
    pub(crate) is_blurred: bool,
}

/// One machine applies one command wrongly, also in each replay.
#[derive(Clone, Debug, Default)]
pub(crate) struct Defect {
    pub(crate) machine: u64,
    pub(crate) group: u64,
    /// The index of the next [`Mark::Bait`], and the machines that have applied that.
    pub(crate) index: Option<u64>,
    pub(crate) applied: BTreeSet<u64>,
    pub(crate) in_state: bool,
    pub(crate) in_response: bool,
    /// Until then, a comparison without a majority may raise an alarm on any member.
    pub(crate) is_outvoted: bool,
}

/// A part of each command.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) enum Mark {
    #[default]
    Plain,
    Bait,
    Added,
}

/// A part of each state: 0, or [`STAIN`]. Each release writes it differently.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Spot(pub(crate) u64);

thread_local! {
    static DEPLOYMENT: RefCell<Deployment> = RefCell::default();
}

pub(crate) fn deployment<T>(work: impl FnOnce(&mut Deployment) -> T) -> T {
    DEPLOYMENT.with_borrow_mut(work)
}

pub(crate) fn release_of(machine: u64) -> u64 {
    deployment(|all| all.releases.get(&machine).copied().unwrap_or(all.needed.max(FIRST)))
}

/// The release of the calling code.
pub(crate) fn release() -> u64 {
    here().map_or(EXTENDED, release_of)
}

impl Spot {
    /// Applies a command. Returns a part of its response.
    pub(crate) fn apply(&mut self, group: u64, index: u64, mark: Mark) -> bool {
        deployment(|all| {
            let Some((defect, machine)) = all.defect.as_mut().zip(here()) else { return false };
            if (mark, group) != (Mark::Bait, defect.group) || *defect.index.get_or_insert(index) != index {
                return false;
            }
            defect.applied.insert(machine);
            if machine == defect.machine && defect.in_state {
                self.0 = STAIN;
            }
            machine == defect.machine && defect.in_response
        })
    }
}

impl Serialize for Spot {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        // Only digests use the compact form. The last releases differ there without a new field, so only their command version tells.
        let added = if serializer.is_human_readable() { 0 } else { release() };
        let mut spot = serializer.serialize_struct("Spot", 2)?;
        spot.serialize_field("digits", &self.0.to_string())?;
        if release() > FIRST {
            spot.serialize_field("added", &added)?;
        }
        spot.end()
    }
}

impl<'de> Deserialize<'de> for Spot {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        struct Stored {
            digits: String,
        }
        let value = Stored::deserialize(from)?.digits.parse().map_err(serde::de::Error::custom)?;
        let is_elsewhere = |defect: &Defect| here().is_some_and(|machine| machine != defect.machine);
        deployment(|all| all.is_blurred |= value == STAIN && all.defect.as_ref().is_some_and(is_elsewhere));
        Ok(Self(value))
    }
}

impl<'de> Deserialize<'de> for Mark {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        macro_rules! with_variants {
            ($($variant:ident)*) => {{
                #[derive(Deserialize)]
                enum Mark { $($variant,)* }
                Mark::deserialize(from).map(|mark| match mark { $(Mark::$variant => Self::$variant,)* })
            }};
        }
        match release() {
            FIRST => with_variants!(Plain Bait),
            REDUCED => with_variants!(Plain Added),
            _ => with_variants!(Plain Bait Added),
        }
    }
}
