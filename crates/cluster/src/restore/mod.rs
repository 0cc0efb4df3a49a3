//! `etcd cluster restore`: restores next to the data, then swaps the directories.
//!
//! A restore discards writes, so it runs once for each request: a command that names the state from
//! which the member's data already comes changes no data, unless it has `--again`. [`decide`] has
//! the rules.

mod access;
mod decision;
pub(crate) mod drill;
mod fence;
mod members;
mod new_data;
pub(crate) mod recover;
mod source;
mod staging;

use std::cell::RefCell;

use super::api::label;
use super::arguments::Restore;
use super::backup::{ARCHIVER, TIMER};
use super::host::{Host, Outcome};
use super::plan::{Plan, Steps};
use crate::backup::revisions;
use crate::host::network::reach;
use crate::host::restore_journal::{self as journal, Details, Phase, Progress, RestoredAccess};
use crate::host::service::{self, MEMBER};
use crate::host::settings::initial_cluster;
use crate::{data, standby};
use decision::{Earlier, Facts, RestoreVerdict, Wanted, decide};
use etcd_archive::{Target, local};
use etcd_base::types::ClusterId;
use etcd_config::Config;
use etcd_core::membership::Votes;
use etcd_pki::{ClusterMember, now, random_hex, time_text};
use etcd_platform::diagnostic::shell_command;
use etcd_platform::logging;
use etcd_tools::latest_state::MemberRevision;
use etcd_tools::utl::restore::{RestorePoint, cluster_id};
use members::{current_members, members_of, own_member};
use new_data::{Staging, check_space};
use recover::running;
use source::{FoundState, RestoreSource, key_arguments, named_time};
use staging::{discard, is_staged};

/// The journal entry that says that `--prepare` has stopped the member.
const PREPARED: &str = "prepared";
const UNITS: [&str; 3] = [MEMBER, TIMER, ARCHIVER];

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
    /// The member already runs on the requested restore. `units` are the units that an abandoned
    /// restore has stopped.
    Repetition {
        units: Vec<String>,
        has_token: bool,
    },
}

pub(super) async fn plan(host: &Host, options: Restore) -> Outcome<RestorePlan> {
    host.begin()?;
    service::require(&[MEMBER]).await?;
    let config = host.service_config()?.config;
    // The restore's log is not needed, because the command's report lists the steps.
    logging::set_logger(logging::Logger::silent());
    let source = RestoreSource::new(host, &options)?;
    if options.prepare {
        data::check_movable(&config)?;
        check_space(&config, source.check_readable(host, &config).await?)?;
        return Ok(RestorePlan::Prepare);
    }
    let (progress, work) = Box::pin(plan_work(host, &config, options, source)).await?;
    let progress = RefCell::new(progress);
    Ok(RestorePlan::Restore(Box::new(Restoration {
        config,
        progress,
        work,
    })))
}

/// Gathers what [`decide`] needs, except the state in the source.
async fn facts<'a>(
    host: &Host,
    config: &Config,
    options: &'a Restore,
    source: &RestoreSource,
) -> Outcome<Facts<'a>> {
    let latest = journal::latest(host)?;
    let own_id = data::metadata(config).map(|metadata| metadata.cluster_id);
    let has_data = matches!(data::stored(config), Ok(Some(_)));
    let completed = latest.clone().and_then(Progress::completed);
    let completed = completed.filter(|earlier| has_data && id_of(earlier).ok() == own_id);
    let unfinished = latest.filter(|latest| latest.phase != Phase::Done);
    let is_resumable = match &unfinished {
        Some(earlier) => is_resumable(config, earlier, completed.is_some()).await?,
        None => false,
    };
    let others = others(config);
    // Unreachable hosts take a timeout, so they are only probed where that matters.
    let is_unprinted = completed.as_ref().is_some_and(|it| it.command.is_none());
    let earlier = |progress: Progress| Earlier {
        has_same_arguments: source.has_arguments_of(&progress),
        named_time: named_time(&progress, options),
        progress,
    };
    Ok(Facts {
        options,
        wanted: match source.target() {
            Some(Target::Latest) => Wanted::Latest,
            Some(Target::Time(time)) => Wanted::Time(time),
            _ => Wanted::Fixed,
        },
        now: now(),
        completed: completed.map(earlier),
        unfinished: unfinished.map(earlier),
        is_resumable,
        has_others: !others.is_empty(),
        are_others_stopped: is_unprinted && running(&others).await.is_empty(),
        state: None,
    })
}

async fn plan_work(
    host: &Host,
    config: &Config,
    options: Restore,
    mut source: RestoreSource,
) -> Outcome<(Progress, Work)> {
    let mut facts = facts(host, config, &options, &source).await?;
    let [completed, unfinished] =
        [&facts.completed, &facts.unfinished].map(|it| it.clone().map(|it| it.progress));
    let mut looked_up = None;
    if let RestoreVerdict::LookUp(time) = decide(&facts) {
        if let (RestorePoint::Archive { wanted, .. }, Some(time)) = (&mut source.point, time) {
            wanted.target = Target::Time(time);
        }
        let member = revisions::of_member(host, config).await?;
        let found = source
            .find(
                host,
                config,
                member.as_ref(),
                &predecessors(completed.as_ref()),
            )
            .await?;
        facts.state = Some(found.state.clone());
        looked_up = Some((found, member));
    }
    match (decide(&facts), completed, unfinished, looked_up) {
        (RestoreVerdict::Resume, _, Some(earlier), _) => {
            if earlier.phase == Phase::Staged && earlier.is_first {
                require_stopped(host, config, &members_of(&earlier.cluster)?, &source, &options).await?;
            }
            Ok((earlier, Work::Resume))
        }
        (RestoreVerdict::Repeat, Some(earlier), ..) => {
            if earlier.is_short() {
                host.report.note("that restore ended before its target. If the archive has been completed since, pass --again");
            }
            let (units, has_token) = (journal::stopped_units(host)?, options.initial_cluster_token.is_some());
            Ok((earlier, Work::Repetition { units, has_token }))
        }
        (RestoreVerdict::RejectStoppedOthers, Some(earlier), ..) => Err(format!(
            "this was restored at {}. To discard the writes since then, pass --again; otherwise start the other members",
            time_text(earlier.time)
        )
        .into()),
        (RestoreVerdict::RejectMovedTime(former), ..) => Err(format!(
            "this command has already restored {}, and names another time now. To discard the writes since then, pass --again",
            local(former)
        )
        .into()),
        (RestoreVerdict::New, completed, unfinished, Some((found, member))) => {
            plan_new(host, config, options, (source, found), member, [completed, unfinished]).await
        }
        (verdict, ..) => Err(format!("internal error: the verdict {verdict:?} contradicts its facts").into()),
    }
}

/// The IDs of the clusters that a restore and those before it have replaced.
fn predecessors(completed: Option<&Progress>) -> Vec<u64> {
    let details = completed.and_then(|earlier| earlier.details.as_ref());
    details
        .map(|it| it.predecessors.clone())
        .unwrap_or_default()
}

async fn plan_new(
    host: &Host,
    config: &Config,
    options: Restore,
    (source, found): (RestoreSource, FoundState),
    member: Option<MemberRevision>,
    [completed, unfinished]: [Option<Progress>; 2],
) -> Outcome<(Progress, Work)> {
    let own_id = data::metadata(config).map(|metadata| metadata.cluster_id);
    let has_data = matches!(data::stored(config), Ok(Some(_)));
    let mut predecessors = predecessors(completed.as_ref());
    predecessors.extend(own_id.map(|id| id.0));
    let mut units = journal::stopped_units(host)?;
    // An abandoned restore may have set the data aside.
    let vacated = unfinished
        .as_ref()
        .filter(|_| !has_data)
        .map(|earlier| &earlier.cluster);
    if !options.alone
        && options.initial_cluster.is_none()
        && vacated.is_none()
        && standby::is_standby(host, config, data::stored(config).ok().flatten().as_ref())?
    {
        return Err("this host is a standby, and would become a further voter: restore on a voter, or pass --alone or --initial-cluster".into());
    }
    let mut members = match options.initial_cluster.as_ref().or(vacated) {
        Some(cluster) => members_of(cluster)?,
        None => current_members(host, config, options.alone).await?,
    };
    members.sort_by(|one, other| one.name.cmp(&other.name));
    // The first member already runs on the restored data when the others follow.
    let is_first = options.initial_cluster_token.is_none();
    if is_first {
        require_stopped(host, config, &members, &source, &options).await?;
    }
    members.retain(|member| !options.alone || member.name == config.member.name);
    let started = service::started(&UNITS).await?;
    units.retain(|unit| !started.contains(&&**unit));
    units.extend(started.iter().map(ToString::to_string));
    let token = options.initial_cluster_token.clone();
    let suffix = source.token_suffix(&found, member.as_ref());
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
            access: RestoredAccess::default(),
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
    if matches!(data::stored(config), Ok(Some(stored)) if stored.membership.witness().is_some()) {
        host.report.note("a restore drops the witness: once both members run, add it again with etcd cluster witness add, unless ETCD_WITNESS does");
    }
    // Raft's safety depends on a member never forgetting its votes and entries.
    if Some(id_of(&progress)?) == own_id || journal::tokens(host)?.contains(&progress.token) {
        return Err("this member has already taken part in that restore, and cannot go back to its start: replace it with etcd \
                    cluster join - <<< TOKEN --replace NAME, or begin a new restore"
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
        .map(|stored| data::others(&stored))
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

/// Fails if other members are running. A dry run only adds a note, so that a target can be checked
/// before the quorum is given up.
async fn require_stopped(
    host: &Host,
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
    let from = shell_command(&Vec::from_iter(
        source.arguments.iter().take(1).chain(&keys),
    ));
    let advice = format!(
        "stop all other members first. On {}, run etcd cluster restore --prepare {from}, which checks that the host can read \
         the backup. If you have already begun the restore on another host, run the command that it printed here instead",
        names.join(", ")
    );
    if host.is_dry_run() {
        return Ok(host.report.note(format!("to restore, {advice}")));
    }
    Err(advice.into())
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
        let line = "This host can read the backup. Prepare every host except the one on which you will begin the restore.";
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
                let is_alone = others(config).is_empty();
                // The restore may have been interrupted, and then abandoned for another one.
                let is_unchecked = is_alone
                    && is_last(&planned)?
                    && planned.access().is_some_and(|it| !it.unchecked.is_empty());
                let what = if is_unchecked {
                    "The data is kept"
                } else {
                    "Nothing was changed"
                };
                host.report.line(format_args!(
                    "{what}: this was restored at {time}. To roll back once more, {how}."
                ));
                // A member that was not stopped by `--prepare` stays stopped, because the other
                // members may have recovered without it.
                if is_alone || host.read_journal::<()>(PREPARED)?.is_some() {
                    steps.resume_member();
                }
                steps.then(async { host.clear_journal(PREPARED) });
                if is_alone {
                    steps.wait_for(MEMBER);
                }
                steps.resume(units);
                steps.then(async { journal::abandon(host) });
                if is_unchecked {
                    steps.then(self.protect(host));
                    steps.then(async move { advance(Phase::Done).await });
                }
                return self.conclude(steps, 0);
            }
            Work::New(staging) => {
                let (mut stage, mut rollback) = (Steps::new(host), Steps::new(host));
                stage.then(async move {
                    // Forget an unfinished `recover`, which stages its data in the same place as
                    // `restore`.
                    host.clear_journal(standby::RECOVERY)?;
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
        steps.then(async move {
            let staged = self.progress.borrow().clone();
            if await_member(host, config, staged).await? {
                self.protect(host).await?;
            }
            Ok(())
        });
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
    async fn protect(&self, host: &Host) -> Outcome {
        let restored = self.progress.borrow().access().cloned().unwrap_or_default();
        access::protect(host, &self.config, &restored.kept).await?;
        if let Some(details) = &mut self.progress.borrow_mut().details {
            details.access.unchecked.clear();
        }
        Ok(())
    }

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

/// Whether no other host can follow this one, and put the protections back in its place.
fn is_last(progress: &Progress) -> Outcome<bool> {
    let restored = if progress.is_first { 1 } else { 2 };
    Ok(members_of(&progress.cluster)?.len() <= restored)
}

/// Waits for the member to start. Readiness needs a quorum, so it is awaited only once enough
/// members have been restored. Returns whether the member is ready.
async fn await_member(host: &Host, config: &Config, progress: Progress) -> Outcome<bool> {
    let (members, own) = (
        members_of(&progress.cluster)?,
        own_member(config, &progress)?,
    );
    let mut wait = service::StartWait::begin();
    while members.len() > 1 && reach(&own.peer_urls).await.is_err() {
        host.check_start(MEMBER, &mut wait).await?;
    }
    let is_due = is_last(&progress)?
        || !progress.is_first
            && Votes::new(running(&members).await.len(), members.len()).have_quorum();
    if is_due {
        host.wait_for(MEMBER).await?;
    }
    Ok(is_due)
}
