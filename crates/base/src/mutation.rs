//! Mutations are deliberate bugs for the simulation to find: a check that has never failed may not
//! work.
//!
//! Each is an `if` in the code it breaks, so the tested code is the production code. In release
//! builds [`is_mutated`] is always `false` and the compiler removes the branch.

/// A deliberate bug. The simulation must find each within a few seeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutation {
    /// The log reports writes as durable without syncing them.
    SkipFsync,
    /// The vote is not written.
    ForgetVote,
    /// A follower acknowledges entries, and votes, before they are on its disk.
    SendBeforeSync,
    /// A leader serves reads from its commit index without confirming its leadership.
    SkipReadQuorum,
    /// A leader takes any member's request for a read index for the confirmation of a quorum.
    TwoAreQuorum,
    /// A proposal that is not bound to a term is proposed again after a leader change.
    ProposeAgain,
    /// A proposal that is not bound to a term fails at a leader change, although it may still be
    /// applied.
    FailEarly,
    /// A write is proposed again although its client has given up.
    RepeatAbandoned,
    /// A new leader does not allow for unconfirmed renewals by its predecessor.
    ShortLeaseExtension,
    /// A renewal leaves the lease's checkpoint in place.
    KeepLeaseCheckpoint,
    /// A read is served before its index is applied.
    ReadTooEarly,
    /// A read replica serves linearizable reads without a ReadIndex round.
    StaleReplicaRead,
    /// After a restart the last applied entry is applied again.
    ApplyTwice,
    /// Conflicting entries in the log are not replaced.
    KeepConflicts,
    /// The last change before a checkpoint is missing from it.
    StaleCheckpoint,
    /// A checkpoint during shutdown keeps the configuration that raft last had.
    StaleMembers,
    /// Raft adopts the membership of an entry that precedes its latest snapshot.
    ConfigureAfterSnapshot,
    /// Committed entries overtake those that wait for room in the apply queue.
    OvertakeUnsent,
    /// The record of an older checkpoint follows that of a snapshot in the WAL, and hides it.
    OutdatedCheckpointRecord,
    /// A snapshot does not update the learner role.
    StaleRole,
    /// The permissions of leases miss the first entry after a snapshot.
    StaleLeaseZones,
    /// A snapshot invalidates all tokens.
    SnapshotEndsTokens,
    /// A leader never learns whether a snapshot arrived.
    LoseSnapshotReport,
    /// A new leader expires leases by the deadlines it noted as a follower.
    LocalLeaseClock,
    /// A watcher that has caught up misses the next revision.
    SkipRevision,
    /// A watcher that needs compacted history is moved past it without notification.
    DropCompacted,
    /// A snapshot has zeros in place of a corrupt value.
    ZerosForCorruption,
    /// A hole in the log counts as a torn write although a sync marker follows it.
    IgnoreSyncMarker,
    /// A member truncates a corrupt log and keeps its ID.
    KeepIdAfterLogCorruption,
    /// A database rebuild discards the log.
    RebuildDropsLog,
    /// A leader acknowledges for the witness as soon as it has asked to engage it.
    AcknowledgeBeforeSwap,
    /// A leader acknowledges entries for the witness that are not on its own disk.
    AcknowledgeUnsynced,
    /// A leader acknowledges for the witness until its release has been confirmed.
    AcknowledgeDuringRelease,
    /// A vote of the witness clears the holder.
    VoteClearsHolder,
    /// An engagement is marked with the term of the leader's last durable entry instead of its own.
    EngageInEarlierTerm,
    /// A leader engages the witness although its log has its own removal.
    EngageBeforeRemoval,
    /// A leader takes an engagement with an unknown outcome for a failed one.
    ForgetUnknownSwap,
    /// A leader keeps acknowledging for the witness after it has read that it is revoked.
    IgnoreRevocation,
    /// An outdated copy of a member counts in elections and commits although its fencing token is
    /// lost.
    CountFencedCopy,
    /// An archiver continues a timeline because cluster and restore have the same IDs.
    AssumeContinuity,
    /// Retention lets the snapshots of one timeline stand for those of another.
    RetainAcrossTimelines,
    /// An archiver prunes by its own retention instead of the archive's.
    PruneByOwnSettings,
    /// An archiver takes a retention record that has expired for a shorter retention.
    ForgetExpiredRecords,
    /// Backups take the last free space of a member.
    FillMembersDisk,
    /// An archiver starts a timeline although another one is about to catch up with its member's
    /// log.
    ForkGrowingTimeline,
    /// A restore takes a log file that cannot be fetched for the end of the log.
    UnavailableEndsLog,
    /// A restore takes a file for which it has no key for a corrupt one.
    MissingKeyIsCorruption,
    /// The memory budget reclaims nothing from a stalled client.
    KeepStalledMemory,
    /// A user's share of the memory budget applies to each purpose separately.
    SharePerPurpose,
    /// A write is proposed again by a member that was partitioned or paused.
    RepeatOutOfContact,
    /// A member stops when one other member has different data.
    StopOnOneObjection,
    /// A member with a full disk counts the members that it cannot reach as full.
    SilenceMeansFull,
}

impl Mutation {
    /// The mutations of a member; the others are for the witness, the archive simulation and the
    /// memory budget model.
    pub const ALL: [Self; 23] = [
        Self::SkipFsync,
        Self::ForgetVote,
        Self::SendBeforeSync,
        Self::SkipReadQuorum,
        Self::TwoAreQuorum,
        Self::ProposeAgain,
        Self::FailEarly,
        Self::RepeatAbandoned,
        Self::ShortLeaseExtension,
        Self::KeepLeaseCheckpoint,
        Self::ReadTooEarly,
        Self::ApplyTwice,
        Self::KeepConflicts,
        Self::StaleCheckpoint,
        Self::StaleMembers,
        Self::LoseSnapshotReport,
        Self::LocalLeaseClock,
        Self::SkipRevision,
        Self::DropCompacted,
        Self::ZerosForCorruption,
        Self::IgnoreSyncMarker,
        Self::KeepIdAfterLogCorruption,
        Self::RebuildDropsLog,
    ];

    /// Those of the stages and queues of a member.
    pub const OF_PIPELINE: [Self; 6] = [
        Self::ConfigureAfterSnapshot,
        Self::OvertakeUnsent,
        Self::OutdatedCheckpointRecord,
        Self::StaleRole,
        Self::StaleLeaseZones,
        Self::SnapshotEndsTokens,
    ];

    /// Those of members that cannot know whether their callers still wait.
    pub const OF_RETRIES: [Self; 1] = [Self::RepeatOutOfContact];

    /// Those of read replicas.
    pub const OF_REPLICAS: [Self; 1] = [Self::StaleReplicaRead];

    /// Those that keep a healthy quorum from serving.
    pub const OF_REACTIONS: [Self; 2] = [Self::StopOnOneObjection, Self::SilenceMeansFull];

    /// Those that the simulation of a witness must find, besides its model check.
    pub const OF_WITNESS: [Self; 4] = [
        Self::AcknowledgeBeforeSwap,
        Self::AcknowledgeUnsynced,
        Self::AcknowledgeDuringRelease,
        Self::VoteClearsHolder,
    ];
}

#[cfg(debug_assertions)]
thread_local! {
    static ACTIVE: std::cell::Cell<Option<Mutation>> = const { std::cell::Cell::new(None) };
}

/// Activates a bug, or none, in everything that runs on this thread.
#[cfg(debug_assertions)]
pub fn set_mutation(mutation: Option<Mutation>) {
    ACTIVE.set(mutation);
}

/// Whether this bug is active.
#[cfg(debug_assertions)]
pub fn is_mutated(mutation: Mutation) -> bool {
    ACTIVE.get() == Some(mutation)
}

/// Does nothing in a release build.
#[cfg(not(debug_assertions))]
pub const fn set_mutation(_: Option<Mutation>) {}

#[cfg(not(debug_assertions))]
pub const fn is_mutated(_: Mutation) -> bool {
    false
}
