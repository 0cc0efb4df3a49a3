//! Pluralization.

use std::fmt::Display;

/// A number with its noun, such as `1 key` or `2 keys`.
pub fn counted(count: impl Display, thing: &str) -> String {
    let count = count.to_string();
    let ending = if count == "1" { "" } else { "s" };
    format!("{count} {thing}{ending}")
}
