//! A stock of items, in releases that add and remove indexes and a rewrite. The tests of `state.rs` use it too.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_tables::{
    Abort, Error, Index, Key, Readable, Rejection, Retention, Rewrite, Table, TableMachine, Transaction,
    Unique, Upkeep, View, tables,
};
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Item {
    pub(crate) sku: String,
    pub(crate) tags: Vec<u8>,
    pub(crate) count: u32,
    #[serde(default)]
    pub(crate) slug: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) maker: Option<Maker>,
}

/// A small `Company` is read as a `Person`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
pub(crate) enum Maker {
    Person(u32),
    Company(u64),
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Command {
    Put(Vec<(u64, Item)>),
    Delete(u64),
    /// Takes one of each item, and refuses at the first that is missing.
    Take(Vec<u64>),
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum Refusal {
    OutOfStock(u64),
    Rejected(Rejection),
}

pub(crate) type Items = BTreeMap<u64, Item>;

/// What the releases have in common.
pub(crate) trait Release:
    TableMachine<Command = Command, Response = Result<(), Refusal>, Event = u64>
{
    /// Asserts that each index and rewrite that is ready agrees with the rows, and returns their names.
    fn check(view: &View) -> Vec<&'static str>;
}

/// Events that each release keeps.
pub(crate) const EVENTS_KEPT: u64 = 100;

/// A timer deletes the first [`EXPIRIES`] items with this tag.
pub(crate) const PERISHABLE: u8 = 3;
pub(crate) const EXPIRIES: usize = 2;

macro_rules! release {
    ($module:ident, $version:expr, { $($declared:tt)* }, |$view:ident| $checks:expr) => {
        release!($module, $version, Retention::Count(EVENTS_KEPT), { $($declared)* }, |$view| $checks);
    };
    ($module:ident, $version:expr, $retention:expr, { $($declared:tt)* }, |$view:ident| $checks:expr) => {
        pub(crate) mod $module {
            use super::*;

            pub(crate) struct Stock;

            tables! {
                for Stock;
                pub(crate) const ITEMS: Table<u64, Item> = Table::new("items");
                $($declared)*
            }

            impl TableMachine for Stock {
                type Command = Command;
                type Response = Result<(), Refusal>;
                /// The item that was taken, or has expired.
                type Event = u64;
                const SCHEMA_VERSION: u32 = $version;
                const KEEP_EVENTS: Retention = $retention;
                const USES_TIME: bool = matches!(Self::KEEP_EVENTS, Retention::Time(_));

                fn apply(tx: &mut Transaction<Self>, command: Command) -> Result<(), Abort<Refusal>> {
                    apply(tx, command)
                }

                fn rejected(cause: Rejection) -> Self::Response {
                    Err(Refusal::Rejected(cause))
                }

                fn frees_space(command: &Command) -> bool {
                    matches!(command, Command::Delete(_))
                }

                fn wake(tx: &mut Transaction<Self>) -> Result<(), Error> {
                    wake(tx)
                }
            }

            impl Release for Stock {
                fn check($view: &View) -> Vec<&'static str> {
                    $checks.into_iter().flatten().collect()
                }
            }
        }
    };
}

release!(
    v0,
    0,
    {
        pub(crate) const BY_TAG: Index<u8> = ITEMS.index("by_tag", |_, item| item.tags.clone());
    },
    |view| [check_index(view, "by_tag", BY_TAG, |item| item.tags.clone())]
);

release!(
    v1,
    1,
    {
        pub(crate) const BY_TAG: Index<u8> = ITEMS.index("by_tag", |_, item| item.tags.clone());
        pub(crate) const BY_SKU: Unique<String> =
            ITEMS.unique("by_sku", |_, item| [item.sku.clone()]).since(1);
        pub(crate) const SLUGS: Rewrite = ITEMS.rewrite("slugs", add_slug).since(1);
    },
    |view| [
        check_index(view, "by_tag", BY_TAG, |item| item.tags.clone()),
        check_skus(view, BY_SKU),
        check_slugs(view, SLUGS),
    ]
);

release!(
    v2,
    2,
    {
        pub(crate) const SOLD_OUT: Index<(bool, u64)> = ITEMS
            .index("sold_out", |id, item| (item.count == 0).then_some((item.slug.is_some(), *id)))
            .since(2);
        pub(crate) const SLUGS: Rewrite = ITEMS.rewrite("slugs", add_slug).since(1).until(2);
        pub(crate) const BY_SKU: Unique<String> =
            ITEMS.unique("by_sku", |_, item| [item.sku.clone()]).since(1);
        pub(crate) const BY_TAG: Index<u8> = ITEMS.index("by_tag", |_, item| item.tags.clone()).until(2);
    },
    |view| [
        check_index(view, "by_tag", BY_TAG, |item| item.tags.clone()),
        check_skus(view, BY_SKU),
        // After its end, commands may put rows without a slug.
        view.is_ready(SLUGS).unwrap().then_some("slugs"),
        check_index(view, "sold_out", SOLD_OUT, |item| Vec::from_iter(
            (item.count == 0).then_some(item.slug.is_some())
        )),
    ]
);

// `v0` with other retentions.
release!(
    by_age,
    0,
    Retention::Time(Duration::from_secs(16)),
    {
        const BY_TAG: Index<u8> = ITEMS.index("by_tag", |_, item| item.tags.clone());
    },
    |view| [check_index(view, "by_tag", BY_TAG, |item| item.tags.clone())]
);
release!(
    by_size,
    0,
    Retention::Bytes(32),
    {
        const BY_TAG: Index<u8> = ITEMS.index("by_tag", |_, item| item.tags.clone());
    },
    |view| [check_index(view, "by_tag", BY_TAG, |item| item.tags.clone())]
);

// Mistakes in the release after `v0`.
release!(
    without_since,
    0,
    {
        const BY_TAG: Index<u8> = ITEMS.index("by_tag", |_, item| item.tags.clone());
        const BY_SKU: Unique<String> = ITEMS.unique("by_sku", |_, item| [item.sku.clone()]);
    },
    |_view| [None]
);
release!(
    without_version,
    0,
    {
        const BY_TAG: Index<u8> = ITEMS.index("by_tag", |_, item| item.tags.clone());
        const BY_SKU: Unique<String> = ITEMS.unique("by_sku", |_, item| [item.sku.clone()]).since(1);
    },
    |_view| [None]
);
release!(without_index, 0, {}, |_view| [None]);
release!(
    made_unique,
    0,
    {
        const BY_TAG: Unique<u8> = ITEMS.unique("by_tag", |_, item| item.tags.clone());
    },
    |_view| [None]
);

pub(crate) fn item(sku: impl ToString, tags: &[u8], count: u32) -> Item {
    Item { sku: sku.to_string(), tags: tags.to_vec(), count, slug: None, maker: None }
}

pub(crate) fn items(view: &View) -> Items {
    view.all(v0::ITEMS).map(Result::unwrap).collect()
}

fn apply(
    tx: &mut Transaction<impl TableMachine<Event = u64>>,
    command: Command,
) -> Result<(), Abort<Refusal>> {
    match command {
        Command::Put(items) => items.into_iter().try_for_each(|(id, item)| tx.put(v0::ITEMS, id, item))?,
        Command::Delete(id) => tx.delete(v0::ITEMS, &id)?,
        Command::Take(ids) => {
            for id in ids {
                let item =
                    tx.get(v0::ITEMS, &id)?.filter(|item| item.count > 0).ok_or(Refusal::OutOfStock(id))?;
                tx.put(v0::ITEMS, id, Item { count: item.count - 1, ..item })?;
                tx.emit(id);
            }
        }
    }
    Ok(())
}

/// Keeps its effect after the removal of the index.
fn wake(tx: &mut Transaction<impl TableMachine<Event = u64>>) -> Result<(), Error> {
    let rows =
        if tx.is_ready(v0::BY_TAG)? { tx.with_key(v0::BY_TAG, &PERISHABLE) } else { tx.all(v0::ITEMS) };
    let expired = rows.filter(|row| row.as_ref().map_or(true, |(_, item)| item.tags.contains(&PERISHABLE)));
    for row in expired.take(EXPIRIES) {
        let (id, _) = row?;
        tx.delete(v0::ITEMS, &id)?;
        tx.emit(id);
    }
    Ok(())
}

fn add_slug(_: &u64, item: &mut Item) {
    item.slug.get_or_insert_with(|| item.sku.to_ascii_lowercase());
}

/// The model of an index: all rows, sorted by each of their keys.
fn check_index<T, K: Key + Ord>(
    view: &View,
    name: &'static str,
    index: T,
    keys: fn(&Item) -> Vec<K>,
) -> Option<&'static str>
where
    T: Readable<Key = u64, Value = Item> + Into<Upkeep>,
{
    if !view.is_ready(index).unwrap() {
        assert!(
            view.all(index).count().is_err() || items(view).is_empty(),
            "{name} is not ready, but can be read"
        );
        return None;
    }
    let mut expected = BTreeMap::new();
    for (id, item) in items(view) {
        expected.extend(keys(&item).into_iter().map(|key| ((key, id), (id, item.clone()))));
    }
    let found: Result<Vec<_>, _> = view.all(index).collect();
    assert_eq!(found.unwrap(), Vec::from_iter(expected.into_values()), "{name}");
    Some(name)
}

fn check_skus(view: &View, index: Unique<String, Table<u64, Item>>) -> Option<&'static str> {
    let name = check_index(view, "by_sku", index, |item| vec![item.sku.clone()])?;
    for (id, item) in items(view) {
        assert_eq!(view.get(index, &item.sku).unwrap(), Some((id, item)));
    }
    Some(name)
}

fn check_slugs(view: &View, rewrite: Rewrite) -> Option<&'static str> {
    if !view.is_ready(rewrite).unwrap() {
        return None;
    }
    for item in items(view).into_values() {
        assert_eq!(item.slug, Some(item.sku.to_ascii_lowercase()), "the rewrite is ready");
    }
    Some("slugs")
}
