//! Turns entries and barriers into log files. Does no I/O and reads no clock.
//!
//! A barrier waits until the log has reached its index. An entry was therefore committed after the
//! last barrier that was reached, and before the first that waits. Entries are accepted only in the
//! order of their indexes, and each file begins at the position where the previous one ended. The
//! revision in a name is an upper bound: each change adds one, and barriers and response headers
//! lower it again.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::error::MemberError;
use crate::clock::{Observed, TOLERANCE_MILLISECONDS, TimeBounds, second_after, second_before};
use crate::encryption::Encryption;
use crate::log_file::{ArchivedEntry, seal};
use crate::name::{LogName, LogProof, TimelineId};
use crate::position::{DigestKey, LogPosition, redaction_of};
use etcd_base::pb::archivepb::{
    Batch, FollowResponse, KnownHash, KnownRevision, LogFile, Redaction,
};
use etcd_core::machine::V2Change;

/// Size at which a file is closed early.
const BYTES_MAX: usize = 16 << 20;
/// Barriers that wait for their entries. Leaving out further ones only makes times less precise.
const PENDING_MAX: usize = 10_000;

/// Proof that every entry committed before a certain time is at most `index`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Barrier {
    pub(super) index: u64,
    pub(super) revision: i64,
    pub(super) observed: Observed,
    /// What a replay must yield at `index`, if the member is upstream etcd.
    pub(super) known: Option<KnownRevision>,
    pub(super) sent: Instant,
    pub(super) responded: Instant,
}

impl Barrier {
    /// The latest that any clock can read at an instant, in milliseconds since 1970. The monotonic
    /// clock cannot have jumped.
    pub(super) fn latest_at(&self, instant: Instant) -> i64 {
        let latest = self.observed.bounds.latest;
        match instant.checked_duration_since(self.responded) {
            Some(since) => latest.saturating_add(milliseconds(since)),
            None => latest.saturating_sub(milliseconds(self.responded - instant) - 1),
        }
    }
}

/// A duration in milliseconds, rounded up.
pub(super) fn milliseconds(duration: Duration) -> i64 {
    i64::try_from(duration.as_micros().div_ceil(1000)).unwrap_or(i64::MAX)
}

/// Where a timeline's log ends.
#[derive(Clone, Copy, Debug)]
pub(super) struct Tip {
    pub(super) timeline: TimelineId,
    /// As in file names, except inside a [`Collector`].
    pub(super) position: LogPosition,
    pub(super) digest_key: DigestKey,
    /// An upper bound.
    pub(super) revision: i64,
    /// No later entry was committed before then.
    pub(super) covered: i64,
    pub(super) skew: i64,
    /// The last barrier, if this process has written the log up to here.
    pub(super) barrier: Option<Barrier>,
}

impl Tip {
    /// `None`: the name is of format 1.
    pub(super) fn of(name: &LogName, digest_key: DigestKey) -> Option<Self> {
        let proof = name.proof?;
        Some(Self {
            timeline: name.timeline,
            position: name.end()?,
            digest_key,
            revision: proof.revision,
            covered: name.time.as_millisecond(),
            skew: proof.skew,
            barrier: None,
        })
    }
}

/// A file that is yet to be compressed. Its name lacks the size and the keys.
pub(super) struct Closed {
    name: LogName,
    pub(super) file: LogFile,
    /// It completes the log up to this instant.
    pub(super) current_at: Option<Instant>,
}

impl Closed {
    pub(super) fn seal(
        &self,
        encryption: Option<&Encryption>,
    ) -> std::io::Result<(LogName, Bytes)> {
        seal(self.name, &self.file, encryption)
    }
}

pub(super) struct Collector {
    /// The end of the log after the last entry received.
    tip: Tip,
    /// The end of the log after the last closed file.
    closed: Tip,
    /// What the last barrier that was reached proves. Unlike `tip.covered`, it trusts no timestamp.
    reached: i64,
    current_at: Option<Instant>,
    last_barrier: Barrier,
    pending: VecDeque<Barrier>,
    /// The last entry that was committed while the clocks may have been stepped unnoticed.
    unobserved_index: u64,
    /// The earliest time of the last entry, and that of the entry before the open file.
    floor: i64,
    file_floor: i64,
    batches: Vec<Batch>,
    redactions: Vec<Redaction>,
    bytes: usize,
    uncertain: Option<TimeBounds>,
    repeated: Option<TimeBounds>,
    hashes: Vec<KnownHash>,
    revisions: Vec<KnownRevision>,
    /// The last entry that this release cannot replay.
    pub(super) unknown_entry: Option<u64>,
    /// Whether an entry has changed a key of etcd's v2 store.
    pub(super) has_v2_change: bool,
}

impl Collector {
    /// Resumes after a tip, which a barrier has shown to be part of the member's log at `position`.
    /// Digests are chained before they are keyed.
    pub(super) fn new(tip: Tip, position: LogPosition, barrier: Barrier) -> Self {
        let tip = Tip { position, ..tip };
        let has_steady_clock = tip.barrier.is_some_and(|before| {
            let expected = before.latest_at(barrier.responded);
            expected.abs_diff(barrier.observed.bounds.latest) <= TOLERANCE_MILLISECONDS as u64
        });
        let mut this = Self {
            tip,
            closed: tip,
            reached: tip.covered,
            current_at: None,
            last_barrier: barrier,
            pending: VecDeque::new(),
            unobserved_index: if has_steady_clock { 0 } else { barrier.index },
            floor: 0,
            file_floor: 0,
            batches: Vec::new(),
            redactions: Vec::new(),
            bytes: 0,
            uncertain: None,
            repeated: None,
            hashes: Vec::new(),
            revisions: Vec::new(),
            unknown_entry: None,
            has_v2_change: false,
        };
        this.add_barrier(barrier);
        this
    }

    pub(super) fn tip(&self) -> Tip {
        let position = self.tip.position.keyed(self.tip.digest_key);
        Tip {
            position,
            barrier: (self.unobserved_index <= position.index).then_some(self.last_barrier),
            ..self.tip
        }
    }

    /// Where the log ends, with the digest that is not keyed.
    pub(super) fn position(&self) -> LogPosition {
        self.tip.position
    }

    pub(super) fn last_barrier(&self) -> &Barrier {
        &self.last_barrier
    }

    /// Whether the member has entries that have yet to arrive.
    pub(super) fn is_behind(&self) -> bool {
        !self.pending.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes >= BYTES_MAX
    }

    /// Whether a new file would add anything to the archive.
    pub(super) fn has_unarchived_progress(&self) -> bool {
        let has_checks = !self.hashes.is_empty() || !self.revisions.is_empty();
        !self.batches.is_empty() || has_checks || self.current_at.is_some()
    }

    pub(super) fn add_hash(&mut self, hash: KnownHash) {
        self.hashes.push(hash);
    }

    pub(super) fn add_revision(&mut self, known: KnownRevision) {
        if self.revisions.last() != Some(&known) {
            self.revisions.push(known);
        }
    }

    pub(super) fn add_barrier(&mut self, mut barrier: Barrier) {
        // A long round trip hides a difference between clocks, so it cannot show that one has
        // ended.
        if milliseconds(barrier.responded - barrier.sent) > TOLERANCE_MILLISECONDS {
            let known = self.last_barrier.observed.skew.max(self.tip.skew);
            barrier.observed.skew = barrier.observed.skew.max(known);
        }
        self.notice_step(&barrier);
        self.last_barrier = barrier;
        if self.pending.len() == PENDING_MAX {
            self.pending.pop_back();
        }
        self.pending.push_back(barrier);
        self.reach_barriers();
    }

    /// If all clocks have been stepped, it is unknown whether they were right before or are now.
    fn notice_step(&mut self, barrier: &Barrier) {
        let now = barrier.observed.bounds;
        let expected = self.last_barrier.latest_at(barrier.responded);
        if now.earliest > expected.saturating_add(TOLERANCE_MILLISECONDS) {
            widen(&mut self.uncertain, self.reached, now.latest);
        }
        if self.tip.covered > now.latest.saturating_add(TOLERANCE_MILLISECONDS) {
            let before = expected.max(self.tip.covered + TOLERANCE_MILLISECONDS);
            widen(&mut self.repeated, now.earliest, before);
            (self.tip.covered, self.reached) = (now.earliest, now.earliest);
        }
    }

    fn reach_barriers(&mut self) {
        let index = self.tip.position.index;
        while let Some(barrier) = self.pending.front().copied().filter(|it| it.index <= index) {
            self.pending.pop_front();
            self.reached = self.reached.max(barrier.observed.bounds.earliest);
            self.current_at = Some(barrier.sent);
            self.tip.covered = self.tip.covered.max(self.reached);
            self.tip.skew = barrier.observed.skew;
            let revision = barrier
                .revision
                .saturating_add_unsigned(index - barrier.index);
            self.tip.revision = self.tip.revision.min(revision);
            if let Some(known) = barrier.known {
                self.add_revision(known);
            }
        }
    }

    /// Adds entries that arrived at an instant, when the wall clock read `now`, and calls `visit`
    /// with the position after each.
    pub(super) fn add(
        &mut self,
        response: FollowResponse,
        (arrived, now): (Instant, i64),
        mut visit: impl FnMut(LogPosition),
    ) -> Result<(), MemberError> {
        // The monotonic clock stands still while a machine is suspended.
        let arrived = self.last_barrier.latest_at(arrived).max(now);
        for data in response.entries {
            self.add_entry(data, &response.redactions, arrived)?;
            visit(self.tip.position);
            self.reach_barriers();
        }
        if let Some(header) = response.header {
            self.tip.revision = self.tip.revision.min(header.revision);
        }
        Ok(())
    }

    fn add_entry(
        &mut self,
        data: Bytes,
        redactions: &[Redaction],
        arrived: i64,
    ) -> Result<(), MemberError> {
        let next = self.pending.front();
        let latest = next.map_or(arrived, |next| next.observed.bounds.latest);
        let index = self.tip.position.index + 1;
        // An unlimited skew makes readers ignore the entry's timestamp.
        let skew = if index <= self.unobserved_index {
            i64::MAX
        } else {
            self.tip.skew.max(next.map_or(0, |next| next.observed.skew))
        };
        let observed = Observed {
            bounds: TimeBounds {
                earliest: self.reached.max(0),
                latest: latest.max(0),
            },
            skew,
        };
        let archived = ArchivedEntry::decode(data.clone(), observed, self.floor);
        let archived = archived.filter(|archived| archived.entry.index == index);
        let archived = archived.ok_or(MemberError::SkippedEntry(index))?;
        let TimeBounds { earliest, latest } = archived.time;
        if archived.is_change() {
            self.tip.revision = self.tip.revision.saturating_add(1);
            // Another archiver may know this time exactly, so even a short doubt counts.
            let is_distrusted = index <= self.unobserved_index && archived.stamp() != 0;
            let tolerance = if is_distrusted {
                0
            } else {
                TOLERANCE_MILLISECONDS
            };
            let earliest = earliest.saturating_add(tolerance);
            if earliest < latest {
                widen(&mut self.uncertain, earliest, latest);
            }
        }
        if archived.is_unknown() {
            self.unknown_entry = Some(index);
        }
        self.has_v2_change |= V2Change::of_entry(&archived.entry).is_some();
        self.floor = earliest;
        // The next entry may have the same millisecond.
        self.tip.covered = self.tip.covered.max(earliest - 1);
        let request = archived.request.as_ref();
        self.tip.position = self.tip.position.then(&archived.entry, request, redactions);
        self.redactions
            .extend(redaction_of(&archived.entry, redactions));
        self.bytes += data.len();
        match self.batches.last_mut() {
            Some(batch) if Observed::from(&*batch) == observed => batch.entries.push(data),
            _ => self.batches.push(Batch {
                received_milliseconds: observed.bounds.latest.unsigned_abs(),
                earliest_milliseconds: observed.bounds.earliest,
                skew_milliseconds: observed.skew,
                entries: vec![data],
            }),
        }
        Ok(())
    }

    /// Ends the open file.
    pub(super) fn close(&mut self) -> Closed {
        let (before, tip) = (std::mem::replace(&mut self.closed, self.tip), self.tip);
        let window = |it: TimeBounds| (second_before(it.earliest), second_after(it.latest));
        let name = LogName {
            timeline: tip.timeline,
            time: second_before(tip.covered),
            first_index: before.position.index + 1,
            last_index: tip.position.index,
            proof: Some(LogProof {
                revision: tip.revision.max(0),
                anchor: tip.position.anchor,
                previous: tip.digest_key.apply(before.position.digest),
                digest: tip.digest_key.apply(tip.position.digest),
                bytes: 0,
                skew: tip.skew,
                uncertain: self.uncertain.take().map(window),
                repeated: self.repeated.take().map(window),
            }),
            keys: None,
        };
        self.bytes = 0;
        let file = LogFile {
            cluster_id: tip.timeline.cluster_id.0,
            restore_id: tip.timeline.restore_id.0,
            first_index: name.first_index,
            batches: std::mem::take(&mut self.batches),
            redactions: std::mem::take(&mut self.redactions),
            hashes: std::mem::take(&mut self.hashes),
            revisions: std::mem::take(&mut self.revisions),
            previous_digest: before.position.digest.0,
            floor_milliseconds: std::mem::replace(&mut self.file_floor, self.floor),
            covered_milliseconds: tip.covered,
            digest_key: tip.digest_key.as_bytes().to_vec().into(),
        };
        Closed {
            name,
            file,
            current_at: self.current_at.take(),
        }
    }
}

fn widen(period: &mut Option<TimeBounds>, earliest: i64, latest: i64) {
    let period = period.get_or_insert(TimeBounds { earliest, latest });
    period.earliest = period.earliest.min(earliest);
    period.latest = period.latest.max(latest);
}
