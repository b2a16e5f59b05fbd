//! What the rules need to know about a Rust file: its syntax tree, the lines of its tests, and the paths that it names.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use proc_macro2::{TokenStream, TokenTree};
use syn::parse::{ParseStream, Parser};
use syn::spanned::Spanned;
use syn::visit::{self, Visit};
use syn::{Ident, UseTree};

/// A parsed Rust file. Lines count from 1.
pub(crate) struct Source {
    pub(crate) syntax: syn::File,
    /// Line ranges of `#[test]` functions and of code under `#[cfg(test)]`.
    pub(crate) tests: Vec<RangeInclusive<usize>>,
    /// Paths outside tests, including imports and the arguments of macros.
    pub(crate) paths: Vec<NamedPath>,
    /// Lines of `select!` calls that do not begin with `biased`.
    pub(crate) unbiased_selects: Vec<usize>,
}

/// A path with its import resolved: after `use std::fs::File`, `File::open` is `std::fs::File::open`.
pub(crate) struct NamedPath {
    pub(crate) line: usize,
    /// A glob import ends in `*`.
    pub(crate) segments: Vec<String>,
}

impl NamedPath {
    /// Whether this is `pattern`, an item below it, or a glob that includes it. `*::Name` matches `Name` in any module.
    pub(crate) fn matches(&self, pattern: &str) -> bool {
        if let Some(name) = pattern.strip_prefix("*::") {
            return self.segments.iter().any(|segment| segment == name);
        }
        let mut segments = self.segments.iter();
        pattern.split("::").all(|part| segments.next().is_some_and(|own| own == part || own == "*"))
    }
}

impl Source {
    pub(crate) fn parse(path: &str, text: &str) -> syn::Result<Source> {
        let syntax = syn::parse_file(text)?;
        let below_root = path.rsplit("src/").next().unwrap_or(path).trim_end_matches(".rs").split('/');
        let module =
            ["crate"].into_iter().chain(below_root).filter(|name| !["lib", "main", "mod"].contains(name));
        let mut collector = Collector { module: module.map(str::to_owned).collect(), ..Collector::default() };
        collector.node(&syntax, visit::visit_file);
        let Collector { tests, imports, mut paths, unbiased_selects, .. } = collector;
        let is_product = |path: &NamedPath| !tests.iter().any(|lines| lines.contains(&path.line));
        paths.retain(is_product);
        // The file counts as one scope: an import in one function applies to all.
        let imports: BTreeMap<_, _> = imports.into_iter().filter(|(_, path)| is_product(path)).collect();
        for path in &mut paths {
            let import = path.segments.first().and_then(|first| imports.get(first));
            if let Some(import) = import.filter(|import| import.segments.first() != path.segments.first()) {
                path.segments.splice(..1, import.segments.iter().cloned());
            }
        }
        Ok(Source { syntax, tests, paths, unbiased_selects })
    }

    /// Makes the whole file count as a test.
    pub(crate) fn mark_as_test(&mut self) {
        self.tests = Vec::from([RangeInclusive::new(1, usize::MAX)]);
        self.paths.clear();
    }

    pub(crate) fn is_test(&self, line: usize) -> bool {
        self.tests.iter().any(|lines| lines.contains(&line))
    }
}

/// The line on which a piece of syntax begins.
pub(crate) fn line(node: &impl Spanned) -> usize {
    node.span().start().line
}

/// All identifiers and keywords among these tokens, at any depth.
pub(crate) fn identifiers(tokens: TokenStream) -> Vec<Ident> {
    let of_token = |token| match token {
        TokenTree::Ident(identifier) => vec![identifier],
        TokenTree::Group(group) => identifiers(group.stream()),
        TokenTree::Punct(_) | TokenTree::Literal(_) => Vec::new(),
    };
    tokens.into_iter().flat_map(of_token).collect()
}

/// Recognizes `#[test]`, `#[tokio::test]`, `#[cfg(test)]` and `#[cfg(all(test, …))]`.
fn is_test_attribute(attribute: &syn::Attribute) -> bool {
    match &attribute.meta {
        syn::Meta::List(list) if list.path.is_ident("cfg") => {
            let words = identifiers(list.tokens.clone());
            let has = |word: &str| words.iter().any(|other| other == word);
            has("test") && !has("not") && !has("any")
        }
        meta => meta.path().segments.last().is_some_and(|last| last.ident == "test"),
    }
}

#[derive(Default)]
struct Collector {
    /// Path of the current module, from `crate` on.
    module: Vec<String>,
    /// Whether the innermost open [`node`](Self::node) has a test attribute.
    has_test_attribute: bool,
    tests: Vec<RangeInclusive<usize>>,
    /// Imported names, with their full paths.
    imports: Vec<(String, NamedPath)>,
    paths: Vec<NamedPath>,
    unbiased_selects: Vec<usize>,
}

impl Collector {
    /// Visits a node that can have attributes, and records its lines if one of them makes it a test.
    fn node<'a, T: Spanned>(&mut self, node: &'a T, visit: fn(&mut Self, &'a T)) {
        let outer = std::mem::take(&mut self.has_test_attribute);
        visit(self, node);
        if std::mem::replace(&mut self.has_test_attribute, outer) {
            let span = node.span();
            self.tests.push(span.start().line..=span.end().line);
        }
    }

    /// Replaces leading `super` segments by the path of the module that they name.
    fn absolute(&self, mut segments: Vec<String>) -> Vec<String> {
        let levels = segments.iter().take_while(|segment| *segment == "super").count();
        let kept = if levels == 0 { 0 } else { self.module.len().saturating_sub(levels) };
        segments.splice(..levels, self.module.iter().take(kept).cloned());
        segments
    }

    fn import(&mut self, prefix: &[String], tree: &UseTree) {
        let below = |name: &Ident| match name == "self" && !prefix.is_empty() {
            true => prefix.to_vec(),
            false => [prefix, &[name.to_string()]].concat(),
        };
        let (segments, alias) = match tree {
            UseTree::Path(path) => return self.import(&below(&path.ident), &path.tree),
            UseTree::Group(group) => return group.items.iter().for_each(|tree| self.import(prefix, tree)),
            UseTree::Glob(_) => ([prefix, &["*".to_owned()]].concat(), None),
            UseTree::Name(name) => (below(&name.ident), None),
            UseTree::Rename(rename) => (below(&rename.ident), Some(rename.rename.to_string())),
        };
        let segments = self.absolute(segments);
        let name = alias.or_else(|| segments.last().cloned()).unwrap_or_default();
        self.imports.push((name, NamedPath { line: line(tree), segments: segments.clone() }));
        self.paths.push(NamedPath { line: line(tree), segments });
    }

    /// Visits the arguments of a macro or attribute. Their grammar is unknown, so each position is tried as the start
    /// of an import, a macro call or a path.
    fn arguments(&mut self, input: ParseStream) -> syn::Result<()> {
        while !input.is_empty() {
            if input.peek(syn::Token![use]) && input.fork().parse::<syn::ItemUse>().is_ok() {
                self.visit_item_use(&input.parse()?);
            } else if input.fork().parse::<syn::Macro>().is_ok() {
                self.visit_macro(&input.parse()?);
            } else if input.fork().parse::<syn::ExprPath>().is_ok() {
                self.visit_expr_path(&input.parse()?);
            } else if let TokenTree::Group(group) = input.parse()? {
                self.visit_token_stream(&group.stream());
            }
        }
        Ok(())
    }
}

/// Defines methods of [`Visit`] that call [`Collector::node`].
macro_rules! visit_nodes {
    ($($method:ident: $node:ident),*) => {$(
        fn $method(&mut self, node: &'a syn::$node) {
            self.node(node, visit::$method);
        }
    )*};
}

impl<'a> Visit<'a> for Collector {
    fn visit_attribute(&mut self, attribute: &'a syn::Attribute) {
        self.has_test_attribute |= is_test_attribute(attribute);
        visit::visit_attribute(self, attribute);
    }

    visit_nodes! {
        visit_item: Item, visit_impl_item: ImplItem, visit_trait_item: TraitItem, visit_stmt: Stmt, visit_expr: Expr,
        visit_arm: Arm, visit_variant: Variant, visit_field: Field, visit_field_value: FieldValue, visit_fn_arg: FnArg
    }

    fn visit_item_mod(&mut self, item: &'a syn::ItemMod) {
        self.module.push(item.ident.to_string());
        visit::visit_item_mod(self, item);
        self.module.pop();
    }

    fn visit_item_use(&mut self, item: &'a syn::ItemUse) {
        item.attrs.iter().for_each(|attribute| self.visit_attribute(attribute));
        self.import(&[], &item.tree);
    }

    fn visit_item_extern_crate(&mut self, item: &'a syn::ItemExternCrate) {
        self.visit_path(&item.ident.clone().into());
        visit::visit_item_extern_crate(self, item);
    }

    fn visit_path(&mut self, path: &'a syn::Path) {
        let segments = self.absolute(path.segments.iter().map(|segment| segment.ident.to_string()).collect());
        let line = path.segments.first().map_or(1, |first| first.ident.span().start().line);
        self.paths.push(NamedPath { line, segments });
        visit::visit_path(self, path);
    }

    fn visit_macro(&mut self, call: &'a syn::Macro) {
        let is_biased =
            || call.tokens.clone().into_iter().next().is_some_and(|first| first.to_string() == "biased");
        if call.path.segments.last().is_some_and(|last| last.ident == "select") && !is_biased() {
            self.unbiased_selects.push(line(&call.path));
        }
        visit::visit_macro(self, call);
    }

    fn visit_token_stream(&mut self, tokens: &'a TokenStream) {
        // Cannot fail: `arguments` accepts any token.
        _ = (|input: ParseStream| self.arguments(input)).parse2(tokens.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_resolved_in_imports_code_and_macros() {
        for (text, expected) in [
            ("use ::std::{fs::{self, File}, time::*};", "std::fs std::fs::File std::time::*"),
            ("use std::time as t; type T = Vec<t::Instant>;", "std::time std::time::Instant"),
            (
                "m! { x = [a::b::<c::D>()] => { use e::{f, g}; h::i!(j::k) } }",
                "a::b c::D e::f e::g h::i j::k",
            ),
            ("/// a::b\nconst C: &str = \"c::d\"; // e::f", ""),
            ("fn f(_: Instant) {}\n#[cfg(test)]\nuse std::time::Instant;", ""),
        ] {
            let source = Source::parse("a.rs", text).unwrap();
            let paths = source.paths.iter().filter(|path| path.segments.len() > 1);
            assert_eq!(paths.map(|path| path.segments.join("::")).collect::<Vec<_>>().join(" "), expected);
        }
    }

    #[test]
    fn a_test_attribute_covers_only_its_own_node() {
        let text = "#[cfg(test)]\nmod a {}\nstruct B {\n#[cfg(test)] c: u8,\n}\n#[tokio::test] fn d() {}\n\
                    #[cfg(not(test))] fn e() {}\n#[cfg(any(test, unix))] fn f() {}";
        assert_eq!(Source::parse("a.rs", text).unwrap().tests, [1..=2, 4..=4, 6..=6]);
    }
}
