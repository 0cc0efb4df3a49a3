//! Decides which differences from the released interface are errors.

use std::collections::{BTreeMap, BTreeSet};

use super::exports::Exports;
use super::listing::{Entry, Listing};
use super::members::{CONDITIONAL, EXHAUSTIVE, REQUIRED};
use super::signature::{PRIVATE, rename, words};

/// `documented` lacks the hidden items. Those are internal, unless they have been released.
pub fn errors(released: &Listing, exports: &Exports, documented: &Exports) -> Vec<String> {
    let public = exports.public_names();
    let mut errors = Vec::new();
    for (
        Entry {
            owner,
            name,
            signature,
        },
        now,
    ) in broken(released, exports)
    {
        errors.push(match now.map(|now| rename(now, &public)) {
            Some(now) => format!("{owner} {name}: changed\n  was {signature}\n  now {now}"),
            None => format!("{owner} {name}: removed"),
        });
    }
    let exhaustive = released.iter().filter(|it| it.name == EXHAUSTIVE);
    let exhaustive = BTreeSet::from_iter(exhaustive.filter_map(|it| exports.types.get(&it.owner)));
    for (definition, path) in &documented.public_names() {
        if exports.owners[definition].contains_key(EXHAUSTIVE) && !exhaustive.contains(definition) {
            errors.push(format!(
                "{path}: make it private, #[doc(hidden)] or #[non_exhaustive]"
            ));
        }
    }
    let own = exports.owners.keys().filter_map(|it| it.split("::").next());
    let known = BTreeSet::from_iter(own.chain(["std", "core"]));
    let is_foreign = |word: &&str| {
        word.split_once("::")
            .is_some_and(|it| !known.contains(it.0))
    };
    // The generated code of a new RPC cannot avoid tonic.
    let is_written = |it: &Entry| !it.owner.starts_with("etcd_base::pb::");
    for entry in additions(released, documented)
        .into_iter()
        .filter(is_written)
    {
        if let Some(foreign) = words(&entry.signature).find(is_foreign) {
            errors.push(format!(
                "{} {}: make it #[doc(hidden)], or avoid {foreign}, which a later version changes",
                entry.owner, entry.name
            ));
        }
    }
    errors
}

/// The entries whose names no release has.
fn additions(released: &Listing, exports: &Exports) -> Vec<Entry> {
    let name = |names: &BTreeMap<String, String>, it: &Entry| {
        (rename(&it.owner, names), rename(&it.name, names))
    };
    let names = present_names(released, exports);
    let known = BTreeSet::from_iter(released.iter().map(|it| name(&names, it)));
    let listing = exports.listing().into_iter();
    listing
        .filter(|it| !known.contains(&name(&exports.types, it)))
        .collect()
}

/// The entries that no longer hold, with their present signatures.
pub fn broken<'a>(
    released: &'a Listing,
    exports: &'a Exports,
) -> Vec<(&'a Entry, Option<&'a str>)> {
    let names = present_names(released, exports);
    let entries = released
        .iter()
        .map(|entry| (entry, find(entry, exports, &names)));
    let broken = entries.filter(|(entry, now)| {
        !now.is_some_and(|now| is_compatible(&entry.name, &rename(&entry.signature, &names), now))
    });
    broken.collect()
}

fn find<'a>(
    entry: &Entry,
    exports: &'a Exports,
    names: &BTreeMap<String, String>,
) -> Option<&'a str> {
    let members = exports.owners.get(&rename(&entry.owner, names))?;
    Some(members.get(&rename(&entry.name, names))?)
}

/// Maps the released types to their present definitions. A type without a public path may be moved
/// or renamed freely, so it is identified by its position in a signature.
fn present_names(released: &Listing, exports: &Exports) -> BTreeMap<String, String> {
    let mut names = exports.types.clone();
    loop {
        let known = names.len();
        for entry in released.iter().filter(|it| it.signature.contains(PRIVATE)) {
            let now = find(entry, exports, &names).unwrap_or_default();
            let was = rename(&entry.signature, &names);
            let pairs = words(&was).zip(words(now)).filter(|(was, now)| was != now);
            let moved = pairs.take_while(|(was, now)| {
                was.starts_with(PRIVATE)
                    && now.starts_with(PRIVATE)
                    && !exports.owners.contains_key(*was)
            });
            for (was, now) in moved {
                names
                    .entry(was.to_owned())
                    .or_insert_with(|| now.to_owned());
            }
        }
        if names.len() == known {
            return names;
        }
    }
}

fn is_compatible(name: &str, was: &str, now: &str) -> bool {
    if name == REQUIRED {
        let mut names = now.trim_matches(['{', '}']).split_whitespace();
        return names.all(|name| words(was).any(|it| it == name));
    }
    // An item may lose its condition, and a function may become `const`.
    let unconditional = was.trim_start_matches(CONDITIONAL.trim()).trim();
    let without_const = now.replacen("const fn", "fn", 1);
    [was, unconditional]
        .iter()
        .any(|was| *was == now || *was == without_const)
}
