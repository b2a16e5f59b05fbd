//! A state that differs does not spread, and each alarm can be ended.

use super::*;

fn program<const FEE: u64>(options: fn(NodeId, Builder) -> Builder) -> Program<Account<FEE>> {
    Program::new(Account::default).options(options)
}

fn with_second_flipped(options: fn(NodeId, Builder) -> Builder) -> TestCluster<Account> {
    let mut cluster = TestCluster::start(1, 3, program(options));
    cluster.propose(Order::Pay(10)).unwrap();
    cluster.pass(MINUTE / 6);
    cluster.read_stale(2, |it| it.memory.flip());
    cluster
}

/// Makes the outvoted node 2 the only possible leader, while node 3 needs a snapshot. Then node 1 returns.
fn after_an_outvoted_leader(options: fn(NodeId, Builder) -> Builder) -> TestCluster<Account> {
    let mut cluster = with_second_flipped(options);
    assert_eq!(outvoted(&verify(&mut cluster, 1)), [2]);
    cluster.kill(3);
    for _ in 0..20 {
        cluster.propose_on(1, Order::Pay(1)).unwrap();
    }
    cluster.pass(MINUTE);
    cluster.run(2, async |node| node.snapshot().await.unwrap());
    cluster.pass(MINUTE);
    cluster.kill(1);
    cluster.restart(3);
    cluster.pass(2 * MINUTE);
    verify(&mut cluster, 3);
    cluster.restart(1);
    cluster.pass(2 * MINUTE);
    cluster
}

#[test]
fn a_member_that_has_stopped_serving_sends_no_snapshot() {
    let mut cluster = after_an_outvoted_leader(|_, builder| builder.snapshot_keep(0));
    assert_eq!(cluster.run(3, async |node| node.read(|it| it.memory.get()).await), Ok(0));
}

#[test]
fn beside_a_log_only_member_a_restart_or_a_refill_ends_the_alarm() {
    for is_known in [true, false] {
        let mut cluster =
            with_second_flipped(|id, builder| if id == 3 { builder.log_only() } else { builder });
        if is_known {
            assert_eq!(verify(&mut cluster, 1).divergences().count(), 2);
        }
        cluster.shutdown(2);
        cluster.restart(2);
        cluster.pass(MINUTE);
        if !is_known {
            cluster.run(1, async |node| node.refill(2, Some(1)).await).unwrap();
        }
        assert!(verify(&mut cluster, 1).all_agree());
    }
}

#[test]
fn without_scheduled_comparisons_a_member_stays_outvoted_until_it_is_compared() {
    let mut cluster = with_second_flipped(|_, builder| builder);
    assert_eq!(outvoted(&verify(&mut cluster, 1)), [2]);
    let mut cluster = cluster.deploy(program::<0>(|_, builder| builder.verify_every(None)));
    cluster.restart(2);
    assert!(!cluster.run(2, async |node| node.is_serving()));
    assert!(verify(&mut cluster, 1).all_agree());
    assert_eq!(alarm(&mut cluster, 2), "");
}

#[test]
fn a_changed_apply_can_halt_a_rolling_upgrade() {
    let (cluster, _) = cluster_after(1, [Order::Pay(10)]);
    let mut cluster = cluster.deploy(program::<1>(|_, builder| builder));
    cluster.shutdown(1);
    cluster.restart(1);
    assert_eq!(cluster.run(1, async |node| node.ready(MINUTE).await), Err(NotReady::Diverged));
}

#[test]
fn a_changed_apply_is_found_in_a_new_version_after_a_kill_and_a_backup_leaves_the_way_back() {
    let (mut cluster, _) = cluster_after(1, [Order::PayQuietly(10)]);
    cluster.pass(5 * MINUTE);
    let mut cluster = cluster.deploy(Account::<1, 1>::default);
    cluster.kill(1);
    cluster.restart(1);
    cluster.run(1, async |node| drop(node.backup().await.unwrap()));
    assert_contains(alarm(&mut cluster, 1), "than before its restart");
    let mut cluster = cluster.upgrade(<Account>::default);
    assert_eq!((cluster.read_stale(1, |it| it.balance), alarm(&mut cluster, 1)), (10, String::new()));
}

#[test]
fn the_last_member_in_a_faulty_upgrade_differs_from_its_past_too() {
    let (cluster, _) = cluster_after(3, [Order::Pay(10)]);
    let mut cluster = cluster.deploy(Account::<1>::default);
    for id in [3, 2, 1] {
        cluster.shutdown(id);
        cluster.restart(id);
        cluster.pass(2 * MINUTE);
        verify(&mut cluster, id);
        assert_contains(alarm(&mut cluster, id), "than before its restart");
    }
}

#[test]
fn a_restart_does_not_make_a_contradicted_state_the_standard() {
    let (mut cluster, _) = cluster_after(2, [Order::Pay(10)]);
    cluster.read_stale(2, |it| it.memory.flip());
    verify(&mut cluster, 1);
    cluster.shutdown(1);
    for _ in 0..2 {
        cluster.shutdown(2);
        cluster.restart(2);
        cluster.read_stale(2, |it| it.memory.flip());
    }
    assert_contains(alarm(&mut cluster, 2), "than node 1");
}
