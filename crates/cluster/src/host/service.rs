//! Drives systemd through `systemctl`.

use etcd_platform::diagnostic::shell_word;
use std::process::Stdio;
use std::time::{Duration, Instant};

use tokio::process::Command;

use super::{Host, Outcome};

pub(crate) const MEMBER: &str = "etcd.service";
pub(crate) const AGENT: &str = "etcd-pki.service";
/// Starts the member on the next connection, so it is stopped with the member.
pub(crate) const SOCKET: &str = "etcd.socket";
/// The journal entry that says that the member runs with outdated settings.
const RESTART: &str = "restart";
const POLL: Duration = Duration::from_millis(200);
const JOURNAL_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between lines of progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(3);

/// A wait for a starting unit.
pub(crate) struct StartWait {
    pub(crate) began: Instant,
    shown: Instant,
    /// The latest status line, and when it changed.
    status: (String, Instant),
    /// The last start of the member that was seen before the timeout, and when it was last seen in
    /// progress.
    start: Option<(String, Instant)>,
}

impl StartWait {
    pub(crate) fn begin() -> Self {
        let now = Instant::now();
        Self {
            began: now,
            shown: now,
            status: (String::new(), now),
            start: None,
        }
    }

    /// Whether the status line has changed within `timeout`. A member that is catching up keeps
    /// changing its status line.
    fn has_progress(&mut self, now: Instant, status: &str, timeout: Duration) -> bool {
        if self.status.0 != status {
            self.status = (status.to_owned(), now);
        }
        now - self.status.1 <= timeout
    }

    /// Whether to stop waiting. `start` is the systemd invocation that is making progress, if any.
    /// An invocation seen before `timeout` extends the wait until `grace` after its last progress.
    fn is_over(
        &mut self,
        now: Instant,
        start: Option<String>,
        timeout: Duration,
        grace: Duration,
    ) -> bool {
        let is_late = now - self.began > timeout;
        if let Some(start) = start
            && (!is_late
                || self
                    .start
                    .as_ref()
                    .is_some_and(|(known, _)| *known == start))
        {
            self.start = Some((start, now));
        }
        is_late
            && self
                .start
                .as_ref()
                .is_none_or(|(_, seen)| now - *seen > grace)
    }
}

/// False in a chroot, and while an image is built.
pub(crate) fn has_systemd(host: &Host) -> bool {
    // A chroot may have the /run of its host, but systemctl ignores commands there.
    let is_chroot = || {
        let detected = std::process::Command::new("systemd-detect-virt")
            .arg("--chroot")
            .output();
        detected.is_ok_and(|it| it.status.success())
    };
    host.path("/run/systemd/system").is_dir() && !(host.root.as_os_str() == "/" && is_chroot())
}

pub(crate) async fn systemctl(arguments: &[&str]) -> Outcome<String> {
    let output = Command::new("systemctl")
        .args(arguments)
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output()
        .await;
    let output = output.map_err(|error| {
        format!("systemctl: {error}: this command needs a host that runs systemd")
    })?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() {
        Ok(text(&output.stdout))
    } else {
        Err(format!(
            "systemctl {}: {}",
            arguments.join(" "),
            text(&output.stderr)
        )
        .into())
    }
}

pub(crate) async fn property(unit: &str, name: &str) -> Outcome<String> {
    systemctl(&["show", "--value", "--property", name, unit]).await
}

/// The end of a unit's journal, to be appended to an error.
pub(crate) async fn journal(unit: &str) -> String {
    let run = |arguments: &[&str]| {
        let output = Command::new("journalctl")
            .args(arguments)
            .kill_on_drop(true)
            .output();
        tokio::time::timeout(JOURNAL_TIMEOUT, output)
    };
    // Failures of journalctl are ignored, because the log only adds detail to an error.
    let _ = run(&["--sync"]).await;
    let Ok(Ok(output)) = run(&["--quiet", "--output=cat", "--lines=8", "--unit", unit]).await
    else {
        return String::new();
    };
    String::from_utf8_lossy(&output.stdout)
        .lines()
        .flat_map(|line| ["\n  ", line])
        .collect()
}

/// Whether a unit waits for its restart after a failure, which systemd reports as activating.
pub(crate) async fn is_failing(unit: &str) -> Outcome<bool> {
    Ok(property(unit, "SubState")
        .await?
        .starts_with("auto-restart")
        && property(unit, "Result").await? != "success")
}

/// Whether a unit is active or activating.
pub(crate) async fn is_started(unit: &str) -> Outcome<bool> {
    let state = property(unit, "ActiveState").await?;
    Ok(matches!(&*state, "active" | "activating" | "reloading"))
}

pub(crate) async fn started(units: &[&'static str]) -> Outcome<Vec<&'static str>> {
    let mut started = Vec::new();
    for unit in units {
        started.extend(is_started(unit).await?.then_some(*unit));
    }
    Ok(started)
}

/// Whether a unit has no process.
pub(crate) async fn is_down(unit: &str) -> Outcome<bool> {
    Ok(matches!(
        &*property(unit, "ActiveState").await?,
        "inactive" | "failed"
    ))
}

/// Whether a unit has reported readiness, and is not stopping.
pub(crate) async fn is_ready(unit: &str) -> Outcome<bool> {
    let state = property(unit, "ActiveState").await?;
    Ok(matches!(&*state, "active" | "reloading"))
}

pub(crate) async fn is_enabled(unit: &str) -> Outcome<bool> {
    Ok(property(unit, "UnitFileState").await? == "enabled")
}

/// Fails unless systemd runs and knows the units.
pub(crate) async fn require(units: &[&str]) -> Outcome {
    for unit in units {
        let state = property(unit, "LoadState").await?;
        if state != "loaded" {
            return Err(format!(
                "{unit} is {state}: install or unmask it, and run systemctl daemon-reload"
            )
            .into());
        }
    }
    Ok(())
}

impl Host {
    pub(crate) async fn set_enabled(&self, unit: &str, enabled: bool) -> Outcome {
        if is_enabled(unit).await? == enabled {
            return Ok(());
        }
        let verb = if enabled { "enable" } else { "disable" };
        self.step(format!("{verb} {unit}"), async {
            systemctl(&[verb, unit]).await.map(drop)
        })
        .await
    }

    /// Starts a unit without waiting for it.
    pub(crate) async fn start(&self, unit: &str) -> Outcome {
        if is_failing(unit).await? {
            self.stop(unit).await?;
        } else if is_started(unit).await? {
            return Ok(());
        }
        self.step(format!("start {unit}"), async {
            // An earlier failure must not look like one of this start. Fails for a unit that is not
            // loaded.
            let _ = systemctl(&["reset-failed", unit]).await;
            systemctl(&["start", "--no-block", unit]).await.map(drop)
        })
        .await
    }

    pub(crate) async fn stop(&self, unit: &str) -> Outcome {
        if !is_started(unit).await? && property(unit, "ActiveState").await? != "deactivating" {
            return Ok(());
        }
        self.step(format!("stop {unit}"), async {
            systemctl(&["stop", unit]).await.map(drop)
        })
        .await
    }

    /// Starts or restarts a unit, and waits for that while its status line changes. systemd alone
    /// would wait forever, because a member that lacks a quorum keeps extending its start timeout.
    pub(crate) async fn run_job(&self, verb: &str, unit: &str) -> Outcome {
        let stalled = async {
            let mut wait = StartWait::begin();
            loop {
                tokio::time::sleep(PROGRESS_INTERVAL).await;
                // A failed query must not end the wait for a job that may still succeed.
                let status = property(unit, "StatusText").await.unwrap_or_default();
                if !wait.has_progress(Instant::now(), &status, self.long_timeout()) {
                    return format!(
                        "it is still starting ({status}): see systemctl status {}",
                        shell_word(unit)
                    );
                }
            }
        };
        let arguments = [verb, unit];
        tokio::select! {
            result = systemctl(&arguments) => result.map(drop),
            error = stalled => Err(error.into()),
        }
    }

    /// Waits until a unit is ready, and shows its status line meanwhile.
    pub(crate) async fn wait_for(&self, unit: &str) -> Outcome {
        let mut wait = StartWait::begin();
        while !is_ready(unit).await? {
            self.check_start(unit, &mut wait).await?;
        }
        Ok(())
    }

    /// Polls a starting unit once. Fails if the unit has failed or the timeout has expired.
    pub(crate) async fn check_start(&self, unit: &str, wait: &mut StartWait) -> Outcome {
        // Read the job before the state. Otherwise a job that ends in between would look like a
        // failed start.
        let has_job = !property(unit, "Job").await?.is_empty();
        let (mut state, status) = (
            property(unit, "ActiveState").await?,
            property(unit, "StatusText").await?,
        );
        // One restart is allowed, because a join corrects an outdated member list meanwhile.
        if is_failing(unit).await? && property(unit, "NRestarts").await? != "0" {
            state = "failed".to_owned();
        }
        let has_progress = wait.has_progress(Instant::now(), &status, self.long_timeout());
        let start = if unit == MEMBER
            && state == "activating"
            && has_progress
            && self.explicit_timeout().is_none()
        {
            Some(property(unit, "InvocationID").await?)
        } else {
            None
        };
        // A unit stays inactive if a condition or a dependency has failed.
        if state == "failed"
            || state == "inactive" && !has_job
            || wait.is_over(Instant::now(), start, self.long_timeout(), self.timeout())
        {
            return Err(format!(
                "{unit} is {state} ({status}): see journalctl -u {}, then repeat this command{}",
                shell_word(unit),
                journal(unit).await
            )
            .into());
        }
        if wait.shown.elapsed() >= PROGRESS_INTERVAL {
            self.report.waiting(format!("{unit} is {state}: {status}"));
            wait.shown = Instant::now();
        }
        tokio::time::sleep(POLL).await;
        Ok(())
    }

    /// Records that the member needs a restart. Call this before changing the settings, so that an
    /// interruption cannot lose the restart.
    pub(crate) fn request_restart(&self) -> Outcome {
        self.write_journal(RESTART, &())
    }

    pub(crate) fn needs_restart(&self) -> Outcome<bool> {
        Ok(self.read_journal::<()>(RESTART)?.is_some())
    }

    pub(crate) async fn stop_member(&self) -> Outcome {
        self.stop(SOCKET).await?;
        self.stop(MEMBER).await?;
        self.clear_journal(RESTART)
    }

    /// Starts the member, or restarts it if its settings are outdated.
    pub(crate) async fn start_member(&self) -> Outcome {
        if self.needs_restart()? {
            self.stop_member().await?;
        }
        self.set_enabled(MEMBER, true).await?;
        self.resume_member().await
    }

    /// Undoes [`Self::stop_member`].
    pub(crate) async fn resume_member(&self) -> Outcome {
        if is_enabled(SOCKET).await? && !is_started(MEMBER).await? {
            self.start(SOCKET).await?;
        }
        self.start(MEMBER).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_line_that_stays_the_same_is_no_progress() {
        let mut wait = StartWait::begin();
        let (began, minute) = (wait.began, Duration::from_secs(60));
        let lines = [(1, "a"), (12, "b"), (22, "b"), (23, "b")];
        let progress =
            lines.map(|(at, line)| wait.has_progress(began + at * minute, line, 10 * minute));
        assert_eq!(progress, [true, true, true, false]);
    }

    #[test]
    fn a_wait_outlasts_its_timeout_only_while_the_same_start_continues() {
        let end = |start: fn(u64) -> Option<u64>| {
            let mut wait = StartWait::begin();
            let [timeout, grace] = [600, 60].map(Duration::from_secs);
            (0..10_000).find(|second| {
                let now = wait.began + Duration::from_secs(*second);
                wait.is_over(now, start(*second).map(|it| it.to_string()), timeout, grace)
            })
        };
        assert_eq!(end(|_| None), Some(601));
        assert_eq!(end(|second| (second <= 5000).then_some(1)), Some(5061));
        assert_eq!(end(|second| Some(second / 7)), Some(662), "a crash loop");
    }
}
