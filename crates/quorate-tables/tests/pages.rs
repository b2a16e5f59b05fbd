//! The pages of a range have each of its rows once.

use quorate_tables::{Cursor, PAGE_BYTES_MAX, Page, Rows};
use tempfile::tempdir;

use crate::one_table::OneTable;

type Name = (u8, String);
type Names = OneTable<Name, String>;

const TEXTS: [&str; 6] = ["", "\0", "a", "a\0", "b", "é"];

fn rows() -> impl Iterator<Item = (Name, String)> {
    [0, 1, 255].into_iter().flat_map(|tenant| TEXTS.map(|text| ((tenant, text.to_owned()), text.to_owned())))
}

/// Passes each cursor through JSON, as a client would.
fn pages(range: impl Fn() -> Rows<Name, String>, limit: usize) -> Vec<Page<Name, String>> {
    let mut pages = vec![range().page(None, limit).unwrap()];
    while let Some(cursor) = &pages.last().unwrap().next {
        let cursor = serde_json::from_str(&serde_json::to_string(cursor).unwrap()).unwrap();
        pages.push(range().page(Some(cursor), limit).unwrap());
    }
    pages
}

#[test]
fn pages_have_the_rows_of_their_range_in_both_directions() {
    let folder = tempdir().unwrap();
    let view = Names::fill(folder.path(), rows()).unwrap().view();
    let ranges: [&dyn Fn() -> Rows<Name, String>; 4] = [
        &|| view.all(Names::TABLE),
        &|| view.with_prefix(Names::TABLE, &(255,)),
        &|| view.with_prefix(Names::TABLE, &(7,)),
        &|| view.range(Names::TABLE, (0, "a".to_owned())..=(1, "a".to_owned())),
    ];

    for (range, limit) in ranges.into_iter().flat_map(|range| (0..8).map(move |limit| (range, limit))) {
        let mut expected = range().collect::<Result<Vec<_>, _>>().unwrap();
        assert_eq!(range().count().unwrap(), expected.len() as u64);
        for found in [pages(range, limit), pages(|| range().rev(), limit)] {
            assert_eq!(found.len(), expected.len().div_ceil(limit.max(1)).max(1));
            assert_eq!(Vec::from_iter(found.into_iter().flat_map(|page| page.rows)), expected);
            expected.reverse();
        }
    }
}

#[test]
fn a_cursor_is_a_position_that_outlasts_its_row_and_never_widens_a_range() {
    let folders = [tempdir().unwrap(), tempdir().unwrap()];
    let view = Names::fill(folders[0].path(), rows()).unwrap().view();
    let first = view.with_prefix(Names::TABLE, &(1,)).page(None, 3).unwrap();
    let texts = |rows: Rows<Name, String>| {
        Vec::from_iter(rows.page(first.next.clone(), 9).unwrap().rows.into_iter().map(|(_, text)| text))
    };
    assert_eq!(texts(view.with_prefix(Names::TABLE, &(1,)).rev()), ["a", "\0", ""]);
    assert_eq!(texts(view.with_prefix(Names::TABLE, &(255,))), TEXTS);
    assert!(texts(view.with_prefix(Names::TABLE, &(0,))).is_empty());
    assert!(texts(view.with_prefix(Names::TABLE, &(255,)).rev()).is_empty());

    let later = Names::fill(folders[1].path(), rows().filter(|(_, text)| text != "a")).unwrap().view();
    assert_eq!(texts(later.with_prefix(Names::TABLE, &(1,))), TEXTS[3..]);
}

#[test]
fn a_changed_cursor_is_refused() {
    let folder = tempdir().unwrap();
    let view = Names::fill(folder.path(), rows()).unwrap().view();
    let text = view.all(Names::TABLE).page(None, 3).unwrap().next.unwrap().to_string();
    assert_eq!(text, "AQBhAACQ7EuqAE1tXYs", "clients keep cursors across upgrades");
    text.parse::<Cursor>().unwrap();
    for end in 0..text.len() {
        text[..end].parse::<Cursor>().unwrap_err();
    }
}

#[test]
fn a_page_of_large_rows_ends_early() {
    let folder = tempdir().unwrap();
    let large = rows().take(5).map(|(name, _)| (name, "x".repeat(PAGE_BYTES_MAX / 2)));
    let view = Names::fill(folder.path(), large).unwrap().view();
    let sizes = pages(|| view.all(Names::TABLE), 100).into_iter().map(|page| page.rows.len());
    assert_eq!(Vec::from_iter(sizes), [2, 2, 1]);
}
