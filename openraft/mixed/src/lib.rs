//! Runs clusters in which some members use openraft and others Quorate.
//!
//! The application in `v09` is compiled twice, on openraft 0.9 and on `quorate-v09`; the one in `v010` on openraft 0.10 and
//! on `quorate`. Members share nothing but bytes: messages, and disks that outlive them. All run on one thread and on tokio's
//! paused clock, and a seed decides everything that happens.

#![allow(clippy::duplicate_mod, reason = "one source on two libraries is the purpose")]

mod clients;
mod cluster;
mod disk;
mod faults;
mod member;
mod run;
mod settings;
#[cfg(test)]
mod tests;
mod wire;
mod world;

pub use run::{Outcome, Story, run};
pub use settings::{Library, Risk, Settings, Version};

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
    mod store;
}

#[path = "v010"]
mod quorate_010 {
    use {quorate as openraft, quorate_rt as rt};
    pub(crate) mod app;
    mod store;
}
