//! `snapshot archive`: runs the archiver until it is stopped.

use std::path::PathBuf;

use crate::archive_keys::{IDENTITY_VARIABLE, RECIPIENTS_VARIABLE, given, given_list, variable};
use crate::backup::{
    self, ArchiverOptions, ArchiverSignals, METRICS_VARIABLE, UNENCRYPTED_VARIABLE, WAL_VARIABLE,
};
use crate::global::GlobalFlags;
use etcd_archive::Retention;
use etcd_cli::exit::Failure;
use etcd_cli::{Command, Flag, Invocation};

const EXAMPLES: &str =
    "  # Archive the local member's cluster in a directory, or in an object store
  etcdctl snapshot archive /srv/backup
  etcdctl snapshot archive s3://bucket/etcd --identity=archive.key --recipients=age1...

  # List the recovery points, and restore one
  etcdutl backup list --from=/srv/backup
  etcdutl snapshot restore --from=/srv/backup --at='10 minutes ago' --data-dir=restored.etcd";

pub(super) static COMMAND: Command = Command {
    name: "archive",
    usage: "<directory or URL>",
    short: "Runs continuous archiving for point-in-time recovery (PITR)",
    examples: EXAMPLES,
    flags: &[
        Flag::duration(
            "window",
            "keep every change for this long, such as 30d (default: 4d in a new archive)",
        ),
        Flag::uint(
            "keep-hourly",
            "number of hourly snapshots to retain, with every change between them",
        )
        .or("24"),
        Flag::uint("keep-daily", "number of daily snapshots to retain").or("7"),
        Flag::uint("keep-weekly", "number of weekly snapshots to retain").or("5"),
        Flag::bool(
            "once",
            "save one snapshot that is exempt from retention, delete nothing, and exit",
        )
        .excluding(&["window", "keep-hourly", "keep-daily", "keep-weekly"]),
        Flag::bool(
            "compress",
            "compress snapshots with zstd; upstream etcd cannot read them",
        ),
        Flag::text(
            "identity",
            "age identity file whose last key encrypts the archive (default: $ETCD_BACKUP_IDENTITY_FILE)",
        ),
        Flag::list(
            "recipients",
            "public recovery keys, separated by commas (default: $ETCD_BACKUP_RECIPIENTS)",
        ),
        Flag::bool(
            "allow-unencrypted",
            "start an archive in an object store without encryption (default: $ETCD_BACKUP_ALLOW_UNENCRYPTED)",
        )
        .excluding(&["identity", "recipients"]),
        Flag::text(
            "identity-source",
            "file that the identity file is a copy of: exit with status 75 once their modification times differ",
        ),
        Flag::text(
            "wal-dir",
            "if the member is upstream etcd on this host, read its WAL in this directory (default: $ETCD_BACKUP_WAL_DIR)",
        ),
        Flag::text(
            "metrics",
            "serve /metrics at this port or ADDRESS:PORT (default: $ETCD_BACKUP_METRICS)",
        )
        .excluding(&["once"]),
    ],
    beyond: true,
    run: Some(|invocation| Box::pin(run(invocation))),
    ..Command::NEW
};

async fn run(mut invocation: Invocation) -> Result<(), Failure> {
    let usage =
        "snapshot archive expects one argument: a directory, or a URL such as s3://bucket/etcd";
    invocation.takes(1..=1, usage)?;
    let signals = ArchiverSignals::listen()?;
    let setting = |flag, name| Ok::<_, Failure>(given(&invocation, flag)?.or(variable(name, &[])));
    let identity = setting("identity", IDENTITY_VARIABLE)?;
    let identity_source = given(&invocation, "identity-source")?;
    if identity.is_none() && identity_source.is_some() {
        return Err(Failure::args("--identity-source requires --identity"));
    }
    let recipients = given_list(&invocation, "recipients")?.join(",");
    let recipients = Some(recipients).filter(|it| !it.is_empty());
    let count = |flag| {
        let count = usize::try_from(invocation.flags.uint(flag)).unwrap_or(usize::MAX);
        invocation.flags.is_given(flag).then_some(count)
    };
    let [hours, days, weeks] = ["keep-hourly", "keep-daily", "keep-weekly"].map(count);
    let window = Retention::hours_of(invocation.flags.duration("window"));
    let window = invocation.flags.is_given("window").then_some(window);
    let is_continuous = !invocation.flags.bool("once");
    let allows_unencrypted = if invocation.flags.is_given("allow-unencrypted") {
        invocation.flags.bool("allow-unencrypted")
    } else {
        backup::switch(UNENCRYPTED_VARIABLE).map_err(Failure::args)?
    };
    let options = ArchiverOptions {
        location: invocation.text(0),
        store_variables: Default::default(),
        // What systemd gives a service to keep its files in.
        state: std::env::var_os("STATE_DIRECTORY").map(PathBuf::from),
        scratch: None,
        retention: is_continuous.then_some([hours, days, weeks, window]),
        compresses: invocation.flags.bool("compress"),
        allows_unencrypted,
        identity,
        identity_source,
        recipients: recipients.or_else(|| variable(RECIPIENTS_VARIABLE, &[])),
        wal_dir: setting("wal-dir", WAL_VARIABLE)?,
        reader: None,
        metrics: setting("metrics", METRICS_VARIABLE)?.filter(|_| is_continuous),
        members: invocation.spec().await?.0,
    };
    Ok(backup::archive(options, signals).await?)
}
