//! A wrong state never destroys a good one: neither by a snapshot that a member builds, nor by one that it sends.

use std::path::{Path, PathBuf};

use super::*;

const MOMENT: Duration = Duration::from_secs(15);

fn saved_in(dir: impl AsRef<Path>) -> Vec<PathBuf> {
    let files = fs::list(dir).unwrap().into_iter();
    files.filter(|file| file.name().starts_with("diverged-")).map(|file| file.path).collect()
}

/// Takes all but one MiB of the disk.
fn write_ballast() {
    let ballast = fs::File::create("/data/ballast").unwrap();
    ballast.set_len(ballast.free().unwrap() - (1 << 20)).unwrap();
}

fn often(_: NodeId, builder: Builder) -> Builder {
    builder.snapshot_every(20).snapshot_keep(0)
}

/// The same tests for a node and for a group. `Cluster` and `program` come from the surrounding module.
macro_rules! tests {
    () => {
        /// Each member has the balance 100, and no snapshot of it.
        fn start(size: u64) -> Cluster<0> {
            let mut cluster = TestCluster::start(1, size, program());
            cluster.propose(Order::PayQuietly(100)).unwrap();
            cluster.pass(MOMENT);
            cluster
        }

        fn deploy<const OLD: u64, const NEW: u64>(cluster: Cluster<OLD>, ids: &[NodeId]) -> Cluster<NEW> {
            let mut cluster = cluster.deploy(program());
            ids.iter().for_each(|id| cluster.shutdown(*id));
            ids.iter().for_each(|id| cluster.restart(*id));
            cluster.leader();
            cluster
        }

        /// Pays 300, or 270 after fees, in enough entries for a snapshot.
        fn pay<const FEE: u64>(cluster: &mut Cluster<FEE>) {
            (0..30).for_each(|_| _ = cluster.propose(Order::PayQuietly(10)).unwrap());
            cluster.pass(MOMENT);
        }

        /// Pays, and nearly fills the disks of these members for a while, so that they build snapshots.
        fn pay_and_run_short<const FEE: u64>(cluster: &mut Cluster<FEE>, ids: &[NodeId]) {
            pay(cluster);
            for id in ids {
                cluster.run(*id, async |_| write_ballast());
                // A quiesced replica would not notice the lack of space.
                cluster.restart(*id);
                cluster.pass(2 * MOMENT);
                cluster.run(*id, async |_| fs::remove_file("/data/ballast").unwrap());
                cluster.pass(MOMENT);
            }
        }

        /// The balance of node 3 once it has caught up, and the number of its saved states.
        fn third<const FEE: u64>(cluster: &mut Cluster<FEE>) -> (u64, usize) {
            until(cluster, |cluster| cluster.read_stale(3, |it| it.balance) >= 369);
            (cluster.read_stale(3, |it| it.balance), cluster.run(3, async |_| saved_in("/data").len()))
        }

        #[test]
        fn a_member_that_differs_from_its_past_keeps_the_way_back() {
            let mut cluster = deploy::<0, 1>(start(1), &[1]);
            pay(&mut cluster);
            let mut cluster = deploy::<1, 0>(deploy::<1, 1>(cluster, &[1]), &[1]);
            assert_eq!((cluster.read(|it| it.balance), has_alarm(&mut cluster)), (Ok(400), false));
        }

        #[test]
        fn an_operator_accepts_the_new_state() {
            let mut cluster = deploy::<0, 1>(start(1), &[1]);
            pay(&mut cluster);
            assert!(has_alarm(&mut cluster));
            cluster.run(1, async |_| fs::remove_file("/data/checksums").unwrap());
            cluster.kill(1);
            cluster.restart(1);
            cluster.pass(MOMENT);
            // A snapshot has the new state now.
            let mut cluster = deploy::<1, 0>(cluster, &[1]);
            assert_eq!((cluster.read(|it| it.balance), has_alarm(&mut cluster)), (Ok(369), false));
        }

        #[test]
        fn a_lack_of_space_ends_the_way_back_but_not_the_alarm() {
            let mut cluster = deploy::<0, 1>(start(1), &[1]);
            pay_and_run_short(&mut cluster, &[1]);
            let mut cluster = deploy::<1, 0>(cluster, &[1]);
            assert_eq!((cluster.read(|it| it.balance), has_alarm(&mut cluster)), (Ok(369), true));
        }

        #[test]
        fn a_leader_that_differs_from_its_past_does_not_overwrite_the_last_good_state() {
            let mut cluster = deploy::<0, 1>(start(3), &[1, 2]);
            cluster.shutdown(3);
            pay(&mut cluster);
            let mut cluster = cluster.deploy(program::<0>());
            cluster.restart(3);
            assert_eq!(third(&mut cluster), (400, 0));
        }

        #[test]
        fn a_member_that_lags_catches_up_if_all_differ_from_their_past() {
            let mut cluster = deploy::<0, 1>(start(3), &[1, 2, 3]);
            cluster.shutdown(3);
            pay_and_run_short(&mut cluster, &[1, 2]);
            cluster.restart(3);
            assert_eq!(third(&mut cluster), (369, 1));
        }

        #[test]
        fn a_member_without_an_alarm_keeps_its_state_until_it_is_saved() {
            let mut cluster = start(3);
            // A folder takes the name of the temporary file.
            let blocked = &format!("{SAVED}.unfinished");
            cluster.run(3, async |_| fs::create_dir(blocked).unwrap());
            cluster.shutdown(3);
            let mut cluster = deploy::<0, 1>(cluster, &[1, 2]);
            pay_and_run_short(&mut cluster, &[1, 2]);
            let mut cluster = cluster.deploy(program::<0>());
            cluster.restart(3);
            until(&mut cluster, |cluster| {
                let alarms = cluster.run(3, async |handle| node_of(handle).status().alarms);
                alarms.iter().any(|alarm| alarm.text.contains("cannot be saved first"))
            });
            assert_eq!(cluster.read_stale(3, |it| it.balance), 100);
            cluster.run(3, async |_| fs::remove_dir_all(blocked).unwrap());
            // Its own program applies the entries after the snapshot without a fee.
            assert!(matches!(third(&mut cluster), (369..400, 1)));
            cluster.run(3, async |handle| assert_eq!(saved_balance(handle).await, 100));
        }

        #[test]
        fn a_healthy_voter_sends_the_snapshot_instead() {
            let mut cluster = start(3);
            cluster.shutdown(3);
            let mut cluster = deploy::<0, 1>(cluster, &[1]);
            pay_and_run_short(&mut cluster, &[1]);
            let mut cluster = cluster.deploy(program::<0>());
            // Node 1 is the only possible leader when node 3 returns.
            cluster.cut(&[2]);
            cluster.restart(3);
            cluster.pass(2 * MINUTE);
            cluster.heal();
            assert_eq!(third(&mut cluster).0, 400);
        }

        fn until<const FEE: u64>(cluster: &mut Cluster<FEE>, is_done: impl Fn(&mut Cluster<FEE>) -> bool) {
            while !is_done(cluster) {
                assert!(cluster.elapsed() < 30 * MINUTE);
                cluster.pass(MOMENT);
            }
        }

        fn has_alarm<const FEE: u64>(cluster: &mut Cluster<FEE>) -> bool {
            cluster.pass(3 * MINUTE);
            cluster.run(1, async |handle| !node_of(handle).divergences().is_empty())
        }
    };
}

mod node {
    use super::*;

    type Cluster<const FEE: u64> = TestCluster<Account<FEE>>;
    const SAVED: &str = "/data/diverged-1.backup";

    fn program<const FEE: u64>() -> Program<Account<FEE>> {
        Program::new(Account::default).options(often)
    }

    fn node_of<S: StateMachine>(node: &Node<S>) -> &Node<S> {
        node
    }

    async fn saved_balance(_: &Node<Account>) -> u64 {
        read_backup(SAVED, <Account>::default()).unwrap().0.balance
    }

    tests!();

    #[test]
    fn a_requested_snapshot_is_refused() {
        let mut cluster = deploy::<0, 1>(start(1), &[1]);
        assert_contains(alarm(&mut cluster, 1), "Go back to the former program");
        assert_contains(
            cluster.run(1, async |node| node.snapshot().await).unwrap_err(),
            "prevent the rollback",
        );
    }
}

mod group {
    use quorate_node::testing::ManyGroups;

    use super::*;

    type Cluster<const FEE: u64> = TestCluster<Account<FEE>, ManyGroups>;
    const SAVED: &str = "/data/diverged-group-7-1.backup";

    fn program<const FEE: u64>() -> Program<Account<FEE>, ManyGroups> {
        Program::fleet([7], |_| Account::default()).options(often)
    }

    fn node_of<S: StateMachine>(fleet: &Fleet<S>) -> &Node<()> {
        fleet.node()
    }

    async fn saved_balance(fleet: &Fleet<Account>) -> u64 {
        fleet.remove(7).await.unwrap();
        fleet.restore(SAVED).await.unwrap();
        fleet.group(7).read(|it| it.balance).await.unwrap()
    }

    tests!();
}

/// Adds up the lengths of its commands, and a fee for each.
#[derive(Default, Clone, Serialize, Deserialize)]
struct Meter {
    total: usize,
    #[serde(skip)]
    fee: usize,
}

impl StateMachine for Meter {
    type Command = String;
    type Response = ();

    fn apply(&mut self, _: u64, text: String) {
        self.total += text.len() + self.fee;
    }
}

#[tokio::test(crate = "world")]
async fn the_log_for_a_rollback_does_not_fill_the_disk() {
    let place = Place::new();
    world::machine().disk(place.dir(1)).set_capacity(Some(32 << 20));
    let start = async |fee| {
        place.builder(1).log_bytes_min(1 << 20).bootstrap().start(Meter { total: 0, fee }).await.unwrap()
    };
    let node = start(0).await;
    node.propose(String::new()).await.unwrap();
    node.shutdown().await;
    let (node, mut megabytes) = (start(1).await, 0);
    while node.status().snapshot.is_none() {
        node.propose("x".repeat(1_000_000)).await.unwrap();
        World::pass(Duration::from_millis(500)).await;
        megabytes += 1;
    }
    assert!((4..=9).contains(&megabytes), "{megabytes}");

    // The snapshot contains the mismatch. A replay does not blame the former program for it, and the alarm stays.
    node.propose(String::new()).await.unwrap();
    node.shutdown().await;
    let found = quorate_node::divergence::replay(place.dir(1), Meter { total: 0, fee: 0 }).unwrap();
    assert!(matches!(found.verdict, quorate_node::divergence::ReplayVerdict::NotCompared { .. }), "{found}");
    assert_eq!(start(0).await.divergences().len(), 1);
}

#[tokio::test(crate = "world")]
async fn a_disputed_state_on_disk_is_saved_before_a_snapshot_replaces_it() {
    let (place, applied) = (Place::new(), Arc::default());
    let start = async |id| book::start(member(&place, id).log_bytes_min(1 << 20), &applied).await;
    let (one, _two, three) = (start(1).await, start(2).await, start(3).await);
    book::add(&one, ["apple".to_owned()]).await;
    book::words(&three).await;
    three.shutdown().await;
    let file = place.dir(3).join("state/1/pages");
    let mut pages = fs::read(&file).unwrap();
    pages[2] ^= 2;
    fs::write(&file, pages).unwrap();
    let three = start(3).await;
    let disputed = book::words(&three).await;
    assert_eq!(outvoted(&one.verify().await), [3]);
    three.shutdown().await;
    let reached = one.applied();
    while one.status().purged <= reached {
        book::add(&one, ["w".repeat(500_000)]).await;
        World::pass(Duration::from_millis(200)).await;
    }
    let three = start(3).await;
    crate::common::until(|| three.is_serving()).await;
    assert!(book::words(&three).await.contains("apple"));
    let [saved] = saved_in(place.dir(3)).try_into().unwrap();
    assert_eq!(read_backup(saved, crate::common::Words::default()).unwrap().0.0, disputed);
}
