//! One flipped bit in a chosen record of the shared log costs no intact entry, and stops no other group.

use super::*;

const GROUP: u8 = 1;
const ENTRY: u8 = 3;
const COMMITS: u8 = 8;
/// Positions in a record: a byte of its header, and one of its payload.
const IN_HEADER: u64 = 33;
const IN_PAYLOAD: u64 = 58;

struct Record {
    file: String,
    at: u64,
    kind: u8,
    payload: Vec<u8>,
}

/// The changes in the shared log of node 1.
fn records(place: &Place) -> Vec<Record> {
    let (disk, mut records) = (world::machine().disk(place.dir(1).join("groups")), Vec::new());
    for file in disk.list().unwrap().into_iter().filter(|name| name.ends_with(".seg")) {
        let (bytes, mut at) = (disk.contents(&file).unwrap(), 4096);
        while matches!(bytes[at + 44], 1 | 3) {
            let len = u32::from_le_bytes(bytes[at + 8..at + 12].try_into().unwrap()) as usize;
            if bytes[at + 44] == 1 {
                let payload = bytes[at + 48..at + 48 + len].to_vec();
                records.push(Record { file: file.clone(), at: at as u64, kind: payload[0], payload });
            }
            at += (48 + len).next_multiple_of(8);
        }
    }
    records
}

fn flip(place: &Place, record: &Record, within: u64) {
    world::machine().disk(place.dir(1).join("groups")).rot(&record.file, record.at + within, |byte| byte ^ 1);
}

fn holds(record: &Record, text: &str) -> bool {
    record.kind == ENTRY && position(&record.payload, text.as_bytes()).is_some()
}

fn new_place() -> Place {
    let place = Place::new();
    world::machine().mount(place.dir(1).join("groups")).unwrap();
    place
}

/// A stopped node with the only copies of two groups. Group 1 has the lines.
async fn stopped(written: &[String], with: impl Fn(Builder) -> Builder) -> Place {
    let place = new_place();
    let mut limits = Limits::default();
    limits.log_bytes = 4 << 20;
    let [one] = fleets_with(&place, limits, with).await;
    for group in [1, 2] {
        one.create(group, Placement::voters([1])).await.unwrap();
    }
    write(&one, 2, "other").await;
    for line in written {
        pass(1).await;
        write(&one, 1, line).await;
    }
    pass(1).await;
    one.shutdown().await;
    place
}

fn six_lines() -> Vec<String> {
    (0..6).map(|number| format!("line {number}")).collect()
}

async fn recovered_lines(place: &Place) -> Result<Vec<String>, String> {
    let one = start(place.builder(1)).await;
    pass(3).await;
    one.recover(place.path("survivors")).await.unwrap();
    hasty(&one).group(1).read(|lines| lines.0.clone()).await.map_err(|error| error.to_string())
}

#[tokio::test(crate = "world")]
async fn one_bit_in_the_header_of_a_committed_index_loses_no_intact_entry() {
    let place = stopped(&six_lines(), |builder| builder).await;
    let records = records(&place);
    let first = records.iter().position(|record| holds(record, "line 0")).unwrap();
    flip(&place, records[first..].iter().find(|record| record.kind == COMMITS).unwrap(), IN_HEADER);
    assert_eq!(recovered_lines(&place).await, Ok(six_lines()));
}

#[tokio::test(crate = "world")]
async fn one_bit_in_the_description_of_a_group_loses_no_intact_entry() {
    let place = stopped(&six_lines(), |builder| builder).await;
    flip(&place, records(&place).iter().find(|record| record.kind == GROUP).unwrap(), IN_PAYLOAD);
    assert_eq!(recovered_lines(&place).await, Ok(six_lines()));
}

#[tokio::test(crate = "world")]
async fn a_lost_entry_of_any_size_that_the_snapshot_covers_stops_no_group() {
    for padding in [16, 24, 32] {
        let mut written = six_lines();
        written[0].push_str(&".".repeat(padding));
        let with = |builder: Builder| builder.snapshot_every(5).snapshot_keep(100);
        let place = stopped(&written, with).await;
        flip(&place, records(&place).iter().find(|record| holds(record, "line 0")).unwrap(), IN_HEADER);
        let one = start(with(place.builder(1))).await;
        pass(3).await;
        assert_eq!(one.status().await.unwrap().ill_count, 0, "a padding of {padding}");
        one.shutdown().await;
    }
}

#[tokio::test(crate = "world")]
async fn a_group_that_is_created_after_a_salvage_runs() {
    for wait_ms in [0, 1200, 1500] {
        let place = new_place();
        let [one, two, three] = fleets(&place).await;
        one.create(1, Placement::voters([1, 2, 3])).await.unwrap();
        write(&one, 1, "a").await;
        pass(1).await;
        write(&one, 1, "b").await;
        for fleet in [one, two, three] {
            fleet.shutdown().await;
        }
        flip(&place, records(&place).iter().find(|record| record.kind == COMMITS).unwrap(), IN_PAYLOAD);
        let later = async |id| {
            World::pass(Duration::from_millis(wait_ms)).await;
            start(place.builder(id)).await
        };
        let (one, two, three) = tokio::join!(start(place.builder(1)), later(2), later(3));
        let created = one.create(2, Placement::voters([1])).await.map(drop);
        pass(5).await;
        assert_eq!(lines(&one, 1).await, ["a", "b"]);
        let written = hasty(&one).group(2).propose("c".to_owned()).await;
        assert!(written.is_ok(), "{wait_ms} ms: {created:?}, then {:?}", one.group(2).status().await);
        for fleet in [one, two, three] {
            fleet.shutdown().await;
        }
    }
}
