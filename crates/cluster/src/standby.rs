//! The rules for a standby, a learner that stays one, and for drills on it (ADR 61).
//!
//! A standby counts as a member for requests that depend on every member's release, so these wait
//! while it is unreachable or in a drill.

use std::collections::BTreeSet;

use super::api::label;
use super::arguments::{CertCommand, ClusterCommand, Command, Recover};
use super::host::{Host, Outcome};
use super::peers::PeerPorts;
use crate::backup::revisions;
use crate::host::network::is_loopback;
use etcd_archive::{at_millisecond, local};
use etcd_base::secrets::without_secrets;
use etcd_config::Config;
use etcd_datadir::migration::StoredMember;
use etcd_pki::ClusterMember;
use etcd_platform::diagnostic::shell_word;

/// The journal entries of a host that has joined with `--learner`, and of one whose data is that of
/// a drill.
pub(super) const STANDBY: &str = "standby";
pub(super) const DRILL: &str = "drill";
/// The journal entry of an unfinished `recover`, which may be the start of a drill.
pub(super) const RECOVERY: &str = "recover";
const END_DRILL: &str = "run etcd cluster end-drill";

/// Whether this host is a standby or a read replica. Without `stored`, the member is assumed not to
/// have been promoted.
pub(super) fn is_standby(
    host: &Host,
    config: &Config,
    stored: Option<&StoredMember>,
) -> Outcome<bool> {
    let own = stored.and_then(|it| it.membership.member(it.member_id));
    Ok(own.is_none_or(|it| it.is_learner)
        && (config.cluster.is_read_replica || host.read_journal::<()>(STANDBY)?.is_some()))
}

pub(super) fn is_in_drill(host: &Host) -> Outcome<bool> {
    Ok(host.read_journal::<()>(DRILL)?.is_some())
}

/// Rejects most commands during a drill, because the host still has production's CA keys and
/// archive and must not use them.
pub(super) fn check_drill(host: &Host, command: &Command) -> Outcome {
    let is_harmless = match command {
        Command::Cluster { command, .. } => matches!(
            command,
            ClusterCommand::Leave { force: true }
                | ClusterCommand::OkToStop
                | ClusterCommand::Status { local: true }
                | ClusterCommand::EndDrill
                | ClusterCommand::Recover(Recover { drill: true, .. })
        ),
        Command::Cert { command, .. } => matches!(command, CertCommand::List),
        Command::Archiver { .. } | Command::Package { .. } => true,
    };
    // An unreadable journal is ignored here, because each command explains missing privileges
    // itself.
    if is_harmless || !is_in_drill(host).unwrap_or(false) {
        return Ok(());
    }
    Err(format!("this host is in a drill. To end it, {END_DRILL}. That also works if production has been lost, and you can fail over afterwards").into())
}

pub(super) fn conclude_drill(host: &Host) {
    host.report.note(cost_of_leaving(host));
    host.report.line(format_args!(
        "{} To end it, {END_DRILL}.",
        host.tense(
            "This is a drill, and production has no standby now.",
            "During the drill, production would have no standby."
        )
    ));
}

/// What a standby loses if it ends a drill by leaving, and how it joins again.
pub(super) fn cost_of_leaving(host: &Host) -> String {
    let mut options = String::new();
    if let Ok(Some(state)) = host.store.load()
        && let Ok(own) = state.own()
    {
        let names = own.details.names.iter().filter(|name| !is_loopback(name));
        options.extend(names.map(|name| format!(" --san {}", shell_word(name))));
    }
    if let Ok(Some(location)) = host.backup_location() {
        options += &format!(" --backup-to {}", shell_word(&*without_secrets(&location)));
    }
    format!(
        "unlike end-drill, etcd cluster leave --force drops the standby's ID, the names in its certificates and its backups. \
         After that, it needs etcd cluster join - <<< TOKEN --learner --replace NAME{options}"
    )
}

/// Fails unless a new standby leaves room for one more learner, which replacing a member needs.
/// `limit` is the lowest known `ETCD_MAX_LEARNERS`, and `others` are the members that stay.
pub(super) fn require_place<'a>(
    limit: usize,
    others: impl Iterator<Item = &'a ClusterMember>,
) -> Outcome {
    let needed = others.filter(|it| it.is_learner).count() + 2;
    if limit >= needed {
        return Ok(());
    }
    Err(format!("a standby must leave a learner's place for replacements: run etcd cluster set ETCD_MAX_LEARNERS={needed} on a member, and remove a lower value from this host's settings").into())
}

/// Reads the member's revision from its data, or else asks the member, which locks its database
/// while it runs.
async fn last_revision(host: &Host, config: &Config, stored: &StoredMember) -> Option<i64> {
    if let Some(data) = revisions::of_data(config) {
        return Some(data.revision);
    }
    let own = stored.membership.member(stored.member_id)?;
    let (report, _) = PeerPorts::new(host, config).ok()?.report(own).await.ok()?;
    Some(report.status?.header?.revision)
}

/// An isolated learner cannot tell a dead site from a broken link, so the operator says which
/// recovery is meant.
pub(super) async fn check_recovery(
    host: &Host,
    config: &Config,
    stored: &StoredMember,
    others: &[ClusterMember],
    options: &Recover,
) -> Outcome {
    let voters = BTreeSet::from_iter(others.iter().filter(|it| !it.is_learner).map(label));
    let list = Vec::from_iter(voters.iter().cloned()).join(",");
    if let Some(names) = &options.remove_voters {
        let names = BTreeSet::from_iter(names.iter().map(|it| it.trim().to_owned()));
        let unknown = names
            .difference(&voters)
            .map(|it| format!("{it:?} is not another voter"));
        let problems = Vec::from_iter(
            unknown.chain(
                voters
                    .difference(&names)
                    .map(|it| format!("{it} is missing")),
            ),
        );
        if !problems.is_empty() {
            return Err(format!(
                "--remove-voters must name every voter ({list}), but {}. Nothing was changed",
                problems.join(", and ")
            )
            .into());
        }
    }
    if stored
        .membership
        .member(stored.member_id)
        .is_some_and(|it| !it.is_learner)
    {
        return if options.drill {
            Err("this member is a voter: --drill is for a learner".into())
        } else {
            // The operator needs the last entry to choose between several surviving members.
            let (index, term) = stored.last_entry;
            Ok(host.report.line(format_args!(
                "This member's last entry has term {term} and index {index}. The latest entry is that with the highest term, and then the highest index."
            )))
        };
    }
    if options.drill && config.cluster.is_read_replica {
        return Err("this member is a read replica, whose readers would get the drill's data. Run the drill on another standby, or \
                    point the readers at other members and remove ETCD_READ_REPLICA from this one's settings".into());
    }
    let time = stored
        .last_request_milliseconds
        .map_or("unknown".to_owned(), |it| {
            local(at_millisecond(it.cast_signed()))
        });
    let (index, term) = stored.last_entry;
    host.report.line(format_args!(
        "This learner's last entry has term {term} and index {index}, and is from {time}."
    ));
    if let Some(revision) = Box::pin(last_revision(host, config, stored)).await {
        host.report
            .line(format_args!("It has revision {revision} or later."));
        host.report.field("last_revision", revision);
    }
    let drill =
        "in a drill, this member gets a new cluster ID and its backups are disabled. The voters are not affected"
            .to_owned();
    let failover = format!(
        "a failover loses the writes after this member's last entry, and {list} exit when they reach this member"
    );
    if options.drill || options.remove_voters.is_some() {
        return Ok(host
            .report
            .note(if options.drill { drill } else { failover }));
    }
    let choice = format!("\n  --drill: {drill}\n  --remove-voters {list}: {failover}");
    if is_standby(host, config, Some(stored))? {
        return Err(format!("a standby cannot tell a lost site from a broken link, so nothing was changed. Pass one of:{choice}").into());
    }
    Ok(host.report.warn(format!("this member is a learner: {failover}, even if they are healthy. To practise a failover, use --drill")))
}
