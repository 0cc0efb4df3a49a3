//! The clients of all members by the time spent on them, and the most expensive recent requests.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::fmt::Write as _;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;
use jiff::Timestamp;
use serde::Serialize;
use tonic::Code;

use super::reading::Watched;
use super::table::set_fetched;
use etcd_base::go::{HumanBytes, escape_controls};
use etcd_base::keys::prefix_end;
use etcd_base::pb::inspectpb::{ClientsRequest, ClientsResponse};
use etcd_cli::counted;
use etcd_cli::exit::Failure;
use etcd_client::Error;

/// Rows of text output; JSON has all that the members report.
const CLIENTS_SHOWN_MAX: usize = 20;
const REQUESTS_SHOWN_MAX: usize = 10;

#[derive(Default, Serialize)]
pub(super) struct Load {
    clients: Vec<Client>,
    clients_left_out: u64,
    expensive_requests: Vec<ExpensiveRow>,
    /// Members whose clients are missing, and why.
    members_left_out: Vec<LeftOut>,
}

#[derive(Default, Serialize)]
struct Client {
    member: String,
    user: String,
    address: String,
    connections: u64,
    /// The share of one CPU.
    time_used: f64,
    requests_per_second: f64,
    received_bytes_per_second: f64,
    sent_bytes_per_second: f64,
    delayed_per_second: f64,
    rejected_per_second: f64,
    watchers: u64,
    leases: u64,
    memory_bytes: u64,
    stalled_seconds: f64,
}

#[derive(Serialize)]
struct ExpensiveRow {
    member: String,
    time: String,
    user: String,
    address: String,
    operation: String,
    key: String,
    range_end: String,
    used_microseconds: u64,
    #[serde(skip)]
    keys: String,
}

#[derive(Serialize)]
struct LeftOut {
    member: String,
    error: String,
}

/// Fails if no member reports its clients.
pub(super) async fn read(members: &[Watched], timeout: Duration) -> Result<Load, Failure> {
    let deadline = Some(tokio::time::Instant::now() + timeout);
    let reports = join_all(
        members
            .iter()
            .map(|member| member.client.clients(ClientsRequest {}, deadline)),
    )
    .await;
    let mut load = Load::default();
    for (member, report) in members.iter().zip(reports) {
        let error = match report {
            Ok(report) => {
                load.add(&member.name, report);
                continue;
            }
            Err(Error::Rpc {
                code: Code::Unimplemented,
                ..
            }) => "it is upstream etcd or an older release".to_owned(),
            Err(Error::Etcd {
                code: Code::PermissionDenied,
                ..
            }) => "permission denied; --clients requires the root role".to_owned(),
            Err(error) => error.to_string(),
        };
        load.members_left_out.push(LeftOut {
            member: member.name.clone(),
            error,
        });
    }
    if load.members_left_out.len() == members.len() {
        return Err(Failure::error(load.left_out().trim_end()));
    }
    rank(&mut load.clients);
    load.expensive_requests
        .sort_by_key(|request| Reverse(request.used_microseconds));
    Ok(load)
}

/// Sorts by the time of each user, or of each host without one, so that spreading its load over the
/// members does not hide it.
fn rank(clients: &mut [Client]) {
    let owner = |client: &Client| match client.address.parse::<SocketAddr>() {
        _ if !client.user.is_empty() => (client.user.clone(), String::new()),
        Ok(address) => (String::new(), address.ip().to_string()),
        Err(_) => (String::new(), client.address.clone()),
    };
    let microseconds = |client: &Client| (client.time_used * 1e6) as u64;
    let mut totals = HashMap::new();
    for client in &*clients {
        *totals.entry(owner(client)).or_insert(0) += microseconds(client);
    }
    clients.sort_by_cached_key(|client| Reverse((totals[&owner(client)], microseconds(client))));
}

impl Load {
    fn add(&mut self, member: &str, report: ClientsResponse) {
        let per_second =
            |count: u64| count as f64 * 1000.0 / report.window_milliseconds.max(1) as f64;
        self.clients_left_out += report.clients_left_out;
        self.clients
            .extend(report.clients.into_iter().map(|client| Client {
                member: member.to_owned(),
                user: client.user,
                address: client.address,
                connections: client.connections,
                time_used: per_second(client.used_microseconds) / 1e6,
                requests_per_second: per_second(client.requests),
                received_bytes_per_second: per_second(client.received_bytes),
                sent_bytes_per_second: per_second(client.sent_bytes),
                delayed_per_second: per_second(client.delayed),
                rejected_per_second: per_second(client.rejected),
                watchers: client.watchers,
                leases: client.leases,
                memory_bytes: client.memory_bytes,
                stalled_seconds: client.stalled_milliseconds as f64 / 1000.0,
            }));
        self.expensive_requests
            .extend(report.requests.into_iter().map(|request| {
                let [key, range_end] =
                    [&request.key, &request.range_end].map(|key| escape_controls(key).into_owned());
                ExpensiveRow {
                    member: member.to_owned(),
                    time: format!(
                        "{:.0}",
                        Timestamp::from_millisecond(request.time).unwrap_or_default()
                    ),
                    user: request.user,
                    address: request.address,
                    operation: request.operation,
                    keys: match &request.range_end[..] {
                        [] => key.clone(),
                        [0] if request.key[..] == [0] => "(all keys)".to_owned(),
                        end if end == prefix_end(&request.key) => format!("{key}*"),
                        _ => format!("[{key}, {range_end})"),
                    },
                    key,
                    range_end,
                    used_microseconds: request.used_microseconds,
                }
            }));
    }

    pub(super) fn draw(&self) -> String {
        let text = |text: &str| {
            if text.is_empty() {
                "-".to_owned()
            } else {
                escape_controls(text.as_bytes()).into_owned()
            }
        };
        let (size, rate) = (
            |bytes: f64| HumanBytes(bytes as u64).to_string(),
            |rate: f64| format!("{rate:.*}", usize::from(rate > 0.0 && rate < 10.0)),
        );
        let titles = [
            "USER",
            "ADDRESS",
            "MEMBER",
            "TIME",
            "REQ/S",
            "IN/S",
            "OUT/S",
            "WATCHERS",
            "LEASES",
            "DELAYED/S",
            "REJECTED/S",
            "MEMORY",
            "STALLED",
        ];
        // A stalled client uses no time, so it would come last.
        let (first, rest) = self
            .clients
            .split_at(self.clients.len().min(CLIENTS_SHOWN_MAX));
        let stalled = rest.iter().filter(|client| client.stalled_seconds >= 1.0);
        let shown: Vec<_> = first
            .iter()
            .chain(stalled.take(CLIENTS_SHOWN_MAX))
            .collect();
        let rows = shown.iter().map(|client| {
            [
                text(&client.user),
                match client.connections {
                    1 => text(&client.address),
                    connections => format!("{} ({connections})", text(&client.address)),
                },
                text(&client.member),
                format!("{:.1}%", client.time_used * 100.0),
                rate(client.requests_per_second),
                size(client.received_bytes_per_second),
                size(client.sent_bytes_per_second),
                client.watchers.to_string(),
                client.leases.to_string(),
                rate(client.delayed_per_second),
                rate(client.rejected_per_second),
                size(client.memory_bytes as f64),
                match client.stalled_seconds as u64 {
                    0 => "-".to_owned(),
                    seconds => format!("{seconds}s"),
                },
            ]
        });
        let mut out = table(titles, rows);
        let others = (self.clients.len() - shown.len()) as u64 + self.clients_left_out;
        if others > 0 {
            let _ = writeln!(out, "and {}", counted(others, "other client"));
        }
        out += &self.left_out();
        if !self.expensive_requests.is_empty() {
            let rows = self
                .expensive_requests
                .iter()
                .take(REQUESTS_SHOWN_MAX)
                .map(|request| {
                    let used = format!("{} ms", request.used_microseconds / 1000);
                    [
                        &request.operation,
                        &request.keys,
                        &used,
                        &request.user,
                        &request.address,
                        &request.member,
                        &request.time,
                    ]
                    .map(|cell| text(cell))
                });
            out += &table(
                [
                    "EXPENSIVE REQUEST",
                    "KEYS",
                    "TIME",
                    "USER",
                    "ADDRESS",
                    "MEMBER",
                    "ENDED",
                ],
                rows,
            );
        }
        out
    }

    fn left_out(&self) -> String {
        let lines = self
            .members_left_out
            .iter()
            .map(|it| format!("no clients from member {}: {}", it.member, it.error));
        lines
            .map(|line| escape_controls(line.as_bytes()).into_owned() + "\n")
            .collect()
    }
}

fn table<const N: usize>(titles: [&str; N], rows: impl Iterator<Item = [String; N]>) -> String {
    let mut out = String::new();
    set_fetched(
        &mut out,
        &[titles.map(str::to_owned)]
            .into_iter()
            .chain(rows)
            .collect::<Vec<_>>(),
    );
    format!("\n{out}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_is_ranked_by_its_load_on_all_members() {
        let rows = [
            ("a", "10.0.0.1:1", 0.3),
            ("", "10.0.0.2:1", 0.1),
            ("b", "10.0.0.1:2", 0.2),
            ("", "10.0.0.2", 0.25),
            ("b", "10.0.0.3:1", 0.21),
        ];
        let mut clients = rows.map(|(user, address, time_used)| Client {
            user: user.into(),
            address: address.into(),
            time_used,
            ..Client::default()
        });
        rank(&mut clients);
        assert_eq!(
            clients.map(|client| client.time_used),
            [0.21, 0.2, 0.25, 0.1, 0.3]
        );
    }
}
