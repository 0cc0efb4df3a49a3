//! No member, snapshot or backup has a record that was not written.

use std::collections::BTreeMap;

use bytes::Bytes;
use etcd_base::types::Revision;
use etcd_storage::store::Change;

use super::Verdict;

#[derive(Default)]
pub(crate) struct Records(BTreeMap<Revision, Bytes>);

impl Records {
    pub(crate) fn applies(&mut self, changes: &[Change]) {
        for change in changes {
            let record = self.0.entry(change.row.revision);
            record.or_insert_with(|| change.record.clone());
        }
    }

    /// A row of the bucket `key`.
    pub(crate) fn has(&self, member: u64, key: &[u8], record: &[u8]) -> Verdict {
        let revision = Revision::from_key(key).map(|(revision, _)| revision);
        match revision.and_then(|revision| self.0.get(&revision)) {
            Some(written) if written == record => Ok(()),
            written => Err(format!(
                "records: {member} has {record:?} at {revision:?}, not {written:?}"
            )),
        }
    }
}
