//! Work on the directories of stopped nodes: create, restore, recover, rejoin and inspect.

pub(crate) mod create;
pub(crate) mod inspect;
pub(crate) mod recover;
pub(crate) mod rejoin;
pub(crate) mod restore;
