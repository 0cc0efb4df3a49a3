//! Restores and archive locations in situations that the operator's model does not create.

use std::fs;

use etcd_harness::until;
use serde_json::Value;

use super::host::{Host, text};
use super::{INIT, token};
use crate::restore::run;

fn path(host: &Host, relative: &str) -> String {
    host.path(relative).display().to_string()
}

fn put(host: &Host, value: &str) -> i64 {
    let response: Value =
        serde_json::from_str(&host.etcdctl(&format!("put k {value} -w json"))).unwrap();
    response["header"]["revision"].as_i64().unwrap()
}

fn value(host: &Host) -> String {
    host.etcdctl("get k --print-value-only")
}

#[test]
fn an_archive_is_not_taken_for_more_than_it_has() {
    let a = Host::new("a");
    let (full, partial) = (path(&a, "srv/full"), path(&a, "srv/partial"));
    let init = format!("{INIT} --backup-to {full}");
    a.etcd(&init);
    a.systemctl("stop etcd-backup.service");
    run("cp", &["-a", &full, &partial]);
    let revision = put(&a, "logged");
    a.power_off();
    a.rejects(
        "cluster restore --timeout 1s",
        "this host's member has revision",
    );

    a.etcd(&init);
    a.etcd(&format!("cluster restore --revision {revision} --dry-run"));
    a.etcd(&format!(
        "cluster restore --from {partial} --revision {revision} --accept-earlier"
    ));
    assert_eq!(value(&a), "");
    a.etcd(&format!("cluster restore --revision {revision}"));
    assert_eq!(value(&a), "logged\n");

    let relative =
        format!("cluster restore --from {partial} --at '0 seconds ago' --accept-earlier");
    a.etcd(&relative);
    a.rejects(&relative, "pass --again");
}

#[test]
fn a_file_is_restored_above_the_revisions_of_lost_data() {
    let (a, b) = (Host::new("a"), Host::new("b"));
    let join = format!("cluster join {}", token(&a.etcd(INIT)));
    a.rejects(
        "cluster witness add s3://bucket --dry-run",
        "two voting members",
    );
    let file = path(&a, "snapshot.db");
    a.etcdctl(&format!("snapshot save {file}"));
    let restore = format!("cluster restore {file}");
    a.etcd(&restore);
    let seen = put(&a, "1");
    a.power_off();
    fs::remove_dir_all(a.path("var/lib/etcd/member")).unwrap();
    a.rejects(
        &format!("{restore} --bump-revision 1000000000"),
        "may have seen",
    );
    // The journals of earlier releases lack this entry.
    fs::remove_file(a.path("var/lib/etcd-cluster/revision")).unwrap();
    a.etcd(&restore);
    assert!(put(&a, "2") > seen);

    b.etcd(&join);
    b.power_off();
    a.rejects(&restore, "pass --again");
    a.etcd(&format!("{restore} --alone"));
    assert_eq!(value(&a), "");
}

#[test]
fn a_location_stays_with_its_cluster() {
    let (a, b, c) = (Host::new("a"), Host::new("b"), Host::new("c"));
    let backup_to = |host: &Host, name: &str| format!("--backup-to {}/{name}", path(host, "srv"));
    a.etcd(&format!("{INIT} {}", backup_to(&a, "a")));
    let settings =
        || etcd_config::variables(&fs::read(a.path("etc/etcd/backup.conf")).unwrap()).unwrap();
    let (before, mistyped) = (
        settings(),
        format!("{INIT} {}", backup_to(&a, "unwritable")),
    );
    let mut command = a
        .command(env!("CARGO_BIN_EXE_etcd"), &mistyped)
        .spawn()
        .unwrap();
    while settings() == before && command.try_wait().unwrap().is_none() {
        std::thread::yield_now();
    }
    command.kill().unwrap();
    command.wait().unwrap();
    assert!(!a.run(&mistyped).status.success() && settings() == before);

    for host in [&b, &c] {
        std::os::unix::fs::symlink(a.path("srv"), host.path("srv")).unwrap();
    }
    let joined = c.run(&format!(
        "cluster join {} {}",
        token(&b.etcd(INIT)),
        backup_to(&c, "a")
    ));
    assert!(
        text(&joined).contains("another cluster") && !text(&joined).contains("learner"),
        "{}",
        text(&joined)
    );

    // A copy for a test can only continue the archive while the original's archiver is down.
    put(&a, "original");
    let file = path(&a, "snapshot.db");
    a.etcdctl(&format!("snapshot save {file}"));
    b.etcd(&format!("cluster restore {file}"));
    let init = format!("{INIT} {}", backup_to(&b, "a"));
    b.rejects(&init, "is still archiving");
    a.systemctl("stop etcd-backup.service");
    b.etcd(&init);
    a.rejects("cluster restore", "several clusters");
}

#[test]
fn members_with_the_same_id_do_not_share_a_location() {
    let (a, b) = (Host::new("a"), Host::new("b"));
    for host in [&a, &b] {
        host.set("ETCD_INITIAL_CLUSTER_TOKEN=template");
        host.systemctl("start --no-block etcd.service");
        host.wait_ready();
    }
    let cluster_id = |host: &Host| {
        let put = format!("--endpoints 127.0.0.1:{} put k 1 -w json", host.client_port);
        let response: Value = serde_json::from_str(&host.etcdctl(&put)).unwrap();
        response["header"]["cluster_id"].as_u64().unwrap()
    };
    assert_eq!(cluster_id(&a), cluster_id(&b));
    let init = |host: &Host| format!("{INIT} --backup-to {}", path(host, "srv/archive"));
    a.etcd(&init(&a));
    std::os::unix::fs::symlink(a.path("srv"), b.path("srv")).unwrap();
    a.systemctl("stop etcd-backup.service");
    b.rejects(&init(&b), "may hold the archive of another cluster");
    a.etcd(&init(&a));
    b.etcd(&format!("{INIT} --backup-to {}", path(&b, "srv/own")));
    b.rejects(&init(&b), "may hold the archive of another cluster");
    assert_eq!(a.etcd(&init(&a))["changed"], false);
}

#[test]
fn a_member_with_the_default_id_returns_to_its_earlier_location() {
    let a = Host::installed("a");
    a.etcdctl(&format!("--endpoints 127.0.0.1:{} put k 1", a.client_port));
    for location in ["srv/first", "srv/second", "srv/first"] {
        let init = format!("{INIT} --backup-to {}", path(&a, location));
        assert_eq!(a.etcd(&init)["changed"], true);
    }
}

#[test]
fn the_latest_state_includes_the_writes_of_every_member() {
    let (a, b) = (Host::new("a"), Host::new("b"));
    let first = a.etcd(&format!("{INIT} --backup-to {}", path(&a, "srv/archive")));
    std::os::unix::fs::symlink(a.path("srv"), b.path("srv")).unwrap();
    b.etcd(&format!("cluster join {}", token(&first)));
    for host in [&a, &b] {
        host.systemctl("stop etcd-backup.service");
    }
    put(&b, "unarchived");
    b.systemctl("stop etcd.service");
    a.power_off();
    fs::remove_dir_all(a.path("var/lib/etcd/member")).unwrap();
    let restored = a.etcd("cluster restore");
    let command = restored["command"]
        .as_str()
        .unwrap()
        .strip_prefix("etcd ")
        .unwrap();
    b.rejects(command, "this host's member has revision");
    b.etcd(&format!("{command} --accept-earlier"));
    assert_eq!(value(&b), "");
    b.systemctl("stop etcd.service");
    assert_eq!(b.etcd(command)["changed"], false);
}

#[test]
fn a_location_that_has_vanished_is_reported_and_not_created_again() {
    let a = Host::new("a");
    let (share, aside) = (a.path("srv/share"), a.path("srv/unmounted"));
    let init = format!("{INIT} --backup-to {}/etcd", share.display());
    a.etcd(&init);
    let status = a.etcd("archiver status");
    assert!(status["window"]["to"].is_string(), "{status}");
    assert_eq!(status["verification"], Value::Null);

    a.systemctl("stop etcd-backup.service");
    fs::rename(&share, &aside).unwrap();
    fs::create_dir(&share).unwrap();
    for command in ["archiver status", &init] {
        a.rejects(command, "have vanished");
    }
    a.systemctl("start etcd-backup.service");
    let revision = put(&a, "queued");
    let log = || fs::read_to_string(a.path("run/etcd-backup.service.log")).unwrap();
    until("the failure", || log().contains("have vanished"));
    assert_eq!(share.read_dir().unwrap().count(), 0);

    fs::rename(&aside, &share).unwrap();
    let restore = format!("cluster restore --revision {revision} --dry-run");
    until("the upload", || a.run(&restore).status.success());
}

#[test]
fn the_status_fails_for_a_stale_archive() {
    let a = Host::new("a");
    let archive = a.path("srv/archive/a-0");
    fs::create_dir_all(&archive).unwrap();
    fs::write(archive.join("etcd-20200101T000000Z-rev1-entry1.db"), "x").unwrap();
    let settings = format!(
        "ETCD_BACKUP_TO={}\nETCD_BACKUP_WAL_DIR=/missing\n",
        path(&a, "srv/archive")
    );
    fs::write(a.path("etc/etcd/backup.conf"), settings).unwrap();
    a.rejects("archiver status", "the archive is stale");
}
