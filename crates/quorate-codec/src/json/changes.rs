//! Finds the parts of a text that a type reads, but does not keep as they were sent.
//!
//! A trial with a foreign value shows only that the type parses a part. It may still round that part, overwrite it with a repeated key,
//! or take its elements for the fields of a struct.
//!
//! Most parts have a *twin*, which the decoded value writes in their place, and a comparison of the two decides. A part below an alias has
//! none. Such a number is exact if the decoded value writes it anywhere, and otherwise rounded if its neighbour decodes to the same value.

use std::collections::BTreeSet;

use super::numeral::{Numeral, Step, last_digit};
use super::syntax::{tokens, unquoted};
use crate::cbor::{Scalar, mix, part};
use crate::comparison::Comparison;
use crate::loss::trials_max;
use crate::tree::{Cursor, Kind, Node, NodeSet, Tree};
use crate::{Error, Result};

const ROUNDED: &str = "the type would round the number";
const REPEATED: &str = "a key is repeated";
const POSITIONAL: &str = "the type needs an object with the names of its fields, not an array,";

pub(super) struct Changes<'a> {
    /// Whether the fraction of a float may have more digits than the float holds.
    allows_surplus: bool,
    /// The text of the decoded value.
    written: &'a [u8],
    /// The floats with surplus digits.
    pub(super) kept: NodeSet,
    rounded: NodeSet,
    /// The arrays whose twin is an object.
    positional: NodeSet,
}

impl<'a> Changes<'a> {
    pub(super) fn new(written: &'a [u8], allows_surplus: bool) -> Self {
        Self {
            allows_surplus,
            written,
            kept: NodeSet::default(),
            rounded: NodeSet::default(),
            positional: NodeSet::default(),
        }
    }

    /// Compares a node with a twin that differs from it.
    pub(super) fn judge(&mut self, node: &Node, sent: &[u8], written: &[u8]) {
        if node.kind == Kind::Array && written.starts_with(b"{") {
            return self.positional.insert(node);
        }
        let sent_text = unquoted(sent);
        let written_text = unquoted(written);
        let Some(sent_number) = Numeral::parse(&sent_text) else { return };
        let Some(written_number) = Numeral::parse(&written_text) else { return };

        // A decimal type writes a string, and is no float.
        let may_be_float = !written.starts_with(b"\"");
        if self.allows_surplus && may_be_float && sent_number.loses_only_fraction_as(&written_number) {
            self.kept.insert(node);
        } else {
            self.rounded.insert(node);
        }
    }

    /// Refuses the changes that need no trial.
    pub(super) fn refuse_evident(&self, tree: &Tree) -> Result<()> {
        Error::refuse(REPEATED, tree.paths(&repeated_keys(tree)?))?;
        Error::refuse(POSITIONAL, tree.paths(&self.positional))?;
        Error::refuse(ROUNDED, tree.paths(&self.rounded))
    }

    /// Refuses the changes within the `suspects`, whose parts have no twins. The type reads all their parts but the `marked` ones.
    pub(super) fn refuse_hidden(
        &self,
        comparison: &Comparison,
        suspects: &NodeSet,
        marked: &NodeSet,
        is_original: &dyn Fn(&[u8]) -> bool,
    ) -> Result<()> {
        let tree = &comparison.tree;
        // No trial tells a struct from a tuple. But if the decoded value has fewer arrays than the text, one has become something else.
        if count_arrays(tree.document.bytes) > count_arrays(self.written) {
            let is_array = |node: &Node| node.kind == Kind::Array && node.child_count > 0;
            Error::refuse(POSITIONAL, tree.paths(&within(tree, &comparison.missing, is_array)?))?;
        }

        let name_of = |node: &Node| tokens(part(tree.document.bytes, node.start..node.value_start)).next();
        let unmarked = within(tree, suspects, |node| !marked.contains(node))?;
        let mut unwritten = BTreeSet::new();
        tree.visit(&unmarked, |node, _| {
            unwritten
                .extend(name_of(node).into_iter().chain([tree.value(node)]).filter_map(digest_of_number));
        });
        for number in tokens(self.written).filter_map(digest_of_number) {
            unwritten.remove(&number);
        }
        let is_unwritten = |token| digest_of_number(token).map(|number| unwritten.contains(&number));

        let mut keys = NodeSet::default();
        let mut numbers = NodeSet::default();
        tree.visit(&unmarked, |node, _| {
            if name_of(node).and_then(is_unwritten) == Some(true) {
                keys.insert(node);
            }
            let value = tree.value(node);
            if node.kind == Kind::Scalar && last_digit(value).is_some() && is_unwritten(value) != Some(false)
            {
                numbers.insert(node);
            }
        });
        Error::refuse(ROUNDED, tree.paths(&keys))?;
        Error::refuse(ROUNDED, tree.paths(&rounded_in_trials(tree, &numbers, is_original)?))
    }
}

/// The same for all spellings of a number, also in a string.
fn digest_of_number(token: &[u8]) -> Option<u64> {
    Some(Scalar::Text(Numeral::parse(&unquoted(token))?.canonical().as_bytes()).digest())
}

/// The numbers with a neighbour that decodes to the original value.
fn rounded_in_trials(tree: &Tree, numbers: &NodeSet, is_original: &dyn Fn(&[u8]) -> bool) -> Result<NodeSet> {
    let budget = trials_max(tree.document.bytes);
    let are_many = numbers.len() > budget;
    // Equal numbers change together, because a set keeps one of them. Many numbers are tried in groups of one length and one kind of field.
    let trial_of = |node: &Node, ancestors: &[Cursor]| {
        if !are_many {
            return node.content();
        }
        let parent = ancestors.last().map(|cursor| cursor.parent).unwrap_or_default();
        let field = if parent.has_many_children() { 0 } else { mix(node.name, parent.fields) };
        mix(field, tree.value(node).len() as u64)
    };
    let mut trials = BTreeSet::new();
    tree.visit(numbers, |node, ancestors| {
        trials.insert(trial_of(node, ancestors));
    });
    if trials.len() > budget {
        Error::refuse("too many numbers are not written as this program writes them,", tree.paths(numbers))?;
    }

    for trial in trials {
        for step in [Step::Up, Step::Down] {
            let mut changed = NodeSet::default();
            let mut bytes = tree.document.bytes.to_vec();
            tree.visit(numbers, |node, ancestors| {
                if trial_of(node, ancestors) == trial
                    && let Some(last) = last_digit(tree.value(node))
                    && let Some(digits) = bytes.get_mut(node.value_start..=node.value_start + last)
                {
                    step.take(digits);
                    changed.insert(node);
                }
            });
            if is_original(&bytes) {
                return Ok(changed);
            }
        }
    }
    Ok(NodeSet::default())
}

/// The `wanted` nodes among the `roots` and their descendants.
fn within(tree: &Tree, roots: &NodeSet, wanted: impl Fn(&Node) -> bool) -> Result<NodeSet> {
    let mut found = NodeSet::default();
    let mut all = NodeSet::default();
    tree.document.scan(&mut |node, _| {
        if wanted(node) {
            all.insert(node);
        }
    })?;
    tree.visit(&all, |node, ancestors| {
        if roots.contains(node) || ancestors.iter().any(|cursor| roots.contains(&cursor.parent)) {
            found.insert(node);
        }
    });
    Ok(found)
}

fn repeated_keys(tree: &Tree) -> Result<NodeSet> {
    let mut seen = BTreeSet::new();
    let mut repeated = NodeSet::default();
    tree.document.scan(&mut |node, parent| {
        if node.is_named() && !seen.insert(mix(parent.value_start as u64, node.name)) {
            repeated.insert(node);
        }
    })?;
    Ok(repeated)
}

/// Number of arrays with elements.
fn count_arrays(bytes: &[u8]) -> usize {
    let mut count = 0;
    let mut previous: &[u8] = b"";
    for token in tokens(bytes) {
        count += usize::from(previous == b"[" && token != b"]");
        previous = token;
    }
    count
}
