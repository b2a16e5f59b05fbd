//! A view of CBOR or JSON as a tree.
//!
//! A node is some fifty times larger than the bytes of a small element. So a tree stores few nodes, and parses the others again when
//! they are needed. No operation is recursive.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;

use crate::cbor::{mix, part};
use crate::{DEPTH_MAX, Error, Result};

/// Maximum lost paths that are reported, and maximum bytes of a name in them. The keys of a map can give each entry its own path.
const PATHS_MAX: usize = 256;
const NAME_BYTES_MAX: usize = 100;
/// Maximum names in a struct. More of them are the keys of a map.
const FIELDS_MAX: usize = 128;
/// A node is stored if it has this many bytes outside of stored descendants. This bounds the cost of parsing any other node again.
const STORED_BYTES_MIN: usize = 256;
/// Maximum size of a document whose nodes are all stored.
const SMALL_BYTES_MAX: usize = 2048;

/// The parts of a valid document.
pub(crate) struct Tree<'a> {
    pub(crate) document: Document<'a>,
    pub(crate) root: Node,
    /// Sorted by id.
    stored: Vec<Node>,
}

/// Encoded bytes, and how to read them.
pub(crate) struct Document<'a> {
    pub(crate) bytes: &'a [u8],
    pub(crate) key_marks: &'a [usize],
    /// Needed for [`Node::order`].
    pub(crate) balance: Option<Rc<Balance>>,
    syntax: &'static dyn Syntax,
}

/// For each [`Node::content`] of the written bytes, how much more frequent it is there than in the reader's bytes.
pub(crate) type Balance = BTreeMap<u64, i32>;

pub(crate) trait Syntax {
    fn token(&self, bytes: &[u8], offset: usize, parent: Kind) -> Result<Token>;
    /// The name of the named node that begins at `start`.
    fn name<'a>(&self, bytes: &'a [u8], start: usize) -> Cow<'a, [u8]>;
}

pub(crate) enum Token {
    /// A scalar, or the beginning of another node. `head` has the bytes of the value before its children.
    Begin { kind: Kind, name: u64, head: Range<usize>, own: u64 },
    /// A scalar that counts as content of its parent.
    Folded { digest: u64, end: usize },
    /// The end of an array or a map.
    End { end: usize },
}

#[derive(Clone, Copy, Default, PartialEq)]
pub(crate) enum Kind {
    /// The parent of the root.
    #[default]
    Document,
    Scalar,
    Array,
    Map,
    Some,
    /// A map entry whose key is no text. It has the key and the value as its children.
    Entry,
}

#[derive(Clone, Copy, Default)]
pub(crate) struct Node {
    pub(crate) kind: Kind,
    /// Whether it is the key of a [`Kind::Entry`].
    pub(crate) is_key: bool,
    /// Offset of the name, or else of the value. In JSON, the node includes the separators before it.
    pub(crate) start: usize,
    pub(crate) value_start: usize,
    pub(crate) end: usize,
    /// Hash of the name, or 0.
    pub(crate) name: u64,
    /// Digest of the content without the children.
    pub(crate) own: u64,
    path: u64,
    /// Hash of the names of the children.
    pub(crate) fields: u64,
    /// Orders elements alike in two trees. Sets and maps may come back in another order, and their elements with other fields. So this
    /// is a digest of only those values that are equally frequent at their path in both trees.
    pub(crate) order: u64,
    pub(crate) child_count: usize,
    pub(crate) unnamed_count: usize,
    /// Bytes of the descendants that are stored.
    stored_bytes: usize,
}

/// A position among the children of a node.
#[derive(Clone, Copy)]
pub(crate) struct Cursor {
    pub(crate) parent: Node,
    pub(crate) remaining: usize,
    offset: usize,
}

impl<'a> Tree<'a> {
    /// Passes each node to `visit`.
    pub(crate) fn parse(document: Document<'a>, visit: &mut dyn FnMut(&Node)) -> Result<Self> {
        let is_small = document.bytes.len() <= SMALL_BYTES_MAX;
        let mut stored = Vec::with_capacity(8);
        let root = document.scan(&mut |node, _| {
            visit(node);
            if is_small || node.is_costly() {
                stored.push(*node);
            }
        })?;
        stored.sort_unstable_by_key(Node::id);
        Ok(Self { document, root, stored })
    }

    /// Gives the nodes below the root their [`Node::order`].
    pub(crate) fn ordered(mut self, balance: Rc<Balance>) -> Result<Self> {
        if self.document.bytes.len() > SMALL_BYTES_MAX {
            self.document.balance = Some(balance);
            return Self::parse(self.document, &mut |_| ());
        }

        // The orders of the nodes whose parent is yet to come.
        let mut orders = Vec::with_capacity(self.stored.len());
        for node in self.stored.iter_mut().rev() {
            if node.child_count > 0 {
                node.order = orders.drain(orders.len() - node.child_count..).fold(0, u64::wrapping_add);
            }
            node.complete_order(&balance);
            orders.push(node.order);
        }
        Ok(self)
    }

    /// The first child from `offset` on, which must exist.
    #[expect(clippy::expect_used, reason = "`parse` has read the same bytes")]
    pub(crate) fn child_at(&self, parent: &Node, offset: usize) -> Node {
        self.document.read_node(parent, offset, &self.stored, &mut |_, _| ()).expect("the document is valid")
    }

    pub(crate) fn next_child(&self, cursor: &mut Cursor) -> Option<Node> {
        cursor.remaining = cursor.remaining.checked_sub(1)?;
        let child = self.child_at(&cursor.parent, cursor.offset);
        cursor.offset = child.end;
        Some(child)
    }

    /// Passes on these nodes in the order of their bytes, each with its ancestors.
    pub(crate) fn visit(&self, nodes: &NodeSet, mut visit: impl FnMut(&Node, &[Cursor])) {
        let mut ancestors = Vec::new();
        let mut wanted = nodes.first_from(0);
        let mut next = Some(self.root);
        while let Some(id) = wanted {
            if let Some(node) = next {
                if id <= node.id() {
                    wanted = nodes.first_from(node.id() + 1);
                    if nodes.contains(&node) {
                        visit(&node, &ancestors);
                    }
                }
                if wanted.is_some_and(|id| id < node_id(node.end, false)) {
                    ancestors.push(node.children());
                }
            } else {
                ancestors.pop();
            }
            let Some(cursor) = ancestors.last_mut() else { break };
            next = self.next_child(cursor);
        }
    }

    /// The bytes without these nodes.
    pub(crate) fn without(&self, nodes: &NodeSet) -> Vec<u8> {
        let bytes = self.document.bytes;
        let mut rest = Vec::with_capacity(bytes.len());
        let mut offset = 0;
        self.visit(nodes, |node, _| {
            if node.start >= offset {
                rest.extend_from_slice(part(bytes, offset..node.start));
                offset = node.end;
            }
        });
        rest.extend_from_slice(part(bytes, offset..bytes.len()));
        rest
    }

    pub(crate) fn value(&self, node: &Node) -> &'a [u8] {
        part(self.document.bytes, node.value_start..node.end)
    }

    pub(crate) fn name(&self, node: &Node) -> Option<Cow<'a, [u8]>> {
        node.is_named().then(|| self.document.syntax.name(self.document.bytes, node.start))
    }

    /// The distinct paths of nodes, sorted.
    pub(crate) fn paths(&self, nodes: &NodeSet) -> Vec<String> {
        let mut seen = BTreeSet::new();
        let mut paths = BTreeSet::new();
        self.visit(nodes, |node, ancestors| {
            if seen.len() < PATHS_MAX && seen.insert(node.path) {
                paths.insert(self.path(node, ancestors));
            }
        });
        Vec::from_iter(paths)
    }

    /// The keys of maps on the way are the user's data, and differ from value to value. So the path has `[]` in their place.
    pub(crate) fn path(&self, node: &Node, ancestors: &[Cursor]) -> String {
        let has_keys = |parent: &Node| self.document.key_marks.binary_search(&parent.value_start).is_ok();
        let labels = Self::steps(node, ancestors).map(|(parent, child)| match self.name(child) {
            Some(name) if child.id() == node.id() || !has_keys(parent) => {
                format!(".{}", String::from_utf8_lossy(name.get(..NAME_BYTES_MAX).unwrap_or(&name)))
            }
            _ => "[]".to_owned(),
        });
        String::from_iter(labels).trim_start_matches('.').to_owned()
    }

    /// Whether a node has this path, or lies within it. `[]` matches any child, and a number also matches an element of a tuple.
    ///
    /// This follows the tree, because a name may contain dots and brackets, or be empty.
    pub(crate) fn is_within(&self, path: &str, node: &Node, ancestors: &[Cursor]) -> bool {
        let mut rest = path.as_bytes();
        for (_, child) in Self::steps(node, ancestors) {
            if rest.is_empty() {
                break;
            }
            let step = rest.strip_prefix(b".").unwrap_or(rest);
            let after = step.strip_prefix(b"[]").or_else(|| match self.name(child) {
                Some(name) => step.strip_prefix(&*name),
                None => step.get(step.iter().take_while(|byte| byte.is_ascii_digit()).count()..),
            });
            match after {
                Some(after @ ([] | [b'.' | b'[', ..])) if after.len() < step.len() => rest = after,
                _ => return false,
            }
        }
        rest.is_empty()
    }

    /// The steps from the root to a node, each as a parent and its child. An entry and its key or value are one step.
    fn steps<'n>(node: &'n Node, ancestors: &'n [Cursor]) -> impl Iterator<Item = (&'n Node, &'n Node)> {
        let parents = ancestors.iter().map(|cursor| &cursor.parent);
        let children = parents.clone().skip(1).chain([node]);
        parents.zip(children).filter(|(parent, _)| parent.kind != Kind::Entry)
    }
}

impl<'a> Document<'a> {
    pub(crate) fn new(bytes: &'a [u8], syntax: &'static dyn Syntax, key_marks: &'a [usize]) -> Self {
        Self { bytes, key_marks, balance: None, syntax }
    }

    /// Passes on each node after its children, with its incomplete parent. Returns the root.
    pub(crate) fn scan(&self, visit: &mut dyn FnMut(&Node, &Node)) -> Result<Node> {
        self.read_node(&Node::default(), 0, &[], visit)
    }

    /// Parses the next child of `outer`, and jumps over the `stored` nodes.
    fn read_node(
        &self,
        outer: &Node,
        mut offset: usize,
        mut stored: &[Node],
        visit: &mut dyn FnMut(&Node, &Node),
    ) -> Result<Node> {
        let mut open: Vec<Node> = Vec::new();
        loop {
            let parent = open.last().unwrap_or(outer);
            let is_full = matches!((parent.kind, parent.child_count), (Kind::Some, 1) | (Kind::Entry, 2));
            let is_key = matches!(parent.kind, Kind::Entry) && parent.start == offset;

            let node = if is_full && !open.is_empty() {
                self.close(&mut open, offset)?
            } else if let Some(node) = seek(&mut stored, node_id(offset, is_key)) {
                *node
            } else {
                match self.syntax.token(self.bytes, offset, parent.kind)? {
                    Token::Begin { .. } if open.len() > 2 * DEPTH_MAX => return Err(Error::too_deep()),
                    Token::Begin { kind, name, head, own } => {
                        let path = mix(parent.path, name);
                        let node = Node {
                            kind,
                            is_key,
                            start: offset,
                            value_start: head.start,
                            name,
                            own,
                            path,
                            ..Node::default()
                        };
                        offset = head.end;
                        if !matches!(kind, Kind::Scalar) {
                            open.push(node);
                            continue;
                        }
                        self.complete(node, offset)
                    }
                    Token::Folded { digest, end } => {
                        if let Some(array) = open.last_mut() {
                            array.own = array.own.wrapping_add(digest);
                        }
                        offset = end;
                        continue;
                    }
                    Token::End { end } => self.close(&mut open, end)?,
                }
            };

            offset = node.end;
            let Some(parent) = open.last_mut() else {
                visit(&node, outer);
                return Ok(node);
            };
            visit(&node, parent);
            parent.add_child(&node);
        }
    }

    fn close(&self, open: &mut Vec<Node>, end: usize) -> Result<Node> {
        let node = open.pop().ok_or_else(|| Error::new("a container ends that has not begun"))?;
        Ok(self.complete(node, end))
    }

    fn complete(&self, mut node: Node, end: usize) -> Node {
        node.end = end;
        if let Some(balance) = &self.balance {
            node.complete_order(balance);
        }
        node
    }
}

/// Drops the nodes before `id`, and returns the node with that id.
fn seek<'a>(nodes: &mut &'a [Node], id: usize) -> Option<&'a Node> {
    if nodes.first()?.id() < id {
        *nodes = nodes.split_at(nodes.partition_point(|node| node.id() < id)).1;
    }
    nodes.first().filter(|node| node.id() == id)
}

/// Ids ascend in the order of the bytes. Only an entry and its key have the same start.
#[inline(always)]
fn node_id(start: usize, is_key: bool) -> usize {
    2 * start + usize::from(is_key)
}

impl Node {
    #[inline(always)]
    pub(crate) fn id(&self) -> usize {
        node_id(self.start, self.is_key)
    }

    pub(crate) fn is_named(&self) -> bool {
        self.name != 0
    }

    /// Whether it has more children than a struct has fields. These children share their trials.
    pub(crate) fn has_many_children(&self) -> bool {
        self.child_count > FIELDS_MAX
    }

    /// Hash of the path and of the content without the children.
    pub(crate) fn content(&self) -> u64 {
        mix(self.path, self.own)
    }

    pub(crate) fn children(&self) -> Cursor {
        let offset = self.value_start + usize::from(self.kind != Kind::Entry);
        Cursor { parent: *self, remaining: self.child_count, offset }
    }

    /// `order` must hold the sum for the children.
    fn complete_order(&mut self, balance: &Balance) {
        let is_balanced = matches!(balance.get(&self.content()), Some(0));
        let sum = self.order.wrapping_add(if is_balanced { self.own } else { 0 });
        self.order = if sum == 0 { 0 } else { mix(self.path ^ u64::from(self.is_key), sum) };
    }

    fn is_costly(&self) -> bool {
        self.end - self.start - self.stored_bytes >= STORED_BYTES_MIN
    }

    fn add_child(&mut self, child: &Self) {
        self.fields ^= child.name;
        self.order = self.order.wrapping_add(child.order);
        self.child_count += 1;
        self.unnamed_count += usize::from(!child.is_named());
        self.stored_bytes += if child.is_costly() { child.end - child.start } else { child.stored_bytes };
    }
}

/// Nodes of one tree, as a bit for each id.
#[derive(Clone, Default)]
pub(crate) struct NodeSet {
    words: Vec<u64>,
}

impl NodeSet {
    pub(crate) fn insert(&mut self, node: &Node) {
        self.insert_id(node.id());
    }

    /// Inserts the node whose name is at `start`.
    pub(crate) fn insert_named(&mut self, start: usize) {
        self.insert_id(node_id(start, false));
    }

    pub(crate) fn contains(&self, node: &Node) -> bool {
        self.words.get(node.id() / 64).is_some_and(|word| word >> (node.id() % 64) & 1 == 1)
    }

    pub(crate) fn len(&self) -> usize {
        self.words.iter().map(|word| word.count_ones() as usize).sum()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.words.iter().all(|word| *word == 0)
    }

    pub(crate) fn union(&self, other: &Self) -> Self {
        self.combine(other, |ours, theirs| ours | theirs)
    }

    pub(crate) fn intersection(&self, other: &Self) -> Self {
        self.combine(other, |ours, theirs| ours & theirs)
    }

    pub(crate) fn difference(&self, other: &Self) -> Self {
        self.combine(other, |ours, theirs| ours & !theirs)
    }

    fn combine(&self, other: &Self, operation: fn(u64, u64) -> u64) -> Self {
        let word = |set: &Self, index: usize| set.words.get(index).copied().unwrap_or(0);
        let indexes = 0..self.words.len().max(other.words.len());
        Self { words: indexes.map(|index| operation(word(self, index), word(other, index))).collect() }
    }

    fn insert_id(&mut self, id: usize) {
        let bit = 1 << (id % 64);
        if let Some(word) = self.words.get_mut(id / 64) {
            *word |= bit;
        } else {
            self.words.resize(id / 64, 0);
            self.words.push(bit);
        }
    }

    fn first_from(&self, mut id: usize) -> Option<usize> {
        loop {
            match self.words.get(id / 64)? >> (id % 64) {
                0 => id += 64 - id % 64,
                bits => return Some(id + bits.trailing_zeros() as usize),
            }
        }
    }
}
