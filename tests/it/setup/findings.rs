//! Findings on hosts that `etcd cluster` has set up, whose advice must repair them.

use std::fs;

use etcd_harness::wait_for;

use super::host::{Host, text};
use super::{INIT, assert_no_warnings, token};

fn check(host: &Host) -> String {
    let settings = host.path("etc/etcd/config/etcd.conf");
    text(&host.run(&format!("config check --env-file {}", settings.display())))
}

#[test]
fn a_stopped_agent_and_disabled_authentication_are_repaired_as_advised() {
    let host = Host::new("a");
    host.etcd(INIT);
    for (code, command) in [
        ("[pki-service-stopped]", "cluster repair"),
        ("[authentication-disabled]", "cluster init"),
    ] {
        assert!(!host.etcdctl("doctor").contains(code));
        match command {
            "cluster repair" => host.systemctl("stop etcd-pki.service"),
            _ => host.etcdctl("auth disable"),
        };
        let advice = format!("run `etcd {command}`");
        let found = host.etcdctl("doctor");
        assert!(
            found
                .lines()
                .any(|it| it.ends_with(code) && it.contains(&advice)),
            "{found}"
        );
        assert!(text(&host.run("cluster status")).contains(&advice));
        host.etcd(command);
        assert!(!host.etcdctl("doctor").contains(code));
    }
}

#[test]
fn a_missing_name_is_added_as_advised() {
    let host = Host::new("a");
    host.etcd(INIT);
    let urls = format!(
        "https://127.0.0.1:{0},https://127.0.0.99:{0}",
        host.client_port
    );
    host.assign("ETCD_LISTEN_CLIENT_URLS", Some(&urls));
    host.assign("ETCD_ADVERTISE_CLIENT_URLS", Some(&urls));
    let found = check(&host);
    assert!(
        found.contains("URLs are right, run `etcd cluster init --san 127.0.0.99`"),
        "{found}"
    );
    host.etcd("cluster init --san 127.0.0.99");
    assert!(!check(&host).contains("will reject"));
    assert!(
        host.settings()
            .contains(&format!("\nETCD_ADVERTISE_CLIENT_URLS=\"{urls}\""))
    );
}

#[test]
fn a_yaml_file_is_named_as_the_cause() {
    let host = Host::new("a");
    host.etcd(INIT);
    host.power_off();
    let (file, data) = (host.path("etc/etcd/etcd.yml"), host.path("var/lib/etcd"));
    // `etcd cluster` looks for the file below the host's root, and the member does not.
    let below = host.path(&file.to_str().unwrap()[1..]);
    fs::create_dir_all(below.parent().unwrap()).unwrap();
    host.assign("ETCD_CONFIG_FILE", file.to_str());
    let cause = format!("reads the YAML file {}", file.display());
    for content in [
        "name: a".to_owned(),
        format!("data-dir: {}", data.display()),
    ] {
        fs::write(&file, &content).unwrap();
        fs::write(&below, &content).unwrap();
        host.rejects("cluster repair --timeout 5s", &cause);
    }
    let found = check(&host);
    assert!(
        found.contains(&cause) && !found.contains("cluster repair"),
        "{found}"
    );
    host.assign("ETCD_CONFIG_FILE", None);
    host.etcd("cluster repair");
    assert_no_warnings(&host);
}

#[test]
fn a_recovered_cluster_remembers_that_it_had_backups() {
    let [a, b] = ["a", "b"].map(Host::new);
    b.etcd(&format!("cluster join {}", token(&a.etcd(INIT))));
    b.etcdctl("snapshot report --archiver=b --snapshot-age=1s");
    let reports = a.path("var/lib/etcd/member/backup-reports");
    wait_for("the report", || reports.exists().then_some(()));
    b.power_off();
    a.etcd("cluster recover");
    let found = a.etcdctl("doctor");
    assert!(
        found.contains("no other backup remains") && found.contains("needs attention"),
        "{found}"
    );
}

#[test]
fn deleted_data_gives_an_empty_member_but_a_formatted_volume_does_not() {
    let host = Host::new("a");
    let data = host.path("var/lib/etcd");
    let file_system = crate::restore::run("stat", &["-f", "-c", "%T", data.to_str().unwrap()]);
    if file_system.contains("tmpfs") || fs::metadata(&data).unwrap().created().is_err() {
        return crate::skip::skip("a formatted volume", "set TMPDIR to a directory on a disk");
    }
    // With the record on another file system, the data has a volume of its own.
    let elsewhere = tempfile::tempdir_in("/dev/shm").unwrap();
    let record = elsewhere.path().join("data.json");
    let start = || {
        let script = r#"-c 'set -a; . "$0"; exec "$ETCD_PROGRAM"'"#;
        let settings = host.path(super::host::SETTINGS);
        let mut command = host.command("sh", &format!("{script} {}", settings.display()));
        etcd_harness::Process::spawn(command.env("DATA_RECORD_FILE", &record))
    };
    let read = || serde_json::from_slice::<serde_json::Value>(&fs::read(&record).ok()?).ok();
    let put = format!("--endpoints 127.0.0.1:{} put k v", host.client_port);
    for _ in 0..2 {
        let mut member = start();
        member.wait_until_ready(etcd_harness::TIMEOUT).unwrap();
        etcd_harness::until("it serves", || host.etcdctl(&put) == "OK\n");
        wait_for("the record", || read().filter(|it| it["has_keys"] == true));
        drop(member);
        fs::remove_dir_all(data.join("member")).unwrap();
    }
    // Formatting needs privileges, so the record gets the time of an earlier volume.
    let mut earlier = read().unwrap();
    earlier["place"]["volume_created"] = serde_json::json!({"secs": 1, "nanos": 0});
    earlier["has_keys"] = true.into();
    fs::write(&record, earlier.to_string()).unwrap();
    let member = start();
    etcd_harness::until("the refusal", || {
        member.stderr().contains("formatted or replaced")
    });
    assert!(!data.join("member").exists());
    drop(member);

    // This is what `etcd cluster repair --replace` leaves on a new disk.
    fs::create_dir(data.join("member")).unwrap();
    let request = r#"{"manual":{"replace":true}}"#;
    fs::write(data.join("member/repair-request.json"), request).unwrap();
    let member = start();
    etcd_harness::until("the repair", || member.stderr().contains("repair"));
    assert!(!member.stderr().contains("formatted or replaced"));
}
