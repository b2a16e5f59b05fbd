//! Whole decoding: compares the bytes that were written with those of the decoded value.
//!
//! Equal bytes pass at once. Otherwise both are parsed into trees. A part that the reader does not write again is a *suspect*: the reader
//! has lost it, or only skips it. A trial tells which: if other bytes in its place make no difference, the reader ignores it.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::iter::successors;
use std::ops::Range;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::cbor::{ARRAY, END, Input, MAP, SOME, Scalar, mix, part, splice, without};
use crate::decoder::{Recode, read, recode};
use crate::error::Cause;
use crate::walker::{Walked, write};
use crate::{DEPTH_MAX, Depth, Error, Result};

/// A value that few types accept, and none has as its default.
pub(crate) const UNEXPECTED: &[u8] = &[ARRAY, ARRAY, 0x61, b'?', END, 0xf5, END];
/// Maximum lost paths that are reported, and maximum bytes of a name in them. The keys of a map can give each entry its own path.
const PATHS_MAX: usize = 256;
const NAME_BYTES_MAX: usize = 100;
/// Maximum names that a reader writes in a struct. More of them are the keys of a map, which share their trials.
const FIELDS_MAX: usize = 128;

/// Maximum number of times that a check decodes a changed copy of `bytes`.
pub(crate) fn trials_max(bytes: &[u8]) -> usize {
    ((8 << 20) / bytes.len().max(1)).max(64)
}

/// Decodes what [`encode`](crate::encode) wrote, possibly for another version of the type.
///
/// # Errors
///
/// If the bytes are no such value, or the value has [lost](Error::lost) more than fields with the writer's default.
pub fn decode<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    let mut value: T = read(bytes).or_else(|error| read(&without_denied(bytes, error, recode::<T>)?))?;
    let mut found = loss(bytes, &write(&&value, None)?, recode::<T>)?;
    if !found.collected_defaults.is_empty() {
        value = read(&without(bytes, found.collected_defaults))?;
        found = loss(bytes, &write(&&value, None)?, recode::<T>)?;
    }
    Error::refuse_lost(found.paths).map(|()| value)
}

/// The bytes of the default marks in what [`encode`](crate::encode) wrote.
pub fn default_marks(bytes: &[u8]) -> &[u8] {
    let mut input = Input::new(bytes);
    drop(unordered(&mut input, Depth::default()));
    let mut marks = input.offset..input.offset;
    while input.offset < bytes.len() && matches!(input.integer(), Ok(0..)) {
        marks.end = input.offset;
    }
    part(bytes, marks)
}

/// Removes the marked fields that a type with `deny_unknown_fields` rejects.
fn without_denied(bytes: &[u8], mut error: Error, recode: Recode) -> Result<Vec<u8>> {
    let Ok(tree) = Tree::parse(bytes) else { return Err(error) };
    let mut denied = BTreeSet::new();
    for _ in 0..trials_max(bytes) {
        // An untagged enum does not tell which field it has rejected.
        let name = if let Cause::UnknownField(name) = error.cause() { Some(name.as_bytes()) } else { None };
        let fields = tree
            .nodes
            .iter()
            .filter(|node| node.is_marked && (name.is_none() || node.name.as_deref() == name));
        let count = denied.len();
        denied.extend(fields.map(|node| (node.start, node.value.end)));
        if denied.len() == count {
            break;
        }
        let rest = without(bytes, denied.iter().map(|(start, end)| *start..*end));
        match recode(&rest, None) {
            Ok(_) => return Ok(rest),
            Err(_) if name.is_none() => break,
            Err(next) => error = next,
        }
    }
    Err(error)
}

/// What a decoded value has made of the bytes.
#[derive(Default)]
struct Loss {
    paths: Vec<String>,
    /// The fields with the writer's default that a flattened map has collected, sorted. They are among the `paths`.
    collected_defaults: Vec<Range<usize>>,
}

fn loss(bytes: &[u8], again: &Walked, recode: Recode) -> Result<Loss> {
    let mut input = Input::new(bytes);
    let is_equal = if bytes.starts_with(&again.bytes) {
        input.offset = again.bytes.len();
        true
    } else {
        unordered(&mut input, Depth::default())?
            == unordered(&mut Input::new(&again.bytes), Depth::default())?
    };
    let key_marks = read_marks(input, |_| ())?;
    if is_equal && keys_hash(bytes, &key_marks)? == keys_hash(&again.bytes, &again.key_marks)? {
        return Ok(Loss::default());
    }
    let (mut tree, mut other) = (Tree::parse(bytes)?, Tree::parse(&again.bytes)?);
    tree.assign_roles(&key_marks);
    other.assign_roles(&again.key_marks);
    let (missing, mut lost) = tree.compare(other);
    let defaults = tree.nodes.iter().filter(|node| node.is_marked && node.has_other_role);
    let collected_defaults = defaults.map(Node::range).collect();
    // A key is data, even if the reader has a field of that name and skips its value.
    lost.extend(missing.iter().filter(|node| tree.node(**node).role == Role::Collected));
    let is_same = |bytes: &[u8]| recode(bytes, None).is_ok_and(|other| other.digest == again.digest);
    // A skipped field holds the reader's default. One that was renamed with an alias does not.
    if missing.iter().any(|node| !tree.node(*node).is_marked) {
        if is_same(&without(bytes, missing.iter().map(|node| tree.node(*node).range()))) {
            // A marked field that the reader rejects or collects would make a difference in every trial.
            let marked = Vec::from_iter(missing.iter().copied().filter(|node| tree.node(*node).is_marked));
            lost.extend(tree.ignored(bytes, missing, &marked, |_| UNEXPECTED, &is_same)?);
        } else {
            lost.extend(missing.into_iter().filter(|node| !tree.node(*node).is_marked));
        }
    }
    Ok(Loss { paths: tree.paths(&lost), collected_defaults })
}

/// A hash of the collected keys among these key marks, in any order.
fn keys_hash(bytes: &[u8], offsets: &[usize]) -> Result<u64> {
    offsets.iter().filter(|offset| bytes.get(**offset) != Some(&MAP)).try_fold(0_u64, |sum, offset| {
        Ok(sum.wrapping_add(Input::new(part(bytes, *offset..bytes.len())).scalar()?.digest()))
    })
}

/// A hash that sees no order of elements and entries. It saves the trees for a hash map, which never gives the same bytes again.
fn unordered(input: &mut Input, mut depth: Depth) -> Result<u64> {
    let first @ (ARRAY | MAP | SOME) = input.peek()? else { return Ok(input.scalar()?.digest()) };
    input.offset += 1;
    depth.descend(Depth::WRAPPER)?;
    let mut sum = if first == SOME { unordered(input, depth)? } else { 0 };
    while first != SOME && !input.accept(END)? {
        let hash = unordered(input, depth)?;
        sum = sum.wrapping_add(if first == MAP { mix(hash, unordered(input, depth)?) } else { hash });
    }
    Ok(mix(first.into(), sum))
}

/// Passes on the default marks, and returns the key marks.
fn read_marks(mut input: Input, mut mark: impl FnMut(usize)) -> Result<Vec<usize>> {
    let mut key_marks = Vec::new();
    while input.fill(1)? {
        match input.integer()? {
            offset @ 0.. => mark(offset.try_into().map_err(Error::new)?),
            complement => key_marks.push((!complement).try_into().map_err(Error::new)?),
        }
    }
    Ok(key_marks)
}

/// The parts of encoded bytes, in their order. No operation on it is recursive.
#[derive(Default)]
pub(crate) struct Tree<'a> {
    nodes: Vec<Node<'a>>,
    open: Vec<usize>,
}

/// The meaning of a name.
#[derive(Clone, Copy, Default, PartialEq)]
enum Role {
    /// A key of a plain map, which may stand for either of the others, as in `serde_json::Value`.
    #[default]
    Key,
    Field,
    /// A key of a flattened map.
    Collected,
}

/// A scalar, a container, or a map entry whose key is no text. Such an entry has the key and the value as its children.
#[derive(Default)]
pub(crate) struct Node<'a> {
    name: Option<Cow<'a, [u8]>>,
    /// Offset of the name, or else of the value.
    pub(crate) start: usize,
    pub(crate) value: Range<usize>,
    /// Digest of the content without the children.
    own: u64,
    is_marked: bool,
    role: Role,
    /// Whether it is a field in one tree, and collected in the other.
    has_other_role: bool,
    is_map: bool,
    /// Whether it has a further field in the other tree.
    has_gained: bool,
    parent: usize,
    /// Index after the last descendant.
    end: usize,
    path: u64,
    /// Hash of the names of the children.
    fields: u64,
    /// Orders elements alike in both trees.
    order: u64,
}

impl Node<'_> {
    fn range(&self) -> Range<usize> {
        self.start..self.value.end
    }

    fn name_hash(&self) -> u64 {
        self.name.as_deref().map_or(0, |name| Scalar::Text(name).digest())
    }
}

#[expect(clippy::indexing_slicing, reason = "all indexes come from `begin`, and nodes are never removed")]
impl<'a> Tree<'a> {
    fn node(&self, index: usize) -> &Node<'a> {
        &self.nodes[index]
    }

    /// Opens a node. A name comes with its offset.
    pub(crate) fn begin(
        &mut self,
        name: Option<(usize, Cow<'a, [u8]>)>,
        offset: usize,
        own: u64,
    ) -> Result<()> {
        if self.open.len() > 2 * DEPTH_MAX {
            return Err(Error::too_deep());
        }
        let (start, name) = name.unzip();
        let mut node =
            Node { name, start: start.unwrap_or(offset), value: offset..offset, own, ..Node::default() };
        if let Some(&parent) = self.open.last() {
            (node.parent, node.path) = (parent, mix(self.nodes[parent].path, node.name_hash()));
            self.nodes[parent].fields ^= node.name_hash();
        }
        self.open.push(self.nodes.len());
        self.nodes.push(node);
        Ok(())
    }

    pub(crate) fn end(&mut self, offset: usize) {
        if let Some(index) = self.open.pop() {
            self.nodes[index].end = self.nodes.len();
            self.nodes[index].value.end = offset;
        }
    }

    fn parse(bytes: &'a [u8]) -> Result<Self> {
        const ENTRY: u8 = 0;
        let (mut tree, mut input) = (Self::default(), Input::new(bytes));
        // The kind of each open node, and the number of its parts.
        let mut open: Vec<(u8, usize)> = Vec::new();
        while tree.nodes.is_empty() || !open.is_empty() {
            let (start, mut name) = (input.offset, None);
            match open.last().copied() {
                Some((kind, count))
                    if match kind {
                        ENTRY => count == 2,
                        SOME => count == 1,
                        _ => input.accept(END)?,
                    } =>
                {
                    tree.end(input.offset);
                    open.pop();
                    continue;
                }
                Some((MAP, _)) => {
                    if let Ok(Scalar::Text(text)) = input.scalar() {
                        let length = text.len();
                        name = Some((start, part(bytes, input.offset - length..input.offset).into()));
                    } else {
                        input.offset = start;
                        tree.begin(None, start, ENTRY.into())?;
                        open.push((ENTRY, 0));
                    }
                }
                _ => {}
            }
            let outer = open.last_mut().map(|(kind, count)| {
                *count += 1;
                *kind
            });
            let (offset, first) = (input.offset, input.peek()?);
            if matches!(first, ARRAY | MAP | SOME) {
                input.offset += 1;
                tree.begin(name, offset, first.into())?;
                open.push((first, 0));
            } else if let (Some(ARRAY), Some(&array)) = (outer, tree.open.last()) {
                tree.nodes[array].own = tree.nodes[array].own.wrapping_add(input.scalar()?.digest());
            } else {
                tree.begin(name, offset, input.scalar()?.digest())?;
                tree.end(input.offset);
            }
        }
        read_marks(input, |offset| {
            if let Ok(index) = tree.nodes.binary_search_by_key(&offset, |node| node.start) {
                tree.nodes[index].is_marked = tree.nodes[index].name.is_some();
            }
        })?;
        Ok(tree)
    }

    fn assign_roles(&mut self, key_marks: &[usize]) {
        let has_mark = |offset| key_marks.binary_search(&offset).is_ok();
        for index in 0..self.nodes.len() {
            let node = &self.nodes[index];
            if node.name.is_some() && !has_mark(self.nodes[node.parent].value.start) {
                self.nodes[index].role = if has_mark(node.start) { Role::Collected } else { Role::Field };
            }
        }
    }

    /// Marks the fields that are empty, and have only such fields. A field beside a gained one may be its former name, and gets no mark.
    pub(crate) fn mark_empty(&mut self, is_empty: impl Fn(&Node) -> bool) {
        for index in (0..self.nodes.len()).rev() {
            let node = &self.nodes[index];
            let is_marked = node.name.is_some()
                && !self.nodes[node.parent].has_gained
                && is_empty(node)
                && self.children(index).all(|child| self.nodes[child].is_marked);
            self.nodes[index].is_marked = is_marked;
        }
    }

    fn children(&self, index: usize) -> impl Iterator<Item = usize> {
        let inside = move |child: usize| (child < self.nodes[index].end).then_some(child);
        successors(inside(index + 1), move |child| inside(self.nodes[*child].end))
    }

    /// Sets and maps may come back in another order, and their elements with other fields. So elements are paired by a digest of only
    /// those values that are equally frequent at their path in both trees.
    fn order(&mut self, other: &mut Tree) {
        let mut balance = BTreeMap::<u64, isize>::new();
        for (nodes, sign) in [(self.nodes.as_slice(), 1), (other.nodes.as_slice(), -1)] {
            for node in nodes {
                *balance.entry(mix(node.path, node.own)).or_default() += sign;
            }
        }
        let assign = |nodes: &mut [Node]| {
            for index in (1..nodes.len()).rev() {
                let Node { path, own, order, parent, .. } = nodes[index];
                let sum = order.wrapping_add(if balance.get(&mix(path, own)) == Some(&0) { own } else { 0 });
                // Tells the key of an entry from its value.
                let is_key = nodes[parent].start == nodes[index].start;
                nodes[index].order = if sum == 0 { 0 } else { mix(path ^ u64::from(is_key), sum) };
                nodes[parent].order = nodes[parent].order.wrapping_add(nodes[index].order);
                if nodes[parent].own == 0 {
                    nodes[index].order = is_key.into();
                }
            }
        };
        assign(&mut self.nodes);
        assign(&mut other.nodes);
    }

    /// The named nodes that `other` lacks, sorted, and the nodes that differ there.
    pub(crate) fn compare(&mut self, mut other: Tree) -> (Vec<usize>, Vec<usize>) {
        self.order(&mut other);
        let sorted = |tree: &Tree, index| {
            let key = |child: usize| (tree.nodes[child].name_hash(), tree.nodes[child].order, child);
            let mut children: Vec<_> = tree.children(index).map(key).collect();
            children.sort_unstable();
            children
        };
        let (mut missing, mut changed, mut pairs) = (Vec::new(), Vec::new(), vec![(0, 0)]);
        while let Some((index, twin)) = pairs.pop() {
            let (ours, theirs) = (sorted(self, index), sorted(&other, twin));
            self.nodes[index].is_map = theirs.len() > FIELDS_MAX;
            let unnamed = |children: &[(u64, u64, usize)]| children.partition_point(|child| child.0 == 0);
            self.nodes[index].has_other_role = matches!(
                (self.nodes[index].role, other.nodes[twin].role),
                (Role::Field, Role::Collected) | (Role::Collected, Role::Field)
            );
            if self.nodes[index].has_other_role
                || self.nodes[index].own != other.nodes[twin].own
                || unnamed(&ours) != unnamed(&theirs)
            {
                changed.push(index);
                continue;
            }
            self.nodes[index].has_gained =
                theirs.iter().any(|twin| ours.binary_search_by_key(&twin.0, |child| child.0).is_err());
            let mut theirs = theirs.into_iter().peekable();
            for (name, _, child) in ours {
                while theirs.next_if(|twin| twin.0 < name).is_some() {}
                match theirs.next_if(|twin| twin.0 == name) {
                    Some(twin) => pairs.push((child, twin.2)),
                    None => missing.push(child),
                }
            }
        }
        missing.sort_unstable();
        (missing, changed)
    }

    /// The unmarked suspects, or parts of them, whose replacement makes no difference to the reader. No trial has the `omitted` nodes.
    pub(crate) fn ignored(
        &self,
        bytes: &[u8],
        mut suspects: Vec<usize>,
        omitted: &[usize],
        replace: fn(&[u8]) -> &'static [u8],
        is_same: &dyn Fn(&[u8]) -> bool,
    ) -> Result<Vec<usize>> {
        let (mut ignored, mut trials) = (Vec::new(), trials_max(bytes));
        while !suspects.is_empty() {
            suspects.retain(|index| !self.nodes[*index].is_marked);
            // Too many suspects are tried in groups: those with the same name, neighbours and replacement.
            let is_grouped = suspects.len() > trials / 2;
            let group = |index: &usize| {
                let node = &self.nodes[*index];
                let parent = &self.nodes[node.parent];
                (
                    (!parent.is_map).then_some((&node.name, parent.fields)),
                    replace(part(bytes, node.value.clone())),
                )
            };
            suspects.sort_unstable_by_key(|index| (group(index), *index));
            let mut inner = Vec::new();
            for group in suspects.chunk_by(|a, b| is_grouped && group(a) == group(b)) {
                trials = trials.checked_sub(1).ok_or_else(|| {
                    Error::new("too many parts are not written as this program writes them, for example")
                        .at(&self.path(group[0]))
                })?;
                let values = group.iter().map(|index| self.nodes[*index].value.clone());
                let mut edits =
                    Vec::from_iter(values.map(|range| (range.clone(), replace(part(bytes, range)))));
                edits.extend(omitted.iter().map(|index| (self.nodes[*index].range(), &[][..])));
                edits.sort_by_key(|(range, _)| range.start);
                if is_same(&splice(bytes, edits)) {
                    ignored.extend(group);
                } else {
                    inner.extend(group.iter().flat_map(|index| self.children(*index)));
                }
            }
            suspects = inner;
        }
        Ok(ignored)
    }

    /// The distinct paths of nodes, sorted.
    pub(crate) fn paths(&self, nodes: &[usize]) -> Vec<String> {
        let distinct: BTreeMap<_, _> = nodes.iter().map(|index| (self.nodes[*index].path, *index)).collect();
        Vec::from_iter(
            distinct.values().take(PATHS_MAX).map(|index| self.path(*index)).collect::<BTreeSet<_>>(),
        )
    }

    fn path(&self, index: usize) -> String {
        let nodes =
            successors(Some(index), |index| Some(self.nodes[*index].parent)).take_while(|index| *index > 0);
        let label = |node: &Node| match node.name.as_deref() {
            Some(name) => format!(".{}", String::from_utf8_lossy(name.get(..NAME_BYTES_MAX).unwrap_or(name))),
            None if self.nodes[node.parent].own == 0 => String::new(),
            None => "[]".to_owned(),
        };
        let mut labels: Vec<_> = nodes.map(|index| label(&self.nodes[index])).collect();
        labels.reverse();
        labels.concat().trim_start_matches('.').to_owned()
    }
}
