//! The file format of a released interface.
//!
//! A module, type or trait is followed by its members, indented, as `name = signature`. Members
//! without a signature share a line. `Self` abbreviates the owner, and `self::` its module.

use std::collections::BTreeSet;

use super::signature::words;

/// Entries are independent of each other, so the union of two listings is a listing.
pub type Listing = BTreeSet<Entry>;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Entry {
    pub owner: String,
    pub name: String,
    pub signature: String,
}

fn module_prefix(owner: &str) -> String {
    match owner.rsplit_once("::") {
        Some((module, name)) if name.starts_with(char::is_uppercase) => format!("{module}::"),
        _ => format!("{owner}::"),
    }
}

pub fn print(listing: &Listing) -> String {
    let mut text = String::new();
    for entries in Vec::from_iter(listing).chunk_by(|a, b| a.owner == b.owner) {
        let owner = &entries[0].owner;
        let prefix = module_prefix(owner);
        let (mut lines, mut bare) = (String::new(), Vec::new());
        for Entry {
            name, signature, ..
        } in entries
        {
            if signature.is_empty() {
                bare.push(name.as_str());
            } else {
                lines += &format!(" {name} = {signature}\n");
            }
        }
        if !bare.is_empty() {
            lines += &format!(" {}\n", bare.join(" | "));
        }
        text += &format!("{owner}\n");
        text.extend(words(&lines).map(|word| match word.strip_prefix(&prefix) {
            _ if word == owner => "Self".to_owned(),
            Some(rest) => format!("self::{rest}"),
            None => word.to_owned(),
        }));
    }
    text
}

pub fn parse(text: &str) -> Listing {
    let (mut listing, mut owner) = (Listing::new(), "");
    for line in text.lines().filter(|line| !line.starts_with('#')) {
        let Some(line) = line.strip_prefix(' ') else {
            owner = line;
            continue;
        };
        let line = line.replace("self::", &module_prefix(owner));
        let line: String = words(&line)
            .map(|it| if it == "Self" { owner } else { it })
            .collect();
        let (names, signature) = line.split_once(" = ").unwrap_or((&line, ""));
        listing.extend(names.split(" | ").map(|name| Entry {
            owner: owner.to_owned(),
            name: name.to_owned(),
            signature: signature.to_owned(),
        }));
    }
    listing
}
