//! The signals that stop the process or reload certificates and reopen the log.

use tokio::signal::unix::{Signal, SignalKind, signal};

use etcd_platform::logging;

pub(super) struct Signals {
    terminate: Signal,
    interrupt: Signal,
    hang_up: Signal,
    /// A stop that a phase of the startup has deferred.
    is_stopping: bool,
}

/// The request expressed by a signal.
#[derive(PartialEq)]
pub(super) enum SignalRequest {
    Stop,
    /// Reload certificates.
    Reload,
}

impl Signals {
    pub(super) fn install() -> std::io::Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            hang_up: signal(SignalKind::hangup())?,
            is_stopping: false,
        })
    }

    /// After a stop signal, every call returns at once.
    pub(super) async fn next(&mut self) -> SignalRequest {
        if !self.is_stopping {
            // etcd's names.
            let signal = tokio::select! {
                _ = self.terminate.recv() => "terminated",
                _ = self.interrupt.recv() => "interrupt",
                _ = self.hang_up.recv() => {
                    tokio::task::spawn_blocking(logging::reopen);
                    return SignalRequest::Reload;
                }
            };
            tracing::info!(signal, "received signal; shutting down");
            self.is_stopping = true;
        }
        SignalRequest::Stop
    }

    /// Waits for a stop signal; there is nothing to reload yet.
    pub(super) async fn stop(&mut self) {
        while self.next().await == SignalRequest::Reload {}
    }
}
