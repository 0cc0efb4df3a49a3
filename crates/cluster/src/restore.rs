//! `etcd cluster restore`: restores next to the data, then swaps the directories.

use std::time::Instant;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::api::{self, Api, label};
use super::arguments::Restore;
use super::backup::{ARCHIVER, TIMER};
use super::data;
use super::host::{Host, Outcome};
use super::network::reach;
use super::recover::running;
use super::service::{self, MEMBER};
use super::settings::{initial_cluster, peer_url};
use super::staging::{clear, install, staging};
use etcd_archive::{RecoveryOptions, Target, local};
use etcd_cli::exit::Failure;
use etcd_config::{Config, InitialCluster};
use etcd_ctl::archive_keys::{ReaderKeys, identity_argument};
use etcd_ctl::recovery_flags;
use etcd_ctl::scratch::private_scratch;
use etcd_pki::{ClusterMember, files, now, random_hex, time_text};
use etcd_utl::restore::{DataFormat, RestoreOptions, RestorePoint, restore};
use etcd_utl::{Bump, applied_revision, check_snapshot};

const JOURNAL: &str = "restore";
/// The journal entry with the tokens of all restores on this host.
const TOKENS: &str = "restored";

#[derive(Clone, Copy, PartialEq, PartialOrd, Serialize, Deserialize)]
enum Phase {
    Begun,
    /// The restored data is complete, next to the old.
    Staged,
    /// The old data has been set aside.
    Vacated,
    Done,
}

#[derive(Serialize, Deserialize)]
struct Progress {
    /// The arguments as they were given, by which a repeated command is recognised.
    source: Vec<String>,
    /// The SHA-256 of the snapshot file, if one is restored.
    sha256: Option<String>,
    alone: bool,
    /// Unique to this restore. It determines the cluster ID, so members that missed the restore are rejected.
    token: String,
    /// Whether the restore began on this member.
    is_first: bool,
    /// `name=url,…` of the restored cluster.
    cluster: String,
    /// The units to start again.
    units: Vec<String>,
    phase: Phase,
    /// What the other members have to run.
    command: Option<String>,
    time: i64,
}

pub(super) async fn run(host: &Host, options: Restore) -> Outcome {
    host.begin()?;
    service::require(&[MEMBER]).await?;
    let config = host.service_config()?.config;
    // The report says what is done.
    etcd_ctl::log::disable();
    let source = source(host, &options)?;
    let point = point(host, &options)?;
    let sha256 = checksum(&options)?;
    let variables = host.backup_variables()?;
    let keys = ReaderKeys::new(&options.identity, options.allow_unencrypted, &variables)?;
    if options.prepare {
        return prepare(host, &config, &point, &keys).await;
    }
    let earlier = host.read_journal::<Progress>(JOURNAL)?;
    let mut tokens: Vec<String> = host.read_journal(TOKENS)?.unwrap_or_default();
    let given = options.initial_cluster_token.as_ref();
    let is_same = |it: &Progress| match given {
        Some(token) => it.token == *token,
        None => {
            it.is_first && (&it.source, &it.sha256, it.alone) == (&source, &sha256, options.alone)
        }
    };
    let is_repetition = given.is_some() || (is_fixed(&options) && !options.again);
    let mut progress = match earlier {
        Some(earlier) if is_same(&earlier) && earlier.phase != Phase::Done => earlier,
        Some(earlier)
            if is_same(&earlier)
                && is_repetition
                && matches!(data::stored(&config), Ok(Some(_))) =>
        {
            let (time, how) = (
                time_text(earlier.time),
                if given.is_some() {
                    "begin a new restore"
                } else {
                    "pass --again"
                },
            );
            host.report.line(format_args!(
                "Nothing was changed: this was restored at {time}. To roll back once more, {how}."
            ));
            return conclude(host, &config, &earlier, false).await;
        }
        // Raft's safety depends on a member never forgetting its votes and entries.
        _ if given.is_some_and(|token| tokens.contains(token)) => {
            return Err("this member has already taken part in that restore, and cannot go back to its start: replace it with etcd \
                        cluster join TOKEN --replace NAME, or begin a new restore"
                .into());
        }
        earlier => {
            begin(
                host,
                &config,
                &options,
                (source, sha256),
                (&point, &keys),
                earlier.filter(|it| it.phase != Phase::Done),
            )
            .await?
        }
    };
    let members = members_of(&progress.cluster)?;
    let own = members.iter().find(|it| it.name == config.member.name);
    let own = own.ok_or_else(|| {
        format!(
            "this member, {}, is not in {}",
            config.member.name, progress.cluster
        )
    })?;
    let advance = |progress: &mut Progress, phase| {
        progress.phase = phase;
        host.write_journal(JOURNAL, progress)
    };

    if progress.phase < Phase::Staged {
        advance(&mut progress, Phase::Begun)?;
    }
    if progress.phase < Phase::Vacated {
        // The archiver stops last, so that it uploads the member's last changes.
        host.stop_member().await?;
        host.stop(TIMER).await?;
        host.stop(ARCHIVER).await?;
    }
    if progress.phase < Phase::Staged {
        let what = format!("restore the data for {}", progress.cluster);
        let staged = host.step(what, async {
            progress.command =
                stage(host, &config, &options, (point, keys), &progress, own).await?;
            advance(&mut progress, Phase::Staged)
        });
        if let Err(error) = staged.await {
            staging(&config)
                .iter()
                .try_for_each(|(directory, _)| files::remove(directory))?;
            if matches!(data::stored(&config), Ok(Some(_))) {
                for unit in &progress.units {
                    host.start(unit).await?;
                }
                host.clear_journal(JOURNAL)?;
            }
            return Err(format!("{error}\nThe data is unchanged").into());
        }
    }
    if progress.phase < Phase::Vacated {
        host.set_aside(&config, "restore").await?;
        advance(&mut progress, Phase::Vacated)?;
    }
    if !tokens.contains(&progress.token) {
        tokens.push(progress.token.clone());
        host.write_journal(TOKENS, &tokens)?;
    }
    install(host, &config).await?;
    host.record_membership(&own.peer_urls, progress.cluster.clone())
        .await?;
    if members.len() == 1 && host.store.load()?.is_some() {
        host.continue_alone().await?;
    }
    host.start_member(false).await?;
    // A larger cluster is ready once a quorum has been restored.
    let (began, mut shown) = (Instant::now(), Instant::now());
    while members.len() > 1 && !host.is_dry_run() && reach(&own.peer_urls).await.is_err() {
        host.check_start(MEMBER, began, &mut shown).await?;
    }
    let has_quorum = members.len() == 1
        || (!progress.is_first && running(&members).await.len() > members.len() / 2);
    if has_quorum {
        host.wait_for(MEMBER).await?;
        warn_if_open(host, &config).await?;
    }
    for unit in progress.units.iter().filter(|unit| *unit != MEMBER) {
        host.start(unit).await?;
    }
    advance(&mut progress, Phase::Done)?;
    conclude(host, &config, &progress, true).await
}

/// Fails unless this host can read the archive, and only then stops its member.
async fn prepare(host: &Host, config: &Config, point: &RestorePoint, keys: &ReaderKeys) -> Outcome {
    data::check_movable(config)?;
    check_archive(host, point, keys).await?;
    if let RestorePoint::File(path) = point {
        let member_dir = config.member.member_dir();
        let directory = member_dir.ancestors().skip(1).find(|it| it.is_dir());
        let scratch = keys
            .needs_decryption(path)?
            .then(|| private_scratch(directory.unwrap_or(&host.root)));
        let scratch = scratch.transpose().map_err(message)?;
        let plaintext = scratch.as_ref().map(|it| keys.plaintext(path, it.path()));
        check_snapshot(plaintext.transpose()?.as_ref().unwrap_or(path)).map_err(message)?;
    }
    host.stop_member().await?;
    host.report.line(
        "This host can read the backup. Once all others but one are prepared, restore on that one.",
    );
    Ok(())
}

async fn check_archive(host: &Host, point: &RestorePoint, keys: &ReaderKeys) -> Outcome {
    if let RestorePoint::Archive { location, .. } = point {
        let archive =
            recovery_flags::open_location(location, &host.backup_variables()?, keys).await;
        let archive = archive
            .map_err(|error| format!("this host cannot read the archive: {}", message(error)))?;
        if archive.catalog.timelines.is_empty() {
            return Err("this host cannot read the archive: there is none at that location. Check the path, and that it is mounted".into());
        }
        // The recovery target may need only an earlier key.
        let snapshots = archive
            .catalog
            .timelines
            .iter()
            .flat_map(|it| &it.snapshots);
        let keys: Vec<_> = snapshots.map(|it| it.keys).collect();
        if let Some(Some(newest)) = keys.last()
            && !archive.keyring.can_read(Some(*newest))
        {
            let missing = format!(
                "its latest state needs {}, which is missing: pass its file with --identity",
                newest.describe()
            );
            if !keys.iter().any(|keys| archive.keyring.can_read(*keys)) {
                return Err(format!("this host cannot read the archive: {missing}").into());
            }
            host.report.note(format!(
                "this host can only read a part of the archive: {missing}"
            ));
        }
    }
    Ok(())
}

fn key_arguments(options: &Restore) -> Vec<String> {
    let identities = options.identity.iter().map(|it| identity_argument(it));
    let flag = options
        .allow_unencrypted
        .then(|| "--allow-unencrypted".to_owned());
    identities.chain(flag).collect()
}

fn message(failure: Failure) -> String {
    failure.message.unwrap_or_default()
}

async fn warn_if_open(host: &Host, config: &Config) -> Outcome {
    if let Some(state) = host
        .store
        .load()?
        .filter(|it| host.is_configured(config) && it.own().is_ok() && !host.is_dry_run())
        && !Api::new(host, &state).is_auth_enabled().await?
    {
        host.report.note("the restored data has authentication disabled, so every certificate has full access: enable it with etcd cluster init");
    }
    Ok(())
}

/// The SHA-256 of the snapshot file, which must be that of the first member's.
fn checksum(options: &Restore) -> Outcome<Option<String>> {
    let Some(path) = &options.snapshot else {
        return Ok(None);
    };
    let mut hasher = Sha256::new();
    let hashed =
        std::fs::File::open(path).and_then(|mut file| std::io::copy(&mut file, &mut hasher));
    hashed.map_err(|error| format!("read {path}: {error}"))?;
    let found = hex::encode(hasher.finalize());
    match &options.sha256 {
        Some(expected) if !expected.eq_ignore_ascii_case(&found) => {
            Err(format!("{path} is not the snapshot that the first member has restored (its SHA-256 is {found}): copy it again").into())
        }
        _ => Ok(Some(found)),
    }
}

fn snapshot_path(file: &str) -> Outcome<String> {
    let path = std::fs::canonicalize(file).map_err(|error| format!("open {file}: {error}"))?;
    Ok(path
        .to_str()
        .ok_or("the snapshot's path is not UTF-8")?
        .to_owned())
}

fn location(host: &Host, options: &Restore) -> Outcome<String> {
    let from = options.from.clone().or(host.backup_location()?);
    Ok(from.ok_or(
        "pass --from or a snapshot file: ETCD_BACKUP_TO is not set in /etc/etcd/backup.conf",
    )?)
}

fn point(host: &Host, options: &Restore) -> Outcome<RestorePoint> {
    if let Some(file) = &options.snapshot {
        return Ok(RestorePoint::File(snapshot_path(file)?.into()));
    }
    let target = recovery_flags::target(options.at.as_deref(), options.revision, options.index);
    let wanted = RecoveryOptions {
        target: target.map_err(message)?,
        selector: options.timeline.clone().filter(|it| !it.is_empty()),
        accepts_earlier: options.accept_earlier,
    };
    Ok(RestorePoint::Archive {
        location: location(host, options)?,
        wanted,
    })
}

fn source(host: &Host, options: &Restore) -> Outcome<Vec<String>> {
    if let Some(file) = &options.snapshot {
        return Ok(vec![snapshot_path(file)?]);
    }
    let from = location(host, options)?;
    let number = |it: Option<u64>| it.map(|it| it.to_string());
    let flags = [
        ("from", Some(from)),
        ("at", options.at.clone()),
        ("revision", number(options.revision)),
        ("index", number(options.index)),
        ("chain", options.timeline.clone()),
    ];
    Ok(flags
        .into_iter()
        .filter_map(|(name, value)| Some(format!("--{name}={}", value?)))
        .collect())
}

/// Whether the arguments name the same state whenever they are used. A file is identified by its checksum.
fn is_fixed(options: &Restore) -> bool {
    let has_date = |at: &String| {
        at.trim()
            .get(..10)
            .is_some_and(|it| it.parse::<jiff::civil::Date>().is_ok())
    };
    options.snapshot.is_some()
        || options.revision.is_some()
        || options.index.is_some()
        || options.at.as_ref().is_some_and(has_date)
}

fn members_of(cluster: &str) -> Outcome<Vec<ClusterMember>> {
    let parsed = InitialCluster::parse(cluster)?;
    let members = parsed.members().iter().map(|(name, urls)| ClusterMember {
        name: name.clone(),
        peer_urls: urls.iter().map(ToString::to_string).collect(),
        ..ClusterMember::default()
    });
    Ok(members.collect())
}

/// The current members: from the data if it is readable, otherwise from the PKI, otherwise from the settings.
fn current_members(host: &Host, config: &Config) -> Outcome<Vec<ClusterMember>> {
    let stored = data::stored(config).unwrap_or_else(|error| {
        host.report.note(format!(
            "the members are taken from the configuration: {error}"
        ));
        None
    });
    if let Some(stored) =
        stored.filter(|it| it.membership.member(it.member_id).is_some() && !it.is_unused)
    {
        let members = stored
            .membership
            .members()
            .filter(|it| !it.is_learner || it.id == stored.member_id.0);
        for learner in stored
            .membership
            .members()
            .filter(|it| it.is_learner && it.id != stored.member_id.0)
        {
            host.report.note(format!(
                "the learner at {} is left out: let it join again",
                learner.peer_urls.join(",")
            ));
        }
        // Members publish their names once they have a quorum, which an earlier restore may not have reached.
        let configured = members_of(&config.cluster.initial_cluster).unwrap_or_default();
        let members = members.map(|it| {
            let member = api::member(it.to_wire());
            let name = match configured
                .iter()
                .find(|known| known.peer_urls == it.peer_urls)
            {
                _ if it.id == stored.member_id.0 => config.member.name.clone(),
                Some(known) if it.name.is_empty() => known.name.clone(),
                _ => label(&member),
            };
            ClusterMember { name, ..member }
        });
        return Ok(members.collect());
    }
    if let Some(state) = host.store.load()? {
        let hosts = state
            .registry
            .current_hosts()
            .map(|(_, it)| format!("{}={}", it.name, peer_url(it)));
        return members_of(&hosts.collect::<Vec<_>>().join(","));
    }
    members_of(&config.cluster.initial_cluster)
}

/// Runs the checks. `abandoned`: an unfinished restore with other arguments, which may have set the data aside.
async fn begin(
    host: &Host,
    config: &Config,
    options: &Restore,
    (source, sha256): (Vec<String>, Option<String>),
    (point, keys): (&RestorePoint, &ReaderKeys),
    abandoned: Option<Progress>,
) -> Outcome<Progress> {
    data::check_movable(config)?;
    let vacated = abandoned
        .as_ref()
        .filter(|it| it.phase == Phase::Vacated)
        .map(|it| &it.cluster);
    let mut members = match options.initial_cluster.as_ref().or(vacated) {
        Some(cluster) => members_of(cluster)?,
        None => current_members(host, config)?,
    };
    members.sort_by(|one, other| one.name.cmp(&other.name));
    let (own, others): (Vec<_>, Vec<_>) = members
        .iter()
        .cloned()
        .partition(|it| it.name == config.member.name);
    // The first member already runs on the restored data when the others follow.
    let is_first = options.initial_cluster_token.is_none();
    check_archive(host, point, keys).await?;
    if is_first {
        let names: Vec<_> = running(&others).await.into_iter().map(label).collect();
        if !names.is_empty() {
            let keys = key_arguments(options);
            let from = shlex::try_join(source.iter().take(1).chain(&keys).map(String::as_str))?;
            return Err(format!(
                "stop all other members first. On {}, run etcd cluster restore --prepare {from}, which checks that the host can read \
                 the backup. If one of them has been restored already, run the command that it printed",
                names.join(", ")
            )
            .into());
        }
    }
    let mut units = abandoned.map(|it| it.units).unwrap_or_default();
    for unit in [MEMBER, TIMER, ARCHIVER] {
        if service::is_started(unit).await? && !units.iter().any(|it| it == unit) {
            units.push(unit.to_owned());
        }
    }
    let members = if options.alone { own } else { members };
    Ok(Progress {
        source,
        sha256,
        alone: options.alone,
        token: options
            .initial_cluster_token
            .clone()
            .unwrap_or_else(|| format!("{}-{}", config.cluster.token, &random_hex()[..12])),
        is_first,
        cluster: initial_cluster(members.iter().map(|it| (&*it.name, &it.peer_urls[..]))),
        units,
        phase: Phase::Begun,
        command: None,
        time: now(),
    })
}

/// Returns the command for the other members, if there are any.
async fn stage(
    host: &Host,
    config: &Config,
    options: &Restore,
    (point, keys): (RestorePoint, ReaderKeys),
    progress: &Progress,
    own: &ClusterMember,
) -> Outcome<Option<String>> {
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
    let is_latest =
        matches!(&point, RestorePoint::Archive { wanted, .. } if wanted.target == Target::Latest);
    let (old_dir, old_wal_dir) = (config.member.member_dir(), config.member.wal_dir());
    let stopped = is_latest.then(|| applied_revision(&old_dir, &old_wal_dir));
    let restored = restore(RestoreOptions {
        point,
        keys,
        members: stopped.flatten().into_iter().collect(),
        variables: host.backup_variables()?,
        name: own.name.clone(),
        peer_urls: own.peer_urls.join(","),
        initial_cluster: progress.cluster.clone(),
        initial_cluster_token: progress.token.clone(),
        data_dir,
        wal_dir,
        bump: match options.bump_revision {
            None => Bump::Auto,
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
    if !progress.is_first || restored.others.is_empty() {
        return Ok(None);
    }
    let mut words = restored.point.arguments();
    words.extend([
        format!("--bump-revision={}", restored.revision_bump),
        format!("--initial-cluster={}", progress.cluster),
        format!("--initial-cluster-token={}", progress.token),
    ]);
    words.extend(key_arguments(options));
    words.extend(progress.sha256.iter().map(|it| format!("--sha256={it}")));
    Ok(Some(format!(
        "etcd cluster restore {}",
        shlex::try_join(words.iter().map(String::as_str))?
    )))
}

/// `is_new`: whether this run has restored anything.
async fn conclude(host: &Host, config: &Config, progress: &Progress, is_new: bool) -> Outcome {
    let members = members_of(&progress.cluster)?;
    let others = members.iter().filter(|it| it.name != config.member.name);
    let others: Vec<_> = others.map(label).collect();
    host.report.field("initial_cluster", &*progress.cluster);
    if let Some(command) = &progress.command {
        host.report.line(format_args!(
            "The cluster serves once a quorum is restored. Run on {}:\n\n    {command}",
            others.join(", ")
        ));
        host.report.field("command", &**command);
    } else if is_new && !host.is_dry_run() {
        host.report.line(format_args!(
            "Member {} runs on the restored data.",
            config.member.name
        ));
    }
    if progress.alone && host.store.load()?.is_some() {
        host.offer_token("join", if is_new { 2 } else { 0 }).await
    } else {
        Ok(())
    }
}
