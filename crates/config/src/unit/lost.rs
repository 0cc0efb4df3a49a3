//! What a unit gives a member besides etcd's options, and its replacement does not.

use super::Unit;
use crate::sources::{Sources, lookup};
use etcd_platform::diagnostic::{Code, Diagnostic};

/// `systemctl edit` would write to the directory of a replaced `etcd.service`, which is removed.
const DROP_IN: &str = "/usr/local/lib/systemd/system/etcd.service.d/local.conf";

impl Unit {
    /// The dependencies, conditions, credentials and variables of `replaced` that this unit lacks.
    pub(crate) fn lost_from(&self, replaced: &Self, sources: &Sources<'_>) -> Vec<Diagnostic> {
        let problem = |section: &str, line: String, is_error: bool| {
            let text = format!(
                "{}.service has {line}, but the packaged unit does not",
                replaced.stem
            );
            let fix = format!("add it under [{section}] in {DROP_IN}");
            Diagnostic::warning(Code::MoveBlocked, text)
                .with_fix(fix)
                .critical_if(is_error)
        };
        let mut problems = Vec::new();
        for assignment @ (key, word) in &replaced.dependencies {
            // The packaged unit follows the usual targets of the boot.
            let is_irrelevant = key.starts_with("StartLimit")
                || ["Description", "Documentation"].contains(&&**key)
                || ["After", "Wants"].contains(&&**key) && word.ends_with(".target");
            if !is_irrelevant && !self.dependencies.contains(assignment) {
                // Without its disk, a member would start empty.
                let guards_data = key.contains("Mount") || word.ends_with(".mount");
                problems.push(problem("Unit", format!("{key}={word}"), guards_data));
            }
        }
        for credential @ (key, value) in &replaced.credentials {
            if !self.credentials.contains(credential) {
                // The rest may be the secret itself.
                let name = value.split(':').next().unwrap_or_default();
                problems.push(problem("Service", format!("{key}= for {name}"), true));
            }
        }
        let [own, others] = [self, replaced].map(|it| it.environment(sources).unwrap_or_default());
        for (name, value) in others {
            // The options are compared with the running member. The value may be a secret.
            let is_option = name.starts_with("ETCD_") || name == "DAEMON_ARGS";
            if !is_option && lookup(&own, &name) != value {
                problems.push(problem("Service", format!("the variable {name}"), false));
            }
        }
        problems
    }
}
