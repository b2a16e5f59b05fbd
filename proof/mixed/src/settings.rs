//! What is fixed during a run: the libraries, the application's configuration, and the speed of disks.

use quorate_check::rng::SeededRng;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The interface that the application is written for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Version {
    /// openraft 0.9.26 and `quorate-v09`.
    V09,
    /// openraft 0.10.2 and `quorate-v010`.
    V010,
    /// The same libraries, with the application's own type of membership.
    V010Weighted,
}

/// The implementation that a member runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Deserialize)]
pub enum Library {
    /// The package from the registry.
    Openraft,
    /// Ours.
    Quorate,
}

impl Library {
    pub(crate) fn other(self) -> Self {
        match self {
            Self::Openraft => Self::Quorate,
            Self::Quorate => Self::Openraft,
        }
    }
}

/// A condition under which runs fail. Each is off unless it is asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Deserialize)]
pub enum Risk {
    /// A bug of the application: any member answers reads from its own state.
    LocalReads,
    /// A bug of the store: it reports appends as durable before they are.
    EarlyFlush,
    /// In 0.10, reads rely on the leader's lease.
    LeaseReads,
    /// In 0.9, clients read from openraft right after its start.
    LeaderRestore,
}

/// The settings of a run.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Decides everything else that happens.
    pub seed: u64,
    /// The interface.
    pub version: Version,
    /// The library of all members, for comparison; `None` mixes both.
    pub only: Option<Library>,
    /// The risks that are taken.
    pub risks: Vec<Risk>,
    pub(crate) format: Format,
    pub(crate) voters: u64,
    pub(crate) heartbeat_ms: u64,
    pub(crate) flush_ms_max: u64,
    /// Otherwise the state machine restarts from its snapshot.
    pub(crate) durable_state: bool,
    pub(crate) saves_committed: bool,
    pub(crate) snapshot_every: u64,
    pub(crate) entries_kept: u64,
    pub(crate) payload_entries_max: u64,
    pub(crate) chunk_bytes: u64,
    pub(crate) pre_vote: bool,
    /// Whether the network of 0.10 has streams of its own, with many requests in flight.
    pub(crate) pipelined: bool,
    pub(crate) leader_restore: bool,
    pub(crate) relaxed_reads: bool,
    /// Delay of the state machine before each batch of entries.
    pub(crate) apply_ms_max: u64,
}

impl Settings {
    /// Draws the settings of a mixed cluster.
    pub fn new(version: Version, seed: u64) -> Self {
        let mut rng = SeededRng::of(seed, 0, 0);
        let mut one_of = |values: &[u64]| values[rng.below(values.len() as u64) as usize];
        let is_v010 = matches!(version, Version::V010 | Version::V010Weighted);
        Self {
            seed,
            version,
            only: None,
            risks: Vec::new(),
            format: if one_of(&[0, 1]) == 0 { Format::Json } else { Format::Postcard },
            voters: one_of(&[1, 2, 3, 3, 3, 5]),
            heartbeat_ms: 50,
            flush_ms_max: one_of(&[0, 3, 15]),
            durable_state: one_of(&[0, 1]) == 1,
            saves_committed: one_of(&[0, 1]) == 1,
            snapshot_every: one_of(&[5, 20, 1000]),
            entries_kept: one_of(&[0, 3, 30]),
            payload_entries_max: one_of(&[2, 8, 300]),
            chunk_bytes: one_of(&[50, 200, 1 << 20]),
            pre_vote: one_of(&[0, 1]) == 1,
            pipelined: one_of(&[0, 1]) == 1,
            leader_restore: is_v010 && one_of(&[0, 1, 1]) == 1,
            relaxed_reads: is_v010 && one_of(&[0, 1]) == 1,
            apply_ms_max: if is_v010 { one_of(&[0, 10, 60]) } else { 0 },
        }
    }

    pub(crate) fn takes(&self, risk: Risk) -> bool {
        self.risks.contains(&risk)
    }
}

/// The encoding of messages and of stored values.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Format {
    Json,
    /// Has no names, so the order of fields and variants matters.
    Postcard,
}

impl Format {
    pub(crate) fn encode(self, value: &impl Serialize) -> Vec<u8> {
        match self {
            Self::Json => serde_json::to_vec(value).expect("encode as JSON"),
            Self::Postcard => postcard::to_stdvec(value).expect("encode with postcard"),
        }
    }

    /// Panics unless the bytes are exactly one value, which fails the run.
    pub(crate) fn decode<T: DeserializeOwned>(self, bytes: &[u8]) -> T {
        match self {
            Self::Json => serde_json::from_slice(bytes).expect("decode JSON"),
            Self::Postcard => {
                let (value, rest) = postcard::take_from_bytes(bytes).expect("decode with postcard");
                assert!(rest.is_empty(), "bytes are left after a {}", std::any::type_name::<T>());
                value
            }
        }
    }
}
