//! Salvage of a damaged shared log, against a model of what was written.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use quorate_log::shared::{self, Opened, Options, Owner, Salvage, SharedLog, StoredGroup};
use quorate_log::sim_disk::{Fault, Left, PowerCut, SimDisk};
use quorate_log::testing::SegmentView;
use quorate_log::{Directory, LogError, StoredFile};

const OWNER: Owner = Owner { id: 77, openings: 1 };
const FILE_HEADER: u64 = 4096;
const RECORD_HEADER: u64 = 48;
const ENTRY: u8 = 3;

type Contents = (BTreeMap<u64, (StoredGroup, Vec<Bytes>)>, Option<Bytes>);

fn options() -> Options {
    Options::with_limit(0)
}

fn contents(log: &SharedLog<SimDisk>) -> Contents {
    let entries = |group: &StoredGroup| log.read(group.key, group.first..group.end, u64::MAX).unwrap();
    (
        log.groups().into_iter().map(|group| (group.key, (group.clone(), entries(&group)))).collect(),
        log.note(),
    )
}

fn salvage(disk: &SimDisk) -> Result<(Contents, Option<Salvage>), LogError> {
    let (opened, salvage) = shared::open_or_salvage(disk.clone(), OWNER, options())?;
    Ok((contents(&opened.log), salvage))
}

fn segments(disk: &SimDisk) -> Vec<String> {
    disk.list().unwrap().into_iter().filter(|name| name.ends_with(".seg")).collect()
}

fn files(disk: &SimDisk) -> Vec<(Option<Vec<u8>>, String)> {
    disk.list().unwrap().into_iter().map(|name| (disk.contents(&name), name)).collect()
}

/// A record of a group, or of the whole log.
struct Change {
    file: String,
    bytes: Range<u64>,
    key: u64,
    kind: u8,
}

/// A closed log, with everything that was written to it.
struct Model {
    disk: SimDisk,
    contents: Contents,
    /// The entries that were never truncated, by key and index.
    entries: BTreeMap<(u64, u64), Bytes>,
}

impl Model {
    /// Its first segments are collected, and the others hold each kind of record. The groups 5 and 6 are removed.
    fn new() -> Self {
        Self::with(false)
    }

    /// With `reuses`, its files hold the records of a removed group from their earlier use.
    fn with(reuses: bool) -> Self {
        let disk = SimDisk::new(1);
        let Opened { log, mut writer, snapshots, .. } =
            shared::open(disk.clone(), Owner { openings: 0, ..OWNER }, options()).unwrap();
        let mut entries = BTreeMap::new();
        let mut append = |key: u64, indexes: Range<u64>, term: u64, bytes: usize| {
            for index in indexes {
                let entry = Bytes::from(format!("{key}/{index}/{term}{}", ".".repeat(bytes)));
                log.append(key, index, std::slice::from_ref(&entry)).unwrap();
                entries.insert((key, index), entry);
            }
        };
        let mut settle = || {
            while writer.step().unwrap() {}
            writer.idle().unwrap();
        };
        if reuses {
            log.reuse_segments();
            for key in 10..13 {
                log.create(key, b"earlier")
                    .and_then(|_| log.append(key, 0, &vec![vec![7; 900].into(); 60]))
                    .and_then(|_| log.remove(key))
                    .unwrap();
                settle();
            }
        }
        log.set_note(b"first note").unwrap();
        for key in [1, 2, 3, 5, 6] {
            log.create(key, format!("label {key}").as_bytes())
                .and_then(|_| log.save_vote(key, b"first"))
                .unwrap();
            append(key, 0..2, 1, 0);
            log.save_committed(key, 1).unwrap();
        }
        append(5, 2..6, 1, 7000);
        log.remove(5).unwrap();
        settle();
        log.create(4, b"label 4").unwrap();
        for round in 0..3 {
            let end = 2 + round * 2;
            append(2, end..end + 2, 1, 0);
            append(3, end..end + 2, 1, 10);
            append(4, round..round + 1, 1, 6000);
            log.save_vote(3, format!("vote {round}").as_bytes())
                .and_then(|_| log.truncate(2, end + 1))
                .unwrap();
            append(2, end + 1..end + 2, 2, 0);
            log.save_committed(2, end + 1).and_then(|()| log.purge(3, end - 1, b"id")).unwrap();
            settle();
        }
        append(6, 2..3, 1, 0);
        log.remove(6).and_then(|_| log.set_note(b"note")).unwrap();
        append(2, 8..9, 2, 0);
        log.truncate(2, 8).unwrap();
        entries.remove(&(2, 8));
        snapshots.save(3, b"state").unwrap();
        writer.finish().unwrap();
        let _ = disk.remove("spare.tmp");
        disk.sync().unwrap();
        let contents = contents(&shared::open(disk.copy(), OWNER, options()).unwrap().log);
        Self { disk, contents, entries }
    }

    fn view(&self, name: &str) -> SegmentView {
        SegmentView::new(&self.disk.contents(name).unwrap())
    }

    fn changes(&self) -> Vec<Change> {
        let mut changes = Vec::new();
        for file in segments(&self.disk) {
            let (bytes, mut at) = (self.view(&file).bytes, FILE_HEADER as usize);
            while matches!(bytes[at + 44], 1 | 3) {
                let len = u32::from_le_bytes(bytes[at + 8..at + 12].try_into().unwrap()) as usize;
                let key = u64::from_le_bytes(bytes[at + 32..at + 40].try_into().unwrap());
                if bytes[at + 44] == 1 {
                    let (kind, bytes) = (bytes[at + 48], at as u64..(at + 48 + len) as u64);
                    changes.push(Change { file: file.clone(), bytes, key, kind });
                }
                at += (48 + len).next_multiple_of(8);
            }
        }
        changes
    }

    /// Every `step`th position of each file. Only a few of them inside long runs of one byte, which are padding.
    fn positions(&self, step: usize) -> Vec<(String, u64)> {
        let mut positions = Vec::new();
        for name in self.disk.list().unwrap().into_iter().filter(|name| !name.ends_with(".snap")) {
            let bytes = self.view(&name).bytes;
            let is_padding = |at: usize| bytes[at.saturating_sub(24)..=at].iter().all(|it| *it == bytes[at]);
            let chosen = (0..bytes.len()).filter(|at| at % 512 == 0 || at % step == 0 && !is_padding(*at));
            positions.extend(chosen.map(|at| (name.clone(), at as u64)));
        }
        positions
    }

    /// Damages a copy of the log, and checks what holds after any salvage. Returns the contents, and the marked groups.
    fn check(&self, case: &str, damage: impl FnOnce(&SimDisk)) -> (Contents, Vec<u64>) {
        let disk = self.disk.copy();
        damage(&disk);
        let ((groups, note), report) = salvage(&disk).unwrap_or_else(|error| panic!("{case}: {error}"));
        let (before, mut marked) = (&self.contents.0, Vec::new());
        let is_incomplete = note == Some(Bytes::new());
        assert!(is_incomplete || note == self.contents.1 && groups.keys().eq(before.keys()), "{case}");
        for (key, (group, entries)) in &groups {
            if group.vote != Some(Bytes::new()) {
                let (expected, expected_entries) = &before[key];
                assert!(group.committed == expected.committed || is_incomplete, "{case}");
                assert_eq!(
                    &StoredGroup { committed: expected.committed, ..group.clone() },
                    expected,
                    "{case}"
                );
                let fits = |(entry, expected): (&Bytes, _)| entry.is_empty() || entry == expected;
                assert!(entries.iter().zip(expected_entries).all(fits), "{case}");
                continue;
            }
            marked.push(*key);
            assert!(
                group.label == format!("label {key}") || group.label.is_empty() && is_incomplete,
                "{case}"
            );
            let is_own = |(index, entry): (u64, &Bytes)| {
                entry.is_empty() || self.entries.get(&(*key, index)) == Some(entry)
            };
            assert!((group.first..).zip(entries).all(is_own), "{case}: group {key}");
        }
        let reported = report.map_or((Vec::new(), false), |report| (report.damaged, report.is_incomplete));
        assert_eq!(reported, (marked.clone(), is_incomplete), "{case}");
        assert!(disk.contents("group-00000000000000000003.snap").is_some());
        ((groups, note), marked)
    }

    /// A copy of the log with a damaged payload in the last entry of group 3.
    fn damaged(&self) -> SimDisk {
        let change = self.changes().into_iter().rfind(|it| (it.key, it.kind) == (3, ENTRY)).unwrap();
        let disk = self.disk.copy();
        disk.rot(&change.file, change.bytes.end - 1, |byte| byte ^ 1);
        disk
    }
}

#[test]
fn a_flipped_bit_at_any_position_marks_only_the_groups_that_it_may_concern() {
    flip_bits(&Model::new(), 1);
}

#[test]
fn damage_in_reused_files_brings_no_old_record_back() {
    let model = Model::with(true);
    assert!(model.view(segments(&model.disk).last().unwrap()).is_reused);
    flip_bits(&model, 7);
    zero_and_shorten(&model, 40);
    for name in segments(&model.disk) {
        let zero = |disk: &SimDisk| disk.rot_all(&name, 0..model.view(&name).used(), |_, _| 0);
        model.check(&format!("only old records in {name}"), zero);
    }
    let names = segments(&model.disk);
    let old = model.view(&names[0]).bytes;
    let lose = |disk: &SimDisk| disk.rot_all(&names[1], 0..FILE_HEADER, |at, _| old[at as usize]);
    assert!(model.check("an old header", lose).0 == model.contents);
    let rename = |disk: &SimDisk| disk.rename(&names[0], "log-0000000000000099.seg").unwrap();
    assert!(model.check("renamed", rename).0 == model.contents);
}

fn flip_bits(model: &Model, step: usize) {
    let (changes, segments) = (model.changes(), segments(&model.disk));
    assert!(segments.len() > 1 && !segments[0].ends_with("01.seg"), "{segments:?}");
    assert!((1..=9).all(|kind| changes.iter().any(|change| change.kind == kind)));
    for (name, at) in model.positions(step) {
        let case = format!("{name} at {at}");
        let (found, marked) = model.check(&case, |disk| {
            disk.rot(&name, model.view(&name).file_offset(at), |byte| byte ^ 1 << (at % 8))
        });
        match changes.iter().find(|change| change.file == name && change.bytes.contains(&at)) {
            Some(change) if at >= change.bytes.start + RECORD_HEADER => {
                assert!(marked.iter().all(|key| *key == change.key), "{case}");
                let is_described = found.0.get(&change.key).is_some_and(|(group, _)| !group.label.is_empty());
                assert!(!marked.is_empty() || !is_described || change.kind == ENTRY, "{case}");
                let is_lost = change.key == 0 || model.contents.0.contains_key(&change.key) && !is_described;
                assert_eq!(found.1 != model.contents.1, is_lost, "{case}");
            }
            Some(change) if change.kind == ENTRY && found.1 == model.contents.1 => assert!(marked.is_empty()),
            Some(_) => assert!(found.0.keys().eq(&marked) && found.1 == Some(Bytes::new()), "{case}"),
            None if at < FILE_HEADER => assert!(found == model.contents, "{case}"),
            None => {}
        }
    }
}

#[test]
fn zeroes_and_a_shortened_file_at_any_position_leave_no_wrong_group() {
    zero_and_shorten(&Model::new(), 8);
}

fn zero_and_shorten(model: &Model, step: usize) {
    for (name, at) in model.positions(step) {
        let at = model.view(&name).file_offset(at);
        for len in [8, 200, 512] {
            let zero = |disk: &SimDisk| disk.rot_all(&name, at..at + len, |_, _| 0);
            model.check(&format!("{len} zeroes in {name} at {at}"), zero);
        }
        let shorten = |disk: &SimDisk| disk.open(&name).unwrap().truncate(at).unwrap();
        model.check(&format!("{name} ends at {at}"), shorten);
    }
}

#[test]
fn missing_and_foreign_files_mark_all_groups() {
    let model = Model::new();
    let (segments, votes) = (segments(&model.disk), ["vote.0", "vote.1"].map(String::from));
    let other = SimDisk::new(2);
    drop(shared::open(other.clone(), Owner::default(), options()).unwrap());
    let foreign = other.contents("log-0000000000000001.seg").unwrap();
    for names in segments.chunks(1).chain([&segments[..], &votes[..]]) {
        let remove = |disk: &SimDisk| names.iter().for_each(|name| disk.remove(name).unwrap());
        let replace = |disk: &SimDisk| {
            names.iter().for_each(|name| disk.open(name).unwrap().write_at(&foreign, 0).unwrap())
        };
        for ((groups, note), marked) in [model.check("removed", remove), model.check("replaced", replace)] {
            assert!(groups.keys().eq(&marked) && note == Some(Bytes::new()), "{names:?}");
            let mut entries = groups.values().zip(model.contents.0.values());
            assert!(names != votes || marked.len() == 4 && entries.all(|(now, before)| now.1 == before.1));
        }
    }
    let rename = |disk: &SimDisk| disk.rename(&segments[0], "log-0000000000000099.seg").unwrap();
    assert!(model.check("renamed", rename).0 == model.contents);
}

#[test]
fn a_marked_group_keeps_its_intact_entries() {
    let model = Model::new();
    let changes = model.changes();
    let ends = |key, kind, nth, within: u64| {
        let change =
            changes.iter().filter(|change| (change.key, change.kind) == (key, kind)).nth(nth).unwrap();
        let rot = |disk: &SimDisk| disk.rot(&change.file, change.bytes.start + within, |byte| !byte);
        model.check("", rot).0.0.values().map(|(group, _)| group.end).collect::<Vec<_>>()
    };
    assert_eq!(ends(4, ENTRY, 2, RECORD_HEADER), [2, 8, 8, 2]);
    assert_eq!(ends(4, ENTRY, 2, 0), [2, 8, 8, 2], "the size of the gap excludes a truncation");
    assert_eq!(ends(3, 7, 0, RECORD_HEADER), [2, 8, 8, 3], "a vote");
    assert_eq!(ends(2, 5, 1, RECORD_HEADER), [2, 8, 8, 3], "a truncation");
    assert_eq!(ends(1, 4, 1, RECORD_HEADER), [1, 8, 8, 3], "a copy");
    assert_eq!(ends(2, 5, 1, 0)[..2], [2, 8], "an unknown truncation");
}

/// Salvages a log with the groups 1 and 2, after `write`, and a flipped bit at this distance from each of the `texts`.
fn salvage_after(
    write: impl Fn(&SharedLog<SimDisk>),
    texts: &[&str],
    distance: i64,
) -> (Contents, Salvage, SimDisk) {
    salvage_at(write, &Vec::from_iter(texts.iter().map(|text| (*text, distance))))
}

fn salvage_at(write: impl Fn(&SharedLog<SimDisk>), flips: &[(&str, i64)]) -> (Contents, Salvage, SimDisk) {
    let disk = SimDisk::new(1);
    let Opened { log, writer, .. } =
        shared::open(disk.clone(), Owner { openings: 0, ..OWNER }, options()).unwrap();
    for key in [1, 2] {
        log.create(key, format!("label {key}").as_bytes()).unwrap();
    }
    write(&log);
    log.set_note(b"note").unwrap();
    writer.finish().unwrap();
    for &(text, distance) in flips {
        let (name, at) = find(&disk, text).unwrap();
        disk.rot(&name, at.saturating_add_signed(distance), |byte| byte ^ 1);
    }
    let (contents, report) = salvage(&disk).unwrap();
    (contents, report.unwrap(), disk)
}

fn find(disk: &SimDisk, text: &str) -> Option<(String, u64)> {
    disk.list().unwrap().into_iter().find_map(|name| {
        let at = disk.contents(&name)?.windows(text.len()).position(|bytes| bytes == text.as_bytes())?;
        Some((name, at as u64))
    })
}

fn append(log: &SharedLog<SimDisk>, first: u64, entries: &[&'static str]) {
    log.append(1, first, &entries.iter().copied().map(Bytes::from).collect::<Vec<_>>()).unwrap();
}

#[test]
fn only_a_lost_record_that_is_proved_to_be_an_entry_marks_no_group() {
    let entries = |log: &SharedLog<SimDisk>| append(log, 0, &["first", "second entry", "third", "fourth"]);
    let purged = |log: &SharedLog<SimDisk>| {
        entries(log);
        log.purge(1, 2, b"id").unwrap();
    };
    let voted = |log: &SharedLog<SimDisk>| {
        log.save_vote(1, b"the ballot").unwrap();
        entries(log);
    };
    // In the payload, and in the header.
    for (distance, marked) in [(0, &[1][..]), (-20, &[1, 2])] {
        let ((groups, note), report, _) = salvage_after(entries, &["second entry"], distance);
        assert_eq!(groups[&1].1, ["first", "", "third", "fourth"]);
        assert_eq!((report.damaged, note, report.has_kept_segments), (vec![], Some("note".into()), false));

        let ((groups, _), report, _) = salvage_after(purged, &["second entry"], distance);
        assert_eq!((report.damaged, &groups[&1].1), (vec![], &vec!["fourth".into()]));

        let ((groups, _), report, _) = salvage_after(voted, &["the ballot", "second entry"], distance);
        assert_eq!(groups[&1].1, ["first", "", "third", "fourth"]);
        assert_eq!(report.damaged, marked);
        assert_eq!(salvage_after(entries, &["fourth"], distance).1.damaged, marked);
    }
}

#[test]
fn a_lost_purge_hides_no_lost_vote_and_fills_no_disk() {
    for upto in [1, u64::MAX / 2] {
        let write = |log: &SharedLog<SimDisk>| {
            log.save_vote(1, b"ballot").and_then(|_| log.purge(1, upto, b"snapshot")).unwrap();
            append(log, upto + 1, &["intact"]);
        };
        let (_, report, disk) = salvage_after(write, &["ballot", "snapshot"], 0);
        assert_eq!((report.damaged, report.has_kept_segments), (vec![1], upto > 1));
        assert!(find(&disk, "intact").is_some());
    }
}

#[test]
fn the_damaged_segments_are_kept_if_they_hold_entries_that_the_new_log_lacks() {
    let write = |log: &SharedLog<SimDisk>| {
        append(log, 0, &["intact"]);
        log.save_vote(2, b"first").and_then(|_| log.save_vote(2, b"second")).unwrap();
    };
    // Two lost records may be a truncation and the entry after it.
    let (contents, report, disk) = salvage_after(write, &["first", "second"], -20);
    assert!(report.has_kept_segments && find(&disk, "intact").unwrap().0.ends_with(".seg.damaged"));
    assert_eq!(salvage(&disk), Ok((contents, None)));

    let ((groups, _), report, _) = salvage_after(write, &["label 1"], 0);
    assert_eq!((&groups[&1].0.label[..], &groups[&1].1), (&b""[..], &vec!["intact".into()]));
    assert_eq!((report.damaged, report.is_incomplete, report.has_kept_segments), (vec![1], true, false));
}

#[test]
fn a_lost_truncation_and_a_later_lost_entry_bring_no_deleted_entry_back() {
    let write = |log: &SharedLog<SimDisk>| {
        append(log, 0, &["deleted"]);
        log.save_vote(2, b"before")
            .and_then(|_| log.truncate(1, 0))
            .and_then(|_| log.save_vote(2, b"after"))
            .unwrap();
        append(log, 0, &["replacement", "next"]);
    };
    // The vote's record has 64 bytes, and the header of the truncation follows it.
    let ((groups, _), _, _) = salvage_at(write, &[("before", 20), ("replacement", -20)]);
    assert_eq!(groups[&1].1, ["", "next"]);
}

#[test]
fn a_failed_read_at_any_position_changes_no_file() {
    let model = Model::new();
    let (mut refusals, expected) = (0, salvage(&model.damaged()).unwrap().0);
    for (name, at) in model.positions(8).into_iter().filter(|(_, at)| at % 4096 == 0) {
        for (disk, expected) in [(model.disk.copy(), &model.contents), (model.damaged(), &expected)] {
            let before = files(&disk);
            disk.fail_reads(&name, at..at + 1, u64::MAX);
            if let Err(error) = shared::open_or_salvage(disk.clone(), OWNER, options()) {
                assert!(
                    matches!(error, LogError::Io { .. }) && files(&disk) == before,
                    "{name} at {at}: {error}"
                );
                refusals += 1;
            }
            disk.heal();
            assert!(salvage(&disk).unwrap().0 == *expected, "{name} at {at}");
        }
    }
    assert!(refusals > 10, "{refusals}");
}

#[test]
fn a_torn_tail_beside_the_damage_marks_no_other_group() {
    let model = Model::new();
    for seed in 0..20 {
        let disk = model.disk.copy();
        (0..seed).for_each(|_| _ = disk.new_id());
        let Opened { log, mut writer, .. } = shared::open(disk.clone(), OWNER, options()).unwrap();
        (2..12).for_each(|index| _ = log.append(1, index, &[vec![1; 200].into()]).unwrap());
        disk.cut_power_at(Some(disk.changes() + 1));
        assert!(writer.step().is_err());
        drop(writer);
        disk.restart(PowerCut::Tear { sector: 512, left: Left::Old });
        let change = model.changes().into_iter().find(|change| (change.key, change.kind) == (3, 7)).unwrap();
        disk.rot(&change.file, change.bytes.end - 1, |byte| byte ^ 1);
        let report = salvage(&disk).unwrap().1.unwrap();
        assert_eq!((report.damaged, report.is_incomplete), (vec![3], false));
    }
}

#[test]
fn a_crash_or_a_failed_write_at_any_step_of_a_salvage_loses_nothing() {
    let model = Model::new();
    interrupt_each_step(&model.damaged(), 0);
    for change in model.changes().iter().rev().skip(1).take(2) {
        model.disk.rot(&change.file, change.bytes.start, |byte| byte ^ 1);
    }
    interrupt_each_step(&model.disk, segments(&model.disk).len());
}

fn interrupt_each_step(damaged: &SimDisk, kept_segments: usize) {
    let complete = damaged.copy();
    assert!(shared::open(damaged.copy(), OWNER, options()).err().unwrap().is_damage());
    let expected = salvage(&complete).unwrap().0;
    let tear = |left| PowerCut::Tear { sector: 512, left };
    for change in damaged.changes()..complete.changes() {
        for cut in [PowerCut::LoseAll, PowerCut::KeepAll, tear(Left::Old), tear(Left::Garbage)] {
            let disk = damaged.copy();
            // The second failure interrupts the completion.
            for (at, cut) in [(change, cut), (change + 1 + change % 7, tear(Left::Old))] {
                disk.cut_power_at(Some(at));
                drop(shared::open_or_salvage(disk.clone(), OWNER, options()));
                disk.restart(cut);
                let plain = shared::open(disk.copy(), OWNER, options());
                assert!(plain.ok().is_none_or(|opened| contents(&opened.log) == expected), "{change}");
            }
            assert!(salvage(&disk).unwrap().0 == expected, "{change}, {cut:?}");
            let kept = disk.list().unwrap().into_iter().filter(|name| name.ends_with(".damaged"));
            assert_eq!(kept.count(), kept_segments, "{change}, {cut:?}");
            assert!(
                !disk
                    .list()
                    .unwrap()
                    .iter()
                    .any(|name| name.starts_with("new") || name.starts_with("salvage"))
            );
        }
        for fault in [Fault::FailSync, Fault::FailWrite(std::io::ErrorKind::StorageFull)] {
            let disk = damaged.copy();
            disk.fault_at(change, fault);
            drop(shared::open_or_salvage(disk.clone(), OWNER, options()));
            disk.heal();
            disk.restart(PowerCut::LoseAll);
            assert!(salvage(&disk).unwrap().0 == expected, "{change}, {fault:?}");
        }
    }
}

#[test]
fn a_salvage_that_is_refused_changes_no_file() {
    let model = Model::new();
    let (disk, first) = (model.damaged(), &segments(&model.disk)[0]);
    // An opening finds this damage before it checks the owner.
    disk.rot(first, 0, |byte| !byte);
    let before = files(&disk);
    let refusal = |owner| {
        let error = shared::open_or_salvage(disk.clone(), owner, options()).err().unwrap();
        assert!(files(&disk) == before, "{error}");
        error
    };
    assert!(refusal(Owner { id: 78, ..OWNER }).to_string().contains("another owner"));
    assert!(refusal(Owner { openings: 2, ..OWNER }).to_string().contains("an older copy"));
    disk.set_out_of_descriptors(true);
    assert!(refusal(OWNER).is_passing());
    disk.set_out_of_descriptors(false);
    ["vote.0", "vote.1"].iter().for_each(|name| disk.fail_reads(name, 0..1, u64::MAX));
    assert!(matches!(refusal(OWNER), LogError::Io { .. }));
    disk.heal();
    let used: u64 = before.iter().flat_map(|(bytes, _)| bytes).map(|bytes| bytes.len() as u64).sum();
    for free in (0..40_000).step_by(2000) {
        disk.set_capacity(Some(used + free));
        assert!(matches!(refusal(OWNER), LogError::NoSpace { .. }), "{free}");
    }
    disk.heal();
    disk.rot_all(first, 0..16, |at, _| b"QRTELOG\n\x02\0\0\0crc!"[at as usize]);
    assert!(matches!(salvage(&disk), Err(LogError::FormatTooNew { found: 2, .. })));
}
