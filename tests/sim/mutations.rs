//! Which checker must find each mutation.

use etcd_base::mutation::Mutation;

pub(crate) fn mutations() -> impl Iterator<Item = Mutation> {
    Mutation::ALL
        .into_iter()
        .chain(Mutation::OF_PIPELINE)
        .chain(Mutation::OF_RETRIES)
        .chain(Mutation::OF_REPLICAS)
        .chain(Mutation::OF_REACTIONS)
        .chain(Mutation::OF_WITNESS)
}

/// The checker's part of the violation, and the seed at which the search starts. A change to the
/// order of random draws only makes the search longer; `--mutation` prints the new seeds.
pub(crate) fn expectation(mutation: Mutation) -> (&'static str, u64) {
    match mutation {
        Mutation::SkipFsync => ("durable:", 96),
        Mutation::ForgetVote => ("durable:", 1),
        Mutation::SendBeforeSync => ("durable:", 1),
        Mutation::SkipReadQuorum => ("linearizable:", 1),
        Mutation::TwoAreQuorum => ("linearizable:", 51),
        Mutation::ProposeAgain => ("linearizable:", 79),
        Mutation::FailEarly => ("failed writes:", 19),
        Mutation::RepeatAbandoned => ("failed writes:", 1),
        Mutation::RepeatOutOfContact => ("was out of contact", 1),
        Mutation::ShortLeaseExtension => ("leases:", 55),
        Mutation::KeepLeaseCheckpoint => ("leases:", 164),
        Mutation::ReadTooEarly => ("linearizable:", 1),
        Mutation::StaleReplicaRead => ("linearizable:", 6),
        Mutation::ApplyTwice => ("invariant violated: entry", 1),
        Mutation::KeepConflicts => ("committed:", 5),
        Mutation::StaleCheckpoint => ("linearizable:", 3),
        Mutation::StaleMembers => ("stored configuration differs", 5),
        Mutation::LoseSnapshotReport => ("no recovery:", 42),
        Mutation::LocalLeaseClock => ("leases:", 22),
        Mutation::SkipRevision => ("watch:", 1),
        Mutation::DropCompacted => ("watch:", 6),
        Mutation::ZerosForCorruption => ("records:", 9),
        Mutation::IgnoreSyncMarker => ("durable:", 27),
        Mutation::KeepIdAfterLogCorruption => ("durable:", 3),
        Mutation::RebuildDropsLog => ("durable:", 5),
        Mutation::ConfigureAfterSnapshot => ("configuration:", 20),
        Mutation::OvertakeUnsent => ("invariant violated: entry", 4),
        Mutation::OutdatedCheckpointRecord => ("in between are missing", 14),
        Mutation::StaleRole => ("role:", 9),
        Mutation::StaleLeaseZones => ("lease permissions:", 114),
        Mutation::SnapshotEndsTokens => ("tokens:", 61),
        Mutation::StopOnOneObjection => ("liveness: a stranger stops", 57),
        Mutation::SilenceMeansFull => ("liveness:", 29),
        Mutation::AcknowledgeBeforeSwap => ("durable:", 2),
        Mutation::AcknowledgeUnsynced => ("durable:", 7),
        Mutation::AcknowledgeDuringRelease => ("durable:", 9),
        Mutation::VoteClearsHolder => ("leader completeness:", 1),
        other => panic!("{other:?} belongs to another simulation"),
    }
}
