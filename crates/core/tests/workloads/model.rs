//! The expected history: a list of rows, and the same rows by key.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bytes::Bytes;
use prost::Message;

use etcd_base::pb::KeyValueFields;
use etcd_base::types::Revision;

pub(crate) struct Row {
    pub revision: Revision,
    pub key: Bytes,
    pub create_revision: i64,
    pub version: i64,
    pub record: Bytes,
}

impl Row {
    pub(crate) fn is_tombstone(&self) -> bool {
        self.version == 0
    }
}

/// A key and a range end, as in requests.
#[derive(Clone, Debug)]
pub(crate) struct Span(pub Bytes, pub Bytes);

impl Span {
    pub(crate) fn all() -> Self {
        Self("\0".into(), "\0".into())
    }

    pub(crate) fn key(key: Bytes) -> Self {
        Self(key, Bytes::new())
    }

    pub(crate) fn contains(&self, key: &Bytes) -> bool {
        match self.1[..] {
            [] => *key == self.0,
            [0] => *key >= self.0,
            _ => *key >= self.0 && *key < self.1,
        }
    }
}

pub(crate) enum Op {
    Put(Bytes, Bytes),
    Delete(Span),
}

pub(crate) struct Model {
    pub rows: Vec<Rc<Row>>,
    pub keys: BTreeMap<Bytes, Vec<Rc<Row>>>,
    pub revision: i64,
    pub compacted: i64,
}

fn latest(history: &[Rc<Row>], at: i64) -> Option<&Rc<Row>> {
    history[..history.partition_point(|row| row.revision.main <= at)].last()
}

impl Model {
    pub(crate) fn new() -> Self {
        Self {
            rows: Vec::new(),
            keys: BTreeMap::new(),
            revision: 1,
            compacted: -1,
        }
    }

    pub(crate) fn get(&self, key: &[u8], at: i64) -> Option<&Rc<Row>> {
        latest(self.keys.get(key)?, at).filter(|row| !row.is_tombstone())
    }

    pub(crate) fn range(&self, span: &Span, at: i64) -> Vec<Rc<Row>> {
        let keys = self
            .keys
            .range(span.0.clone()..)
            .take_while(|(key, _)| span.contains(key));
        let rows = keys.filter_map(|(_, history)| latest(history, at));
        rows.filter(|row| !row.is_tombstone()).cloned().collect()
    }

    pub(crate) fn rows_from(&self, from: Revision) -> &[Rc<Row>] {
        &self.rows[self.rows.partition_point(|row| row.revision < from)..]
    }

    pub(crate) fn write(&mut self, ops: &[Op]) {
        let main = self.revision + 1;
        for op in ops {
            match op {
                Op::Put(key, value) => {
                    let old = self.get(key, main);
                    let pair = KeyValueFields {
                        key: key.clone(),
                        create_revision: old.map_or(main, |old| old.create_revision),
                        mod_revision: main,
                        version: old.map_or(1, |old| old.version + 1),
                        value: value.clone(),
                        lease: 0,
                    };
                    self.push(main, pair);
                }
                Op::Delete(span) => {
                    for row in self.range(span, main) {
                        self.push(
                            main,
                            KeyValueFields {
                                key: row.key.clone(),
                                ..Default::default()
                            },
                        );
                    }
                }
            }
        }
    }

    fn push(&mut self, main: i64, pair: KeyValueFields) {
        let last = self.rows.last().filter(|row| row.revision.main == main);
        let row = Rc::new(Row {
            revision: Revision::new(main, last.map_or(0, |row| row.revision.sub + 1)),
            record: pair.encode_to_vec().into(),
            key: pair.key,
            create_revision: pair.create_revision,
            version: pair.version,
        });
        self.keys
            .entry(row.key.clone())
            .or_default()
            .push(Rc::clone(&row));
        self.rows.push(row);
        self.revision = main;
    }

    pub(crate) fn compact(&mut self, at: i64) {
        self.compacted = at;
        self.keys.retain(|_, history| {
            let kept =
                latest(history, at).filter(|row| !row.is_tombstone() || row.revision.main == at);
            let kept = kept.map(|row| row.revision);
            history.retain(|row| row.revision.main > at || Some(row.revision) == kept);
            !history.is_empty()
        });
        self.rows = self.keys.values().flatten().cloned().collect();
        self.rows.sort_by_key(|row| row.revision);
    }

    /// etcd's hash, from the revisions that its index returns for a compaction or for HashKV.
    pub(crate) fn hash(&self, at: i64, is_compaction: bool) -> u32 {
        let kept = self.keys.values().filter_map(|history| {
            let mut generations = history.split_inclusive(|row| row.is_tombstone());
            let has_ended = |row: &Rc<Row>| row.is_tombstone() && row.revision.main < at;
            let generation = generations.find(|rows| !rows.last().is_some_and(has_ended))?;
            latest(generation, at).filter(|row| is_compaction || !row.is_tombstone())
        });
        let kept: BTreeSet<_> = kept.map(|row| row.revision).collect();
        let mut hash = crc32c::crc32c(b"key");
        for row in self.rows.iter().take_while(|row| row.revision.main <= at) {
            let main = row.revision.main;
            let is_dropped =
                main <= self.compacted && !kept.is_empty() && !kept.contains(&row.revision);
            if is_dropped || main == self.compacted && row.is_tombstone() {
                continue;
            }
            let mark: &[u8] = if row.is_tombstone() { b"t" } else { b"" };
            for part in [&row.revision.to_key()[..], mark, &row.record] {
                hash = crc32c::crc32c_append(hash, part);
            }
        }
        hash
    }
}
