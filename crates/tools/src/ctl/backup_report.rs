//! `snapshot report`: reports to the cluster that a snapshot was saved, or that backups were
//! decommissioned.

use tonic::Code;

use crate::backup::public_location;
use crate::global::GlobalFlags;
use crate::print;
use etcd_base::pb::archivepb::{BackupDetails, ReportRequest};
use etcd_cli::exit::Failure;
use etcd_cli::{Command, Flag, Invocation};
use etcd_client::Error;

pub(super) static COMMAND: Command = Command {
    name: "report",
    short: "Reports a saved snapshot to the cluster, or unregisters a backup",
    long: "Reports a saved snapshot to the cluster, or unregisters a backup.

Members export the age of the last reported snapshot, and `etcdctl doctor` fails once it is older
than two hours. Report periodic snapshots only, after they have been verified. `snapshot archive`
reports automatically.

Members track a backup until it is unregistered with --forget. A backup that is still running is
registered again by its next report. Requires the root role.",
    examples: "  # After each hourly snapshot
  etcdctl snapshot report --snapshot-age=0s

  # The host old-1 no longer takes backups
  etcdctl snapshot report --forget --archiver=old-1",
    flags: &[
        Flag::duration("snapshot-age", "age of the snapshot"),
        Flag::bool(
            "forget",
            "unregister the backups of --archiver, or all backups if --archiver is not set",
        ),
        Flag::text(
            "archiver",
            "name of the backup (default when reporting: the host name)",
        ),
        Flag::bool(
            "recovery-key-unverified",
            "the snapshot is encrypted, and no recovery key has been verified: etcdctl doctor warns",
        )
        .excluding(&["forget"]),
Flag::text("location", "where the snapshot is stored, for etcd cluster status").excluding(&["forget"]),
Flag::bool("encrypted", "the snapshot at --location is encrypted").needing(&["location"]),
    ],
    beyond: true,
    run: Some(|invocation| Box::pin(run(invocation))),
    ..Command::NEW
};

fn request(invocation: &Invocation) -> Result<ReportRequest, Failure> {
    let flags = &invocation.flags;
    let forget = flags.bool("forget");
    if forget == flags.is_given("snapshot-age") {
        return Err(Failure::args("pass either --snapshot-age or --forget"));
    }
    if flags.int("snapshot-age") < 0 {
        return Err(Failure::args("--snapshot-age must not be negative"));
    }
    let mut archiver = flags.text("archiver");
    // An unset shell variable must not forget everything.
    if archiver.is_empty() && flags.is_given("archiver") {
        return Err(Failure::args("--archiver must not be empty"));
    }
    if archiver.is_empty() && forget && flags.is_given("location") {
        return Err(Failure::args(
            "--forget cannot select a backup by --location: name it with --archiver, or omit --location to forget all",
        ));
    }
    if archiver.is_empty() && !forget {
        let name = nix::unistd::gethostname().map_err(|error| {
            Failure::error(format!(
                "cannot get the host name ({error}): pass --archiver"
            ))
        })?;
        archiver = name.to_string_lossy().into_owned();
    }
    let age = (!forget).then(|| flags.duration("snapshot-age").as_millis() as u64);
    Ok(ReportRequest {
        archiver,
        snapshot_age_milliseconds: age,
        details: flags.is_given("location").then(|| BackupDetails {
            location: public_location(&flags.text("location")),
            is_encrypted: flags.bool("encrypted") || flags.bool("recovery-key-unverified"),
            // Only verified snapshots are reported.
            verification_age_milliseconds: age,
            ..BackupDetails::default()
        }),
        is_snapshot_only: !forget,
        forget,
        is_recovery_key_unverified: flags.bool("recovery-key-unverified"),
        ..ReportRequest::default()
    })
}

async fn run(mut invocation: Invocation) -> Result<(), Failure> {
    invocation.takes(0..=0, "snapshot report expects no arguments")?;
    let request = request(&invocation)?;
    let done = match (request.forget, &request.archiver) {
        (true, name) if name.is_empty() => "All backups forgotten".to_owned(),
        (true, name) => format!("Backups of {name} forgotten"),
        (false, name) => format!("Snapshot of {name} reported"),
    };
    let deadline = invocation.deadline();
    let (client, _) = invocation.connect().await?;
    match client.report_backup(request, deadline).await {
        Ok(_) => print::say(done),
        Err(Error::Rpc {
            code: Code::Unimplemented,
            ..
        }) => Err(Failure::error(
            "this server does not accept backup reports: it is upstream etcd or a gRPC proxy. \
             Pass the endpoint of a member that runs this server",
        )),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::super::PROGRAM;

    #[test]
    fn an_ambiguous_report_is_not_sent() {
        for (flags, expected) in [
            ("--archiver=a", "either --snapshot-age or --forget"),
            (
                "--forget --snapshot-age=0s",
                "either --snapshot-age or --forget",
            ),
            ("--snapshot-age=-1h", "must not be negative"),
            ("--forget --archiver=", "must not be empty"),
            ("--forget --location=/old", "name it with --archiver"),
        ] {
            let line = format!("etcdctl snapshot report {flags}");
            let words = line.split(' ').map(|word| word.as_bytes().to_vec());
            let message = PROGRAM.run(words.collect()).unwrap_err().message.unwrap();
            assert!(message.contains(expected), "{message}");
        }
    }
}
