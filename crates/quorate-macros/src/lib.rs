//! Macros for the traits and types of Quorate.
//!
//! - [`macro@add_async_trait`]: async functions in traits, with `Send` futures.
//! - [`macro@since`]: documents the version in which an item was added or changed.
//! - [`expand!`]: repeats a template for each row of a table.
//! - [`macro@VariantName`]: lists, numbers and names the variants of an enum.
#![forbid(unsafe_code)]

#[cfg(feature = "singlethreaded")]
compile_error!("the feature `singlethreaded` is called `single-threaded`: use that name instead");

mod add_async_trait;
mod expand;
mod since;
mod variant_name;

use proc_macro::TokenStream;

/// Makes the futures of a trait's async functions `Send`.
///
/// In the trait, `async fn f(…) -> T` becomes `fn f(…) -> impl Future<Output = T> + Send`. Implementations still use
/// `async fn`. With the feature `single-threaded`, the functions stay unchanged, since their futures need not be
/// `Send`.
///
/// ```
/// use quorate_macros::add_async_trait;
///
/// #[add_async_trait]
/// trait Greet {
///     async fn name(&self) -> String;
///
///     async fn greeting(&self) -> String
///     where
///         Self: Sync,
///     {
///         format!("Hello, {}", self.name().await)
///     }
/// }
///
/// struct World;
///
/// impl Greet for World {
///     async fn name(&self) -> String {
///         "world".into()
///     }
/// }
///
/// fn assert_send(_: impl Send) {}
/// assert_send(World.greeting());
/// ```
#[proc_macro_attribute]
pub fn add_async_trait(arguments: TokenStream, item: TokenStream) -> TokenStream {
    or_error(add_async_trait::expand(arguments.into(), item.into()))
}

/// Documents the version in which an item was added or changed.
///
/// - `version`: a semantic version.
/// - `date` (optional): `"yyyy-mm-dd"`.
/// - `change` (optional): what changed in this version.
///
/// An item can have several. Fields and variants can have them too, if the struct or enum itself has the attribute; a
/// plain `#[since]` is enough.
///
/// ```
/// use quorate_macros::since;
///
/// /// Adds one.
/// #[since(version = "0.1.0", date = "2026-11-22")]
/// #[since(version = "0.2.0", change = "returns a `u64`")]
/// pub fn add_one(number: u64) -> u64 {
///     number + 1
/// }
///
/// #[since]
/// pub struct Point {
///     pub x: u64,
///     /// The height.
///     #[since(version = "0.2.0")]
///     pub y: u64,
/// }
/// # assert_eq!(add_one(1), Point { x: 1, y: 2 }.y);
/// ```
#[proc_macro_attribute]
pub fn since(arguments: TokenStream, item: TokenStream) -> TokenStream {
    or_error(since::expand(arguments.into(), item.into()))
}

/// Repeats a template for each row of a table.
///
/// Each parameter in the template is replaced by the row's argument: a type, an expression, attributes, or nothing.
/// With `KEYED`, a row is skipped if an earlier row has the same first argument; with `!KEYED`, no row is skipped.
///
/// ```
/// use quorate_macros::expand;
///
/// expand!(
///     KEYED,
///     (NAME, ATTRIBUTES, TYPE, VALUE) => { ATTRIBUTES let NAME: TYPE = VALUE; },
///     (count, , u64, 1 + 1),
///     (names, #[allow(unused_mut)] #[rustfmt::skip], Vec<(u8, String)>, vec![]),
///     (count, , u8, 0),
/// );
/// let _: u64 = count;
/// assert_eq!((count, names.len()), (2, 0));
/// ```
#[proc_macro]
pub fn expand(input: TokenStream) -> TokenStream {
    or_error(syn::parse(input).and_then(expand::Expansion::filled_in))
}

/// Lists, numbers and names the variants of an enum.
///
/// Generates the constants `COUNT: usize` and `ALL: &'static [Self]`. `index(&self) -> usize` returns a variant's
/// position in `ALL`, and `as_str(&self) -> &'static str` its name. `Display` prints the name. Everything except
/// `Display` is `const`.
///
/// A variant must have no fields, or a single unnamed field whose type is another enum with this derive. That enum must
/// be `Copy`; its variants are listed in place of the outer one, under their own names. `#[variant_name(prefix = "…")]`
/// on the enum adds a prefix to the names of all other variants.
///
/// ```
/// use quorate_macros::VariantName;
///
/// #[derive(Clone, Copy, Debug, PartialEq, VariantName)]
/// #[variant_name(prefix = "Disk::")]
/// enum Disk {
///     Read,
///     Write,
/// }
///
/// #[derive(Clone, Copy, Debug, PartialEq, VariantName)]
/// enum Job {
///     Start,
///     Disk(Disk),
///     Stop,
/// }
///
/// assert_eq!(Job::ALL, [Job::Start, Job::Disk(Disk::Read), Job::Disk(Disk::Write), Job::Stop]);
/// assert_eq!((Job::COUNT, Job::Disk(Disk::Write).index(), Job::Stop.index()), (4, 2, 3));
/// assert_eq!((Job::Disk(Disk::Write).as_str(), Job::Stop.to_string()), ("Disk::Write", "Stop".into()));
/// ```
#[proc_macro_derive(VariantName, attributes(variant_name))]
pub fn variant_name(input: TokenStream) -> TokenStream {
    or_error(syn::parse(input).and_then(variant_name::derive))
}

/// The generated code, or a compile error at the right place.
fn or_error(outcome: syn::Result<proc_macro2::TokenStream>) -> TokenStream {
    outcome.unwrap_or_else(|error| error.into_compile_error()).into()
}

/// Accepts the attributes of serde, and derives nothing.
#[doc(hidden)]
#[proc_macro_derive(NoSerde, attributes(serde))]
pub fn no_serde(_: TokenStream) -> TokenStream {
    TokenStream::new()
}

/// Puts its argument after the item, so that a `#[cfg]` of the item covers both.
#[doc(hidden)]
#[proc_macro_attribute]
pub fn followed_by(next: TokenStream, item: TokenStream) -> TokenStream {
    TokenStream::from_iter([item, next])
}
