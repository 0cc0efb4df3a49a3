//! Exit statuses, and the fields of `-w json` and `-w fields`, of the commands in
//! `probes/output.txt`.

use std::fs::{self, File};
use std::thread;
use std::time::{Duration, Instant};

use etcd_harness::{Process, TIMEOUT, free_port, silent_listener};
use nix::sys::signal::Signal;

use crate::gate::{Observations, Task};
use crate::member::{Server, url};
use crate::{corpus, fields, http};

pub(crate) fn observe(task: &Task) -> Observations {
    // Commands change the data, so each format has its own member.
    let formats = [("json", Signal::SIGTERM), ("fields", Signal::SIGINT)];
    thread::scope(|scope| {
        let runs = formats.map(|(format, stop)| scope.spawn(move || run(task, format, stop)));
        let entries = runs.into_iter().flat_map(|it| it.join().unwrap().entries);
        Observations {
            entries: entries.collect(),
            ..Observations::default()
        }
    })
}

fn run(task: &Task, format: &str, stop: Signal) -> Observations {
    let mut member = Server::member(&task.programs);
    let grant = r#"POST /v3/lease/grant json {"ID":1,"TTL":600}"#;
    http::send(member.client_port, grant).unwrap();
    let (_listener, silent) = silent_listener();
    let mut observations = Observations::default();
    let mut added_member = "0".to_owned();
    for line in corpus::lines(&corpus::path("probes/output.txt")) {
        let must_fail = line.starts_with("! ");
        let has_stable_status = !line.starts_with("? ") && !line.ends_with(" &");
        let line = line
            .trim_start_matches(['?', '!', ' '])
            .replace("$FORMAT", format);
        let (client, peer) = (url(free_port()), url(free_port()));
        let ports = format!(
            "--listen-client-urls={client} --advertise-client-urls={client} --listen-peer-urls={peer}"
        );
        let expanded = line
            .replace("$PORTS", &ports)
            .replace("$CLIENT", &url(member.client_port))
            .replace("$SILENT", &url(silent))
            .replace("$MEMBER", &added_member);
        let mut process = spawn(&member, &expanded);
        let status = process.wait();
        if has_stable_status && (must_fail || status == "exit 0") {
            observations.add(&line, status);
        }
        let stdout = process.stdout();
        if line.contains("-w json") {
            for field in fields::of_json(&stdout) {
                observations.add(&line, field);
            }
        } else if line.contains("-w fields") {
            for field in fields::of_fields(&stdout) {
                observations.add(&line, field);
            }
        }
        if line.starts_with("etcdctl member add") {
            added_member = learner(&member).unwrap_or(added_member);
        }
    }
    member.process.signal(stop);
    observations.add(&format!("etcd after {stop}"), member.process.wait());
    observations
}

fn spawn(member: &Server, line: &str) -> Process {
    let (line, input) = line.split_once(" < ").unwrap_or((line, ""));
    let mut words = line.trim_end_matches(" &").split(' ');
    let mut command = member.command(words.next().unwrap());
    let file = member.directory.path().join("input");
    fs::write(&file, input.replace(';', "\n")).unwrap();
    let mut process = Process::spawn(command.args(words).stdin(File::open(file).unwrap()));
    if line.ends_with(" &") {
        let deadline = Instant::now() + TIMEOUT;
        while process.check_running().is_ok() {
            if process.stdout().ends_with('\n') || Instant::now() > deadline {
                process.signal(Signal::SIGTERM);
                break;
            }
            thread::sleep(Duration::from_millis(10));
        }
    }
    process
}

/// The ID of the learner, in hexadecimal.
fn learner(member: &Server) -> Option<String> {
    let list = http::send(member.client_port, "POST /v3/cluster/member/list json {}").ok()?;
    let list: serde_json::Value = serde_json::from_str(&list.body).ok()?;
    let mut members = list["members"].as_array()?.iter();
    let id = members.find(|it| it["isLearner"] == true)?["ID"].as_str()?;
    Some(format!("{:x}", id.parse::<u64>().ok()?))
}
