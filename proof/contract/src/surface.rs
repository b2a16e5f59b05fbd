//! The public items of a crate, in the same form whether read from a list or from rustdoc.

use crate::ty::{Bound, Generics, Ty};

/// The public items of a crate, in the order in which they were found.
#[derive(Debug, Default)]
pub(crate) struct Surface {
    pub(crate) items: Vec<Item>,
    pub(crate) impls: Vec<Impl>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Module,
    /// A re-export from another crate, whose own list may contain the item.
    Use,
    Macro,
    Struct,
    Enum,
    Field,
    Variant,
    Trait,
    Function,
    /// A type alias or an associated type.
    Type,
    Constant,
}

/// Names of items that mark a struct or an enum which may grow. Code cannot construct such a struct, and expects more variants
/// of such an enum. So the mark may be removed, but not added.
pub(crate) const PRIVATE_FIELDS: &str = "private fields";
pub(crate) const NON_EXHAUSTIVE: &str = "#[non_exhaustive]";

/// A public item with everything that its line says.
#[derive(Debug, Clone)]
pub(crate) struct Item {
    pub(crate) kind: Kind,
    /// The path from the root of the crate; within an [`Impl`], only the name.
    pub(crate) path: Vec<String>,
    /// The generic parameters of the enclosing item: the trait of a method, or the struct of a field.
    pub(crate) owner: Vec<String>,
    pub(crate) generics: Generics,
    /// The bounds of a trait or an associated type.
    pub(crate) bounds: Vec<Bound>,
    /// The arguments of a function, or the fields of a tuple.
    pub(crate) inputs: Vec<Ty>,
    /// The type of a field, an alias or a constant, or the return type of a function.
    pub(crate) ty: Option<Ty>,
    /// `const`, `async`, `unsafe`.
    pub(crate) words: Vec<&'static str>,
    /// Whether this is an item of a trait.
    pub(crate) in_trait: bool,
    /// Whether the item breaks code that does not know it: a variant, a field, or a trait item without a default. Lists
    /// do not show defaults.
    pub(crate) closed: bool,
}

/// One impl block.
#[derive(Debug, Clone)]
pub(crate) struct Impl {
    pub(crate) generics: Generics,
    /// The trait, or `None` for an inherent impl.
    pub(crate) of: Option<Ty>,
    pub(crate) ty: Ty,
    pub(crate) items: Vec<Item>,
}

impl Item {
    pub(crate) fn new(kind: Kind, path: Vec<String>) -> Self {
        Item {
            kind,
            path,
            owner: Vec::new(),
            generics: Generics::default(),
            bounds: Vec::new(),
            inputs: Vec::new(),
            ty: None,
            words: Vec::new(),
            in_trait: false,
            closed: false,
        }
    }

    pub(crate) fn name(&self) -> &str {
        self.path.last().map_or("", String::as_str)
    }
}

impl Kind {
    const ALL: [Kind; 11] = [
        Kind::Module,
        Kind::Use,
        Kind::Macro,
        Kind::Struct,
        Kind::Enum,
        Kind::Field,
        Kind::Variant,
        Kind::Trait,
        Kind::Function,
        Kind::Type,
        Kind::Constant,
    ];

    /// The kind with this keyword.
    pub(crate) fn of(word: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.word() == word)
    }

    /// The keyword of this kind.
    pub(crate) fn word(self) -> &'static str {
        match self {
            Kind::Module => "mod",
            Kind::Use => "use",
            Kind::Macro => "macro",
            Kind::Struct => "struct",
            Kind::Enum => "enum",
            Kind::Field => "field",
            Kind::Variant => "variant",
            Kind::Trait => "trait",
            Kind::Function => "fn",
            Kind::Type => "type",
            Kind::Constant => "const",
        }
    }
}
