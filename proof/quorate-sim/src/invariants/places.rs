//! Values for every log id that any log ever had.

use crate::ids::{Id, Ids};

/// Values by log id: an index, and the leader that proposed the entry there. Most indexes have one or two leaders.
#[derive(Clone, Debug)]
pub struct Places<L: Ids, T> {
    by_index: Vec<Vec<(L::Committed, T)>>,
}

impl<L: Ids, T> Default for Places<L, T> {
    fn default() -> Self {
        Self { by_index: Vec::new() }
    }
}

impl<L: Ids, T> Places<L, T> {
    /// The value for this log id.
    pub fn get(&self, id: &Id<L>) -> Option<&T> {
        let at = self.by_index.get(id.index as usize)?;
        at.iter().find(|(leader, _)| *leader == id.leader_id).map(|(_, value)| value)
    }

    /// Sets the value for this log id.
    pub fn put(&mut self, id: &Id<L>, value: T) {
        let index = id.index as usize;
        if self.by_index.len() <= index {
            self.by_index.resize_with(index + 1, Vec::new);
        }
        let at = &mut self.by_index[index];
        match at.iter_mut().find(|(leader, _)| *leader == id.leader_id) {
            Some((_, known)) => *known = value,
            None => at.push((id.leader_id.clone(), value)),
        }
    }
}
