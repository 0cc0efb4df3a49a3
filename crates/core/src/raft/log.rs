//! The raft log as read by `raft`: recent entries in memory, older ones on disk.
//!
//! ```text
//!   start          floor            applied        last
//!     │  on the disk │   in memory     │   in memory │
//! ```
//!
//! Entries are added here in the same call that returns them as a [`Write`](super::Write), so the
//! core can read entries not yet on disk. Once applied, they may be evicted from memory, but their
//! terms remain known. A follower that needs evicted entries is served from disk: `raft` gets "not
//! yet", the owner reads a [`Fetch`] in the background, and the result is kept here while it is
//! sent. Entries up to `start` only reach a member as part of a snapshot.
//!
//! Invariant: every entry above the applied index is in memory, because `raft` reads these to apply
//! them and before it campaigns, and does not accept "not yet" there.
//!
//! `raft` requests snapshots through a shared reference and expects an immediate result. It gets
//! "not yet", and the request is recorded for the driver. A snapshot offered by the driver is
//! returned once.

use std::cell::RefCell;
use std::collections::VecDeque;

use ::raft::{Error, GetEntriesContext, RaftState, StorageError};
use prost::Message as _;
use raft_proto::eraftpb::{ConfState, Entry, HardState, Snapshot};

use super::conf_change::{added_witness, adds_learner};
use super::output::Fetch;
use etcd_base::mutation::{Mutation, is_mutated};
use etcd_base::pb::etcdserverpb::InternalRaftRequest;
use etcd_base::pb::etcdserverpb::internal_raft_request::Command;

/// Memory used by an entry besides its payload.
pub(super) const ENTRY_OVERHEAD_BYTES: u64 = 128;
/// Granularity of [`Log::newest`].
const MILESTONE_BYTES: u64 = 1 << 20;

/// See the module documentation.
pub(super) struct Log {
    /// Read once, when `raft` starts.
    initial: (HardState, ConfState),
    /// Index before the oldest entry on disk.
    start: u64,
    /// Index before the first entry of each term, with the term; the first item is at `start`.
    terms: VecDeque<(u64, u64)>,
    /// Total size of all entries up to an index, at regular intervals; the first item is at
    /// `start`.
    milestones: VecDeque<(u64, u64)>,
    /// Total size of all entries.
    written_bytes: u64,
    /// The highest index at which an entry that adds a learner has been appended.
    pub(super) learner_added: u64,
    /// The index of the last entry that sets the cluster version, with the minor version.
    version_set: (u64, u8),
    /// The highest index of an entry that sets a cluster version which a later one lowers.
    pub(super) downgraded_from: u64,
    /// The indexes at which entries that add a witness have been appended, with its ID.
    pub(super) witnesses_added: Vec<(u64, u64)>,
    /// Index before the oldest entry in memory.
    floor: u64,
    entries: VecDeque<Entry>,
    bytes: u64,
    /// Entries read from disk, while they are being sent.
    fetched: Vec<Entry>,
    requests: RefCell<StorageRequests>,
}

/// Requests made by `raft` through a shared reference.
#[derive(Default)]
struct StorageRequests {
    /// Whether entries that are not in memory are needed.
    entries: bool,
    /// Members that need a snapshot.
    snapshots: Vec<u64>,
    offered: Option<(u64, Snapshot)>,
}

impl Log {
    /// Creates a log from `entries`, which directly follow `snapshot` (index and term).
    pub(super) fn new(
        initial: (HardState, ConfState),
        snapshot: (u64, u64),
        entries: &[Entry],
    ) -> Self {
        let mut log = Self {
            initial,
            start: 0,
            terms: VecDeque::new(),
            milestones: VecDeque::new(),
            written_bytes: 0,
            learner_added: 0,
            version_set: (0, 0),
            downgraded_from: 0,
            witnesses_added: Vec::new(),
            floor: 0,
            entries: VecDeque::new(),
            bytes: 0,
            fetched: Vec::new(),
            requests: RefCell::default(),
        };
        log.restore(snapshot.0, snapshot.1);
        log.append(entries);
        log
    }

    pub(super) fn first_index(&self) -> u64 {
        self.start + 1
    }

    pub(super) fn last_index(&self) -> u64 {
        self.floor + self.entries.len() as u64
    }

    /// Memory used by entries, including overhead.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes + self.fetched.iter().map(entry_bytes).sum::<u64>()
    }

    /// Memory used by an entry; 0 if it is not in memory.
    pub(super) fn bytes_at(&self, index: u64) -> u64 {
        let at = index.checked_sub(self.floor + 1);
        at.and_then(|at| self.entries.get(at as usize))
            .map_or(0, entry_bytes)
    }

    /// The term of an entry, or of the one just before the log.
    pub(super) fn term_at(&self, index: u64) -> Option<u64> {
        if index > self.last_index() {
            return None;
        }
        let behind = self.terms.partition_point(|&(begin, _)| begin <= index);
        Some(self.terms.get(behind.checked_sub(1)?)?.1)
    }

    /// Appends entries, replacing existing ones from the first new index on.
    pub(super) fn append(&mut self, entries: &[Entry]) {
        let Some(first) = entries.first() else { return };
        assert!(
            first.index > self.floor && first.index <= self.last_index() + 1,
            "entry {} does not follow the log {}..={}",
            first.index,
            self.first_index(),
            self.last_index(),
        );
        if is_mutated(Mutation::KeepConflicts) && first.index <= self.last_index() {
            let kept = (self.last_index() + 1 - first.index) as usize;
            return self.append(entries.get(kept..).unwrap_or_default());
        }
        while self.last_index() >= first.index {
            let bytes = self.entries.pop_back().as_ref().map_or(0, entry_bytes);
            self.bytes -= bytes;
            self.written_bytes -= bytes;
        }
        for begins in [&mut self.terms, &mut self.milestones] {
            while begins
                .back()
                .is_some_and(|&(begin, _)| begin >= first.index)
            {
                begins.pop_back();
            }
        }
        for entry in entries {
            let bytes = entry_bytes(entry);
            self.bytes += bytes;
            self.written_bytes += bytes;
            if adds_learner(entry) {
                self.learner_added = self.learner_added.max(entry.index);
            }
            if let Some(minor) = minor_version_set(entry) {
                let (index, former) = self.version_set;
                if minor < former {
                    self.downgraded_from = self.downgraded_from.max(index);
                }
                self.version_set = (entry.index, minor);
            }
            if let Some(id) = added_witness(entry) {
                self.witnesses_added.push((entry.index, id));
            }
            if self
                .terms
                .back()
                .is_none_or(|&(_, term)| term != entry.term)
            {
                self.terms.push_back((entry.index, entry.term));
            }
            let passed = self.milestones.back().map_or(0, |&(_, bytes)| bytes);
            if self.written_bytes - passed >= MILESTONE_BYTES {
                self.milestones.push_back((entry.index, self.written_bytes));
            }
        }
        self.entries.extend(entries.iter().cloned());
    }

    /// Restarts the log after a received snapshot.
    pub(super) fn restore(&mut self, index: u64, term: u64) {
        self.entries.clear();
        self.bytes = 0;
        (self.start, self.floor) = (index, index);
        self.terms = [(index, term)].into();
        self.milestones = [(index, self.written_bytes)].into();
    }

    /// Drops entries up to and including `index`, which must be applied; they may no longer be on
    /// disk.
    pub(super) fn compact(&mut self, index: u64) {
        let index = index.min(self.last_index());
        if index <= self.start {
            return;
        }
        self.start = index;
        for begins in [&mut self.terms, &mut self.milestones] {
            while begins.get(1).is_some_and(|&(begin, _)| begin <= index) {
                begins.pop_front();
            }
            if let Some((begin, _)) = begins.front_mut() {
                *begin = index;
            }
        }
        while self.floor < index {
            self.drop_oldest();
        }
    }

    /// Evicts the oldest applied entries from memory until it uses at most `bytes_max`.
    pub(super) fn trim(&mut self, applied: u64, bytes_max: u64) {
        while self.floor < applied && self.bytes > bytes_max {
            self.drop_oldest();
        }
    }

    fn drop_oldest(&mut self) {
        self.bytes -= self.entries.pop_front().as_ref().map_or(0, entry_bytes);
        self.floor += 1;
    }

    /// The index after which all entries together take at most `bytes`.
    pub(super) fn newest(&self, bytes: u64) -> u64 {
        let passed = self.written_bytes.saturating_sub(bytes);
        let at = self.milestones.partition_point(|&(_, at)| at < passed);
        let milestone = self.milestones.get(at);
        milestone.map_or(self.last_index(), |&(index, _)| index)
    }

    /// The size of the entries after one index up to another, with the granularity of
    /// [`Self::newest`].
    pub(super) fn bytes_between(&self, after: u64, last: u64) -> u64 {
        let through = |index| {
            let behind = self.milestones.partition_point(|&(at, _)| at <= index);
            let milestone = self.milestones.get(behind.saturating_sub(1));
            milestone.map_or(0, |&(_, bytes)| bytes)
        };
        through(last).saturating_sub(through(after))
    }

    /// What to read from disk to serve the entry at `index`; `None` if it is in memory or gone.
    pub(super) fn fetch(&self, index: u64) -> Option<Fetch> {
        if index <= self.start || index > self.floor {
            return None;
        }
        let next_term = self.terms.partition_point(|&(begin, _)| begin <= index);
        let next_term = self
            .terms
            .get(next_term)
            .map_or(u64::MAX, |&(begin, _)| begin);
        Some(Fetch {
            first: index,
            last: self.floor.min(next_term - 1),
            term: self.term_at(index)?,
        })
    }

    /// Sets the entries read from disk, or clears them.
    pub(super) fn set_fetched(&mut self, fetched: Vec<Entry>) {
        self.fetched = fetched;
    }

    /// Acts like a request for entries that are not in memory.
    pub(super) fn want_entries(&mut self) {
        self.requests.get_mut().entries = true;
    }

    /// Whether entries that are not in memory were requested since the last call.
    pub(super) fn take_entries_wanted(&mut self) -> bool {
        std::mem::take(&mut self.requests.get_mut().entries)
    }

    /// Members for which `raft` has requested a snapshot since the last call.
    pub(super) fn take_snapshots_wanted(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.requests.get_mut().snapshots)
    }

    /// Whether there are any requests.
    pub(super) fn has_requests(&self) -> bool {
        let requests = self.requests.borrow();
        requests.entries || !requests.snapshots.is_empty()
    }

    /// Offers a snapshot for member `to`.
    pub(super) fn offer(&mut self, to: u64, snapshot: Snapshot) {
        self.requests.get_mut().offered = Some((to, snapshot));
    }

    /// Withdraws the offer; returns whether `raft` had taken it.
    pub(super) fn withdraw(&mut self) -> bool {
        self.requests.get_mut().offered.take().is_none()
    }
}

pub(super) fn entry_bytes(entry: &Entry) -> u64 {
    entry.data.len() as u64 + ENTRY_OVERHEAD_BYTES
}

/// The minor version, if an entry sets the cluster version. That is its last field, so other
/// entries are rarely decoded.
fn minor_version_set(entry: &Entry) -> Option<u8> {
    let [.., 5, b'3', b'.', minor @ b'0'..=b'9', b'.', b'0'] = entry.data[..] else {
        return None;
    };
    let request = InternalRaftRequest::decode(entry.data.clone()).ok()?;
    matches!(request.command, Some(Command::ClusterVersionSet(_))).then_some(minor - b'0')
}

/// Takes as many entries as fit, counted like in `raft`: the first always fits.
fn take_bytes<'a>(entries: impl Iterator<Item = &'a Entry>, bytes_max: Option<u64>) -> Vec<Entry> {
    let bytes_max = bytes_max.unwrap_or(u64::MAX);
    let mut bytes = 0;
    let fits = |entry: &&Entry| {
        let is_first = bytes == 0;
        bytes += entry.encoded_len() as u64;
        is_first || bytes <= bytes_max
    };
    entries.take_while(fits).cloned().collect()
}

impl ::raft::Storage for Log {
    fn initial_state(&self) -> ::raft::Result<RaftState> {
        Ok(RaftState::new(
            self.initial.0.clone(),
            self.initial.1.clone(),
        ))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> ::raft::Result<Vec<Entry>> {
        if low <= self.start {
            return Err(Error::Store(StorageError::Compacted));
        }
        if high > self.last_index() + 1 {
            return Err(Error::Store(StorageError::Unavailable));
        }
        if low > self.floor {
            let (from, to) = (low - self.floor - 1, high - self.floor - 1);
            let entries = self.entries.range(from as usize..to as usize);
            return Ok(take_bytes(entries, max_size.into()));
        }
        let fetched = self.fetched.iter().skip_while(|entry| entry.index < low);
        let fetched = fetched.take_while(|entry| entry.index < high);
        let entries = take_bytes(fetched, max_size.into());
        if entries.first().is_some_and(|entry| entry.index == low) {
            return Ok(entries);
        }
        assert!(
            context.can_async(),
            "entry {low} is needed immediately but no longer in memory"
        );
        self.requests.borrow_mut().entries = true;
        Err(Error::Store(StorageError::LogTemporarilyUnavailable))
    }

    fn term(&self, index: u64) -> ::raft::Result<u64> {
        self.term_at(index)
            .ok_or(Error::Store(if index < self.start {
                StorageError::Compacted
            } else {
                StorageError::Unavailable
            }))
    }

    fn first_index(&self) -> ::raft::Result<u64> {
        Ok(Log::first_index(self))
    }

    fn last_index(&self) -> ::raft::Result<u64> {
        Ok(Log::last_index(self))
    }

    fn snapshot(&self, request_index: u64, to: u64) -> ::raft::Result<Snapshot> {
        let mut requests = self.requests.borrow_mut();
        match requests.offered.take() {
            Some((member, snapshot))
                if member == to && snapshot.get_metadata().index >= request_index =>
            {
                Ok(snapshot)
            }
            offered => {
                requests.offered = offered;
                if !requests.snapshots.contains(&to) {
                    requests.snapshots.push(to);
                }
                Err(Error::Store(StorageError::SnapshotTemporarilyUnavailable))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use ::raft::Storage as _;

    use super::*;

    fn entry(index: u64, term: u64, bytes: usize) -> Entry {
        Entry {
            index,
            term,
            data: vec![b'x'; bytes].into(),
            ..Entry::default()
        }
    }

    fn log() -> Log {
        Log::new(
            Default::default(),
            (4, 1),
            &[entry(5, 1, 10), entry(6, 2, 10)],
        )
    }

    fn entries(log: &Log, low: u64, high: u64, max: Option<u64>) -> ::raft::Result<Vec<u64>> {
        let entries = log.entries(low, high, max, GetEntriesContext::empty(true))?;
        Ok(entries.iter().map(|entry| entry.index).collect())
    }

    #[test]
    fn append_replaces_the_tail() {
        let mut log = log();
        log.append(&[entry(6, 3, 1), entry(7, 3, 1)]);
        assert_eq!((log.first_index(), log.last_index()), (5, 7));
        assert_eq!(
            [4, 5, 6, 7, 8].map(|index| log.term_at(index)),
            [Some(1), Some(1), Some(3), Some(3), None]
        );
        assert_eq!(log.bytes(), 10 + 1 + 1 + 3 * ENTRY_OVERHEAD_BYTES);
        assert_eq!(entries(&log, 5, 8, None), Ok(vec![5, 6, 7]));
    }

    #[test]
    #[should_panic(expected = "does not follow")]
    fn append_refuses_a_gap() {
        log().append(&[entry(8, 3, 1)]);
    }

    #[test]
    fn sizes_limit_reads_but_the_first_entry_always_fits() {
        let mut log = log();
        log.append(&[entry(7, 2, 10)]);
        let size = entry(5, 1, 10).encoded_len() as u64;
        assert_eq!(entries(&log, 5, 8, Some(0)), Ok(vec![5]));
        assert_eq!(entries(&log, 5, 8, Some(2 * size)), Ok(vec![5, 6]));
        assert_eq!(entries(&log, 5, 8, Some(2 * size - 1)), Ok(vec![5]));
    }

    #[test]
    fn compaction_keeps_the_last_term() {
        let mut log = log();
        log.compact(5);
        assert_eq!(
            (log.first_index(), log.term_at(5), log.term_at(4)),
            (6, Some(1), None)
        );
        let compacted = Error::Store(StorageError::Compacted);
        assert_eq!(log.term(4), Err(Error::Store(StorageError::Compacted)));
        assert_eq!(log.term(9), Err(Error::Store(StorageError::Unavailable)));
        assert_eq!(entries(&log, 5, 7, None), Err(compacted));
        log.compact(100);
        assert_eq!((log.first_index(), log.last_index()), (7, 6));
        assert_eq!((log.bytes(), log.term_at(6)), (0, Some(2)));
    }

    #[test]
    fn memory_keeps_the_newest_and_what_is_not_applied() {
        let mut log = log();
        log.append(&[entry(7, 2, 10), entry(8, 2, 10)]);
        log.trim(7, 2 * (ENTRY_OVERHEAD_BYTES + 10));
        assert_eq!(log.floor, 6);
        log.trim(7, 0);
        assert_eq!(log.floor, 7, "8 is not applied");
        assert_eq!((log.first_index(), log.term_at(5)), (5, Some(1)));
    }

    #[test]
    fn evicted_entries_are_fetched_one_term_at_a_time() {
        let mut log = log();
        log.append(&[entry(7, 2, 10), entry(8, 3, 10)]);
        log.trim(7, 0);
        let not_yet = Error::Store(StorageError::LogTemporarilyUnavailable);
        assert_eq!(entries(&log, 6, 9, None), Err(not_yet));
        assert!(log.take_entries_wanted() && !log.has_requests());
        let (first, last, term) = (6, 7, 2);
        assert_eq!(log.fetch(6), Some(Fetch { first, last, term }));
        assert_eq!([log.fetch(4), log.fetch(8)], [None, None]);
        log.set_fetched(vec![entry(6, 2, 10), entry(7, 2, 10)]);
        assert_eq!(entries(&log, 6, 9, None), Ok(vec![6, 7]));
        assert_eq!(entries(&log, 7, 9, None), Ok(vec![7]));
        assert_eq!(entries(&log, 8, 9, None), Ok(vec![8]));
    }

    #[test]
    fn bytes_are_found_in_the_log() {
        let mut log = log();
        let some = MILESTONE_BYTES as usize;
        log.append(&[entry(7, 2, some), entry(8, 2, some), entry(9, 2, some)]);
        assert_eq!(log.newest(0), 9);
        assert_eq!(log.newest(some as u64 + 200), 8);
        assert_eq!(log.newest(u64::MAX), 4);
        log.append(&[entry(8, 3, 1)]);
        assert_eq!((log.newest(0), log.newest(200)), (8, 7));
        log.compact(8);
        assert_eq!(log.newest(u64::MAX), 8);
    }

    #[test]
    fn a_snapshot_is_requested_once_and_returned_once() {
        let mut log = log();
        assert!(log.snapshot(0, 3).is_err());
        assert!(log.snapshot(0, 3).is_err());
        assert!(log.has_requests());
        assert_eq!(log.take_snapshots_wanted(), [3]);
        let mut snapshot = Snapshot::default();
        snapshot.mut_metadata().index = 5;
        log.offer(3, snapshot);
        assert!(log.snapshot(0, 2).is_err(), "offered to another");
        assert_eq!(log.snapshot(0, 3).expect("offered").get_metadata().index, 5);
        assert!(log.withdraw(), "taken");
        log.offer(3, Snapshot::default());
        assert!(!log.withdraw(), "not taken");
    }
}
