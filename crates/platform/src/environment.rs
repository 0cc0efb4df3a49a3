//! The environment variables that configure outgoing connections.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fmt;
use std::sync::Arc;

#[derive(Clone, Default)]
pub enum Environment {
    #[default]
    Process,
    /// For connections that are made on behalf of another service.
    Given(Arc<BTreeMap<OsString, OsString>>),
}

impl Environment {
    pub fn get(&self, name: &str) -> Option<String> {
        match self {
            Self::Process => std::env::var(name).ok(),
            Self::Given(variables) => Some(variables.get(OsStr::new(name))?.to_str()?.to_owned()),
        }
    }
}

impl fmt::Debug for Environment {
    /// Variables may contain credentials.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Environment")
    }
}
