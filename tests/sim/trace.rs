//! The trace: a running hash for comparing runs, and optional log lines.

use std::fmt::Arguments;
use std::hash::{DefaultHasher, Hash, Hasher};

use crate::random::Micros;

pub(crate) struct Trace {
    hasher: DefaultHasher,
    is_verbose: bool,
}

impl Trace {
    pub(crate) fn new(is_verbose: bool) -> Self {
        // Fixed keys: the same in every process.
        Self {
            hasher: DefaultHasher::new(),
            is_verbose,
        }
    }

    /// Records a step: `what` is its kind, and `facts` must be equal when the run is repeated.
    pub(crate) fn note(&mut self, now: Micros, what: &str, facts: &[u64], text: Arguments<'_>) {
        (now, what, facts).hash(&mut self.hasher);
        if self.is_verbose {
            println!("{:>12.6} {what:<10} {text}", now as f64 / 1e6);
        }
    }

    pub(crate) fn hash(&self) -> u64 {
        self.hasher.finish()
    }
}
