//! Attributes of members, and quorum rules.

use std::collections::BTreeMap;

use quorate_node::membership::{AttributesChange, MembershipError};
use quorate_node::{Node, NodeId};

use crate::common::{Place, Words, add, numbered, until, within, world};

fn zone(name: &str) -> AttributesChange {
    let mut change = AttributesChange::default();
    change.zone = Some(name.to_owned());
    change
}

/// Waits until a node knows these zones of the members, and no others.
async fn knows_zones(node: &Node<Words>, expected: &[(NodeId, &str)]) {
    let expected: BTreeMap<NodeId, String> =
        expected.iter().map(|(id, zone)| (*id, (*zone).to_owned())).collect();
    let known = || -> BTreeMap<NodeId, String> {
        node.attributes().into_iter().map(|(id, attributes)| (id, attributes.zone)).collect()
    };
    until(|| known() == expected).await;
}

#[tokio::test(crate = "world")]
async fn each_start_tells_the_zone_of_a_node_and_an_operator_can_change_it() {
    let place = Place::new();
    let first = place.start(place.builder(1).zone("a").bootstrap()).await;
    let second = place.start(place.builder(2).zone("b").join(place.addr(1))).await;
    for node in [&first, &second] {
        knows_zones(node, &[(1, "a"), (2, "b")]).await;
    }
    within(second.set_attributes(1, zone("c"))).await.unwrap();
    within(second.set_attributes(2, zone(""))).await.unwrap();
    let unknown = within(second.set_attributes(3, zone("c"))).await;
    assert_eq!(unknown, Err(MembershipError::UnknownNode { id: 3 }));
    knows_zones(&first, &[(1, "c")]).await;

    add(&first, numbered("w", 3)).await;
    within(first.snapshot()).await.unwrap();
    for node in [&first, &second] {
        within(node.abort()).await;
    }
    let (first, second) = tokio::join!(place.restart(1), place.start(place.builder(2).zone("d")));
    for node in [&first, &second] {
        knows_zones(node, &[(1, "c"), (2, "d")]).await;
    }
}
