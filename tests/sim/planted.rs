//! Which checker must find each planted fault.

use etcd_base::fault::Fault;

pub(crate) fn faults() -> impl Iterator<Item = Fault> {
    Fault::ALL
        .into_iter()
        .chain(Fault::OF_PIPELINE)
        .chain(Fault::OF_WITNESS)
}

/// The checker's part of the violation, and the seed at which the search starts. A change to the order of random draws only
/// makes the search longer; `--planted` prints the new seeds.
pub(crate) fn expectation(fault: Fault) -> (&'static str, u64) {
    match fault {
        Fault::SkipFsync => ("durable:", 1),
        Fault::ForgetVote => ("durable:", 1),
        Fault::SendBeforeSync => ("durable:", 1),
        Fault::SkipReadQuorum => ("linearizable:", 1),
        Fault::TwoAreQuorum => ("linearizable:", 1),
        Fault::ProposeAgain => ("linearizable:", 1),
        Fault::FailEarly => ("failed writes:", 1),
        Fault::RepeatAbandoned => ("failed writes:", 1),
        Fault::ShortLeaseExtension => ("leases:", 1),
        Fault::KeepLeaseCheckpoint => ("leases:", 1),
        Fault::ReadTooEarly => ("linearizable:", 1),
        Fault::ApplyTwice => ("invariant violated: entry", 1),
        Fault::KeepConflicts => ("committed:", 1),
        Fault::StaleCheckpoint => ("linearizable:", 1),
        Fault::StaleMembers => ("stored configuration differs", 1),
        Fault::LoseSnapshotReport => ("no recovery:", 1),
        Fault::LocalLeaseClock => ("leases:", 1),
        Fault::SkipRevision => ("watch:", 1),
        Fault::DropCompacted => ("watch:", 1),
        Fault::ZerosForCorruption => ("records:", 1),
        Fault::IgnoreSyncMarker => ("durable:", 1),
        Fault::KeepIdAfterLogCorruption => ("durable:", 1),
        Fault::RebuildDropsLog => ("durable:", 1),
        Fault::ConfigureAfterSnapshot => ("configuration:", 1),
        Fault::OvertakeBacklog => ("invariant violated: entry", 1),
        Fault::OutdatedCheckpointRecord => ("in between are missing", 1),
        Fault::StaleRole => ("role:", 1),
        Fault::StaleLeaseZones => ("lease permissions:", 1),
        Fault::SnapshotEndsTokens => ("tokens:", 1),
        Fault::AcknowledgeBeforeSwap => ("durable:", 1),
        Fault::AcknowledgeUnsynced => ("durable:", 1),
        Fault::AcknowledgeDuringRelease => ("durable:", 1),
        Fault::VoteClearsHolder => ("leader completeness:", 1),
        other => panic!("{other:?} belongs to another simulation"),
    }
}
