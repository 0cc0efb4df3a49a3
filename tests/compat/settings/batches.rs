//! Finds out which settings a program accepts, with few starts: many at once, bisected on failure.
//!
//! A setting counts as rejected only after it has failed alone.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;

use super::options::{Options, Setting};
use super::start::start;
use crate::gate::Observations;

/// More than there are cores, because a start also waits for an election.
const STARTS_AT_ONCE: usize = 6;

pub(super) struct Search<'a> {
    programs: &'a Path,
    options: &'a Options,
    observations: Mutex<Observations>,
    starts: AtomicUsize,
}

impl<'a> Search<'a> {
    pub(super) fn new(programs: &'a Path, options: &'a Options) -> Self {
        Self {
            programs,
            options,
            observations: Mutex::default(),
            starts: AtomicUsize::new(0),
        }
    }

    pub(super) fn alone(&self, setting: &Setting<'_>, timeout: Duration) -> bool {
        self.attempt(std::slice::from_ref(setting), timeout).is_ok()
    }

    pub(super) fn together(&self, settings: Vec<Setting<'_>>, timeout: Duration) {
        in_parallel(pack(settings), |batch| self.bisect(batch, timeout));
    }

    pub(super) fn finish(self) -> Observations {
        println!("settings: {} starts", self.starts.into_inner());
        self.observations.into_inner()
    }

    /// Returns whether all settings are accepted.
    fn bisect(&self, mut batch: Vec<Setting<'_>>, timeout: Duration) -> bool {
        let mut is_clean = true;
        while let Err(error) = self.attempt(&batch, timeout) {
            if batch.len() == 1 {
                return false;
            }
            if let Some(at) = suspect(&batch, &error)
                && !self.alone(&batch[at], timeout)
            {
                batch.remove(at);
                is_clean = false;
                continue;
            }
            let second = batch.split_off(batch.len() / 2);
            let are_accepted = self.bisect(batch, timeout) & self.bisect(second, timeout);
            if are_accepted {
                println!("settings: these options need a family, to save starts: {error}");
            }
            return is_clean && are_accepted;
        }
        is_clean
    }

    fn attempt(&self, batch: &[Setting<'_>], timeout: Duration) -> Result<(), String> {
        self.starts.fetch_add(1, Ordering::Relaxed);
        let result = start(self.programs, self.options, batch, timeout);
        let mut observations = self.observations.lock();
        match (&result, batch) {
            (Ok(()), _) => {
                let entries = batch.iter().map(|setting| setting.entry.clone());
                observations.entries.extend(entries);
            }
            (Err(error), [setting]) => {
                let entry = setting.entry.clone();
                observations.errors.insert(entry, error.clone());
            }
            (Err(_), _) => {}
        }
        result
    }
}

/// The setting with the longest name that the error mentions.
fn suspect(batch: &[Setting<'_>], error: &str) -> Option<usize> {
    let error = error.to_lowercase().replace('_', "-");
    let name = |at: &usize| batch[*at].entry.subject.split_once(' ').unwrap().1;
    let named = (0..batch.len()).filter(|at| error.contains(name(at)));
    named.max_by_key(|at| name(at).len())
}

/// Puts each setting into the first batch that it fits.
fn pack(settings: Vec<Setting<'_>>) -> Vec<Vec<Setting<'_>>> {
    let mut batches: Vec<(BTreeSet<String>, Vec<Setting<'_>>)> = Vec::new();
    for setting in settings {
        let claims = setting.claims();
        let fitting = batches.iter_mut().find(|(taken, batch)| {
            (batch[0].form, batch[0].is_section()) == (setting.form, setting.is_section())
                && !claims.iter().any(|claim| taken.contains(claim))
        });
        match fitting {
            Some((taken, batch)) => {
                taken.extend(claims);
                batch.push(setting);
            }
            None => batches.push((claims.into_iter().collect(), vec![setting])),
        }
    }
    batches.into_iter().map(|(_, batch)| batch).collect()
}

/// The results are in the order of the items.
pub(super) fn in_parallel<T: Send, R: Send>(items: Vec<T>, work: impl Fn(T) -> R + Sync) -> Vec<R> {
    let queue = Mutex::new(items.into_iter().enumerate());
    let next = || queue.lock().next();
    let results = Mutex::new(std::collections::BTreeMap::new());
    thread::scope(|scope| {
        for _ in 0..STARTS_AT_ONCE {
            scope.spawn(|| {
                while let Some((at, item)) = next() {
                    let result = work(item);
                    results.lock().insert(at, result);
                }
            });
        }
    });
    results.into_inner().into_values().collect()
}
