//! The server process: connects configuration, node, listeners and service manager, and shuts them down in order. No
//! decisions about data are made here.

mod announce;
mod backup_metrics;
mod bootstrap;
mod catch_up;
mod check;
mod disk_findings;
mod downgrade;
mod exit;
mod listeners;
mod memory;
mod memory_budget;
mod old_peers;
mod overview;
mod peer_check;
mod pitfall_monitor;
mod port_check;
mod quota_metrics;
mod quota_warning;
mod repair;
mod running_cluster;
mod running_unit;
mod second_directory;
mod settings;
mod status;
mod tls_metrics;
mod witness;

use std::io::Write as _;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use semver::Version;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{Notify, oneshot};

use crate::discovery;
use etcd_api::rpc::{Audit, TokenKind};
use etcd_base::disk::{StagedFile, set_wait_handler};
use etcd_base::secrets::without_secrets;
use etcd_base::types::MemberId;
use etcd_config::diagnostics::pitfalls;
use etcd_config::{self as config, Config, Done, Start};
use etcd_http::listener::Shutdown;
use etcd_member::node::{NodeHandle, Running};
use etcd_platform::logging;
use etcd_platform::metrics;
use etcd_platform::net::HttpClient;
use etcd_platform::systemd::{self, Notifier};
use etcd_platform::traces;
use etcd_proxy as proxy;
use exit::Stop;
use listeners::Listeners;

/// Number of threads for blocking calls: starting and stopping the member. Long reads and name lookups have their
/// own threads. A failpoint can delay any number of tasks.
const BLOCKING_THREADS_MAX: usize = if cfg!(feature = "failpoints") { 512 } else { 4 };
/// Timeout for draining clients when the process stops. Most take milliseconds.
const CLIENT_DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// The drain ends after this time without calls and writes. Long enough for a busy client that has not yet read the
/// request to leave and sends its next call here.
const SILENCE_MAX: Duration = Duration::from_secs(1);
/// Interval for checking for calls and writes during a drain.
const SILENCE_POLL: Duration = Duration::from_millis(10);
/// Timeout for draining the calls of a member that is about to be removed.
const REMOVAL_DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// Before a removal, calls count as drained after this time without any.
const CALLS_PAUSE: Duration = Duration::from_millis(50);
/// A drained member that has not been removed after this time serves clients again.
const REMOVAL_MAX: Duration = Duration::from_secs(5);
/// Timeout for tasks to end when the runtime stops.
const TASKS_MAX: Duration = Duration::from_millis(500);
/// After a leadership transfer this member keeps running for this time, because others send requests here until they know
/// the new leader.
const LEADERSHIP_TRANSFER_GRACE: Duration = Duration::from_millis(200);
/// How long a stop during startup waits for the replay if a downgrade is enabled. Below the unit's `TimeoutStopSec=`.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval for checking whether the replay has ended.
const REPLAY_POLL: Duration = Duration::from_millis(10);
/// The timeout extension requested from the service manager during startup.
const START_EXTENSION: Duration = Duration::from_secs(30);
/// Interval between timeout extensions during startup.
const START_EXTENSION_INTERVAL: Duration = Duration::from_secs(10);
/// After this time a startup that only waits for other members or for disk space no longer extends the timeout, so that
/// the unit's start job ends.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(600);

/// The server program: reads the configuration, sets up logging, runs a member. `other_commands` are for its man page and
/// completions.
pub(crate) fn main(other_commands: fn() -> Vec<clap::Command>) -> ExitCode {
    let first = std::env::args_os().nth(1).unwrap_or_default();
    if first.to_str().is_some_and(proxy::is_command) {
        return proxy::main().into();
    }
    let run = match config::of_this_process() {
        Start::Run(run) => *run,
        Start::Check(check) => return end(check::run(*check)),
        Start::CheckDiscovery(config, warnings) => {
            let mut done = discovery::check(&config);
            done.stderr.insert_str(0, &warnings);
            return end(done);
        }
        Start::Describe(description) => {
            return end(description.write([other_commands(), proxy::commands()].concat()));
        }
        Start::Done(done) => return end(done),
    };
    if let Err(error) = check::open_log(&run.config, logging::init) {
        return end(config::log_rejected(&run.config.settings, error));
    }
    run.notes.into_iter().for_each(logging::emit);
    serve(run.config)
}

fn end(done: Done) -> ExitCode {
    // A closed pipe does not change the exit status.
    let _ = std::io::stderr().write_all(without_secrets(&done.stderr).as_bytes());
    let _ = std::io::stdout().write_all(without_secrets(&done.stdout).as_bytes());
    done.lines.into_iter().for_each(logging::emit);
    if !done.status.is_empty() {
        Notifier::default().failed(0, &done.status);
    }
    ExitCode::from(done.exit_code)
}

/// Runs a member until it is asked to stop or fails. Returns the exit status.
fn serve(config: Config) -> ExitCode {
    // With a single core, the simple scheduler does the same work for less.
    let mut runtime = match std::thread::available_parallelism() {
        Ok(cores) if cores.get() == 1 && !cfg!(feature = "failpoints") => {
            tokio::runtime::Builder::new_current_thread()
        }
        _ => {
            let mut runtime = tokio::runtime::Builder::new_multi_thread();
            // The first miss of a database that was warm may hit a worker. Later reads go to the read pool.
            runtime.on_thread_start(|| set_wait_handler(|read| tokio::task::block_in_place(read)));
            runtime
        }
    };
    let runtime = runtime
        .enable_all()
        .thread_name("rpc")
        .max_blocking_threads(BLOCKING_THREADS_MAX)
        .build();
    let result = match runtime {
        Ok(runtime) => {
            let mut audit = None;
            let result = runtime.block_on(member(&config, &mut audit));
            runtime.block_on(traces::flush());
            // Its tasks use the database.
            runtime.shutdown_timeout(TASKS_MAX);
            // After the calls that were still running have been recorded.
            audit.iter().for_each(|audit| audit.close());
            result.and_then(|older_version| {
                older_version.map_or(Ok(()), |target| {
                    // As long as anything holds the member, its database is locked.
                    metrics::global().end_gathering();
                    downgrade::write(&config, &target)
                })
            })
        }
        Err(error) => Err(Stop::Failure(format!("cannot start the runtime: {error}"))),
    };
    let result = result.map_err(|stop| stop.for_host(&config));
    let code = result.map_or_else(Stop::report, |()| ExitCode::SUCCESS);
    logging::flush();
    code
}

/// Runs a member. Returns the older version of etcd that its data has to be converted for.
async fn member(config: &Config, audit: &mut Option<Arc<Audit>>) -> Result<Option<Version>, Stop> {
    // Installed before any slow operation, so that a stop during startup is orderly as well.
    let mut signals = Signals::install().map_err(|error| Stop::Failure(error.to_string()))?;
    let notifier = Arc::new(Notifier::default());
    announce::initializing(config);
    #[cfg(feature = "failpoints")]
    etcd_base::failpoint::start().map_err(Stop::Configuration)?;
    memory::lock_if_configured(config).map_err(Stop::Configuration)?;
    if let Some(options) = &config.tracing {
        traces::start(options).map_err(Stop::Configuration)?;
    }
    // On a slow disk, the first reads block this task before `waiting` can ask for more time.
    notifier.extend_timeout(START_EXTENSION);
    if let Some(unit) = config::own_unit() {
        settings::check_persistence(&unit, config)?;
    }
    settings::remove_empty_database(config)?;
    settings::check_data_dir(config)?;
    let has_begun = settings::has_begun(config)?;
    let mut settings = settings::node(config)?;
    let token_kind = TokenKind::from_option(&config.auth_token)?;
    *audit = settings::audit(config)?;
    let places = listeners::connection_limits().map_err(Stop::Configuration)?;
    // Not a configuration error: a restart succeeds once those peers have stopped.
    Box::pin(old_peers::reject_migration(config, &settings.http))
        .await
        .map_err(Stop::Failure)?;
    let repairer = repair::repairer(config, &settings, &notifier);
    let member_dir = config.member.member_dir();
    // Before the ports are open, so that clients and members do not wait for this one.
    tokio::select! {
        // Unless there is something to wait for, a signal stays pending until the database is being opened.
        biased;
        () = waiting(&notifier, QUORUM_TIMEOUT, || 0, Box::pin(repairer.wait_for_space())) => {}
        () = signals.stop() => return downgrade::stop_unconverted(&member_dir),
    }
    let listeners = Listeners::bind(config, places)?;
    let resumed = Box::pin(repair::resume(&repairer, &settings, &listeners));
    settings.bootstrap = tokio::select! {
        biased;
        resumed = waiting(&notifier, repair::TIMEOUT, || repairer.progress(), resumed) => resumed?,
        () = signals.stop() => return downgrade::stop_unconverted(&member_dir),
    };
    if !has_begun && settings.bootstrap.is_none() {
        notifier.status("discovering the other members");
        settings.http = etcd_config::bootstrap_http_options(config)?;
        let http = HttpClient::new(settings.http.clone());
        let bootstrap = async {
            let cluster = bootstrap::initial_cluster(config).await?;
            logging::emit(config.settings.startup_line(false, ""));
            bootstrap::bootstrap(config, cluster, &http).await
        };
        let found = tokio::select! {
            found = waiting(&notifier, QUORUM_TIMEOUT, || 0, bootstrap) => found?,
            () = signals.stop() => return downgrade::stop_unconverted(&member_dir),
        };
        settings.bootstrap = Some(found);
    } else {
        logging::emit(config.settings.startup_line(true, ""));
        announce::initial_cluster_ignored(config);
    }
    let peer_options = settings.http.clone();
    // Only an orderly stop converts the data, and that needs an open database.
    let is_downgrading = downgrade::restore_marker(&member_dir);
    let may_exit = Notify::new();
    let mut is_stopping = false;
    let exiting = async {
        signals.stop().await;
        is_stopping = true;
        if is_downgrading {
            may_exit.notified().await;
        }
    };
    let opening = Box::pin(repair::start(
        &repairer, settings, &listeners, &notifier, &may_exit,
    ));
    let mut running = tokio::select! {
        // If both are ready, the signal is left for the orderly stop.
        biased;
        started = waiting(&notifier, Duration::ZERO, || repairer.progress(), opening) => started?,
        // Neither replay nor a repair is affected by an exit in the middle.
        () = exiting => return downgrade::stop_unconverted(&member_dir),
    };
    if pitfalls::is_locked_out(
        config,
        running.handle.identity().member_id,
        &running.handle.view().membership,
    ) {
        return Err(Stop::Configuration(format!(
            "{}: {}",
            pitfalls::LOST_SETTINGS,
            pitfalls::REPAIR
        )));
    }
    announce::starting(config, &running.handle);
    running.spawn_tasks();
    status::register_metrics(&running.handle, config);
    let node = running.handle.clone();
    let replay_end = node.status().commit_index;
    downgrade::track(&node, member_dir, is_downgrading, replay_end);
    let serving = listeners.serve_before_ready(config, &node, token_kind.clone());
    tls_metrics::register(config, serving.tls.clone());
    let joined = || {
        let snapshot = node.peers().incoming_snapshot();
        (
            node.status().applied_index,
            snapshot.map(|it| it.progress()),
        )
    };
    let ready = running.ready();
    let is_stopped = tokio::select! {
        ready = waiting(&notifier, QUORUM_TIMEOUT, joined, ready) => {
            ready?;
            false
        }
        () = status::keep_waiting(&node, &notifier) => false,
        failure = running.failures.recv() => return Err(Stop::ended(failure)),
        Ok(_) = running.removed.wait_for(|removed| *removed) => {
            announce::removed();
            return Err(Stop::Removed(config.member.member_dir()));
        }
        () = signals.stop() => true,
        () = std::future::ready(()), if is_stopping => true,
    };
    if is_stopped || is_stopping {
        let replayed = async {
            while node.status().applied_index < replay_end {
                tokio::time::sleep(REPLAY_POLL).await;
            }
        };
        if is_downgrading {
            let _ = tokio::time::timeout(REPLAY_TIMEOUT, replayed).await;
        }
        return stop(running, &serving, &notifier, config).await;
    }
    serving.serve_clients(config, &node, token_kind, audit.clone());
    let mut line = status::Line::new(node.clone(), config, serving.tls.clone());
    notifier.status(&line.text().await.to_string());
    announce::contradictions(config, &node);
    tracing::info!("notifying init daemon");
    notifier.ready();
    tracing::info!("successfully notified init daemon");
    let peer_tls = serving.tls.iter().find(|it| it.usage() == "peer").cloned();
    let peers = peer_check::PeerCheck::new(config, peer_options, peer_tls);
    tokio::spawn(pitfall_monitor::run(config.clone(), node.clone(), peers));
    tokio::spawn(line.run(notifier.clone()));
    tokio::spawn(watchdog(notifier.clone(), node.clone()));
    // The error to end with after an orderly stop.
    let cause = loop {
        tokio::select! {
            // Nothing is flushed after an error: a restart can trust only what is on disk.
            failure = running.failures.recv() => {
                if failure.as_ref().is_some_and(|failure| failure.is_orderly) {
                    break Some(Stop::ended(failure));
                }
                // The others would only miss this member after an election timeout.
                transfer_leadership(&running.handle).await;
                return Err(Stop::ended(failure));
            }
            Ok(_) = running.removed.wait_for(|removed| *removed) => {
                announce::removed();
                break Some(Stop::Removed(config.member.member_dir()));
            }
            Some(done) = running.drains.recv() => {
                tokio::spawn(drain(serving.clients(), done));
            }
            asked = signals.next() => match asked {
                SignalRequest::Stop => break None,
                SignalRequest::Reload => {
                    let _notice = notifier.reloading();
                    report_reload(&serving.reload_certificates());
                }
            }
        }
    };
    let older_version = stop(running, &serving, &notifier, config).await;
    cause.map_or(older_version, Err)
}

/// Waits for a part of the startup and extends the service manager's timeout as long as `progress` changes, and for up
/// to `timeout` afterwards. A startup that hangs exceeds the manager's timeout.
async fn waiting<T, P: PartialEq>(
    notifier: &Notifier,
    timeout: Duration,
    progress: impl Fn() -> P,
    part: impl Future<Output = T>,
) -> T {
    let mut timer = tokio::time::interval(START_EXTENSION_INTERVAL);
    let mut since = tokio::time::Instant::now();
    let mut seen = None;
    tokio::pin!(part);
    loop {
        tokio::select! {
            done = &mut part => return done,
            _ = timer.tick() => {
                let now = Some(progress());
                if now != seen {
                    since = tokio::time::Instant::now();
                }
                if now != seen || since.elapsed() < timeout {
                    notifier.extend_timeout(START_EXTENSION);
                }
                seen = now;
            }
        }
    }
}

async fn stop(
    running: Running,
    serving: &listeners::Serving,
    notifier: &Notifier,
    config: &Config,
) -> Result<Option<Version>, Stop> {
    notifier.stopping("stopping");
    announce::closing(config, "closing etcd server");
    // Must come first: requests that arrive in the meantime wait for the next leader.
    let drain = if transfer_leadership(&running.handle).await {
        LEADERSHIP_TRANSFER_GRACE
    } else {
        Duration::ZERO
    };
    let drained = async {
        serving.drain_clients();
        tokio::select! {
            () = serving.finish_clients(CLIENT_DRAIN_TIMEOUT) => {}
            () = silence(SILENCE_MAX) => serving.finish_clients(Duration::ZERO).await,
        }
    };
    tokio::join!(drained, tokio::time::sleep(drain));
    running.handle.release_witness().await;
    let node = running.handle.clone();
    let stopped = tokio::task::spawn_blocking(move || running.try_stop()).await;
    serving.finish_peers().await;
    stopped.map_err(|error| Stop::Failure(error.to_string()))??;
    announce::closing(config, "closed etcd server");
    // Entries are applied until the threads have stopped.
    Ok(downgrade::target(&node.view().membership))
}

/// Drains clients to other members before this one is removed, and reports when their calls have ended. They may return
/// if it is not removed.
async fn drain(clients: Shutdown, done: oneshot::Sender<()>) {
    clients.start_drain();
    let _ = tokio::time::timeout(REMOVAL_DRAIN_TIMEOUT, silence(CALLS_PAUSE)).await;
    let _ = done.send(());
    tokio::time::sleep(REMOVAL_MAX).await;
    clients.end_drain();
}

/// Resolves after this time without new calls and pending writes.
async fn silence(length: Duration) {
    let metrics = metrics::global();
    let (mut calls, mut since) = (0, Instant::now());
    while since.elapsed() < length {
        let begun = metrics.grpc.unary_started();
        if begun != calls || metrics.proposals_pending.get() > 0 {
            (calls, since) = (begun, Instant::now());
        }
        tokio::time::sleep(SILENCE_POLL).await;
    }
}

/// Transfers leadership if this member is the leader and another one can take it. Returns whether it did.
async fn transfer_leadership(node: &NodeHandle) -> bool {
    let own = node.identity().member_id;
    let leader = MemberId(node.status().leader);
    if leader != own {
        tracing::info!(
            "local-member-id" = %own,
            "current-leader-member-id" = %leader,
            "skipped leadership transfer; local server is not leader"
        );
        return false;
    }
    let membership = node.view().membership.clone();
    let voters = membership.voters().map(|voter| MemberId(voter.id));
    let others: Vec<_> = voters.filter(|voter| *voter != own).collect();
    if others.is_empty() {
        tracing::info!(
            "local-member-id" = %own,
            "current-leader-member-id" = %leader,
            "skipped leadership transfer for single voting member cluster"
        );
        return false;
    }
    let is_connected = |voter: &MemberId| node.peers().connected_since(*voter).is_some();
    if !others.iter().any(is_connected) {
        tracing::warn!(
            "local-member-id" = %own,
            error = "etcdserver: unhealthy cluster",
            "leadership transfer failed"
        );
        return false;
    }
    let began = Instant::now();
    let outcome = node.transfer_to_any().await;
    match &outcome {
        Ok(next) => tracing::info!(
            "local-member-id" = %own,
            "old-leader-member-id" = %leader,
            "new-leader-member-id" = %next,
            took = %logging::GoDuration::from(began.elapsed()),
            "leadership transfer finished"
        ),
        Err(error) => {
            tracing::warn!("local-member-id" = %own, %error, "leadership transfer failed");
        }
    }
    outcome.is_ok()
}

/// Reports the result of a reload to the unit's `ExecReload=`, which a signal cannot return: a file with one line per
/// error.
fn report_reload(errors: &str) {
    let Some(directories) = std::env::var_os("RUNTIME_DIRECTORY") else {
        return;
    };
    let directory = std::env::split_paths(&directories)
        .next()
        .unwrap_or_default();
    let staged = StagedFile::new(&directory.join("reload-errors"), ".new");
    if let Err(error) = std::fs::write(staged.temporary(), errors).and_then(|()| staged.rename()) {
        tracing::warn!(%error, "failed to report the result of the reload");
    }
}

async fn watchdog(notifier: Arc<Notifier>, node: NodeHandle) {
    systemd::feed_watchdog(&notifier, || node.progress()).await;
}

/// Signals that stop the process or reload certificates.
struct Signals {
    terminate: Signal,
    interrupt: Signal,
    hang_up: Signal,
}

impl Signals {
    fn install() -> std::io::Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            hang_up: signal(SignalKind::hangup())?,
        })
    }

    async fn next(&mut self) -> SignalRequest {
        // etcd's names.
        let signal = tokio::select! {
            _ = self.terminate.recv() => "terminated",
            _ = self.interrupt.recv() => "interrupt",
            _ = self.hang_up.recv() => return SignalRequest::Reload,
        };
        tracing::info!(signal, "received signal; shutting down");
        SignalRequest::Stop
    }

    /// Waits for a stop signal; there is nothing to reload yet.
    async fn stop(&mut self) {
        while self.next().await == SignalRequest::Reload {}
    }
}

/// The request expressed by a signal.
#[derive(PartialEq)]
enum SignalRequest {
    Stop,
    /// Reload certificates.
    Reload,
}
