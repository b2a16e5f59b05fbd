//! The digests that see the order of lists.

use std::collections::{HashMap, HashSet};

use quorate_codec::{comparison_digest, ordered_digest, request_digest};
use serde::{Deserialize, Serialize};

#[test]
fn the_order_of_lists_counts_and_that_of_hash_tables_does_not() {
    assert_ne!(ordered_digest(&vec![1_u8, 2]), ordered_digest(&vec![2_u8, 1]));
    assert_ne!(ordered_digest(&vec!["a", "b"]), ordered_digest(&vec!["b", "a"]));
    assert_eq!(ordered_digest(&vec![1_u8, 2]), ordered_digest(&vec![1_u64, 2]));
    let set = || HashSet::<u8>::from_iter(0..50);
    let map = || HashMap::<u8, _>::from_iter((0..50).map(|key| (key, set())));
    assert_eq!(ordered_digest(&map()), ordered_digest(&map()));
    let value = (map(), vec![1_u8; 5000], std::net::Ipv4Addr::LOCALHOST);
    assert_eq!(ordered_digest(&value).unwrap().0, comparison_digest(&value).unwrap());
}

#[test]
fn a_request_keeps_its_digest_in_an_upgrade() {
    #[derive(Serialize, Deserialize)]
    struct Old {
        from: u8,
        to: u8,
    }
    #[derive(Serialize, Deserialize)]
    struct New {
        #[serde(default)]
        fee: u8,
        to: u64,
        from: u64,
    }
    let old = request_digest(&vec![Old { from: 1, to: 2 }]);
    assert_eq!(old, request_digest(&vec![New { from: 1, to: 2, fee: 0 }]));
    assert_ne!(old, request_digest(&vec![New { from: 1, to: 2, fee: 3 }]));
    assert_ne!(old, request_digest(&vec![New { from: 2, to: 1, fee: 0 }]));
    assert_eq!(old, Ok(12595265866832694720), "the digest is stored");
}
