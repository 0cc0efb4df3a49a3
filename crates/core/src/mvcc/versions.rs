//! The history of a key: its values back to the last compaction.

use std::ops::ControlFlow;

use super::MvccError;
use super::view::View;
use etcd_base::pb::inspectpb::{HistoryResponse, Version};

/// Default and maximum number of versions in a response.
const VERSIONS_MAX: usize = 30;
/// Size of values above which no further version is read.
const VALUES_BYTES_MAX: usize = 4 << 20;

impl View {
    /// The latest versions of a key, newest first. The response has neither times nor a header.
    pub fn versions(&self, key: &[u8], versions_max: usize) -> Result<HistoryResponse, MvccError> {
        let versions_max = match versions_max {
            0 => VERSIONS_MAX,
            some => some.min(VERSIONS_MAX),
        };
        let (mut response, mut bytes) = (HistoryResponse::default(), 0);
        for (revision, is_deletion) in self.revisions_of(key, versions_max + 1) {
            if response.versions.len() == versions_max || bytes > VALUES_BYTES_MAX {
                response.has_more = true;
                break;
            }
            let mut version = Version {
                revision,
                is_deletion,
                ..Version::default()
            };
            if !is_deletion {
                let pair = match self.get(key, revision) {
                    // Compacted in the meantime.
                    Err(MvccError::Compacted | MvccError::Stale) if bytes > 0 => break,
                    pair => pair?.unwrap_or_default().into_fields(),
                };
                bytes += pair.value.len();
                (version.value, version.lease) = (pair.value, pair.lease);
            }
            response.versions.push(version);
        }
        response.compact_revision = self.compact_revision;
        Ok(response)
    }

    /// The main revisions at which a key was changed, newest first, and whether it was deleted
    /// there. Of several changes in one transaction, only the last has ever been visible.
    fn revisions_of(&self, key: &[u8], revisions_max: usize) -> Vec<(i64, bool)> {
        let mut revisions: Vec<(i64, bool)> = Vec::new();
        self.tree.revisions(key, |revision, is_tombstone| {
            if revisions.last().is_none_or(|last| last.0 != revision.main) {
                revisions.push((revision.main, is_tombstone));
            }
            if revisions.len() < revisions_max {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        });
        revisions
    }
}

#[cfg(test)]
mod tests {
    use super::super::usage::tests::{put, store};
    use etcd_base::pb::etcdserverpb::DeleteRangeRequest;

    #[test]
    fn versions_are_listed_back_to_the_compaction() {
        let mut mvcc = store(&[("k", 1), ("other", 1), ("k", 2)]);
        let delete = DeleteRangeRequest {
            key: "k".into(),
            ..DeleteRangeRequest::default()
        };
        mvcc.delete_range(&delete).unwrap();
        put(&mut mvcc, "k", 3);
        let past = |versions_max| {
            let response = mvcc.view().versions(b"k", versions_max).unwrap();
            let versions = response.versions.iter();
            let versions: Vec<_> = versions
                .map(|version| (version.revision, version.value.len(), version.is_deletion))
                .collect();
            (versions, response.has_more)
        };
        let all = vec![(6, 3, false), (5, 0, true), (4, 2, false), (2, 1, false)];
        assert_eq!(past(0), (all.clone(), false));
        assert_eq!(past(4), (all.clone(), false));
        assert_eq!(past(3), (all[..3].to_vec(), true));
        assert!(
            mvcc.view()
                .versions(b"none", 0)
                .unwrap()
                .versions
                .is_empty()
        );
    }
}
