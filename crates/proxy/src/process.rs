//! Process setup for both proxies: environment variables, logging, threads and file descriptors.

use std::convert::Infallible;
use std::os::unix::ffi::OsStrExt;

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tokio::runtime::Builder;
use tokio::signal::unix::{SignalKind, signal};

use crate::error::ProxyError;
use etcd_cli::exit::{Failure, code};
use etcd_cli::{Flags, Invocation};
use etcd_platform::logging::{self, Level, Line, Options, message_id};
use etcd_platform::systemd::{Notifier, ReloadFiles, feed_watchdog_while_running};

/// Runs a proxy with threads of its own. `start` only returns if the proxy cannot start or go on.
pub(super) async fn run<F>(mut invocation: Invocation, start: fn(Flags) -> F) -> Result<(), Failure>
where
    F: Future<Output = Result<Infallible, ProxyError>> + Send + 'static,
{
    let parent = invocation.path.0[invocation.path.0.len() - 2].name;
    let foreign_members = read_environment(&mut invocation.flags, parent)?;
    let level = match invocation.flags.find("debug") {
        Some(_) if invocation.flags.bool("debug") => Level::Debug,
        _ => Level::Info,
    };
    logging::init(&Options {
        level,
        ..Options::default()
    })
    .map_err(Failure::error)?;
    for variable in foreign_members {
        let line = Line::warn("unrecognized environment variable");
        logging::emit(line.with("environment-variable", variable));
    }
    let runtime = Builder::new_multi_thread()
        .worker_threads(etcd_base::threads::workers())
        .enable_all()
        .build();
    let runtime = runtime
        .map_err(etcd_base::threads::cannot_start)
        .map_err(Failure::error)?;
    // A drop-in can make etcd.service run a proxy, with the member's watchdog and reload command.
    runtime.spawn(feed_watchdog_while_running());
    runtime.spawn(refuse_reloads());
    let ended = runtime.spawn(Box::pin(start(invocation.flags))).await;
    runtime.shutdown_background();
    let reason = match ended {
        Ok(Err(error)) => error.to_string(),
        Err(panic) => panic.to_string(),
    };
    Notifier::default().failed(0, &reason);
    let line = Line::error("the proxy has failed").with("error", reason.as_str());
    logging::emit_to_journal(line.exit_reason(message_id::FAILED));
    logging::flush();
    // As in etcd, which does not write `Error:` in front.
    match parent {
        "gateway" => etcd_cli::say(reason)?,
        _ => etcd_cli::eprint(reason),
    }
    Err(Failure::silent(code::ERROR))
}

/// Makes `systemctl reload` fail, instead of ending the process.
async fn refuse_reloads() -> Option<()> {
    let files = ReloadFiles::register()?;
    let mut reloads = signal(SignalKind::hangup()).ok()?;
    loop {
        reloads.recv().await?;
        files.report("a proxy cannot reload its settings: restart it\n");
    }
}

/// `ETCD_GATEWAY_LISTEN_ADDR` for `--listen-addr` of `gateway`.
fn prefix(command: &str) -> String {
    format!("ETCD_{}_", command.to_uppercase().replace('-', "_"))
}

/// Sets the flags that the command line does not have. Returns variables that look like flags and
/// are none.
fn read_environment(flags: &mut Flags, command: &str) -> Result<Vec<String>, Failure> {
    let prefix = prefix(command);
    let mut foreign_members = Vec::new();
    for (variable, value) in std::env::vars_os() {
        let variable = variable.to_string_lossy().into_owned();
        let Some(name) = variable.strip_prefix(&prefix) else {
            continue;
        };
        let name = name.to_lowercase().replace('_', "-");
        match flags.find(&name) {
            // Words for the command line, split up by the service manager.
            None if name == "options" => {}
            None => foreign_members.push(variable),
            Some(_) if value.is_empty() || flags.is_given(&name) => {}
            Some(flag) => flags
                .set(flag, value.as_bytes())
                .map_err(|reason| Failure::error(format!("{variable}: {reason}")))?,
        }
    }
    Ok(foreign_members)
}

/// File descriptors for everything except connections.
const FILES_MAX: u64 = 64;

/// File descriptors for connections and pipes. Raises the limit to the maximum first, as Go
/// programs do.
pub(super) fn descriptors_max() -> usize {
    let Ok((soft, hard)) = getrlimit(Resource::RLIMIT_NOFILE) else {
        return 1;
    };
    let limit = match setrlimit(Resource::RLIMIT_NOFILE, hard, hard) {
        Ok(()) => hard,
        Err(_) => soft,
    };
    limit.saturating_sub(FILES_MAX).clamp(1, 1 << 30) as usize
}
