//! The cluster's time, timers, and the replicated metadata.

use std::ops::Range;
use std::time::{Duration, SystemTime};

use quorate_host::Host;
use quorate_node::testing::{Program, TestCluster};
use quorate_node::{AlarmKind, Disk, NodeId, ProposeError, ReplicatedMetadata, StateMachine, Time};

use crate::common::timers::{FiledTimers, Renewals, Timers, WithTimers};
use crate::common::{Place, world};

const YEAR_MS: i64 = 365 * 24 * 3600 * 1000;
const SECOND: Duration = Duration::from_secs(1);
/// The errors that a stop of all members may leave: it costs up to six heartbeats, and gains nothing.
const AFTER_STOP_MS: Range<i64> = -18_200..100;

fn start<S: WithTimers>() -> TestCluster<S> {
    TestCluster::start(1, 3, S::program())
}

/// Sets a timer that never rings, and returns by how many milliseconds the cluster's time is ahead of the right one.
fn error_ms<S: WithTimers>(cluster: &mut TestCluster<S>) -> i64 {
    let (_, time) = cluster.propose(u64::MAX).unwrap();
    time.as_millis() as i64 - 1_800_000_000_000 - cluster.elapsed().as_millis() as i64
}

fn clock_alarms<S: StateMachine>(cluster: &mut TestCluster<S>) -> Vec<String> {
    cluster.pass(130 * SECOND);
    let leader = cluster.leader();
    let alarms = cluster.run(leader, async |node| node.status().alarms);
    alarms.into_iter().filter(|alarm| alarm.kind == AlarmKind::ClockDrift).map(|alarm| alarm.text).collect()
}

fn stop_all<S: StateMachine>(cluster: &mut TestCluster<S>, time: Duration, started: &[NodeId]) {
    cluster.ids().into_iter().for_each(|id| cluster.kill(id));
    cluster.pass(time);
    started.iter().for_each(|id| cluster.restart(*id));
}

fn timers_ring_once_and_in_time<S: WithTimers>() {
    let mut cluster = start::<S>();
    let set = [20, 5, 5, 200, 500].map(|seconds| cluster.propose_on(2, seconds).unwrap().0);
    let last = cluster.run(1, async |node| node.applied()).unwrap();
    cluster.pass(30 * SECOND);
    assert_eq!(cluster.run(1, async |node| node.applied()), Some(last + 3), "one entry for each wake");
    cluster.fail_power(1);
    cluster.pass(200 * SECOND);
    stop_all(&mut cluster, 100 * SECOND, &[1, 2, 3]);
    cluster.pass(200 * SECOND);
    cluster.settle_by(S::timers).unwrap();
    let (ids, late): (Vec<_>, Vec<_>) = cluster.read(S::timers).unwrap().rung.into_iter().unzip();
    assert_eq!(ids, [set[1], set[2], set[0], set[3], set[4]]);
    assert!(late[..4].iter().all(|late| *late < SECOND / 10), "{late:?}");
    // After the stop, the time catches up by 1 %. The leader learns of that only in its rounds, which are 15 s apart here.
    assert!(late[4] < SECOND / 10 + 15 * SECOND / 100, "{late:?}");
    assert!(AFTER_STOP_MS.contains(&error_ms(&mut cluster)));
}

#[test]
fn timers_ring_once_and_in_time_in_memory() {
    timers_ring_once_and_in_time::<Timers>();
}

#[test]
fn timers_ring_once_and_in_time_on_disk() {
    timers_ring_once_and_in_time::<Disk<FiledTimers>>();
}

#[test]
fn one_wrong_clock_moves_no_time_and_raises_an_alarm() {
    for offset in [13 * YEAR_MS, -50 * YEAR_MS] {
        let mut cluster = start::<Timers>();
        cluster.set_clock(1, offset);
        assert_eq!(cluster.leader(), 1);
        assert!(error_ms(&mut cluster).abs() < 100);
        let alarms = clock_alarms(&mut cluster);
        assert!(alarms.len() == 1 && alarms[0].contains("clock of node 1 differs"), "{alarms:?}");

        // Without entries for a long time, and with only one right clock left.
        cluster.run(1, async |node| node.transfer_leader(2).await).unwrap();
        cluster.pass(200 * SECOND);
        cluster.kill(2);
        assert!(error_ms(&mut cluster).abs() < 200);

        stop_all(&mut cluster, 100 * SECOND, &[1, 3]);
        assert!(AFTER_STOP_MS.contains(&error_ms(&mut cluster)));
        cluster.restart(2);
        cluster.set_clock(1, 0);
        assert_eq!(clock_alarms(&mut cluster), [""; 0]);
    }
}

#[test]
fn the_time_follows_a_majority_slowly_and_never_goes_back() {
    let mut cluster = start::<Timers>();
    error_ms(&mut cluster);
    [2, 3].into_iter().for_each(|id| cluster.set_clock(id, 3_600_000));
    cluster.pass(400 * SECOND);
    cluster.kill(1);
    let (gained, one_percent) = (error_ms(&mut cluster), cluster.elapsed().as_millis() as i64 / 100);
    assert!((3000..one_percent).contains(&gained), "{gained}");
    assert_eq!(clock_alarms(&mut cluster), [""; 0]);
    stop_all(&mut cluster, SECOND, &[1, 2, 3]);
    assert!(
        error_ms(&mut cluster) < cluster.elapsed().as_millis() as i64 / 100,
        "a known offset is no elapsed time"
    );

    // Only snapshots know the last timestamp.
    cluster.settle().unwrap();
    for id in cluster.ids() {
        cluster.run(id, async |node| node.snapshot().await).unwrap();
        cluster.set_clock(id, -YEAR_MS);
    }
    let before = cluster.read(|timers| timers.now).unwrap();
    stop_all(&mut cluster, SECOND, &[1, 2, 3]);
    let (_, after) = cluster.propose(5).unwrap();
    assert!(before <= after && after < before + 100 * SECOND);
    cluster.pass_until(10 * SECOND, |timers| timers.rung.len() == 1).unwrap();
}

#[test]
fn a_step_of_the_date_just_before_a_shutdown_and_a_reboot_is_no_elapsed_time() {
    let mut cluster = TestCluster::start(1, 1, Timers::program());
    cluster.propose(3600).unwrap();
    cluster.pass(2 * SECOND);
    cluster.set_clock(1, 3_600_000);
    cluster.run(1, async |node| node.shutdown().await);
    cluster.fail_power(1);
    cluster.restart(1);
    assert!(AFTER_STOP_MS.contains(&error_ms(&mut cluster)));
}

#[test]
fn a_step_of_the_date_that_could_not_be_stored_is_stored_later() {
    let mut cluster = TestCluster::start(1, 1, Timers::program());
    cluster.propose(3600).unwrap();
    cluster.pass(2 * SECOND);
    cluster.fill_disk(1);
    cluster.set_clock(1, 3_600_000);
    cluster.pass(SECOND);
    cluster.free_disk(1);
    cluster.run(1, async |node| node.shutdown().await);
    cluster.fail_power(1);
    cluster.restart(1);
    assert!(AFTER_STOP_MS.contains(&error_ms(&mut cluster)));
}

#[test]
fn the_time_goes_on_at_once_if_a_voter_returns_in_place_of_another() {
    let mut cluster = TestCluster::start(1, 3, Timers::program().heartbeat(SECOND / 10));
    let leader = cluster.leader();
    let returning = leader % 3 + 1;
    let leaving = returning % 3 + 1;
    error_ms(&mut cluster);
    cluster.kill(returning);
    cluster.pass(20 * SECOND);
    let before = error_ms(&mut cluster);

    // The round for this command begins while neither voter responds.
    cluster.cut(&[leaving]);
    cluster.spawn(leader, |node| async move { drop(node.propose(u64::MAX).await) });
    cluster.pass(SECOND / 20);
    cluster.restart(returning);
    cluster.pass(3 * SECOND);

    let loss = before - error_ms(&mut cluster);
    assert!(loss < 600, "{loss} ms");
}

#[test]
fn a_short_absence_of_a_needed_voter_costs_little_time() {
    let mut cluster = TestCluster::start(1, 5, Timers::program().heartbeat(SECOND / 10));
    let leader = cluster.leader();
    let followers = Vec::from_iter(cluster.ids().into_iter().filter(|id| *id != leader));
    error_ms(&mut cluster);
    cluster.pass(2 * SECOND);
    cluster.cut(&followers[..2]);
    let before = error_ms(&mut cluster);

    // The round for this command reads two clocks at once, and the third much later.
    cluster.kill(followers[2]);
    cluster.spawn(leader, |node| async move { drop(node.propose(u64::MAX).await) });
    cluster.pass(SECOND * 6 / 10);
    cluster.restart(followers[2]);
    cluster.pass(3 * SECOND);

    let loss = before - error_ms(&mut cluster);
    assert!(loss < 300, "{loss} ms");
}

#[test]
fn a_new_member_knows_the_time_when_it_is_ready() {
    let mut cluster = start::<Timers>();
    error_ms(&mut cluster);
    cluster.pass(600 * SECOND);
    let new = cluster.add_member();
    cluster.run(new, async |node| node.ready(60 * SECOND).await).unwrap();
    let time = cluster.run(new, async |node| node.time()).unwrap();
    let error = time.as_millis() as i64 - 1_800_000_000_000 - cluster.elapsed().as_millis() as i64;
    assert!(error.abs() < 1000, "{error} ms");
}

#[test]
fn timers_ring_while_the_disks_are_full() {
    let mut cluster = start::<Timers>();
    cluster.propose(200).unwrap();
    cluster.ids().into_iter().for_each(|id| cluster.fill_disk(id));
    cluster.pass(100 * SECOND);
    assert!(cluster.propose(1).is_err());
    cluster.pass_until(110 * SECOND, |timers| timers.rung.len() == 1).unwrap();
}

#[test]
fn commands_that_are_proposed_together_are_stamped() {
    let mut cluster = start::<Timers>();
    for id in [1, 2] {
        cluster.pass(SECOND);
        let (now, results) =
            cluster.run(id, async |node| (Host::default().now(), node.propose_many(vec![9, 9]).await));
        for (_, time) in results.into_iter().map(Result::unwrap) {
            assert!(SystemTime::from(time + SECOND / 10).duration_since(now).unwrap() < SECOND / 5);
        }
    }
}

/// The next version of [`Timers`], which wakes in another way.
#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
#[serde(transparent)]
struct Later(Timers);

impl StateMachine for Later {
    type Command = u64;
    type Response = (u64, Time);
    const COMMAND_VERSION: u32 = 1;
    const WAKE_VERSION: u32 = 1;

    fn command_version(_seconds: &u64) -> u32 {
        0
    }

    fn apply(&mut self, index: u64, seconds: u64) -> (u64, Time) {
        self.0.apply(index, seconds)
    }

    fn clock(&mut self) -> Option<&mut Time> {
        self.0.clock()
    }

    fn next_wake(&self) -> Option<Time> {
        self.0.next_wake()
    }

    fn wake(&mut self, _index: u64) {
        self.0.due.clear();
    }
}

#[test]
fn timers_wait_until_all_members_wake_alike() {
    let mut cluster = start::<Timers>().deploy(Program::new(Later::default));
    cluster.restart(2);
    cluster.restart(3);
    cluster.run(2, async |node| node.transfer_leader(2).await).unwrap();
    cluster.propose(1).unwrap();
    cluster.pass(30 * SECOND);
    assert_eq!(cluster.read(|later| later.0.due.len()).unwrap(), 1);
    cluster.restart(1);
    cluster.pass_until(100 * SECOND, |later| later.0.due.is_empty()).unwrap();
}

#[test]
fn the_checks_of_states_give_time_and_wake() {
    quorate_node::check_state_machine(Timers::default, [1, 3, 0, 2, 9, 1]).unwrap();
    quorate_node::check_disk_state_machine(FiledTimers::open, [1, 3, 0, 2, 9, 1]).unwrap();
}

#[test]
fn the_metadata_changes_only_at_its_revision_and_reaches_all_members() {
    let program = Timers::program().options(|id, builder| if id == 3 { builder.log_only() } else { builder });
    let mut cluster = TestCluster::start(1, 3, program);
    let set = |cluster: &mut TestCluster<Timers>, revision, bytes: Vec<u8>| {
        cluster.run(2, async |node| node.set_metadata(revision, bytes).await)
    };
    cluster.kill(3);
    assert_eq!(set(&mut cluster, 0, vec![1]), Ok(true), "a quorum is enough");
    cluster.restart(3);
    cluster.pass(20 * SECOND);
    assert_eq!((set(&mut cluster, 0, vec![1]), set(&mut cluster, 0, vec![2])), (Ok(true), Ok(false)));
    let too_large = set(&mut cluster, 0, vec![0; ReplicatedMetadata::BYTES_MAX + 1]);
    assert!(matches!(too_large, Err(ProposeError::TooLarge { .. })));
    cluster.settle().unwrap();
    cluster.run(1, async |node| node.snapshot().await).unwrap();
    cluster.restart(1);
    for id in cluster.ids() {
        assert_eq!(cluster.run(id, async |node| node.metadata().bytes), [1][..]);
    }
}

#[tokio::test(crate = "world")]
async fn time_and_metadata_continue_after_a_restore_and_a_recovery() {
    let place = Place::new();
    let node = place.builder(1).bootstrap().start(Timers::default()).await.unwrap();
    let (_, before) = node.propose(u64::MAX).await.unwrap();
    node.set_metadata(0, "metadata").await.unwrap();
    node.backup_to(place.path("backup")).await.unwrap();
    node.shutdown().await;
    world::machine().set_wall_clock_offset(-YEAR_MS);
    quorate_node::recovery::recover(place.dir(1), &[], 0, Timers::default()).unwrap();
    quorate_node::recovery::restore(place.path("backup"), place.dir(2), 2, Timers::default()).unwrap();
    for id in [1, 2] {
        let node = place.builder(id).start(Timers::default()).await.unwrap();
        assert_eq!(node.metadata().bytes, b"metadata"[..]);
        assert!((before..before + SECOND).contains(&node.time().unwrap()));
        assert!(node.propose(1).await.unwrap().1 >= before);
    }
}

/// On the real machine, where the files of the state are.
#[tokio::test]
async fn time_and_metadata_continue_after_a_restore_and_a_recovery_on_disk() {
    let place = Place::new();
    let node = place.builder(1).bootstrap().start_on_disk(FiledTimers::open).await.unwrap();
    let (_, before) = node.propose(u64::MAX).await.unwrap();
    node.set_metadata(0, "metadata").await.unwrap();
    node.backup_to(place.path("backup")).await.unwrap();
    node.shutdown().await;
    quorate_node::recovery::recover_on_disk(place.dir(1), &[], 0, FiledTimers::open).unwrap();
    quorate_node::recovery::restore_on_disk(place.path("backup"), place.dir(2), 2, FiledTimers::open)
        .unwrap();
    for id in [1, 2] {
        let node = place.builder(id).start_on_disk(FiledTimers::open).await.unwrap();
        assert!(node.metadata().bytes == "metadata" && node.time() >= Some(before));
        node.shutdown().await;
    }
}

#[tokio::test(crate = "world")]
async fn a_state_on_disk_takes_its_snapshot_later_if_there_are_no_file_descriptors() {
    // This storage engine has its file on the real machine.
    let (place, real) = (Place::new(), tempfile::tempdir().unwrap());
    let open = move |_: &std::path::Path| FiledTimers::open(real.path());
    let node = place.builder(1).bootstrap().start_on_disk(open).await.unwrap();
    let (index, _) = node.propose(u64::MAX).await.unwrap();
    let disk = world::machine().disk(place.dir(1));
    disk.set_out_of_descriptors(true);
    let error = node.snapshot().await.unwrap_err();
    assert!(error.to_string().contains("open files"), "{error}");
    // Time in which the disk would come to count as full, and refuse commands.
    tokio::time::sleep(3 * SECOND).await;
    node.propose(u64::MAX).await.unwrap();
    disk.set_out_of_descriptors(false);
    assert!(node.snapshot().await.unwrap() >= index);
    node.propose(u64::MAX).await.unwrap();
    node.shutdown().await;
}

#[test]
fn a_small_command_with_a_time_passes_large_ones_that_wait() {
    let mut cluster = TestCluster::start(1, 3, Program::new(|| Renewals(Some(Time::default()))));
    cluster.propose(String::new()).unwrap();
    for through in [1, 2] {
        let done = cluster.run(through, async |node| {
            let done = std::cell::Cell::new(0);
            let large = async |_| node.propose("x".repeat(600_000)).await.map(|()| done.set(done.get() + 1));
            let small = async {
                tokio::task::yield_now().await;
                node.propose(String::new()).await.map(|()| done.get())
            };
            tokio::join!(futures_util::future::try_join_all((0..12).map(large)), small).1.unwrap()
        });
        assert!(done < 8, "{done} large commands came first");
    }
}
