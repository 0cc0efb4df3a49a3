//! A cluster problem and its fix.

use serde::Serialize;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Something is broken.
    Critical,
    /// Something is about to break, or works badly.
    Warning,
    /// Informational.
    Notice,
}

/// A problem and what to do about it, with the field names of the JSON output.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
    pub severity: Severity,
    /// An identifier for scripts.
    pub code: &'static str,
    /// The endpoint, member or file concerned.
    pub subject: String,
    pub problem: String,
    pub fix: String,
}
