//! Nodes with many groups. The filter `fleet::` selects these tests.
//!
//! They assert results and errors of the API, and states that need exact timing or damage. A scenario that only has to keep the promises
//! in `proof/quorate-cluster/src/promise.rs` is a line in the cases of that checker.

mod backup;
mod balance;
mod bit_flips;
mod damaged_survivors;
mod disks;
mod engine_check;
mod extras;
mod faults;
mod groups;
mod healing;
mod limits;
mod members;
mod on_disk;
mod overload;
mod recovery;
mod rejoin;
mod salvage;
mod skip;
mod slot_sizes;
mod snapshot_sharing;
mod snapshots;
mod superseded;

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use quorate_host::fs;
use quorate_log::Directory as _;
use quorate_node::fleet::{
    self, Fleet, GroupError, GroupId, GroupSnapshot, HealthProblem, Limits, Placement,
};
use quorate_node::testing::World;
use quorate_node::{Builder, Node, NodeId, StateMachine};

use crate::common::damage::*;
use crate::common::fleet::*;
use crate::common::machines::*;
use crate::common::recovery::*;
use crate::common::{DEADLINE, Place, numbered, repeat, until, within, world};
