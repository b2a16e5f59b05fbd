//! Nodes with many groups. The filter `fleet::` selects these tests.

mod backup;
mod balance;
mod bit_flips;
mod damaged_survivors;
mod disks;
mod extras;
mod faults;
mod groups;
mod limits;
mod members;
mod overload;
mod recovery;
mod rejoin;
mod salvage;
mod skip;
mod snapshot_sharing;
mod snapshots;
mod superseded;
