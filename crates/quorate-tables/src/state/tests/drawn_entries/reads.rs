//! Compares drawn reads of an application and of an operator with all rows, which the model has confirmed.

use quorate_node::disk::{KeySelection, TablePosition};
use serde_json::json;

use super::*;
use crate::Rows;

type Expected = Vec<(u64, Item)>;

pub(super) fn check<M: Release>(random: &mut StdRng, replica: &Replica<M>) {
    let tables = &replica.tables;
    let view = tables.view();
    let ready = M::check(&view);
    let all = Vec::from_iter(replica.items());
    let matching = |is_wanted: &dyn Fn(&Item) -> bool| {
        Vec::from_iter(all.iter().filter(|(_, item)| is_wanted(item)).cloned())
    };

    check_range(random, || view.all(v0::ITEMS), &all);
    check_selection(random, tables, "items", KeySelection::All, &all);
    let sizes = tables.read_tables(TableQuery::Sizes { from: None }).unwrap().unwrap().sizes;
    assert_eq!(sizes.iter().find(|size| size.name == "items").unwrap().rows, all.len() as u64);
    assert_eq!(dump(tables).unwrap(), as_json(&all), "the dump differs from the rows");

    if ready.contains(&"by_tag") {
        let tag = random.random_range(0..4);
        let expected = matching(&|item| item.tags.contains(&tag));
        check_range(random, || view.with_key(v0::BY_TAG, &tag), &expected);
        check_selection(random, tables, "by_tag", KeySelection::Key(tag.to_string()), &expected);
    }
    if ready.contains(&"sold_out") {
        let has_slug = random.random_bool(0.5);
        let expected = matching(&|item| item.count == 0 && item.slug.is_some() == has_slug);
        check_range(random, || view.with_prefix(v2::SOLD_OUT, &(has_slug,)), &expected);
        check_selection(random, tables, "sold_out", KeySelection::Prefix(format!("[{has_slug}]")), &expected);
    }
    if ready.contains(&"by_sku") {
        let mut bounds = [draw_bound(random), draw_bound(random)];
        bounds.sort();
        let [start, end] = bounds;
        let mut expected = matching(&|item| (&start..&end).contains(&&item.sku));
        expected.sort_by_key(|(_, item)| item.sku.clone());
        check_range(random, || view.range(v1::BY_SKU, start.clone()..end.clone()), &expected);
    }
}

/// The results of reads that each pass all rows, entries or events. `None` for a read that fails.
pub(super) fn everything(tables: &Tables<v0::Stock>) -> [Option<String>; 7] {
    fn text<T: fmt::Debug, E>(result: Result<T, E>) -> Option<String> {
        result.ok().map(|found| format!("{found:?}"))
    }
    let view = tables.view();
    [
        text(view.all(v0::ITEMS).collect::<Result<Expected, _>>()),
        text(view.all(v0::ITEMS).count()),
        text((0..40).map(|id| view.get(v0::ITEMS, &id)).collect::<Result<Vec<_>, _>>()),
        text(view.all(v0::BY_TAG).rev().page(None, usize::MAX)),
        text(events::read::<u64>(&view.stored, 10, u64::MAX)),
        text(tables.read_tables(TableQuery::Sizes { from: None })),
        text(dump(tables)),
    ]
}

/// Sometimes longer than the 64 KiB that the tree accepts.
fn draw_bound(random: &mut StdRng) -> String {
    draw_sku(random) + &"x".repeat(if random.random_bool(0.3) { 70_000 } else { 0 })
}

/// Counts a range, and reads it in pages.
fn check_range(random: &mut StdRng, range: impl Fn() -> Rows<u64, Item>, expected: &Expected) {
    assert_eq!(range().count().unwrap(), expected.len() as u64, "the count differs from the rows");

    let is_backward = random.random_bool(0.5);
    let mut found = Vec::new();
    let mut cursor = None;
    while found.len() <= expected.len() {
        let rows = if is_backward { range().rev() } else { range() };
        let page = rows.page(cursor, random.random_range(2..10)).unwrap();
        found.extend(page.rows);
        let Some(next) = page.next else { break };
        cursor = Some(next);
    }
    if is_backward {
        found.reverse();
    }
    assert_eq!(found, *expected, "the pages differ from the rows");
}

/// Reads in parts, as the command `rows` does.
fn check_selection<M: Release>(
    random: &mut StdRng,
    tables: &Tables<M>,
    name: &str,
    keys: KeySelection,
    expected: &Expected,
) {
    let mut found = Vec::<serde_json::Value>::new();
    let mut next = Some(TablePosition { table: name.to_owned(), cursor: None });
    while let Some(from) = next {
        assert!(found.len() <= expected.len(), "{keys:?} of {name} has too many rows");
        let query = TableQuery::Rows { from, keys: keys.clone(), limit: random.random_range(2..10) };
        let answer = tables.read_tables(query).unwrap().unwrap();
        found.extend(answer.rows.iter().map(|line| line.parse::<serde_json::Value>().unwrap()));
        next = answer.next;
    }
    assert_eq!(found, as_json(expected), "{keys:?} of {name} differs from the rows");
}

fn dump<M: Release>(tables: &Tables<M>) -> Result<Vec<serde_json::Value>, Failed> {
    let mut snapshot = Vec::new();
    Tables::<M>::write_snapshot(&tables.view(), &mut snapshot)?;
    let mut lines = Vec::new();
    let mut print = |line: &str| {
        lines.push(line.parse()?);
        Ok(())
    };
    Tables::<M>::dump_tables(&mut &snapshot[..], &mut print)?;
    Ok(lines)
}

fn as_json(rows: &Expected) -> Vec<serde_json::Value> {
    rows.iter().map(|(id, item)| json!({"table": "items", "key": id, "value": item})).collect()
}
