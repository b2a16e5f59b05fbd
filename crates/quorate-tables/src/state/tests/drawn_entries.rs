//! Draws commands, timers and short steps through three releases, and compares two members with a model.

mod model;
mod reads;

use std::fs;
use std::ops::Range;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde::{Deserialize, Serialize};

use self::model::Model;
use super::*;
use crate::{Abort, Index, Rewrite, Table, Unique, tables};

/// With `SEED`, which `.ci/full tables` draws, each test runs more seeds from that one on.
fn for_each_seed(usual: Range<u64>, mut test: impl FnMut(&mut StdRng)) {
    let first = std::env::var("SEED").map(|seed| seed.parse::<u64>().unwrap());
    for seed in first.map_or(usual, |first| first..first + 100) {
        println!("SEED={seed}");
        test(&mut StdRng::seed_from_u64(seed));
    }
}

#[test]
fn indexes_follow_from_the_rows() {
    for_each_seed(0..2, |random| {
        // The log begins with entries of 0.1.5.
        let model = &mut Model::new(random.random_range(0..25));
        let lengths = [15, random.random_range(0..50), 30];
        let replica = run_drawn(random, model, Replica::<v0::Stock>::new(), lengths[0]);
        let replica = run_drawn(random, model, replica.restart::<v1::Stock>(), lengths[1]);
        let mut replica = run_drawn(random, model, replica.restart::<v2::Stock>(), lengths[2]);

        while replica.migrate().is_some() {
            let items = replica.items();
            let is_duplicate =
                |(id, item): &(&u64, &Item)| items.range(..**id).any(|(_, other)| other.sku == item.sku);
            let (id, _) = items.iter().find(is_duplicate).expect("only a duplicate fails a migration");
            replica.run(Some(2), Command::Delete(*id)).unwrap();
        }
        assert_eq!(v2::Stock::check(&replica.tables.view()), ["by_sku", "slugs", "sold_out"]);
        assert_eq!(replica.entries_of("by_tag"), 0);
        (0..4).for_each(|_| reads::check(random, &replica));
        // The tree numbers its files from 0, and only a merge deletes one.
        replica.tables.database.merge_early();
        assert!(!replica.folder.path().join("tables/0").exists(), "no files were merged");
    });
}

#[test]
fn events_are_dropped_only_beyond_their_age_or_their_size() {
    let mut runs_with_drops = 0;
    for_each_seed(0..1, |random| {
        let by_age = run_drawn(random, &mut Model::new(0), Replica::<stock::by_age::Stock>::new(), 50);
        let by_size = run_drawn(random, &mut Model::new(0), Replica::<stock::by_size::Stock>::new(), 50);
        runs_with_drops += usize::from(by_age.events(0).is_err() && by_size.events(0).is_err());
    });
    assert!(runs_with_drops > 0);
}

#[test]
fn a_flipped_bit_gives_an_error_or_the_right_rows() {
    let mut failed_reads = 0;
    for_each_seed(0..2, |random| {
        let mut replica = run_drawn(random, &mut Model::new(0), Replica::<v0::Stock>::new(), 15);
        // The files get several blocks, so that a read can meet damage after some rows.
        let long = (24..40).map(|id| (id, item(format!("{id:1000}"), &[1], 1)));
        replica.run(Some(0), Command::Put(long.collect())).unwrap();
        let intact = reads::everything(&replica.tables).map(Option::unwrap);
        let (folder, ..) = replica.close();

        for _ in 0..12 {
            let damaged = tempfile::tempdir().unwrap();
            let flipped = copy_with_flipped_bit(random, folder.path(), damaged.path());
            let Ok(tables) = Tables::<v0::Stock>::open(damaged.path()) else { continue };
            for (found, intact) in reads::everything(&tables).iter().zip(&intact) {
                assert!(found.as_ref().is_none_or(|found| found == intact), "{flipped} gives {found:?}");
                failed_reads += usize::from(found.is_none());
            }
        }
    });
    assert!(failed_reads > 0);
}

/// Returns the file and the position of the bit.
fn copy_with_flipped_bit(random: &mut StdRng, from: &Path, to: &Path) -> String {
    fs::create_dir(to.join("tables")).unwrap();
    let listed = [from, &from.join("tables")]
        .into_iter()
        .flat_map(|folder| fs::read_dir(folder).unwrap())
        .map(|file| file.unwrap().path())
        .collect::<Vec<_>>();
    let mut files = Vec::from_iter(listed.into_iter().filter(|path| path.is_file()));
    files.sort();

    let bits = files.iter().map(|file| 8 * file.metadata().unwrap().len() as usize).sum::<usize>();
    let mut bit: Option<usize> = Some(random.random_range(0..bits));
    let mut flipped = String::new();
    for file in files {
        let mut bytes = fs::read(&file).unwrap();
        if let Some(bit) = bit.filter(|bit| bit / 8 < bytes.len()) {
            bytes[bit / 8] ^= 1 << (bit % 8);
            flipped = format!("bit {bit} of {file:?}");
        }
        bit = bit.and_then(|bit| bit.checked_sub(8 * bytes.len()));
        fs::write(to.join(file.strip_prefix(from).unwrap()), bytes).unwrap();
    }
    flipped
}

/// Draws batches for two members. The first member applies their entries one by one, and keeps its tree, so its rows and the entries of
/// its indexes pass through merges and restarts. A snapshot of it often replaces the second member.
fn run_drawn<M: Release>(
    random: &mut StdRng,
    model: &mut Model,
    mut first: Replica<M>,
    batches: u32,
) -> Replica<M> {
    let mut second = first.copy::<M>();
    for _ in 0..batches {
        let mut batch = Vec::new();
        let mut responses = Vec::new();
        for _ in 0..random.random_range(1..4) {
            let entry = draw_entry(random, model, M::SCHEMA_VERSION);
            responses.push(apply_checked(&mut first, model, &entry));
            batch.push(entry);
        }
        assert_eq!(second.apply(batch), responses);

        // The digest covers the indexes, so one member is enough for their model.
        assert_eq!(first.digest(), second.digest());
        M::check(&first.tables.view());
        model.check_events(&first);
        model.check_events(&second);
        match random.random_range(0..16) {
            0 | 1 => second = first.copy(),
            2 => first = first.restart(),
            3 => first = try_program_without_makers(first, model),
            4..7 => first.tables.database.merge_early(),
            7..10 => reads::check(random, &first),
            _ => {}
        }
    }
    try_program_without_makers(first, model)
}

fn apply_checked<M: Release>(
    replica: &mut Replica<M>,
    model: &mut Model,
    entry: &Entry,
) -> Option<M::Response> {
    let view = replica.tables.view();
    let are_skus_unique = M::SCHEMA_VERSION > 0 && view.is_ready(v1::BY_SKU).unwrap();
    let in_force = view.in_force().unwrap();
    let keeps_upkeep = in_force.is_marked && entry.mark <= Some(in_force.version);

    let response = replica.apply(vec![entry.clone()]).remove(0);
    model.apply(entry, response.as_ref(), are_skus_unique);
    model.check_rows(replica.items());
    if keeps_upkeep && matches!(response, Some(Err(_))) {
        let before = Tables::<M>::digest(&view, &mut || Ok(())).unwrap();
        assert_eq!(replica.digest(), before, "{response:?} changes nothing");
    }
    response
}

fn draw_entry(random: &mut StdRng, model: &Model, version_max: u32) -> Entry {
    let time = model.time + Duration::from_millis(random.random_range(0..2000));
    // A node that lags marks its entries with an older version, or not at all.
    let has_mark = model.index >= model.unmarked_entries && random.random_bool(0.9);
    let mark = has_mark.then(|| random.random_range(0..=version_max));
    let entry = Entry { time, mark, ..Entry::default() };
    match random.random_range(0..20) {
        0 => entry,
        1..7 if has_mark => Entry {
            step: Some(MigrationStep { rows: random.random_range(0..4), frees_space: false }),
            ..entry
        },
        _ => Entry { command: Some(draw_command(random, &model.items)), ..entry },
    }
}

fn draw_command(random: &mut StdRng, items: &Items) -> Command {
    let id = |random: &mut StdRng| random.random_range(0..24);
    let mostly_present = |random: &mut StdRng| items.range(id(random)..).next().map_or(0, |(id, _)| *id);
    match random.random_range(0..6) {
        0 => Command::Delete(id(random)),
        1 | 2 => Command::Take(vec![mostly_present(random), mostly_present(random)]),
        _ => Command::Put((0..random.random_range(1..3)).map(|_| (id(random), draw_item(random))).collect()),
    }
}

fn draw_item(random: &mut StdRng) -> Item {
    let tags = Vec::from_iter((0..random.random_range(0..4)).map(|_| random.random_range(0..4)));
    let maker = random.random_bool(0.05).then_some(Maker::Person(1));
    Item { maker, ..item(draw_sku(random), &tags, random.random_range(0..4)) }
}

fn draw_sku(random: &mut StdRng) -> String {
    format!("S{}", random.random_range(0..90))
}

/// That program must be refused exactly if a row has the field. In both cases, the former program goes on.
fn try_program_without_makers<M: Release>(replica: Replica<M>, model: &Model) -> Replica<M> {
    let (folder, path, index) = replica.close();
    let refusal = Tables::<WithoutMakers>::open(&path).err().map(|error| error.to_string());
    let has_maker = model.items.values().any(|item| item.maker.is_some());
    assert_eq!(
        refusal.as_ref().map(|text| text.contains("`value.maker`")),
        has_maker.then_some(true),
        "{refusal:?}"
    );
    Replica { tables: Tables::open(&path).unwrap(), folder, index }
}

/// The release `v2`, with rows that lack a field.
struct WithoutMakers;

#[derive(Serialize, Deserialize)]
struct ItemWithoutMaker {
    sku: String,
    tags: Vec<u8>,
    count: u32,
    slug: Option<String>,
}

tables! {
    for WithoutMakers;
    const ITEMS: Table<u64, ItemWithoutMaker> = Table::new("items");
    const BY_TAG: Index<u8> = ITEMS.index("by_tag", |_, item| item.tags.clone()).until(2);
    const BY_SKU: Unique<String> = ITEMS.unique("by_sku", |_, item| [item.sku.clone()]).since(1);
    const SLUGS: Rewrite = ITEMS.rewrite("slugs", |_, _| {}).since(1).until(2);
    const SOLD_OUT: Index<(bool, u64)> =
        ITEMS.index("sold_out", |id, item| (item.count == 0).then_some((item.slug.is_some(), *id))).since(2);
}

impl TableMachine for WithoutMakers {
    type Command = ();
    type Response = Result<(), Rejection>;
    type Event = u64;
    const SCHEMA_VERSION: u32 = 2;

    fn apply(_: &mut Transaction<Self>, (): ()) -> Result<(), Abort<Rejection>> {
        Ok(())
    }

    fn rejected(cause: Rejection) -> Self::Response {
        Err(cause)
    }

    fn frees_space((): &()) -> bool {
        false
    }
}
