//! Prints types and signatures in a normal form, which omits what callers cannot observe.
//!
//! Paths are resolved, aliases and `Self` are expanded, and generic parameters are numbered.

use std::collections::BTreeMap;

use quote::ToTokens;
use syn::visit_mut::{self, VisitMut};
use syn::{FnArg, GenericParam, Generics, Item, PathArguments, Type};

use super::modules::{Definition, Modules, Namespace};

/// Starts the path of a definition, as opposed to a path that callers can write.
pub const PRIVATE: &str = "private::";

/// Generated code and derives spell these differently from other code.
const PRELUDE: &str = "boxed::Box option::Option result::Result string::String vec::Vec \
    marker::Send marker::Sync fmt::Debug hash::Hash future::Future";

#[derive(Clone)]
pub struct Scope<'a> {
    modules: &'a Modules,
    module: &'a str,
    /// The replacements of `Self` and of generic parameters.
    replacements: BTreeMap<String, String>,
    parameter_count: usize,
}

impl<'a> Scope<'a> {
    pub fn new(modules: &'a Modules, module: &'a str) -> Self {
        Self {
            modules,
            module,
            replacements: BTreeMap::new(),
            parameter_count: 0,
        }
    }

    pub fn set_self(&mut self, name: &str) {
        self.replacements.insert("Self".to_owned(), name.to_owned());
    }

    /// Brings generic parameters into scope, and prints them with their bounds.
    pub fn declare(&mut self, generics: &Generics) -> String {
        for parameter in &generics.params {
            let name = name_of(parameter);
            let prefix = if name.starts_with('\'') { "'l" } else { "T" };
            self.replacements
                .insert(name, format!("{prefix}{}", self.parameter_count));
            self.parameter_count += 1;
        }
        let mut generics = generics.clone();
        self.visit_generics_mut(&mut generics);
        let bounds = &generics.where_clause;
        print(quote::quote!(#generics #bounds))
    }

    /// Prints a type, a trait or a bound.
    pub fn print(&mut self, tokens: impl ToTokens) -> String {
        let mut parsed: Type = syn::parse_quote!(#tokens);
        self.visit_type_mut(&mut parsed);
        print(parsed)
    }

    pub fn function(&self, signature: &syn::Signature) -> String {
        let mut scope = self.clone();
        let generics = scope.declare(&signature.generics);
        let inputs = signature.inputs.iter().map(|input| match input {
            FnArg::Receiver(it) => {
                let receiver = match &it.kind {
                    syn::ReceiverKind::Reference(_, lifetime, mutability) => {
                        quote::quote!(&#lifetime #mutability Self)
                    }
                    syn::ReceiverKind::Typed(_, written) => written.to_token_stream(),
                    _ => quote::quote!(Self),
                };
                format!("self: {}", scope.print(receiver))
            }
            FnArg::Typed(it) => scope.print(&it.ty),
        });
        let inputs = inputs.collect::<Vec<_>>().join(", ");
        let output = match &signature.output {
            syn::ReturnType::Default => String::new(),
            syn::ReturnType::Type(_, output) => format!(" -> {}", scope.print(output)),
        };
        let syn::Signature {
            constness,
            asyncness,
            safety,
            ..
        } = signature;
        let keywords = quote::quote!(#constness #asyncness #safety fn);
        format!("{keywords}{generics}({inputs}){output}")
    }

    fn resolve(&self, path: &syn::Path) -> Option<Definition<'a>> {
        let names: Vec<_> = path
            .segments
            .iter()
            .map(|it| it.ident.to_string())
            .collect();
        self.modules.resolve(self.module, &names, Namespace::Types)
    }

    /// What a path stands for, if it is `Self`, a generic parameter or an alias.
    fn expand(&mut self, path: &syn::Path) -> Option<String> {
        if let Some(first) = self.replacements.get(&path.segments[0].ident.to_string()) {
            let rest = path.segments.iter().skip(1);
            return Some(rest.fold(first.clone(), |of, name| format!("<{of}>::{}", print(name))));
        }
        let Definition::Item {
            module,
            item: Item::Type(alias),
            ..
        } = self.resolve(path)?
        else {
            return None;
        };
        let mut arguments = Vec::new();
        if let PathArguments::AngleBracketed(mut given) = path.segments.last()?.arguments.clone() {
            self.visit_angle_bracketed_generic_arguments_mut(&mut given);
            arguments.extend(given.args.iter().map(print));
        }
        let mut inner = Scope::new(self.modules, module);
        for (index, parameter) in alias.generics.params.iter().enumerate() {
            let argument = match (arguments.get(index), parameter) {
                (Some(argument), _) => argument.clone(),
                (None, GenericParam::Type(it)) => inner.print(&it.default.as_ref()?.1),
                (None, _) => continue,
            };
            inner.replacements.insert(name_of(parameter), argument);
        }
        Some(inner.print(&alias.ty))
    }
}

impl VisitMut for Scope<'_> {
    fn visit_type_mut(&mut self, node: &mut Type) {
        if let Type::Path(syn::TypePath { qself, path, .. }) = node {
            let expanded = match qself {
                Some(of) => Some(format!(
                    "<{}>::{}",
                    self.print(&of.ty),
                    print(path.segments.last())
                )),
                None => self.expand(path),
            };
            if let Some(expanded) = expanded {
                *node = Type::Verbatim(expanded.parse().unwrap());
                return;
            }
        }
        visit_mut::visit_type_mut(self, node);
    }

    fn visit_path_mut(&mut self, path: &mut syn::Path) {
        let resolved = match self.resolve(path) {
            Some(Definition::Item { module, name, .. }) => format!("{PRIVATE}{module}::{name}"),
            Some(Definition::External(path)) => external(&path),
            _ => return,
        };
        let mut arguments = path.segments.pop().unwrap().arguments;
        self.visit_path_arguments_mut(&mut arguments);
        *path = syn::parse_str(&resolved).unwrap();
        path.segments.last_mut().unwrap().arguments = arguments;
    }

    fn visit_type_param_mut(&mut self, parameter: &mut syn::TypeParam) {
        parameter.ident = syn::parse_str(&self.replacements[&parameter.ident.to_string()]).unwrap();
        visit_mut::visit_type_param_mut(self, parameter);
    }

    fn visit_lifetime_mut(&mut self, lifetime: &mut syn::Lifetime) {
        if let Some(name) = self.replacements.get(&lifetime.to_string()) {
            *lifetime = syn::parse_str(name).unwrap();
        }
    }

    fn visit_named_arg_mut(&mut self, argument: &mut syn::NamedArg) {
        argument.name = None;
        self.visit_type_mut(&mut argument.ty);
    }
}

fn name_of(parameter: &GenericParam) -> String {
    match parameter {
        GenericParam::Lifetime(it) => it.lifetime.to_string(),
        GenericParam::Type(it) => it.ident.to_string(),
        GenericParam::Const(it) => it.ident.to_string(),
    }
}

fn external(path: &str) -> String {
    let roots = ["std::", "core::", "prost::alloc::"];
    match roots.iter().find_map(|root| path.strip_prefix(root)) {
        Some(rest) if PRELUDE.split(' ').any(|it| it == rest) => {
            rest.rsplit("::").take(1).collect()
        }
        Some(rest) => format!("std::{rest}"),
        None => path.replace("prost::bytes::", "bytes::"),
    }
}

/// Prints tokens with fixed spacing and without trailing commas.
fn print(tokens: impl ToTokens) -> String {
    let is_word = |c: char| c.is_alphanumeric() || c == '_';
    let mut text = String::new();
    for token in tokens.to_token_stream().to_string().split(' ') {
        if text.ends_with(is_word) && token.starts_with(is_word) {
            text.push(' ');
        }
        text.push_str(if token == ":" { ": " } else { token });
    }
    let text = text
        .trim_end_matches(',')
        .replace(",>", ">")
        .replace(",)", ")");
    text.replace(',', ", ")
}

/// Splits a signature into paths and the text between them.
pub fn words(text: &str) -> impl Iterator<Item = &str> {
    let is_path = |c: &u8| c.is_ascii_alphanumeric() || b"_:".contains(c);
    let words = text
        .as_bytes()
        .chunk_by(move |a, b| is_path(a) == is_path(b));
    words.map(|word| str::from_utf8(word).unwrap())
}

/// The workspace's types and traits in a signature.
pub fn definitions(text: &str) -> impl Iterator<Item = &str> {
    words(text).filter(|word| word.starts_with(PRIVATE))
}

pub fn rename(text: &str, names: &BTreeMap<String, String>) -> String {
    words(text)
        .map(|word| names.get(word).map_or(word, String::as_str))
        .collect()
}
