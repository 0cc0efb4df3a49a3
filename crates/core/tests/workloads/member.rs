//! The store under test, on a real database.

use std::io::Cursor;
use std::sync::Arc;

use bytes::Bytes;
use tempfile::TempDir;

use super::model::{Op, Span};
use etcd_base::disk::RealDisk;
use etcd_base::pb::etcdserverpb::{DeleteRangeRequest, PutRequest};
use etcd_base::types::Revision;
use etcd_core::mvcc::{CompactMarks, Loader, Mvcc, StoreLimits};
use etcd_storage::bbolt;
use etcd_storage::store::{
    Bucket, BucketWrite, Change, Checkpoint, Edit, Importer, PAGE_CACHE_BYTES, Snapshot, Store,
    StreamReader, StreamWriter, Values,
};

pub(crate) struct Member {
    pub mvcc: Mvcc,
    pub values: Arc<Values>,
    pub pending: Checkpoint,
    store: Store,
    directory: TempDir,
    cache_bytes: usize,
    limits: &'static StoreLimits,
}

fn concatenated(next: impl FnMut() -> Vec<u8>) -> Vec<u8> {
    let parts = std::iter::repeat_with(next).take_while(|part| !part.is_empty());
    parts.collect::<Vec<_>>().concat()
}

impl Member {
    pub(crate) fn new(cache_bytes: usize, limits: &'static StoreLimits) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let store = Store::create(Arc::new(RealDisk), directory.path(), PAGE_CACHE_BYTES);
        store.unwrap().close().unwrap();
        Self::open(directory, cache_bytes, limits)
    }

    fn open(directory: TempDir, cache_bytes: usize, limits: &'static StoreLimits) -> Self {
        let (store, loaded) =
            Store::open(Arc::new(RealDisk), directory.path(), PAGE_CACHE_BYTES).unwrap();
        let values = Values::new(
            Some(Arc::new(store.reader())),
            loaded.current_revision(),
            cache_bytes,
        );
        let mut loader = Loader::with_limits(limits);
        store
            .frozen()
            .unwrap()
            .revisions(&mut |row| loader.push(row))
            .unwrap();
        let marks = CompactMarks {
            scheduled: loaded.scheduled_compact,
            finished: loaded.finished_compact,
        };
        let mut mvcc = loader.finish(marks, Arc::clone(&values)).unwrap();
        mvcc.tally(
            ["/", "//", "/000000", "0", "00000", "0000001"]
                .into_iter()
                .map(Bytes::from),
        );
        Self {
            mvcc,
            values,
            pending: Checkpoint::default(),
            store,
            directory,
            cache_bytes,
            limits,
        }
    }

    pub(crate) fn write(&mut self, ops: &[Op]) -> Option<Arc<[Change]>> {
        let mut txn = self.mvcc.write();
        for op in ops {
            match op {
                Op::Put(key, value) => {
                    txn.put(&PutRequest {
                        key: key.clone(),
                        value: value.clone(),
                        ..Default::default()
                    })
                    .unwrap();
                }
                Op::Delete(span) => {
                    let Span(key, range_end) = span.clone();
                    txn.delete_range(&DeleteRangeRequest {
                        key,
                        range_end,
                        prev_kv: false,
                    })
                    .unwrap();
                }
            }
        }
        let changes = txn.finish();
        self.pending.changes.extend(changes.clone());
        changes
    }

    pub(crate) fn compact(&mut self, at: i64) {
        self.mvcc.compact(at).unwrap();
        self.mark("scheduledCompactRev", at);
    }

    /// Returns whether all compactions are finished.
    pub(crate) fn prune(&mut self, entries: usize) -> bool {
        let pruned = self.mvcc.prune(entries);
        self.pending.removed.extend(pruned.removed);
        if let Some(at) = pruned.finished {
            self.mark("finishedCompactRev", at);
        }
        pruned.done
    }

    pub(crate) fn mark(&mut self, name: &'static str, at: i64) {
        let value = Revision::new(at, 0).to_key().to_vec();
        self.pending
            .buckets
            .push(BucketWrite::put(Bucket::Meta, name, value));
    }

    pub(crate) fn checkpoint(&mut self) {
        self.pending.applied_index = self.store.applied_index() + 1;
        self.store
            .write(&std::mem::take(&mut self.pending))
            .unwrap();
        self.values.durable(self.mvcc.revision());
    }

    pub(crate) fn restarted(mut self) -> Self {
        self.checkpoint();
        drop((self.mvcc, self.values));
        self.store.close().unwrap();
        Self::open(self.directory, self.cache_bytes, self.limits)
    }

    /// A new member from a snapshot: a bbolt file or a stream.
    pub(crate) fn restored(mut self, is_bbolt: bool) -> Self {
        self.checkpoint();
        let (frozen, directory) = (self.store.frozen().unwrap(), tempfile::tempdir().unwrap());
        let importer =
            Importer::vacant(Arc::new(RealDisk), directory.path(), PAGE_CACHE_BYTES).unwrap();
        let imported = if is_bbolt {
            let mut snapshot = Snapshot::default();
            while snapshot.plan(&frozen).unwrap().is_none() {}
            let bytes = concatenated(|| snapshot.write(&frozen).unwrap());
            let file = bbolt::File::from_bytes("snapshot", bytes.into()).unwrap();
            importer.import(&file, &Edit::default())
        } else {
            let mut stream = StreamWriter::default();
            let bytes = concatenated(|| stream.write(&frozen).unwrap());
            importer.import(
                StreamReader::open(Cursor::new(bytes)).unwrap(),
                &Edit::default(),
            )
        };
        imported.unwrap().install().unwrap().close().unwrap();
        Self::open(directory, self.cache_bytes, self.limits)
    }
}
