//! `tables!`.

use proc_macro2::TokenStream;
use quote::quote;
use syn::parse::{Parse, ParseStream};
use syn::{Expr, ItemConst, PathArguments, Result, Token, Type, parse_quote};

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
    let declared = tables.clone();
    let mut list = TokenStream::new();
    for ItemConst { attrs, ident, ty, expr, .. } in &mut tables {
        let conditions = attrs.iter().filter(|attribute| attribute.path().is_ident("cfg"));
        list.extend(quote!(#(#conditions)* &#ident,));

        let last = if let Type::Path(path) = &mut **ty { path.path.segments.last_mut() } else { None };
        **expr = match last {
            Some(last) if last.ident == "Index" || last.ident == "Unique" => {
                if let PathArguments::AngleBracketed(generics) = &mut last.arguments
                    && generics.args.len() == 1
                    && let Some(table) = table_type(expr, &declared)
                {
                    generics.args.push(parse_quote!(#table));
                }
                parse_quote!(::quorate_tables::UnlistedIndex::listed(const { &#expr }))
            }
            Some(last) if last.ident == "Rewrite" => {
                parse_quote!(::quorate_tables::UnlistedRewrite::listed(const { &#expr }))
            }
            _ => parse_quote!(::quorate_tables::UnlistedTable::listed(#expr)),
        };
    }

    quote! {
        #(#tables)*

        impl ::quorate_tables::HasTables for #machine {
            #[allow(deprecated)]
            const TABLES: &'static [&'static dyn ::quorate_tables::AnyTable] = &[#list];
        }
    }
}

/// The type of the constant with which a chain of calls begins, such as that of `ORDERS` in `ORDERS.index(…).since(2)`.
fn table_type<'a>(expr: &Expr, declared: &'a [ItemConst]) -> Option<&'a Type> {
    match expr {
        Expr::MethodCall(call) => table_type(&call.receiver, declared),
        Expr::Path(path) => {
            declared.iter().find(|table| path.path.is_ident(&table.ident)).map(|table| &*table.ty)
        }
        _ => None,
    }
}
