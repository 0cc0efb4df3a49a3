//! Tells whether a recovery point was archived from upstream etcd. Members may migrate one by one
//! within a timeline, so the log files nearest to the point decide.

use super::file_error::FileError;
use super::log_file::DecodedLog;
use super::name::TimelineId;
use super::recovery::Archive;
use super::timeline::Timeline;
use etcd_base::types::Origin;

/// Enough for the files of every archiver of a cluster.
const FILES_MAX: usize = 8;

impl Archive {
    /// If the files do not show it, this is assumed, because this server opens both formats.
    pub async fn is_of_upstream(&self, point: Origin) -> Result<bool, FileError> {
        let id = TimelineId::of_number(point.cluster_id, point.restore_id, point.timeline);
        match self.catalog.timeline(id) {
            // Only this server could be archived in format 1.
            _ if id.generation == 0 => Ok(false),
            Some(timeline) if !timeline.is_snapshot_only() => {
                Ok(self.has_revisions_near(timeline, point.index).await? != Some(false))
            }
            _ => Ok(true),
        }
    }

    /// Whether files near an entry have the revisions of an upstream member. `None`: there are too
    /// few to tell.
    pub(super) async fn has_revisions_near(
        &self,
        timeline: &Timeline,
        index: u64,
    ) -> Result<Option<bool>, FileError> {
        // The files of a catch-up have no revisions, nor does the first of a timeline.
        let mut logs = Vec::from_iter(
            timeline
                .logs
                .iter()
                .filter(|it| self.keyring.can_read(it.keys)),
        );
        logs.sort_by_key(|it| (it.may_catch_up(), it.last_index.abs_diff(index)));
        let mut plain_files = 0;
        for name in logs.into_iter().take(FILES_MAX) {
            match DecodedLog::fetch(&*self.storage, *name).await {
                Ok(log) if !log.revisions.is_empty() => return Ok(Some(true)),
                Ok(_) => plain_files += usize::from(!name.may_catch_up()),
                Err(FileError::Lost { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok((plain_files > 1).then_some(false))
    }
}
