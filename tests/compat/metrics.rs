//! Metrics of a cluster and the gRPC proxy: names, types and the names of labels.

use std::collections::BTreeSet;
use std::thread;
use std::time::{Duration, Instant};

use etcd_harness::{Process, TIMEOUT};

use crate::gate::{Observations, Task};
use crate::http;
use crate::member::Server;

/// Some series appear only after a timer, such as that of the probes between members.
const RECORDING_TIME: Duration = Duration::from_secs(8);
/// Requests that are made because some series appear only after one.
const WORKLOAD: [&str; 6] = [
    "put a 1",
    "get a",
    "lease grant 600",
    "del a",
    "compaction 2 --physical",
    "endpoint hashkv",
];

pub(crate) fn observe(task: &Task) -> Observations {
    let members = Server::cluster(&task.programs, 3);
    let proxy = members[0].proxy();
    let mut observations = Observations::default();
    let deadline = Instant::now()
        + if task.is_recording {
            RECORDING_TIME
        } else {
            TIMEOUT
        };
    loop {
        for server in members.iter().chain(&proxy) {
            for arguments in WORKLOAD {
                Process::spawn(server.command("etcdctl").args(arguments.split(' '))).wait();
            }
        }
        let servers = members.iter().map(|member| ("member", member));
        for (role, server) in servers.chain(proxy.iter().map(|proxy| ("proxy", proxy))) {
            for path in ["/livez", "/readyz", "/health"] {
                let _ = http::send(server.metrics_port, &format!("GET {path}"));
            }
            let path = if role == "proxy" {
                "/proxy/metrics"
            } else {
                "/metrics"
            };
            if let Ok(response) = http::send(server.metrics_port, &format!("GET {path}")) {
                parse(role, &response.body, &mut observations);
            }
        }
        let is_complete = !task.is_recording && task.expected.is_subset(&observations.entries);
        if is_complete || Instant::now() > deadline {
            return observations;
        }
        thread::sleep(Duration::from_secs(1));
    }
}

fn parse(role: &str, exposition: &str, observations: &mut Observations) {
    let mut subject = String::new();
    for line in exposition.lines() {
        if let Some(declaration) = line.strip_prefix("# TYPE ") {
            let (name, kind) = declaration.split_once(' ').unwrap();
            subject = format!("{role} {name}");
            observations.add(&subject, kind);
        } else if let Some((_, labels)) = line.split_once('{').filter(|_| !line.starts_with('#')) {
            // Quotes alternate between `,name=` and a value.
            let labels = labels.replace("\\\"", "");
            let names = labels.split('"').step_by(2);
            let names = names.filter_map(|it| it.trim_start_matches(',').strip_suffix('='));
            for name in BTreeSet::from_iter(names) {
                observations.add(&subject, format!("label {name}"));
            }
        }
    }
}
