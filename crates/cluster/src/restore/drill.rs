//! What a drill records about the standby, and `etcd cluster end-drill`, which puts it back (ADR
//! 61).
//!
//! The end sets the drill's data aside, and then moves the standby's data back. The journal says
//! which of the two an interrupted run has reached. The member is disabled in between, so that a
//! reboot does not start it with half of its data.

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::staging::discard;
use crate::backup::{ARCHIVER, TIMER};
use crate::data;
use crate::host::service::{self, AGENT, MEMBER, SOCKET};
use crate::host::settings::{Changes, initial_cluster, membership_settings};
use crate::host::{Host, Outcome};
use crate::plan::{Plan, Steps};
use crate::standby::{self, DRILL, RECOVERY};
use etcd_base::disk::RealDisk;
use etcd_config::Config;
use etcd_datadir::migration::{StoredMember, summarize};
use etcd_pki::files;
use etcd_storage::{store, wal};

/// The journal entry with the [`SavedStandby`]. Drills of 0.5.0 have none.
pub(super) const JOURNAL: &str = "before-drill";
const UNITS: [&str; 5] = [MEMBER, SOCKET, AGENT, TIMER, ARCHIVER];
/// How long the command waits for production, which may be lost.
const PRODUCTION_TIMEOUT: Duration = Duration::from_secs(10);
const REJOIN: &str = "If the standby's data is lost, run etcd cluster leave --force, and join again \
                      with --learner --replace NAME";

/// The standby as it was before the drill.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct SavedStandby {
    cluster_id: u64,
    member_id: u64,
    /// Each of [`data::directories`], and where its contents are during the drill.
    directories: Vec<(PathBuf, PathBuf)>,
    settings: Vec<(String, String)>,
    enabled: Vec<String>,
    started: Vec<String>,
    phase: DrillPhase,
}

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
enum DrillPhase {
    /// The standby's data is being set aside.
    Starting,
    /// All of the standby's data is aside.
    Running,
    /// The drill's data is being set aside.
    Ending,
    /// The standby's data is being moved back.
    Returning,
    Returned,
}

fn setting_names() -> impl Iterator<Item = &'static str> {
    let settings = membership_settings(&[], String::new(), "");
    settings.into_iter().map(|(name, _)| name)
}

impl SavedStandby {
    /// Describes the standby, unless an interrupted start of the drill has done so.
    pub(super) async fn for_start(host: &Host, config: &Config) -> Outcome<Option<Self>> {
        if standby::is_in_drill(host)? {
            return host.read_journal(JOURNAL);
        }
        let metadata = wal::metadata(&RealDisk, &config.member.wal_dir())?;
        let (service, suffix) = (host.service_config()?, data::suffix("recover"));
        let mut enabled = Vec::new();
        for unit in UNITS {
            enabled.extend(service::is_enabled(unit).await?.then(|| unit.to_owned()));
        }
        let started = service::started(&UNITS).await?;
        let value = |name| service.variable(name).unwrap_or_default().to_owned();
        let directories = data::directories(config).into_iter();
        Ok(Some(Self {
            cluster_id: metadata.cluster_id.0,
            member_id: metadata.node_id.0,
            directories: directories
                .map(|path| (path.clone(), data::aside(&path, &suffix)))
                .collect(),
            settings: setting_names()
                .map(|name| (name.to_owned(), value(name)))
                .collect(),
            enabled,
            started: started.into_iter().map(str::to_owned).collect(),
            phase: DrillPhase::Starting,
        }))
    }

    /// Reconstructs the record for a drill of 0.5.0, from the data that has been set aside.
    fn find(host: &Host, config: &Config) -> Outcome<Self> {
        let metadata = data::metadata(config).filter(|metadata| metadata.cluster_id.is_drill());
        let member_id = metadata
            .ok_or("the start of this drill was interrupted: repeat etcd cluster recover --drill, and then this command")?
            .node_id;
        let mut directories = Vec::new();
        for directory in data::directories(config) {
            let owner = |aside: &Path| {
                if directory == config.member.member_dir() {
                    let database = store::peek(&RealDisk, aside).ok()?;
                    database.cluster_id.zip(database.owner)
                } else {
                    wal::metadata(&RealDisk, aside)
                        .ok()
                        .map(|wal| (wal.cluster_id, wal.node_id))
                }
            };
            let mut found = data::earlier(&directory);
            found.retain(|aside| {
                owner(aside)
                    .is_some_and(|(cluster, member)| !cluster.is_drill() && member == member_id)
            });
            match &found[..] {
                [aside] => directories.push((directory, aside.clone())),
                [] => {
                    let pattern = data::beside(&directory, ".before-recover-*");
                    return Err(format!("no directory {} has the data of member {member_id}: put it back there. {REJOIN}", pattern.display()).into());
                }
                several => {
                    let names =
                        Vec::from_iter(several.iter().map(|path| path.display().to_string()));
                    return Err(format!("several directories have data of member {member_id}: {}. Keep the one that this drill has set aside, move the others elsewhere, and repeat this command", names.join(", ")).into());
                }
            }
        }
        let mut units = vec![MEMBER.to_owned()];
        units.extend(host.store.load()?.map(|_| AGENT.to_owned()));
        if host.backup_location()?.is_some() {
            units.extend([TIMER, ARCHIVER].map(str::to_owned));
        } else {
            host.report.note("this drill has not recorded whether the standby saved hourly snapshots. If it did, run systemctl enable --now etcd-backup.timer");
        }
        let mut saved = Self {
            cluster_id: 0,
            member_id: member_id.0,
            directories,
            settings: Vec::new(),
            enabled: units.clone(),
            started: units,
            phase: DrillPhase::Running,
        };
        let [member_dir, wal_dir] = saved.paths_aside(config);
        saved.cluster_id = wal::metadata(&RealDisk, &wal_dir)?.cluster_id.0;
        let membership = saved.verify(config, &member_dir, &wal_dir)?.membership;
        let members = membership
            .members()
            .filter(|member| !member.name.is_empty());
        let cluster = initial_cluster(members.map(|member| (&*member.name, &member.peer_urls[..])));
        if host
            .service_config()?
            .variable("ETCD_INITIAL_CLUSTER")
            .is_some()
        {
            saved
                .settings
                .push(("ETCD_INITIAL_CLUSTER".to_owned(), cluster));
        }
        Ok(saved)
    }

    /// Where the member directory and the WAL are during the drill.
    fn paths_aside(&self, config: &Config) -> [PathBuf; 2] {
        [config.member.member_dir(), config.member.wal_dir()].map(|path| {
            let mut moved = self.directories.iter();
            let aside = moved.find_map(|(directory, aside)| {
                Some(aside.join(path.strip_prefix(directory).ok()?))
            });
            aside.unwrap_or(path)
        })
    }

    /// Fails unless both directories have this standby's data.
    fn verify(&self, config: &Config, member_dir: &Path, wal_dir: &Path) -> Outcome<StoredMember> {
        let read = || -> Outcome<StoredMember> {
            let (wal, database) = (
                wal::metadata(&RealDisk, wal_dir)?,
                store::peek(&RealDisk, member_dir)?,
            );
            let owners = database.cluster_id.zip(database.owner).into_iter();
            for (cluster, member) in owners.chain([(wal.cluster_id, wal.node_id)]) {
                if (cluster.0, member.0) != (self.cluster_id, self.member_id) {
                    return Err(format!("found member {member} of cluster {cluster}").into());
                }
            }
            Ok(
                summarize(&RealDisk, member_dir, wal_dir, config.learners_max())?
                    .ok_or("the WAL is empty")?,
            )
        };
        Ok(read().map_err(|error| {
            format!(
                "{} and {} should have the data of member {:x} of cluster {:x} ({error}): put it back there. {REJOIN}",
                member_dir.display(), wal_dir.display(), self.member_id, self.cluster_id
            )
        })?)
    }

    fn record(&self, host: &Host, phase: DrillPhase) -> Outcome {
        host.write_journal(
            JOURNAL,
            &Self {
                phase,
                ..self.clone()
            },
        )
    }

    /// Writes this record to the journal. Call this before the first change that [`EndPlan`] has to
    /// undo.
    pub(super) fn save(&self, host: &Host) -> Outcome {
        self.record(host, self.phase)
    }

    /// Moves the data of the stopped standby to the recorded places.
    pub(super) fn set_aside<'a>(&'a self, config: &'a Config, steps: &mut Steps<'a>) {
        let host = steps.host;
        for (directory, aside) in &self.directories {
            if self.phase == DrillPhase::Starting && data::has_files(directory) {
                let what = format!("move {} to {}", directory.display(), aside.display());
                steps.change(what, async { data::vacate(config, directory, aside) });
            }
        }
        steps.then(async { self.record(host, DrillPhase::Running) });
    }
}

/// Fails if `end-drill` was interrupted, because neither a drill nor a failover may begin on a
/// partly restored standby.
pub(super) fn reject_ending(host: &Host) -> Outcome {
    let phase = host
        .read_journal::<SavedStandby>(JOURNAL)?
        .map(|saved| saved.phase);
    if matches!(
        phase,
        Some(DrillPhase::Ending | DrillPhase::Returning | DrillPhase::Returned)
    ) && standby::is_in_drill(host)?
    {
        return Err(
            "the end of the previous drill was interrupted: repeat etcd cluster end-drill".into(),
        );
    }
    Ok(())
}

pub(crate) struct EndPlan {
    config: Config,
    /// `None`: the host is not in a drill.
    saved: Option<SavedStandby>,
}

pub(crate) async fn plan_end(host: &Host) -> Outcome<EndPlan> {
    host.begin()?;
    service::require(&[MEMBER]).await?;
    let config = host.service_config()?.config;
    let metadata = data::metadata(&config);
    let saved = host.read_journal::<SavedStandby>(JOURNAL)?;
    let is_unfinished = saved
        .as_ref()
        .is_some_and(|saved| saved.phase == DrillPhase::Returned);
    if !is_unfinished
        && !standby::is_in_drill(host)?
        && !metadata.is_some_and(|wal| wal.cluster_id.is_drill())
    {
        return Ok(EndPlan {
            config,
            saved: None,
        });
    }
    let saved = match saved {
        Some(saved) => saved,
        None => {
            let mut saved = SavedStandby::find(host, &config)?;
            saved.enabled.extend(
                service::is_enabled(SOCKET)
                    .await?
                    .then(|| SOCKET.to_owned()),
            );
            saved
        }
    };
    let recorded = Vec::from_iter(
        saved
            .directories
            .iter()
            .map(|(directory, _)| directory.clone()),
    );
    if recorded != data::directories(&config) {
        return Err(format!("the data or WAL directory has been changed during the drill: undo that, so that the member uses {recorded:?}").into());
    }
    if matches!(saved.phase, DrillPhase::Running | DrillPhase::Ending) {
        let [member_dir, wal_dir] = saved.paths_aside(&config);
        saved.verify(&config, &member_dir, &wal_dir)?;
        if let Some(wal) = metadata.filter(|wal| !wal.cluster_id.is_drill()) {
            return Err(format!(
                "{} has data of cluster {}, which is not a drill and may be newer than {}. Stop etcd, keep the standby's newest data under the second name only, and repeat this command",
                config.member.member_dir().display(), wal.cluster_id, member_dir.display()
            ).into());
        }
    }
    Ok(EndPlan {
        config,
        saved: Some(saved),
    })
}

impl Plan for EndPlan {
    fn list<'a>(&'a self, host: &'a Host, steps: &mut Steps<'a>) -> Outcome {
        let Some(saved) = &self.saved else {
            steps.conclude(async {
                if service::is_down(MEMBER).await? {
                    host.report.note(
                        "etcd is not running on this host: start it with systemctl start etcd",
                    );
                }
                Ok(host.report.line("This host is not in a drill."))
            });
            return Ok(());
        };
        if saved.phase != DrillPhase::Returned {
            self.exchange_data(saved, steps);
        }
        let value = |name| saved.settings.iter().find(|(known, _)| known == name);
        let changes: Changes = setting_names()
            .filter_map(|name| Some((name, value(name)?.1.clone())))
            .collect();
        steps.configure(changes, false)?;
        let has = |units: &[String], unit| units.iter().any(|name| name == unit);
        for unit in [MEMBER, SOCKET, AGENT, TIMER] {
            steps.set_enabled(unit, has(&saved.enabled, unit));
        }
        // Clear the drill's journal entries first, because the agent refuses to run during a drill.
        steps.then(async {
            [RECOVERY, DRILL]
                .iter()
                .try_for_each(|entry| host.clear_journal(entry))
        });
        // The agent comes first, because certificates may have expired during the drill.
        if has(&saved.started, AGENT) {
            steps.start(AGENT);
            steps.wait_for(AGENT);
        }
        steps.resume_member();
        steps.resume(&saved.started);
        steps.then(async { host.clear_journal(JOURNAL) });
        steps.then(self.await_standby(host));
        Ok(())
    }
}

impl EndPlan {
    fn exchange_data<'a>(&'a self, saved: &'a SavedStandby, steps: &mut Steps<'a>) {
        let (host, config) = (steps.host, &self.config);
        let has_drill_data = matches!(saved.phase, DrillPhase::Running | DrillPhase::Ending);
        steps.then(async move {
            host.write_journal(DRILL, &())?;
            saved.record(
                host,
                if has_drill_data {
                    DrillPhase::Ending
                } else {
                    DrillPhase::Returning
                },
            )
        });
        steps.set_enabled(SOCKET, false);
        steps.set_enabled(MEMBER, false);
        steps.stop_member();
        if has_drill_data {
            steps.set_aside(config, "end-drill");
            steps.note("the drill's data is in the directories named *.before-end-drill-*: delete them when you no longer need it");
            steps.then(async { saved.record(host, DrillPhase::Returning) });
        }
        for (directory, aside) in saved.directories.iter().filter(|(_, aside)| aside.exists()) {
            let what = format!("move {} back to {}", aside.display(), directory.display());
            steps.change(what, async move {
                data::replace(aside, directory, "end-drill")?;
                // If `directory` is a mount point, only the contents have moved, and `aside`
                // remains as an empty directory.
                Ok(files::remove(aside)?)
            });
        }
        steps.then(async {
            discard(config)?;
            saved.verify(
                config,
                &config.member.member_dir(),
                &config.member.wal_dir(),
            )?;
            saved.record(host, DrillPhase::Returned)
        });
    }

    async fn await_standby(&self, host: &Host) -> Outcome {
        let (name, mut wait) = (&self.config.member.name, service::StartWait::begin());
        host.report.line(format_args!(
            "The drill has ended, and member {name} is a standby again."
        ));
        while !service::is_ready(MEMBER).await? {
            if wait.began.elapsed() >= PRODUCTION_TIMEOUT.min(host.timeout() / 2) {
                return Ok(host.report.note(
                    "the standby has not caught up with production yet: see systemctl status etcd. If production is lost, you can fail over now",
                ));
            }
            host.check_start(MEMBER, &mut wait).await?;
        }
        Ok(())
    }
}
