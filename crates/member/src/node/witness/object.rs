//! The witness's object: its format, and the checks that it is the right one and has not been
//! rolled back.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::error::{RecordFlaw, WitnessError};
use super::location::Location;
use super::store::{ObjectVersion, witness_timeout};
use crate::node::settings::{Identity, Settings};
use etcd_base::types::{ClusterId, MemberId};
use etcd_witness::{EntryId, Record, StoreRequest};

const FORMAT: u32 = 1;
/// After this time, a swap reads first: some stores ignore the condition if the object has been
/// deleted.
const VERSION_AGE_MAX: Duration = Duration::from_millis(500);

/// How often a revocation is tried against concurrent swaps.
const REVOCATIONS_MAX: usize = 5;

#[derive(Serialize, Deserialize)]
struct StoredRecord {
    format: u32,
    /// The cluster, restore and witness IDs.
    owner: String,
    serial: u64,
    term: u64,
    vote: u64,
    mark_term: u64,
    mark_index: u64,
    holder: u64,
    /// Its term and index. Records of 0.2.0+d6e76ab lack this field.
    #[serde(default)]
    takeover: (u64, u64),
}

fn stem(cluster: ClusterId, witness: u64) -> String {
    format!("{cluster}-{witness:x}")
}

/// The name of a witness's record in its location.
pub fn witness_record_name(cluster: ClusterId, witness: u64) -> String {
    format!("{}.json", stem(cluster, witness))
}

/// The name of the object with which a member tests writes.
pub fn witness_test_name(cluster: ClusterId, member: MemberId) -> String {
    format!("{cluster}.{member}.test")
}

#[derive(Clone)]
pub(super) struct WitnessObject {
    pub(super) id: u64,
    pub(super) location: Location,
    /// The names of all objects of this witness start like this.
    pub(super) stem: String,
    pub(super) name: String,
    owner: String,
    /// The highest serial number that has been seen.
    serial: u64,
    /// The version with that number, and when it was seen.
    version: Option<(ObjectVersion, Instant)>,
}

impl WitnessObject {
    pub(super) fn new(settings: &Settings, identity: &Identity, id: u64, url: &str) -> Self {
        let stem = stem(identity.cluster_id, id);
        let restore_id = identity.restore_id.filter(|it| *it != Default::default());
        Self {
            id,
            location: Location {
                store: settings.witness.store.clone(),
                url: url.to_owned(),
                timeout: witness_timeout(settings.election_timeout),
            },
            owner: restore_id.map_or(stem.clone(), |it| format!("{stem}-{it}")),
            stem,
            name: witness_record_name(identity.cluster_id, id),
            serial: 0,
            version: None,
        }
    }

    /// From now on, a lower serial number is an error.
    pub(super) fn expect_serial(&mut self, serial: u64) {
        if serial > self.serial {
            (self.serial, self.version) = (serial, None);
        }
    }

    /// False: it exists already.
    pub(super) async fn create(&self) -> Result<bool, WitnessError> {
        Ok(self.write(Record::default(), None).await?.is_some())
    }

    /// Returns the stored record. `None`: a swap has met another one.
    pub(super) async fn execute(
        &mut self,
        request: StoreRequest,
    ) -> Result<Option<Record>, WitnessError> {
        let StoreRequest::Swap(record) = request else {
            return self.read().await.map(Some);
        };
        if self
            .version
            .as_ref()
            .is_none_or(|(_, seen)| seen.elapsed() > VERSION_AGE_MAX)
        {
            self.read().await?;
        }
        let is_next = record.serial.checked_sub(1) == Some(self.serial);
        let Some((replaced, _)) = self.version.take().filter(|_| is_next) else {
            return Ok(None);
        };
        let written = self.write(record, Some(replaced)).await?;
        Ok(written.map(|version| self.remember(record, version)))
    }

    /// Ends the witness, so that no member can engage it any more. `token_name`: the object of
    /// a fencing token that exists.
    pub(super) async fn revoke(&mut self, token_name: &str) -> Result<(), WitnessError> {
        for _ in 0..REVOCATIONS_MAX {
            let found = self.location.get_beside(&self.name, token_name).await?;
            // No member accepts a missing or invalid record either.
            let Some(record) = self.accept(found).ok().filter(|it| !it.is_revoked()) else {
                return Ok(());
            };
            self.execute(StoreRequest::Swap(record.revoked())).await?;
        }
        Err(WitnessError::StillInUse)
    }

    pub(super) async fn read(&mut self) -> Result<Record, WitnessError> {
        self.version = None;
        let found = self.location.get(&self.name).await?;
        self.accept(found)
    }

    fn accept(&mut self, found: Option<(Bytes, ObjectVersion)>) -> Result<Record, WitnessError> {
        let unusable = |flaw| WitnessError::UnusableRecord {
            url: self.location.url.clone(),
            name: self.name.clone(),
            flaw,
        };
        let (content, version) = found.ok_or_else(|| unusable(RecordFlaw::Missing))?;
        let content = serde_json::from_slice::<StoredRecord>(&content)
            .ok()
            .filter(|it| it.format == FORMAT);
        let content = content.ok_or_else(|| unusable(RecordFlaw::Unreadable))?;
        if content.owner != self.owner {
            return Err(unusable(RecordFlaw::OtherCluster));
        }
        if content.serial < self.serial {
            return Err(unusable(RecordFlaw::RolledBack));
        }
        let record = Record {
            serial: content.serial,
            term: content.term,
            vote: content.vote,
            mark: EntryId {
                term: content.mark_term,
                index: content.mark_index,
            },
            holder: content.holder,
            takeover: EntryId {
                term: content.takeover.0,
                index: content.takeover.1,
            },
        };
        Ok(self.remember(record, version))
    }

    async fn write(
        &self,
        record: Record,
        replaced: Option<ObjectVersion>,
    ) -> Result<Option<ObjectVersion>, WitnessError> {
        let content = serde_json::to_vec(&StoredRecord {
            format: FORMAT,
            owner: self.owner.clone(),
            serial: record.serial,
            term: record.term,
            vote: record.vote,
            mark_term: record.mark.term,
            mark_index: record.mark.index,
            holder: record.holder,
            takeover: (record.takeover.term, record.takeover.index),
        });
        let content = content.map_err(|error| WitnessError::Request(Arc::new(error)))?;
        self.location.put(&self.name, content, replaced).await
    }

    fn remember(&mut self, record: Record, version: ObjectVersion) -> Record {
        (self.serial, self.version) = (record.serial, Some((version, Instant::now())));
        record
    }
}
