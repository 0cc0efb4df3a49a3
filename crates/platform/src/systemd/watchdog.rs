//! Decides whether the process may report that it is alive.
//!
//! Each component has a counter of loop iterations, including idle ones. If a counter has not
//! changed since the last check, the component may have a legitimate reason to wait. If it has not
//! changed for longer than the manager's limit permits, the component is hung: nothing more is
//! reported, and the manager restarts the service. A restart cannot cure a disk, and shared storage
//! pauses for all members at once, so waiting for the disk only causes a warning.

use std::time::Duration;

use super::Notifier;

/// Progress counters of the components, all since startup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// Iterations of the raft thread, which ticks even when idle.
    pub raft: u64,
    /// Iterations of the apply thread.
    pub apply: u64,
    /// Iterations of the log thread.
    pub log: u64,
    /// Duration of the current log write or sync so far; zero: none.
    pub log_write_age: Duration,
    /// Increases while long, legitimate work (a checkpoint, a defragmentation step) is in progress.
    pub long_work: u64,
}

/// The result of checking the counters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// Notify the manager.
    Alive,
    /// Notify it, and warn: this component waits for the disk.
    WaitingForDisk(&'static str),
    /// Do not notify it: this component makes no progress.
    Stalled(&'static str),
}

/// Compares counters between checks.
#[derive(Debug)]
pub(crate) struct Watchdog {
    limit: Duration,
    parts: [Part; 3],
    long_work: Part,
}

/// A counter and how long it has not changed.
#[derive(Clone, Copy, Debug, Default)]
struct Part {
    seen: u64,
    standing: Duration,
}

impl Part {
    fn look(&mut self, now: u64, since_last: Duration) -> Duration {
        if now == self.seen {
            self.standing += since_last;
        } else {
            *self = Part {
                seen: now,
                standing: Duration::ZERO,
            };
        }
        self.standing
    }
}

impl Watchdog {
    /// Creates a watchdog for a manager with this timeout (`WatchdogSec=`).
    pub(super) fn new(limit: Duration) -> Self {
        Self {
            limit,
            parts: Default::default(),
            long_work: Part::default(),
        }
    }

    /// The interval between checks: three per timeout.
    pub(super) fn interval(&self) -> Duration {
        self.limit / 3
    }

    /// Checks the counters, `since_last` after the last check.
    ///
    /// A component may stand still for a third of the limit; together with the silence that
    /// follows, the service is restarted after about the configured time.
    pub(super) fn look(&mut self, progress: Progress, since_last: Duration) -> Verdict {
        let works = self.long_work.look(progress.long_work, since_last) < self.interval()
            && progress.long_work > 0;
        let counters = [
            ("raft", progress.raft),
            ("apply", progress.apply),
            ("log", progress.log),
        ];
        let mut stalled = None;
        for (part, (name, counter)) in self.parts.iter_mut().zip(counters) {
            if part.look(counter, since_last) > self.limit / 3 {
                stalled = stalled.or(Some(name));
            }
        }
        let uses_disk = works || progress.log_write_age >= self.interval();
        match stalled {
            None => Verdict::Alive,
            // Raft does no I/O.
            Some(name) if uses_disk && name != "raft" => Verdict::WaitingForDisk(name),
            Some(name) => Verdict::Stalled(name),
        }
    }
}

/// `WatchdogSec=`. `WATCHDOG_PID` is ignored: if a shell has started this process, it names the
/// shell, which never feeds the watchdog.
fn timeout() -> Option<Duration> {
    let microseconds = std::env::var("WATCHDOG_USEC").ok()?.parse().ok()?;
    (microseconds > 0).then(|| Duration::from_micros(microseconds))
}

/// Feeds the manager's watchdog while the runtime runs tasks, for a program without progress
/// counters.
pub async fn feed_watchdog_while_running() {
    let (notifier, Some(timeout)) = (Notifier::default(), timeout()) else {
        return;
    };
    loop {
        notifier.watchdog();
        tokio::time::sleep(Watchdog::new(timeout).interval()).await;
    }
}

/// Feeds the manager's watchdog while it is polled; returns immediately if there is none. Start
/// this only when the service is ready: replay and waiting for a quorum are covered by the start
/// timeout.
pub async fn feed_watchdog(notifier: &Notifier, progress: impl Fn() -> Progress) {
    let Some(limit) = timeout() else {
        return;
    };
    let mut watchdog = Watchdog::new(limit);
    let mut last = tokio::time::Instant::now();
    let mut before = Verdict::Alive;
    let mut ticks = tokio::time::interval(watchdog.interval());
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        let now = ticks.tick().await;
        let verdict = watchdog.look(progress(), now - last);
        if !matches!(verdict, Verdict::Stalled(_)) {
            notifier.watchdog();
        }
        match verdict {
            _ if verdict == before => {}
            Verdict::Alive => notifier.problem(None),
            Verdict::WaitingForDisk(part) => {
                tracing::warn!(
                    part,
                    fix = "check the disk and the kernel log",
                    "a component is waiting for the disk"
                );
                notifier.problem(Some(format!("STALLED: {part} is waiting for the disk")));
            }
            Verdict::Stalled(part) => {
                tracing::error!(
                    part,
                    "a component makes no progress; not feeding the watchdog"
                );
                notifier.problem(Some(format!("STALLED: {part} makes no progress")));
            }
        }
        (last, before) = (now, verdict);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_secs(60);
    const STEP: Duration = Duration::from_secs(20);

    fn all(rounds: u64) -> Progress {
        Progress {
            raft: rounds,
            apply: rounds,
            log: rounds,
            ..Progress::default()
        }
    }

    #[test]
    fn advancing_counters_are_alive() {
        let mut watchdog = Watchdog::new(LIMIT);
        for round in 1..50 {
            assert_eq!(watchdog.look(all(round), STEP), Verdict::Alive);
        }
    }

    #[test]
    fn each_stalled_component_is_detected_and_recovers() {
        type Stop = fn(&mut Progress);
        let stand: [(&str, Stop); 3] = [
            ("raft", |progress| progress.raft = 1),
            ("apply", |progress| progress.apply = 1),
            ("log", |progress| progress.log = 1),
        ];
        for (name, stop) in stand {
            let mut watchdog = Watchdog::new(LIMIT);
            watchdog.look(all(1), STEP);
            for (round, wanted) in [(2, Verdict::Alive), (3, Verdict::Stalled(name))] {
                let mut progress = all(round);
                stop(&mut progress);
                assert_eq!(watchdog.look(progress, STEP), wanted, "{name} {round}");
            }
            assert_eq!(
                watchdog.look(all(4), STEP),
                Verdict::Alive,
                "{name} makes progress again"
            );
        }
    }

    #[test]
    fn an_endless_sync_only_causes_a_warning() {
        let mut watchdog = Watchdog::new(LIMIT);
        watchdog.look(all(1), STEP);
        let mut look = |age, round| {
            let log_write_age = Duration::from_secs(age);
            watchdog.look(
                Progress {
                    log: 1,
                    log_write_age,
                    ..all(round)
                },
                STEP,
            )
        };
        assert_eq!(look(15, 2), Verdict::Alive);
        for round in 3..100 {
            assert_eq!(look(20 * round, round), Verdict::WaitingForDisk("log"));
        }
    }

    #[test]
    fn writes_that_complete_do_not_excuse_a_hung_thread() {
        let mut watchdog = Watchdog::new(LIMIT);
        let verdicts = [1, 2, 3].map(|round| {
            let progress = Progress {
                apply: 1,
                log_write_age: Duration::from_millis(20),
                ..all(round)
            };
            watchdog.look(progress, STEP)
        });
        assert_eq!(verdicts[2], Verdict::Stalled("apply"));
    }

    #[test]
    fn long_work_may_block_apply_but_not_raft() {
        let mut watchdog = Watchdog::new(LIMIT);
        watchdog.look(all(1), STEP);
        let mut look = |raft, long_work| {
            watchdog.look(
                Progress {
                    raft,
                    long_work,
                    ..all(1)
                },
                STEP,
            )
        };
        assert_eq!(look(2, 1), Verdict::Alive);
        for step in 2..=50 {
            assert_eq!(
                look(step + 1, step),
                Verdict::WaitingForDisk("apply"),
                "{step}"
            );
        }
        assert_eq!(look(60, 50), Verdict::Stalled("apply"), "after the work");
        let mut watchdog = Watchdog::new(LIMIT);
        watchdog.look(all(1), STEP);
        for (step, wanted) in [(1, Verdict::Alive), (2, Verdict::Stalled("raft"))] {
            let progress = Progress {
                long_work: step,
                ..all(1)
            };
            assert_eq!(watchdog.look(progress, STEP), wanted);
        }
    }
}
