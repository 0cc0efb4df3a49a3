//! The server process: connects configuration, node, listeners and service manager, and shuts them
//! down in order. No decisions about data are made here.
//!
//! A process passes through the `phases` of its start, [`join`], [`supervise`] and `shutdown`.
//! During a downgrade, it then converts its data.

mod announce;
mod backup_metrics;
mod browsers;
mod catch_up;
mod cluster_monitor;
mod disk_findings;
mod downgrade;
mod drills;
mod exit;
mod listeners;
mod overview;
mod phases;
mod pitfall_monitor;
mod problems;
mod quota_metrics;
mod quota_warning;
mod reload;
mod shutdown;
mod signals;
mod status;
mod tls_metrics;
mod witness_status;

use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::{Builder, Runtime};
use tokio_util::sync::CancellationToken;

use crate::diagnosis::peer_check;
use crate::startup::{StartupError, data_record, log};
use etcd_api::rpc::Audit;
use etcd_base::disk::set_wait_handler;
use etcd_base::threads;
use etcd_config::{self as config, Config, Done};
use etcd_member::node::{Failure, NodeHandle, Running};
use etcd_platform::logging::{self, LogError};
use etcd_platform::metrics;
use etcd_platform::net::HttpClient;
use etcd_platform::systemd::{self, Notifier};
use etcd_platform::traces;
use exit::Stop;
use listeners::Serving;
use phases::{Aborted, OpenedMember, QUORUM_TIMEOUT};
use problems::Problems;
use reload::Reloader;
use shutdown::StopCause;
use signals::{SignalRequest, Signals};

/// Number of threads for blocking calls, and for workers that wait for the disk. Long reads and
/// name lookups have their own threads. A failpoint can delay any number of tasks.
const BLOCKING_THREADS_MAX: usize = if cfg!(feature = "failpoints") {
    512
} else {
    16
};
/// Timeout for tasks to end when the runtime stops.
const TASKS_MAX: Duration = Duration::from_millis(500);
/// The same before a conversion, which fails while a task uses the database.
const CONVERSION_TASKS_MAX: Duration = Duration::from_secs(25);

/// Sets up logging, and runs a member. Fails with what to print if the log cannot be opened.
pub(crate) fn run(run: config::Run) -> Result<ExitCode, Done> {
    match log::open(&run.config, logging::init) {
        Ok(()) => {}
        Err(LogError::Thread(error)) => {
            return Ok(Stop::from(StartupError::System(error)).report(&run.config));
        }
        Err(error) => return Err(config::log_rejected(&run.config.settings, error)),
    }
    run.notes.into_iter().for_each(logging::emit);
    Ok(serve(run.config))
}

/// Runs a member until it is asked to stop or fails. Returns the exit status.
fn serve(config: Config) -> ExitCode {
    let result = match runtime() {
        Ok(runtime) => run_to_end(runtime, &config),
        Err(error) => Err(StartupError::System(threads::cannot_start(error)).into()),
    };
    let code = result.map_or_else(|stop| stop.report(&config), |()| ExitCode::SUCCESS);
    logging::flush();
    code
}

fn runtime() -> std::io::Result<Runtime> {
    // With a single core, the simple scheduler does the same work for less.
    let mut runtime = if threads::cpus() == 1 && !cfg!(feature = "failpoints") {
        Builder::new_current_thread()
    } else {
        let mut runtime = Builder::new_multi_thread();
        runtime.worker_threads(threads::workers());
        // The first miss of a database that was warm may hit a worker. Later reads go to the read
        // pool.
        runtime.on_thread_start(|| set_wait_handler(|read| tokio::task::block_in_place(read)));
        runtime
    };
    runtime
        .enable_all()
        .thread_name("rpc")
        .max_blocking_threads(BLOCKING_THREADS_MAX)
        .build()
}

fn run_to_end(runtime: Runtime, config: &Config) -> Result<(), Stop> {
    let mut audit = None;
    let is_downgrading = runtime.block_on(member(config, &mut audit));
    runtime.block_on(traces::flush());
    let release = |timeout| {
        runtime.shutdown_timeout(timeout);
        // After the calls that were still running have been recorded.
        audit.iter().for_each(|audit| audit.close());
    };
    if !matches!(is_downgrading, Ok(true)) {
        release(TASKS_MAX);
        return is_downgrading.map(drop);
    }
    downgrade::convert(config, || {
        // The database stays locked as long as anything holds the member.
        metrics::global().end_gathering();
        release(CONVERSION_TASKS_MAX);
        threads::join_background();
    })
    .map_err(Stop::NotConverted)
}

/// Runs a member. After a requested stop, returns whether a downgrade is enabled.
async fn member(config: &Config, audit: &mut Option<Arc<Audit>>) -> Result<bool, Stop> {
    // Installed before any slow operation, so that a stop during startup is orderly as well.
    let mut signals = Signals::install().map_err(StartupError::System)?;
    let notifier = Arc::new(Notifier::default());
    let problems = Problems::default();
    let reloader = Reloader::new(problems.clone());
    let OpenedMember {
        mut running,
        listeners,
        token_kind,
        peer_options,
    } = match Box::pin(phases::run(config, &notifier, &mut signals, audit)).await {
        Ok(opened) => opened,
        Err(Aborted::Requested { is_downgrading }) => return Ok(is_downgrading),
        Err(Aborted::Failed(stop)) => return Err(stop),
    };
    let node = running.handle.clone();
    announce::starting(config, &node);
    running.spawn_tasks();
    status::register_metrics(&node, config, problems.clone());
    let replay_end = node.status().commit_index;
    let recorder = data_record::Recorder::start(config, node.clone()).await;
    let serving = listeners.serve_before_ready(config, &node, token_kind.clone());
    tls_metrics::register(config, serving.tls.clone());
    let ready = CancellationToken::new();
    let shared = Arc::new(config.clone());
    let peer_tls = serving.tls.iter().find(|it| it.usage() == "peer").cloned();
    let peers = peer_check::PeerCheck::new(config, peer_options.clone(), peer_tls);
    let http = HttpClient::new(peer_options);
    let mut monitors = tokio::task::JoinSet::new();
    monitors.spawn(recorder.clone().run(ready.clone()));
    monitors.spawn(cluster_monitor::run(
        shared.clone(),
        node.clone(),
        http,
        problems.clone(),
        ready.clone(),
    ));
    monitors.spawn(pitfall_monitor::run(
        shared,
        node.clone(),
        peers,
        problems.clone(),
        ready.clone(),
    ));
    let cause = match join(&mut running, &mut signals, &notifier, &problems, config).await {
        Err(cause) => cause,
        Ok(()) => {
            serving.serve_clients(config, &node, token_kind, audit.clone());
            // What the member has waited for is no problem any more.
            problems.replace(problems::ProblemSource::Cluster, Vec::new());
            ready.cancel();
            report_ready(&node, &serving, &notifier, problems, config).await;
            supervise(
                &mut running,
                &serving,
                &mut signals,
                &notifier,
                &reloader,
                config,
            )
            .await
        }
    };
    // A member that stops would report that its own ports are closed.
    monitors.shutdown().await;
    let stopped = shutdown::stop(cause, (running, replay_end), &serving, &notifier, config).await;
    if ready.is_cancelled() {
        recorder.save().await;
    }
    stopped
}

/// Waits until the member may serve clients.
async fn join(
    running: &mut Running,
    signals: &mut Signals,
    notifier: &Notifier,
    problems: &Problems,
    config: &Config,
) -> Result<(), StopCause> {
    let node = running.handle.clone();
    let progress = || {
        let snapshot = node.peers().incoming_snapshot();
        (
            node.status().applied_index,
            snapshot.map(|it| it.progress()),
        )
    };
    let ready = phases::waiting(notifier, QUORUM_TIMEOUT, progress, running.ready());
    tokio::select! {
        // A member that is to stop must not report readiness.
        biased;
        () = signals.stop() => Err(StopCause::Requested),
        failure = running.failures.recv() => Err(StopCause::Failed(Stop::ended(failure))),
        Ok(_) = running.removed.wait_for(|removed| *removed) => Err(StopCause::Failed(removed(config))),
        ready = ready => ready.map_err(|failure| StopCause::Failed(StartupError::Member(failure.into()).into())),
        () = status::keep_waiting(&node, notifier, problems, config) => Ok(()),
    }
}

async fn report_ready(
    node: &NodeHandle,
    serving: &Serving,
    notifier: &Arc<Notifier>,
    problems: Problems,
    config: &Config,
) {
    let mut line = status::Line::new(node.clone(), config, serving.tls.clone(), problems);
    notifier.status(&line.text().await.to_string());
    tracing::info!("notifying init daemon");
    notifier.ready();
    tracing::info!("successfully notified init daemon");
    tokio::spawn(line.run(notifier.clone()));
    tokio::spawn(watchdog(notifier.clone(), node.clone()));
}

/// Handles reloads and drains until the member has to stop.
async fn supervise(
    running: &mut Running,
    serving: &Serving,
    signals: &mut Signals,
    notifier: &Notifier,
    reloader: &Reloader,
    config: &Config,
) -> StopCause {
    loop {
        tokio::select! {
            failure = running.failures.recv() => {
                let is_orderly = failure.as_ref().is_some_and(Failure::is_orderly);
                let cause = if is_orderly { StopCause::Orderly } else { StopCause::Failed };
                return cause(Stop::ended(failure));
            }
            Ok(_) = running.removed.wait_for(|removed| *removed) => {
                return StopCause::Orderly(removed(config));
            }
            Some(done) = running.drains.recv() => {
                tokio::spawn(shutdown::drain(serving.clients(), done));
            }
            asked = signals.next() => match asked {
                SignalRequest::Stop => return StopCause::Requested,
                SignalRequest::Reload => {
                    let _notice = notifier.reloading();
                    reloader.reload(serving, config);
                }
            }
        }
    }
}

fn removed(config: &Config) -> Stop {
    announce::removed();
    Stop::Removed(config.member.member_dir())
}

async fn watchdog(notifier: Arc<Notifier>, node: NodeHandle) {
    systemd::feed_watchdog(&notifier, || node.progress()).await;
}
