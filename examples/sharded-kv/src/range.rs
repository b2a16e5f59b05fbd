//! The state machine of one group: a range of keys, and where the keys after it went.

use std::collections::BTreeMap;

use quorate_node::StateMachine;
use quorate_node::fleet::GroupId;
use serde::{Deserialize, Serialize};

/// The group that has all keys at first, and keeps the lowest ones.
pub(crate) const FIRST: GroupId = 0;
/// Maximum pairs that a split moves with one command.
pub(crate) const PART_PAIRS_MAX: usize = 100;

/// The first keys of ranges, with their groups.
pub(crate) type Starts = BTreeMap<String, GroupId>;
type Pairs = BTreeMap<String, String>;

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Range {
    /// First key, inclusive. `None` until a split has brought all pairs.
    start: Option<String>,
    pairs: Pairs,
    /// Ranges after this one. The first of them is the end of this range.
    later: Starts,
    /// The split in progress, with the pairs that the new group may still lack. These pairs do not change.
    leaving: Option<Part>,
}

/// Pairs on their way to a new range.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Part {
    pub(crate) to: GroupId,
    start: String,
    /// The range after the new one, if any.
    later: Starts,
    pub(crate) pairs: Pairs,
    is_last: bool,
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

impl StateMachine for Range {
    type Command = Command;
    type Response = Response;

    fn apply(&mut self, index: u64, command: Command) -> Response {
        match command {
            Command::Get { key } => return self.get(&key),
            Command::Set { key, value } => match (self.redirect(&key), value) {
                (Some(response), _) => return response,
                (None, Some(value)) => _ = self.pairs.insert(key, value),
                (None, None) => _ = self.pairs.remove(&key),
            },
            Command::NewGroup => return Response::Group(index),
            Command::Cut { key, to } => return self.cut(key, to),
            // A late copy must not overwrite what clients have written since.
            Command::Adopt(_) if self.start.is_some() => {}
            Command::Adopt(part) => {
                self.pairs.extend(part.pairs);
                self.later = part.later;
                self.start = part.is_last.then_some(part.start);
            }
            Command::Release { to, upto } => self.release(to, upto),
        }
        Response::Done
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

impl Range {
    pub(crate) fn new(group: GroupId) -> Self {
        Self { start: (group == FIRST).then(String::new), ..Self::default() }
    }

    pub(crate) fn get(&self, key: &str) -> Response {
        self.redirect(key).unwrap_or_else(|| Response::Value(self.pairs.get(key).cloned()))
    }

    /// `None` if this range serves the key.
    fn redirect(&self, key: &str) -> Option<Response> {
        if self.start.is_none() {
            return Some(Response::Incomplete);
        }
        match self.later.range(..=key.to_owned()).next_back() {
            Some((start, &group)) => Some(Response::Elsewhere { start: start.clone(), group }),
            None => self.leaving.as_ref().filter(|leaving| *leaving.start <= *key).map(Part::next),
        }
    }

    fn cut(&mut self, key: String, to: GroupId) -> Response {
        if let Some(response) = self.redirect(&key) {
            return response;
        }
        if self.start.as_ref() == Some(&key) {
            return Response::Done;
        }
        // One split at a time: the caller completes an earlier one first.
        let leaving = self.leaving.get_or_insert_with(|| Part {
            to,
            pairs: self.pairs.split_off(&key),
            later: self.later.iter().take(1).map(|(start, &group)| (start.clone(), group)).collect(),
            start: key,
            is_last: false,
        });
        leaving.next()
    }

    fn release(&mut self, to: GroupId, upto: Option<String>) {
        let Some(leaving) = self.leaving.as_mut().filter(|leaving| leaving.to == to) else { return };
        while let Some(pair) = leaving.pairs.first_entry().filter(|pair| Some(pair.key()) <= upto.as_ref()) {
            pair.remove();
        }
        if let Some(done) = self.leaving.take_if(|leaving| leaving.pairs.is_empty()) {
            self.later.insert(done.start, to);
        }
    }
}

impl Part {
    fn next(&self) -> Response {
        let pairs = self.pairs.iter().take(PART_PAIRS_MAX);
        Response::Splitting(Self {
            to: self.to,
            start: self.start.clone(),
            later: self.later.clone(),
            pairs: pairs.map(|(key, value)| (key.clone(), value.clone())).collect(),
            is_last: self.pairs.len() <= PART_PAIRS_MAX,
        })
    }
}
