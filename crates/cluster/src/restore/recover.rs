//! `etcd cluster recover`.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use super::drill::{self, SavedStandby};
use super::fence::{Fence, plan_fence};
use super::staging::{clear, discard, is_staged, staging};
use crate::api::label;
use crate::arguments::Recover;
use crate::backup::revisions;
use crate::backup::{ARCHIVER, TIMER};
use crate::cert::password::revoke_all;
use crate::data::others;
use crate::host::network::reach;
use crate::host::restore_journal;
use crate::host::service::{self, AGENT, MEMBER};
use crate::host::settings::{initial_cluster, url_list};
use crate::host::{Host, Outcome};
use crate::peers::PeerPorts;
use crate::plan::{Plan, Steps};
use crate::settings::apply::continue_backups;
use crate::standby::RECOVERY;
use crate::{data, standby};
use etcd_base::types::{ClusterId, MemberId};
use etcd_config::Config;
use etcd_core::membership::{Member, Votes};
use etcd_datadir::migration::StoredMember;
use etcd_pki::{ClusterMember, random_hex};
use etcd_tools::utl::Recovery;

/// How long the others must stay unreachable. Longer than systemd takes to restart a member.
const OBSERVATION: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
enum Phase {
    #[default]
    Begun,
    /// The new data is complete, next to the old.
    Staged,
    /// The old data has been set aside.
    Vacated,
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
struct Progress {
    /// The members that are being removed.
    lost: Vec<u64>,
    peer_urls: Vec<String>,
    phase: Phase,
    /// Index and term of the last entry that the new data includes.
    last_entry: (u64, u64),
    /// The units that an abandoned restore has stopped.
    units: Vec<String>,
    is_drill: bool,
}

pub(crate) struct RecoverPlan {
    config: Config,
    is_managed: bool,
    is_drill: bool,
    /// `None`: there is nothing to recover from.
    progress: Option<Progress>,
    /// `None`: an interrupted run has created the new data.
    copy: Option<DataCopy>,
    /// What the end of a drill puts back.
    standby: Option<SavedStandby>,
}

struct DataCopy {
    fence: Option<Fence>,
    /// The names of the members, and of any witness, that the recovery removes.
    without: Vec<String>,
    /// The highest revision that clients are known to have seen.
    seen: i64,
    omit_damaged: bool,
    was_started: bool,
}

pub(crate) async fn plan(host: &Host, options: Recover) -> Outcome<RecoverPlan> {
    host.begin()?;
    service::require(&[MEMBER]).await?;
    let config = host.service_config()?.config;
    drill::reject_ending(host)?;
    let is_managed = host.store.load()?.is_some();
    let mut stored = data::salvaged(&config);
    if let Ok(Some(stored)) = &mut stored {
        settle_removals(host, &config, stored).await?;
    }
    let has_others = matches!(&stored, Ok(Some(stored)) if !others(stored).is_empty() || stored.membership.witness().is_some());
    let (is_staged, has_data) = (is_staged(&config), matches!(stored, Ok(Some(_))));
    let is_resumable = |progress: &Progress| match progress.phase {
        Phase::Begun => false,
        // While the old data is in place, its member may have run again.
        Phase::Staged => is_staged && !has_data,
        Phase::Vacated => !has_others && (is_staged || has_data),
    };
    let (progress, copy) = match host.read_journal::<Progress>(RECOVERY)? {
        Some(progress) if is_resumable(&progress) => (Some(progress), None),
        earlier => {
            let stored = stored?.ok_or("this host's member has no data: recover on another one, or run etcd cluster restore")?;
            if has_others {
                let (progress, copy) = plan_copy(host, &config, &stored, earlier, &options).await?;
                (Some(progress), copy)
            } else {
                (None, None)
            }
        }
    };
    // Only a resumed or completed recovery can disagree with `--drill`.
    let is_drill = progress
        .as_ref()
        .map_or(standby::is_in_drill(host)?, |it| it.is_drill);
    if is_drill != options.drill {
        return Err("this member is no learner any more, so it cannot begin a drill: repeat the command that has recovered it".into());
    }
    let standby = if is_drill {
        SavedStandby::for_start(host, &config).await?
    } else {
        None
    };
    Ok(RecoverPlan {
        standby,
        config,
        is_managed,
        is_drill,
        progress,
        copy,
    })
}

impl Plan for RecoverPlan {
    fn list<'a>(&'a self, host: &'a Host, steps: &mut Steps<'a>) -> Outcome {
        let config = &self.config;
        let Some(progress) = &self.progress else {
            steps.resume_member();
            steps.wait_for(MEMBER);
            if !self.is_drill {
                steps.then(await_quorum(host, config));
            }
            steps.conclude(async {
                Ok(host
                    .report
                    .line("This is the only member, so it needs no other for a quorum."))
            });
            return if self.is_drill {
                Ok(steps.conclude(async { Ok(standby::conclude_drill(host)) }))
            } else if self.is_managed {
                steps.offer_token("join", 0)
            } else {
                Ok(())
            };
        };
        if !self.is_drill {
            // Otherwise `end-drill` could later put the settings of the former standby back.
            steps.then(async { host.clear_journal(drill::JOURNAL) });
        }
        if let Some(copy) = &self.copy {
            if let Some(fence) = &copy.fence {
                fence.list(host, steps)?;
            }
            let (mut stage, mut rollback) = (Steps::new(host), Steps::new(host));
            stage.then(async move {
                // Abandon an unfinished `restore`, which stages its data in the same place as
                // `recover`.
                restore_journal::abandon(host)?;
                host.write_journal(RECOVERY, progress)
            });
            stage.stop_member();
            let what = format!(
                "copy the data without {}, and raise the revision",
                copy.without.join(", ")
            );
            stage.change(what, async { copy.create(host, config, progress) });
            rollback.then(async { discard(config) });
            if copy.was_started {
                rollback.resume_member();
            }
            rollback.resume(&progress.units);
            steps.attempt(stage, rollback, "The data is unchanged");
        } else if is_staged(config) {
            steps.stop_member();
        }
        if self.is_drill {
            steps.then(async {
                self.standby
                    .iter()
                    .try_for_each(|standby| standby.save(host))?;
                host.write_journal(standby::DRILL, &())
            });
            for unit in [TIMER, AGENT] {
                steps.set_enabled(unit, false);
            }
            for unit in [TIMER, ARCHIVER, AGENT] {
                steps.stop(unit);
            }
        }
        let cluster = initial_cluster([(&*config.member.name, &progress.peer_urls[..])]);
        steps.record_membership(&progress.peer_urls, &cluster);
        if progress.phase != Phase::Vacated {
            match &self.standby {
                Some(standby) => standby.set_aside(config, steps),
                None => steps.set_aside(config, "recover"),
            }
            let vacated = Progress {
                phase: Phase::Vacated,
                ..progress.clone()
            };
            steps.then(async move { host.write_journal(RECOVERY, &vacated) });
        }
        steps.then(async { restore_journal::forget_command(host) });
        steps.install(config, self.copy.is_some());
        if self.is_managed && !self.is_drill {
            steps.continue_alone();
        }
        steps.start_member();
        steps.wait_for(MEMBER);
        if self.is_drill {
            steps.conclude(async { Ok(standby::conclude_drill(host)) });
            return Ok(steps.then(async { host.clear_journal(RECOVERY) }));
        }
        steps.then(async { host.clear_journal(standby::STANDBY) });
        // A revocation reaches the hosts directly, but its new password may be a lost write.
        steps.then(async {
            match host.store.load()? {
                Some(state) => Box::pin(revoke_all(host, &state, |_| false)).await,
                None => Ok(()),
            }
        });
        steps.resume(&progress.units);
        steps.note(
            "writes that had not reached this member are lost, so the revision is raised and watchers reload. The old members must never \
             run with their data again, or they form a second cluster: run etcd cluster leave --force on any that returns",
        );
        steps.then(async { describe_endpoint(host, config) });
        if self.is_managed {
            steps.offer_token("join", progress.lost.len())?;
        } else {
            steps.conclude(async {
                Ok(host
                    .report
                    .line("Add members with etcdctl member add --promote."))
            });
        }
        steps.then(async { host.clear_journal(RECOVERY) });
        if self.is_managed {
            steps.then(continue_backups(host));
        }
        Ok(())
    }
}

/// Reports this member's client URLs, because clients may know only the lost members.
fn describe_endpoint(host: &Host, config: &Config) -> Outcome {
    let urls = url_list(
        config
            .cluster
            .advertise_client_urls
            .iter()
            .map(ToString::to_string),
    );
    host.report.line(format_args!(
        "The cluster now serves clients at {urls}.\nPoint your clients' DNS name at this host, or change their endpoints. Their credentials stay valid."
    ));
    if let Some(state) = host.store.load()? {
        let names = Vec::from_iter(state.own()?.details.names.iter().cloned());
        host.report.line(format_args!(
            "The member's certificate is for {}. To add a name, run etcd cluster init --san NAME.",
            names.join(", ")
        ));
    }
    Ok(host.report.field("client_url", urls))
}

fn has_uncommitted_removal(stored: &StoredMember) -> bool {
    let is_removed = |id| stored.membership.member(MemberId(id)).is_none();
    stored.committed.members().any(|it| is_removed(it.id))
        || stored.committed.witness().is_some() && stored.membership.witness().is_none()
}

/// A member or a witness whose removal may have failed still counts, and must be shut out.
fn undo_uncommitted_removals(stored: &mut StoredMember) {
    if has_uncommitted_removal(stored) {
        stored.membership = stored.committed.clone();
    }
}

/// Undoes removals that look uncommitted, unless the member has a quorum. With a quorum, its log is
/// committed, and only the commit index on disk lags.
pub(crate) async fn settle_removals(
    host: &Host,
    config: &Config,
    stored: &mut StoredMember,
) -> Outcome {
    if has_uncommitted_removal(stored) && has_quorum(host, config, stored).await? != Some(true) {
        undo_uncommitted_removals(stored);
    }
    Ok(())
}

/// Whether this host's member serves a linearizable read; `None`: its peer port does not admit this
/// host.
async fn has_quorum(host: &Host, config: &Config, stored: &StoredMember) -> Outcome<Option<bool>> {
    let Some(own) = stored.membership.member(stored.member_id) else {
        return Ok(Some(false));
    };
    // Try the listen URLs too, because the advertised URL may not lead to this host.
    let listening = config.listen.peer_urls.iter().map(ToString::to_string);
    let own = Member {
        peer_urls: own.peer_urls.iter().cloned().chain(listening).collect(),
        ..own.clone()
    };
    if !service::is_ready(MEMBER).await? {
        return Ok(Some(false));
    }
    let Ok(peers) = PeerPorts::new(host, config) else {
        return Ok(None);
    };
    if peers.cluster_version(&own).await.is_none() {
        return Ok(None);
    }
    Ok(Some(peers.probe(&own).await.is_ok()))
}

async fn await_quorum(host: &Host, config: &Config) -> Outcome {
    let began = Instant::now();
    while began.elapsed() < host.timeout() {
        let stored = data::stored(config)?.ok_or("this host's member has no data")?;
        match has_quorum(host, config, &stored).await? {
            Some(true) => return Ok(()),
            // A single member that has reported readiness is the leader, so a note is enough.
            None => return Ok(host.report.note("the member is ready, but its peer port is unreachable from here: check etcdctl endpoint health")),
            Some(false) => {}
        }
        host.report.waiting("for a quorum".to_owned());
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Err("the member runs, but serves no linearizable read: see journalctl -u etcd and etcdctl doctor".into())
}

/// No copy is needed if an interrupted run has made one, and the member has not run since.
async fn plan_copy(
    host: &Host,
    config: &Config,
    stored: &StoredMember,
    earlier: Option<Progress>,
    options: &Recover,
) -> Outcome<(Progress, Option<DataCopy>)> {
    let own = stored.membership.member(stored.member_id);
    let own = own
        .ok_or("this member has been removed, or never finished joining: recover on another one")?;
    data::check_inner_mounts(config)?;
    let others = others(stored);
    standby::check_recovery(host, config, stored, &others, options).await?;
    let mut units = restore_journal::stopped_units(host)?;
    units.extend(earlier.iter().flat_map(|earlier| earlier.units.clone()));
    // The checks of an abandoned recovery only hold while the member has not run since.
    let is_down = service::is_down(MEMBER).await?;
    let earlier = earlier.filter(|it| {
        is_down
            && it.is_drill == options.drill
            && it.last_entry == stored.last_entry
            && others.iter().all(|other| it.lost.contains(&other.id))
    });
    let observation = if earlier.is_some() {
        Duration::ZERO
    } else {
        OBSERVATION
    };
    let has_witness = stored.membership.witness().is_some();
    // Even a single member needs its witness.
    let is_alone_with_witness = has_witness && others.iter().all(|it| it.is_learner);
    let is_counted = !own.is_learner && !is_alone_with_witness;
    // A drill does not affect running members, so it needs no proof that they are lost.
    if !options.drill
        && let Err(error) = prove_loss(host, &others, is_counted, observation).await
    {
        // A running member may already have recovered without this one, which is the more useful
        // error.
        Box::pin(PeerPorts::new(host, config)?.require_membership(stored)).await?;
        return Err(error);
    }
    let mut fence = None;
    if has_witness && earlier.is_none() && !options.drill {
        let (peers, is_named) = (
            PeerPorts::new(host, config)?,
            options.remove_voters.is_some(),
        );
        fence = Some(Box::pin(plan_fence(host, peers, stored, own, is_named)).await?);
        // The other member may have returned during the wait.
        prove_loss(host, &others, is_counted, Duration::ZERO).await?;
    }
    let mut progress = Progress {
        lost: others.iter().map(|it| it.id).collect(),
        peer_urls: own.peer_urls.clone(),
        phase: Phase::Begun,
        units,
        is_drill: options.drill,
        last_entry: stored.last_entry,
    };
    if earlier.is_some_and(|it| it.phase == Phase::Staged) && is_staged(config) {
        progress.phase = Phase::Staged;
        return Ok((progress, None));
    }
    let witness = has_witness.then(|| "the witness".to_owned());
    let copy = DataCopy {
        fence,
        without: others.iter().map(label).chain(witness).collect(),
        seen: revisions::of_history(host, config).await?,
        omit_damaged: options.omit_damaged,
        was_started: service::is_started(MEMBER).await?,
    };
    Ok((progress, Some(copy)))
}

impl DataCopy {
    fn create(&self, host: &Host, config: &Config, progress: &Progress) -> Outcome {
        // Read the data again, because the member's log may have grown between the plan and the
        // stop.
        let mut stored = data::salvaged(config)?.ok_or("this host's member has no data")?;
        undo_uncommitted_removals(&mut stored);
        clear(config)?;
        let staged: Vec<_> = staging(config).into_iter().map(|(_, data)| data).collect();
        let (member_dir, wal_dir) = match &staged[..] {
            [wal_dir, member_dir] => (member_dir.clone(), wal_dir.clone()),
            _ => {
                let inner = config
                    .member
                    .wal_dir()
                    .strip_prefix(config.member.member_dir())?
                    .to_owned();
                (staged[0].clone(), staged[0].join(inner))
            }
        };
        let recovery = Recovery {
            stored: &stored,
            source: (&config.member.member_dir(), &config.member.wal_dir()),
            target: (&member_dir, &wal_dir),
            omit_damaged: self.omit_damaged,
        };
        let revision = if progress.is_drill {
            recovery.run_as(
                ClusterId::of_drill(u16::from_str_radix(&random_hex()[..4], 16)?),
                self.seen,
            )?
        } else {
            recovery.run_above(self.seen)?
        };
        revisions::record(host, revision)?;
        host.report.field("revision", revision);
        let staged = Progress {
            phase: Phase::Staged,
            last_entry: stored.last_entry,
            ..progress.clone()
        };
        host.write_journal(RECOVERY, &staged)
    }
}

/// The members whose peer port accepts connections.
pub(crate) async fn running(members: &[ClusterMember]) -> Vec<&ClusterMember> {
    let probes = members
        .iter()
        .map(async |it| reach(&it.peer_urls).await.ok().map(|()| it));
    join_all(probes).await.into_iter().flatten().collect()
}

async fn prove_loss(
    host: &Host,
    others: &[ClusterMember],
    is_voter: bool,
    observation: Duration,
) -> Outcome {
    let votes = |members: &[&ClusterMember]| {
        usize::from(is_voter) + members.iter().filter(|it| !it.is_learner).count()
    };
    let voters = votes(&others.iter().collect::<Vec<_>>());
    let began = Instant::now();
    loop {
        let running = running(others).await;
        let names = running
            .iter()
            .map(|it| label(it))
            .collect::<Vec<_>>()
            .join(", ");
        if Votes::new(votes(&running), voters).have_quorum() {
            return Err(format!(
                "quorum is not lost: {} of {voters} voting members are available{}. Replace a dead member with etcd \
                 cluster join - <<< TOKEN --replace NAME; for other problems, see etcdctl doctor",
                votes(&running),
                if is_voter { ", counting this one" } else { "" }
            )
            .into());
        }
        if !running.is_empty() {
            return Err(format!(
                "{names} survived too. Recover on a voter if one is left, and otherwise on a standby. Among several, choose the one with the latest entry: run systemctl stop etcd.socket etcd on all of them, and \
                 compare what this command prints on each with --dry-run"
            )
            .into());
        }
        if began.elapsed() >= observation {
            return Ok(());
        }
        host.report.waiting(format!(
            "{} s to confirm that no other member is reachable",
            observation.as_secs()
        ));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
