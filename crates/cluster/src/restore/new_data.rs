//! Chooses the revision of a restore, and creates its data next to the old.

use std::ops::RangeInclusive;

use etcd_base::disk::{RealDisk, capacity};

use super::access;
use super::members::own_member;
use super::source::{FoundState, RestoreSource, key_arguments, later_writes, message};
use super::staging::{clear, is_staged, staging};
use crate::arguments::Restore;
use crate::backup::revisions;
use crate::data;
use crate::host::restore_journal::Progress;
use crate::host::service::{self, MEMBER};
use crate::host::{Host, Outcome};
use etcd_archive::{Target, local};
use etcd_base::go::HumanBytes;
use etcd_config::Config;
use etcd_platform::diagnostic::shell_command;
use etcd_storage::store;
use etcd_tools::latest_state::MemberRevision;
use etcd_tools::recovery_flags;
use etcd_tools::utl::restore::{DataFormat, RestoreOptions, restore};
use etcd_tools::utl::{BUMP_MARGIN, Bump, database_revision};

pub(crate) struct Staging {
    options: Restore,
    source: RestoreSource,
    found: FoundState,
    /// The highest revision that clients are known to have seen.
    seen: i64,
    member: Option<MemberRevision>,
    is_running: bool,
}

impl Staging {
    pub(crate) async fn plan(
        host: &Host,
        config: &Config,
        options: Restore,
        (source, found): (RestoreSource, FoundState),
        member: Option<MemberRevision>,
        follows_unfinished: bool,
    ) -> Outcome<Self> {
        check_space(config, found.bytes)?;
        let mut seen = match &member {
            Some(member) => member.revision,
            // An unfinished restore has recorded a revision that no client has seen.
            None if follows_unfinished => 0,
            // Add one, because clients may have written since the revision was recorded.
            None => revisions::recorded(host)?
                .map(|start| start.saturating_add(1))
                .max(database_revision(&config.member.member_dir()))
                .unwrap_or(0),
        };
        check_bump(&options, &found.revisions, seen)?;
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
        let is_running = service::is_started(MEMBER).await?;
        Ok(Self {
            options,
            source,
            found,
            seen,
            member,
            is_running,
        })
    }

    /// Creates the data next to that of the stopped member.
    pub(crate) async fn run(
        &self,
        host: &Host,
        config: &Config,
        mut progress: Progress,
    ) -> Outcome<Progress> {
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
        // The member may have accepted writes since the plan was made. The bump's margin covers
        // those, so its revision is read again only if it was unknown or the latest state is
        // wanted.
        let is_stale = self.is_running
            && (self.member.is_none()
                || self.source.is_latest
                || self.source.target() == Some(Target::Latest));
        let member = is_stale
            .then(|| revisions::of_data(config))
            .flatten()
            .or(self.member.clone());
        let served = member.as_ref().map_or(0, |member| member.revision);
        let member = member.map(|member| self.found.as_successor(member));
        let restored = restore(RestoreOptions {
            point: self.source.point.clone(),
            keys: self.source.keys.clone(),
            members: Vec::from_iter(member.clone()),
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
            format: Some(DataFormat::Native),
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
        let unbumped = restored
            .recovered
            .map_or(*self.found.revisions.end(), |(revision, _)| revision);
        // Check again with the exact revision, because the plan knew only a range from the
        // archive's file names.
        if let Some(member) = member
            .as_ref()
            .filter(|it| self.source.would_lose(&self.found, it, unbumped))
        {
            return Err(later_writes(member, unbumped).into());
        }
        let revision = unbumped.saturating_add_unsigned(restored.revision_bump);
        check_bump(options, &(unbumped..=unbumped), self.seen.max(served))?;
        revisions::record(host, revision.max(self.seen))?;
        if let Some(details) = &mut progress.details {
            details.last_entry = data::last_entry(config);
            // Data that `etcdutl` has restored has no record here. It shows no choice of an
            // operator until it has had a leader, which ends the first term.
            let has_served = details.last_entry.is_none_or(|(_, term)| term > 1);
            let old = store::peek(&RealDisk, &config.member.member_dir()).ok();
            let old = old.filter(|_| has_served || progress.previous.is_some());
            details.access = access::compare(
                &store::peek(&RealDisk, &restored.member_dir)?.buckets,
                old.as_ref().map(|it| &*it.buckets),
                progress.previous.as_deref().and_then(Progress::access),
            );
            details.is_short = restored.shortfall.is_some();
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
        let words = shell_command(&words);
        progress.command = Some(format!("etcd cluster restore {words}"));
        Ok(progress)
    }
}

/// Fails if the restored data certainly does not fit on the disk. An unknown size passes.
pub(crate) fn check_space(config: &Config, bytes: Option<u64>) -> Outcome {
    let member_dir = config.member.member_dir();
    let disk = member_dir.ancestors().find_map(|path| capacity(path).ok());
    let free = disk.filter(|it| it.total_bytes > 0).map(|it| it.free_bytes);
    match free.zip(bytes) {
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
fn check_bump(options: &Restore, revisions: &RangeInclusive<i64>, seen: i64) -> Outcome {
    let Some(amount) = options.bump_revision.filter(|amount| *amount > 0) else {
        return Ok(());
    };
    let highest = revisions.end().checked_add_unsigned(amount);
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
    // An automatic bump leads to a multiple of `BUMP_MARGIN`. Having exactly that revision is
    // allowed: a member that began the same restore by mistake has it without any write.
    let chosen = highest - highest % BUMP_MARGIN;
    let is_automatic = chosen >= revisions.start().saturating_add_unsigned(amount);
    let chosen = if is_automatic { chosen } else { highest };
    if seen > chosen {
        return Err(format!(
            "that restore starts at revision {chosen}, but this member has served revision {seen}: the command is outdated, or the first \
             member had missed an earlier restore. To roll back, begin a new restore on this host"
        )
        .into());
    }
    Ok(())
}
