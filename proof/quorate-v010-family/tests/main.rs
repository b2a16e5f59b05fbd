//! The second packages pass the suites and a cluster test of the first ones, and share a build and a cluster with them.
//! The example `multi-raft-kv` tests `quorate-v010-multi`.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

extern crate openraft as quorate;
extern crate openraft_memstore as quorate_memstore;

mod grpc;
#[path = "../../../openraft/quorate-legacy/tests/cluster.rs"]
mod legacy;
mod members;
#[path = "../../../openraft/quorate-memstore/tests/suite.rs"]
mod memstore;
#[path = "../../../openraft/quorate-legacy/tests/network.rs"]
mod network;
#[path = "../../../openraft/quorate-legacy/tests/store.rs"]
mod store;
#[path = "../../../crates/quorate-log/tests/suite/mod.rs"]
mod suite;

#[test]
fn three_interfaces_share_a_build_and_the_format_of_entries() {
    use std::io::Cursor;

    quorate_v09::declare_raft_types!(V09: D = String, SnapshotData = Cursor<Vec<u8>>);
    let membership = quorate_v09::Membership::new(vec![[1, 2].into()], ());
    let log_id = quorate_v09::LogId::new(quorate_v09::CommittedLeaderId::new(3, 1), 7);
    let entry =
        quorate_v09::Entry::<V09> { log_id, payload: quorate_v09::EntryPayload::Membership(membership) };
    let json = serde_json::to_string(&entry).unwrap();

    let old: alpha37::type_config::alias::EntryOf<members::old::Types> = serde_json::from_str(&json).unwrap();
    let new: quorate::type_config::alias::EntryOf<members::new::Types> = serde_json::from_str(&json).unwrap();
    assert_eq!(serde_json::to_string(&old).unwrap(), json);
    assert_eq!(serde_json::to_string(&new).unwrap(), json);
}
