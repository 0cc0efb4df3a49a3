//! Parses crates into modules, with macros expanded, generated code included, and without tests.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use proc_macro2::{Delimiter, Group, TokenStream, TokenTree};
use syn::{Attribute, ImplItem, Item, TraitItem, UseTree, Visibility};

use super::macros;
use super::modules::{Binding, Modules, Namespace, Target};

/// Adds the crate whose `lib.rs` is in `directory`. Its build script has written to `generated`.
pub fn add_crate(modules: &mut Modules, name: &str, directory: &Path, generated: &Path) {
    let mut parser = Parser {
        modules,
        generated,
        macros: BTreeMap::new(),
    };
    parser.add(name, directory, read(&directory.join("lib.rs")));
}

pub fn is_public(visibility: &Visibility) -> bool {
    matches!(visibility, Visibility::Public(_))
}

fn conditions(attributes: &[Attribute]) -> impl Iterator<Item = String> {
    let conditions = attributes.iter().filter(|it| it.path().is_ident("cfg"));
    conditions.map(|it| it.meta.require_list().unwrap().tokens.to_string())
}

/// Whether an item is missing from a debug build of the library with all features.
pub fn is_disabled(attributes: &[Attribute]) -> bool {
    conditions(attributes).any(|it| it == "test" || it.starts_with("not"))
}

pub fn is_conditional(attributes: &[Attribute]) -> bool {
    conditions(attributes).next().is_some()
}

fn is_hidden(attributes: &[Attribute]) -> bool {
    let documentation = attributes.iter().filter(|it| it.path().is_ident("doc"));
    let mut lists = documentation.filter_map(|it| it.meta.require_list().ok());
    lists.any(|it| it.tokens.to_string() == "hidden")
}

fn read(path: &Path) -> Vec<Item> {
    let text = fs::read_to_string(path).unwrap_or_else(|error| panic!("{path:?}: {error}"));
    items(text.parse().unwrap()).unwrap_or_else(|error| panic!("{path:?}: {error}"))
}

fn items(tokens: TokenStream) -> syn::Result<Vec<Item>> {
    Ok(syn::parse2::<syn::File>(without_bodies(tokens))?.items)
}

/// Empties all functions, since parsing them would take most of the time.
fn without_bodies(tokens: TokenStream) -> TokenStream {
    let (mut is_function, mut has_items) = (false, false);
    let tokens = tokens.into_iter().map(|mut token| {
        match &mut token {
            TokenTree::Ident(word) if word == "fn" && !has_items => is_function = true,
            TokenTree::Ident(word) if word == "impl" || word == "mod" => has_items = true,
            TokenTree::Punct(mark) if mark.as_char() == ';' => {
                (is_function, has_items) = (false, false);
            }
            TokenTree::Group(group) if group.delimiter() == Delimiter::Brace => {
                if is_function {
                    *group = Group::new(Delimiter::Brace, TokenStream::new());
                } else if has_items {
                    *group = Group::new(Delimiter::Brace, without_bodies(group.stream()));
                }
                (is_function, has_items) = (false, false);
            }
            _ => {}
        }
        token
    });
    tokens.collect()
}

struct Parser<'a> {
    modules: &'a mut Modules,
    generated: &'a Path,
    macros: BTreeMap<String, TokenStream>,
}

impl Parser<'_> {
    fn add(&mut self, module: &str, directory: &Path, items: Vec<Item>) {
        self.modules.bindings.entry(module.to_owned()).or_default();
        for mut item in items {
            if let Item::Trait(definition) = &mut item {
                let is_skipped = |it: &_| matches!(it, TraitItem::Fn(it) if self.skips(&it.attrs));
                definition.items.retain(|it| !is_skipped(it));
            }
            self.bind(module, &item);
            match item {
                Item::Mod(child) if !is_disabled(&child.attrs) => {
                    let directory = directory.join(child.ident.to_string());
                    let file = directory.with_extension("rs");
                    let items = match child.content {
                        Some((_, items)) => items,
                        None if file.exists() => read(&file),
                        None => read(&directory.join("mod.rs")),
                    };
                    self.add(&format!("{module}::{}", child.ident), &directory, items);
                }
                Item::Macro(item) if !is_disabled(&item.attrs) => match item.ident {
                    Some(name) => drop(self.macros.insert(name.to_string(), item.mac.tokens)),
                    None => self.add(module, directory, self.items_of(&item.mac)),
                },
                Item::Impl(mut block) if !is_disabled(&block.attrs) => {
                    block.items = self.associated_items(block.items);
                    block.items.retain(|item| match item {
                        ImplItem::Fn(it) => !self.skips(&it.attrs),
                        ImplItem::Const(it) => !self.skips(&it.attrs),
                        _ => true,
                    });
                    self.modules.impls.push((module.to_owned(), block));
                }
                _ => {}
            }
        }
    }

    fn skips(&self, attributes: &[Attribute]) -> bool {
        self.modules.skips_hidden && is_hidden(attributes)
    }

    /// Adds the names that an item defines or imports.
    fn bind(&mut self, module: &str, item: &Item) {
        use Namespace::{Types, Values};
        let define = |namespace, name: &syn::Ident| {
            vec![(
                name.to_string(),
                Target::Item(namespace, Box::new(item.clone())),
            )]
        };
        let (attributes, visibility, names) = match item {
            Item::Struct(it) => (&it.attrs, &it.vis, define(Types, &it.ident)),
            Item::Enum(it) => (&it.attrs, &it.vis, define(Types, &it.ident)),
            Item::Trait(it) => (&it.attrs, &it.vis, define(Types, &it.ident)),
            Item::Type(it) => (&it.attrs, &it.vis, define(Types, &it.ident)),
            Item::Fn(it) => (&it.attrs, &it.vis, define(Values, &it.sig.ident)),
            Item::Const(it) => (&it.attrs, &it.vis, define(Values, &it.ident)),
            Item::Static(it) => (&it.attrs, &it.vis, define(Values, &it.ident)),
            Item::Mod(it) => (
                &it.attrs,
                &it.vis,
                vec![(it.ident.to_string(), Target::Module)],
            ),
            Item::Use(it) => (&it.attrs, &it.vis, imports(&it.tree, &[])),
            _ => return,
        };
        if is_disabled(attributes) {
            return;
        }
        let is_public = is_public(visibility) && !self.skips(attributes);
        let bindings = self.modules.bindings.get_mut(module).unwrap();
        bindings.extend(names.into_iter().map(|(name, target)| Binding {
            name,
            target,
            is_public,
            is_conditional: is_conditional(attributes),
        }));
    }

    fn expand(&self, call: &syn::Macro) -> Option<TokenStream> {
        let name = call.path.segments.last()?.ident.to_string();
        if name == "pin_project" {
            return Some(call.tokens.clone());
        }
        let expanded = macros::expand(self.macros.get(&name)?, &call.tokens);
        Some(expanded.unwrap_or_else(|| panic!("no rule of {name}! matches {}", call.tokens)))
    }

    fn items_of(&self, call: &syn::Macro) -> Vec<Item> {
        if call.path.is_ident("include") {
            let text = call.tokens.to_string().replace("stringify", "");
            let (_, file) = text.split_once("OUT_DIR").expect("the file is generated");
            let file = file.replace(|c| " \"/,()!".contains(c), "");
            return read(&self.generated.join(file));
        }
        items(self.expand(call).unwrap_or_default()).unwrap()
    }

    fn associated_items(&self, items: Vec<ImplItem>) -> Vec<ImplItem> {
        let expand = |item| {
            let ImplItem::Macro(call) = item else {
                return vec![item];
            };
            let tokens = self.expand(&call.mac).map(without_bodies);
            let block: syn::ItemImpl = syn::parse_quote!(impl Type { #tokens });
            self.associated_items(block.items)
        };
        items.into_iter().flat_map(expand).collect()
    }
}

fn imports(tree: &UseTree, prefix: &[String]) -> Vec<(String, Target)> {
    let join = |name: &syn::Ident| {
        let name = (name != "self" || prefix.is_empty()).then(|| name.to_string());
        [prefix, name.as_slice()].concat()
    };
    let (name, path) = match tree {
        UseTree::Path(it) => return imports(&it.tree, &join(&it.ident)),
        UseTree::Group(it) => return it.items.iter().flat_map(|it| imports(it, prefix)).collect(),
        UseTree::Name(it) => (join(&it.ident).pop().unwrap(), join(&it.ident)),
        UseTree::Rename(it) => (it.rename.to_string(), join(&it.ident)),
        UseTree::Glob(_) => ("*".to_owned(), prefix.to_vec()),
    };
    vec![(name, Target::Import(path))]
}
