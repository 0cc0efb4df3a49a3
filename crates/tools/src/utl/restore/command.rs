//! `etcdutl snapshot restore`: its flags and output.

use super::create::restore;
use super::exchange::MemberPaths;
use super::options::{DataFormat, RestoreOptions, RestorePoint};
use super::other_members;
use crate::archive_keys::{ALLOW_UNENCRYPTED, IDENTITY, ReaderKeys};
use crate::backup_location::BackupLocation;
use crate::recovery_flags;
use crate::utl::bump::{self, Bump};
use crate::utl::stopped_member::{OMIT_DAMAGED, committed_revision};
use etcd_archive::Target;
use etcd_base::go::quote;
use etcd_cli::exit::Failure;
use etcd_cli::{Command, Flag, Invocation};

pub(crate) const FROM: Flag = Flag {
    help: "archive location: a directory, s3://bucket/directory, gs://… or az://… (default with \
           a recovery target: ETCD_BACKUP_TO, also in /etc/etcd/backup.conf)",
    ..recovery_flags::FROM
};
const TARGETS: &[&str] = &["at", "revision", "index"];

pub(crate) static COMMAND: Command = Command {
    name: "restore",
    usage: "<filename> --data-dir {output dir} [options]",
    short: "Creates the data directory of a new member from a snapshot",
    flags: &[
        Flag::text("data-dir", "directory to create (default <name>.etcd)"),
        Flag::text(
            "wal-dir",
            "WAL directory, new or empty (default: inside the data directory)",
        ),
        Flag::text(
            "initial-cluster",
            "members of the new cluster, as name=url,...",
        )
        .or("default=http://localhost:2380"),
        Flag::text(
            "initial-cluster-token",
            "token that makes the IDs of the new cluster unique",
        )
        .or("etcd-cluster"),
        Flag::text("initial-advertise-peer-urls", "peer URLs of this member")
            .or("http://localhost:2380"),
        Flag::text("name", "name of this member").or("default"),
        Flag::bool(
            "skip-hash-check",
            "accept a snapshot with a missing or wrong checksum, such as a copied database",
        )
        .excluding(TARGETS),
        Flag::uint(
            "initial-memory-map-size",
            "accepted for compatibility; has no effect",
        )
        .or("10737418240"),
        bump::FLAG,
        bump::MARK_COMPACTED,
        Flag::text(
            "format",
            "format of the data directory: native for this server, or go, which upstream etcd opens too \
             (default: go for the archive or on the host of an archived upstream member, otherwise native)",
        )
        .offering(&["native", "go"])
        .beyond(),
        Flag::bool(
            "disable-auth",
            "disable authentication: anyone can then read and write the data",
        )
        .beyond(),
        OMIT_DAMAGED,
        FROM.excluding(&["skip-hash-check"]),
        recovery_flags::AT,
        recovery_flags::REVISION,
        recovery_flags::INDEX,
        recovery_flags::TIMELINE.needing(&["from", "at", "revision", "index"]),
        recovery_flags::ACCEPT_EARLIER,
        IDENTITY,
        ALLOW_UNENCRYPTED,
    ],
    run: Some(|invocation| Box::pin(async move { run(&invocation).await })),
    ..Command::NEW
};

async fn run(invocation: &Invocation) -> Result<(), Failure> {
    let given_bump = Bump::of(invocation)?;
    let archive = archive(invocation)?;
    let is_archived = archive.is_some();
    // Clients may have seen later revisions even than an archive's last. Scripts that restore a
    // file rely on etcd's behavior, and members that restore it separately must agree.
    let bump = given_bump.unwrap_or(if is_archived {
        Bump::Default
    } else {
        Bump::NoneIfLatest
    });
    let flags = &invocation.flags;
    let own = MemberPaths::of_host();
    let format = match flags.text("format").as_str() {
        _ if !flags.is_given("format") => own.as_ref().map(|_| DataFormat::Upstream),
        "native" => Some(DataFormat::Native),
        "go" => Some(DataFormat::Upstream),
        other => {
            let other = quote(other);
            let message =
                format!("invalid argument {other} for \"--format\" flag: use native or go");
            return Err(invocation.misused(&message));
        }
    };
    let (point, variables) = match archive {
        Some(BackupLocation {
            location,
            variables,
        }) => {
            let wanted = recovery_flags::wanted(invocation)?;
            (RestorePoint::Archive { location, wanted }, variables)
        }
        None => (file(invocation)?, Vec::new()),
    };
    // The manual restores to a directory inside the data directory that is to be replaced.
    let is_latest =
        matches!(&point, RestorePoint::Archive { wanted, .. } if wanted.target == Target::Latest);
    let data_dir = std::path::absolute(flags.text("data-dir")).ok();
    let replaced = (data_dir.filter(|_| is_latest)).map(|it| it.with_file_name("member"));
    let members = replaced.and_then(|it| committed_revision(&it, &it.join("wal")));
    let restored = restore(RestoreOptions {
        point,
        keys: ReaderKeys::with_defaults(invocation, &variables)?,
        variables,
        members: Vec::from_iter(members),
        name: flags.text("name"),
        peer_urls: flags.text("initial-advertise-peer-urls"),
        initial_cluster: flags.text("initial-cluster"),
        initial_cluster_token: flags.text("initial-cluster-token"),
        data_dir: flags.text("data-dir"),
        wal_dir: flags.text("wal-dir"),
        bump,
        format,
        skip_hash_check: flags.bool("skip-hash-check"),
        omit_damaged: flags.bool(OMIT_DAMAGED.name),
        disable_auth: flags.bool("disable-auth"),
        initial_memory_map_size: flags.uint("initial-memory-map-size"),
    });
    let restored = restored.await?;
    // The same flags give the same result everywhere otherwise, and etcd prints nothing.
    if is_archived || bump == Bump::Auto {
        other_members::print(invocation, &restored)?;
    }
    let restored = MemberPaths {
        member: Some(restored.member_dir),
        wal: restored.wal_dir,
    };
    // Scripts take the commands on standard output for those of the other hosts.
    if let Some(steps) = own.and_then(|it| it.steps(&restored)) {
        etcd_cli::eprint(steps);
    }
    Ok(())
}

/// This host's archive is the default only with a recovery target, so that a forgotten file name
/// remains an error.
fn archive(invocation: &Invocation) -> Result<Option<BackupLocation>, Failure> {
    let flags = &invocation.flags;
    if flags.is_given("from") {
        invocation.takes(0..=0, "--from cannot be combined with a snapshot file")?;
    } else if !invocation.args.is_empty() || !TARGETS.iter().any(|name| flags.is_given(name)) {
        invocation.takes(1..=1, "snapshot restore requires exactly one argument")?;
        return Ok(None);
    }
    let archive = BackupLocation::given_or_configured(invocation);
    archive.map(Some).map_err(Failure::args)
}

fn file(invocation: &Invocation) -> Result<RestorePoint, Failure> {
    let flags = &invocation.flags;
    let of_archive = ["at", "revision", "index", "accept-earlier"];
    match of_archive.iter().find(|name| flags.is_given(name)) {
        None => Ok(RestorePoint::File(invocation.text(0).into())),
        Some(name) => Err(Failure::args(format!(
            "--{name} requires an archive: specify it with --from"
        ))),
    }
}
