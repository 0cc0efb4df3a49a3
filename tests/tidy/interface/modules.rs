//! Name resolution: follows imports and re-exports to the definition of a path.

use std::cell::RefCell;
use std::collections::BTreeMap;

#[derive(Default)]
pub struct Modules {
    /// Whether items with `#[doc(hidden)]` count as private.
    pub skips_hidden: bool,
    /// The names in each module. A glob import has the name `*`.
    pub bindings: BTreeMap<String, Vec<Binding>>,
    /// Each `impl` block with its module.
    pub impls: Vec<(String, syn::ItemImpl)>,
    /// The lookups in progress, since imports can form cycles.
    pending: RefCell<Vec<(String, Namespace)>>,
}

pub struct Binding {
    pub name: String,
    pub target: Target,
    pub is_public: bool,
    pub is_conditional: bool,
}

pub enum Target {
    Module,
    Item(Namespace, Box<syn::Item>),
    Import(Vec<String>),
}

#[derive(Clone, Copy, PartialEq)]
pub enum Namespace {
    Types,
    Values,
}

pub enum Definition<'a> {
    Module(String),
    Item {
        module: &'a str,
        name: &'a str,
        item: &'a syn::Item,
    },
    /// A path outside the workspace.
    External(String),
}

impl Modules {
    pub fn resolve(
        &self,
        module: &str,
        path: &[String],
        namespace: Namespace,
    ) -> Option<Definition<'_>> {
        let (name, parent) = path.split_last()?;
        if !parent.is_empty() {
            return match self.resolve(module, parent, Namespace::Types)? {
                Definition::Module(parent) => self.look_up(&parent, name, namespace),
                Definition::External(parent) => {
                    Some(Definition::External(format!("{parent}::{name}")))
                }
                Definition::Item { .. } => None,
            };
        }
        Some(match self.look_up(module, name, namespace) {
            Some(found) => found,
            None if self.bindings.contains_key(name) => Definition::Module(name.clone()),
            None => Definition::External(name.clone()),
        })
    }

    fn look_up(&self, module: &str, name: &str, namespace: Namespace) -> Option<Definition<'_>> {
        match name {
            "self" => return Some(Definition::Module(module.to_owned())),
            "super" => return Some(Definition::Module(module.rsplit_once("::")?.0.to_owned())),
            "crate" => return Some(Definition::Module(module.split("::").next()?.to_owned())),
            _ => {}
        }
        let (module, bindings) = self.bindings.get_key_value(module).unwrap();
        let mut named = bindings.iter().filter(|it| it.name == name);
        let mut defined = named
            .clone()
            .filter(|it| !matches!(it.target, Target::Import(_)));
        if let Some(found) = defined.find_map(|it| self.follow(module, it, namespace)) {
            return Some(found);
        }
        let key = (format!("{module}::{name}"), namespace);
        if self.pending.borrow().contains(&key) {
            return None;
        }
        self.pending.borrow_mut().push(key);
        let found = named.find_map(|it| self.follow(module, it, namespace));
        let found = found.or_else(|| {
            let mut globs = bindings.iter().filter(|it| it.name == "*");
            globs.find_map(|glob| match self.follow(module, glob, Namespace::Types)? {
                Definition::Module(from) => {
                    let is_exported =
                        |it: &Binding| it.is_public && [name, "*"].contains(&&*it.name);
                    let is_visible = module.starts_with(&format!("{from}::"))
                        || self.bindings[&from].iter().any(is_exported);
                    is_visible.then(|| self.look_up(&from, name, namespace))?
                }
                _ => None,
            })
        });
        self.pending.borrow_mut().pop();
        found
    }

    /// Whether a public name is public in this namespace. The re-export of a function does not
    /// include a private module of the same name.
    pub fn is_exported(&self, module: &str, binding: &Binding, namespace: Namespace) -> bool {
        if let Target::Import(path) = &binding.target
            && let [parent @ .., name] = path.as_slice()
            && let Some(Definition::Module(from)) = self.resolve(module, parent, Namespace::Types)
            && binding.name != "*"
        {
            let named = self.bindings[&from].iter().filter(|it| it.name == *name);
            let mut sources = named.filter(|it| self.follow(&from, it, namespace).is_some());
            return sources.all(|it| it.is_public && self.is_exported(&from, it, namespace));
        }
        true
    }

    pub fn follow<'a>(
        &'a self,
        module: &'a str,
        binding: &'a Binding,
        namespace: Namespace,
    ) -> Option<Definition<'a>> {
        let name = &binding.name;
        match &binding.target {
            Target::Import(path) => self.resolve(module, path, namespace),
            Target::Item(own, item) if *own == namespace => {
                Some(Definition::Item { module, name, item })
            }
            Target::Module if namespace == Namespace::Types => {
                Some(Definition::Module(format!("{module}::{name}")))
            }
            _ => None,
        }
    }
}
