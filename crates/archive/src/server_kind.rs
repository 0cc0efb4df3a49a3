//! Tells whether a recovery point was archived from upstream etcd. A member may migrate within a
//! timeline, so the log files nearest to the point decide.

use super::file_error::FileError;
use super::log_file::DecodedLog;
use super::name::TimelineId;
use super::recovery::Archive;
use etcd_base::types::Origin;

/// Files that are read until one shows the server.
const FILES_MAX: usize = 8;

impl Archive {
    /// If the files do not show it, this is assumed, because this server opens both formats.
    pub async fn is_of_upstream(&self, point: Origin) -> Result<bool, FileError> {
        let id = TimelineId::of_number(point.cluster_id, point.restore_id, point.timeline);
        let Some(timeline) = self.catalog.timeline(id) else {
            return Ok(true);
        };
        if timeline.is_snapshot_only() {
            return Ok(true);
        }
        // Only this server could be archived in format 1.
        if id.generation == 0 {
            return Ok(false);
        }
        // The first file of a timeline has no revisions, nor do those of a catch-up.
        let mut logs = timeline.logs.clone();
        logs.retain(|it| self.keyring.can_read(it.keys));
        logs.sort_by_key(|it| {
            (
                it.last_index < point.index,
                it.last_index.abs_diff(point.index),
            )
        });
        let mut idle_files = 0;
        for name in logs.into_iter().take(FILES_MAX) {
            match DecodedLog::fetch(&*self.storage, name).await {
                Ok(log) if !log.revisions.is_empty() => return Ok(true),
                Ok(log) if !log.hashes.is_empty() => return Ok(false),
                Ok(log) if log.entries.iter().any(|it| it.stamp() != 0) => return Ok(false),
                Ok(log) => idle_files += usize::from(log.entries.is_empty()),
                Err(FileError::Lost { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(idle_files < 2)
    }
}
