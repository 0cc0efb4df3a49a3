//! The spans of a sampled proposal: `queue` until the raft thread takes it, `raft` until it is
//! committed and its turn to be applied comes, this member's `fsync` within that, and `apply`.
//!
//! The threads only record timestamps. The caller's task creates the spans when it has its result
//! or is cancelled.

use std::ops::Range;
use std::sync::Arc;
use std::time::SystemTime;

use parking_lot::Mutex;

use crate::node::threads::wal::syncs::RecentSyncs;
use etcd_platform::traces::Parent;

/// How far a proposal has come.
#[derive(Clone, Default)]
pub(crate) struct Stages(Arc<Mutex<StageTimes>>);

#[derive(Clone, Default)]
struct StageTimes {
    taken: Option<SystemTime>,
    /// `None` also if the other members have committed the entry before this one had it on disk.
    fsync: Option<Range<SystemTime>>,
    applying: Option<SystemTime>,
    applied: Option<SystemTime>,
}

impl Stages {
    pub(crate) fn taken(&self) {
        self.0.lock().taken = Some(SystemTime::now());
    }

    pub(crate) fn applying(&self, index: u64, syncs: &RecentSyncs) {
        let mut times = self.0.lock();
        let now = SystemTime::now();
        let fsync = syncs.of(index);
        times.fsync = fsync.map(|it| now - it.start.elapsed()..now - it.end.elapsed());
        times.applying = Some(now);
    }

    pub(crate) fn applied(&self) {
        self.0.lock().applied = Some(SystemTime::now());
    }
}

/// Makes the spans when it is dropped.
pub(crate) struct ProposalTrace {
    parent: Parent,
    sent: SystemTime,
    pub(crate) stages: Stages,
}

impl ProposalTrace {
    /// `None` unless a sampled call proposes.
    pub(crate) fn begin() -> Option<Box<Self>> {
        Some(Box::new(Self {
            parent: Parent::current()?,
            sent: SystemTime::now(),
            stages: Stages::default(),
        }))
    }
}

impl Drop for ProposalTrace {
    fn drop(&mut self) {
        let (times, now) = (self.stages.0.lock().clone(), SystemTime::now());
        let parent = &self.parent;
        parent.child("queue", self.sent, times.taken.unwrap_or(now));
        let Some(taken) = times.taken else { return };
        let raft = parent.child("raft", taken, times.applying.unwrap_or(now));
        if let (Some(raft), Some(fsync)) = (raft, times.fsync) {
            raft.child("fsync", fsync.start, fsync.end);
        }
        if let Some(applying) = times.applying {
            parent.child("apply", applying, times.applied.unwrap_or(now));
        }
    }
}
