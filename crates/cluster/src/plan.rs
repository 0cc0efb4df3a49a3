//! Plan, then apply (ADR 51).
//!
//! A command first builds a [`Plan`]: it reads the host and the cluster, and makes every check that
//! needs no change. The plan lists its [`Steps`], which are only values until all of them are
//! listed. `--dry-run` prints that list; a real run applies it.

use std::collections::HashMap;

use futures_util::future::LocalBoxFuture;

use super::host::{Host, Outcome};
use crate::host::service::{self, AGENT, MEMBER, SOCKET};
use crate::host::settings::Changes;
use etcd_config::SETTINGS_FILE;
use etcd_pki::{PkiState, files};

/// The decisions of a command, after its checks have passed.
pub(super) trait Plan {
    fn list<'a>(&'a self, host: &'a Host, steps: &mut Steps<'a>) -> Outcome;
}

pub(super) fn execute<'a>(
    host: &'a Host,
    plan: impl Future<Output = Outcome<impl Plan>> + 'a,
) -> Action<'a> {
    let plan = Box::pin(plan);
    Box::pin(async move {
        let plan = plan.await?;
        let mut steps = Steps::new(host);
        plan.list(host, &mut steps)?;
        if host.is_dry_run() {
            steps.preview().await
        } else {
            steps.apply().await
        }
    })
}

pub(super) type Action<'a> = LocalBoxFuture<'a, Outcome>;

/// One step of a plan. A step on a systemd unit does nothing if the unit is already in the wanted
/// state.
enum Step<'a> {
    Enable(&'static str, bool),
    Start(&'static str),
    Stop(&'static str),
    StartMember,
    StopMember,
    ResumeMember,
    /// An action, and the changes that it is expected to report.
    Run(Vec<String>, Action<'a>),
    /// Tells a dry run that the settings have changed, so that `StartMember` is shown as a restart.
    Outdated,
    Conclude(Action<'a>),
    Guarded(Steps<'a>, Box<dyn FnOnce(Action<'a>) -> Action<'a> + 'a>),
}

pub(super) struct Steps<'a> {
    pub(super) host: &'a Host,
    list: Vec<Step<'a>>,
}

impl<'a> Steps<'a> {
    pub(super) fn new(host: &'a Host) -> Self {
        let list = Vec::new();
        Self { host, list }
    }

    /// Adds a step that makes one change. `what` describes the change in the imperative.
    pub(super) fn change(
        &mut self,
        what: impl Into<String>,
        action: impl Future<Output = Outcome> + 'a,
    ) {
        let what = what.into();
        self.expect([what.clone()], self.host.step(what, Box::pin(action)));
    }

    /// Adds an action that reports its own changes, because they depend on earlier steps. A dry run
    /// prints `changes` instead.
    pub(super) fn expect(
        &mut self,
        changes: impl IntoIterator<Item = String>,
        action: impl Future<Output = Outcome> + 'a,
    ) {
        let changes = changes.into_iter().collect();
        self.list.push(Step::Run(changes, Box::pin(action)));
    }

    /// Adds an action that a dry run neither runs nor prints, such as a wait or a write to the
    /// journal.
    pub(super) fn then(&mut self, action: impl Future<Output = Outcome> + 'a) {
        self.expect([], action);
    }

    /// Adds an action that also runs in a dry run, to report the result or to execute a further
    /// plan.
    pub(super) fn conclude(&mut self, action: impl Future<Output = Outcome> + 'a) {
        self.list.push(Step::Conclude(Box::pin(action)));
    }

    /// Adds a line to the result, except in a dry run.
    pub(super) fn confirm(&mut self, line: impl Into<String>) {
        let (host, line) = (self.host, line.into());
        self.then(async move { Ok(host.report.line(line)) });
    }

    /// Adds a note that is shown only if the earlier steps succeed.
    pub(super) fn note(&mut self, note: &'static str) {
        let host = self.host;
        self.conclude(async move {
            Ok(host.report.note(
                host.tense("", "after a real run, this would apply: ")
                    .to_owned()
                    + note,
            ))
        });
    }

    /// Adds steps whose execution `guard` wraps, for example to hold a lock. A dry run skips the
    /// guard.
    pub(super) fn guarded(
        &mut self,
        steps: Self,
        guard: impl FnOnce(Action<'a>) -> Action<'a> + 'a,
    ) {
        self.list.push(Step::Guarded(steps, Box::new(guard)));
    }

    /// If one of the steps fails, applies `rollback` and adds `result` to the error.
    pub(super) fn attempt(&mut self, steps: Self, rollback: Self, result: &'static str) {
        self.guarded(steps, move |steps| {
            Box::pin(async move {
                let Err(error) = steps.await else {
                    return Ok(());
                };
                Err(match rollback.apply().await {
                    Ok(()) => format!("{error}\n{result}").into(),
                    Err(cause) => format!("{error}\nThe rollback failed too: {cause}").into(),
                })
            })
        });
    }

    pub(super) fn append(&mut self, mut steps: Self) {
        self.list.append(&mut steps.list);
    }

    pub(super) fn set_enabled(&mut self, unit: &'static str, enabled: bool) {
        self.list.push(Step::Enable(unit, enabled));
    }

    pub(super) fn start(&mut self, unit: &'static str) {
        self.list.push(Step::Start(unit));
    }

    pub(super) fn stop(&mut self, unit: &'static str) {
        self.list.push(Step::Stop(unit));
    }

    pub(super) fn wait_for(&mut self, unit: &'static str) {
        self.then(self.host.wait_for(unit));
    }

    /// Enables and starts the member, or restarts it if its settings are outdated.
    pub(super) fn start_member(&mut self) {
        self.list.push(Step::StartMember);
    }

    pub(super) fn stop_member(&mut self) {
        self.list.push(Step::StopMember);
    }

    /// Starts the member without enabling its unit.
    pub(super) fn resume_member(&mut self) {
        self.list.push(Step::ResumeMember);
    }

    pub(super) fn run_agent(&mut self) {
        self.set_enabled(AGENT, true);
        self.start(AGENT);
        self.wait_for(AGENT);
    }

    pub(super) fn announce(&mut self) {
        self.then(self.host.announce());
    }

    pub(super) fn change_pki(
        &mut self,
        what: impl Into<String>,
        change: impl Fn(&mut PkiState) + 'a,
    ) {
        // An unreadable PKI state is not an error yet, because an earlier step may create or repair
        // it.
        let state = self.host.store.load().ok().flatten();
        let has_effect = state.is_none_or(|mut state| {
            let before = state.registry.clone();
            change(&mut state);
            state.registry != before
        });
        let what = what.into();
        let expected = has_effect.then(|| what.clone());
        self.expect(expected, self.host.change_pki(what, change));
    }

    /// Validates the settings, adds a step that writes them, and returns whether they differ.
    /// `restart` says whether a running member must restart for them.
    pub(super) fn configure(&mut self, changes: Changes, restart: bool) -> Outcome<bool> {
        let host = self.host;
        let expected = host.edit_settings(&changes)?.summary();
        let differs = expected.is_some();
        self.expect(expected, async move {
            host.configure(&changes, restart).await.map(drop)
        });
        self.list
            .extend((differs && restart).then_some(Step::Outdated));
        Ok(differs)
    }

    /// Runs the member with new settings, and returns whether they differ. If it `is_serving` and
    /// fails with them, it gets the earlier ones back.
    pub(super) fn reconfigure(&mut self, changes: Changes, is_serving: bool) -> Outcome<bool> {
        let host = self.host;
        let (mut steps, mut rollback) = (Self::new(host), Self::new(host));
        let differs = steps.configure(changes, true)?;
        steps.start_member();
        steps.wait_for(MEMBER);
        if !(differs && is_serving) {
            self.append(steps);
            return Ok(differs);
        }
        let earlier = files::read(&host.path(SETTINGS_FILE))?.unwrap_or_default();
        rollback.change(format!("roll back {SETTINGS_FILE}"), async move {
            host.request_restart()?;
            host.replace_file(SETTINGS_FILE, &earlier, 0o640)
        });
        rollback.start_member();
        rollback.wait_for(MEMBER);
        self.attempt(steps, rollback, "The member runs with its earlier settings");
        Ok(true)
    }

    fn apply(self) -> Action<'a> {
        let Self { host, list } = self;
        Box::pin(async move {
            for step in list {
                match step {
                    Step::Enable(unit, enabled) => host.set_enabled(unit, enabled).await?,
                    Step::Start(unit) => host.start(unit).await?,
                    Step::Stop(unit) => host.stop(unit).await?,
                    Step::StartMember => host.start_member().await?,
                    Step::ResumeMember => host.resume_member().await?,
                    Step::StopMember => host.stop_member().await?,
                    Step::Run(_, action) | Step::Conclude(action) => action.await?,
                    Step::Guarded(steps, guard) => guard(steps.apply()).await?,
                    Step::Outdated => {}
                }
            }
            Ok(())
        })
    }

    async fn preview(self) -> Outcome {
        let (report, mut is_outdated) = (&self.host.report, self.host.needs_restart()?);
        let (mut started, mut enabled) = (HashMap::new(), HashMap::new());
        let mut pending: Vec<_> = self.list.into_iter().rev().collect();
        while let Some(step) = pending.pop() {
            match step {
                Step::Enable(unit, wanted) => {
                    let actual = service::is_enabled(unit).await?;
                    if enabled.insert(unit, wanted).unwrap_or(actual) != wanted {
                        let verb = if wanted { "enable" } else { "disable" };
                        report.step(format!("{verb} {unit}"));
                    }
                }
                Step::Start(unit) | Step::Stop(unit) => {
                    let wanted = matches!(step, Step::Start(_));
                    let actual = service::is_started(unit).await?;
                    if started.insert(unit, wanted).unwrap_or(actual) != wanted {
                        let verb = if wanted { "start" } else { "stop" };
                        report.step(format!("{verb} {unit}"));
                    }
                }
                Step::StartMember if is_outdated => {
                    pending.extend([Step::StartMember, Step::StopMember]);
                }
                Step::StartMember => {
                    pending.extend([Step::ResumeMember, Step::Enable(MEMBER, true)])
                }
                Step::ResumeMember => {
                    pending.push(Step::Start(MEMBER));
                    let actual = service::is_started(MEMBER).await?;
                    if !started.get(MEMBER).unwrap_or(&actual)
                        && service::is_enabled(SOCKET).await?
                    {
                        pending.push(Step::Start(SOCKET));
                    }
                }
                Step::StopMember => {
                    is_outdated = false;
                    pending.extend([Step::Stop(MEMBER), Step::Stop(SOCKET)]);
                }
                Step::Outdated => is_outdated = true,
                Step::Run(changes, _) => changes.into_iter().for_each(|what| report.step(what)),
                Step::Conclude(action) => action.await?,
                Step::Guarded(steps, _) => pending.extend(steps.list.into_iter().rev()),
            }
        }
        Ok(())
    }
}
