//! Mistakes that look like an allowed change: skipped programs, wider types, and restores with an older program.

use quorate_node::testing::TestCluster;
use serde::{Deserialize, Serialize};

use super::{Count, Extended, First, Job, MINUTE, Renamed, TimedJob, assert_refused, assert_too_new};
use crate::common::{Place, world};

/// An extension of `First`, but not of `Extended`.
#[derive(Debug, Clone, Serialize, Deserialize)]
enum Inserted {
    Add(i64),
    Sub(i64),
    Div(i64),
    Mul(i64),
}

#[test]
fn a_member_that_skipped_a_program_is_refused_with_a_moved_variant() {
    let mut cluster = TestCluster::start(1, 3, Count::<First>::new).deploy(Count::<Extended>::new);
    cluster.restart(1);
    cluster.restart(2);
    cluster.restart(3);
    // Node 3 cannot skip `Extended` in another way: the others wait for it.
    let mut cluster = cluster.deploy(Count::<First>::new);
    cluster.pass(MINUTE);
    cluster.shutdown(1);
    cluster.shutdown(2);
    cluster.restart(3);
    cluster.shutdown(3);
    let mut cluster = cluster.deploy(Count::<Extended>::new);
    cluster.restart(1);
    cluster.restart(2);
    cluster.propose(Extended::Mul(2)).unwrap();
    cluster.pass(MINUTE);
    assert_refused(cluster.deploy(Count::<Inserted>::new).try_restart(3), "`Command::Mul` moved");
}

#[test]
fn an_inserted_variant_is_not_taken_for_a_rename_between_members() {
    let mut cluster = TestCluster::start(1, 2, Count::<First>::new).deploy(Count::<Extended>::new);
    cluster.restart(1);
    let mut cluster = cluster.deploy(Count::<Inserted>::new);
    cluster.restart(2);
    cluster.pass(MINUTE);
    cluster.run(2, async |node| node.transfer_leader(2).await).unwrap();
    // Node 1 would apply `Mul(2)`.
    assert_too_new(cluster.propose_on(2, Inserted::Div(2)));
}

#[test]
fn a_removed_variant_is_not_taken_for_a_rename() {
    let mut cluster = TestCluster::start(1, 2, Count::<First>::new).upgrade(Count::<Inserted>::new);
    cluster.propose(Inserted::Div(2)).unwrap();
    cluster.pass(MINUTE);
    assert_refused(cluster.deploy(Count::<Extended>::new).try_restart(2), "would be read as `Mul`");
}

#[test]
fn a_wider_number_is_refused() {
    let cluster = TestCluster::start(1, 2, Count::<u32>::new);
    assert_refused(cluster.deploy(Count::<u64>::new).try_restart(2), "from u32 to u64");
}

#[tokio::test(crate = "world")]
async fn a_backup_is_not_restored_without_a_variant_of_its_first_program() {
    let place = Place::new();
    let node = place.builder(1).bootstrap().start(Count::<Extended>::new()).await.unwrap();
    node.propose(Extended::Mul(2)).await.unwrap();
    let file = place.path("backup");
    node.backup_to(&file).await.unwrap();
    node.shutdown().await;
    assert_refused(quorate_node::restore(&file, place.dir(2), 2, Count::<First>::new()), "is missing");
}

#[test]
fn a_variant_that_is_used_in_one_place_does_not_stop_members_that_lack_it_in_another() {
    let cluster = TestCluster::start(1, 2, Count::<Result<First, Renamed>>::new);
    let mut cluster = cluster.upgrade(Count::<Result<First, Extended>>::new);
    cluster.propose(Err(Extended::Mul(2))).unwrap();
    let mut cluster = cluster.deploy(Count::<Result<Extended, Extended>>::new);
    cluster.restart(2);
    cluster.pass(MINUTE);
    assert_too_new(cluster.propose_on(2, Ok(Extended::Mul(2))));
    assert_eq!(cluster.propose_on(2, Ok(Extended::Add(2))), Ok(2));
}

#[test]
fn commands_wait_while_a_member_would_misread_their_fields() {
    types! {
        struct Transfer { from: u8, to: u8 }
        struct Swapped { to: u8, from: u8 }
        struct Optional { from: u8, #[serde(default, alias = "to")] target: u8 }
    }
    let mut cluster = TestCluster::start(1, 2, Count::<Transfer, true>::new).deploy(Count::<Swapped>::new);
    cluster.restart(2);
    assert_too_new(cluster.propose_on(2, Swapped { from: 1, to: 2 }));
    let mut cluster = cluster.deploy(Count::<Optional, true>::new);
    cluster.restart(2);
    assert_too_new(cluster.propose_on(2, Optional { from: 1, target: 0 }));
}

/// Members send their command types to a restarted member at once, unless they are waiting for a silent one. Node 5 stays silent, so that the
/// entry can reach node 3 first.
#[test]
fn a_member_that_went_back_during_a_partition_applies_no_newer_command() {
    for seed in [0, 4, 6] {
        let mut cluster =
            TestCluster::start(seed.into(), 5, Count::<Job, true>::new).upgrade(Count::<TimedJob, true>::new);
        cluster.pass(MINUTE / 20);
        cluster.cut(&[3]);
        cluster.cut(&[5]);
        cluster.pass(MINUTE / 20);
        cluster.propose_on(1, TimedJob { seconds: 5, name: 1 }).unwrap();
        let mut cluster = cluster.deploy(Count::<Job, true>::new);
        cluster.restart(3);
        cluster.pass(MINUTE / 20 + MINUTE / 140 * seed);
        cluster.heal();
        cluster.cut(&[5]);
        assert_refused(cluster.run(3, async |node| node.read(|count| count.0).await), "seconds` is missing");
    }
}

#[test]
fn a_moved_response_and_a_renamed_field_of_the_state_are_refused() {
    macro_rules! program {
        ($name:ident, $field:ident, $response:ident, $type:ty) => {
            #[derive(Default, Clone, Serialize, Deserialize)]
            #[serde(default)]
            struct $name {
                $field: $type,
            }
            impl quorate_node::StateMachine for $name {
                type Command = ();
                type Response = $response;
                fn apply(&mut self, _: u64, (): ()) -> $response {
                    $response::Mul(1)
                }
            }
        };
    }
    program!(Old, sum, Extended, u64);
    program!(OtherResponse, sum, Inserted, u64);
    program!(OtherField, total, Extended, u64);
    program!(Keyed, sum, Extended, std::collections::BTreeMap<(u8, u8), u64>);
    program!(Signed, sum, Extended, std::collections::BTreeMap<(u8, u8), i64>);
    program!(KeyedRenamed, total, Extended, std::collections::BTreeMap<(u8, u8), u32>);
    program!(Narrow, sum, Extended, std::collections::BTreeMap<Option<u8>, i8>);
    program!(Wide, sum, Extended, std::collections::BTreeMap<Option<u8>, i32>);
    assert_refused(
        TestCluster::start(1, 1, Narrow::default).deploy(Wide::default).try_restart(1),
        "from i8 to i32",
    );
    let cluster = TestCluster::start(1, 1, OtherResponse::default);
    assert_refused(cluster.deploy(Old::default).try_restart(1), "would be read as `Mul`");
    let mut cluster = TestCluster::start(1, 1, Keyed::default).deploy(KeyedRenamed::default);
    assert_refused(cluster.try_restart(1), "seems to be renamed");
    assert_refused(cluster.deploy(Signed::default).try_restart(1), "`State.sum` changed its type");
    let mut cluster = TestCluster::start(1, 1, Old::default).deploy(OtherResponse::default);
    assert_refused(cluster.try_restart(1), "variant `Response::Mul` moved");
    assert_refused(
        cluster.deploy(OtherField::default).try_restart(1),
        "`State.sum` seems to be renamed to `total`",
    );
}
