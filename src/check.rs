//! `etcd config check`: whether a member would start on this host.
//!
//! It takes the steps of a start up to the first write, by the functions in `startup`, so both
//! agree. Unlike a start it does not stop at the first error, and it leaves nothing behind. Ports
//! and files of a member that is running with the same data, or as the same unit, are its own: it
//! would be stopped before the next start.

mod credentials;
mod hardened_check;
mod move_check;
mod port_check;
mod running_unit;

use std::ffi::CString;
use std::fs;
use std::io::{self, Read, Seek};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::unistd::{Gid, Group, Uid, User, geteuid, getgrouplist, setgid, setgroups, setuid};

use crate::diagnosis::peer_check::{PeerCheck, peer_urls};
use crate::diagnosis::second_directory::SecondDirectory;
use crate::diagnosis::{self, LeaderHistory, MemberState, addresses};
use crate::startup::{
    DataDirError, Refusal, StartupError, bootstrap, certificates, data_dir, data_record,
    descriptors, log, lone_member, memory, old_peers, old_settings, remedy, settings,
};
use credentials::Credentials;
use etcd_api::rpc::TokenKind;
use etcd_base::disk::RealDisk;
use etcd_base::threads::cannot_start;
use etcd_config::diagnostics::{pitfalls, protection, quota};
use etcd_config::{self as config, Check, Config, Done, Unit};
use etcd_datadir::migration::{has_every_entry, may_have_keys, summarize};
use etcd_member::node::{Forcing, has_begun};
use etcd_platform::diagnostic::{Code, Diagnostic};
use etcd_platform::logging::{self, AuditOutput, Level, Line, Output};
use etcd_platform::net::{HttpClient, HttpOptions, Url};
use etcd_storage::store::{self, Bucket};
use etcd_storage::wal;
use running_unit::{RunningUnit, load_problem};

/// Checks a configuration on this host and reports what it has found.
pub(crate) fn run(mut check: Check) -> Done {
    if let (Some(replaced), Some(unit), Some(config)) =
        (&check.replaced_unit, &check.unit, &check.config)
    {
        let found = replacement_problems(&check, replaced, unit, config);
        return check.finish(found);
    }
    let mut found = Vec::from_iter(check.unit.as_ref().and_then(load_problem));
    found.extend(check.unit.iter().flat_map(Unit::missing_paths));
    // The settings of a unit that does not load mean nothing.
    let is_loadable = !found.iter().any(|it| it.is_critical());
    if let Some(config) = check.config.take().filter(|_| is_loadable) {
        if let Some(unit) = check.unit.as_ref().filter(|_| check.is_hardened) {
            let outputs = sockets_and_logs(&config);
            if !hardened_check::is_in_sandbox() {
                let hidden = hardened_check::hidden_paths(unit, &config, &outputs);
                return if hidden.is_empty() {
                    hardened_check::run_in_sandbox(unit)
                } else {
                    check.finish(hidden)
                };
            }
            found.extend(hardened_check::read_only_paths(unit, &config, &outputs));
        }
        found.extend(find_problems(&check, config));
    }
    check.finish(found)
}

/// The checks of `--packaged`. The running member has shown that its settings and its data work.
fn replacement_problems(
    check: &Check,
    replaced: &str,
    unit: &Unit,
    config: &Config,
) -> Vec<Diagnostic> {
    let mut found = move_check::differences(replaced, unit, config);
    if !found.is_empty() {
        return found;
    }
    let running = RunningUnit::named(replaced.trim_end_matches(".service"));
    if let Some(directory) = &unit.working_directory {
        let _ = std::env::set_current_dir(directory);
    }
    if let Err(problem) = become_user(unit) {
        return vec![problem];
    }
    found = move_check::access_problems(config, &unit.user);
    found.extend(protection::errors(config));
    found.extend(keys_elsewhere(check, config));
    let log = check_log(config);
    let mut results = in_sandbox(unit, config);
    results.extend([
        data_dir::check_persistence(unit, config),
        log,
        check_audit(check, config),
        check_token(config),
    ]);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let ports = match runtime {
        Ok(runtime) => runtime.block_on(async {
            if let Ok(options) = config::peer_http_options(config) {
                found.extend(Box::pin(lone_member::refusal(config, &options)).await);
            }
            let errors = port_check::errors(config, &running, unit.can_bind_privileged_ports());
            errors.into_iter().map(StartupError::Listen).collect()
        }),
        Err(error) => vec![StartupError::System(cannot_start(error))],
    };
    let errors = results.into_iter().filter_map(Result::err).chain(ports);
    found.extend(errors.map(|error| remedy::explain(config, &error)));
    found
}

fn find_problems(check: &Check, mut config: Config) -> Vec<Diagnostic> {
    let warnings = Warnings::collect();
    // Before the user changes: only root can see the descriptors of a sandboxed process.
    let running = check.unit.as_ref().map(RunningUnit::of).unwrap_or_default();
    let abandoned = abandoned_data(check, &config, &running);
    let mut credentials = Credentials::default();
    if let Some(unit) = &check.unit {
        let substituted = Credentials::substitute(unit, &mut config);
        credentials = match substituted.and_then(|it| become_user(unit).map(|()| it)) {
            Ok(credentials) => credentials,
            Err(problem) => return abandoned.into_iter().chain([problem]).collect(),
        };
        if let Some(directory) = &unit.working_directory {
            // Relative paths are rare, and the directory may not exist yet.
            let _ = std::env::set_current_dir(directory);
        }
        if let Some(new) = &check.new_data_dir
            && let Some(problem) = move_check::data_dir_problem(unit, &running, &config, new)
        {
            return vec![problem];
        }
    }
    // Everything else about the data would be a consequence.
    if let Some(problem) = keys_elsewhere(check, &config) {
        return protection::errors(&config)
            .into_iter()
            .chain([problem])
            .collect();
    }
    let (after_start, state) = after_start(check, &config);
    let host = config.clone();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build();
    let (errors, of_peers) = match runtime {
        Ok(runtime) => runtime.block_on(startup_errors(check, config, state, &running)),
        Err(error) => (vec![StartupError::System(cannot_start(error))], Vec::new()),
    };
    let mut found = Vec::from_iter(errors.iter().map(|error| remedy::explain(&host, error)));
    found.dedup();
    found
        .into_iter()
        .chain(after_start)
        .chain(of_peers)
        .chain(warnings.map(Warnings::finish).unwrap_or_default())
        .chain(abandoned)
        .chain(SecondDirectory::find(&host).map(|it| it.problem))
        .map(|problem| credentials.name_sources(problem))
        .collect()
}

/// The verdict of the unit's record, unless this process sees other paths than the member would.
fn keys_elsewhere(check: &Check, config: &Config) -> Option<Diagnostic> {
    let (record, data_dir) = (config.settings.data_record()?, &config.member.data_dir);
    let is_unknown = check.unit.as_ref().is_some_and(|unit| {
        let base = unit.working_directory.as_deref().unwrap_or(Path::new("/"));
        let is_handed_over = record.try_exists().is_err() && is_made_by_systemd(record, unit);
        let has_no_base = data_dir.is_relative() && !base.is_dir();
        !check.is_data_dir_known
            || unit.binds(&base.join(data_dir))
            || has_no_base
            || is_handed_over
    });
    (!is_unknown).then(|| Some(*data_record::refusal(config)?.problem))?
}

/// What would go wrong once the member has started, and what its data says.
fn after_start(check: &Check, config: &Config) -> (Vec<Diagnostic>, Option<MemberState>) {
    let mut found = Vec::new();
    let summary = summarize(
        &RealDisk,
        &config.member.member_dir(),
        &config.member.wal_dir(),
        config.learners_max(),
    );
    let summary = summary.unwrap_or_else(|error| {
        let text = format!("the settings are not compared with the stored membership: {error}");
        found.push(Diagnostic::warning(Code::NotChecked, text));
        None
    });
    let stored = summary.as_ref().map(|it| (it.member_id, &it.membership));
    // Everything else would be a consequence.
    if stored.is_some_and(|(id, membership)| pitfalls::is_locked_out(config, id, membership)) {
        return (vec![pitfalls::lost_settings(&config.settings)], None);
    }
    found.extend(pitfalls::diagnose(config, stored, &check.unread_files));
    if let Ok(loaded) = store::peek(&RealDisk, &config.member.member_dir()) {
        let has_alarm = loaded.buckets.iter().any(|it| it.bucket == Bucket::Alarm);
        let own = stored.and_then(|(id, membership)| membership.member(id));
        let is_standby = own.is_some_and(|it| it.is_learner && !it.awaits_promotion);
        found.extend(quota::problem(
            config,
            loaded.content_bytes,
            has_alarm || is_standby,
        ));
    }
    let state = summary.and_then(|stored| {
        let cluster_id = wal::metadata(&RealDisk, &config.member.wal_dir())
            .ok()?
            .cluster_id;
        let history = LeaderHistory::of(&stored);
        Some(MemberState::new(
            cluster_id,
            stored.member_id,
            stored.membership,
            history,
        ))
    });
    (found, state)
}

/// Every error that would fail a start, and the problems with the peers.
async fn startup_errors(
    check: &Check,
    mut config: Config,
    mut state: Option<MemberState>,
    running: &RunningUnit,
) -> (Vec<StartupError>, Vec<Diagnostic>) {
    let trace = CreatedPaths::of(&config);
    let refused = |problem| StartupError::from(Refusal::lasting(problem));
    let mut found = Vec::from_iter(protection::errors(&config).into_iter().map(refused));
    let mut step = |result: Result<(), StartupError>| found.extend(result.err());
    step(check_log(&config));
    // A unit has limits of its own.
    if check.unit.is_none() {
        step(memory::lock_if_configured(&config).map_err(Into::into));
        step(
            descriptors::connection_limits()
                .map(drop)
                .map_err(Into::into),
        );
    }
    let is_handed_over = check
        .unit
        .as_ref()
        .is_some_and(|unit| is_made_by_systemd(&config.member.data_dir, unit));
    match &check.unit {
        Some(unit) => {
            step(data_dir::check_persistence(unit, &config));
            in_sandbox(unit, &config).into_iter().for_each(&mut step);
            if unit.can_write(&config.member.data_dir) && !is_handed_over {
                step(data_dir::prepare(&config));
            }
        }
        None => step(data_dir::prepare(&config)),
    }
    let has_begun = data_dir::has_begun(&config);
    let mut options = None;
    let node = settings::node(&config);
    let forcing = match &node {
        Ok(node) => Box::pin(Forcing::predict(node)).await.zip(Some(node)),
        Err(_) => None,
    };
    let removes_others = forcing.is_some_and(|(it, _)| it == Forcing::RemovesOthers);
    if let Some((forcing, _)) = forcing {
        step(forcing.check().map_err(Into::into));
    }
    let forcing = forcing.and_then(|(it, node)| it.warning(node));
    step(node.map(|node| options = Some(node.http)));
    step(check_audit(check, &config));
    step(old_settings::reject_migration(&config).map_err(Into::into));
    step(check_token(&config));

    let data_dir = config.member.data_dir.clone();
    let scratch = tempfile::tempdir().ok();
    if let Some(scratch) = scratch
        .as_ref()
        .filter(|_| !data_dir.join("fixtures").exists())
    {
        // Where self-signed certificates are made.
        config.member.data_dir = scratch.path().to_owned();
    }
    let mut listener = None;
    step(certificates::for_peers(&config).map(|tls| listener = tls));
    step(certificates::for_clients(&config).map(drop));
    config.member.data_dir = data_dir;
    let is_privileged = check
        .unit
        .as_ref()
        .is_some_and(Unit::can_bind_privileged_ports);
    port_check::errors(&config, running, is_privileged)
        .into_iter()
        .for_each(|error| step(Err(error.into())));

    if let Some(state) = state.as_mut().filter(|_| removes_others) {
        state.unconnected.clear();
    }
    let stored_peers = state
        .as_ref()
        .filter(|_| !removes_others)
        .map(|state| peer_urls(state.member_id, &state.membership));
    let mut peers = stored_peers.unwrap_or_default();
    match has_begun {
        Ok(true) if is_handed_over => {}
        Ok(true) => step(data_dir::check_access(&config)),
        Ok(false) => step(
            cluster(&config, &mut options, &mut peers)
                .await
                .map(|new| state = new)
                .and_then(|()| Ok(bootstrap::check_no_database(&config)?)),
        ),
        Err(error) => step(Err(error)),
    }
    trace.remove();
    let Some(options) = options else {
        return (found, Vec::new());
    };
    found.extend(
        Box::pin(old_peers::reject_migration(&config, &options))
            .await
            .err()
            .map(StartupError::from),
    );
    found.extend(
        Box::pin(lone_member::refusal(&config, &options))
            .await
            .map(refused),
    );
    let http = HttpClient::new(options.clone());
    let mut of_peers = PeerCheck::new(&config, options, listener)
        .problems(&peers)
        .await;
    // After an error, these would be its consequences.
    if found.is_empty() && !of_peers.iter().any(|problem| problem.is_critical()) {
        of_peers.extend(
            addresses::problems(
                &config,
                state.as_ref(),
                &port_check::released(&config, running),
            )
            .await,
        );
        if let Some(state) = &state {
            of_peers.extend(addresses::unverified_client_url(&config, state));
            of_peers.extend(diagnosis::diagnose(&config, &http, state, false).await);
        }
    }
    of_peers.extend(
        forcing
            .map(|(text, fix)| Diagnostic::warning(Code::IneffectiveSetting, text).with_fix(fix)),
    );
    (found, of_peers)
}

/// Looks for the cluster that the member would bootstrap or join. Sets how it would connect, and to
/// whom.
async fn cluster(
    config: &Config,
    options: &mut Option<HttpOptions>,
    peers: &mut Vec<Url>,
) -> Result<Option<MemberState>, StartupError> {
    let http = HttpClient::new(
        options
            .insert(etcd_config::bootstrap_http_options(config)?)
            .clone(),
    );
    let cluster = bootstrap::initial_cluster(config).await?;
    let members = cluster.members().iter();
    let others = members.filter(|(name, _)| *name != config.member.name);
    *peers = others.flat_map(|(_, urls)| urls).cloned().collect();
    // A discovery service would count this as the member's registration.
    if bootstrap::uses_discovery_service(config) {
        bootstrap::check_cluster(config, &cluster).await?;
        return Ok(None);
    }
    let new = bootstrap::bootstrap(config, cluster, &http).await?;
    let membership = new.members.into_iter().collect();
    Ok(Some(MemberState::new(
        new.cluster_id,
        new.member_id,
        membership,
        LeaderHistory::NeverStarted,
    )))
}

/// The IDs that systemd allocates for `DynamicUser=`.
const DYNAMIC_USERS: std::ops::RangeInclusive<u32> = 61_184..=65_519;

/// Switches to the user and groups of a unit, whose permissions decide what a member can read.
fn become_user(unit: &Unit) -> Result<(), Diagnostic> {
    let user = unit.user.as_str();
    let known = match user.parse() {
        Ok(id) => User::from_uid(Uid::from_raw(id)),
        Err(_) if user.is_empty() => User::from_uid(Uid::from_raw(0)),
        Err(_) => User::from_name(user),
    };
    let is_static = !user.is_empty()
        && matches!(&known, Ok(Some(known)) if !DYNAMIC_USERS.contains(&known.uid.as_raw()));
    // The user exists only while the unit runs, and reaches its state directory only inside the
    // sandbox.
    if unit.has_dynamic_user && !is_static {
        let text = "files, ports and data are not checked: the unit has DynamicUser=yes";
        return Err(Diagnostic::warning(Code::NotChecked, text.to_owned()));
    }
    let missing = |what: &str, name: &str| {
        let text = format!("the unit's {what} {name} does not exist");
        Diagnostic::critical(Code::UnitUnfit, text)
            .with_fix("create it with systemd-sysusers, or set a different one in a drop-in")
    };
    let known = known.ok().flatten().ok_or_else(|| missing("user", user))?;
    if known.uid == geteuid() {
        return Ok(());
    }
    let find_group = |name: &String| {
        let group = match name.parse() {
            Ok(id) => Group::from_gid(Gid::from_raw(id)),
            Err(_) => Group::from_name(name),
        };
        let gid = group.ok().flatten().map(|group| group.gid);
        gid.ok_or_else(|| missing("group", name))
    };
    let gid = if unit.group.is_empty() {
        known.gid
    } else {
        find_group(&unit.group)?
    };
    let supplementary = unit.supplementary_groups.iter().map(find_group);
    let supplementary = supplementary.collect::<Result<Vec<_>, _>>()?;
    let change = |gid: Gid| -> nix::Result<()> {
        let name = CString::new(known.name.as_str()).unwrap_or_default();
        setgroups(&[getgrouplist(&name, gid)?, supplementary].concat())?;
        setgid(gid)?;
        setuid(known.uid)
    };
    change(gid).map_err(|_| {
        Diagnostic::warning(
            Code::NotChecked,
            format!(
                "files, ports and data are not checked: only root can check them as {}",
                known.name
            ),
        )
        .with_fix("run it as root")
    })
}

/// What the unit's sandbox keeps from the member.
fn in_sandbox(unit: &Unit, config: &Config) -> Vec<Result<(), StartupError>> {
    let member = &config.member;
    let written = [Some(&member.data_dir), member.dedicated_wal_dir.as_ref()];
    let mut written = written
        .into_iter()
        .flatten()
        .filter(|path| !unit.can_write(path));
    let read_only = written.next().map(|path| {
        let error = io::Error::from_raw_os_error(libc::EROFS);
        DataDirError::Unwritable {
            path: path.clone(),
            error,
        }
        .into()
    });
    let files = [&config.client_tls, &config.peer_tls]
        .into_iter()
        .flat_map(|tls| {
            [
                &tls.cert_file,
                &tls.key_file,
                &tls.trusted_ca_file,
                &tls.crl_file,
            ]
        });
    let mut hidden = files
        .flatten()
        .chain([&member.data_dir])
        .filter(|path| unit.hides(path));
    let hidden = hidden.next().map(|path| {
        let text = format!(
            "{} is hidden from the unit by ProtectHome=: move it to /etc/etcd or /var/lib/etcd",
            path.display()
        );
        let option = (*path == member.data_dir).then_some("data-dir");
        Refusal::lasting(
            Diagnostic::critical(Code::UnitUnfit, text)
                .about(config.settings.subject(option.as_slice())),
        )
        .into()
    });
    read_only.into_iter().chain(hidden).map(Err).collect()
}

fn check_log(config: &Config) -> Result<(), StartupError> {
    log::open(config, logging::probe).map_err(|error| {
        let rejected = config::log_rejected(&config.settings, error);
        Refusal::transient(Diagnostic::critical(Code::StartFailed, rejected.status)).into()
    })
}

fn check_token(config: &Config) -> Result<(), StartupError> {
    TokenKind::from_option(&config.auth_token)?;
    Ok(())
}

fn check_audit(check: &Check, config: &Config) -> Result<(), StartupError> {
    if let (Some(unit), Some(AuditOutput::File(path))) = (
        &check.unit,
        config.audit.as_ref().map(|audit| &audit.output),
    ) {
        if !unit.can_write(path) || unit.hides(path) {
            let text = format!(
                "--audit-log: the unit cannot write {}: move it to /var/log/etcd, or add ReadWritePaths= to the unit",
                path.display()
            );
            return Err(Refusal::lasting(Diagnostic::critical(Code::UnitUnfit, text)).into());
        }
        let is_missing = |made: &std::path::PathBuf| path.parent() == Some(made) && !made.exists();
        // systemd creates it before the first start.
        if unit
            .logs_directories
            .iter()
            .chain(&unit.state_directories)
            .any(is_missing)
        {
            return Ok(());
        }
    }
    settings::audit(config).map(drop)
}

/// Whether systemd creates this directory, or makes it belong to the unit's user, before the member
/// starts.
fn is_made_by_systemd(directory: &Path, unit: &Unit) -> bool {
    let mut made = unit
        .state_directories
        .iter()
        .filter(|made| directory.starts_with(made));
    made.any(|made| fs::metadata(made).map_or(true, |found| found.uid() != geteuid().as_raw()))
}

/// Whether a restart would leave the data of the running member behind, as after a typo. It is an
/// error if an empty store would replace its keys. This needs no record, which other units and
/// upstream etcd do not keep.
fn abandoned_data(check: &Check, config: &Config, running: &RunningUnit) -> Option<Diagnostic> {
    let (unit, open_wal) = (check.unit.as_ref()?, running.wal_dir.as_ref()?);
    let base = match unit.working_directory.as_deref() {
        // The user's home directory.
        Some(directory) if directory.is_relative() => &running.working_directory,
        directory => directory.unwrap_or(Path::new("/")),
    };
    let (member_dir, wal_dir) = (
        base.join(config.member.member_dir()),
        base.join(config.member.wal_dir()),
    );
    let is_missing = |path: &Path| matches!(path.try_exists(), Ok(false));
    // The unit may have mounts of its own.
    let locate = |path: &Path| {
        Some(running.resolve(path))
            .filter(|it| it.exists())
            .unwrap_or(path.to_owned())
    };
    let is_open = wal_dir.canonicalize().as_ref().unwrap_or(&wal_dir) == open_wal;
    let (next_member, next_wal) = (locate(&member_dir), locate(&wal_dir));
    let is_empty = match has_begun(&RealDisk, &next_member, &next_wal).ok()? {
        false => !config.cluster.join_existing,
        // The database is rebuilt from the dedicated WAL or from a peer, if either can supply it.
        true if is_missing(&store::locate(&RealDisk, &next_member))
            && is_missing(&store::database_path(&next_member)) =>
        {
            let stored = summarize(
                &RealDisk,
                running.member_dir.as_ref()?,
                open_wal,
                config.learners_max(),
            );
            matches!(stored, Ok(Some(it)) if it.membership.members().count() == 1)
                && matches!(has_every_entry(&RealDisk, &next_wal), Ok(false))
        }
        true if is_open => return None,
        // An earlier start may have founded an empty cluster there.
        true => (!may_have_keys(&next_wal)).then_some(true)?,
    };
    let (open, kind, option, configured) =
        match running.member_dir.as_ref().filter(|it| **it != member_dir) {
            Some(open) => (open.parent()?, "data", "data-dir", &config.member.data_dir),
            None => (open_wal.as_path(), "WAL", "wal-dir", &wal_dir),
        };
    let text = format!(
        "the running member has its data in {}, but the configured {kind} directory {} has none",
        open.display(),
        configured.display()
    );
    let fix = if open == configured {
        "its files have been deleted: before you stop the member, save its keys with etcdctl snapshot save".into()
    } else {
        let fix = config.settings.assign(option, &open.to_string_lossy());
        fix.remarking("to move the data or to start empty, stop the member first")
    };
    let is_error = is_empty && check.is_data_dir_known && may_have_keys(&running.resolve(open_wal));
    let problem = Diagnostic::warning(Code::AbandonedData, text).with_fix(fix);
    Some(
        problem
            .about(config.settings.subject(&[option]))
            .critical_if(is_error),
    )
}

fn sockets_and_logs(config: &Config) -> Vec<PathBuf> {
    let listen = &config.listen;
    let urls = listen.client_urls.iter().chain(&listen.client_http_urls);
    let urls = urls.chain(&listen.peer_urls).chain(&listen.metrics_urls);
    let sockets = urls
        .filter(|url| url.is_unix())
        .filter_map(|url| url.address().ok());
    let logs = config.log.outputs.iter().filter_map(|output| match output {
        Output::File(path) => Some(PathBuf::from(path)),
        _ => None,
    });
    sockets
        .map(|socket| socket.to_string().into())
        .chain(logs)
        .collect()
}

/// The paths that a check may create and must remove.
struct CreatedPaths(Vec<PathBuf>);

impl CreatedPaths {
    fn of(config: &Config) -> Self {
        let mut paths = sockets_and_logs(config);
        paths.extend(config.member.data_dir.ancestors().map(Path::to_owned));
        paths.retain(|path| fs::symlink_metadata(path).is_err());
        Self(paths)
    }

    /// Removes files, and directories that are empty.
    fn remove(self) {
        for path in self.0 {
            let _ = if path.is_dir() {
                fs::remove_dir(path)
            } else {
                fs::remove_file(path)
            };
        }
    }
}

/// The warnings that a start would log, collected in memory.
struct Warnings(fs::File);

impl Warnings {
    fn collect() -> Option<Self> {
        let file = fs::File::from(memfd_create("warnings", MFdFlags::MFD_CLOEXEC).ok()?);
        let options = logging::Options {
            level: Level::Warn,
            outputs: vec![Output::File(format!("/proc/self/fd/{}", file.as_raw_fd()))],
            rotation: None,
            format: logging::Format::Json,
        };
        logging::init(&options).ok()?;
        Some(Self(file))
    }

    fn finish(mut self) -> Vec<Diagnostic> {
        logging::flush();
        let mut text = String::new();
        let read = self
            .0
            .rewind()
            .and_then(|()| self.0.read_to_string(&mut text));
        let _: io::Result<usize> = read;
        text.lines().filter_map(warning).collect()
    }
}

/// A line of the log as a warning.
fn warning(line: &str) -> Option<Diagnostic> {
    let line: serde_json::Map<String, serde_json::Value> = serde_json::from_str(line).ok()?;
    let text = |key: &str| line.get(key).and_then(serde_json::Value::as_str);
    if text("level") != Some("warn") {
        return None;
    }
    let head = ["level", "ts", "logger", "caller", "msg"];
    let fields = line.iter().filter(|(key, _)| !head.contains(&key.as_str()));
    let warning = fields.fold(
        Line::warn(text("msg")?.to_owned()),
        |warning, (key, value)| {
            let value = value
                .as_str()
                .map_or_else(|| value.to_string(), str::to_owned);
            warning.with(key.clone(), value)
        },
    );
    Some(Diagnostic::of_line(Code::IneffectiveSetting, &warning))
}
