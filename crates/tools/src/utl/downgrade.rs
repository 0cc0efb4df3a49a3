//! `migrate --to`: converts this server's data for upstream etcd.

use etcd_base::disk::RealDisk;
use etcd_cli::Invocation;
use etcd_cli::exit::Failure;
use etcd_datadir::migration::{ExportError, Found, NEWEST, OLDEST, read, write};
use etcd_platform::logging::{Line, log};

use super::etcd_version::parse;
use super::migration_dry_run::directories;

pub(super) fn run(invocation: &Invocation) -> Result<(), Failure> {
    let text = invocation.flags.text("to");
    let target = parse(&format!("{text}.0")).ok();
    let known = target.filter(|version| (OLDEST..=NEWEST).contains(version));
    let Some(target) = known else {
        let reason = format!("--to={text}: choose 3.5, 3.6 or 3.7");
        return Err(Failure::args(reason));
    };
    let (member_dir, wal_dir) = directories(invocation);
    let is_readable = || match read(&RealDisk, &member_dir, &wal_dir) {
        Ok(Found::Member(member)) => {
            parse(&format!("{}.0", member.version)).is_ok_and(|version| version <= target)
        }
        found => matches!(found, Ok(Found::Unused(_))),
    };
    let written = match write(&member_dir, &wal_dir, &target) {
        // The server has refused the data, or a rollback is repeated.
        Err(ExportError::MigratedAlready) if is_readable() => {
            return Ok(log(Line::info(
                "the directory is already in the format of upstream etcd, so there is nothing to convert",
            )));
        }
        written => written.map_err(Failure::error)?,
    };
    if let Some(version) = written.cluster_version {
        log(Line::warn(
            "the cluster has a newer version: migrate all of its members before starting any of them",
        )
        .display("cluster-version", version));
    }
    // The quota is not recorded in the data directory, so only the operator can compare.
    log(Line::warn("upstream etcd can need more space for the same data, and raises NOSPACE if that exceeds its quota")
        .with("upstream-db-size-bytes", written.upstream_bytes)
        .with("fix", "make sure that --quota-backend-bytes (default 2 GiB) is well above this size"));
    log(Line::info(
        "converted the data for upstream etcd, which can now be started on this directory",
    )
    .with("version", text)
    .with("data-dir", invocation.flags.text("data-dir"))
    .display("former-file", written.former_file.display()));
    Ok(())
}
