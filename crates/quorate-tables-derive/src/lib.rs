//! The macros of `quorate-tables`. That crate has their documentation and their tests.

mod key;
mod tables;

use proc_macro::TokenStream;
use syn::{Error, parse_macro_input};

/// Implements `Key` for a struct or an enum whose fields are keys.
#[proc_macro_derive(Key, attributes(serde))]
pub fn derive_key(input: TokenStream) -> TokenStream {
    key::expand(&parse_macro_input!(input)).unwrap_or_else(Error::into_compile_error).into()
}

/// The input is `for Machine;`, and then a constant for each table.
#[proc_macro]
pub fn tables(input: TokenStream) -> TokenStream {
    tables::expand(parse_macro_input!(input)).into()
}
