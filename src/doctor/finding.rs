//! A cluster problem and its fix.

use serde::Serialize;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Severity {
    /// Something is broken.
    Critical,
    /// Something is about to break, or works badly.
    Warning,
    /// Good to know.
    Notice,
}

/// A problem and what to do about it, with the field names of the JSON output.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Finding {
    pub(crate) severity: Severity,
    /// An identifier for scripts.
    pub(crate) code: &'static str,
    /// The endpoint, member or file concerned.
    pub(crate) subject: String,
    pub(crate) problem: String,
    pub(crate) fix: String,
}
