//! The table of members.

use super::reading::{Reading, Watched};
use crate::ctl::doctor::bold;
use etcd_base::go::HumanBytes;
use etcd_base::go::escape_controls;
use etcd_base::pb::etcdserverpb::StatusResponse;
use etcd_base::pb::inspectpb::Sample;
use etcd_base::terminal::column_width;
use serde::Serialize;
use std::fmt::Write as _;

/// Values derived from two readings of a member. The field names are used in the JSON output.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Row {
    member: String,
    role: &'static str,
    raft_term: Option<u64>,
    raft_index: Option<u64>,
    entries_behind: Option<u64>,
    db_size_bytes: Option<u64>,
    db_size_in_use_bytes: Option<u64>,
    requests_per_second: Option<f64>,
    request_p99_seconds: Option<f64>,
    watchers: Option<f64>,
    fsync_p99_seconds: Option<f64>,
    error: Option<String>,
}

/// One row per member.
pub(super) fn rows(members: &[Watched], before: &[Reading], now: &[Reading]) -> Vec<Row> {
    let indexes = now.iter().filter_map(|reading| reading.status.as_ref());
    let ahead = indexes.map(|status| status.raft_index).max();
    let readings = before.iter().zip(now);
    let rows = members.iter().zip(readings);
    rows.map(|(member, (before, now))| {
        let mut row = row(&member.name, before, now, ahead.unwrap_or_default());
        if member.is_peer_port && now.status.is_none() {
            row.role = "unknown";
            row.error = Some(
                "it advertises its peer port to clients: correct its ETCD_ADVERTISE_CLIENT_URLS"
                    .to_owned(),
            );
        }
        row
    })
    .collect()
}

pub(super) fn draw(rows: &[Row]) -> String {
    let mut out = String::new();
    let titles = Row::default().columns().map(|(title, _)| title.to_owned());
    let cells = rows.iter().map(|row| row.columns().map(|(_, cell)| cell));
    set_fetched(
        &mut out,
        &[titles].into_iter().chain(cells).collect::<Vec<_>>(),
    );
    for row in rows {
        if let Some(error) = &row.error {
            let line = format!("{}: {error}", row.member);
            let _ = writeln!(out, "{}", escape_controls(&line));
        }
    }
    out
}

fn row(name: &str, before: &Reading, now: &Reading, ahead: u64) -> Row {
    let member = name.to_owned();
    let error = now.error.clone();
    let Some(status) = &now.status else {
        return Row {
            member,
            role: "down",
            error,
            ..Row::default()
        };
    };
    let metric = |name: &str| now.metrics.as_ref().and_then(|metrics| metrics.value(name));
    let p99 = |name: &str| {
        let (now, before) = (now.metrics.as_ref()?, before.metrics.as_ref()?);
        now.histogram(name)
            .since(&before.histogram(name))
            .quantile(0.99)
    };
    let sampled = |of: fn(&Sample) -> f64| now.sample.as_ref().map(of);
    let fsync_p99_seconds = p99("etcd_disk_wal_fsync_duration_seconds");
    Row {
        member,
        role: role(status),
        raft_term: Some(status.raft_term),
        raft_index: Some(status.raft_index),
        entries_behind: Some(ahead.saturating_sub(status.raft_applied_index)),
        db_size_bytes: Some(status.db_size as u64),
        db_size_in_use_bytes: Some(status.db_size_in_use as u64),
        requests_per_second: requests_per_second(before, now)
            .or_else(|| sampled(|sample| sample.requests_per_second.into())),
        request_p99_seconds: p99("etcd_server_request_duration_seconds"),
        watchers: metric("etcd_debugging_mvcc_watcher_total")
            .or_else(|| sampled(|sample| sample.watches.into())),
        fsync_p99_seconds: fsync_p99_seconds
            .or_else(|| sampled(|sample| f64::from(sample.fsync_microseconds) / 1e6)),
        error,
    }
}

impl Row {
    /// The titles of the table, and what it shows of this member.
    fn columns(&self) -> [(&'static str, String); 11] {
        fn cell<T>(value: Option<T>, text: impl Fn(T) -> String) -> String {
            value.map_or_else(|| "-".to_owned(), text)
        }
        let number = |number: u64| number.to_string();
        let count = |count: f64| format!("{count:.0}");
        let size = |bytes| HumanBytes(bytes).to_string();
        [
            ("MEMBER", escape_controls(&self.member).into_owned()),
            ("ROLE", self.role.to_owned()),
            ("TERM", cell(self.raft_term, number)),
            ("INDEX", cell(self.raft_index, number)),
            ("BEHIND", cell(self.entries_behind, number)),
            ("DB SIZE", cell(self.db_size_bytes, size)),
            ("IN USE", cell(self.db_size_in_use_bytes, size)),
            ("REQ/S", cell(self.requests_per_second, count)),
            ("P99", cell(self.request_p99_seconds, milliseconds)),
            ("WATCHERS", cell(self.watchers, count)),
            ("FSYNC P99", cell(self.fsync_p99_seconds, milliseconds)),
        ]
    }
}

fn role(status: &StatusResponse) -> &'static str {
    match status.header.unwrap_or_default().member_id {
        id if id == status.leader => "leader",
        _ if status.is_learner => "learner",
        _ if status.leader == 0 => "no leader",
        _ => "follower",
    }
}

fn requests_per_second(before: &Reading, now: &Reading) -> Option<f64> {
    let count = |reading: &Reading| {
        let (metrics, name) = (reading.metrics.as_ref()?, "grpc_server_handled_total");
        let of_archivers = metrics.value_of(
            name,
            "grpc_service",
            etcd_platform::metrics::ARCHIVE_SERVICE,
        );
        Some(metrics.value(name)? - of_archivers.unwrap_or(0.0))
    };
    let seconds = now.at?.duration_since(before.at?).as_secs_f64();
    Some(((count(now)? - count(before)?) / seconds).max(0.0))
}

fn milliseconds(seconds: f64) -> String {
    if seconds.is_finite() {
        format!("{} ms", seconds * 1000.0)
    } else {
        "slow".to_owned()
    }
}

/// Makes columns as wide as their widest cell; only the first is left-aligned. The first line is
/// the head.
pub(super) fn set_fetched<const N: usize>(out: &mut String, lines: &[[String; N]]) {
    let (bold, end) = bold();
    let width = |column: usize| column_width(lines.iter().map(|cells| &*cells[column]));
    let widths: [usize; N] = std::array::from_fn(width);
    for cells in lines {
        for (column, (cell, width)) in cells.iter().zip(widths).enumerate() {
            let _ = match column {
                0 => write!(out, "{cell:<width$}"),
                _ => write!(out, "  {cell:>width$}"),
            };
        }
        out.push('\n');
    }
    let head = out.find('\n').unwrap_or_default();
    out.insert_str(head, end);
    out.insert_str(0, bold);
}

#[cfg(test)]
mod tests {
    use super::*;
    use etcd_base::pb::etcdserverpb::ResponseHeader;
    use etcd_doctor::prometheus::Metrics;
    use std::time::{Duration, Instant};

    fn reading(handled: u64, slow: u64, at: Instant) -> Reading {
        let header = ResponseHeader {
            member_id: 7,
            ..Default::default()
        };
        let status = StatusResponse {
            header: Some(header),
            leader: 7,
            raft_term: 3,
            raft_index: 100,
            raft_applied_index: 90,
            db_size: 20_480,
            ..Default::default()
        };
        let text = format!(
            "grpc_server_handled_total {handled}\n\
             etcd_server_request_duration_seconds_bucket{{le=\"0.001\"}} 10\n\
             etcd_server_request_duration_seconds_bucket{{le=\"0.004\"}} {slow}\n"
        );
        let metrics = Some(Metrics::new(text));
        Reading {
            status: Some(status),
            metrics,
            at: Some(at),
            ..Reading::default()
        }
    }

    #[test]
    fn rates_and_latencies_are_between_the_readings() {
        let start = Instant::now();
        let (before, now) = (
            reading(10, 10, start),
            reading(210, 60, start + Duration::from_secs(2)),
        );
        let row = row("m1", &before, &now, 100);
        assert_eq!(
            row.columns().map(|(_, cell)| cell),
            [
                "m1", "leader", "3", "100", "10", "20 kB", "0 B", "100", "4 ms", "-", "-"
            ]
        );
    }

    #[test]
    fn a_member_without_metrics_shows_its_own_sample() {
        let sample = Sample {
            requests_per_second: 70,
            watches: 3,
            fsync_microseconds: 2_000,
            ..Sample::default()
        };
        let now = Reading {
            metrics: None,
            sample: Some(sample),
            ..reading(0, 0, Instant::now())
        };
        let cells = row("m1", &now, &now, 100).columns().map(|(_, cell)| cell);
        assert_eq!(cells[7..], ["70", "-", "3", "2 ms"]);
    }

    #[test]
    fn a_member_that_is_down_has_a_row() {
        let row = row("m2", &Reading::default(), &Reading::default(), 0);
        assert_eq!(row.columns()[1], ("ROLE", "down".to_owned()));
    }
}
