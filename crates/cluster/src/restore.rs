//! `etcd cluster restore`: restores next to the data, then swaps the directories.
//!
//! A restore discards writes, so it runs once for each request: a command that names the state from which the member's data already
//! comes changes no data, unless it has `--again`. ADR 51 has the rules.

use std::cell::RefCell;
use std::time::Instant;

use nix::sys::statvfs::statvfs;

use super::api::{Api, label};
use super::arguments::Restore;
use super::backup::{ARCHIVER, TIMER};
use super::host::{Host, Outcome};
use super::network::reach;
use super::plan::{Plan, Steps};
use super::recover::{self, running};
use super::restore_journal::{self as journal, Details, Phase, Progress};
use super::restore_members::{current_members, members_of};
use super::restore_source::{FoundState, RestoreSource, key_arguments, message};
use super::service::{self, MEMBER};
use super::settings::initial_cluster;
use super::staging::{clear, discard, is_staged, staging};
use super::{data, revisions};
use etcd_archive::{Target, local};
use etcd_base::go::HumanBytes;
use etcd_base::types::ClusterId;
use etcd_config::Config;
use etcd_ctl::latest_state::MemberRevision;
use etcd_ctl::recovery_flags;
use etcd_pki::{ClusterMember, now, random_hex, time_text};
use etcd_utl::restore::{DataFormat, RestoreOptions, RestorePoint, cluster_id, restore};
use etcd_utl::{BUMP_MARGIN, Bump};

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
    },
}

struct Staging {
    options: Restore,
    source: RestoreSource,
    found: FoundState,
    /// The highest revision that clients are known to have seen.
    seen: i64,
    member: Option<MemberRevision>,
    is_running: bool,
}

pub(super) async fn plan(host: &Host, options: Restore) -> Outcome<RestorePlan> {
    host.begin()?;
    service::require(&[MEMBER]).await?;
    let config = host.service_config()?.config;
    // The report says what is done.
    etcd_ctl::log::disable();
    let source = RestoreSource::new(host, &options)?;
    data::check_movable(&config)?;
    if options.prepare {
        source.check_readable(host, &config).await?;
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
        let is_added = options.again && details.is_some_and(|details| !details.again);
        let is_resumed = former.is_none() || is_recent(earlier);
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

    let mut units = unfinished
        .as_ref()
        .map(|earlier| earlier.units.clone())
        .unwrap_or_default();
    let repeated = completed
        .as_ref()
        .filter(|earlier| !options.again && has_options_of(&options, earlier));
    let repetition = |earlier: &Progress, units| Ok((earlier.clone(), Work::Repetition { units }));
    // The command that this member has printed names the state in its own way.
    if let Some(earlier) =
        repeated.filter(|earlier| earlier.is_first && options.initial_cluster_token.is_some())
    {
        return repetition(earlier, units);
    }
    // This needs no archive, whose retention may have removed the target since.
    if let Some(earlier) = repeated.filter(|earlier| source.has_arguments_of(earlier)) {
        match source.former_time(earlier, &options) {
            None if source.target() != Some(Target::Latest) => return repetition(earlier, units),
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
    let found = source.find(host, config, member.as_ref()).await?;
    let has_state = |earlier: &&Progress| {
        earlier
            .details
            .as_ref()
            .is_some_and(|details| details.state == found.state)
    };
    if let Some(earlier) = repeated.filter(has_state) {
        return repetition(earlier, units);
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
    let progress = Progress {
        source: source.arguments.clone(),
        sha256: source.sha256.clone(),
        alone: options.alone,
        token: token.unwrap_or_else(|| format!("{}-{}", config.cluster.token, &random_hex()[..12])),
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
    // Raft's safety depends on a member never forgetting its votes and entries.
    if Some(id_of(&progress)?) == own_id || journal::tokens(host)?.contains(&progress.token) {
        return Err("this member has already taken part in that restore, and cannot go back to its start: replace it with etcd \
                    cluster join TOKEN --replace NAME, or begin a new restore"
            .into());
    }
    check_space(config, &found)?;
    let mut seen = member.as_ref().map_or(0, |member| member.revision);
    check_bump(&options, &found, seen)?;
    if options.bump_revision.is_none() {
        seen = seen.max(revisions::of_history(host, config).await?);
    }
    if options.bump_revision == Some(0) && seen > *found.revisions.end() {
        host.report.note(format!(
            "the revision goes back from {seen}: restart all clients that watch or cache keys"
        ));
    } else if options.bump_revision.is_none()
        && options.snapshot.is_some()
        && seen < *found.revisions.end()
    {
        host.report.note(
            "this host knows no revision after the snapshot's. If the cluster was restored or recovered after it was taken, restart \
             all clients that watch or cache keys",
        );
    }
    let is_running = started.contains(&MEMBER);
    Ok((
        progress,
        Work::New(Box::new(Staging {
            options,
            source,
            found,
            seen,
            member,
            is_running,
        })),
    ))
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
    token.is_none_or(|token| *token == earlier.token)
        && options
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
                && last_entry(config).is_none_or(|last| Some(last) == staged_after)
        }
        Phase::Vacated => is_installed || is_staged(config),
    })
}

fn has_others(config: &Config) -> bool {
    matches!(data::stored(config), Ok(Some(stored)) if stored.membership.members().count() > 1)
}

fn last_entry(config: &Config) -> Option<(u64, u64)> {
    Some(data::stored(config).ok()??.last_entry)
}

fn own_member(config: &Config, progress: &Progress) -> Outcome<ClusterMember> {
    let (name, cluster) = (&config.member.name, &progress.cluster);
    let own = members_of(cluster)?
        .into_iter()
        .find(|member| member.name == *name);
    Ok(own.ok_or_else(|| format!("this member, {name}, is not in {cluster}"))?)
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

/// Only rejects what certainly does not fit.
fn check_space(config: &Config, found: &FoundState) -> Outcome {
    let member_dir = config.member.member_dir();
    let disk = member_dir.ancestors().find_map(|path| statvfs(path).ok());
    let free = disk.map(|disk| disk.blocks_free().saturating_mul(disk.fragment_size()));
    match free.zip(found.bytes) {
        Some((free, needed)) if free < needed && !is_staged(config) => Err(format!(
            "the restored data needs at least {} next to {}, but {} are free: make room, such as by deleting data that was set aside",
            HumanBytes(needed),
            member_dir.display(),
            HumanBytes(free)
        )
        .into()),
        _ => Ok(()),
    }
}

/// Fails if `--bump-revision` leads to revisions that this host's member has served.
fn check_bump(options: &Restore, found: &FoundState, seen: i64) -> Outcome {
    let Some(amount) = options.bump_revision.filter(|amount| *amount > 0) else {
        return Ok(());
    };
    let highest = found.revisions.end().checked_add_unsigned(amount);
    let highest = highest.ok_or("--bump-revision is too large")?;
    if options.initial_cluster_token.is_none() {
        if highest > seen {
            return Ok(());
        }
        return Err(format!(
            "--bump-revision={amount} leads to revision {highest} at most, but clients may have seen revision {seen}: leave that flag out"
        )
        .into());
    }
    // The first member chooses a multiple. A member that has begun the same restore by mistake has it too, without any write.
    let chosen = highest - highest % BUMP_MARGIN;
    let is_automatic = chosen >= found.revisions.start().saturating_add_unsigned(amount);
    if is_automatic && seen > chosen {
        return Err(format!(
            "that restore starts at revision {chosen}, but this member has served revision {seen}: the command is outdated, or the first \
             member had missed an earlier restore. To roll back, begin a new restore on this host"
        )
        .into());
    }
    Ok(())
}

impl Plan for RestorePlan {
    fn list<'a>(&'a self, host: &'a Host, steps: &mut Steps<'a>) -> Outcome {
        match self {
            Self::Restore(restoration) => return restoration.list(host, steps),
            Self::Prepare => steps.stop_member(),
        }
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
            Work::Repetition { units } => {
                let (time, how) = (
                    time_text(planned.time),
                    if planned.is_first {
                        "pass --again"
                    } else {
                        "begin a new restore"
                    },
                );
                host.report.line(format_args!(
                    "Nothing was changed: this was restored at {time}. To roll back once more, {how}."
                ));
                // A repeated --prepare has stopped it.
                steps.start(MEMBER);
                if !has_others(config) {
                    steps.wait_for(MEMBER);
                }
                start(steps, units);
                steps.then(async { journal::abandon(host) });
                return self.conclude(steps, 0);
            }
            Work::New(staging) => {
                let (mut stage, mut rollback) = (Steps::new(host), Steps::new(host));
                stage.then(async move {
                    // Both commands stage their data in the same place.
                    host.clear_journal(recover::JOURNAL)?;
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
                    start(&mut rollback, &planned.units);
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
        let has_grown = planned.phase == Phase::Vacated && has_others(config);
        if !has_grown && members_of(&planned.cluster)?.len() == 1 && host.store.load()?.is_some() {
            steps.continue_alone();
        }
        steps.start_member();
        steps.then(await_member(host, config, planned.clone()));
        start(steps, &planned.units);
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

fn start(steps: &mut Steps<'_>, units: &[String]) {
    for unit in UNITS
        .into_iter()
        .filter(|unit| units.iter().any(|name| name == unit))
    {
        steps.start(unit);
    }
}

/// A larger cluster is only ready once a quorum has been restored.
async fn await_member(host: &Host, config: &Config, progress: Progress) -> Outcome {
    let (members, own) = (
        members_of(&progress.cluster)?,
        own_member(config, &progress)?,
    );
    let (began, mut shown) = (Instant::now(), Instant::now());
    while members.len() > 1 && reach(&own.peer_urls).await.is_err() {
        host.check_start(MEMBER, began, &mut shown).await?;
    }
    if members.len() == 1 || !progress.is_first && running(&members).await.len() > members.len() / 2
    {
        host.wait_for(MEMBER).await?;
        warn_if_open(host, config).await?;
    }
    Ok(())
}

async fn warn_if_open(host: &Host, config: &Config) -> Outcome {
    if let Some(state) = host
        .store
        .load()?
        .filter(|it| host.is_configured(config) && it.own().is_ok())
        && !Api::new(host, &state).is_auth_enabled().await?
    {
        host.report.note("the restored data has authentication disabled, so every certificate has full access: enable it with etcd cluster init");
    }
    Ok(())
}

impl Staging {
    /// Creates the data next to that of the stopped member.
    async fn run(&self, host: &Host, config: &Config, mut progress: Progress) -> Outcome<Progress> {
        let (options, own) = (&self.options, own_member(config, &progress)?);
        clear(config)?;
        let (mut data_dir, mut wal_dir) = (String::new(), String::new());
        for (directory, data) in staging(config) {
            let option = if directory == data {
                &mut wal_dir
            } else {
                &mut data_dir
            };
            *option = directory.display().to_string();
        }
        // For the new revision, the margin covers the writes since the plan.
        let is_stale = self.is_running
            && (self.member.is_none() || self.source.target() == Some(Target::Latest));
        let member = is_stale
            .then(|| revisions::of_data(config))
            .flatten()
            .or(self.member.clone());
        let served = member.as_ref().map_or(0, |member| member.revision);
        check_bump(options, &self.found, served)?;
        let restored = restore(RestoreOptions {
            point: self.source.point.clone(),
            keys: self.source.keys.clone(),
            members: Vec::from_iter(member.map(|member| self.found.as_successor(member))),
            variables: host.backup_variables()?,
            name: own.name.clone(),
            peer_urls: own.peer_urls.join(","),
            initial_cluster: progress.cluster.clone(),
            initial_cluster_token: progress.token.clone(),
            data_dir,
            wal_dir,
            bump: match options.bump_revision {
                None => Bump::Above(self.seen.max(served)),
                Some(0) => Bump::None,
                Some(amount) => Bump::By(amount),
            },
            format: DataFormat::Native,
            skip_hash_check: false,
            omit_damaged: false,
            disable_auth: false,
            initial_memory_map_size: 0,
        });
        let restored = Box::pin(restored).await.map_err(message)?;
        if let Some(reason) = &restored.shortfall {
            host.report.note(format!(
                "this is an earlier state than the target: {reason}"
            ));
        }
        if let Some((revision, time)) = restored.recovered {
            let age = recovery_flags::age(time);
            host.report.line(format_args!(
                "The archived state is revision {revision} of {}, {age} ago.",
                local(time)
            ));
            host.report.field("recovery_point", time.to_string());
        }
        let revision = restored
            .recovered
            .map_or(*self.found.revisions.end(), |(revision, _)| revision);
        let revision = revision.saturating_add_unsigned(restored.revision_bump);
        revisions::record(host, revision.max(self.seen))?;
        if let Some(details) = &mut progress.details {
            details.last_entry = last_entry(config);
        }
        if !progress.is_first || restored.others.is_empty() {
            return Ok(progress);
        }
        let mut words = restored.point.arguments();
        words.extend([
            format!("--bump-revision={}", restored.revision_bump),
            format!("--initial-cluster={}", progress.cluster),
            format!("--initial-cluster-token={}", progress.token),
        ]);
        words.extend(key_arguments(options));
        words.extend(progress.sha256.iter().map(|it| format!("--sha256={it}")));
        let words = shlex::try_join(words.iter().map(String::as_str))?;
        progress.command = Some(format!("etcd cluster restore {words}"));
        Ok(progress)
    }
}
