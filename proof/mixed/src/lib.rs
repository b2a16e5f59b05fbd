//! Runs clusters in which some members use openraft and others Quorate.
//!
//! The application in `v09` is compiled twice, on openraft 0.9 and on `quorate-v09`; the one in `v010` on openraft 0.10 and
//! on `quorate`. Members share nothing but bytes: messages, and disks that outlive them. All run on one thread and on tokio's
//! paused clock, and a seed decides everything that happens.
//!
//! `../mixed-v010` compiles most of these modules too.

#![allow(clippy::duplicate_mod, reason = "one source on two libraries is the purpose")]

mod clients;
mod cluster;
mod comparison;
mod disk;
mod faults;
mod hooks;
mod member;
mod run;
#[cfg(test)]
mod samples;
mod scenario;
#[cfg(test)]
mod search;
mod settings;
#[cfg(test)]
mod tests;
mod wire;
mod world;

pub use comparison::compare;
pub use run::{Outcome, Story, run};
pub use settings::{Library, Risk, Settings, Version};

/// Debug assertions of openraft that also fail in clusters without Quorate.
const ASSERTIONS_OF_OPENRAFT: [&str; 5] = [
    // A leader that has removed itself gets another change of the membership.
    "update_effective_membership",
    // In 0.10, the log is purged or truncated while a stream reads it.
    "before the first entry",
    "reversed range",
    // In 0.10, a snapshot arrives during a purge.
    "purge_upto",
    // In 0.10, a snapshot ends before the follower's log, since the leader has missed an acknowledgement.
    "< new_submitted",
];

/// Starts the application on the library of the disk's process.
async fn start(disk: disk::Disk) -> member::Started {
    match (disk.process.world.settings.version, disk.process.library) {
        (Version::V09, Library::Openraft) => openraft_09::app::start(disk).await,
        (Version::V09, Library::Quorate) => quorate_09::app::start(disk).await,
        (Version::Alpha37, Library::Openraft) => openraft_010::app::start(disk).await,
        (Version::Alpha37, Library::Quorate) => quorate_010::app::start(disk).await,
        (version, _) => unreachable!("`../mixed-v010` runs {version:?}"),
    }
}

#[path = "v09"]
mod openraft_09 {
    use openraft09 as openraft;
    pub(crate) mod app;
    mod runtime;
    #[cfg(test)]
    pub(crate) mod samples;
    pub(crate) mod store;
}

#[path = "v09"]
mod quorate_09 {
    use quorate_v09 as openraft;
    pub(crate) mod app;
    mod runtime;
    #[cfg(test)]
    pub(crate) mod samples;
    pub(crate) mod store;
}

#[path = "v010"]
mod openraft_010 {
    use {openraft_rt as rt, openraft010 as openraft};
    pub(crate) mod app;
    #[path = "alpha37.rs"]
    mod interface;
    mod runtime;
    mod store;
}

#[path = "v010"]
mod quorate_010 {
    use {quorate as openraft, quorate_rt as rt};
    pub(crate) mod app;
    #[path = "alpha37.rs"]
    mod interface;
    mod runtime;
    mod store;
}
