//! Collects what callers can reach: the public paths, and the types in their signatures.

use std::collections::{BTreeMap, BTreeSet};

use syn::Item;

use super::listing::{Entry, Listing};
use super::members::{self, EXHAUSTIVE, Members, REQUIRED, conditional};
use super::modules::{Definition, Modules, Namespace, Target};
use super::signature::{PRIVATE, Scope, definitions, rename};

/// Signatures in here name a type by the path of its definition, which is unique.
#[derive(Default)]
pub struct Exports {
    /// The members of modules by public path, and of types and traits by definition.
    pub owners: BTreeMap<String, Members>,
    /// What each public path of a type or trait stands for.
    pub types: BTreeMap<String, String>,
}

impl Exports {
    pub fn of(modules: &Modules) -> Self {
        let mut exports = Self::default();
        for (module, bindings) in &modules.bindings {
            if !module.contains("::") {
                exports.add_module(modules, module, module, false);
            }
            for binding in bindings.iter().filter(|it| it.is_public) {
                if let Target::Item(Namespace::Types, item) = &binding.target {
                    let path = format!("{PRIVATE}{module}::{}", binding.name);
                    let members = members::of_item(Scope::new(modules, module), &path, item);
                    exports.owners.insert(path, members);
                }
            }
        }
        for (module, block) in &modules.impls {
            if let Some((owner, members)) = members::of_impl(Scope::new(modules, module), block) {
                exports
                    .owners
                    .entry(owner)
                    .and_modify(|it| it.extend(members));
            }
        }
        exports
    }

    /// Adds the public names of `module` below `path`.
    fn add_module(&mut self, modules: &Modules, module: &str, path: &str, is_conditional: bool) {
        let mut bindings =
            Vec::from_iter(modules.bindings[module].iter().filter(|it| it.is_public));
        // Globs come first, because other names shadow theirs.
        bindings.sort_by_key(|it| it.name != "*");
        for binding in bindings {
            let is_conditional = is_conditional || binding.is_conditional;
            let full = format!("{path}::{}", binding.name);
            for namespace in [Namespace::Types, Namespace::Values] {
                if !modules.is_exported(module, binding, namespace) {
                    continue;
                }
                let signature = match modules.follow(module, binding, namespace) {
                    Some(Definition::Module(child)) => {
                        self.add_module(
                            modules,
                            &child,
                            full.trim_end_matches("::*"),
                            is_conditional,
                        );
                        continue;
                    }
                    Some(Definition::Item { module, name, item }) => {
                        signature(modules, module, name, item)
                    }
                    Some(Definition::External(path)) if namespace == Namespace::Types => path,
                    _ => continue,
                };
                let members = self.owners.entry(path.to_owned()).or_default();
                members.insert(
                    binding.name.clone(),
                    conditional(is_conditional, &signature),
                );
                if namespace == Namespace::Types {
                    self.types.insert(full.clone(), signature);
                }
            }
        }
    }

    /// One public path for each definition that has any, preferably the most similar one.
    pub fn public_names(&self) -> BTreeMap<String, String> {
        let mut paths = Vec::from_iter(
            self.types
                .iter()
                .filter(|it| self.owners.contains_key(it.1)),
        );
        paths.sort_by_key(|(path, definition)| {
            let is_foreign = |name: &&str| !definition.split("::").any(|it| it == *name);
            std::cmp::Reverse((path.split("::").filter(is_foreign).count(), path.len()))
        });
        paths
            .into_iter()
            .map(|(path, it)| (it.clone(), path.clone()))
            .collect()
    }

    fn reachable(&self) -> BTreeSet<&str> {
        let owners = self.owners.keys().map(String::as_str);
        let mut next = Vec::from_iter(owners.filter(|it| !it.starts_with(PRIVATE)));
        let mut reached = BTreeSet::new();
        while let Some(owner) = next.pop() {
            if self.owners.contains_key(owner) && reached.insert(owner) {
                next.extend(self.owners[owner].values().flat_map(|it| definitions(it)));
            }
        }
        reached
    }

    pub fn listing(&self) -> Listing {
        let (names, reachable) = (self.public_names(), self.reachable());
        let mut listing = Listing::new();
        for owner in &reachable {
            for (name, signature) in &self.owners[*owner] {
                let entry = Entry {
                    owner: rename(owner, &names),
                    name: rename(name, &names),
                    signature: rename(signature, &names),
                };
                // Literals, variants, constants and implementations need a path to their type.
                let needs_path = [EXHAUSTIVE, REQUIRED].contains(&name.as_str())
                    || name.starts_with(char::is_uppercase)
                    || signature.contains("fn(")
                        && !signature.contains("self: ")
                        && !name.starts_with('.');
                let is_usable = !(needs_path && entry.owner.starts_with(PRIVATE));
                if is_usable && definitions(name).all(|it| reachable.contains(it)) {
                    listing.insert(entry);
                }
            }
        }
        listing
    }
}

fn signature(modules: &Modules, module: &str, name: &str, item: &Item) -> String {
    let mut scope = Scope::new(modules, module);
    match item {
        Item::Fn(it) => scope.function(&it.sig),
        Item::Const(it) => format!("const {}", scope.print(&it.ty)),
        Item::Static(it) => format!("static {}", scope.print(&it.ty)),
        Item::Type(it) => scope.declare(&it.generics) + &scope.print(&it.ty),
        _ => format!("{PRIVATE}{module}::{name}"),
    }
}
