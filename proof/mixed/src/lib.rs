//! Runs clusters in which some members use openraft and others Quorate.
//!
//! The application in `v09` is compiled twice, on openraft 0.9 and on `quorate-v09`. The one in `v010` is compiled four times: on
//! openraft 0.10.2 and on `quorate-v010`, each with the default membership and with that of `weighted.rs`.
//!
//! Members share nothing but bytes: messages, and disks that outlive them. All run on one thread and on tokio's paused clock, and a
//! seed decides everything that happens.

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

/// Starts the application on the library of the disk's process.
async fn start(disk: disk::Disk) -> member::Started {
    match (disk.process.world.settings.version, disk.process.library) {
        (Version::V09, Library::Openraft) => openraft_09::app::start(disk).await,
        (Version::V09, Library::Quorate) => quorate_09::app::start(disk).await,
        (Version::V010, Library::Openraft) => openraft_010::app::start(disk).await,
        (Version::V010, Library::Quorate) => quorate_010::app::start(disk).await,
        (Version::V010Weighted, Library::Openraft) => openraft_weighted::app::start(disk).await,
        (Version::V010Weighted, Library::Quorate) => quorate_weighted::app::start(disk).await,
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
    type Membership = openraft::Membership<u64, openraft::BasicNode>;
    pub(crate) mod app;
    mod runtime;
    #[cfg(test)]
    pub(crate) mod samples;
    mod store;
}

#[path = "v010"]
mod quorate_010 {
    use {quorate_rt as rt, quorate_v010 as openraft};
    type Membership = openraft::Membership<u64, openraft::BasicNode>;
    pub(crate) mod app;
    mod runtime;
    #[cfg(test)]
    pub(crate) mod samples;
    mod store;
}

#[path = "v010"]
mod openraft_weighted {
    use {openraft_rt as rt, openraft010 as openraft};
    type Membership = weighted::Weighted;
    pub(crate) mod app;
    mod runtime;
    mod store;
    mod weighted;
}

#[path = "v010"]
mod quorate_weighted {
    use {quorate_rt as rt, quorate_v010 as openraft};
    type Membership = weighted::Weighted;
    pub(crate) mod app;
    mod runtime;
    mod store;
    mod weighted;
}
