//! Flags, variables and YAML keys: a setting that a release or etcd starts with still starts.
//!
//! An entry is a subject such as `flag name`, `variable name` or `yaml name`, and a value.

mod batches;
mod options;
mod start;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::corpus;
use crate::gate::{Observations, Task};
use batches::{Search, in_parallel};
use etcd_harness::TIMEOUT;
use options::{Options, Setting};

/// For starts that may well hang. If a busy machine exceeds it, no check fails.
const SHORT_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) fn observe(task: &Task) -> Observations {
    let options = Options::read();
    let search = Search::new(&task.programs, &options);
    if let Err(error) = start::start(&task.programs, &options, &[], TIMEOUT) {
        panic!("etcd does not start with the base settings: {error}");
    }
    options.assert_complete(&task.programs);
    if task.is_recording {
        record(&options, &search);
    } else {
        let parse = |entry| options.setting(entry);
        search.together(task.expected.iter().map(parse).collect(), TIMEOUT);
        // One failure shows that a correction is still needed.
        in_parallel(task.corrected.iter().collect(), |entries| {
            entries
                .iter()
                .all(|it| search.alone(&options.setting(it), SHORT_TIMEOUT))
        });
    }
    search.finish()
}

/// A rejected setting needs its own start, but one start can accept many. So similar settings are
/// tried alone until one is accepted, and the others of its class together, with those that all
/// recorded releases accept.
fn record(options: &Options, search: &Search<'_>) {
    let mut classes = BTreeMap::<_, Vec<Setting<'_>>>::new();
    let recorded = corpus::read("settings");
    let releases = recorded.values().map(BTreeSet::len).max();
    let mut undisputed = Vec::new();
    for setting in options.candidates() {
        match recorded.get(&setting.entry) {
            Some(accepted_by) if Some(accepted_by.len()) == releases => undisputed.push(setting),
            _ => classes.entry(setting.class()).or_default().push(setting),
        }
    }
    let likely = in_parallel(classes.into_values().collect(), |class| {
        let mut settings = class.into_iter();
        settings.find(|setting| search.alone(setting, SHORT_TIMEOUT));
        settings
    });
    let likely = undisputed.into_iter().chain(likely.into_iter().flatten());
    search.together(likely.collect(), SHORT_TIMEOUT);
}
