//! No command stops a running member, and none is misread.

use std::net::{IpAddr, Ipv4Addr};

use super::*;

/// One of three members is upgraded, and leads.
fn canary<Old: Data, New: Data, const ENCODING: u8>(old: Old, new: New) {
    let mut cluster = TestCluster::start(1, 3, Count::<Old, ENCODING>::new);
    cluster.propose(old).unwrap();
    let mut cluster = cluster.deploy(Count::<New, ENCODING>::new);
    cluster.restart(3);
    cluster.run(3, async |node| node.transfer_leader(3).await).unwrap();
    assert_too_new(cluster.propose_on(3, new.clone()));

    // The old members are silent, but the new one alone is no quorum.
    cluster.halt(1);
    cluster.halt(2);
    assert_refused(cluster.propose_on(3, new), "not accepted");
}

#[test]
fn a_new_value_without_a_new_name_is_refused() {
    types! {
        #[serde(untagged)] enum Old { Put { key: u8, value: u8 } }
        #[serde(untagged)] enum New { Put { key: u8, value: u8 }, Delete { key: u8 } }
    }
    canary::<_, _, 0>(Old::Put { key: 1, value: 2 }, New::Delete { key: 1 });
    canary::<_, IpAddr, 0>(Ipv4Addr::LOCALHOST, "::1".parse().unwrap());
    canary::<_, _, 1>(std::num::NonZeroU8::MIN, 0_u8);
}

#[test]
fn a_quorum_of_readers_suffices_while_a_program_is_absent() {
    for fail in [TestCluster::kill, TestCluster::halt] {
        let mut cluster = TestCluster::start(1, 3, Count::<First>::new).deploy(Count::<Extended>::new);
        cluster.restart(1);
        cluster.restart(2);
        fail(&mut cluster, 3);
        assert_eq!(cluster.propose_on(1, Extended::Sub(1)), Ok(1));
        assert_eq!(cluster.propose_on(2, Extended::Mul(1)), Ok(2));
        cluster.kill(3);
        cluster.restart(3);
        cluster.settle_by(|count| count.0).unwrap();
    }
}

types! {
    struct Row { debited: u32, credited: u32, labels: Vec<String> }
    struct Reordered { credited: u32, debited: u32, labels: Vec<String> }
}

#[test]
fn swapped_fields_of_one_type_are_not_misread_by_position() {
    for count in [1, 12_000] {
        let mut rows = vec![Row { debited: 1, credited: 2, labels: Vec::new() }; count];
        rows[0].labels.push("rent".to_owned());
        let mut cluster = TestCluster::start(1, 1, Count::<Vec<Row>, 1>::new);
        cluster.propose(rows).unwrap();
        let mut cluster = cluster.deploy(Count::<Vec<Reordered>, 1>::new);
        assert_refused(cluster.try_restart(1), "ted: Unsigned(32)` of a command is stored by position");
    }
}

#[tokio::test(crate = "world")]
async fn a_command_by_position_without_an_example_pins_its_program() {
    types! { #[serde(try_from = "String")] struct Long(String); }
    impl TryFrom<String> for Long {
        type Error = &'static str;
        fn try_from(text: String) -> Result<Self, Self::Error> {
            (text.len() > 100).then_some(Self(text)).ok_or("too short")
        }
    }
    let place = Place::new();
    for count in [1, 2] {
        let node = place.builder(1).bootstrap().start(Count::<Long, 1>::new()).await.unwrap();
        assert_eq!(node.propose(Long("x".repeat(30_000))).await, Ok(count));
        node.shutdown().await;
    }
    let other = Count::<String, 1>::new;
    let refusal = assert_refused(place.builder(1).start(other()).await, "too large to keep as an example");
    place.builder(1).accept_command_type(code_in(&refusal)).start(other()).await.unwrap();
}

#[test]
fn swapped_fields_with_deep_values_are_not_misread_by_position() {
    type Deep = Vec<Vec<Vec<Vec<[[[[[u8; 1]; 1]; 1]; 1]; 1]>>>>;
    types! {
        struct Old { fee: Deep, debit: Deep, credit: Deep }
        struct New { fee: Deep, credit: Deep, debit: Deep }
    }
    let deep = |cents| vec![vec![vec![vec![[[[[[cents]]]]]]]]];
    let mut cluster = TestCluster::start(1, 1, Count::<Old, 1>::new);
    cluster.propose(Old { fee: deep(1), debit: deep(2), credit: deep(3) }).unwrap();
    assert_refused(cluster.deploy(Count::<New, 1>::new).try_restart(1), "has it at another one");
}

#[test]
fn a_member_that_is_down_is_no_part_of_the_quorum_of_readers() {
    let mut cluster = TestCluster::start(1, 3, Count::<First>::new).deploy(Count::<Extended>::new);
    cluster.restart(1);
    cluster.restart(2);
    cluster.run(1, async |node| node.transfer_leader(1).await).unwrap();
    cluster.halt(3);
    cluster.propose_on(1, Extended::Add(1)).unwrap();
    cluster.kill(2);
    assert_refused(cluster.propose_on(1, Extended::Mul(1)), "not accepted");
    cluster.resume(3);
    assert_eq!(cluster.propose_on(1, Extended::Add(1)), Ok(2));
}
