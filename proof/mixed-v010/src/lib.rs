//! Runs clusters in which some members use openraft 0.10.2 and others `quorate-v010`.
//!
//! The simulation and most of the application are the sources of `../mixed`. The application is compiled four times: on both
//! libraries, with their default membership and with that of `weighted.rs`.

#![allow(clippy::duplicate_mod, reason = "one source on two libraries is the purpose")]

#[path = "../../mixed/src"]
mod simulation {
    pub(crate) mod clients;
    pub(crate) mod cluster;
    pub(crate) mod comparison;
    pub(crate) mod disk;
    pub(crate) mod faults;
    pub(crate) mod hooks;
    pub(crate) mod member;
    pub(crate) mod run;
    #[cfg(test)]
    pub(crate) mod samples;
    pub(crate) mod scenario;
    #[cfg(test)]
    pub(crate) mod search;
    pub(crate) mod settings;
    pub(crate) mod wire;
    pub(crate) mod world;
}
#[cfg(test)]
mod tests;

pub use simulation::comparison::compare;
pub use simulation::run::{Outcome, Story, run};
pub use simulation::settings::{Library, Risk, Settings, Version};
use simulation::*;

/// Debug assertions of openraft that also fail in clusters without Quorate.
const ASSERTIONS_OF_OPENRAFT: [&str; 0] = [];

/// Starts the application on the library of the disk's process.
async fn start(disk: disk::Disk) -> member::Started {
    match (disk.process.world.settings.version, disk.process.library) {
        (Version::V010, Library::Openraft) => openraft_default::app::start(disk).await,
        (Version::V010, Library::Quorate) => quorate_default::app::start(disk).await,
        (Version::V010Weighted, Library::Openraft) => openraft_weighted::app::start(disk).await,
        (Version::V010Weighted, Library::Quorate) => quorate_weighted::app::start(disk).await,
        (version, _) => unreachable!("`../mixed` runs {version:?}"),
    }
}

#[path = "."]
mod openraft_default {
    use {::openraft, openraft_rt as rt};
    type Membership = openraft::Membership<u64, openraft::BasicNode>;
    #[path = "../../mixed/src/v010/app.rs"]
    pub(crate) mod app;
    mod interface;
    #[path = "../../mixed/src/v010/runtime.rs"]
    mod runtime;
    #[cfg(test)]
    pub(crate) mod samples;
    #[path = "../../mixed/src/v010/store.rs"]
    mod store;
}

#[path = "."]
mod quorate_default {
    use {quorate_rt as rt, quorate_v010 as openraft};
    type Membership = openraft::Membership<u64, openraft::BasicNode>;
    #[path = "../../mixed/src/v010/app.rs"]
    pub(crate) mod app;
    mod interface;
    #[path = "../../mixed/src/v010/runtime.rs"]
    mod runtime;
    #[cfg(test)]
    pub(crate) mod samples;
    #[path = "../../mixed/src/v010/store.rs"]
    mod store;
}

#[path = "."]
mod openraft_weighted {
    use {::openraft, openraft_rt as rt};
    type Membership = weighted::Weighted;
    #[path = "../../mixed/src/v010/app.rs"]
    pub(crate) mod app;
    mod interface;
    #[path = "../../mixed/src/v010/runtime.rs"]
    mod runtime;
    #[path = "../../mixed/src/v010/store.rs"]
    mod store;
    mod weighted;
}

#[path = "."]
mod quorate_weighted {
    use {quorate_rt as rt, quorate_v010 as openraft};
    type Membership = weighted::Weighted;
    #[path = "../../mixed/src/v010/app.rs"]
    pub(crate) mod app;
    mod interface;
    #[path = "../../mixed/src/v010/runtime.rs"]
    mod runtime;
    #[path = "../../mixed/src/v010/store.rs"]
    mod store;
    mod weighted;
}
