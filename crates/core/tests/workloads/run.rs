//! Runs one workload on the store and the model.

use std::collections::BTreeSet;

use rand::prelude::*;

use super::generator::Generator;
use super::member::Member;
use super::model::{Model, Op, Span};
use super::watchers::Watchers;
use etcd_base::pb::etcdserverpb::RangeRequest;
use etcd_base::types::Revision;
use etcd_core::mvcc::{MvccError, Shape, StoreLimits, View};

/// Paths that a set of workloads must reach.
pub(crate) const RARE_PATHS: [&str; 13] = [
    "leaf split",
    "inner split",
    "leaf merge",
    "inner merge",
    "three levels",
    "lower root",
    "three blocks",
    "unsynced watcher",
    "compaction of no keys",
    "restart",
    "bbolt snapshot",
    "streamed snapshot",
    "resumed compaction",
];
/// Counting all keys at all revisions is quadratic. Beyond this product, only every nth revision is
/// counted.
const COUNTED_KEYS_MAX: usize = 200_000;

pub(crate) struct Run {
    generator: Generator,
    member: Member,
    model: Model,
    watchers: Watchers,
    reached: BTreeSet<&'static str>,
}

impl Run {
    /// Returns the rare paths that were reached.
    pub(crate) fn execute(
        mut generator: Generator,
        rounds: usize,
        rows_max: usize,
        limits: &'static StoreLimits,
    ) -> BTreeSet<&'static str> {
        let cache_bytes = *[0, 20_000, 8 << 20].choose(&mut generator.random).unwrap();
        let mut run = Self {
            generator,
            member: Member::new(cache_bytes, limits),
            model: Model::new(),
            watchers: Watchers::new(1, limits),
            reached: BTreeSet::new(),
        };
        for round in 1..=rounds {
            run.grow(rows_max);
            // Periodic compactions that lag far behind the writes.
            while let Some(transactions) = run.generator.burst() {
                run.traffic(transactions);
                run.compact(run.model.compacted.max(1) + transactions as i64 / 4);
                run = run.prune();
            }
            // Mass deletions come late, so that most rounds run at full size.
            let shrinks = round + 2 > rounds || round % 8 == 0;
            if shrinks {
                let ops = if round + 1 == rounds {
                    run.generator.thin_out()
                } else {
                    run.generator.clear()
                };
                run.write(&ops);
            }
            if round + 1 == rounds {
                // Tombstones at the compact revision would be kept.
                run.traffic(3);
            }
            let far_below = run.retained_revision().min(run.retained_revision());
            run.compact(if shrinks {
                run.model.revision
            } else {
                far_below
            });
            run = run.prune();
            run.verify();
        }
        run.reached
    }

    fn reach(&mut self, path: &'static str, is_reached: bool) {
        self.reached.extend(is_reached.then_some(path));
    }

    fn write(&mut self, ops: &[Op]) {
        self.model.write(ops);
        if let Some(changes) = self.member.write(ops) {
            self.watchers.notify(&changes, &self.member.mvcc.view());
        }
        assert_eq!(self.member.mvcc.revision(), self.model.revision);
    }

    fn traffic(&mut self, transactions: usize) {
        for _ in 0..transactions {
            let ops = self.generator.transaction();
            self.write(&ops);
            if self.generator.one_in(500) {
                self.member.checkpoint();
            }
        }
    }

    fn drain(&mut self) {
        self.watchers.drain(&self.member.mvcc.view(), &self.model);
    }

    fn grow(&mut self, rows_max: usize) {
        let (held, before) = (self.member.mvcc.view(), self.member.mvcc.check_invariants());
        if held.live_count() < 2 {
            let batch = self.generator.random.random_range(1..128);
            for ops in self.generator.fill().chunks(batch) {
                self.write(ops);
            }
        }
        let transactions = self.generator.rows(rows_max) + self.generator.rows(rows_max);
        self.traffic(transactions + self.generator.keys / 20);
        self.reach("unsynced watcher", self.watchers.is_behind());
        let after = self.member.mvcc.check_invariants();
        for (level, path) in ["leaf split", "inner split"].into_iter().enumerate() {
            self.reach(
                path,
                nodes(&after, level).len() > nodes(&before, level).len().max(1),
            );
        }
        self.reach("three levels", after.levels.len() >= 3);
        self.reach("three blocks", after.blocks >= 3);
        // Writes must not change an earlier view.
        let span = self.generator.span();
        self.verify_range(&held, &span, held.revision(), 0);
    }

    fn retained_revision(&mut self) -> i64 {
        self.generator
            .random
            .random_range(self.model.compacted.max(1)..=self.model.revision)
    }

    fn compact(&mut self, at: i64) {
        self.drain();
        self.verify_hash(at);
        let previous = self.model.compacted;
        if at > previous {
            self.member.compact(at);
            let view = self.member.mvcc.view();
            let hash = view.hash_compaction(previous, at).unwrap().hash;
            assert_eq!(hash, self.model.hash(at, true), "compaction hash at {at}");
            self.reach(
                "compaction of no keys",
                at == self.model.revision && view.live_count() == 0,
            );
            self.model.compact(at);
        }
    }

    /// Prunes in steps, with writes, reads and sometimes a restart in between.
    fn prune(mut self) -> Self {
        let entries = self.generator.random.random_range(1..100) + self.generator.keys / 20;
        if self.generator.one_in(4) {
            let is_done = self.member.prune(entries);
            self.reach("resumed compaction", !is_done);
            let path;
            (self.member, path) = match self.generator.random.random_range(0..3) {
                0 => (self.member.restarted(), "restart"),
                1 => (self.member.restored(true), "bbolt snapshot"),
                _ => (self.member.restored(false), "streamed snapshot"),
            };
            self.reach(path, true);
            let at = self.retained_revision();
            self.verify_hash(at);
        }
        let before = self.member.mvcc.check_invariants();
        // A key that shares a node with a survivor from the preceding node proves a merge.
        let survivors: Vec<_> = self.model.keys.keys().cloned().collect();
        while !self.member.prune(entries) {
            self.traffic(1);
            let (span, at) = (self.generator.span(), self.retained_revision());
            self.verify_range(&self.member.mvcc.view(), &span, at, 3);
        }
        self.member.checkpoint();
        let after = self.member.mvcc.check_invariants();
        for (level, path) in ["leaf merge", "inner merge"].into_iter().enumerate() {
            let node = |key: &[u8]| nodes(&after, level).partition_point(|first| first[..] <= *key);
            let is_merged = nodes(&before, level).iter().any(|first| {
                let (left, right) =
                    survivors.split_at(survivors.partition_point(|key| key[..] < first[..]));
                let neighbours = left.last().zip(right.first());
                neighbours.is_some_and(|(left, right)| node(left) == node(right))
            });
            self.reach(path, is_merged);
        }
        self.reach("lower root", after.levels.len() < before.levels.len());
        self
    }

    /// Compares all retained history.
    fn verify(&mut self) {
        let (view, first, last) = (
            self.member.mvcc.view(),
            self.model.compacted,
            self.model.revision,
        );
        self.drain();
        self.watchers.watch(1, Span::all(), first);
        self.drain();
        // One at a time: watchers that catch up together share a scan, and would not use the index.
        for watch_id in 2..4 {
            self.watchers.watch(watch_id, self.generator.span(), first);
            self.drain();
        }
        for at in [first, last] {
            self.verify_range(&view, &Span::all(), at, 0);
        }
        for limit in [0, 1, 47] {
            let (span, at) = (self.generator.span(), self.retained_revision());
            self.verify_range(&view, &span, at, limit);
        }
        let at = self.retained_revision();
        self.verify_hash(at);
        self.verify_revisions(&view);
        verify_stored(&self.member, &self.model);
        assert!(matches!(
            view.hash_kv(last + 1),
            Err(MvccError::FutureRevision)
        ));
        if first > 1 {
            assert!(matches!(view.hash_kv(first - 1), Err(MvccError::Compacted)));
            assert!(matches!(
                view.get(b"k", first - 1),
                Err(MvccError::Compacted)
            ));
        }
    }

    /// Reads what each revision changed, and counts its keys.
    fn verify_revisions(&self, view: &View) {
        let (model, first) = (&self.model, self.model.compacted);
        let revisions = (model.revision - first) as usize;
        let stride = (revisions * model.keys.len() / COUNTED_KEYS_MAX).min(revisions / 50) + 1;
        let mut count = model.range(&Span::all(), first).len() as i64;
        let rows = model.rows_from(Revision::new(first + 1, 0));
        for rows in rows.chunk_by(|a, b| a.revision.main == b.revision.main) {
            let at = rows[0].revision.main;
            for row in rows {
                count += i64::from(row.version == 1) - i64::from(row.is_tombstone());
                let record = view.get(&row.key, at).unwrap().map(|pair| pair.encoded());
                assert_eq!(
                    record.as_ref(),
                    model.get(&row.key, at).map(|row| &row.record),
                    "at {at}"
                );
            }
            if at % stride as i64 == 0 {
                let request = RangeRequest {
                    count_only: true,
                    ..request(&Span::all(), at, 0)
                };
                assert_eq!(view.range(&request).unwrap().count, count, "count at {at}");
            }
        }
    }

    fn verify_range(&self, view: &View, span: &Span, at: i64, limit: usize) {
        let response = view.range(&request(span, at, limit)).unwrap();
        let rows = self.model.range(span, at);
        let shown = if limit == 0 {
            rows.len()
        } else {
            limit.min(rows.len())
        };
        let sizes = (response.count as usize, response.kvs.len(), response.more);
        assert_eq!(
            sizes,
            (rows.len(), shown, shown < rows.len()),
            "{span:?} at {at}"
        );
        for (pair, row) in response.kvs.into_iter().zip(rows) {
            assert_eq!(pair.encoded(), row.record, "{span:?} at {at}");
        }
    }

    fn verify_hash(&self, at: i64) {
        let hash = self
            .member
            .mvcc
            .view()
            .hash_kv(at)
            .unwrap()
            .finish()
            .unwrap();
        let expected = (self.model.hash(at, false), self.model.compacted, at);
        assert_eq!(
            (hash.hash, hash.compact_revision, hash.revision),
            expected,
            "HashKV"
        );
    }
}

/// The database has exactly the model's rows.
pub(crate) fn verify_stored(member: &Member, model: &Model) {
    let stored = member
        .values
        .rows(0, model.revision + 1, usize::MAX)
        .unwrap();
    assert_eq!(stored.len(), model.rows.len(), "stored rows");
    let mut bytes = 0;
    for (stored, row) in stored.iter().zip(&model.rows) {
        assert_eq!((stored.revision, &stored.key), (row.revision, &row.key));
        bytes += 17 + 16 + u64::from(row.is_tombstone()) + row.record.len() as u64;
    }
    assert_eq!(member.mvcc.stored_bytes(), bytes);
}

fn nodes(shape: &Shape, level: usize) -> &[Vec<u8>] {
    shape.levels.get(level).map_or(&[], Vec::as_slice)
}

fn request(span: &Span, revision: i64, limit: usize) -> RangeRequest {
    let Span(key, range_end) = span.clone();
    RangeRequest {
        key,
        range_end,
        revision,
        limit: limit as i64,
        ..Default::default()
    }
}
