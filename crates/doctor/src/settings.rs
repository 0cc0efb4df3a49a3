//! The rules about what all members should agree on, and about disabled authentication.

use std::collections::{BTreeMap, BTreeSet};

use super::facts::Facts;
use super::quorum::member_label;
use etcd_base::go::escape_controls;
use etcd_platform::diagnostic::{Code, Diagnostic, Fix, Subject};

pub(crate) fn diagnose(facts: &Facts) -> Vec<Diagnostic> {
    let unenforced = disabled_authentication(facts);
    unenforced.into_iter().chain(differences(facts)).collect()
}

/// A setting is compared only between the members that report it.
fn differences(facts: &Facts) -> impl Iterator<Item = Diagnostic> {
    let mut settings = BTreeMap::<&str, BTreeMap<&str, BTreeSet<String>>>::new();
    for member in &facts.members {
        let reported = facts
            .endpoint_of(member.id)
            .and_then(|it| it.settings.as_ref());
        for setting in reported.iter().flat_map(|it| &it.settings) {
            let values = settings.entry(&setting.name).or_default();
            values
                .entry(&setting.value)
                .or_default()
                .insert(member_label(member));
        }
    }
    settings.retain(|_, values| values.len() > 1);
    settings.into_iter().map(|(name, values)| {
        let values = values.into_iter().map(|(value, members)| {
            format!("\"{value}\" on {}", Vec::from_iter(members).join(", "))
        });
        let problem = format!("{name} differs: {}", Vec::from_iter(values).join("; "));
        let fix = if facts.is_enrolled() {
            Fix::run(&["etcd", "cluster", "set", &format!("{name}=VALUE")])
        } else {
            "give all members the same value, and restart the changed ones one at a time".into()
        };
        Diagnostic::warning(Code::SettingsDiffer, escape_controls(&problem))
            .about(Subject::named("the members"))
            .with_fix(fix)
    })
}

fn disabled_authentication(facts: &Facts) -> Option<Diagnostic> {
    let mut reported = facts.endpoints.iter().filter_map(|it| it.settings.as_ref());
    // During `etcd cluster secure`, applications get their users before authentication can be
    // enabled.
    let mut urls = facts.members.iter().flat_map(|it| &it.client_ur_ls);
    let is_being_secured = facts.is_enrolled() && urls.any(|url| url.starts_with("http://"));
    (reported.any(|it| it.has_unenforced_permissions) && !is_being_secured).then(|| {
        let problem = "it has users or roles, but authentication is disabled: every client can \
                       read and write all keys";
        let fix = Fix::citing(
            "run `{}`, which needs the user root; or delete the users and roles",
            &[&["etcdctl", "auth", "enable"]],
        );
        Diagnostic::warning(Code::AuthenticationDisabled, problem)
            .about(Subject::Cluster)
            .with_fix(fix)
    })
}
