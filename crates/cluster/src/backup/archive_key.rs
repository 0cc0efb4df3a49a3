//! Creates and rotates the archive key (ADR 45): `--backup-recipient` and
//! `etcd cluster rotate-backup-key`.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use super::ARCHIVER;
use crate::api::{Api, deadline};
use crate::host::service;
use crate::host::{Host, Outcome};
use crate::plan::{Plan, Steps};
use etcd_archive::{Encryption, KeySet, PrivateKey, PublicKey};
use etcd_base::pb::inspectpb::BackupsRequest;
use etcd_client::Client;
use etcd_pki::{ArchiveKey, names, now, synchronize};

const LISTING_INTERVAL: Duration = Duration::from_secs(2);
/// Time within which every running archiver reports.
const REPORT_INTERVAL: Duration = Duration::from_secs(6);

/// The values of `--backup-recipient`, validated. clap would print a private key that was passed by
/// mistake.
pub(crate) fn recovery_keys(values: &[String]) -> Outcome<BTreeSet<String>> {
    let keys = PublicKey::parse_list(&values.join(","))?;
    if !values.is_empty() {
        Encryption::new(vec![PrivateKey::generate(&keys)], keys.clone())?;
    }
    Ok(keys.iter().map(PublicKey::to_string).collect())
}

pub(crate) struct Rotation {
    recovery_keys: BTreeSet<String>,
    replaces_recovery_keys: bool,
    has_archiver: bool,
}

pub(crate) async fn plan(host: &Host, recipients: Vec<String>) -> Outcome<Rotation> {
    let given = recovery_keys(&recipients)?;
    host.begin()?;
    let registry = host.enrolled()?.registry;
    let (_, active) = registry.active_archive_key().ok_or(
        "this cluster has no archive key: create one with etcd cluster set ETCD_BACKUP_TO=LOCATION ETCD_BACKUP_RECIPIENTS=KEY",
    )?;
    let newest = registry.pending_archive_key().map_or(active, |(_, it)| it);
    let recovery_keys = if given.is_empty() {
        &newest.recovery_keys
    } else {
        &given
    };
    host.require_all_members().await?;
    Ok(Rotation {
        replaces_recovery_keys: *recovery_keys != active.recovery_keys,
        recovery_keys: recovery_keys.clone(),
        has_archiver: host.uses_cluster_key()? && service::is_started(ARCHIVER).await?,
    })
}

impl Plan for Rotation {
    fn list<'a>(&'a self, host: &'a Host, steps: &mut Steps<'a>) -> Outcome {
        steps.introduce_archive_key(&self.recovery_keys);
        steps.then(async {
            Ok(host
                .report
                .field("archive_key", active_key(host, &self.recovery_keys)?))
        });
        if self.has_archiver {
            steps.change("save a snapshot with the new key", await_snapshot(host));
        }
        steps.then(await_archivers(host));
        steps.then(async {
            let id = active_key(host, &self.recovery_keys)?;
            Ok(host.report.line(format_args!(
                "New files are encrypted with the archive key {id}. Older files keep their keys: see etcdutl backup list."
            )))
        });
        if self.replaces_recovery_keys {
            steps.note(
                "keep the earlier recovery keys for as long as files need them, and test the new ones with etcdutl backup verify --identity",
            );
        }
        Ok(())
    }
}

/// Returns the active archive key's ID. Fails if a concurrent rotation on another host has set
/// other recovery keys.
fn active_key(host: &Host, recovery_keys: &BTreeSet<String>) -> Outcome<String> {
    match host.store.state()?.registry.active_archive_key() {
        Some((_, key)) if key.recovery_keys == *recovery_keys => Ok(key.id.clone()),
        _ => Err(
            "another host has set other recovery keys at the same time: repeat this command".into(),
        ),
    }
}

/// Waits until no running archiver reports an earlier key of this cluster.
async fn await_archivers(host: &Host) -> Outcome {
    let began = Instant::now();
    let list = async |client: &Client| client.backups(BackupsRequest::default(), deadline()).await;
    let mut settled_at = began + REPORT_INTERVAL;
    loop {
        let state = host.store.state()?;
        let reports = Api::new(host, &state)
            .call("for a member", list)
            .await?
            .backups;
        let active = state.registry.active_archive_key().map(|(_, it)| &it.id);
        let mut outdated = Vec::new();
        let mut foreign = Vec::new();
        let mut absent = Vec::new();
        for report in reports
            .iter()
            .filter(|it| !it.is_snapshot_only && !it.is_forgotten)
        {
            let keys = Vec::from_iter(
                report
                    .key_sets()
                    .filter_map(KeySet::parse)
                    .map(|it| it.archive_key().to_string()),
            );
            let is_ours =
                |key: &String| state.registry.archive_keys.values().any(|it| it.id == *key);
            let has_old_key = keys.iter().any(|key| is_ours(key) && Some(key) != active);
            if !report.is_running() {
                absent.extend(has_old_key.then_some(&*report.archiver));
            } else if has_old_key {
                outdated.push(&*report.archiver);
            } else if !keys.iter().all(is_ours) {
                foreign.push(&*report.archiver);
            }
        }
        if outdated.is_empty() && Instant::now() >= settled_at {
            // An archiver that has stopped reporting is not an error, because a rotation usually
            // follows the removal of a host.
            if !absent.is_empty() {
                host.report.note(format!("the archivers on {} have stopped reporting, and had an old key: restart any that still run", absent.join(", ")));
            }
            if !foreign.is_empty() {
                host.report.note(format!(
                    "the archivers on {} keep keys of their own",
                    foreign.join(", ")
                ));
            }
            return Ok(());
        }
        if !outdated.is_empty() {
            let names = outdated.join(", ");
            if began.elapsed() >= host.timeout() {
                return Err(format!(
                    "the new key is active, but the archivers on {names} still encrypt with an old one: restart them with {}. Do not repeat \
                     this command; etcdctl doctor shows when they have switched",
                    host.store.path(names::ARCHIVE_KEY).display()
                )
                .into());
            }
            settled_at = Instant::now() + REPORT_INTERVAL;
        }
        host.report
            .waiting("for the archivers to report their keys".to_owned());
        tokio::time::sleep(LISTING_INTERVAL / 4).await;
    }
}

async fn await_snapshot(host: &Host) -> Outcome {
    let (variables, began) = (host.backup_variables()?, Instant::now());
    // In the snapshots-only mode, the next run uses the key.
    let Some(location) = host.backup_location()? else {
        return Ok(());
    };
    while began.elapsed() < host.long_timeout() {
        let timelines = super::list(&location, &variables)
            .await
            .unwrap_or_default()
            .timelines;
        let mut keys = timelines
            .iter()
            .flat_map(|it| &it.snapshots)
            .filter_map(|it| it.keys);
        // Another host may have rotated again.
        let registry = host.store.state()?.registry;
        let id = registry.active_archive_key().map(|(_, it)| it.id.clone());
        if keys.any(|it| Some(it.archive_key().to_string()) == id) {
            return Ok(());
        }
        host.report.waiting("for the archiver".to_owned());
        tokio::time::sleep(LISTING_INTERVAL).await;
    }
    Err("the key is active, but the archiver has saved no snapshot with it: see journalctl -u etcd-backup".into())
}

impl<'a> Steps<'a> {
    pub(crate) fn introduce_archive_key(&mut self, recovery_keys: &'a BTreeSet<String>) {
        let what = "create an archive key, and give it to all members' hosts";
        self.change(what, self.host.introduce_archive_key(recovery_keys));
    }
}

impl Host {
    /// Gives all hosts a new key, and then activates it. The key of an unfinished rotation is never
    /// used, because a host that has been removed since may have it.
    async fn introduce_archive_key(&self, recovery_keys: &BTreeSet<String>) -> Outcome {
        let private = PrivateKey::generate(&PublicKey::parse_list(
            &Vec::from_iter(recovery_keys.iter().cloned()).join(","),
        )?);
        let id = private.id().to_string();
        self.trust_only_members().await?;
        let key = ArchiveKey {
            id: id.clone(),
            recovery_keys: recovery_keys.clone(),
            is_active: false,
        };
        self.store.update(now(), |state| {
            Ok(state.add_archive_key(key, private.expose()))
        })?;
        // The registry is read again after each exchange, which may reveal a host that has just
        // joined.
        let mut informed = BTreeSet::from([self.store.state()?.host_key.id().to_owned()]);
        loop {
            let registry = self.store.state()?.registry;
            let Some((host, details)) =
                registry.current_hosts().find(|it| !informed.contains(it.0))
            else {
                break;
            };
            let shared = Box::pin(synchronize(&self.store, &details.peer_address)).await;
            shared
                .map_err(|error| format!("{}: {error}\nThen repeat this command", details.name))?;
            informed.insert(host.clone());
        }
        self.store
            .update(now(), |state| Ok(state.activate_archive_key(&id)))?;
        // Hosts that miss this have the key, and learn from their agents that it is active.
        self.announce().await?;
        active_key(self, recovery_keys).map(drop)
    }
}
