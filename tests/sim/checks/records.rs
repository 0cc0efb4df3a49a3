//! No member, snapshot or backup has a record that was not written.

use std::collections::BTreeMap;

use bytes::Bytes;
use etcd_base::pb::Event;
use etcd_base::types::Revision;
use etcd_storage::store::Change;

use super::Verdict;

#[derive(Default)]
pub(crate) struct Records {
    written: BTreeMap<Revision, Bytes>,
    /// What each main revision has replaced of a key.
    previous: BTreeMap<(i64, Bytes), Option<Revision>>,
    /// The highest compact revision of any member.
    pub(crate) compacted: i64,
}

impl Records {
    pub(crate) fn applies(&mut self, changes: &[Change]) {
        for change in changes {
            let record = self.written.entry(change.row.revision);
            record.or_insert_with(|| change.record.clone());
            let key = (change.row.revision.main, change.row.key.clone());
            self.previous.entry(key).or_insert(change.previous);
        }
    }

    /// Events have their previous pairs, unless these are compacted or a disk `may_lose` them.
    pub(crate) fn has_previous(&self, events: &[Event], may_lose: bool) -> Verdict {
        for event in events.iter().map(Event::fields) {
            let pair = event.kv.unwrap_or_default().into_fields();
            let previous = self.previous.get(&(pair.mod_revision, pair.key));
            let expected = previous.and_then(|it| self.written.get(&(*it)?));
            let found = event.prev_kv.map(|it| it.encoded());
            let may_lack = may_lose || pair.mod_revision <= self.compacted;
            if found.as_ref() != expected && !(found.is_none() && may_lack) {
                let revision = pair.mod_revision;
                return Err(format!(
                    "watch: the previous pair at {revision} is {found:?}, not {expected:?}"
                ));
            }
        }
        Ok(())
    }

    /// A row of the bucket `key`.
    pub(crate) fn has(&self, member: u64, key: &[u8], record: &[u8]) -> Verdict {
        let revision = Revision::from_key(key).map(|(revision, _)| revision);
        match revision.and_then(|revision| self.written.get(&revision)) {
            Some(written) if written == record => Ok(()),
            written => Err(format!(
                "records: {member} has {record:?} at {revision:?}, not {written:?}"
            )),
        }
    }
}
