//! Confirms a restored state with the revisions that an upstream member had (ADR 65).
//!
//! A replay can differ from the member long before the next recorded revision shows it, as after an
//! outage of the archiver. So the replay goes on past its target until it meets such a revision.

use super::known_revision::RevisionCheck;
use super::name::SnapshotName;
use super::reader::{LogReadResult, read};
use super::recovery::{Archive, Replayed};
use super::recovery_error::RecoveryFailure;
use super::timeline::Timeline;
use etcd_base::pb::archivepb::KnownRevision;

impl Archive {
    /// Applies the entries after a state until the member's revision is known exactly, or its WAL
    /// was not read any further. Fails at a difference. `snapshot`: where the replay began.
    pub(super) fn look_ahead<S: Replayed>(
        &self,
        timeline: &Timeline,
        snapshot: &SnapshotName,
        state: &mut S,
        revisions: &mut RevisionCheck,
    ) -> Result<(), RecoveryFailure> {
        let (target, _) = state.position();
        let later = timeline.snapshots.iter().filter(|it| it.index > target);
        revisions.add(Vec::from_iter(later.map(|it| KnownRevision {
            index: it.index,
            min: it.revision,
            max: it.revision,
        })));
        let after = SnapshotName {
            index: target,
            proof: None,
            ..*snapshot
        };
        let pieces = read(self.storage.clone(), timeline.clone(), &after);
        for piece in pieces.map_err(RecoveryFailure::Reader)? {
            let log = match piece {
                LogReadResult::Log(log) => log,
                LogReadResult::Lost(_) => continue,
                LogReadResult::Unavailable(why) => return Err(RecoveryFailure::File(why)),
                LogReadResult::End => break,
            };
            revisions.enter(&log);
            if !revisions.may_be_upstream() {
                break;
            }
            for archived in log.entries {
                if archived.is_unknown() || revisions.is_exact_at(target) {
                    return Ok(());
                }
                state.advance(archived).map_err(RecoveryFailure::State)?;
                let (index, revision) = state.position();
                let compared = revisions.compare(index, revision);
                compared.map_err(RecoveryFailure::Diverged)?;
            }
            if revisions.is_exact_at(target) {
                break;
            }
        }
        Ok(())
    }
}
