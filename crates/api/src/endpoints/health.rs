//! `/health`, `/livez` and `/readyz`: health of the cluster, liveness of the process, readiness for
//! traffic.

use http::{Method, Request, StatusCode};
use serde_json::json;

use super::member::ServedMember;
use etcd_base::pb::etcdserverpb::{AlarmMember, AlarmType};
use etcd_member::node::NodeError;
use etcd_platform::metrics;
use etcd_platform::net::response::{
    self, HttpResponse, checked, error, method_not_allowed, query_values,
};

/// Serves `/health`: checks alarms, then the leader, then a read.
pub(super) async fn health<B>(member: &impl ServedMember, request: &Request<B>) -> HttpResponse {
    if request.method() != Method::GET {
        tracing::warn!("status-code" = 405, "/health error");
        return method_not_allowed(Some("GET"));
    }
    let result = health_of(member, request.uri()).await;
    let reason = result
        .as_ref()
        .err()
        .map(Unhealthy::to_string)
        .unwrap_or_default();
    // In etcd, "health" is a string.
    let output = json!({ "health": result.is_ok().to_string(), "reason": reason }).to_string();
    match result {
        Ok(()) => {
            metrics::global().health_success.inc();
            tracing::debug!("status-code" = 200, "/health OK");
            response::ok(response::PLAIN_TEXT, output)
        }
        Err(_) => {
            metrics::global().health_failures.inc();
            tracing::warn!(output, "status-code" = 503, "/health error");
            error(StatusCode::SERVICE_UNAVAILABLE, output)
        }
    }
}

/// Why `/health` fails, in etcd's words.
#[derive(Debug, thiserror::Error)]
enum Unhealthy {
    #[error("ALARM {}", .0.as_str_name())]
    Alarm(AlarmType),
    #[error("ALARM UNKNOWN")]
    UnknownAlarm,
    #[error("RAFT NO LEADER")]
    NoLeader,
    #[error("RANGE ERROR:{0}")]
    Read(NodeError),
}

async fn health_of(member: &impl ServedMember, uri: &http::Uri) -> Result<(), Unhealthy> {
    let excluded = query_values(uri, "exclude");
    let serializable = query_values(uri, "serializable")
        .first()
        .is_some_and(|v| v == "true");
    for alarm in member.alarms() {
        let kind = alarm.alarm();
        let name = kind.as_str_name();
        if excluded.iter().any(|excluded| excluded == name) {
            continue;
        }
        tracing::warn!(
            // In protobuf's text format.
            alarm = format!("memberID:{} alarm:{name} ", alarm.member_id),
            "serving /health false due to an alarm"
        );
        return Err(match kind {
            AlarmType::Nospace | AlarmType::Corrupt => Unhealthy::Alarm(kind),
            AlarmType::None => Unhealthy::UnknownAlarm,
        });
    }
    if serializable {
        // Serializable reads need no leader.
        return Ok(());
    }
    if !member.has_leader() {
        tracing::warn!("serving /health false; no leader");
        return Err(Unhealthy::NoLeader);
    }
    member.linearizable_read().await.map_err(|error| {
        tracing::warn!(%error, "serving /health false; Range fails");
        Unhealthy::Read(error)
    })
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Check {
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    NonLearner,
}

#[derive(Debug, thiserror::Error)]
enum CheckFailure {
    #[error("alarm activated: CORRUPT")]
    Corrupt,
    #[error("not supported for learner")]
    Learner,
    #[error(transparent)]
    Read(#[from] NodeError),
}

const ALL_CHECKS: [Check; 4] = [
    Check::DataCorruption,
    Check::SerializableRead,
    Check::LinearizableRead,
    Check::NonLearner,
];

/// The checks served under a path.
fn checks_of(group: &str) -> Option<&'static [Check]> {
    match group {
        "livez" => Some(&[Check::SerializableRead]),
        "readyz" => Some(&ALL_CHECKS),
        _ => None,
    }
}

impl Check {
    fn name(self) -> &'static str {
        match self {
            Check::DataCorruption => "data_corruption",
            Check::SerializableRead => "serializable_read",
            Check::LinearizableRead => "linearizable_read",
            Check::NonLearner => "non_learner",
        }
    }

    async fn run(self, member: &impl ServedMember) -> Result<(), CheckFailure> {
        match self {
            Check::DataCorruption => {
                let corrupt = |alarm: &AlarmMember| alarm.alarm() == AlarmType::Corrupt;
                if member.alarms().iter().any(corrupt) {
                    Err(CheckFailure::Corrupt)
                } else {
                    Ok(())
                }
            }
            // The member's state is in memory, so it is readable whenever the process responds.
            Check::SerializableRead => Ok(()),
            Check::LinearizableRead => Ok(member.linearizable_read().await?),
            Check::NonLearner => {
                if member.is_learner() {
                    Err(CheckFailure::Learner)
                } else {
                    Ok(())
                }
            }
        }
    }
}

/// Serves `/livez`, `/readyz` and their individual checks; `None` for other paths.
pub(super) async fn checks<B>(
    member: &impl ServedMember,
    request: &Request<B>,
) -> Option<HttpResponse> {
    let path = request.uri().path();
    let mut parts = path.strip_prefix('/')?.splitn(2, '/');
    let (group, single) = (parts.next()?, parts.next());
    let checks = checks_of(group)?;
    let wanted: Vec<Check> = match single {
        Some(single) => vec![*checks.iter().find(|check| check.name() == single)?],
        None => checks
            .iter()
            .copied()
            .filter(|it| *it != Check::NonLearner || !member.is_read_replica())
            .collect(),
    };
    if request.method() != Method::GET {
        tracing::warn!(path, "status-code" = 405, "Health request error");
        return Some(method_not_allowed(Some("GET")));
    }
    let wanted = match single {
        Some(_) => wanted,
        None => without_excluded(wanted, request.uri()),
    };
    let (healthy, report) = run(member, group, &wanted).await;
    if !healthy {
        tracing::error!(
            path,
            reason = report,
            "status-code" = 503,
            "Health check error"
        );
        return Some(error(StatusCode::SERVICE_UNAVAILABLE, report));
    }
    tracing::debug!(
        path,
        reason = report,
        "status-code" = 200,
        "Health check OK"
    );
    let verbose = !query_values(request.uri(), "verbose").is_empty();
    Some(checked(if verbose {
        report + "ok\n"
    } else {
        "ok\n".to_owned()
    }))
}

fn without_excluded(mut checks: Vec<Check>, uri: &http::Uri) -> Vec<Check> {
    let mut excluded = query_values(uri, "exclude");
    excluded.retain(|name| !name.is_empty());
    checks.retain(|check| !excluded.iter().any(|name| name == check.name()));
    let known = |name: &String| ALL_CHECKS.iter().any(|check| check.name() == name);
    excluded.retain(|name| !known(name));
    if !excluded.is_empty() {
        let missing: Vec<String> = excluded.iter().map(|name| format!("{name:?}")).collect();
        let missing = missing.join(",");
        tracing::warn!(
            "missing-health-checks" = missing,
            "some health checks cannot be excluded"
        );
    }
    checks
}

/// Runs the checks. Returns whether all passed, and one line per check.
async fn run(member: &impl ServedMember, group: &str, checks: &[Check]) -> (bool, String) {
    let mut healthy = true;
    let mut report = String::new();
    for check in checks {
        let name = check.name();
        let status = match check.run(member).await {
            Ok(()) => {
                report += &format!("[+]{name} ok\n");
                "success"
            }
            Err(error) => {
                healthy = false;
                report += &format!("[-]{name} failed: {error}\n");
                "error"
            }
        };
        let success = i64::from(status == "success");
        metrics::global()
            .healthcheck
            .with(&[name, group])
            .set(success);
        metrics::global()
            .healthchecks
            .with(&[name, status, group])
            .inc();
    }
    (healthy, report)
}
