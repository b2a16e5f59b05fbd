//! A start with a damaged, unreadable or missing shared log destroys nothing that is intact.

use super::*;

const LINES: [&str; 6] = ["line 0", "line 1", "line 2", "line 3", "line 4", "line 5"];
/// Distance from a command back into the header of its record, in bytes.
const TO_HEADER: u64 = 50;

fn builder(place: &Place) -> Builder {
    place.builder(1).snapshot_every(4).snapshot_keep(100)
}

/// A stopped node with the only copies of two groups. Group 1 has [`LINES`]; its snapshot holds at least two, and not the last two.
async fn stopped_node(snapshot_keep: u64) -> Place {
    let place = Place::new();
    world::machine().mount(place.dir(1)).unwrap();
    let with = |builder: Builder| builder.snapshot_every(5).snapshot_keep(snapshot_keep);
    let [one] = fleets_with(&place, Limits::default(), with).await;
    for group in [1, 2] {
        one.create(group, Placement::voters([1])).await.unwrap();
    }
    for line in LINES {
        write(&one, 1, line).await;
        pass(1).await;
    }
    write(&one, 2, "other").await;
    replica(&one, 1, |status| status.snapshot_bytes > 0).await;
    one.shutdown().await;
    assert!(find(&place, 1, ".snap", LINES[1]).is_some() && find(&place, 1, ".snap", LINES[4]).is_none());
    place
}

/// Flips a bit of the log, this many bytes before `text`.
fn damage(place: &Place, text: &str, before: u64) {
    let (name, at) = find(place, 1, ".seg", text).unwrap();
    world::machine().disk(place.dir(1)).rot(&name, at - before, |byte| byte ^ 1);
}

async fn refusal(place: &Place) -> String {
    Fleet::start(builder(place), |_| Lines::default()).await.err().unwrap().to_string()
}

#[tokio::test(crate = "world")]
async fn a_failed_read_is_repeated_and_then_refuses_the_start() {
    let place = stopped_node(100).await;
    let (disk, (name, at)) =
        (world::machine().disk(place.dir(1)), find(&place, 1, ".seg", LINES[5]).unwrap());
    disk.fail_reads(&name, at..at + 1, u64::MAX);
    let refusal = refusal(&place).await;
    assert!(refusal.contains(".seg") && refusal.contains("Repair the disk"), "{refusal}");
    disk.heal();
    disk.fail_reads(&name, at..at + 1, 3);
    assert_eq!(lines(&start(builder(&place)).await, 1).await, LINES);
}

#[tokio::test(crate = "world")]
async fn a_lost_entry_that_the_snapshot_covers_stops_no_group() {
    for (snapshot_keep, before) in [(0, 0), (0, TO_HEADER), (100, 0), (100, TO_HEADER)] {
        let place = stopped_node(snapshot_keep).await;
        damage(&place, LINES[0], before);
        for _ in 0..2 {
            let one = start(builder(&place)).await;
            assert_eq!(lines(&one, 1).await, LINES);
            assert_eq!(lines(&one, 2).await, ["other"]);
            one.shutdown().await;
        }
    }
}

#[tokio::test(crate = "world")]
async fn the_last_entry_of_the_snapshot_may_be_lost_too() {
    let place = stopped_node(100).await;
    damage(&place, LINES.into_iter().rfind(|line| find(&place, 1, ".snap", line).is_some()).unwrap(), 0);
    assert_eq!(lines(&start(builder(&place)).await, 1).await, LINES);
}

#[tokio::test(crate = "world")]
async fn a_recovery_gets_the_snapshot_and_the_entries_up_to_the_next_hole() {
    // Two lost records in a row may include a vote. A single one stops the replica if the snapshot does not cover it.
    for (lost, kept) in [(&LINES[..2], &LINES[..]), (&LINES[4..5], &LINES[..4])] {
        let place = stopped_node(100).await;
        lost.iter().for_each(|line| damage(&place, line, 0));
        let one = start(builder(&place)).await;
        unhealthy(&one, 1, |problem| matches!(problem, HealthProblem::Damaged { .. })).await;
        assert!(find(&place, 1, ".seg", LINES[5]).is_some());
        assert_eq!(one.recover(place.path("survivors")).await.unwrap().created, 1);
        assert_eq!(lines(&one, 1).await, kept);
    }
}

#[tokio::test(crate = "world")]
async fn a_missing_folder_is_refused_until_it_is_declared_lost() {
    let place = stopped_node(100).await;
    let (folder, away) = (place.dir(1).join("groups"), place.dir(1).join("away"));
    fs::rename(&folder, &away).unwrap();
    assert!(refusal(&place).await.contains("fleet to declare its replicas lost"));
    fs::rename(&away, &folder).unwrap();
    let one = start(builder(&place)).await;
    assert_eq!(lines(&one, 1).await, LINES);
    one.shutdown().await;

    fs::rename(&folder, &away).unwrap();
    fs::remove_file(place.dir(1).join("fleet")).unwrap();
    let one = start(builder(&place)).await;
    unhealthy(&one, 1, |problem| matches!(problem, HealthProblem::Damaged { .. })).await;
    one.shutdown().await;
    fs::remove_dir_all(&folder).unwrap();
    fs::rename(&away, &folder).unwrap();
    assert!(refusal(&place).await.contains("an older copy"));
}
