//! Finds what one type reads differently than another type has written it. Only the encoding counts, and in doubt there is no difference.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::{Element, NamedShape, SHAPES_MAX, Scalar, Schema, Shape, ShapeId};
use crate::state::command::Format;

/// Maximum number of shapes that a comparison visits.
const VISITS_MAX: usize = 32 * SHAPES_MAX;
/// Length in bytes from which a path in a message does not grow.
const PATH_BYTES_MAX: usize = 512;

#[derive(Default)]
pub(crate) struct Comparison {
    /// Elements of the writer, each with its counterpart in the reader.
    pub(crate) matches: Vec<(Element, Element)>,
    /// Moves come first, because they cause other differences.
    pub(crate) differences: Vec<TypeDifference>,
    /// The path of a JSON field that the reader ignores, and the new one that may have taken its place, which gets its default.
    pub(crate) lossy_rename: Option<(String, String)>,
    /// The paths of JSON fields with a default, each with a further name that the reader has for it, and may write.
    pub(crate) added_aliases: Vec<(String, String)>,
}

pub(crate) struct TypeDifference {
    /// The innermost element of the writer that is affected.
    pub(crate) element: Element,
    pub(crate) kind: DifferenceKind,
    pub(crate) text: String,
    /// Whether the reader lacks the element only in some of the places where the writer uses its type. Usage is not recorded by place, so
    /// it does not prove that a command is affected.
    pub(crate) is_partial: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DifferenceKind {
    Moved,
    /// A number has gained or lost its sign, or its width of one byte. Postcard may read it without an error, as another number.
    OtherNumber,
    Changed,
    /// The reader may reject older commands in the log, but need not disagree with a member that runs the writer.
    Narrowed,
    /// The reader lacks a variant, or rejects a JSON field.
    Missing,
    /// The reader lacks a variant, and reads it as another one of the writer.
    Replaced,
    /// The reader ignores a JSON field.
    Ignored,
}

/// A shape of the writer, and the shape that reads it.
#[derive(Clone)]
struct ShapePair {
    written: ShapeId,
    read: ShapeId,
    element: Element,
    path: String,
}

struct Comparer<'a> {
    writer: &'a Schema,
    reader: &'a Schema,
    pending: VecDeque<ShapePair>,
    visits: usize,
    /// Set while two variants are compared only to tell a rename from a move.
    is_trial: bool,
    /// Names and paths of the JSON fields that only the writer has, and of those with a default that only the reader has.
    vanished: Vec<(String, String)>,
    appeared: BTreeMap<String, String>,
    result: Comparison,
}

/// Compares two descriptions for the same format.
pub(crate) fn compare(writer: &Schema, reader: &Schema) -> Comparison {
    let mut comparer = Comparer::new(writer, reader);
    comparer.result.matches.push((writer.root(), reader.root()));
    comparer.run(0, 0);
    let moved =
        comparer.vanished.into_iter().find_map(|(name, from)| Some((from, comparer.appeared.remove(&name)?)));
    comparer.result.lossy_rename = moved.or(comparer.result.lossy_rename);
    let matched: BTreeSet<_> = comparer.result.matches.iter().map(|(written, _)| written).collect();
    for difference in &mut comparer.result.differences {
        difference.is_partial = difference.is_absence() && matched.contains(&difference.element);
    }
    comparer.result.differences.sort_by_key(|difference| difference.kind);
    comparer.result
}

impl TypeDifference {
    /// Whether the reader merely lacks the element, as an older program does.
    pub(crate) fn is_absence(&self) -> bool {
        matches!(self.kind, DifferenceKind::Missing | DifferenceKind::Replaced | DifferenceKind::Ignored)
    }
}

impl<'a> Comparer<'a> {
    fn new(writer: &'a Schema, reader: &'a Schema) -> Self {
        Self {
            writer,
            reader,
            pending: VecDeque::new(),
            visits: 0,
            is_trial: false,
            vanished: Vec::new(),
            appeared: BTreeMap::new(),
            result: Comparison::default(),
        }
    }

    fn run(&mut self, written: ShapeId, read: ShapeId) {
        self.pending.push_back(ShapePair {
            written,
            read,
            element: self.writer.root(),
            path: "Command".to_owned(),
        });
        let mut seen = BTreeSet::new();
        while self.visits < VISITS_MAX
            && let Some(pair) = self.pending.pop_front()
        {
            let ((written, old), (read, new)) =
                (self.writer.resolve(pair.written), self.reader.resolve(pair.read));
            if *old != Shape::Unknown
                && *new != Shape::Unknown
                && seen.insert((written, read, pair.element.clone()))
            {
                self.visits += 1 + old.children().len();
                let pair = ShapePair { written, read, ..pair };
                match self.writer.format {
                    Format::Postcard => self.postcard(&pair, old, new),
                    Format::Json => self.json(&pair, old, new),
                }
            }
        }
    }

    fn postcard(&mut self, pair: &ShapePair, old: &Shape, new: &Shape) {
        match (old, new) {
            (Shape::Tuple(_) | Shape::Struct { .. }, _) | (_, Shape::Tuple(_) | Shape::Struct { .. }) => {
                self.fields_by_position(pair)
            }
            (Shape::Enum(old), Shape::Enum(new)) => self.variants_by_position(pair, old, new),
            (Shape::Option(old), Shape::Option(new))
            | (Shape::List(old) | Shape::Map(old), Shape::List(new) | Shape::Map(new)) => {
                self.descend(pair, *old, *new)
            }
            _ => self.scalars(pair, old, new),
        }
    }

    fn json(&mut self, pair: &ShapePair, old: &Shape, new: &Shape) {
        match (old, new) {
            (Shape::Enum(_), Shape::Enum(_)) | (Shape::Struct { .. }, Shape::Struct { .. }) => {
                self.by_name(pair, old, new)
            }
            (Shape::Option(old), Shape::Option(new))
            | (Shape::List(old), Shape::List(new))
            | (Shape::Map(old), Shape::Map(new)) => self.descend(pair, *old, *new),
            (Shape::Tuple(written), Shape::Tuple(read)) if written.is_empty() == read.is_empty() => {
                self.json_tuples(pair, old, new)
            }
            (Shape::Tagged(written, _), Shape::Tagged(read, _)) if written == read => {
                self.by_name(pair, old, new)
            }
            (Shape::Map(entry), Shape::Struct { .. }) if is_flattened(self.writer, *entry) => {}
            (Shape::Struct { .. }, Shape::Map(entry)) if is_flattened(self.reader, *entry) => {}
            _ => self.scalars(pair, old, new),
        }
    }

    /// A wider type is a change too: its new values would stop the members that run the old program.
    fn scalars(&mut self, pair: &ShapePair, old: &Shape, new: &Shape) {
        let is_same = old == new || is_bytes(self.writer, old) && is_bytes(self.reader, new);
        // Postcard writes eight bits as they are, and wider numbers as varints.
        let encoding = |shape: &Shape| match shape {
            Shape::Scalar(Scalar::Signed(bits)) => Some((true, *bits == 8)),
            Shape::Scalar(Scalar::Unsigned(bits)) => Some((false, *bits == 8)),
            _ => None,
        };
        if encoding(old).zip(encoding(new)).is_some_and(|(old, new)| old != new) {
            self.retyped(pair, DifferenceKind::OtherNumber, old, new);
        } else if !is_same {
            self.retyped(pair, DifferenceKind::Changed, old, new);
        }
    }

    /// A tuple may grow only by fields with a default.
    fn json_tuples(&mut self, pair: &ShapePair, old: &Shape, new: &Shape) {
        let (writer, reader, written, read) = (self.writer, self.reader, old.children(), new.children());
        let is_required = |schema: &Schema, id: ShapeId| {
            !schema.defaults.contains(&id) && *schema.resolve(id).1 != Shape::Unknown
        };
        if read.iter().skip(written.len()).any(|id| is_required(reader, *id)) {
            self.retyped(pair, DifferenceKind::Changed, old, new);
        }
        for (position, id) in written.into_iter().enumerate() {
            let name = position.to_string();
            let inner = self.element_of(pair, ".", &name);
            match (read.get(position).copied(), writer.defaults.contains(&id)) {
                (Some(read), true) if is_required(reader, read) => self.lost_default(&inner),
                (Some(read), true) => {
                    self.result.matches.push((inner.element, reader.element(pair.read, &name)));
                    self.descend(pair, id, read);
                }
                (Some(read), false) => self.descend(pair, id, read),
                (None, true) => {
                    self.differ(&inner, DifferenceKind::Missing, format!("field `{}` is missing", inner.path))
                }
                (None, false) if is_required(writer, id) => {
                    self.retyped(pair, DifferenceKind::Changed, old, new)
                }
                (None, false) => self.retyped(pair, DifferenceKind::Narrowed, old, new),
            }
        }
    }

    fn lost_default(&mut self, field: &ShapePair) {
        self.differ(field, DifferenceKind::Narrowed, format!("field `{}` has lost its default", field.path));
    }

    fn by_name(&mut self, pair: &ShapePair, old: &Shape, new: &Shape) {
        let (what, separator, absence) = match new {
            Shape::Struct { denies_unknown: false, .. } => ("field", ".", DifferenceKind::Ignored),
            Shape::Struct { .. } => ("field", ".", DifferenceKind::Missing),
            _ => ("variant", "::", DifferenceKind::Missing),
        };
        for written in old.named() {
            self.note_lossy_rename(pair, written, old, new);
            // A reader that needs the field under another of its names cannot ignore it.
            let is_needed = new.named().iter().any(|read| read.is_required && read.shares_name(written));
            let absence = if is_needed { DifferenceKind::Missing } else { absence };
            for name in &written.names {
                let inner = self.element_of(pair, separator, name);
                match new.named().iter().find(|read| read.has_name(name)) {
                    Some(read) => self.matched(&inner, written, read, name),
                    None => self.differ(&inner, absence, format!("{what} `{}` is missing", inner.path)),
                }
            }
        }
        for read in
            new.named().iter().filter(|read| !old.named().iter().any(|written| written.shares_name(read)))
        {
            if self.reader.defaults.contains(&read.shape) {
                self.appeared.insert(read.name().to_owned(), joined(&pair.path, ".", read.name()));
            }
            if read.is_required {
                let text =
                    format!("field `{}.{}` is new, and has no default or alias", pair.path, read.name());
                self.differ(pair, DifferenceKind::Changed, text);
            }
        }
    }

    fn note_lossy_rename(&mut self, pair: &ShapePair, written: &NamedShape, old: &Shape, new: &Shape) {
        let is_new = |read: &&NamedShape| {
            self.reader.defaults.contains(&read.shape)
                && !old.named().iter().any(|other| other.shares_name(read))
        };
        let lacked =
            |by: &NamedShape, of: &NamedShape| of.names.iter().find(|name| !by.has_name(name)).cloned();
        let renamed = match new.named().iter().find(|read| read.shares_name(written)) {
            // The type says nothing: a rename often comes with another number, an option, or a struct around the field.
            None => {
                self.vanished.push((written.name().to_owned(), joined(&pair.path, ".", written.name())));
                new.named()
                    .iter()
                    .find(is_new)
                    .map(|read| (written.name().to_owned(), read.name().to_owned()))
            }
            // Serde does not tell which name is the alias, so a program that lacks any of them may lack the written one. That holds in both
            // directions, because an upgraded member may send its snapshot to an old one.
            Some(read) => {
                let lost = lacked(read, written).filter(|_| self.reader.defaults.contains(&read.shape));
                let added = lacked(written, read).filter(|_| self.writer.defaults.contains(&written.shape));
                self.result
                    .added_aliases
                    .extend(added.map(|added| (joined(&pair.path, ".", written.name()), added)));
                lost.map(|lost| (lost, read.name().to_owned()))
            }
        };
        if let Some((from, to)) = renamed {
            self.result.lossy_rename = Some((joined(&pair.path, ".", &from), to));
        }
    }

    fn variants_by_position(&mut self, pair: &ShapePair, old: &[NamedShape], new: &[NamedShape]) {
        for (from, written) in old.iter().enumerate() {
            let inner = self.element_of(pair, "::", written.name());
            let namesake = new.iter().enumerate().find(|(_, read)| read.shares_name(written));
            let moved = |to| format!("variant `{}` moved from position {from} to {to}", inner.path);
            match (new.get(from), namesake) {
                (None, None) => self.differ(
                    &inner,
                    DifferenceKind::Missing,
                    format!("variant `{}` is missing", inner.path),
                ),
                // Only an absence: the reader may be the program from before a variant passed its name on.
                (None, Some((to, _))) => self.differ(&inner, DifferenceKind::Missing, moved(to)),
                (Some(read), Some((to, namesake)))
                    if to != from && !self.passed_name_on(written, read, namesake, old) =>
                {
                    self.differ(&inner, DifferenceKind::Moved, moved(to));
                }
                (Some(read), None) if self.was_inserted(written, read, old, new) => {
                    let text = format!(
                        "variant `{}` is missing, and would be read as `{}`",
                        inner.path,
                        read.name()
                    );
                    self.differ(&inner, DifferenceKind::Replaced, text);
                }
                (Some(read), _) => self.matched(&inner, written, read, read.name()),
            }
        }
    }

    /// Whether `written` has pushed `read` to another position, and so is no other name for it.
    fn was_inserted(
        &mut self,
        written: &NamedShape,
        read: &NamedShape,
        old: &[NamedShape],
        new: &[NamedShape],
    ) -> bool {
        let Some(namesake) = old.iter().find(|other| other.shares_name(read)) else { return false };
        let mut reverse =
            Self { visits: self.visits, is_trial: self.is_trial, ..Self::new(self.reader, self.writer) };
        let is_rename = reverse.passed_name_on(read, written, namesake, new);
        self.visits = reverse.visits;
        !is_rename
    }

    /// Whether a variant was renamed to `read`, and a new one took its name: `[Put]` became `[OldPut, Put]`.
    ///
    /// By the positions, that equals the insertion of a variant before `Put`. So the new name must say so, or contain the old one while the
    /// new `Put` differs.
    fn passed_name_on(
        &mut self,
        written: &NamedShape,
        read: &NamedShape,
        namesake: &NamedShape,
        old: &[NamedShape],
    ) -> bool {
        let is_related = read.name().to_lowercase().contains(&written.name().to_lowercase());
        if !is_related || old.iter().any(|other| other.shares_name(read)) {
            return false;
        }
        if self.is_trial || is_retired_name(read.name(), written.name(), old) {
            return true;
        }
        let mut trial = Self { visits: self.visits, is_trial: true, ..Self::new(self.writer, self.reader) };
        trial.run(written.shape, namesake.shape);
        self.visits = trial.visits;
        !trial.result.differences.is_empty()
    }

    fn fields_by_position(&mut self, pair: &ShapePair) {
        let (mut old, mut new) =
            (self.flatten(self.writer, pair.written), self.flatten(self.reader, pair.read));
        let unknown = |schema: &Schema, fields: &[(String, ShapeId)]| {
            fields.iter().position(|(_, id)| *schema.resolve(*id).1 == Shape::Unknown)
        };
        if old.len() != new.len() {
            // An unknown shape may stand for any number of fields.
            let Some(known) = unknown(self.writer, &old).into_iter().chain(unknown(self.reader, &new)).min()
            else {
                return self.differ(pair, DifferenceKind::Changed, other_fields(&pair.path, &old, &new));
            };
            old.truncate(known);
            new.truncate(known);
        }
        for (from, ((name, written), (new_name, read))) in old.iter().zip(&new).enumerate() {
            let inner = ShapePair { path: joined(&pair.path, "", name), ..pair.clone() };
            let is_renamed =
                !name.is_empty() && !new_name.starts_with(&format!("{name}.")) && name != new_name;
            // Paths of different depths are compared by their parts. A mere rename keeps the depth.
            let is_regrouped = name.split('.').count() != new_name.split('.').count();
            let lost: Vec<&str> =
                name.split('.').filter(|part| is_regrouped && !has_part(new_name, part)).collect();
            let takes_name = |(before, after): (&(String, ShapeId), &(String, ShapeId))| {
                after.0 == *name && before.0 != *name
                    || !is_regrouped && takes_name_of_sibling([name, new_name, &before.0, &after.0])
                    || lost.iter().any(|part| has_part(&after.0, part) && !has_part(&before.0, part))
            };
            if is_renamed && let Some(to) = old.iter().zip(&new).position(takes_name) {
                let text = format!("field `{}` moved from position {from} to {to}", inner.path);
                self.differ(pair, DifferenceKind::Moved, text);
            } else {
                self.descend(&inner, *written, *read);
            }
        }
    }

    /// The fields of nested structs and tuples with their paths. Postcard writes them one after the other, however they are grouped.
    fn flatten(&mut self, schema: &Schema, id: ShapeId) -> Vec<(String, ShapeId)> {
        let (mut flat, mut stack) = (Vec::new(), vec![(String::new(), id)]);
        while let Some((path, id)) = stack.pop() {
            let shape = schema.resolve(id).1;
            self.visits += shape.children().len();
            match shape {
                _ if self.visits >= VISITS_MAX => return vec![(path, ShapeId::MAX)],
                Shape::Tuple(ids) => stack.extend(ids.iter().rev().map(|id| (path.clone(), *id))),
                Shape::Struct { fields, .. } => {
                    stack.extend(
                        fields.iter().rev().map(|field| (joined(&path, ".", field.name()), field.shape)),
                    );
                }
                _ => flat.push((path, id)),
            }
        }
        flat
    }

    fn element_of(&self, pair: &ShapePair, separator: &str, name: &str) -> ShapePair {
        ShapePair {
            element: self.writer.element(pair.written, name),
            path: joined(&pair.path, separator, name),
            ..*pair
        }
    }

    fn matched(&mut self, pair: &ShapePair, written: &NamedShape, read: &NamedShape, name: &str) {
        if read.is_required && self.writer.defaults.contains(&written.shape) {
            self.lost_default(pair);
        }
        self.result.matches.push((pair.element.clone(), self.reader.element(pair.read, name)));
        self.descend(pair, written.shape, read.shape);
    }

    fn descend(&mut self, pair: &ShapePair, written: ShapeId, read: ShapeId) {
        self.pending.push_back(ShapePair { written, read, ..pair.clone() });
    }

    fn retyped(&mut self, pair: &ShapePair, kind: DifferenceKind, old: &Shape, new: &Shape) {
        self.differ(
            pair,
            kind,
            format!("`{}` changed its type from {} to {}", pair.path, old.text(), new.text()),
        );
    }

    fn differ(&mut self, pair: &ShapePair, kind: DifferenceKind, text: String) {
        self.result.differences.push(TypeDifference {
            element: pair.element.clone(),
            kind,
            text,
            is_partial: false,
        });
    }
}

/// Whether `name` says that a variant has freed its `former` name for a successor. `PurgeOld` does not, nor does a first `PutV2`: such
/// variants are more likely new ones, inserted beside their relative.
fn is_retired_name(name: &str, former: &str, variants: &[NamedShape]) -> bool {
    let plain = |name: &str| name.to_lowercase().replace(['_', '-'], "");
    let (name, former) = (plain(name), plain(former));
    let version = |name: &str| name.strip_prefix(&former)?.strip_prefix('v')?.parse::<u32>().ok();
    let is_next =
        |number| number <= 1 || variants.iter().any(|it| version(&plain(it.name())) == Some(number - 1));
    matches!(name.strip_suffix(&former), Some("old" | "legacy" | "deprecated"))
        || version(&name).is_some_and(is_next)
}

/// Whether the field that changes its path from `before` to `after` takes the name of a sibling on the path `name`, which becomes
/// `new_name`. The structs around them may be renamed too.
fn takes_name_of_sibling([name, new_name, before, after]: [&str; 4]) -> bool {
    let mut levels = name.split('.').zip(new_name.split('.')).zip(before.split('.').zip(after.split('.')));
    let fork = levels.find(|((name, _), (before, _))| name != before);
    fork.is_some_and(|((name, new_name), (_, after))| name != new_name && name == after)
}

fn joined(path: &str, separator: &str, name: &str) -> String {
    if path.len() < PATH_BYTES_MAX { [path, separator, name].concat() } else { path.to_owned() }
}

/// The message for lists of fields with different lengths.
fn other_fields(path: &str, old: &[(String, ShapeId)], new: &[(String, ShapeId)]) -> String {
    let (more, fewer, change) =
        if old.len() > new.len() { (old, new, "is missing") } else { (new, old, "was added") };
    match more.iter().find(|(name, _)| !name.is_empty() && fewer.iter().all(|(other, _)| other != name)) {
        Some((name, _)) => format!("field `{path}{name}` {change}"),
        None => format!("the number of values in `{path}` changed from {} to {}", old.len(), new.len()),
    }
}

fn has_part(path: &str, part: &str) -> bool {
    path.split('.').any(|own| own == part)
}

fn is_bytes(schema: &Schema, shape: &Shape) -> bool {
    match shape {
        Shape::List(id) => {
            matches!(schema.resolve(*id).1, Shape::Scalar(Scalar::Unsigned(8)) | Shape::Unknown)
        }
        _ => *shape == Shape::Scalar(Scalar::Bytes),
    }
}

/// Whether a map with these entries may be a struct with `flatten`, whose keys cannot be traced.
fn is_flattened(schema: &Schema, entry: ShapeId) -> bool {
    schema.resolve(entry).1.children().first().is_none_or(|key| *schema.resolve(*key).1 == Shape::Unknown)
}
