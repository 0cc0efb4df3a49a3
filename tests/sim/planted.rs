//! Which checker must find each planted fault.

use etcd_base::fault::Fault;

pub(crate) fn faults() -> impl Iterator<Item = Fault> {
    Fault::ALL
        .into_iter()
        .chain(Fault::OF_PIPELINE)
        .chain(Fault::OF_RETRIES)
        .chain(Fault::OF_REPLICAS)
        .chain(Fault::OF_REACTIONS)
        .chain(Fault::OF_WITNESS)
}

/// The checker's part of the violation, and the seed at which the search starts. A change to the
/// order of random draws only makes the search longer; `--planted` prints the new seeds.
pub(crate) fn expectation(fault: Fault) -> (&'static str, u64) {
    match fault {
        Fault::SkipFsync => ("durable:", 96),
        Fault::ForgetVote => ("durable:", 1),
        Fault::SendBeforeSync => ("durable:", 1),
        Fault::SkipReadQuorum => ("linearizable:", 1),
        Fault::TwoAreQuorum => ("linearizable:", 51),
        Fault::ProposeAgain => ("linearizable:", 79),
        Fault::FailEarly => ("failed writes:", 19),
        Fault::RepeatAbandoned => ("failed writes:", 1),
        Fault::RepeatOutOfContact => ("was out of contact", 1),
        Fault::ShortLeaseExtension => ("leases:", 55),
        Fault::KeepLeaseCheckpoint => ("leases:", 164),
        Fault::ReadTooEarly => ("linearizable:", 1),
        Fault::StaleReplicaRead => ("linearizable:", 6),
        Fault::ApplyTwice => ("invariant violated: entry", 1),
        Fault::KeepConflicts => ("committed:", 5),
        Fault::StaleCheckpoint => ("linearizable:", 3),
        Fault::StaleMembers => ("stored configuration differs", 5),
        Fault::LoseSnapshotReport => ("no recovery:", 42),
        Fault::LocalLeaseClock => ("leases:", 22),
        Fault::SkipRevision => ("watch:", 1),
        Fault::DropCompacted => ("watch:", 6),
        Fault::ZerosForCorruption => ("records:", 9),
        Fault::IgnoreSyncMarker => ("durable:", 27),
        Fault::KeepIdAfterLogCorruption => ("durable:", 3),
        Fault::RebuildDropsLog => ("durable:", 5),
        Fault::ConfigureAfterSnapshot => ("configuration:", 20),
        Fault::OvertakeUnsent => ("invariant violated: entry", 4),
        Fault::OutdatedCheckpointRecord => ("in between are missing", 14),
        Fault::StaleRole => ("role:", 9),
        Fault::StaleLeaseZones => ("lease permissions:", 114),
        Fault::SnapshotEndsTokens => ("tokens:", 61),
        Fault::StopOnOneObjection => ("liveness: a stranger stops", 57),
        Fault::SilenceMeansFull => ("liveness:", 29),
        Fault::AcknowledgeBeforeSwap => ("durable:", 2),
        Fault::AcknowledgeUnsynced => ("durable:", 7),
        Fault::AcknowledgeDuringRelease => ("durable:", 9),
        Fault::VoteClearsHolder => ("leader completeness:", 1),
        other => panic!("{other:?} belongs to another simulation"),
    }
}
