//! Asks all hosts about their settings, and shows how they differ: `etcd cluster set` without
//! arguments.

use futures_util::future::join_all;
use serde_json::json;

use super::inspect::{HostSettings, Scope, inspect};
use super::task::{SettingsTask, ask};
use crate::data;
use crate::host::network::{authority_of, reach};
use crate::host::{Host, Outcome};
use crate::peers::PeerPorts;
use crate::variables::canonical;
use etcd_base::secrets::without_secrets;
use etcd_core::membership::Member;
use etcd_pki::{Error, HostDetails, Variables, synchronize};

/// What the members' hosts have responded.
#[derive(Default)]
pub(crate) struct Survey {
    /// This host comes first, and the others follow in the order of their turns to restart.
    pub(crate) hosts: Vec<Response>,
    /// The members that are not running, or cannot be reached.
    pub(crate) absent: Vec<String>,
    /// The members whose hosts run a release without shared settings, or no agent at all.
    pub(crate) outdated: Vec<String>,
    /// Why hosts have refused, each with the member's name.
    pub(crate) refusals: Vec<String>,
}

pub(crate) struct Response {
    pub(super) name: String,
    /// The host's ID and details, unless it is this one.
    pub(super) remote: Option<(String, HostDetails)>,
    pub(crate) settings: HostSettings,
}

impl Survey {
    /// Has each member's host check `proposed`.
    pub(crate) async fn of(host: &Host, proposed: &Variables, scope: Scope) -> Outcome<Self> {
        let config = host.service_config()?.config;
        let mut others = Vec::new();
        if scope == Scope::Cluster
            && host.is_configured(&config)
            && let Some(stored) = data::stored(&config)?
        {
            others = PeerPorts::new(host, &config)?.members(&stored).await;
            others.retain(|it| it.id != stored.member_id.0);
            others.sort_by_key(|it| (it.is_learner, it.id.wrapping_sub(stored.member_id.0)));
        }
        let mut survey = Self::default();
        survey.hosts.push(Response {
            name: config.member.name,
            remote: None,
            settings: Box::pin(inspect(host, proposed, Some(scope))).await?,
        });
        let responses = join_all(others.iter().map(|it| ask_member(host, it, proposed))).await;
        for (member, response) in others.iter().zip(responses) {
            let name = etcd_doctor::member_label(&member.to_wire());
            match response {
                Ok(Some(response)) => survey.hosts.push(response),
                Ok(None) => survey.outdated.push(name),
                Err(_) if reach(&member.peer_urls).await.is_err() => survey.absent.push(name),
                Err(error) => survey.refusals.push(format!("{name}: {error}")),
            }
        }
        Ok(survey)
    }

    /// The value of each variable that is not at its default. For one that has never been set for
    /// the cluster, that is the value of most hosts.
    fn settings(&self, committed: &Variables) -> Variables {
        let value = |name: &String| {
            let values = self
                .hosts
                .iter()
                .flat_map(|it| it.settings.values.get(name));
            let count = |value: &&String| values.clone().filter(|it| it == value).count();
            let usual = values.clone().rev().max_by_key(count).cloned();
            let set = committed.get(name).map(|it| canonical(name, it));
            Some((name.clone(), set.or(usual)?))
        };
        let names = self.hosts.iter().flat_map(|it| it.settings.values.keys());
        let mut settings = Variables::from_iter(names.filter_map(value));
        settings.retain(|name, value| *value != canonical(name, ""));
        settings
    }

    /// The host, the variable and its value, wherever that is not the cluster's.
    pub(super) fn differences(&self, committed: &Variables) -> Vec<[&str; 3]> {
        let settings = self.settings(committed);
        let mut differences = Vec::new();
        for host in &self.hosts {
            for (name, value) in &host.settings.values {
                if *value != settings.get(name).cloned().unwrap_or(canonical(name, "")) {
                    differences.push([&*host.name, name, value]);
                }
            }
        }
        differences.sort_unstable();
        differences
    }
}

/// `None`: the member's host does not know such tasks.
async fn ask_member(
    host: &Host,
    member: &Member,
    proposed: &Variables,
) -> Result<Option<Response>, Error> {
    let is_its = |it: &HostDetails| {
        (member.peer_urls.iter()).any(|url| authority_of(url) == it.peer_address)
    };
    let state = host.store.state()?;
    let Some((_, details)) = state.registry.current_hosts().find(|(_, it)| is_its(it)) else {
        return Ok(None);
    };
    // Every release responds to this, and the host needs the changes that it has missed.
    let id = Box::pin(synchronize(&host.store, &details.peer_address)).await?;
    let task = SettingsTask {
        inspect: Some(proposed.clone()),
        ..SettingsTask::default()
    };
    match ask(host, (&id, details), task).await {
        Err(Error::Unreachable(_)) => Ok(None),
        settings => Ok(Some(Response {
            name: member.name.clone(),
            remote: Some((id, details.clone())),
            settings: settings?,
        })),
    }
}

pub(crate) async fn show(host: &Host) -> Outcome {
    host.enrolled()?;
    let survey = Survey::of(host, &Variables::new(), Scope::Cluster).await?;
    let committed = host.store.state()?.settings.committed();
    let cell = |text: &str| json!(without_secrets(text));
    let settings = survey.settings(&committed);
    let rows = settings
        .iter()
        .map(|(name, value)| [cell(name), cell(value)]);
    host.report
        .table("settings", ["name", "value"], rows.collect());
    let differences = survey.differences(&committed);
    if differences.is_empty() {
        host.report.field("differences", json!([]));
        let mut names = Vec::from_iter(survey.hosts.iter().map(|it| &*it.name));
        names.sort_unstable();
        let names = names.join(", ");
        host.report
            .line(format_args!("\nThese hosts agree: {names}."));
    } else {
        host.report
            .line("\nThese hosts differ. Setting a variable again changes it on all of them.\n");
        let rows = differences.iter().map(|row| row.map(cell));
        host.report
            .table("differences", ["host", "name", "value"], rows.collect());
    }
    let absent = survey.absent.iter().map(|it| format!("{it}: it is down"));
    let outdated = survey
        .outdated
        .iter()
        .map(|it| format!("{it}: it needs an upgrade"));
    let unknown = Vec::from_iter(absent.chain(outdated).chain(survey.refusals));
    for reason in &unknown {
        host.report
            .note(format!("no settings are known of {reason}"));
    }
    Ok(host.report.field("unknown", unknown))
}
