//! `etcd cluster` and `etcd cert` on simulated hosts. Commands are killed after each of their
//! steps; `tests/lab` runs them under systemd.

mod automation;
mod day_two;
mod findings;
pub mod host;
mod keys;
mod mistakes;
mod network;
mod operator;
mod permissions;
mod restores;
mod settings;
mod sites;
mod witness;

use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::net::UnixDatagram;
use std::process::{Command, Stdio};
use std::time::Duration;

use etcd_harness::wait_for;
use serde_json::{Value, json};

use crate::disks;
use host::{Host, text};

const INIT: &str = "cluster init --address 127.0.0.1";

fn token(output: &Value) -> &str {
    output["token"].as_str().expect("a token")
}

fn voters(host: &Host) -> String {
    let listed: Value = {
        // A note on learners may follow.
        serde_json::from_str(host.etcdctl("member list -w json").lines().next().unwrap()).unwrap()
    };
    let members = listed["members"]
        .as_array()
        .unwrap()
        .iter()
        .filter(|it| it["isLearner"] != true);
    let mut names: Vec<_> = members.map(|it| it["name"].as_str().unwrap()).collect();
    names.sort_unstable();
    names.join(" ")
}

fn put_as(host: &Host, application: &str, key: &str) -> String {
    text(
        &host
            .as_application(application, &format!("--command-timeout=20s put {key} 1"))
            .output()
            .unwrap(),
    )
}

fn assert_no_warnings(host: &Host) {
    let settings = host.path("etc/etcd/config/etcd.conf");
    let mut check = Command::new(env!("CARGO_BIN_EXE_etcd"));
    let output = check
        .args(["config", "check", "--env-file"])
        .arg(settings)
        .env_clear()
        .output()
        .unwrap();
    assert!(
        text(&output).contains("errors: 0, warnings: 0"),
        "{}",
        text(&output)
    );
}

#[test]
fn a_cluster_grows_replaces_a_member_and_recovers() {
    let [a, b, c, d] = ["a", "b", "c", "d"].map(Host::installed);
    let first = a.converges(&format!("{INIT} --history-retention 7d"));
    assert_eq!(a.etcdctl("put kept 1"), "OK\n");
    assert!(a.data_directories()[1].starts_with("member.before-init-"));
    let join = format!("cluster join {}", token(&first));
    b.rejects(&join.replace("etcd1-", "etcd1-A"), "mistyped");
    b.rejects(&format!("{join} --name a"), "already named a");
    b.rejects(&format!("{join} --replace a"), "member a is running");
    b.rejects(&format!("{join} --replace x"), "no member x");
    std::thread::scope(|scope| {
        scope.spawn(|| b.converges(&join));
        scope.spawn(|| c.etcd(&join));
    });
    assert_eq!(voters(&c), "a b c");
    assert!(
        b.settings()
            .contains("ETCD_AUTO_COMPACTION_RETENTION=\"168h0m0s\"")
    );
    d.rejects(&join, "used up");
    b.rejects("cluster recover", "quorum is not lost");

    b.power_off();
    let revoked = c.etcd("cluster invite");
    a.converges(&format!(
        "cluster invite --revoke {}",
        token(&c.etcd("cluster invite"))
    ));
    c.etcd(&format!("cluster invite --revoke {}", revoked["token_id"]));
    d.rejects(&format!("cluster join {}", token(&revoked)), "revoked");
    let join = format!("cluster join {}", token(&c.etcd("cluster invite")));
    d.rejects(&join, "--replace b if it is dead");
    d.converges(&format!("{join} --replace b"));
    assert_eq!(voters(&d), "a c d");

    c.converges("cluster leave");
    assert_eq!(voters(&d), "a d");
    assert!(
        !c.path("etc/etcd/pki/cluster").exists()
            && c.data_directories()[1].starts_with("member.before-leave-")
    );

    let header = |host: &Host| {
        serde_json::from_str::<Value>(&host.etcdctl("get kept -w json")).unwrap()["header"].take()
    };
    let before = header(&d);
    a.power_off();
    let recovered = d.converges("cluster recover");
    let after = header(&d);
    assert!(!d.settings().contains("FORCE_NEW"));
    assert_eq!(
        [&after["cluster_id"], &after["member_id"]],
        [&before["cluster_id"], &before["member_id"]]
    );
    assert!(
        after["revision"].as_i64() > Some(1_000_000_000)
            && after["raft_term"].as_i64() > before["raft_term"].as_i64()
    );
    assert!(
        d.etcdctl(&format!("get kept --rev {}", before["revision"]))
            .contains("compacted")
    );
    let join = format!("cluster join {}", token(&recovered));
    a.rejects(&join, "has been removed");
    a.converges("cluster leave --force");
    a.etcd(&join);
    d.systemctl("stop etcd.service");
    d.systemctl("start --no-block etcd.service");
    d.wait_ready();
    assert_eq!(
        (voters(&d), a.etcdctl("get kept --print-value-only")),
        ("a d".to_owned(), "1\n".to_owned())
    );
    [&a, &d].into_iter().for_each(assert_no_warnings);
}

#[test]
fn the_registries_of_recorded_releases_open_whole() {
    // The other statuses depend on today's date.
    let facts = |listed: &Value| {
        let certificates = listed["certificates"].as_array().unwrap().iter();
        Vec::from_iter(certificates.map(|it| {
            json!([
                it["name"],
                it["kind"],
                it["serial"],
                it["expires"],
                it["status"] == "revoked"
            ])
        }))
    };
    for commit in crate::released::RECORDED {
        let (stored, host) = (crate::released::unpack(commit), Host::new("a"));
        fs::rename(stored.path().join("pki"), host.path("etc/etcd/pki")).unwrap();
        let recorded = fs::read(stored.path().join("certificates.json")).unwrap();
        let recorded = facts(&serde_json::from_slice(&recorded).unwrap());
        assert_eq!(recorded.len(), 7, "{commit}");
        assert_eq!(facts(&host.etcd("cert list")), recorded, "{commit}");
    }
}

#[test]
fn a_unit_in_a_restart_loop_ends_the_wait() {
    let host = Host::installed("a");
    fs::write(host.path("run/etcd-pki.service.failing"), "").unwrap();
    let output = text(&host.run(INIT));
    assert!(output.contains("etcd-pki.service is failed"), "{output}");
}

#[test]
fn credentials_are_issued_rotated_and_revoked_on_all_members() {
    let (a, b) = (Host::installed("a"), Host::installed("b"));
    let plaintext = |host: &Host, key| {
        host.etcdctl(&format!(
            "--endpoints=http://127.0.0.1:{} put {key} 1",
            host.client_port
        ))
    };
    assert_eq!([plaintext(&a, "old"), plaintext(&b, "other")], ["OK\n"; 2]);
    let _client = std::net::TcpStream::connect(("127.0.0.1", a.client_port)).unwrap();
    assert_eq!(
        a.etcd(&format!("{INIT} --dry-run"))["clients"],
        json!(["127.0.0.1"])
    );
    let join = format!("cluster join {}", token(&a.converges(INIT)));
    assert_eq!(
        (
            a.etcdctl("get old --print-value-only"),
            a.data_directories().len()
        ),
        ("1\n".to_owned(), 1)
    );
    b.rejects(&join, "has data");
    b.etcd("cluster leave --force");
    b.etcd(&join);

    a.rejects("cert issue web", "--prefix or --admin");
    a.converges("cert issue web --prefix /web/");
    b.converges("cert issue db --for json --prefix /db/");
    b.converges("cert issue alice --for browser --admin --valid-for 2d");
    a.converges("cert issue db --for json");
    assert_eq!(
        [
            put_as(&a, "web", "/web/1"),
            put_as(&b, "db", "/db/1"),
            put_as(&b, "alice", "/1")
        ],
        ["OK\n"; 3]
    );
    assert!(put_as(&a, "web", "/db/1").contains("permission denied"));
    let doctor = a.etcdctl("doctor");
    assert!(
        doctor.contains("etcd cert issue alice --for browser --renew")
            && !doctor.contains("issue web"),
        "{doctor}"
    );

    let peer_ca = || fs::read_to_string(a.path("etc/etcd/pki/cluster/peer-ca.crt")).unwrap();
    let (old, first_ca) = (
        peer_ca(),
        fs::read(a.path("etc/etcd/pki/cluster/ca.crt")).unwrap(),
    );
    assert_eq!(b.converges("cert rotate-ca")["finished"], false);
    assert!(!peer_ca().contains(&old));
    assert_eq!(put_as(&a, "web", "/web/2"), "OK\n");
    a.rejects("cert rotate-ca --finish", "etcd cert issue web --for pem");
    a.converges("cert issue web");
    b.etcd("cert issue db --for json");

    // A revocation ends a watch that is already open, at the other member too.
    let mut watch = b
        .as_application("db", "watch /db/ --prefix --rev 1")
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let first_line = BufReader::new(watch.stdout.as_mut().unwrap())
        .lines()
        .next();
    assert_eq!(first_line.unwrap().unwrap(), "PUT");
    a.converges("cert revoke db");
    let logs = || {
        [&a, &b]
            .map(|it| fs::read_to_string(it.path("run/etcd.service.log")).unwrap())
            .concat()
    };
    assert!((0..600).any(|_| {
        std::thread::sleep(Duration::from_millis(100));
        logs().contains("closing a connection whose certificate has been revoked")
    }));
    let _ = watch.kill();
    watch.wait().unwrap();
    assert!(a.etcdctl("doctor").contains("a CA rotation is unfinished"));
    a.converges("cert rotate-ca --finish --force");
    // A running client has read its CA file once.
    let (ca, pki) = (a.path("first-ca.crt"), a.path("etc/etcd/pki/cluster"));
    fs::write(&ca, first_ca).unwrap();
    let (ca, pki, port) = (ca.display(), pki.display(), a.client_port);
    let put = format!(
        "--endpoints https://127.0.0.1:{port} --cacert {ca} --cert {pki}/admin.crt --key {pki}/admin.key put k v"
    );
    assert_eq!(a.etcdctl(&put), "OK\n");
    assert_eq!(put_as(&a, "web", "/web/3"), "OK\n");
    for name in ["db", "alice"] {
        let output = b
            .as_application(name, "--command-timeout=1s --dial-timeout=1s get /db/1")
            .output()
            .unwrap();
        assert!(!output.status.success(), "{name}: {}", text(&output));
    }
    let listed = b.etcd("cert list");
    let of_applications = listed["certificates"].as_array().unwrap().iter().skip(5);
    let statuses: Vec<_> = of_applications
        .map(|it| {
            format!(
                "{} {}",
                it["name"].as_str().unwrap(),
                it["status"].as_str().unwrap()
            )
        })
        .collect();
    assert_eq!(
        statuses
            .iter()
            .filter(|it| !it.ends_with("revoked"))
            .collect::<Vec<_>>(),
        ["web valid"]
    );
    assert_eq!(
        statuses.len(),
        6,
        "an interruption leaves no extra certificate: {statuses:?}"
    );
}

#[test]
fn a_cluster_is_restored_from_its_configuration() {
    let (a, b) = (Host::new("a"), Host::new("b"));
    b.set(&format!(
        "ETCD_WAL_DIR={}",
        b.path("var/lib/etcd/wal").display()
    ));
    b.etcd(&format!("cluster join {}", token(&a.etcd(INIT))));
    let snapshot = a.path("snapshot.db").display().to_string();
    a.etcdctl("put key before");
    a.etcdctl(&format!("snapshot save {snapshot}"));
    a.etcdctl("put key after");
    a.rejects(
        &format!("cluster restore {snapshot}"),
        "On b, run etcd cluster restore --prepare",
    );
    let elsewhere = a.path("bin").display().to_string();
    b.rejects(
        &format!("cluster restore --prepare --from {elsewhere}"),
        "cannot read the archive",
    );
    b.converges(&format!("cluster restore --prepare {snapshot}"));
    a.rejects("cluster restore", "ETCD_BACKUP_TO is not set");
    let abandoned = a.converges(&format!("cluster restore {snapshot}"));
    // Once more, before the names have been published.
    let first = a.etcd(&format!("cluster restore {snapshot} --again"));
    assert_ne!(
        first["command"], abandoned["command"],
        "each restore has its own cluster ID"
    );
    let follow = first["command"]
        .as_str()
        .unwrap()
        .strip_prefix("etcd ")
        .unwrap();
    fs::write(b.path("other.db"), "other").unwrap();
    b.rejects(
        &follow.replace(&snapshot, b.path("other.db").to_str().unwrap()),
        "is not the snapshot",
    );
    b.converges(follow);
    assert_eq!(a.etcd(follow)["changed"], false);
    for host in [&a, &b] {
        host.wait_ready();
        assert_eq!(
            (host.etcdctl("get key --print-value-only"), voters(host)),
            ("before\n".to_owned(), "a b".to_owned())
        );
        assert!(host.data_directories()[1].starts_with("member.before-restore-"));
        assert_no_warnings(host);
    }

    // A lost disk never leads to an empty cluster.
    [&a, &b].into_iter().for_each(Host::power_off);
    fs::remove_dir_all(a.path("var/lib/etcd/member")).unwrap();
    a.rejects(INIT, "lost its data");
    a.rejects(follow, "already taken part");
    assert!(a.etcd(&format!("cluster restore {snapshot} --alone"))["token"].is_string());
    assert_eq!(
        (a.etcdctl("get key --print-value-only"), voters(&a)),
        ("before\n".to_owned(), "a".to_owned())
    );
}

/// Starts a plaintext cluster that was configured by hand.
fn plaintext_cluster<const N: usize>(names: [&str; N]) -> [Host; N] {
    let hosts = names.map(Host::new);
    let url = |host: &Host| format!("http://127.0.0.1:{}", host.peer_port);
    let listed: Vec<_> = names
        .iter()
        .zip(&hosts)
        .map(|(name, host)| format!("{name}={}", url(host)))
        .collect();
    for host in &hosts {
        host.set(&format!(
            "ETCD_INITIAL_ADVERTISE_PEER_URLS={}\nETCD_INITIAL_CLUSTER={}",
            url(host),
            listed.join(",")
        ));
        host.systemctl("start --no-block etcd.service");
    }
    hosts.iter().for_each(Host::wait_ready);
    hosts
}

#[test]
fn a_plaintext_cluster_is_secured() {
    let [a, b, c] = plaintext_cluster(["a", "b", "c"]);
    let plaintext = format!("--endpoints=http://127.0.0.1:{} put key 1", a.client_port);
    a.rejects(INIT, "etcd cluster secure");
    let secure = format!("cluster secure {}", token(&a.converges("cluster secure")));
    b.rejects("cluster secure", "a has already created the CAs");
    assert_eq!(b.etcd(&secure)["unprepared"], json!(["c"]));
    c.converges(&secure);
    a.etcd("cluster secure");
    assert_eq!(b.etcd(&secure)["plaintext_peers"], json!([]));
    assert_eq!(a.etcdctl(&plaintext), "OK\n");
    let doctor = a.etcdctl("doctor");
    assert!(
        doctor.contains("looked at") && !doctor.contains("critical"),
        "{doctor}"
    );
    for host in [&a, &b, &c] {
        host.etcd("cluster secure --close-plaintext");
        assert_no_warnings(host);
    }
    assert!(
        a.etcdctl(&format!("--command-timeout=1s {plaintext}"))
            .contains("Error")
    );
    b.etcd("cluster init");
    assert!(c.etcdctl("auth status").contains("Status: true"));
    assert_eq!(
        (c.etcdctl("get key --print-value-only"), voters(&c)),
        ("1\n".to_owned(), "a b c".to_owned())
    );
}

#[test]
fn tls_that_is_enabled_by_hand_without_member_update_is_reported() {
    let [a, b] = plaintext_cluster(["a", "b"]);
    let endpoints = format!(
        "--endpoints=http://127.0.0.1:{},http://127.0.0.1:{}",
        a.client_port, b.client_port
    );
    assert!(
        a.etcdctl(&format!("{endpoints} move-leader b"))
            .contains("Leadership transferred")
    );
    assert!(
        a.etcdctl(&format!("{endpoints} member remove z"))
            .contains("no member has this name")
    );
    let secure = |host: &Host| format!("https://127.0.0.1:{}", host.peer_port);
    b.set(&format!(
        "ETCD_LISTEN_PEER_URLS={0}\nETCD_INITIAL_ADVERTISE_PEER_URLS={0}\nETCD_PEER_AUTO_TLS=true",
        secure(&b)
    ));
    let checked = b.etcd(&format!(
        "config check --env-file {}",
        b.path("etc/etcd/config/etcd.conf").display()
    ));
    assert!(
        checked.to_string().contains("etcdctl member update"),
        "{checked}"
    );

    // Only the other member is updated, so it cannot connect.
    assert!(
        a.etcdctl(&format!(
            "{endpoints} member update b --peer-urls={}",
            secure(&b)
        ))
        .contains("updated")
    );
    a.systemctl("stop etcd.service");
    let notifications = UnixDatagram::bind(a.path("notify")).unwrap();
    notifications
        .set_read_timeout(Some(Duration::from_secs(60)))
        .unwrap();
    a.set(&format!("NOTIFY_SOCKET={}", a.path("notify").display()));
    b.systemctl("stop etcd.service");
    [&a, &b]
        .into_iter()
        .for_each(|host| drop(host.systemctl("start --no-block etcd.service")));
    let mut message = [0; 1024];
    let is_reported = (0..30).any(|_| {
        let length = notifications.recv(&mut message).unwrap();
        let status = String::from_utf8_lossy(&message[..length]);
        status.contains("requires TLS, but this member has no peer certificate")
    });
    assert!(is_reported);
    // The status line has room only for the cause.
    wait_for("the failed handshake in the log", || {
        let log = fs::read_to_string(a.path("run/etcd.service.log")).unwrap();
        let is_failure = |line: &str| {
            line.contains("handshake with b FAILED") && line.contains("unknown authority")
        };
        log.lines().any(is_failure).then_some(())
    });
}

#[test]
fn recover_skips_corruption_that_the_database_has_applied() {
    let [a, b] = ["a", "b"].map(Host::installed);
    a.set("ETCD_AUTO_REPAIR=off");
    b.etcd(&format!("cluster join {}", token(&a.etcd(INIT))));
    a.etcdctl(&format!("put k {}", disks::precious()));
    a.etcdctl("put after 1");
    b.power_off();
    disks::punch_hole(&a.path("var/lib/etcd/member"));
    a.rejects(
        "cluster recover",
        "run systemctl stop etcd.socket etcd, and repeat",
    );
    a.systemctl("stop etcd.service");
    a.etcd("cluster recover");
    assert!(a.etcdctl("get after l --print-value-only") == format!("1\n{}\n", disks::precious()));
}

#[test]
fn repair_rebuilds_a_database_and_replaces_a_member() {
    let [a, b, c] = ["a", "b", "c"].map(Host::installed);
    a.set("ETCD_AUTO_REPAIR=off");
    let join = format!("cluster join {}", token(&a.etcd(INIT)));
    b.etcd(&join);
    c.etcd(&join);
    a.etcdctl(&format!("put k {}", disks::precious()));
    a.etcdctl("put after 1");
    assert_eq!(a.etcd("cluster repair")["changed"], false);
    let member_dir = a.path("var/lib/etcd/member");
    let repair = |corruption: &dyn Fn(), kind: &str| {
        a.systemctl("stop etcd.service");
        corruption();
        assert_eq!(a.etcd("cluster repair --dry-run")["repair"], kind);
        assert_eq!(a.etcd("cluster repair")["repair"], kind);
        wait_for("promotion", || (voters(&b) == "a b c").then_some(()));
        let value = a.etcdctl("get k --print-value-only");
        assert!(value == disks::precious() + "\n", "{value}");
        b.etcdctl("member list")
    };
    let members = b.etcdctl("member list");
    assert_ne!(
        repair(&|| disks::punch_hole(&member_dir), "member"),
        members
    );
    let members = b.etcdctl("member list");
    let corruption = || disks::corrupt_value(&member_dir.join("snap/db"));
    assert_eq!(repair(&corruption, "database"), members);
}
