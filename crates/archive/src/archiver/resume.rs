//! Selects where an archiver resumes after connecting: in a timeline that the member's log provably
//! continues, or in a new one.
//!
//! The proof is the digest of the timeline's last position, recomputed from the member's log after
//! a barrier. A new timeline is announced with a file without entries. Of archivers that announce
//! one together, those that can continue a rival's withdraw their own: the higher generation wins,
//! then the lower ID. If both remain, readers compare their content.

use std::cmp::Reverse;
use std::time::Duration;

use jiff::Timestamp;

use super::collector::{Barrier, Collector, Tip};
use super::context::ArchiverContext;
use super::environment::ArchiverEvent;
use super::error::{ArchiverError, MemberError};
use super::member::{Overlap, Upstream};
use crate::catalog::Catalog;
use crate::clock::second_after;
use crate::file_error::FileError;
use crate::log_file::DecodedLog;
use crate::name::{LinkName, LogName, Name, TimelineId};
use crate::position::DigestKey;
use crate::storage::StorageError;
use crate::timeline::Timeline;
use etcd_base::mutation::{Mutation, is_mutated};
use etcd_base::pb::archivepb::Origin;
use etcd_base::types::{ClusterId, RestoreId};

/// Time in which archivers that start a timeline together find each other's.
const SETTLE: Duration = Duration::from_millis(300);
/// Timelines of the same cluster that are compared with a member's log, newest first.
const CANDIDATES_MAX: usize = 8;

pub(super) struct Resumption<'a> {
    context: &'a ArchiverContext,
    upstream: &'a Upstream,
    cluster_id: ClusterId,
    restore_id: RestoreId,
    origin: Option<Origin>,
}

/// Why there is nothing to continue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Discontinuity {
    NoTimeline,
    Diverged,
    /// Another member's log may go back further.
    Gap,
}

impl<'a> Resumption<'a> {
    pub(super) async fn new(
        context: &'a ArchiverContext,
        upstream: &'a Upstream,
    ) -> Result<Self, MemberError> {
        let (identity, _) = upstream.follow(0).await?;
        Ok(Self {
            context,
            upstream,
            cluster_id: ClusterId(identity.header.map_or(0, |header| header.cluster_id)),
            restore_id: RestoreId(identity.restore_id),
            origin: identity.origin,
        })
    }

    fn may_continue(&self, id: TimelineId) -> bool {
        id.may_be_of(self.cluster_id, self.restore_id)
    }

    /// Until when any timeline that the member may continue was written.
    pub(super) fn last_archived(&self, catalog: &Catalog) -> Option<Timestamp> {
        let timelines = catalog
            .timelines
            .iter()
            .filter(|it| self.may_continue(it.id));
        timelines.filter_map(Timeline::followed_until).max()
    }

    /// Continues after a tip if the member's log has it.
    pub(super) async fn check(
        &self,
        tip: Tip,
    ) -> Result<Result<Collector, Discontinuity>, ArchiverError> {
        if !self.may_continue(tip.timeline) {
            return Ok(Err(Discontinuity::Diverged));
        }
        let barrier = self.upstream.barrier().await?;
        let end = (tip.position, tip.digest_key);
        let overlap = self.upstream.overlap(end, &barrier).await?;
        if matches!(overlap, Overlap::Proved(_))
            && tip.position.index < barrier.index
            && !self.upstream.has_entry(tip.position.index + 1).await?
        {
            return Ok(Err(Discontinuity::Gap));
        }
        Ok(match overlap {
            Overlap::Proved(position) => Ok(Collector::new(tip, position, barrier)),
            Overlap::Diverged if is_mutated(Mutation::AssumeContinuity) => {
                Ok(Collector::new(tip, tip.position, barrier))
            }
            Overlap::Diverged => Err(Discontinuity::Diverged),
            Overlap::Unknown => Err(Discontinuity::Gap),
        })
    }

    /// Lists the store's files.
    pub(super) async fn catalog(&self) -> Result<Catalog, ArchiverError> {
        let mut catalog = self.context.outbox.list().await?;
        let is_own = |id| self.may_continue(id);
        self.context.check_agreement(&mut catalog, is_own).await?;
        Ok(catalog)
    }

    /// Continues any timeline in the store that `is_candidate`.
    pub(super) async fn stored(
        &self,
        catalog: &Catalog,
        is_candidate: impl Fn(TimelineId) -> bool,
    ) -> Result<Result<Collector, Discontinuity>, ArchiverError> {
        let mut reason = Discontinuity::NoTimeline;
        let timelines = catalog.timelines.iter().rev();
        let timelines = timelines.filter(|it| self.may_continue(it.id) && is_candidate(it.id));
        for (age, timeline) in timelines.take(CANDIDATES_MAX).enumerate() {
            let tip = match self.tip_of(timeline).await {
                // An earlier key may have been discarded, with the timelines that it was for.
                Err(FileError::MissingKey { .. }) if age > 0 => None,
                Err(FileError::MissingKey { .. }) => {
                    let keys = timeline.tip().and_then(|tip| tip.keys);
                    let key = keys.map(|it| it.archive_key()).unwrap_or_default();
                    return Err(ArchiverError::MissingArchiveKey {
                        timeline: timeline.id,
                        key,
                    });
                }
                tip => tip?,
            };
            if let Some(tip) = tip {
                match self.check(tip).await? {
                    Ok(collector) => return Ok(Ok(collector)),
                    // Older timelines are expected to be out of reach.
                    Err(found) if reason == Discontinuity::NoTimeline => reason = found,
                    Err(_) => {}
                }
            }
        }
        Ok(Err(reason))
    }

    /// `None`: nothing can be proved about where it ends.
    async fn tip_of(&self, timeline: &Timeline) -> Result<Option<Tip>, FileError> {
        let is_linear = timeline.conflict.is_none() && !timeline.is_mixed();
        // Corrupt files or snapshots after the tip may be of a history that was rolled back.
        let is_last = |tip: &LogName| is_linear && tip.last_index == timeline.last_index();
        let Some(name) = timeline.tip().filter(is_last) else {
            return Ok(None);
        };
        if name.proof.is_some() {
            let key = self.digest_key_of(timeline).await?;
            return Ok(key.and_then(|key| Tip::of(&name, key)));
        }
        match DecodedLog::fetch(&*self.context.store, name).await {
            Ok(log) => Ok(log.end().map(|position| Tip {
                timeline: timeline.id,
                position,
                digest_key: log.digest_key,
                revision: timeline.highest_revision(),
                covered: log.covered,
                skew: 0,
                barrier: None,
            })),
            Err(FileError::Lost { .. }) => Ok(None),
            Err(unavailable) => Err(unavailable),
        }
    }

    /// Reads it from the newest intact file. `None`: there is none.
    async fn digest_key_of(&self, timeline: &Timeline) -> Result<Option<DigestKey>, FileError> {
        if !timeline.is_encrypted() {
            return Ok(Some(DigestKey::default()));
        }
        let mut logs = timeline.logs.clone();
        logs.sort_by_key(|it| (it.last_index, it.time));
        for name in logs.into_iter().rev() {
            match DecodedLog::fetch(&*self.context.store, name).await {
                Ok(log) => return Ok(Some(log.digest_key)),
                Err(FileError::Lost { .. }) => {}
                Err(unavailable) => return Err(unavailable),
            }
        }
        Ok(None)
    }

    /// Lets retention prune the timeline that this archiver wrote while its member's WAL was
    /// unusable, once it continues another.
    pub(super) fn replace_snapshot_only(
        &self,
        catalog: &Catalog,
        before: Option<TimelineId>,
        timeline: TimelineId,
    ) {
        let before = before.and_then(|id| catalog.timeline(id));
        if let Some(to) = before.filter(|it| it.is_snapshot_only()).map(|it| it.id) {
            let link = LinkName {
                timeline,
                time: second_after(self.context.environment.now().as_millisecond()),
                to,
                fork: None,
            };
            let text = "the member's WAL can be archived again\n";
            self.context
                .outbox
                .push(Name::Link(link), text.into(), None);
        }
    }

    /// Starts a timeline, unless another archiver does so at the same time. `before`: the one that
    /// this archiver has followed.
    pub(super) async fn start(
        &self,
        catalog: &Catalog,
        before: Option<TimelineId>,
        reason: Discontinuity,
    ) -> Result<Collector, ArchiverError> {
        let context = self.context;
        let generation = catalog
            .highest_generation()
            .max(before.map_or(0, |id| id.generation));
        let id = TimelineId {
            generation: generation.saturating_add(1),
            nonce: context.environment.random() as u32,
            cluster_id: self.cluster_id,
            restore_id: self.restore_id,
        };
        let barrier = self.upstream.barrier().await?;
        let position = self.upstream.position_of(barrier.index).await?;
        let encryption = context.encryption.as_ref();
        let digest_key = encryption.map_or_else(DigestKey::default, |_| DigestKey::random());
        let tip = Tip {
            timeline: id,
            position: position.keyed(digest_key),
            digest_key,
            revision: barrier.revision,
            covered: 0,
            skew: 0,
            barrier: None,
        };
        let mut collector = Collector::new(tip, position, barrier);
        let parent = self.parent(catalog, before, &barrier).await?;
        let why = match reason {
            Discontinuity::NoTimeline => "the archive has no timeline for this cluster to continue",
            Discontinuity::Diverged => "the cluster was restored, rolled back or replaced",
            Discontinuity::Gap if self.upstream.wal_error().is_some() => {
                "it has only snapshots, because the member's WAL cannot be archived"
            }
            Discontinuity::Gap => {
                "no member's log reaches back to the end of the archive, so the time in between cannot be restored"
            }
        };
        let text = format!("timeline {id} starts after entry {}: {why}", barrier.index);
        let forks = parent.map(|(to, fork)| (to, Some(fork)));
        // Upstream's restore leaves no trace, except that a new cluster needs an entry for each
        // revision. Only a restored cluster takes the place of another.
        let is_new = self.restore_id == RestoreId::ANY
            && barrier.revision.unsigned_abs() <= barrier.index.saturating_add(1);
        let before = before.filter(|id| id.cluster_id == self.cluster_id || !is_new);
        let replaced = before.filter(|id| parent.is_none_or(|(to, _)| to != *id));
        let links = forks.into_iter().chain(replaced.map(|to| (to, None)));
        let time = second_after(barrier.observed.bounds.latest);
        let links: Vec<_> = links
            .map(|(to, fork)| LinkName {
                timeline: id,
                time,
                to,
                fork,
            })
            .collect();

        // A file without entries announces the timeline. If that file cannot be written,
        // maintenance may have to make room first.
        let closed = collector.close();
        let (name, content) = closed.seal(encryption)?;
        let mut announced = vec![name.to_string()];
        let announce = async {
            // First, because another archiver may continue the timeline if this one is stopped.
            for link in links.iter().filter(|link| link.fork.is_some()) {
                let name = Name::Link(*link).to_string();
                context.store.put(&name, format!("{text}\n").into()).await?;
                announced.push(name);
            }
            context
                .store
                .put(&name.to_string(), content.clone())
                .await?;
            // Last, because a timeline with nothing but a link looks like a partial copy.
            if let Some(link) = links.iter().find(|link| link.fork.is_none()) {
                let name = Name::Link(*link).to_string();
                announced.push(name.clone());
                context.store.put(&name, format!("{text}\n").into()).await?;
            }
            Ok::<_, StorageError>(())
        };
        if announce.await.is_ok() {
            tokio::time::sleep(SETTLE).await;
            let catalog = context.outbox.list().await;
            if context.outbox.is_location_mixed() {
                // An archiver of the other mode has started at the same time, and this file would
                // block it forever.
                let _ = context.store.delete(&announced).await;
            }
            let catalog = catalog?;
            let is_rival = |other: TimelineId| {
                other.generation == id.generation && other < id || other.generation > id.generation
            };
            let mut rivals = Vec::from_iter(catalog.timelines.iter().map(|it| it.id));
            rivals.retain(|other| is_rival(*other));
            // The winner first, because the other rivals give way to it too.
            rivals.sort_by_key(|other| (Reverse(other.generation), *other));
            for rival in rivals {
                if let Ok(theirs) = self.stored(&catalog, |other| other == rival).await? {
                    // If the withdrawn timeline stays, it is a harmless prefix of the rival's.
                    let _ = context.store.delete(&announced).await;
                    return Ok(theirs);
                }
            }
        }

        for link in links {
            context
                .outbox
                .push(Name::Link(link), format!("{text}\n").into(), None);
        }
        context
            .outbox
            .push(Name::Log(name), content, closed.current_at);
        context.environment.notify(match reason {
            Discontinuity::Gap => ArchiverEvent::Lost(&text),
            Discontinuity::NoTimeline | Discontinuity::Diverged => ArchiverEvent::Notice(&text),
        });
        Ok(collector)
    }

    /// The timeline that the member's history forked from, and the last entry and revision that
    /// they are known to share.
    async fn parent(
        &self,
        catalog: &Catalog,
        before: Option<TimelineId>,
        barrier: &Barrier,
    ) -> Result<Option<(TimelineId, (u64, i64))>, ArchiverError> {
        let mut timelines = catalog.timelines.iter().rev();
        let previous = before.and_then(|id| catalog.timeline(id));
        let previous = previous.or_else(|| timelines.find(|it| self.may_continue(it.id)));
        if let Some(previous) = previous.filter(|it| self.may_continue(it.id)) {
            let key = match self.digest_key_of(previous).await {
                Err(FileError::MissingKey { .. }) => None,
                key => key?,
            };
            // Bisects the ends of its files.
            let ends = previous.logs.iter().filter_map(|log| Tip::of(log, key?));
            let mut ends: Vec<_> = ends.collect();
            ends.sort_by_key(|tip| tip.position.index);
            let (mut rest, mut shared) = (&ends[..], None);
            while let Some(middle) = rest.get(rest.len() / 2) {
                let end = (middle.position, middle.digest_key);
                let overlap = self.upstream.overlap(end, barrier).await?;
                if matches!(overlap, Overlap::Proved(_)) {
                    shared = Some((previous.id, (middle.position.index, middle.revision)));
                }
                rest = match overlap {
                    Overlap::Diverged => &rest[..rest.len() / 2],
                    Overlap::Proved(_) | Overlap::Unknown => &rest[rest.len() / 2 + 1..],
                };
            }
            if shared.is_some() {
                return Ok(shared);
            }
        }
        Ok(self.origin.map(|origin| {
            let ids = (ClusterId(origin.cluster_id), RestoreId(origin.restore_id));
            let parent = TimelineId::of_number(ids.0, ids.1, origin.timeline);
            (parent, (origin.index, origin.revision))
        }))
    }
}
