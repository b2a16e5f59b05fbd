//! Finds the parts of written bytes that a reader does not write again, and tries whether the reader ignores them.

use std::collections::BTreeSet;
use std::rc::Rc;

use crate::cbor::{mix, splice};
use crate::loss::trials_max;
use crate::range_log::RangeLog;
use crate::tree::{Balance, Cursor, Document, Kind, Node, NodeSet, Tree};
use crate::{Error, Result};

/// The bit of [`Child::rank`] that sorts the named children last.
const NAMED: u64 = 1 << 63;

/// How the written bytes ("ours") differ from the bytes of the decoded value ("theirs"). All sets hold nodes of the written bytes.
pub(crate) struct Comparison<'a> {
    pub(crate) tree: Tree<'a>,
    /// The named nodes that the reader does not write.
    pub(crate) missing: NodeSet,
    /// The nodes that the reader writes differently, and the missing keys of flattened maps.
    pub(crate) changed: NodeSet,
    /// The changed nodes that are a field on one side, and a key of a flattened map on the other.
    pub(crate) with_other_role: NodeSet,
    /// The nodes in which the reader writes a further field.
    pub(crate) extended: NodeSet,
    /// The nodes in which the reader writes [many children](Node::has_many_children).
    maps: NodeSet,
}

/// Gets a changed node, its bytes, and the bytes that the reader writes in its place.
pub(crate) type OnChange<'a> = &'a mut dyn FnMut(&Node, &[u8], &[u8]);

/// How to find out whether a reader ignores a node.
pub(crate) struct Trials<'a> {
    /// The named nodes that may be lost.
    pub(crate) marked: &'a NodeSet,
    /// The nodes that no trial has.
    pub(crate) omitted: &'a NodeSet,
    pub(crate) replace: fn(&[u8]) -> &'static [u8],
    /// Whether the reader decodes these bytes like the original ones.
    pub(crate) is_same: &'a dyn Fn(&[u8]) -> bool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Trial {
    group: u64,
    replacement: &'static [u8],
}

/// The meaning of a name.
#[derive(PartialEq)]
enum Role {
    /// A key of a plain map, which may stand for either of the others, as in `serde_json::Value`.
    Key,
    Field,
    /// A key of a flattened map.
    Collected,
}

/// The children of two corresponding nodes that are yet to be compared.
struct Level {
    ours: Siblings,
    theirs: Siblings,
}

struct Siblings {
    cursor: Cursor,
    /// The children from the first one that was out of step with the other side, in descending order.
    sorted: Vec<Child>,
}

/// Packed, because it may stand for two bytes of the input.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(C, packed(4))]
struct Child {
    rank: u64,
    start: u32,
}

impl<'a> Comparison<'a> {
    pub(crate) fn new(ours: Document<'a>, theirs: Document, on_change: OnChange) -> Result<Self> {
        if u32::try_from(ours.bytes.len().max(theirs.bytes.len())).is_err() {
            return Err(Error::new("a value of 4 GiB or more must be written as this program writes it"));
        }

        let mut balance = Balance::new();
        let ours = Tree::parse(ours, &mut |node| {
            let count = balance.entry(node.content()).or_default();
            *count = count.wrapping_add(1);
        })?;
        let theirs = Tree::parse(theirs, &mut |node| {
            if let Some(count) = balance.get_mut(&node.content()) {
                *count = count.wrapping_sub(1);
            }
        })?;
        let balance = Rc::new(balance);

        let mut comparison = Self {
            tree: ours.ordered(balance.clone())?,
            missing: NodeSet::default(),
            changed: NodeSet::default(),
            with_other_role: NodeSet::default(),
            extended: NodeSet::default(),
            maps: NodeSet::default(),
        };
        comparison.compare(&theirs.ordered(balance)?, on_change);
        // The trials need the memory, and no order.
        comparison.tree.document.balance = None;
        Ok(comparison)
    }

    /// The unmarked suspects, or parts of them, whose replacement makes no difference to the reader.
    pub(crate) fn ignored(&self, suspects: &NodeSet, trials: &Trials) -> Result<NodeSet> {
        let mut suspects = suspects.difference(trials.marked);
        let mut ignored = NodeSet::default();
        let mut budget = trials_max(self.tree.document.bytes);
        while !suspects.is_empty() {
            // Too many suspects are tried in groups: those with the same name, neighbours and replacement.
            let is_grouped = suspects.len() > budget / 2;
            let trial_of = |node: &Node, ancestors: &[Cursor]| {
                let group = match ancestors.last() {
                    Some(cursor) if is_grouped && self.maps.contains(&cursor.parent) => 0,
                    Some(cursor) if is_grouped => mix(node.name, cursor.parent.fields),
                    _ => node.id() as u64,
                };
                Trial { group, replacement: (trials.replace)(self.tree.value(node)) }
            };
            let unnoticed = self.run_trials(&suspects, trials, &trial_of, &mut budget)?;

            let mut inner = NodeSet::default();
            self.tree.visit(&suspects, |node, ancestors| {
                if unnoticed.contains(&trial_of(node, ancestors)) {
                    return ignored.insert(node);
                }
                let mut children = node.children();
                while let Some(child) = self.tree.next_child(&mut children) {
                    if !(child.is_named() && trials.marked.contains(&child)) {
                        inner.insert(&child);
                    }
                }
            });
            suspects = inner;
        }
        Ok(ignored)
    }

    /// Returns the trials that make no difference.
    fn run_trials(
        &self,
        suspects: &NodeSet,
        trials: &Trials,
        trial_of: &dyn Fn(&Node, &[Cursor]) -> Trial,
        budget: &mut usize,
    ) -> Result<BTreeSet<Trial>> {
        let mut planned = BTreeSet::new();
        let mut edits = RangeLog::new();
        let mut excess_path = None;
        self.tree.visit(&suspects.union(trials.omitted), |node, ancestors| {
            if trials.omitted.contains(node) {
                edits.push(None, node.start..node.end);
            } else if excess_path.is_none() {
                let trial = trial_of(node, ancestors);
                edits.push(Some(trial), node.value_start..node.end);
                planned.insert(trial);
                excess_path = (planned.len() > *budget).then(|| self.tree.path(node, ancestors));
            }
        });
        if let Some(path) = excess_path {
            return Err(Error::new(
                "too many parts are not written as this program writes them, for example",
            )
            .at(&path));
        }

        *budget -= planned.len();
        planned.retain(|trial| {
            let edits = edits.iter().filter_map(|edit| match edit.label {
                Some(other) => (other == trial).then_some((edit.range, trial.replacement)),
                None => Some((edit.range, &[][..])),
            });
            (trials.is_same)(&splice(self.tree.document.bytes, edits))
        });
        Ok(planned)
    }

    fn compare(&mut self, other: &Tree, on_change: OnChange) {
        let mut levels = Vec::new();
        self.compare_nodes(self.tree.root, other.root, other, &mut levels, on_change);
        while let Some(level) = levels.last_mut() {
            let Some((node, twin)) = self.next_pair(level, other) else {
                levels.pop();
                continue;
            };
            match (level.ours.role(&self.tree, &node), level.theirs.role(other, &twin)) {
                (Role::Field, Role::Collected) | (Role::Collected, Role::Field) => {
                    self.with_other_role.insert(&node);
                    self.changed.insert(&node);
                }
                _ => self.compare_nodes(node, twin, other, &mut levels, on_change),
            }
        }
    }

    fn compare_nodes(
        &mut self,
        node: Node,
        twin: Node,
        other: &Tree,
        levels: &mut Vec<Level>,
        on_change: OnChange,
    ) {
        if twin.has_many_children() {
            self.maps.insert(&node);
        }
        if node.own != twin.own || node.unnamed_count != twin.unnamed_count {
            self.changed.insert(&node);
            on_change(&node, self.tree.value(&node), other.value(&twin));
        } else if node.child_count > 0 || twin.child_count > 0 {
            levels.push(Level { ours: Siblings::of(&node), theirs: Siblings::of(&twin) });
        }
    }

    /// The next two children that correspond. Records the children without a twin on the way.
    fn next_pair(&mut self, Level { ours, theirs }: &mut Level, other: &Tree) -> Option<(Node, Node)> {
        // A list keeps its order, so its elements are paired without any memory.
        let is_entry = ours.cursor.parent.kind == Kind::Entry;
        match (self.tree.next_child(&mut ours.cursor), other.next_child(&mut theirs.cursor)) {
            (Some(node), Some(twin)) if is_entry || (node.name == twin.name && node.order == twin.order) => {
                return Some((node, twin));
            }
            (node, twin) => {
                ours.sort_from(node, &self.tree);
                theirs.sort_from(twin, other);
            }
        }

        // Both sides have equally many unnamed children, and these come first.
        while let Some(child) = ours.sorted.pop() {
            let node = self.tree.child_at(&ours.cursor.parent, child.start as usize);
            while theirs.sorted.pop_if(|twin| node.is_named() && twin.rank < child.rank).is_some() {
                self.extended.insert(&ours.cursor.parent);
            }
            if let Some(twin) = theirs.sorted.pop_if(|twin| !node.is_named() || twin.rank == child.rank) {
                return Some((node, other.child_at(&theirs.cursor.parent, twin.start as usize)));
            }
            self.missing.insert(&node);
            // A key is data, even if the reader has a field of that name and skips its value.
            if ours.role(&self.tree, &node) == Role::Collected {
                self.changed.insert(&node);
            }
        }
        if !theirs.sorted.is_empty() {
            self.extended.insert(&ours.cursor.parent);
        }
        None
    }
}

impl Siblings {
    fn of(parent: &Node) -> Self {
        Self { cursor: parent.children(), sorted: Vec::new() }
    }

    /// Sorts `next` and the children after it by name, order and position.
    fn sort_from(&mut self, mut next: Option<Node>, tree: &Tree) {
        if next.is_none() {
            return;
        }
        self.sorted.reserve_exact(1 + self.cursor.remaining);
        while let Some(node) = next {
            let rank = if node.is_named() { node.name | NAMED } else { node.order & !NAMED };
            self.sorted.push(Child { rank, start: node.start as u32 });
            next = tree.next_child(&mut self.cursor);
        }

        self.sorted.sort_unstable();
        // A map may repeat a key.
        for repeated in self.sorted.chunk_by_mut(|a, b| a.rank == b.rank && a.rank >= NAMED) {
            repeated
                .sort_by_cached_key(|child| tree.child_at(&self.cursor.parent, child.start as usize).order);
        }
        self.sorted.reverse();
    }

    fn role(&self, tree: &Tree, child: &Node) -> Role {
        let has_mark = |offset| tree.document.key_marks.binary_search(&offset).is_ok();
        if !child.is_named() || has_mark(self.cursor.parent.value_start) {
            Role::Key
        } else if has_mark(child.start) {
            Role::Collected
        } else {
            Role::Field
        }
    }
}
