//! `tables!`.

use proc_macro2::TokenStream;
use quote::quote;
use syn::parse::{Parse, ParseStream};
use syn::{ItemConst, Result, Token, Type, parse_quote};

pub(crate) struct Declarations {
    machine: Type,
    tables: Vec<ItemConst>,
}

impl Parse for Declarations {
    fn parse(input: ParseStream) -> Result<Self> {
        input.parse::<Token![for]>()?;
        let machine = input.parse()?;
        input.parse::<Token![;]>()?;

        let mut tables = Vec::new();
        while !input.is_empty() {
            tables.push(input.parse()?);
        }
        Ok(Self { machine, tables })
    }
}

pub(crate) fn expand(Declarations { machine, mut tables }: Declarations) -> TokenStream {
    let mut list = TokenStream::new();
    for ItemConst { attrs, ident, expr, .. } in &mut tables {
        let conditions = attrs.iter().filter(|attribute| attribute.path().is_ident("cfg"));
        list.extend(quote!(#(#conditions)* &#ident,));
        **expr = parse_quote!(::quorate_tables::UnlistedTable::listed(#expr));
    }

    quote! {
        #(#tables)*

        impl ::quorate_tables::HasTables for #machine {
            #[allow(deprecated)]
            const TABLES: &'static [&'static dyn ::quorate_tables::AnyTable] = &[#list];
        }
    }
}
