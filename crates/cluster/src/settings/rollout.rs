//! `etcd cluster set NAME=VALUE…`, and the options of `etcd cluster init`.
//!
//! All hosts check a change first. It is then a trial, which one host applies after the other, and
//! is committed when all have. The first failure rolls it back.

use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use super::apply::apply;
use super::comparison::{Response, Survey};
use super::inspect::{ANSIBLE_FILE, Scope};
use super::lines::Progress;
use super::task::{SettingsTask, ask, patience};
use super::values::is_standby;
use crate::api::Api;
use crate::arguments::metrics_url;
use crate::backup::archive_key::recovery_keys;
use crate::backup::store_variables;
use crate::host::network::authority_of;
use crate::host::{Host, Outcome, service};
use crate::local_status;
use crate::plan::{Plan, Steps};
use crate::variables::{self, METRICS, STORE, canonical};
use etcd_pki::{ChangeStage, Error, Variables, files, now, synchronize};
use etcd_tools::archive_keys::{IDENTITY_VARIABLE, RECIPIENTS_VARIABLE};
use etcd_tools::backup::LOCATION_VARIABLE;

const POLL: Duration = Duration::from_millis(500);
/// The role writes this to [`ANSIBLE_FILE`] if the inventory has an archive.
const ANSIBLE_MARK: &str = "# etcd_backup sets ETCD_BACKUP_TO.";

pub(crate) struct Rollout {
    pub(crate) values: Variables,
    pub(crate) survey: Survey,
    /// Whether the cluster has other values so far.
    is_new: bool,
    /// The recovery keys, if the cluster gets a new archive key.
    new_archive_key: Option<BTreeSet<String>>,
    /// Whether this command must make the members refuse archivers that do not encrypt.
    requires_encryption: bool,
    change: OnceCell<String>,
}

pub(crate) async fn plan(host: &Host, assignments: Vec<(String, String)>) -> Outcome<Rollout> {
    let mut values = Variables::new();
    for (name, mut value) in assignments {
        if STORE.contains(&&*name) {
            return Err(format!("other users can see arguments: put {name} into the environment, and set {LOCATION_VARIABLE} again").into());
        }
        let mut known = variables::of_server()
            .map(|it| it.0)
            .chain(variables::of_backups());
        if !known.any(|it| it == name) {
            return Err(format!("{name} is not one of the cluster's settings, which etcd cluster set --help lists: correct it, or edit it on each host").into());
        }
        if name == METRICS && !value.is_empty() && !value.contains(',') {
            value = metrics_url(&value).map_err(|error| format!("{name}: {error}"))?;
        }
        // An unset variable of the shell must not end the backups.
        match (&*name, &*value) {
            (LOCATION_VARIABLE, "") => {
                return Err(
                    format!("{name} is empty: name a location, or off to end the backups").into(),
                );
            }
            (LOCATION_VARIABLE, "off") => value.clear(),
            _ => {}
        }
        if values.insert(name.clone(), value).is_some() {
            return Err(format!("{name} is given twice").into());
        }
    }
    let recovery_keys = recovery_keys(&Vec::from_iter(values.remove(RECIPIENTS_VARIABLE)))?;
    host.begin()?;
    host.enrolled()?;
    local_status::require_member(host)?;
    let of_role = files::read_text(&host.path(ANSIBLE_FILE))?.unwrap_or_default();
    let problem = match values.get(LOCATION_VARIABLE) {
        Some(_) if of_role.contains(ANSIBLE_MARK) => {
            "the Ansible role sets the archive: change or remove etcd_backup"
        }
        Some(_) if is_standby(host)? => {
            "this host is a standby: set the cluster's archive on a voter, or this site's with etcd cluster init --backup-to"
        }
        Some(location) if !location.is_empty() => "",
        _ if values.is_empty() || !recovery_keys.is_empty() => {
            "recovery keys need a new ETCD_BACKUP_TO beside them. To replace them, run etcd cluster rotate-backup-key"
        }
        _ => "",
    };
    if !problem.is_empty() {
        return Err(problem.into());
    }
    if !service::is_started(service::MEMBER).await? {
        host.report.note("this host's member is not running, and gets the values at its next start: systemctl start etcd");
    }
    let rollout = Rollout::plan(host, values, recovery_keys, Scope::Cluster).await?;
    if !rollout.survey.outdated.is_empty() {
        let names = rollout.survey.outdated.join(", ");
        return Err(format!("these hosts run an earlier release, or were not set up with etcd cluster: {names}. Upgrade them first").into());
    }
    Ok(rollout)
}

impl Rollout {
    pub(crate) async fn plan(
        host: &Host,
        mut values: Variables,
        recovery_keys: BTreeSet<String>,
        scope: Scope,
    ) -> Outcome<Self> {
        let may_drop_keys = values.contains_key(IDENTITY_VARIABLE);
        let environment = values
            .get(LOCATION_VARIABLE)
            .and_then(|it| store_variables(it));
        host.complete_archive(&mut values, &recovery_keys, environment.unwrap_or_default())
            .await?;
        for (name, value) in &mut values {
            *value = host.generalized(name, value)?;
        }
        let survey = Survey::of(host, &values, scope).await?;
        if !survey.refusals.is_empty() {
            let refusals = survey.refusals.join("\n  ");
            return Err(format!(
                "nothing was changed, because not all hosts accept the settings:\n  {refusals}"
            )
            .into());
        }
        if !may_drop_keys
            && values.get(IDENTITY_VARIABLE).is_some_and(String::is_empty)
            && let Some(other) = survey.hosts.iter().find(|it| {
                it.settings
                    .values
                    .get(IDENTITY_VARIABLE)
                    .is_some_and(|it| !it.is_empty())
            })
        {
            return Err(format!("{} encrypts its backups, and this host does not: run this command there, or add {RECIPIENTS_VARIABLE}", other.name).into());
        }
        let absent = survey.absent.join(", ");
        // Otherwise two parts of a cluster could make changes that neither has checked.
        if survey.absent.len() > survey.hosts.len() + survey.outdated.len() {
            return Err(format!("most members are down: start or remove {absent} first").into());
        }
        let committed = host.store.load()?.map(|it| it.settings.committed());
        let committed = committed.unwrap_or_default();
        let registry = host.store.registry()?.unwrap_or_default();
        let active = registry
            .active_archive_key()
            .map(|(_, it)| &it.recovery_keys);
        let needs_key = !recovery_keys.is_empty() && active != Some(&recovery_keys);
        if needs_key && survey.hosts.len() + survey.absent.len() > 1 {
            host.require_all_members().await?;
        }
        Ok(Self {
            is_new: values
                .iter()
                .any(|(name, it)| committed.get(name) != Some(it)),
            requires_encryption: !recovery_keys.is_empty()
                && !host.is_encryption_required().await?,
            new_archive_key: needs_key.then_some(recovery_keys),
            values,
            survey,
            change: OnceCell::new(),
        })
    }

    /// Lists the steps that switch the archive between those that its encryption needs.
    pub(crate) fn list_around<'a>(&'a self, switch: Steps<'a>, steps: &mut Steps<'a>) {
        if let Some(recovery_keys) = &self.new_archive_key {
            steps.introduce_archive_key(recovery_keys);
        }
        steps.append(switch);
        if self.requires_encryption {
            steps.require_encryption();
        }
        if self
            .values
            .get(IDENTITY_VARIABLE)
            .is_some_and(|it| !it.is_empty())
        {
            steps.then(report_refused_archivers(steps.host));
        }
    }

    fn is_lacking(&self, target: &Response) -> bool {
        target.settings.changes_archive
            || self.values.iter().any(|(name, value)| {
                let found = target.settings.values.get(name);
                found.is_some_and(|it| *it != canonical(name, value))
            })
    }

    async fn begin(&self, host: &Host) -> Outcome {
        let mut values = self.values.clone();
        // A new cluster's host has had no address until now.
        for (name, value) in &mut values {
            *value = host.generalized(name, value)?;
        }
        // A host that is no longer a member must not learn new credentials.
        if STORE.iter().any(|name| values.contains_key(*name)) {
            let members = Api::new(host, &host.store.state()?).members().await?;
            let urls = Vec::from_iter(members.iter().flat_map(|it| &it.peer_urls));
            let prune = |state: &mut etcd_pki::PkiState| {
                let (own, registry) = (state.host_key.id(), &mut state.registry);
                registry.remove_hosts(|id, it| {
                    id != own && !urls.iter().any(|url| authority_of(url) == it.peer_address)
                });
            };
            host.change_pki("stop trusting hosts that are no longer members", prune)
                .await?;
        }
        let add =
            |state: &mut etcd_pki::PkiState| Ok(state.settings.add(values, ChangeStage::Trial));
        let _ = self.change.set(host.store.update(now(), add)?);
        Ok(())
    }

    async fn advance(&self, host: &Host, stage: ChangeStage) -> Outcome {
        if let Some(id) = self.change.get() {
            host.store
                .update(now(), |state| Ok(state.settings.advance(id, stage)))?;
        }
        host.announce().await
    }

    async fn commit(&self, host: &Host) -> Outcome {
        self.advance(host, ChangeStage::Committed).await?;
        let state = host.store.state()?;
        let newest = state.settings.newest(|_| false);
        let is_lost = |name: &&String| {
            newest.get(name.as_str()).is_none_or(|(id, value)| {
                self.change.get().is_none_or(|own| own != id) && self.values[*name] != *value
            })
        };
        match self.values.keys().find(is_lost) {
            Some(name) => Err(format!("another command has changed {name} at the same time, and its value applies: see etcd cluster set").into()),
            None => Ok(()),
        }
    }

    async fn roll_back(&self, host: &Host) -> Outcome {
        let stage = ChangeStage::RolledBack(String::new());
        self.advance(host, stage).await?;
        let mut errors = Vec::new();
        for target in self.survey.hosts.iter().rev() {
            let error = apply_on(host, target, self.change.get(), true).await.err();
            errors.extend(error.map(|error| format!("{}: {error}", target.name)));
        }
        if errors.is_empty() {
            return Ok(());
        }
        Err(format!(
            "{}\nThose hosts keep trying, and etcd cluster set shows what they lack",
            errors.join("\n")
        )
        .into())
    }

    /// Fails if a host still lacks one of the values, and notes the other differences.
    async fn compare(&self, host: &Host) -> Outcome {
        let survey = Survey::of(host, &Variables::new(), Scope::Cluster).await?;
        for [member, name, value] in survey.differences(&host.store.state()?.settings.committed()) {
            let difference = format!("{member} differs from the cluster, with {name}={value}");
            if self.values.contains_key(name) {
                return Err(format!("{difference}: repeat this command").into());
            }
            host.report.note(difference);
        }
        Ok(())
    }
}

impl Plan for Rollout {
    fn list<'a>(&'a self, host: &'a Host, steps: &mut Steps<'a>) -> Outcome {
        let mut switch = Steps::new(host);
        if self.is_new || self.survey.hosts.iter().any(|it| self.is_lacking(it)) {
            let (mut trial, mut rollback) = (Steps::new(host), Steps::new(host));
            switch.then(self.begin(host));
            for target in &self.survey.hosts {
                let restart = if target.settings.restarts {
                    ", and restart its member"
                } else {
                    ""
                };
                let applied = async { apply_on(host, target, self.change.get(), false).await };
                if self.is_lacking(target) {
                    let name = target.remote.as_ref().map_or("this host", |_| &target.name);
                    trial.change(format!("apply the settings on {name}{restart}"), applied);
                } else {
                    trial.then(applied);
                }
            }
            rollback.then(self.roll_back(host));
            switch.attempt(trial, rollback, "All hosts have their earlier settings");
            switch.change("make them the settings of the cluster", self.commit(host));
            if !self.survey.absent.is_empty() {
                let names = self.survey.absent.join(", ");
                host.report.note(format!(
                    "these members are down, and get the settings when they return: {names}"
                ));
            }
        }
        self.list_around(switch, steps);
        steps.then(self.compare(host));
        Ok(())
    }
}

/// Fails if the members refuse the archiver of a standby, which keeps its own location.
async fn report_refused_archivers(host: &Host) -> Outcome {
    if !host.is_encryption_required().await? {
        return Ok(());
    }
    let survey = Survey::of(host, &Variables::new(), Scope::Cluster).await?;
    let refused = survey
        .hosts
        .iter()
        .filter(|it| it.settings.is_archiving && !it.settings.has_archive_key);
    let advice = "run etcd cluster init --backup-to there, with an encrypted or a new location";
    if !survey.outdated.is_empty() {
        host.report.note(format!(
            "the members refuse archivers that do not encrypt. If another host has one, {advice}"
        ));
        return Ok(());
    }
    match &*Vec::from_iter(refused.map(|it| &*it.name)).join(", ") {
        "" => Ok(()),
        names => Err(format!(
            "encryption is enabled, so the members now refuse the archivers of {names}: {advice}"
        )
        .into()),
    }
}

/// Waits until a host has applied `trial`, or with `is_undo` has undone it.
async fn apply_on(
    host: &Host,
    target: &Response,
    trial: Option<&String>,
    is_undo: bool,
) -> Outcome {
    let (began, mut limit) = (Instant::now(), Instant::now() + host.timeout());
    loop {
        let progress = match &target.remote {
            None => {
                host.begin()?;
                limit = began + host.long_timeout();
                Ok(apply(&host.for_details(), trial.map(|it| &**it), !is_undo).await?)
            }
            Some((id, details)) => {
                // A command on that host may be waiting for this one in turn.
                host.unlock();
                host.report.waiting(format!("for {}", target.name));
                let synchronized = Box::pin(synchronize(&host.store, &details.peer_address)).await;
                let state = host.store.state()?;
                if let Some(reason) = trial.and_then(|id| state.settings.why_rolled_back(id))
                    && !is_undo
                {
                    return Err(reason.into());
                }
                let task = SettingsTask {
                    trial: trial.cloned(),
                    ..SettingsTask::default()
                };
                match synchronized {
                    Ok(_) => {
                        let progress = ask(host, (id, details), task).await;
                        // Its member may be starting.
                        limit = Instant::now() + host.long_timeout();
                        progress
                    }
                    Err(error) => Err(error),
                }
            }
        };
        // The connection passes through the member, and so ends with its restart.
        let reason = match progress {
            Ok(Progress::Done | Progress::UntilPromoted) => return Ok(()),
            Ok(Progress::Deferred(reason)) | Err(Error::Unreachable(reason)) => reason,
            Ok(Progress::RolledBack(_)) if is_undo => return Ok(()),
            Ok(Progress::RolledBack(reason)) => return Err(reason.into()),
            Err(error) => return Err(error.into()),
        };
        if began.elapsed() >= patience(host) || Instant::now() >= limit {
            return Err(reason.into());
        }
        tokio::time::sleep(POLL).await;
    }
}
