//! `etcd cluster repair`: finds the damage, and has the member's next start repair it.
//!
//! The member makes the repair with its own peer credentials, so this works on any cluster, with or without the PKI.

use super::host::{Host, Outcome};
use super::service::{self, MEMBER};
use etcd_base::disk::{RealDisk, create_dir_all};
use etcd_member::node::{RepairKind, RepairRequest, diagnose};

pub(super) async fn run(host: &Host, replace: bool) -> Outcome {
    host.begin()?;
    service::require(&[MEMBER]).await?;
    let config = host.service_config()?.config;
    let (member_dir, wal_dir) = (config.member.member_dir(), config.member.wal_dir());
    let request = RepairRequest::load(&RealDisk, &member_dir);
    let is_resumed = matches!(request, Ok(Some(RepairRequest::Replacement(_))));
    let found = match (is_resumed, replace) {
        (true, _) => Some((
            RepairKind::Member,
            "an earlier replacement is unfinished".to_owned(),
        )),
        (_, true) => Some((RepairKind::Member, "--replace was given".to_owned())),
        _ => diagnose(&member_dir, &wal_dir)?,
    };
    host.report
        .field("repair", found.as_ref().map(|(kind, _)| kind.name()));
    let Some((kind, reason)) = found else {
        host.report.line(match service::is_ready(MEMBER).await? {
            true => "No damage is known. etcdctl scrub checks a running member thoroughly.",
            false => "No damage was found. For other problems, see journalctl -u etcd.",
        });
        return Ok(());
    };
    host.report.field("reason", &*reason);
    host.report.line(format!("Needs repair: {reason}."));
    host.stop_member().await?;
    let replace = kind == RepairKind::Member;
    let step = match replace {
        true => "have the next start set the data aside, and rejoin under a new ID",
        false => "have the next start set the database aside, and rebuild it",
    };
    let request = async {
        // The member may have begun one since the diagnosis.
        if !matches!(
            RepairRequest::load(&RealDisk, &member_dir),
            Ok(Some(RepairRequest::Replacement(_)))
        ) {
            create_dir_all(&RealDisk, &member_dir)?;
            RepairRequest::Manual { replace }.save(&RealDisk, &member_dir)?;
        }
        Ok(())
    };
    host.step(step, request).await?;
    host.start_member(false).await?;
    host.wait_for(MEMBER).await?;
    if replace {
        host.report
            .note("a voter rejoins as a learner, and is promoted when it has caught up");
    }
    host.report
        .note("check the disk, then remove the files named *.damaged-*");
    Ok(())
}
