//! `etcd cluster restore`: restores next to the data, then swaps the directories.
//!
//! A restore discards writes, so it runs once for each request: a command that names the state from which the member's data already
//! comes changes no data, unless it has `--again`. ADR 51 has the rules.

use std::cell::RefCell;

use super::api::{Api, label};
use super::arguments::Restore;
use super::backup::{ARCHIVER, TIMER};
use super::host::{Host, Outcome};
use super::network::reach;
use super::plan::{Plan, Steps};
use super::recover::{self, running};
use super::restore_journal::{self as journal, Details, Phase, Progress};
use super::restore_members::{current_members, members_of, own_member};
use super::restore_source::{LATEST_SUFFIX, RestoreSource, key_arguments};
use super::restore_staging::{Staging, check_space};
use super::service::{self, MEMBER};
use super::settings::initial_cluster;
use super::staging::{discard, is_staged};
use super::{data, revisions};
use etcd_archive::{Target, local};
use etcd_base::types::ClusterId;
use etcd_config::Config;
use etcd_core::membership::Votes;
use etcd_pki::{ClusterMember, now, random_hex, time_text};
use etcd_utl::restore::{RestorePoint, cluster_id};

/// The journal entry that says that `--prepare` has stopped the member.
const PREPARED: &str = "prepared";
const UNITS: [&str; 3] = [MEMBER, TIMER, ARCHIVER];
/// For this long after a restore, the same relative time is taken for a repetition of that command.
const RELATIVE_TIME_SECONDS: i64 = 3600;

pub(super) enum RestorePlan {
    Prepare,
    Restore(Box<Restoration>),
}

pub(super) struct Restoration {
    config: Config,
    progress: RefCell<Progress>,
    work: Work,
}

enum Work {
    New(Box<Staging>),
    /// An interrupted run has staged the data.
    Resume,
    /// The member runs on that restore. `units`: those that an abandoned one has stopped.
    Repetition {
        units: Vec<String>,
        has_token: bool,
    },
}

pub(super) async fn plan(host: &Host, options: Restore) -> Outcome<RestorePlan> {
    host.begin()?;
    service::require(&[MEMBER]).await?;
    let config = host.service_config()?.config;
    // The report says what is done.
    etcd_ctl::log::disable();
    let source = RestoreSource::new(host, &options)?;
    if options.prepare {
        data::check_movable(&config)?;
        check_space(&config, source.check_readable(host, &config).await?)?;
        return Ok(RestorePlan::Prepare);
    }
    let (progress, work) = Box::pin(decide(host, &config, options, source)).await?;
    let progress = RefCell::new(progress);
    Ok(RestorePlan::Restore(Box::new(Restoration {
        config,
        progress,
        work,
    })))
}

async fn decide(
    host: &Host,
    config: &Config,
    options: Restore,
    mut source: RestoreSource,
) -> Outcome<(Progress, Work)> {
    let latest = journal::latest(host)?;
    let own_id = data::metadata(config).map(|metadata| metadata.cluster_id);
    let has_data = matches!(data::stored(config), Ok(Some(_)));
    let completed = latest.clone().and_then(Progress::completed);
    let completed = completed.filter(|earlier| has_data && id_of(earlier).ok() == own_id);
    let unfinished = latest.filter(|latest| latest.phase != Phase::Done);
    let is_recent = |earlier: &Progress| now() - earlier.time < RELATIVE_TIME_SECONDS;

    if let Some(earlier) = &unfinished
        && source.has_arguments_of(earlier)
        && has_options_of(&options, earlier)
    {
        let former = source.former_time(earlier, &options);
        let details = earlier.details.as_ref();
        let is_added = options.again && details.is_none_or(|details| !details.again);
        let has_moved =
            former.is_some() || source.target() == Some(Target::Latest) && completed.is_some();
        let is_resumed = !has_moved || is_recent(earlier);
        // Staged data that has not replaced the old can still follow other options.
        let is_altered = earlier.phase == Phase::Staged
            && (earlier.alone != options.alone
                || earlier.is_first == options.initial_cluster_token.is_some()
                || details.is_some_and(|details| details.bump_revision != options.bump_revision));
        if is_resumed
            && !is_added
            && !is_altered
            && is_resumable(config, earlier, completed.is_some()).await?
        {
            if earlier.phase == Phase::Staged && earlier.is_first {
                require_stopped(config, &members_of(&earlier.cluster)?, &source, &options).await?;
            }
            return Ok((earlier.clone(), Work::Resume));
        }
        if let (RestorePoint::Archive { wanted, .. }, Some(former), true) =
            (&mut source.point, former, is_resumed)
        {
            wanted.target = Target::Time(former);
        }
    }

    let mut units = journal::stopped_units(host)?;
    let repeated = completed.as_ref().filter(|earlier| {
        let sheds_others = options.alone && !earlier.alone && !others(config).is_empty();
        !options.again && !sheds_others && has_options_of(&options, earlier)
    });
    let repetition = async |earlier: &Progress, units| {
        let (others, has_token) = (others(config), options.initial_cluster_token.is_some());
        // Without a command for them, they would stay stopped.
        if !has_token
            && earlier.command.is_none()
            && !others.is_empty()
            && running(&others).await.is_empty()
        {
            return Outcome::Err(format!(
                "this was restored at {}. To discard the writes since then, pass --again; otherwise start the other members",
                time_text(earlier.time)
            ).into());
        }
        if earlier.is_short() {
            host.report.note("that restore ended before its target. If the archive has been completed since, pass --again");
        }
        Ok((earlier.clone(), Work::Repetition { units, has_token }))
    };
    // The command that this member has printed names the state in its own way.
    if let Some(earlier) =
        repeated.filter(|earlier| earlier.is_first && options.initial_cluster_token.is_some())
    {
        return repetition(earlier, units).await;
    }
    // This needs no archive, whose retention may have removed the target since.
    if let Some(earlier) = repeated.filter(|earlier| source.has_arguments_of(earlier)) {
        match source.former_time(earlier, &options) {
            None if source.target() != Some(Target::Latest) => {
                return repetition(earlier, units).await;
            }
            Some(former) if is_recent(earlier) => {
                return Err(format!(
                    "this command has already restored {}, and names another time now. To discard the writes since then, pass --again",
                    local(former)
                )
                .into());
            }
            _ => {}
        }
    }
    let member = revisions::of_member(host, config).await?;
    let details = completed.iter().flat_map(|earlier| &earlier.details);
    let mut predecessors: Vec<_> = details
        .flat_map(|details| details.predecessors.clone())
        .collect();
    let found = source
        .find(host, config, member.as_ref(), &predecessors)
        .await?;
    predecessors.extend(own_id.map(|id| id.0));
    let has_state = |earlier: &&Progress| {
        earlier
            .details
            .as_ref()
            .is_some_and(|details| details.state == found.state)
    };
    if let Some(earlier) = repeated.filter(has_state) {
        return repetition(earlier, units).await;
    }

    // An abandoned restore may have set the data aside.
    let vacated = unfinished
        .as_ref()
        .filter(|_| !has_data)
        .map(|earlier| &earlier.cluster);
    let mut members = match options.initial_cluster.as_ref().or(vacated) {
        Some(cluster) => members_of(cluster)?,
        None => current_members(host, config)?,
    };
    members.sort_by(|one, other| one.name.cmp(&other.name));
    // The first member already runs on the restored data when the others follow.
    let is_first = options.initial_cluster_token.is_none();
    if is_first {
        require_stopped(config, &members, &source, &options).await?;
    }
    members.retain(|member| !options.alone || member.name == config.member.name);
    let started = service::started(&UNITS).await?;
    units.retain(|unit| !started.contains(&&**unit));
    units.extend(started.iter().map(ToString::to_string));
    let token = options.initial_cluster_token.clone();
    let suffix = if source.is_latest { LATEST_SUFFIX } else { "" };
    let progress = Progress {
        source: source.arguments.clone(),
        sha256: source.sha256.clone(),
        alone: options.alone,
        token: token
            .unwrap_or_else(|| format!("{}-{}{suffix}", config.cluster.token, &random_hex()[..12])),
        is_first,
        cluster: initial_cluster(members.iter().map(|it| (&*it.name, &it.peer_urls[..]))),
        units,
        phase: Phase::Begun,
        command: None,
        time: now(),
        details: Some(Details {
            state: found.state.clone(),
            bump_revision: options.bump_revision,
            again: options.again,
            is_short: false,
            predecessors,
            last_entry: None,
        }),
        previous: completed.map(|earlier| {
            Box::new(Progress {
                phase: Phase::Done,
                ..earlier
            })
        }),
    };
    own_member(config, &progress)?;
    data::check_movable(config)?;
    // Raft's safety depends on a member never forgetting its votes and entries.
    if Some(id_of(&progress)?) == own_id || journal::tokens(host)?.contains(&progress.token) {
        return Err("this member has already taken part in that restore, and cannot go back to its start: replace it with etcd \
                    cluster join TOKEN --replace NAME, or begin a new restore"
            .into());
    }
    let staging = Staging::plan(
        host,
        config,
        options,
        (source, found),
        member,
        unfinished.is_some(),
    )
    .await?;
    Ok((progress, Work::New(Box::new(staging))))
}

/// Whether the options other than the source ask for nothing that an earlier restore has not done.
fn has_options_of(options: &Restore, earlier: &Progress) -> bool {
    let members = |cluster: &str| {
        let mut members = members_of(cluster).unwrap_or_default();
        members.sort_by(|one, other| one.name.cmp(&other.name));
        members
    };
    let (token, restored) = (
        options.initial_cluster_token.as_ref(),
        members(&earlier.cluster),
    );
    let bump = earlier
        .details
        .as_ref()
        .and_then(|details| details.bump_revision);
    token.map_or(!earlier.is_short() || options.accept_earlier, |token| {
        *token == earlier.token
    }) && options
        .initial_cluster
        .as_ref()
        .is_none_or(|cluster| members(cluster) == restored)
        && (!options.alone || restored.len() == 1)
        && (token.is_none() || bump.is_none() || bump == options.bump_revision)
}

/// Whether the data that an interrupted restore has created is there, and current.
async fn is_resumable(config: &Config, earlier: &Progress, is_installed: bool) -> Outcome<bool> {
    let staged_after = earlier
        .details
        .as_ref()
        .and_then(|details| details.last_entry);
    Ok(match earlier.phase {
        Phase::Begun | Phase::Done => false,
        // While the old data is in place, its member may have run again.
        Phase::Staged => {
            is_staged(config)
                && service::is_down(MEMBER).await?
                && data::last_entry(config) == staged_after
        }
        Phase::Vacated => {
            let is_put_back = matches!(data::stored(config), Ok(Some(stored)) if !stored.is_unused);
            is_installed || is_staged(config) && !is_put_back
        }
    })
}

fn others(config: &Config) -> Vec<ClusterMember> {
    let stored = data::stored(config).ok().flatten();
    stored
        .map(|stored| recover::others(&stored))
        .unwrap_or_default()
}

/// The ID of the cluster that a restore creates.
fn id_of(progress: &Progress) -> Outcome<ClusterId> {
    let any = members_of(&progress.cluster)?.pop().unwrap_or_default();
    cluster_id(
        &any.name,
        &any.peer_urls.join(","),
        &progress.cluster,
        &progress.token,
    )
}

async fn require_stopped(
    config: &Config,
    members: &[ClusterMember],
    source: &RestoreSource,
    options: &Restore,
) -> Outcome {
    let others = members
        .iter()
        .filter(|member| member.name != config.member.name);
    let others: Vec<_> = others.cloned().collect();
    let names: Vec<_> = running(&others).await.into_iter().map(label).collect();
    if names.is_empty() {
        return Ok(());
    }
    let keys = key_arguments(options);
    let from = shlex::try_join(
        source
            .arguments
            .iter()
            .take(1)
            .chain(&keys)
            .map(String::as_str),
    )?;
    Err(format!(
        "stop all other members first. On {}, run etcd cluster restore --prepare {from}, which checks that the host can read \
         the backup. If one of them has been restored already, run the command that it printed",
        names.join(", ")
    )
    .into())
}

impl Plan for RestorePlan {
    fn list<'a>(&'a self, host: &'a Host, steps: &mut Steps<'a>) -> Outcome {
        match self {
            Self::Restore(restoration) => return restoration.list(host, steps),
            Self::Prepare => steps.then(async {
                if service::is_started(MEMBER).await? {
                    host.write_journal(PREPARED, &())?;
                }
                Ok(())
            }),
        }
        steps.stop_member();
        let line = "This host can read the backup. Once all others but one are prepared, restore on that one.";
        Ok(steps.conclude(async move { Ok(host.report.line(line)) }))
    }
}

impl Plan for Restoration {
    fn list<'a>(&'a self, host: &'a Host, steps: &mut Steps<'a>) -> Outcome {
        let (config, planned) = (&self.config, self.progress.borrow().clone());
        let advance = async move |phase| self.progress.borrow_mut().advance(host, phase);
        let stop = |steps: &mut Steps<'a>| {
            // The archiver stops last, so that it uploads the member's last changes.
            steps.stop_member();
            steps.stop(TIMER);
            steps.stop(ARCHIVER);
        };
        match &self.work {
            Work::Repetition { units, has_token } => {
                let time = time_text(planned.time);
                let how = if *has_token {
                    "begin a new restore"
                } else {
                    "pass --again"
                };
                host.report.line(format_args!(
                    "Nothing was changed: this was restored at {time}. To roll back once more, {how}."
                ));
                let is_alone = others(config).is_empty();
                // Otherwise its cluster may have been recovered without it.
                if is_alone || host.read_journal::<()>(PREPARED)?.is_some() {
                    steps.resume_member();
                }
                steps.then(async { host.clear_journal(PREPARED) });
                if is_alone {
                    steps.wait_for(MEMBER);
                }
                steps.resume(units);
                steps.then(async { journal::abandon(host) });
                return self.conclude(steps, 0);
            }
            Work::New(staging) => {
                let (mut stage, mut rollback) = (Steps::new(host), Steps::new(host));
                stage.then(async move {
                    // Both commands stage their data in the same place.
                    host.clear_journal(recover::JOURNAL)?;
                    host.clear_journal(PREPARED)?;
                    advance(Phase::Begun).await
                });
                stop(&mut stage);
                stage.change(
                    format!("restore the data for {}", planned.cluster),
                    async move {
                        let progress = self.progress.borrow().clone();
                        self.progress
                            .replace(staging.run(host, config, progress).await?);
                        advance(Phase::Staged).await
                    },
                );
                rollback.then(async { discard(config) });
                if data::metadata(config).is_some() {
                    rollback.resume(&planned.units);
                    rollback.then(async { journal::abandon(host) });
                }
                steps.attempt(stage, rollback, "The data is unchanged");
            }
            Work::Resume if is_staged(config) => stop(steps),
            Work::Resume => {}
        }
        steps.record_membership(&own_member(config, &planned)?.peer_urls, &planned.cluster);
        if planned.phase < Phase::Vacated {
            steps.set_aside(config, "restore");
        }
        steps.then(async move { advance(Phase::Vacated).await });
        steps.install(config, planned.phase == Phase::Begun);
        // Hosts may have joined a member whose restore was interrupted after its start.
        let has_grown = planned.phase == Phase::Vacated && !others(config).is_empty();
        if !has_grown && members_of(&planned.cluster)?.len() == 1 && host.store.load()?.is_some() {
            steps.continue_alone();
        }
        steps.start_member();
        steps.then(await_member(host, config, planned.clone()));
        steps.resume(&planned.units);
        steps.then(async move { advance(Phase::Done).await });
        if !planned.is_first || members_of(&planned.cluster)?.len() == 1 {
            steps.confirm(format!(
                "Member {} runs on the restored data.",
                config.member.name
            ));
        }
        self.conclude(steps, 2)
    }
}

impl Restoration {
    fn conclude<'a>(&'a self, steps: &mut Steps<'a>, token_uses: usize) -> Outcome {
        let host = steps.host;
        steps.conclude(async {
            let progress = self.progress.borrow();
            let members = members_of(&progress.cluster)?;
            let others = members
                .iter()
                .filter(|it| it.name != self.config.member.name);
            let others: Vec<_> = others.map(label).collect();
            host.report.field("initial_cluster", &*progress.cluster);
            if let Some(command) = &progress.command {
                host.report.line(format_args!(
                    "The cluster serves once a quorum is restored. Run on {}:\n\n    {command}",
                    others.join(", ")
                ));
                host.report.field("command", &**command);
            }
            Ok(())
        });
        if self.progress.borrow().alone && host.store.load()?.is_some() {
            steps.offer_token("join", token_uses)?;
        }
        Ok(())
    }
}

/// A larger cluster is only ready once a quorum has been restored.
async fn await_member(host: &Host, config: &Config, progress: Progress) -> Outcome {
    let (members, own) = (
        members_of(&progress.cluster)?,
        own_member(config, &progress)?,
    );
    let mut wait = service::StartWait::begin();
    while members.len() > 1 && reach(&own.peer_urls).await.is_err() {
        host.check_start(MEMBER, &mut wait).await?;
    }
    if members.len() == 1
        || !progress.is_first
            && Votes::new(running(&members).await.len(), members.len()).have_quorum()
    {
        host.wait_for(MEMBER).await?;
        warn_of_restored_rules(host, config).await?;
    }
    Ok(())
}

async fn warn_of_restored_rules(host: &Host, config: &Config) -> Outcome {
    if let Some(state) = host
        .store
        .load()?
        .filter(|it| host.is_configured(config) && it.own().is_ok())
    {
        if !Api::new(host, &state).is_auth_enabled().await? {
            host.report.note("the restored data has authentication disabled, so every certificate has full access: enable it with etcd cluster init");
        }
        host.compare_encryption().await?;
    }
    Ok(())
}
