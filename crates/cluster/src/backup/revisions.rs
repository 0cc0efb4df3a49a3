//! The highest revision that clients may have seen, which `restore` and `recover` must exceed.

use crate::backup::{self, LISTING_TIMEOUT};
use crate::data;
use crate::host::restore_journal;
use crate::host::service::{self, MEMBER};
use crate::host::{Host, Outcome};
use etcd_archive::Timeline;
use etcd_config::Config;
use etcd_tools::latest_state::{MemberRevision, reachable_members};
use etcd_tools::utl::{BUMP_MARGIN, committed_revision, database_revision};

/// The journal entry with the highest revision to which a command has raised this host's data. It
/// outlasts that data.
const JOURNAL: &str = "revision";

/// Returns the revision of this host's member, or `None` if the member neither responds nor has a
/// readable database.
pub(crate) async fn of_member(host: &Host, config: &Config) -> Outcome<Option<MemberRevision>> {
    if service::is_started(MEMBER).await? {
        let cluster_id = data::metadata(config).map(|metadata| metadata.cluster_id);
        let members = Box::pin(reachable_members(&host.backup_variables()?)).await;
        let own = members
            .into_iter()
            .filter(|member| Some(member.cluster_id) == cluster_id);
        if let Some(own) = own.max_by_key(|member| member.revision) {
            return Ok(Some(own));
        }
    }
    Ok(of_data(config))
}

pub(crate) fn of_data(config: &Config) -> Option<MemberRevision> {
    committed_revision(&config.member.member_dir(), &config.member.wal_dir())
}

/// Returns the highest revision known from this host's earlier data, or from a database whose WAL
/// is lost.
fn of_earlier_data(host: &Host, config: &Config) -> Outcome<i64> {
    let member_dir = config.member.member_dir();
    let mut databases =
        Vec::from_iter(data::metadata(config).is_none().then(|| member_dir.clone()));
    // The journal has no revision after `leave`, nor does that of an earlier release, so the data
    // that was set aside is read instead.
    let recorded = recorded(host)?;
    if recorded.is_none() {
        databases.extend(data::earlier(&member_dir));
    }
    let restores = i64::try_from(restore_journal::tokens(host)?.len())?;
    let recorded = recorded.unwrap_or(0).max(2 * BUMP_MARGIN * restores);
    Ok(databases
        .iter()
        .filter_map(|path| database_revision(path))
        .fold(recorded, i64::max))
}

/// Returns the highest revision known from this host's earlier data or its archive.
pub(crate) async fn of_history(host: &Host, config: &Config) -> Outcome<i64> {
    let mut archived = None;
    if let Some(location) = host.backup_location()? {
        let timeout = LISTING_TIMEOUT.min(host.timeout());
        match backup::catalog(&location, &host.backup_variables()?, timeout).await {
            Ok(catalog) => {
                archived = catalog
                    .timelines
                    .iter()
                    .map(Timeline::highest_revision)
                    .max()
            }
            Err(error) => host.report.note(format!(
                "the new revision is not compared with those in this host's archive: {error}"
            )),
        }
    }
    Ok(of_earlier_data(host, config)?.max(archived.unwrap_or(0)))
}

/// Waits briefly until the archive has a snapshot of the data that a command has just created.
pub(crate) async fn await_archived(host: &Host) -> Outcome {
    let (Some(location), Some(revision)) = (host.backup_location()?, recorded(host)?) else {
        return Ok(());
    };
    let variables = host.backup_variables()?;
    let is_new = |it: &Timeline| !it.snapshots.is_empty() && it.highest_revision() >= revision;
    let archived = async {
        while !backup::list(&location, &variables)
            .await
            .is_some_and(|it| it.timelines.iter().any(is_new))
        {
            host.report.waiting("for the archiver".to_owned());
            tokio::time::sleep(std::time::Duration::from_millis(500)).await;
        }
    };
    if tokio::time::timeout(LISTING_TIMEOUT, Box::pin(archived))
        .await
        .is_err()
    {
        host.report.note(
            "the archive has no snapshot of the new data yet: check it with etcd cluster status",
        );
    }
    Ok(())
}

pub(crate) fn recorded(host: &Host) -> Outcome<Option<i64>> {
    host.read_journal(JOURNAL)
}

pub(crate) fn record(host: &Host, revision: i64) -> Outcome {
    let highest = recorded(host)?.unwrap_or(0).max(revision);
    host.write_journal(JOURNAL, &highest)
}
