//! Decides whether parallel timelines are one history. Archivers start them when they cannot reach
//! each other's files in time.

use std::path::Path;

use super::agreement::{Agreement, compare_timelines};
use super::file_error::FileError;
use super::recovery::Archive;
use super::recovery_error::{RecoveryError, RecoveryFailure};
use super::replay::Replay;
use super::timeline::{Target, Timeline};
use etcd_base::pb::archivepb::KnownHash;
use etcd_core::mvcc::MvccError;

impl Archive {
    /// Whether `shorter` is provably a prefix of `longer`. Needs the directory for itself.
    pub(super) async fn is_prefix(
        &self,
        shorter: &Timeline,
        longer: &Timeline,
        scratch: &Path,
    ) -> Result<bool, RecoveryError> {
        let is_same_cluster = shorter
            .id
            .may_be_of(longer.id.cluster_id, longer.id.restore_id);
        match compare_timelines(&*self.storage, longer, shorter).await? {
            Agreement::Unknown if is_same_cluster => {
                self.has_revisions_of(longer, shorter, scratch).await
            }
            agreement => Ok(agreement == Agreement::Same),
        }
    }

    /// Compares timelines whose logs no longer overlap, as in a pruned archive of an earlier
    /// release. Until the next compaction, the next snapshot of `longer` has all revisions of
    /// `shorter`.
    async fn has_revisions_of(
        &self,
        longer: &Timeline,
        shorter: &Timeline,
        scratch: &Path,
    ) -> Result<bool, RecoveryError> {
        let end = shorter.last_index();
        let failed = |error: MvccError| RecoveryFailure::State(error.into());
        let Some(next) = longer.snapshots.iter().find(|it| it.index >= end) else {
            return Ok(false);
        };
        let last = match self
            .replay::<Replay>(shorter, Target::Latest, end, scratch)
            .await
        {
            Ok(found) if found.shortfall.is_none() => found.state.hash().map_err(failed)?,
            Err(error @ RecoveryError::Failed(_)) => return Err(error),
            _ => return Ok(false),
        };
        let known = KnownHash {
            hash: last.hash,
            revision: last.revision,
            compact_revision: last.compact_revision,
        };
        match self.load::<Replay>(next, scratch).await {
            Ok(state) => Ok(state?.compare(&known).map_err(failed)? == Some(true)),
            Err(FileError::Lost { .. }) => Ok(false),
            Err(unavailable) => Err(unavailable.into()),
        }
    }
}
