//! `derive(Key)`.
//!
//! The generated code passes the fields to the encoder in their order. It also passes the names that serde gives to fields, variants and
//! newtypes, because those are a part of the stored bytes.

use proc_macro2::{Span, TokenStream};
use quote::{ToTokens, format_ident, quote, quote_spanned};
use serde_derive_internals::ast::{Container, Data, Field, Style, Variant};
use serde_derive_internals::attr::TagType;
use serde_derive_internals::{Ctxt, Derive};
use syn::punctuated::Punctuated;
use syn::spanned::Spanned as _;
use syn::{DeriveInput, Error, Ident, Meta, Result, Token, parse_quote};

const INTEGERS: [&str; 12] =
    ["u8", "u16", "u32", "u64", "u128", "usize", "i8", "i16", "i32", "i64", "i128", "isize"];

pub(crate) fn expand(input: &DeriveInput) -> Result<TokenStream> {
    let errors = Ctxt::new();
    let container = Container::from_ast(&errors, input, Derive::Serialize, &format_ident!("__private"));
    errors.check()?;
    let container = container.ok_or_else(|| Error::new_spanned(input, "a key is a struct or an enum"))?;
    check_attributes(&container)?;

    let (arms, order_check) = match &container.data {
        Data::Struct(style, fields) => (struct_arm(&container, *style, fields), TokenStream::new()),
        Data::Enum(variants) => {
            ((0..).zip(variants).map(variant_arm).collect(), check_discriminants(input, variants)?)
        }
    };

    // Bounds on the fields of a type without parameters would only make a recursive type fail.
    let mut generics = input.generics.clone();
    if !generics.params.is_empty() {
        let bounds = &mut generics.make_where_clause().predicates;
        bounds.push(parse_quote!(Self: ::quorate_tables::Value + ::core::cmp::PartialEq));
        for Field { ty, .. } in container.data.all_fields() {
            bounds.push(parse_quote!(#ty: ::quorate_tables::Key));
        }
    }

    let name = &input.ident;
    let (parameters, arguments, bounds) = generics.split_for_impl();
    Ok(quote! {
        #order_check

        #[automatically_derived]
        impl #parameters ::quorate_tables::Key for #name #arguments #bounds {
            fn encode_key(&self, __encoder: &mut ::quorate_tables::KeyEncoder) {
                match *self { #arms }
            }
        }
    })
}

/// Refuses the attributes with which serde writes something else than the fields. Release 0.1.5 took the bytes of a key from serde, so
/// this derive would not find the rows that it has stored.
fn check_attributes(container: &Container) -> Result<()> {
    let Container { ident, attrs, data, .. } = container;
    refuse_if(!matches!(attrs.tag(), TagType::External), ident, "`tag` or `untagged`")?;
    refuse_if(attrs.type_into().is_some() || attrs.remote().is_some(), ident, "`into` or `remote`")?;

    if let Data::Enum(variants) = data {
        for Variant { ident, attrs, .. } in variants {
            refuse_if(attrs.untagged(), ident, "`untagged`")?;
            refuse_if(attrs.serialize_with().is_some(), ident, "`with`")?;
        }
    }
    for Field { original, attrs, .. } in data.all_fields() {
        refuse_if(attrs.flatten(), original, "`flatten`")?;
        refuse_if(attrs.serialize_with().is_some(), original, "`with`")?;
        refuse_if(attrs.skip_serializing_if().is_some(), original, "`skip_serializing_if`")?;
    }
    Ok(())
}

fn refuse_if(is_present: bool, place: impl ToTokens, attribute: &str) -> Result<()> {
    if !is_present {
        return Ok(());
    }
    let message = format!(
        "a key cannot have serde's {attribute}, because its order would be unknown; remove that. If the table has rows, remove this \
         derive instead, and use the type as `Unordered<_>`"
    );
    Err(Error::new_spanned(place, message))
}

fn struct_arm(container: &Container, style: Style, fields: &[Field]) -> TokenStream {
    let is_transparent = container.attrs.transparent();
    let name = container.attrs.name().serialize_name();
    let newtype =
        (matches!(style, Style::Newtype) && !is_transparent).then(|| quote!(__encoder.name(#name);));
    let (pattern, parts) = fields_of(fields, matches!(style, Style::Struct) && !is_transparent);
    quote!(Self #pattern => { #newtype #parts })
}

fn variant_arm((index, variant): (u32, &Variant)) -> TokenStream {
    let ident = &variant.ident;
    let name = variant.attrs.name().serialize_name();
    let (pattern, parts) = fields_of(&variant.fields, matches!(variant.style, Style::Struct));
    quote!(Self::#ident #pattern => { __encoder.variant(#index, #name); #parts })
}

/// The pattern that binds the fields, and the statements that encode them.
fn fields_of(fields: &[Field], has_names: bool) -> (TokenStream, TokenStream) {
    let mut bindings = TokenStream::new();
    let mut parts = TokenStream::new();
    for (position, Field { member, attrs, ty, .. }) in fields.iter().enumerate() {
        // With the span of the type, the compiler points at the field that is no key.
        let binding = format_ident!("__field{position}", span = Span::call_site().located_at(ty.span()));
        bindings.extend(quote!(#member: ref #binding,));

        if attrs.skip_serializing() {
            // Keys that differ only in a skipped field would share a row, so that field must have no content.
            parts.extend(quote_spanned!(ty.span()=> let _: &::core::marker::PhantomData<_> = #binding;));
            continue;
        }
        if has_names {
            let name = attrs.name().serialize_name();
            parts.extend(quote!(__encoder.name(#name);));
        }
        parts.extend(quote!(<#ty as ::quorate_tables::Key>::encode_key(#binding, __encoder);));
    }
    (quote!({ #bindings }), parts)
}

/// Variants are stored by their position, but `derive(Ord)` compares their discriminants. Only the compiler can evaluate those.
fn check_discriminants(input: &DeriveInput, variants: &[Variant]) -> Result<TokenStream> {
    if variants.iter().all(|variant| variant.original.discriminant.is_none()) {
        return Ok(TokenStream::new());
    }

    let integer = discriminant_type(input)?;
    let mut steps = TokenStream::new();
    for (position, Variant { ident, original, .. }) in variants.iter().enumerate() {
        let value = match &original.discriminant {
            Some((_, value)) => quote!(#value),
            None if position == 0 => quote!(0),
            None => quote!(previous + 1),
        };
        steps.extend(quote!(let discriminant: #integer = #value;));
        if position > 0 {
            let message = format!(
                "`{ident}` has a lower discriminant than the variant before it, so ranges would have a wrong order; sort the variants by \
                 their discriminants. If the table has rows, remove the discriminants instead, or use the type as `Unordered<_>`"
            );
            steps.extend(quote!(::core::assert!(previous < discriminant, #message);));
        }
        steps.extend(quote!(let previous = discriminant;));
    }
    Ok(quote!(const _: () = { #steps let _ = previous; };))
}

fn discriminant_type(input: &DeriveInput) -> Result<Ident> {
    for attribute in input.attrs.iter().filter(|attribute| attribute.path().is_ident("repr")) {
        for hint in attribute.parse_args_with(Punctuated::<Meta, Token![,]>::parse_terminated)? {
            if let Some(integer) = INTEGERS.iter().find(|integer| hint.path().is_ident(integer)) {
                return Ok(format_ident!("{integer}"));
            }
        }
    }
    Ok(format_ident!("isize"))
}
