//! The state machine of one group: a range of keys, and where the keys after it went.

use std::collections::BTreeMap;
use std::io::{Read, Write};

use quorate_node::fleet::{GroupId, StorageEngine as _};
use quorate_node::{Batch, DiskStateMachine, Failed};
use serde::{Deserialize, Serialize};

use crate::engine::{Rows, Table, Transaction, View};
use crate::snapshot;

/// The group that has all keys at first, and keeps the lowest ones.
pub(crate) const FIRST: GroupId = 0;
/// Maximum pairs that a split moves with one command.
pub(crate) const PART_PAIRS_MAX: usize = 100;

/// The first keys of ranges, with their groups.
pub(crate) type Starts = BTreeMap<String, GroupId>;
pub(crate) type Pairs = BTreeMap<String, String>;

/// A range in its slot of the engine. It has no data in memory.
pub(crate) struct Range {
    rows: Rows,
    group: GroupId,
}

/// A range at one time. Its methods wait for the disk.
pub(crate) struct RangeView {
    rows: View,
    group: GroupId,
}

/// All of a range but its pairs.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Head {
    /// First key, inclusive. `None` until a split has brought all pairs.
    pub(crate) start: Option<String>,
    /// Ranges after this one. The first of them is the end of this range.
    pub(crate) later: Starts,
    pub(crate) leaving: Option<Leaving>,
}

/// A split in progress. The pairs from `start` on do not change, and stay until the new group has them.
#[derive(Serialize, Deserialize)]
pub(crate) struct Leaving {
    pub(crate) to: GroupId,
    pub(crate) start: String,
    /// No pair is left between `start` and this key. A scan from `start` would step over the tombstones of all earlier parts.
    pub(crate) next: String,
}

/// Pairs on their way to a new range.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Part {
    pub(crate) to: GroupId,
    pub(crate) start: String,
    /// The range after the new one, if any.
    pub(crate) later: Starts,
    pub(crate) pairs: Pairs,
    pub(crate) is_last: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Command {
    Get {
        key: String,
    },
    /// `None` deletes the key.
    Set {
        key: String,
        value: Option<String>,
    },
    /// For the first group: returns an unused id.
    NewGroup,
    /// Step 1 of a split: stops serving the keys from `key` on.
    Cut {
        key: String,
        to: GroupId,
    },
    /// Step 2, for the new group: stores a part. After the last one, it serves its keys.
    Adopt(Part),
    /// Step 3: drops the pairs that the new group has stored. After the last ones, the split is complete.
    Release {
        to: GroupId,
        upto: Option<String>,
    },
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Response {
    Done,
    Value(Option<String>),
    Group(GroupId),
    /// Nothing was done: the key is in this range, or in a later one.
    Elsewhere {
        start: String,
        group: GroupId,
    },
    /// Nothing was done: a split has to bring this part to its new group first.
    Splitting(Part),
    /// Nothing was done: this range lacks pairs that the range before it has dropped. They were restored from different backups.
    Incomplete,
}

impl Range {
    pub(crate) fn new(rows: Rows, group: GroupId) -> Self {
        Self { rows, group }
    }
}

impl DiskStateMachine for Range {
    type Command = Command;
    type Response = Response;
    type View = RangeView;

    fn apply(&self, batch: Batch<'_, Self>) -> Result<(), Failed> {
        let view = self.view()?;
        let (mut head, mut rows) = (view.head()?, Transaction::new(view.rows));
        for (key, value) in batch.run(|index, command| head.apply(&mut rows, index, command))? {
            rows.set(Table::RaftMetadata, &key, value.as_deref())?;
        }
        rows.commit()
    }

    fn notes(&self) -> Result<Vec<(Vec<u8>, Vec<u8>)>, Failed> {
        let view = self.rows.view();
        view.pairs(Table::RaftMetadata)
            .map(|row| row.map(|(key, value)| (key.to_vec(), value.to_vec())))
            .collect()
    }

    fn sync(&self) -> Result<(), Failed> {
        self.rows.engine.sync()
    }

    fn view(&self) -> Result<RangeView, Failed> {
        Ok(RangeView { rows: self.rows.view(), group: self.group })
    }

    fn write_snapshot(view: &RangeView, out: &mut dyn Write) -> Result<(), Failed> {
        snapshot::write(&view.head()?, &view.rows, out)
    }

    fn read_snapshot(&self, input: &mut dyn Read) -> Result<(), Failed> {
        let mut rows = Transaction::new(self.rows.view());
        snapshot::read(input, &mut rows)?.store(&mut rows)?;
        rows.commit()
    }

    fn spare_bytes(&self) -> u64 {
        self.rows.engine.spare_bytes()
    }

    fn damage(&self) -> Option<String> {
        self.rows.damage()
    }

    /// A range that is over its quota can still be split. `Adopt` adds data and `Get` adds a log entry, so they must leave the reserve
    /// of a full disk to the others.
    fn frees_space(command: &Command) -> bool {
        match command {
            Command::Set { value, .. } => value.is_none(),
            Command::NewGroup | Command::Cut { .. } | Command::Release { .. } => true,
            Command::Get { .. } | Command::Adopt(_) => false,
        }
    }
}

impl RangeView {
    pub(crate) fn get(self, key: &str) -> Result<Response, Failed> {
        self.head()?.get(&Transaction::new(self.rows), key)
    }

    /// The key that halves the bytes of this range, if it has more than `bytes_max`. A split in progress comes first.
    pub(crate) fn split_key(self, bytes_max: u64) -> Result<Option<String>, Failed> {
        let (head, bytes, mut lower) = (self.head()?, self.rows.bytes()?, 0);
        if head.leaving.is_some() || head.start.is_none() || bytes <= bytes_max {
            return Ok(head.leaving.map(|leaving| leaving.start));
        }
        for key in self.rows.keys(b"") {
            let key = key?;
            if 2 * lower >= bytes {
                return text(&key).map(Some);
            }
            lower += self.rows.bytes_of(&key)?;
        }
        Ok(None)
    }

    fn head(&self) -> Result<Head, Failed> {
        Ok(match self.rows.get(Table::Head, b"")? {
            Some(bytes) => postcard::from_bytes(&bytes)?,
            None => Head { start: (self.group == FIRST).then(String::new), ..Head::default() },
        })
    }
}

impl Head {
    /// The range after this one, if any.
    pub(crate) fn end(&self) -> Starts {
        self.later.iter().take(1).map(|(start, &group)| (start.clone(), group)).collect()
    }

    fn apply(&mut self, rows: &mut Transaction, index: u64, command: Command) -> Result<Response, Failed> {
        match command {
            Command::Get { key } => return self.get(rows, &key),
            Command::Set { key, value } => match self.redirect(rows, &key)? {
                Some(response) => return Ok(response),
                None => rows.set(Table::Data, key.as_bytes(), value.as_deref().map(str::as_bytes))?,
            },
            Command::NewGroup => return Ok(Response::Group(index)),
            Command::Cut { key, to } => return self.cut(rows, key, to),
            // A late copy must not overwrite what clients have written since.
            Command::Adopt(_) if self.start.is_some() => {}
            Command::Adopt(part) => {
                for (key, value) in part.pairs {
                    rows.set(Table::Data, key.as_bytes(), Some(value.as_bytes()))?;
                }
                self.later = part.later;
                self.start = part.is_last.then_some(part.start);
                self.store(rows)?;
            }
            Command::Release { to, upto } => self.release(rows, to, upto)?,
        }
        Ok(Response::Done)
    }

    fn get(&self, rows: &Transaction, key: &str) -> Result<Response, Failed> {
        match self.redirect(rows, key)? {
            Some(response) => Ok(response),
            None => Ok(Response::Value(rows.get(key.as_bytes())?.as_deref().map(text).transpose()?)),
        }
    }

    /// `None` if this range serves the key.
    fn redirect(&self, rows: &Transaction, key: &str) -> Result<Option<Response>, Failed> {
        if self.start.is_none() {
            return Ok(Some(Response::Incomplete));
        }
        Ok(match (self.later.range(..=key.to_owned()).next_back(), &self.leaving) {
            (Some((start, &group)), _) => Some(Response::Elsewhere { start: start.clone(), group }),
            (None, Some(leaving)) if *leaving.start <= *key => Some(leaving.next_part(rows, self.end())?),
            (None, _) => None,
        })
    }

    fn cut(&mut self, rows: &mut Transaction, key: String, to: GroupId) -> Result<Response, Failed> {
        if let Some(response) = self.redirect(rows, &key)? {
            return Ok(response);
        }
        if self.start.as_ref() == Some(&key) {
            return Ok(Response::Done);
        }
        let end = self.end();
        // One split at a time: the caller completes an earlier one first.
        let part = self.leaving.get_or_insert_with(|| Leaving::new(to, key)).next_part(rows, end)?;
        self.store(rows).map(|()| part)
    }

    fn release(&mut self, rows: &mut Transaction, to: GroupId, upto: Option<String>) -> Result<(), Failed> {
        let Some(leaving) = self.leaving.as_mut().filter(|leaving| leaving.to == to) else { return Ok(()) };
        while let keys @ [_, ..] = &*rows.keys(leaving.next.as_bytes(), PART_PAIRS_MAX + 1)? {
            for key in keys {
                leaving.next = text(key)?;
                if Some(&leaving.next) > upto.as_ref() {
                    return self.store(rows);
                }
                rows.set(Table::Data, key, None)?;
            }
        }
        self.later.extend(self.leaving.take().map(|done| (done.start, to)));
        self.store(rows)
    }

    fn store(&self, rows: &mut Transaction) -> Result<(), Failed> {
        rows.set(Table::Head, b"", Some(&postcard::to_stdvec(self)?))
    }
}

impl Leaving {
    pub(crate) fn new(to: GroupId, start: String) -> Self {
        Self { to, next: start.clone(), start }
    }

    fn next_part(&self, rows: &Transaction, later: Starts) -> Result<Response, Failed> {
        let (keys, mut pairs) = (rows.keys(self.next.as_bytes(), PART_PAIRS_MAX + 1)?, Pairs::new());
        for key in keys.iter().take(PART_PAIRS_MAX) {
            let value = rows.get(key)?.ok_or("a listed key has no value")?;
            pairs.insert(text(key)?, text(&value)?);
        }
        let is_last = pairs.len() == keys.len();
        Ok(Response::Splitting(Part { to: self.to, start: self.start.clone(), later, pairs, is_last }))
    }
}

fn text(bytes: &[u8]) -> Result<String, Failed> {
    Ok(str::from_utf8(bytes)?.to_owned())
}
