//! The options of the audit log.

use std::path::PathBuf;

use super::settings::Settings;
use etcd_base::go::quote;
use etcd_base::settings::AuditFilter;
use etcd_platform::logging::AuditOutput;

#[derive(Clone, Debug)]
pub struct Audit {
    pub output: AuditOutput,
    pub filter: AuditFilter,
}

/// The option at fault, the fix, and the problem.
type Invalid = (&'static str, &'static str, String);

/// `None` if the audit log is off.
pub(super) fn parse(s: &Settings) -> Result<Option<Audit>, Invalid> {
    let listed = |option| {
        s.texts(option)
            .iter()
            .map(|item| item.trim())
            .filter(|item| !item.is_empty())
    };
    let mut filter = AuditFilter {
        prefixes: listed("audit-log-prefixes")
            .map(|prefix| prefix.to_owned().into())
            .collect(),
        ..AuditFilter::default()
    };
    let events = |text: String| {
        (
            "audit-log-events",
            "list some of admin, denied, logins, writes and reads",
            text,
        )
    };
    for event in listed("audit-log-events") {
        *match event {
            "admin" => &mut filter.admin,
            "denied" => &mut filter.denied,
            "logins" => &mut filter.logins,
            "writes" => &mut filter.writes,
            "reads" => &mut filter.reads,
            other => {
                return Err(events(format!(
                    "--audit-log-events has the unknown event {}",
                    quote(other)
                )));
            }
        } = true;
    }
    let output = match s.text("audit-log") {
        "" => {
            let selects = ["audit-log-events", "audit-log-prefixes"]
                .into_iter()
                .find(|option| !s.is_default(option) && listed(option).next().is_some());
            return selects.map_or(Ok(None), |option| {
                Err((
                    "audit-log",
                    "set it to journal or to the path of a file",
                    format!("--{option} has no effect without --audit-log"),
                ))
            });
        }
        "journal" | "systemd/journal" => AuditOutput::Journal,
        // Otherwise `true` or `stderr` would silently name a file in the working directory.
        path if path.contains('/') => AuditOutput::File(PathBuf::from(path)),
        other => {
            let fix = "use journal, or a path such as /var/log/etcd/audit.log";
            return Err((
                "audit-log",
                fix,
                format!(
                    "--audit-log is {}, which is neither journal nor a path with a slash",
                    quote(other)
                ),
            ));
        }
    };
    if listed("audit-log-events").next().is_none() {
        return Err(events(
            "--audit-log-events is empty, so nothing would be recorded".to_owned(),
        ));
    }
    if !filter.prefixes.is_empty() && !filter.writes && !filter.reads {
        let text = "--audit-log-prefixes only selects among writes and reads, and --audit-log-events has neither";
        return Err(("audit-log-events", "add writes or reads", text.to_owned()));
    }
    Ok(Some(Audit { output, filter }))
}
