//! How a task reaches the process that changes a host's settings.
//!
//! The agent faces the network and may change nothing but the PKI. It passes each task to a worker,
//! `etcd cluster apply`, which `etcd-settings.socket` starts outside of the agent's sandbox.

use std::io::{BufRead, Read, Write};
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::watch;

use super::apply::apply;
use super::inspect::inspect;
use super::lines::Progress;
use crate::host::{Host, Outcome};
use etcd_pki::{Error, HostDetails, PkiStore, SettingChanges, Variables, ask_about_settings};

const SOCKET: &str = "/run/etcd-settings.sock";
const TASK_BYTES_MAX: u64 = 128 << 10;
const TIMEOUT_MAX: Duration = Duration::from_secs(3600);
/// The first and the longest pause before a host tries again to catch up.
const PAUSES: [Duration; 2] = [Duration::from_secs(10), Duration::from_secs(900)];

#[derive(Default, Serialize, Deserialize)]
pub(super) struct SettingsTask {
    /// `Some`: check these values, and respond with `HostSettings`. Otherwise, apply the changes,
    /// and respond with [`Progress`].
    pub(super) inspect: Option<Variables>,
    pub(super) trial: Option<String>,
    /// The command's options.
    pub(super) timeout: Option<Duration>,
    pub(super) restarts_now: bool,
}

/// Gives a task to another host, by its ID.
pub(super) async fn ask<T: DeserializeOwned>(
    host: &Host,
    (id, details): (&str, &HostDetails),
    task: SettingsTask,
) -> Result<T, Error> {
    let task = SettingsTask {
        timeout: host.explicit_timeout(),
        restarts_now: host.restarts_now,
        ..task
    };
    let invalid = |error: serde_json::Error| Error::Invalid(error.to_string());
    let (state, target) = (host.store.state()?, (id, &*details.peer_address));
    let (task, patience) = (serde_json::to_value(task).map_err(invalid)?, patience(host));
    let result = Box::pin(ask_about_settings(&state, target, task, patience)).await?;
    serde_json::from_value(result).map_err(invalid)
}

/// How long a host may take: for its lock, its turn, a start and the start of a rollback.
pub(super) fn patience(host: &Host) -> Duration {
    2 * (host.timeout() + host.long_timeout())
}

/// The worker: reads a task from standard input, and writes its result to standard output.
pub(crate) async fn work(host: &Host) -> Outcome {
    if host.is_dry_run() {
        return Err("this command has no dry run".into());
    }
    let mut line = String::new();
    let mut input = std::io::stdin().lock().take(TASK_BYTES_MAX);
    input.read_line(&mut line)?;
    let result = async {
        // The library's message may quote a credential.
        let task: SettingsTask =
            serde_json::from_str(&line).map_err(|_| "the task is malformed")?;
        let timeout = task.timeout.map(|it| it.min(TIMEOUT_MAX));
        let host = &host.with_options(timeout, task.restarts_now);
        Outcome::Ok(match (task.inspect, task.trial) {
            (Some(values), _) => serde_json::to_value(inspect(host, &values, None).await?)?,
            (None, trial) => serde_json::to_value(match host.begin() {
                Ok(()) => apply(host, trial.as_deref(), false).await?,
                Err(error) => Progress::Deferred(error.to_string()),
            })?,
        })
    };
    let result = Box::pin(result).await.map_err(|error| error.to_string());
    Ok(std::io::stdout().write_all(&serde_json::to_vec(&result)?)?)
}

/// Runs a task in a worker, for the agent. Without systemd, there is no sandbox to leave, and the
/// worker is the agent's child.
pub(crate) async fn delegate(root: &Path, task: &Value) -> Result<Value, String> {
    let exchange = async {
        let (request, mut response) = (format!("{task}\n"), Vec::new());
        if root.join("run/systemd/system").is_dir() {
            let mut worker = tokio::net::UnixStream::connect(root.join(&SOCKET[1..])).await?;
            worker.write_all(request.as_bytes()).await?;
            worker.read_to_end(&mut response).await?;
        } else {
            let mut command = tokio::process::Command::new("/proc/self/exe");
            let command = command.args(["cluster", "apply"]).stdin(Stdio::piped());
            let mut worker = command.stdout(Stdio::piped()).spawn()?;
            if let Some(mut input) = worker.stdin.take() {
                input.write_all(request.as_bytes()).await?;
            }
            response = worker.wait_with_output().await?.stdout;
        }
        std::io::Result::Ok(serde_json::from_slice(&response)?)
    };
    exchange.await.unwrap_or_else(|error| {
        Err(format!(
            "no worker has responded ({error}): see systemctl status etcd-settings.socket"
        ))
    })
}

/// Applies new changes after each of the agent's `rounds`, forever, and publishes any `problem`.
pub(crate) async fn follow(
    root: &Path,
    store: &PkiStore,
    mut rounds: watch::Receiver<()>,
    problem: watch::Sender<Option<String>>,
) {
    let (mut tried, mut retry_at, mut pause) = (SettingChanges::default(), None, PAUSES[0]);
    while rounds.changed().await.is_ok() {
        let Ok(state) = store.state() else { continue };
        if state.settings != tried {
            (tried, pause) = (state.settings, PAUSES[0]);
        } else if retry_at.is_none_or(|at| Instant::now() < at) {
            continue;
        }
        let task = serde_json::to_value(SettingsTask::default()).unwrap_or_default();
        let progress = delegate(root, &task).await;
        let progress =
            progress.and_then(|it| serde_json::from_value(it).map_err(|it| it.to_string()));
        retry_at = (!matches!(progress, Ok(Progress::Done))).then(|| Instant::now() + pause);
        pause = PAUSES[1].min(2 * pause);
        problem.send_replace(progress.err());
    }
}
