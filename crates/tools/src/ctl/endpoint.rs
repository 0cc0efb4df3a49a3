//! `endpoint health`, `status` and `hashkv`: one client per endpoint.

use super::alarm::alarms;
use crate::global::GlobalFlags;
use crate::global::Spec;
use crate::print::{EndpointHealth, EndpointResponse, eprint};
use etcd_base::go::GoDuration;
use etcd_base::pb::etcdserverpb as pb;
use etcd_base::secrets::without_secrets;
use etcd_cli::exit::{Failure, code, reported};
use etcd_cli::{Command, Flag, Invocation};
use etcd_client::{Client, ClientConfig, Error, text};
use etcd_platform::logging::Logger;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Replaces `--endpoints` by the client URLs of all members.
pub(super) const CLUSTER: Flag = Flag::bool(
    "cluster",
    "use the client URLs of all members instead of --endpoints",
);

pub(super) static COMMAND: Command = Command {
    name: "endpoint",
    usage: "<subcommand>",
    group: etcd_cli::groups::MAINTENANCE,
    short: "Checks endpoints individually. `etcdctl endpoint --help` lists the subcommands",
    long: "Checks endpoints individually",
    persistent: &[CLUSTER],
    children: &[&HEALTH, &STATUS, &HASHKV],
    ..Command::NEW
};

static HEALTH: Command = Command {
    name: "health",
    short: "Checks the health of the endpoints",
    run: Some(|invocation| Box::pin(health(invocation))),
    ..Command::NEW
};

static STATUS: Command = Command {
    name: "status",
    short: "Shows the status of the endpoints",
    long: "Shows the status of the endpoints. In the simple format each line contains, separated by commas:
endpoint, member ID, version, storage version, database size, size in use, percentage not in use,
quota, whether it is the leader, whether it is a learner, raft term, raft index, applied index,
errors, downgrade target version, whether a downgrade is in progress.",
    run: Some(|invocation| Box::pin(status(invocation))),
    ..Command::NEW
};

static HASHKV: Command = Command {
    name: "hashkv",
    short: "Shows the hash of the endpoints' key-value history",
    persistent: &[Flag::int(
        "rev",
        "hash up to this revision (default: the latest)",
    )],
    run: Some(|invocation| Box::pin(hashkv(invocation))),
    ..Command::NEW
};

async fn health(mut invocation: Invocation) -> Result<(), Failure> {
    let (mut spec, display) = invocation.spec().await?;
    spec.client.logger = Logger::client("client");
    let mut checks = JoinSet::new();
    for endpoint in endpoints(&invocation).await? {
        let config = spec.at(&endpoint).config()?;
        let timeout = invocation.duration("command-timeout");
        checks.spawn(async move {
            let mut took = String::new();
            let checked = check(config, timeout, &mut took).await;
            EndpointHealth {
                endpoint,
                healthy: checked.is_ok(),
                took,
                error: checked.err().map(|it| it.to_string()).unwrap_or_default(),
            }
        });
    }
    // In the order in which the responses arrive.
    let all = checks.join_all().await;
    display.show(&all)?;
    if all.iter().all(|health| health.healthy) {
        Ok(())
    } else {
        Err(Failure::error("unhealthy cluster"))
    }
}

/// Why an endpoint is not healthy. The texts are etcd's.
#[derive(Debug, thiserror::Error)]
enum Unhealthy {
    #[error(transparent)]
    Unresponsive(#[from] Error),
    #[error("Unable to fetch the alarm list")]
    UnknownAlarms,
    #[error("Active Alarm(s): {}", String::from_iter(.0.iter().map(alarm_name)))]
    Alarms(Vec<pb::AlarmMember>),
}

fn alarm_name(alarm: &pb::AlarmMember) -> &'static str {
    match alarm.alarm() {
        pb::AlarmType::Nospace => "NOSPACE ",
        pb::AlarmType::Corrupt => "CORRUPT ",
        pb::AlarmType::None => "UNKNOWN ",
    }
}

/// An endpoint is healthy if a linearizable read through it succeeds, the duration of which is
/// stored in `took`, and no alarm is raised.
async fn check(
    config: ClientConfig,
    timeout: Duration,
    took: &mut String,
) -> Result<(), Unhealthy> {
    let client = Client::connect(config).await?;
    let start = Instant::now();
    let deadline = Some(start + timeout);
    let read = client.get("health", deadline).await;
    *took = GoDuration::from(start.elapsed()).to_string();
    // A permission error has been through the cluster, too.
    if let Err(error) = read
        && !error.is(text::PERMISSION_DENIED)
    {
        return Err(error.into());
    }
    let listed = alarms(&client, deadline).await;
    let alarms = listed.map_err(|_| Unhealthy::UnknownAlarms)?.alarms;
    if alarms.is_empty() {
        return Ok(());
    }
    Err(Unhealthy::Alarms(alarms))
}

async fn status(mut invocation: Invocation) -> Result<(), Failure> {
    let (spec, display) = invocation.spec().await?;
    let ask = async |client: Client| {
        let request = pb::StatusRequest {};
        client.status(request, invocation.deadline()).await
    };
    let (responses, failed) = ask_each(&invocation, &spec, "status", ask).await?;
    display.show(&responses)?;
    reported(failed.is_none())
}

async fn hashkv(mut invocation: Invocation) -> Result<(), Failure> {
    let (spec, display) = invocation.spec().await?;
    let revision = invocation.flags.int("rev");
    let ask = async |client: Client| {
        let request = pb::HashKvRequest { revision };
        client.hash_kv(request, invocation.deadline()).await
    };
    let (responses, failed) = ask_each(&invocation, &spec, "hash", ask).await?;
    display.show(&responses)?;
    failed.map_or(Ok(()), |error| Err(error.into()))
}

/// The responses of all endpoints, and the last error. All errors are printed.
async fn ask_each<R>(
    invocation: &Invocation,
    spec: &Spec,
    what: &str,
    ask: impl AsyncFn(Client) -> Result<R, Error>,
) -> Result<(Vec<EndpointResponse<R>>, Option<Error>), Failure> {
    let (mut responses, mut failed) = (Vec::new(), None);
    for endpoint in endpoints(invocation).await? {
        match ask(spec.at(&endpoint).connect().await?).await {
            Ok(response) => responses.push(EndpointResponse { endpoint, response }),
            Err(error) => {
                eprint(format_args!(
                    "Failed to get the {what} of endpoint {endpoint} ({error})"
                ));
                failed = Some(error);
            }
        }
    }
    Ok((responses, failed))
}

/// The given endpoints, or with `--cluster` the client URLs of all members.
pub(super) async fn endpoints(invocation: &Invocation) -> Result<Vec<String>, Failure> {
    // Results name their endpoint.
    let shown = |endpoint: String| without_secrets(&endpoint).into_owned();
    if !invocation.flags.bool("cluster") {
        let (given, _) = invocation.target(invocation.flags.list("endpoints"))?;
        return Ok(given.into_iter().map(shown).collect());
    }
    let (endpoints, tls) = invocation.target(invocation.endpoints().await?)?;
    let mut spec = invocation.spec_for(endpoints, tls, invocation.credentials()?);
    spec.client.request_bytes_max = ClientConfig::REQUEST_BYTES_MAX;
    spec.client.response_bytes_max = ClientConfig::RESPONSE_BYTES_MAX;
    let connected = spec.connect().await;
    // As in etcd, the exit code does not indicate the cause.
    let client = connected.map_err(|failure| Failure {
        code: code::ERROR,
        ..failure
    })?;
    let request = pb::MemberListRequest { linearizable: true };
    let listed = client.member_list(request, invocation.deadline()).await;
    let listed = listed.map_err(|error| {
        Failure::error(format_args!(
            "failed to fetch endpoints from etcd cluster member list: {error}"
        ))
    })?;
    let members = listed.members.into_iter();
    let urls = members.flat_map(|member| member.client_ur_ls);
    let urls: Vec<_> = urls.map(shown).collect();
    if let Some((_, shared)) = urls
        .iter()
        .enumerate()
        .find(|(at, url)| urls[..*at].contains(url))
    {
        eprint(format_args!(
            "Warning: several members advertise {shared}, so one of them answers for all; see etcdctl doctor"
        ));
    }
    Ok(urls)
}
