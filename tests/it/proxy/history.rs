//! What the clients of a differential run have observed, and its comparison with the members' own
//! history.

use std::collections::BTreeMap;

use etcd_base::pb::{Event, EventType, KeyValue};

/// A change of a key. Values are unique, and compared without their padding.
#[derive(Clone, Debug, PartialEq)]
pub struct Change {
    pub revision: i64,
    pub key: String,
    /// `None`: deleted.
    pub value: Option<String>,
}

pub fn key_and_value(pair: &KeyValue) -> (String, String) {
    let pair = pair.fields();
    let value = pair.value.split(|byte| *byte == b' ').next().unwrap();
    let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
    (text(&pair.key), text(value))
}

impl Change {
    pub fn of(event: &Event) -> Self {
        let event = event.fields();
        let pair = event.kv.as_ref().unwrap();
        let (key, value) = key_and_value(pair);
        Self {
            revision: pair.fields().mod_revision,
            key,
            value: (event.r#type() == EventType::Put).then_some(value),
        }
    }
}

/// Where a run is with respect to its restore.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum Phase {
    #[default]
    Original,
    /// What is observed now may belong to either history, or to the lost end of the first.
    Restoring,
    Restored,
}

#[derive(Debug)]
pub enum Outcome {
    Applied(i64),
    Refused,
    Unknown,
}

#[derive(Debug)]
pub struct Write {
    pub phase: Phase,
    pub key: String,
    pub value: String,
    pub outcome: Outcome,
}

#[derive(Debug)]
pub struct Read {
    pub phase: Phase,
    /// All keys have the same length, so a key is a prefix of itself alone.
    pub prefix: String,
    pub revision: i64,
    pub pairs: Vec<(String, String)>,
}

#[derive(Debug, Default)]
pub struct Watch {
    /// The phase in which its stream was opened.
    pub phase: Phase,
    pub prefix: String,
    pub start: i64,
    pub no_puts: bool,
    pub no_deletes: bool,
    pub wants_previous: bool,
    /// The events with their previous values, as far as they arrived in `phase`.
    pub events: Vec<(Change, Option<String>)>,
    /// Revisions of progress notifications, and the number of events before each.
    pub progress: Vec<(i64, usize)>,
}

#[derive(Default)]
pub struct Observed {
    pub writes: Vec<Write>,
    pub reads: Vec<Read>,
    pub watches: Vec<Watch>,
    pub violations: Vec<String>,
}

/// The changes inside the namespace, without its prefix.
#[derive(Default)]
pub struct History {
    pub original: Vec<Change>,
    pub restored: Vec<Change>,
    /// The highest revision that was ever compacted.
    pub compacted: i64,
}

impl History {
    fn of(&self, phase: Phase) -> Option<&[Change]> {
        match phase {
            Phase::Original => Some(&self.original),
            Phase::Restoring => None,
            Phase::Restored => Some(&self.restored),
        }
    }

    pub fn violations(&self, observed: &Observed) -> Vec<String> {
        let writes = observed.writes.iter().filter_map(|it| self.check_write(it));
        let reads = observed.reads.iter().filter_map(|it| self.check_read(it));
        let watches = observed
            .watches
            .iter()
            .filter_map(|it| self.check_watch(it));
        writes.chain(reads).chain(watches).collect()
    }

    fn check_write(&self, write: &Write) -> Option<String> {
        let has_value = |change: &&Change| change.value.as_ref() == Some(&write.value);
        let all = self.original.iter().chain(&self.restored);
        let mut applied: Vec<_> = all
            .filter(has_value)
            .map(|it| (it.revision, &it.key))
            .collect();
        applied.dedup();
        let is_right = match write.outcome {
            _ if applied.len() > 1 => {
                return Some(format!("a write was repeated: {write:?}, {applied:?}"));
            }
            Outcome::Applied(at) if write.phase != Phase::Restoring => {
                applied == [(at, &write.key)]
            }
            Outcome::Refused => applied.is_empty(),
            _ => true,
        };
        (!is_right).then(|| format!("wrong outcome: {write:?}, {applied:?}"))
    }

    fn check_read(&self, read: &Read) -> Option<String> {
        let mut state = state_at(self.of(read.phase)?, read.revision);
        state.retain(|key, _| key.starts_with(&read.prefix));
        let expected: Vec<_> = state.into_iter().collect();
        (read.pairs != expected).then(|| format!("wrong read: {read:?}, not {expected:?}"))
    }

    fn check_watch(&self, watch: &Watch) -> Option<String> {
        let history = self.of(watch.phase)?;
        let is_wanted = |change: &&Change| {
            let is_filtered = if change.value.is_some() {
                watch.no_puts
            } else {
                watch.no_deletes
            };
            change.revision >= watch.start && change.key.starts_with(&watch.prefix) && !is_filtered
        };
        let expected: Vec<_> = history.iter().filter(is_wanted).collect();
        let name = format!("watch of {:?} from {}", watch.prefix, watch.start);
        for (at, (change, previous)) in watch.events.iter().enumerate() {
            if expected.get(at) != Some(&change) {
                return Some(format!(
                    "wrong event: {name}: {change:?}, not {:?}",
                    expected.get(at)
                ));
            }
            let before = state_at(history, change.revision - 1).remove(&change.key);
            let may_lack = previous.is_none() && change.revision <= self.compacted;
            if *previous != before.filter(|_| watch.wants_previous) && !may_lack {
                return Some(format!(
                    "wrong previous value: {name}: {change:?}, {previous:?}"
                ));
            }
        }
        watch.progress.iter().find_map(|(revision, received)| {
            let missed = expected
                .get(*received)
                .filter(|it| it.revision <= *revision)?;
            Some(format!(
                "missing event: {name}: progress to {revision} before {missed:?}"
            ))
        })
    }
}

fn state_at(history: &[Change], revision: i64) -> BTreeMap<String, String> {
    let until = history.iter().take_while(|it| it.revision <= revision);
    let latest: BTreeMap<_, _> = until.map(|it| (&it.key, &it.value)).collect();
    let present = latest.into_iter();
    present
        .filter_map(|(key, value)| Some((key.clone(), value.clone()?)))
        .collect()
}
