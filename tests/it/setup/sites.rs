//! Standbys and read replicas on simulated hosts.

use std::fs;
use std::time::Duration;

use etcd_harness::until;
use etcd_platform::net::{HttpClient, HttpOptions, Url};
use etcd_platform::tls::{Client, ClientOptions};
use serde_json::{Value, json};

use super::host::{Host, text};
use super::{INIT, token, voters};

fn restart(host: &Host) {
    host.systemctl("stop etcd.service");
    host.systemctl("start --no-block etcd.service");
    host.wait_ready();
}

/// A voter, a learner with these settings, and the command with which it has joined.
fn sites(settings: &str) -> (Host, Host, String) {
    let (a, b) = (Host::new("a"), Host::new("b"));
    a.set("ETCD_MAX_LEARNERS=2");
    b.set(settings);
    let join = format!("cluster join {} --learner", token(&a.etcd(INIT)));
    b.converges(&join);
    (a, b, join)
}

fn put(at: &Host, value: &str, learner: &Host) {
    assert_eq!(at.etcdctl(&format!("put /k {value}")), "OK\n");
    until("the learner has it", || {
        learner
            .etcdctl("get /k --consistency=s --print-value-only")
            .trim()
            == value
    });
}

#[test]
fn a_standby_leaves_a_place_for_replacements() {
    let (a, b) = (Host::new("a"), Host::new("b"));
    b.rejects(
        &format!("cluster join {} --learner", token(&a.etcd(INIT))),
        "ETCD_MAX_LEARNERS=2",
    );
}

#[test]
fn a_restore_without_data_makes_no_standby_a_voter() {
    let (a, b, _) = sites("");
    put(&a, "saved", &b);
    let snapshot = a.path("snapshot.db").display().to_string();
    a.etcdctl(&format!("snapshot save {snapshot}"));
    [&a, &b].into_iter().for_each(Host::power_off);
    let restore = format!("cluster restore {snapshot}");
    a.etcd(&format!("{restore} --dry-run"));

    fs::remove_dir_all(a.path("var/lib/etcd/member")).unwrap();
    let voter = format!("a=https://127.0.0.1:{}", a.peer_port);
    a.rejects(&restore, "list only the voters with --initial-cluster");
    a.rejects(&format!("{restore} --dry-run"), &voter);
    a.etcd(&format!("{restore} --alone --dry-run"));
    a.etcd(&format!("{restore} --initial-cluster {voter}"));
    assert_eq!(voters(&a), "a");
    assert_eq!(a.etcdctl("get /k --print-value-only"), "saved\n");
}

#[test]
fn an_interrupted_drill_leaves_production_alone_and_a_mistaken_failover_can_be_undone() {
    let (a, b, join) = sites("");
    put(&a, "production", &b);
    assert!(b.etcdctl("get /k").contains("not supported for learner"));
    // Without a hash, the standby's archive cannot be verified.
    assert!(b.etcdctl("endpoint hashkv -w json").contains(r#""hash":"#));
    assert_eq!(
        a.etcd("cert issue web --prefix /")["endpoints"]
            .as_array()
            .unwrap()
            .len(),
        1
    );
    b.rejects("cluster recover", "--remove-voters a");
    b.rejects("cluster recover --remove-voters x", "a is missing");
    b.rejects("cluster recover --remove-voters a", "quorum is not lost");
    b.rejects(&join.replace("--learner", ""), "has joined with --learner");
    a.rejects("cluster recover --drill", "is a voter");
    let snapshot = a.path("snapshot.db").display().to_string();
    a.etcdctl(&format!("snapshot save {snapshot}"));
    b.rejects(&format!("cluster restore {snapshot}"), "is a standby");

    let lag = |name: &str| a.etcd("cluster status")["hosts"][1][name].as_u64();
    until("no lag", || lag("lag_revisions") == Some(0));
    let production = || {
        (
            a.etcdctl("member list"),
            fs::read(a.path("etc/etcd/pki/cluster/registry.json")).unwrap(),
        )
    };
    let before = production();
    b.converges("cluster recover --drill");
    assert_eq!(b.etcdctl("get /k --print-value-only"), "production\n");
    put(&b, "drill", &b);
    b.rejects("cert issue other --admin", "in a drill");
    b.rejects("cluster recover --remove-voters a", "in a drill");
    put(&a, "later", &a);
    until("the lag grows", || {
        lag("lag_revisions") > Some(0) && lag("lag_seconds") >= Some(2)
    });
    assert_eq!(production(), before);
    assert!(std::net::TcpStream::connect(("127.0.0.1", b.peer_port)).is_err());
    assert!(!a.etcdctl("doctor").contains("different-clusters"));
    for host in [&a, &b] {
        assert!(host.etcdctl("doctor").contains("etcd cluster end-drill"));
        until("the status names the drill", || {
            text(&host.run("cluster status")).contains("etcd cluster end-drill")
        });
    }
    let archive = format!("snapshot archive --once {}", b.path("archive").display());
    assert!(b.etcdctl(&archive).contains("in a drill"));
    fs::create_dir(b.path("snapshots")).unwrap();
    let mut backup = b.command(
        env!("CARGO_BIN_EXE_etcdutl"),
        &format!("backup run {}", b.path("snapshots").display()),
    );
    let backup = backup.output().unwrap();
    assert!(
        !backup.status.success() && text(&backup).contains("in a drill"),
        "{backup:?}"
    );
    a.systemctl("stop etcd.service");
    a.rejects("cert issue other --admin --timeout 1s", "gave up waiting");
    restart(&a);

    assert!(
        b.etcd("cluster leave --force")["notes"]
            .to_string()
            .contains("--learner --replace")
    );
    b.etcd(&format!("{join} --replace b"));
    put(&a, "last", &b);
    a.power_off();
    b.converges("cluster recover --remove-voters a");
    assert_eq!(voters(&b), "b");
    assert_eq!(b.etcdctl("get /k --print-value-only"), "last\n");
    b.power_off();
    restart(&a);
    put(&a, "undone", &a);
}

#[test]
fn the_end_of_a_drill_restores_the_standby_wherever_the_start_was_interrupted() {
    let wal = tempfile::tempdir().unwrap();
    let (a, b, _) = sites(&format!("ETCD_WAL_DIR={}/wal", wal.path().display()));
    b.systemctl("enable etcd-backup.timer");
    let standby = || {
        let units = [
            "etcd.service",
            "etcd.socket",
            "etcd-pki.service",
            "etcd-backup.timer",
        ];
        let units =
            units.map(|unit| b.systemctl(&format!("show --value --property UnitFileState {unit}")));
        (
            std::collections::BTreeMap::from_iter(
                etcd_config::variables(b.settings().as_bytes()).unwrap(),
            ),
            units,
            a.etcdctl("member list"),
        )
    };
    let before = standby();
    for (round, step) in ["disable", "change", "wal to", "member to", "restored data"]
        .into_iter()
        .enumerate()
    {
        assert!(
            b.killed_after("cluster recover --drill", |done| done.contains(step))
                .is_none(),
            "{step}"
        );
        b.etcd("cluster end-drill");
        assert_eq!(standby(), before, "{step}");
        put(&a, &round.to_string(), &b);
    }

    b.etcd("cluster recover --drill");
    put(&b, "drill", &b);
    a.power_off();
    let aside = b
        .data_directories()
        .into_iter()
        .find(|name| name.contains("before-recover"))
        .unwrap();
    let aside = b.path("var/lib/etcd").join(aside);
    fs::rename(&aside, b.path("elsewhere")).unwrap();
    b.rejects("cluster end-drill", "put it back");
    fs::rename(b.path("elsewhere"), aside).unwrap();
    b.converges("cluster end-drill --timeout 10s");
    let recovered = b.etcd("cluster recover --remove-voters a");
    assert_eq!(
        recovered["client_url"],
        format!("https://127.0.0.1:{}", b.client_port)
    );
    assert_eq!(b.etcdctl("get /k --print-value-only"), "4\n");
}

#[test]
fn a_standby_and_a_drill_of_0_5_0_are_recognized() {
    let stored = crate::released::v0_5_0();
    let [standby, drill] = ["standby", "drill"].map(|name| {
        let host = Host::new("b");
        fs::remove_dir_all(host.path("var")).unwrap();
        fs::rename(stored.path().join(name).join("var"), host.path("var")).unwrap();
        host
    });
    standby.rejects("cluster recover", "a standby cannot tell a lost site");
    drill.rejects("cluster recover --remove-voters a", "in a drill");
    let port = drill.client_port;
    let urls = format!("http://127.0.0.1:{port},http://127.0.0.2:{port}");
    drill.assign("ETCD_LISTEN_CLIENT_URLS", Some(&urls));
    restart(&drill);
    for (address, expected) in [("127.0.0.1", "\"token\""), ("127.0.0.2", "for learner")] {
        let body = r#"{"name":"reader","password":"secret"}"#;
        let login = format!(
            "POST /v3/auth/authenticate HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\
             Content-Length: {}\r\n\r\n{body}",
            body.len()
        );
        let (_, response) = crate::http::exchange(&format!("{address}:{port}"), &login);
        assert!(response.contains(expected), "{response}");
    }
    let get = format!("--endpoints 127.0.0.1:{port} --user reader:secret get /k");
    assert_eq!(drill.etcdctl(&get), "/k\ndrill\n");
    assert!(std::net::TcpStream::connect(("127.0.0.1", drill.peer_port)).is_err());

    // The recording of the drill lacks the standby's data, which the drill had set aside.
    drill.rejects("cluster end-drill", "put it back there");
    let data = standby.path("var/lib/etcd/member");
    let [_, copy] = ["20270102T000000Z", "copy"].map(|suffix| {
        let aside = drill.path(&format!("var/lib/etcd/member.before-recover-{suffix}"));
        crate::restore::run(
            "cp",
            &["-a", data.to_str().unwrap(), aside.to_str().unwrap()],
        );
        aside
    });
    drill.rejects("cluster end-drill", "several directories");
    fs::remove_dir_all(copy).unwrap();
    drill.etcd("cluster end-drill --timeout 10s");
    drill.rejects("cluster recover", "a standby cannot tell a lost site");
}

#[test]
fn the_drills_of_recorded_releases_end() {
    for commit in &crate::released::RECORDED[2..] {
        let (stored, host) = (crate::released::unpack(commit), Host::new("b"));
        fs::remove_dir_all(host.path("var")).unwrap();
        fs::rename(stored.path().join("drill/var"), host.path("var")).unwrap();
        // The record has absolute paths, and its agent would listen on a fixed port.
        let record = host.path("var/lib/etcd-cluster/before-drill");
        let text = fs::read_to_string(&record).unwrap();
        let text = text.replace("/srv/b/", host.path("").to_str().unwrap());
        fs::write(record, text.replace(r#","etcd-pki.service""#, "")).unwrap();
        host.etcd("cluster end-drill --timeout 10s");
        assert!(host.settings().contains("a=https://127.0.0.1:23791"));
        assert!(host.data_directories()[1].starts_with("member.before-end-drill-"));
        host.rejects("cluster recover", "a standby cannot tell a lost site");
    }
}

#[test]
fn a_failover_does_not_bring_back_a_revoked_password() {
    let (a, b, _) = sites("");
    a.etcd("cert issue db --for json --prefix /db/");
    let leaked = fs::read_to_string(a.path("etc/etcd/clients/db/password")).unwrap();
    put(&a, "1", &b);
    // Only the log is stale: the host's agent still receives the revocation.
    b.systemctl("stop etcd.service");
    let (data, stale) = (b.path("var/lib/etcd/member"), b.path("stale"));
    let copy = ["-a", data.to_str().unwrap(), stale.to_str().unwrap()];
    crate::restore::run("cp", &copy);
    restart(&b);
    a.etcd("cert revoke db");
    a.power_off();
    b.systemctl("stop etcd.service");
    fs::remove_dir_all(&data).unwrap();
    fs::rename(stale, data).unwrap();
    b.etcd("cluster recover --remove-voters a");
    let put = b.etcdctl(&format!("--user db:{} put /db/k 1", leaked.trim()));
    assert!(put.contains("authentication failed"), "{put}");
}

/// Through the JSON API, as the application `web`.
fn post(issuer: &Host, at: &Host, path: &str, body: &Value, token: &str) -> Value {
    let file = |name| issuer.path("etc/etcd/clients/web").join(name);
    let tls = Client::load(ClientOptions {
        trusted_ca_file: Some(file("ca.crt")),
        certificate: Some((file("client.crt"), file("client.key"))),
        ..ClientOptions::default()
    });
    let url = Url::parse(&format!("https://127.0.0.1:{}", at.client_port)).unwrap();
    let request = http::Request::post(format!("/v3/{path}"))
        .header("authorization", token)
        .body(body.to_string().into());
    let response = tokio::runtime::Runtime::new().unwrap().block_on(async {
        let client = HttpClient::new(HttpOptions {
            tls: Some(tls.unwrap()),
            dial_timeout: Duration::from_secs(60),
            pause_max: Duration::from_secs(60),
            ..HttpOptions::default()
        });
        client.ask(&url, request.unwrap(), 1 << 20).await.unwrap()
    });
    let mut response: Value = serde_json::from_slice(response.body()).unwrap();
    response["header"]["member_id"].take();
    response
}

#[test]
fn a_read_replica_reads_like_a_voter_and_raises_no_alarm() {
    let (a, b, _) = sites("ETCD_READ_REPLICA=true\nETCD_QUOTA_BACKEND_BYTES=1");
    put(&a, "1", &b);
    b.rejects("cluster recover --drill", "is a read replica");
    a.etcd("cert issue web --prefix / --for json");
    let password = fs::read_to_string(a.path("etc/etcd/clients/web/password")).unwrap();
    let login = post(
        &a,
        &b,
        "auth/authenticate",
        &json!({"name": "web", "password": password.trim()}),
        "",
    );
    let txn = |at, body: &Value| post(&a, at, "kv/txn", body, login["token"].as_str().unwrap());
    let of = |kind: &str, request: &Value| json!({"success": [{kind: request}]});
    // The keys "/k" and "k".
    for (key, expected) in [("L2s=", "MQ=="), ("aw==", "permission denied")] {
        let read = of("request_range", &json!({"key": key}));
        for body in [of("request_txn", &read), read] {
            assert_eq!(txn(&b, &body), txn(&a, &body));
            assert!(txn(&b, &body).to_string().contains(expected));
        }
    }
    let write = of("request_txn", &of("request_put", &json!({"key": "L2s="})));
    for output in [
        txn(&b, &write).to_string(),
        b.etcdctl("put /k 2"),
        b.etcdctl("lease grant 5"),
        b.etcdctl("compaction 1"),
    ] {
        assert!(output.contains("not supported for learner"), "{output}");
    }
    assert!(b.etcdctl("endpoint health").contains("is healthy"));
    let hash = |host: &Host| {
        host.etcdctl("endpoint hashkv")
            .split_once(", ")
            .unwrap()
            .1
            .to_owned()
    };
    assert_eq!(hash(&a), hash(&b));
    assert_eq!(a.etcdctl("alarm list"), "");

    let seen = b.path("seen");
    let mut watch = b.command(
        "timeout",
        concat!("60 ", env!("CARGO_BIN_EXE_etcdctl"), " watch /k --rev 1"),
    );
    let watch = watch
        .stdout(fs::File::create(&seen).unwrap())
        .stderr(std::process::Stdio::piped())
        .spawn()
        .unwrap();
    until("an event", || {
        fs::read_to_string(&seen).unwrap().contains("PUT")
    });
    a.power_off();
    assert!(text(&watch.wait_with_output().unwrap()).contains("no leader"));
    assert!(b.etcdctl("get /k --command-timeout=1s").contains("Error"));
    restart(&a);
    put(&a, "2", &b);
    assert_eq!(b.etcdctl("get /k --print-value-only"), "2\n");
}

#[test]
fn a_learner_with_other_data_is_reported_and_stops_nothing() {
    let (a, b, _) = sites("ETCD_READ_REPLICA=true");
    // Two histories with the same indexes and terms: the voter is rolled back, and repeats its
    // steps with another value.
    let (data, copy) = (a.path("var/lib/etcd/member"), a.path("copy"));
    a.power_off();
    crate::restore::run(
        "cp",
        &["-a", data.to_str().unwrap(), copy.to_str().unwrap()],
    );
    restart(&a);
    put(&a, "one", &b);
    b.systemctl("stop etcd.service");
    a.power_off();
    fs::remove_dir_all(&data).unwrap();
    fs::rename(copy, data).unwrap();
    a.set("ETCD_CORRUPT_CHECK_TIME=300ms\nETCD_FEATURE_GATES=InitialCorruptCheck=true");
    restart(&a);
    put(&a, "two", &a);
    restart(&b);
    until("the finding", || {
        text(&a.run("cluster status")).contains("differs from the leader's")
    });
    restart(&a);
    put(&a, "three", &b);
}
