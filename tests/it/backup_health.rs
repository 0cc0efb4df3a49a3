//! The state of backups reaches every member, outlasts restarts, and shows in metrics, `doctor` and
//! the console.

use std::fs;

use etcd_harness::{Member, until};
use serde_json::{Value, json};

use crate::browser::Browser;
use crate::http;

const CONTINUOUS: &str = "etcd_backup_recovery_point_age_seconds{kind=\"continuous\"} ";
const SNAPSHOT: &str = "etcd_backup_snapshot_age_seconds{kind=\"snapshot\"} ";
const FILE: &str = "member/backup-reports";

/// The status line and body of the response to a call of the Archive service.
fn call(member: &Member, method: &str, request: &Value) -> (String, String) {
    let body = request.to_string();
    let request = format!(
        "POST /v3/archive/{method} HTTP/1.1\r\nHost: h\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    let (mut head, body) = http::exchange(&member.endpoint, &request);
    (head.remove(0), body)
}

fn report(member: &Member, request: &Value) {
    let (status, body) = call(member, "report", request);
    assert_eq!(status, "HTTP/1.1 200 OK", "{body}");
}

fn metric(member: &Member, series: &str) -> Option<f64> {
    let page = http::get(&member.endpoint, "/metrics");
    let value = page.lines().find_map(|line| line.strip_prefix(series))?;
    Some(value.parse().expect("number"))
}

#[test]
fn a_dead_archiver_shows_on_every_member_until_it_is_forgotten() {
    let mut members = Member::cluster(3, &[]);
    assert_eq!(metric(&members[0], CONTINUOUS), None);
    assert!(members[0].ctl("doctor").text().contains("[backup-none]"));

    members[2].terminate();
    let last = json!({ "archiver": "vault", "recovery_point_age_milliseconds": 600_000, "error": "503 \u{1b}[2J" });
    report(&members[0], &last);
    until("saved by the other member", || {
        members[1].data_dir().join(FILE).exists()
    });
    let before = metric(&members[1], CONTINUOUS).expect("age");
    assert!(before >= 600.0, "{before}");

    // Only the second member still knows, from its file.
    members[0].kill();
    members[1].kill();
    fs::write(members[0].data_dir().join(FILE), "damaged").expect("write");
    members[0].start_again();
    members[1].start_again();
    members[2].restart();
    for member in &members {
        until("serving", || {
            member.log().contains("serving client traffic")
        });
        until("the age has grown", || {
            metric(member, CONTINUOUS).is_some_and(|age| age > before)
        });
    }
    assert!(
        members[0]
            .log()
            .contains("failed to read the state of backups")
    );
    let (is_healthy, said) = members[2].ctl("doctor").combined();
    assert!(
        !is_healthy && said.contains("critical continuous backup on vault"),
        "{said}"
    );
    assert!(said.contains(r"its last error: 503 \x1b[2J"), "{said}");

    // The bucket was emptied.
    report(&members[2], &json!({ "archiver": "vault" }));
    until("no recovery point", || {
        metric(&members[0], CONTINUOUS) == Some(f64::INFINITY)
    });

    assert!(
        members[1]
            .ctl("snapshot report --snapshot-age=1h")
            .is_success
    );
    assert!(
        !members[1]
            .ctl("snapshot report --forget --archiver=valut")
            .is_success
    );
    assert!(
        members[1]
            .ctl("snapshot report --forget --archiver=vault")
            .is_success
    );
    for member in &members {
        until("forgotten", || metric(member, CONTINUOUS).is_none());
        assert!(metric(member, SNAPSHOT).is_some_and(|age| age >= 3600.0));
    }
    assert!(!members[0].ctl("doctor").text().contains("backup"));

    let barrier = |member: &Member| call(member, "barrier", &json!({})).1;
    for member in &members {
        until("a barrier", || barrier(member).contains("\"index\""));
    }
    members.truncate(1);
    until("no leader", || {
        metric(&members[0], "etcd_server_has_leader ") == Some(0.0)
    });
    assert!(barrier(&members[0]).contains("etcdserver: no leader"));
    assert!(!members[0].log().contains("archivepb"));
}

#[test]
fn the_console_shows_the_backup_also_if_it_cannot_be_saved() {
    let member = Member::start(&[]);
    fs::create_dir(member.data_dir().join(format!("{FILE}.tmp"))).expect("directory");
    let Some(mut browser) = Browser::start() else {
        return;
    };
    browser.open(&format!("http://{}/", member.endpoint));
    browser.shows("No backup has been reported to this cluster.");
    let failing = json!({
        "archiver": "vault",
        "recovery_point_age_milliseconds": 3 * 3_600_000,
        "snapshot_age_milliseconds": 4 * 3_600_000,
        "error": "503 <b>Slow Down</b>",
    });
    report(&member, &failing);
    browser.shows("Continuous backup on vault: recovery point 3 h old, last snapshot 4 h old.");
    browser.shows("503 <b>Slow Down</b>");
    browser.pictures("backup");
    browser.finish();
    until("a warning", || {
        member.log().contains("failed to save the state of backups")
    });
}
