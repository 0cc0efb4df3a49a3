//! Describes a type, a trait or an `impl` block as named members, which are compared one by one.

use std::collections::{BTreeMap, BTreeSet};

use syn::punctuated::Punctuated;
use syn::{Attribute, Fields, ImplItem, Item, TraitItem};

use super::parse::{is_conditional, is_disabled, is_public};
use super::signature::{Scope, definitions};

/// Signatures by name, such as `.field`, `Variant`, `method` or `impl Clone`.
pub type Members = BTreeMap<String, String>;

/// The member that has the kind and the generic parameters of its owner.
pub const KIND: &str = "(kind)";
/// The member that lists all fields or variants, if callers can rely on there being no others.
pub const EXHAUSTIVE: &str = "(exhaustive)";
/// The member that lists what an implementation of a trait must define.
pub const REQUIRED: &str = "(required)";
/// Starts the signature of an item that needs a feature or a debug build.
pub const CONDITIONAL: &str = "#[cfg] ";

pub fn conditional(is_conditional: bool, signature: &str) -> String {
    format!(
        "{}{signature}",
        if is_conditional { CONDITIONAL } else { "" }
    )
}

pub fn of_item(mut scope: Scope<'_>, path: &str, item: &Item) -> Members {
    let (kind, attributes, generics) = match item {
        Item::Struct(it) => ("struct", &it.attrs, &it.generics),
        Item::Enum(it) => ("enum", &it.attrs, &it.generics),
        Item::Trait(it) => ("trait", &it.attrs, &it.generics),
        _ => return Members::new(),
    };
    scope.set_self(path);
    let mut members =
        Members::from([(KIND.to_owned(), kind.to_owned() + &scope.declare(generics))]);
    members.extend(derives(&mut scope, attributes));
    match item {
        Item::Struct(it) => members.extend(fields(&mut scope, attributes, &it.fields, false)),
        Item::Enum(it) => members.extend(variants(&mut scope, it)),
        Item::Trait(it) => members.extend(trait_items(&mut scope, it)),
        _ => {}
    }
    members
}

fn has(attributes: &[Attribute], name: &str) -> bool {
    attributes.iter().any(|it| it.path().is_ident(name))
}

fn list(names: BTreeSet<String>) -> String {
    format!("{{{}}}", Vec::from_iter(names).join(" "))
}

fn derives(scope: &mut Scope<'_>, attributes: &[Attribute]) -> Members {
    let mut members = Members::new();
    for attribute in attributes.iter().filter(|it| it.path().is_ident("derive")) {
        let parser = Punctuated::<syn::Path, syn::Token![,]>::parse_terminated;
        for path in attribute.parse_args_with(parser).unwrap() {
            let name = scope.print(path);
            let traits = match name.as_str() {
                "thiserror::Error" => vec!["std::error::Error", "std::fmt::Display"],
                name => vec![name],
            };
            members.extend(
                traits
                    .iter()
                    .map(|name| (format!("impl {name}"), String::new())),
            );
        }
    }
    members
}

fn fields(
    scope: &mut Scope<'_>,
    attributes: &[Attribute],
    fields: &Fields,
    is_variant: bool,
) -> Members {
    let (mut members, mut names) = (Members::new(), BTreeSet::new());
    let mut is_exhaustive = !has(attributes, "non_exhaustive");
    for (index, field) in fields
        .iter()
        .filter(|it| !is_disabled(&it.attrs))
        .enumerate()
    {
        if is_variant || is_public(&field.vis) {
            let name = field
                .ident
                .as_ref()
                .map_or(index.to_string(), ToString::to_string);
            let signature = conditional(is_conditional(&field.attrs), &scope.print(&field.ty));
            members.insert(format!(".{name}"), signature);
            names.insert(name);
        } else {
            is_exhaustive = false;
        }
    }
    if is_exhaustive {
        let is_unit = matches!(fields, Fields::Unit);
        members.insert(
            EXHAUSTIVE.to_owned(),
            if is_unit { String::new() } else { list(names) },
        );
    }
    members
}

fn variants(scope: &mut Scope<'_>, item: &syn::ItemEnum) -> Members {
    let (mut members, mut names) = (Members::new(), BTreeSet::new());
    for variant in item.variants.iter().filter(|it| !is_disabled(&it.attrs)) {
        let name = variant.ident.to_string();
        let mut fields = fields(scope, &variant.attrs, &variant.fields, true);
        let shape = fields
            .remove(EXHAUSTIVE)
            .unwrap_or_else(|| "{..}".to_owned());
        members.insert(name.clone(), shape);
        members.extend(
            fields
                .into_iter()
                .map(|(field, it)| (format!("{name}{field}"), it)),
        );
        for source in variant.fields.iter().filter(|it| has(&it.attrs, "from")) {
            members.insert(
                format!("impl From<{}>", scope.print(&source.ty)),
                String::new(),
            );
        }
        names.insert(name);
    }
    if !has(&item.attrs, "non_exhaustive") {
        members.insert(EXHAUSTIVE.to_owned(), list(names));
    }
    members
}

fn bounds(
    scope: &mut Scope<'_>,
    bounds: &Punctuated<syn::TypeParamBound, syn::Token![+]>,
) -> String {
    let print = |bound: &syn::TypeParamBound| match bound {
        syn::TypeParamBound::Lifetime(lifetime) => lifetime.to_string(),
        bound => scope
            .print(quote::quote!(impl #bound))
            .replacen("impl ", "", 1),
    };
    list(bounds.iter().map(print).collect())
}

fn trait_items(scope: &mut Scope<'_>, item: &syn::ItemTrait) -> Members {
    let mut members =
        Members::from([("(supertraits)".to_owned(), bounds(scope, &item.supertraits))]);
    let mut required = BTreeSet::new();
    for item in &item.items {
        let (attributes, name, signature, has_default) = match item {
            TraitItem::Fn(it) => (
                &it.attrs,
                &it.sig.ident,
                scope.function(&it.sig),
                it.default.is_some(),
            ),
            TraitItem::Const(it) => (
                &it.attrs,
                &it.ident,
                scope.print(&it.ty),
                it.default.is_some(),
            ),
            TraitItem::Type(it) => (&it.attrs, &it.ident, bounds(scope, &it.bounds), false),
            _ => continue,
        };
        if !is_disabled(attributes) {
            members.insert(
                name.to_string(),
                conditional(is_conditional(attributes), &signature),
            );
            required.extend((!has_default).then(|| name.to_string()));
        }
    }
    members.insert(REQUIRED.to_owned(), list(required));
    members
}

/// The members of a block, and their owner: the first type or trait of the workspace that it names.
pub fn of_impl(mut scope: Scope<'_>, block: &syn::ItemImpl) -> Option<(String, Members)> {
    let generics = scope.declare(&block.generics);
    let target = scope.print(&block.self_ty);
    scope.set_self(&target);
    let implemented = block.trait_.as_ref().map(|(path, _)| scope.print(path));
    let mut named = implemented.iter().flat_map(|it| definitions(it));
    let owner = definitions(&target)
        .next()
        .or_else(|| named.next())?
        .to_owned();
    let suffix = if target == owner {
        String::new()
    } else {
        format!(" for {target}")
    };
    let mut members = Members::new();
    let mut add = |attributes: &[Attribute], name: String, signature: String| {
        let is_conditional = is_conditional(attributes) || is_conditional(&block.attrs);
        let signature = conditional(is_conditional, format!("{signature} {generics}").trim());
        if !is_disabled(attributes) {
            members.insert(name + &suffix, signature.trim().to_owned());
        }
    };
    if let Some(name) = &implemented {
        add(&[], format!("impl {name}"), String::new());
    }
    for item in &block.items {
        match (item, &implemented) {
            (ImplItem::Type(it), Some(name)) => {
                add(
                    &it.attrs,
                    format!("type {} of {name}", it.ident),
                    scope.print(&it.ty),
                );
            }
            (ImplItem::Fn(it), None) if is_public(&it.vis) => {
                add(&it.attrs, it.sig.ident.to_string(), scope.function(&it.sig));
            }
            (ImplItem::Const(it), None) if is_public(&it.vis) => {
                add(
                    &it.attrs,
                    it.ident.to_string(),
                    format!("const {}", scope.print(&it.ty)),
                );
            }
            _ => {}
        }
    }
    Some((owner, members))
}
