//! `etcd cluster set`, and what joining, leaving and recovering hosts do with the cluster's
//! settings.

use std::fs;
use std::os::unix::fs::symlink;
use std::time::Duration;

use etcd_harness::{free_port, wait_for};
use etcd_pki::{ChangeStage, PkiStore, Variables, ask_about_settings, now, synchronize};
use serde_json::{Value, json};

use super::host::{Host, text};
use super::{INIT, put_as, token};

const BACKUP_SETTINGS: &str = "etc/etcd/backup.conf";

fn cluster<const N: usize>(hosts: [Host; N]) -> [Host; N] {
    let first = hosts[0].etcd(INIT);
    for host in &hosts[1..] {
        host.etcd(&format!("cluster join {}", token(&first)));
    }
    hosts
}

fn variable(host: &Host, file: &str, name: &str) -> String {
    let file = fs::read(host.path(file)).unwrap_or_default();
    let mut variables = Variables::from_iter(etcd_config::variables(&file).unwrap());
    variables.remove(name).unwrap_or_default()
}

fn setting(host: &Host, name: &str) -> String {
    variable(host, super::host::SETTINGS, name)
}

fn pid(host: &Host) -> String {
    host.systemctl("show --value --property MainPID etcd.service")
}

fn is_archiving(host: &Host) -> bool {
    host.systemctl("show --value --property ActiveState etcd-backup.service") == "active\n"
}

fn sharing(share: &tempfile::TempDir, name: &str) -> Host {
    let host = Host::new(name);
    symlink(share.path(), host.path("srv")).unwrap();
    host
}

#[test]
fn a_setting_reaches_all_hosts_or_none() {
    let hosts = cluster(["a", "b", "c"].map(Host::new));
    let [a, b, c] = &hosts;
    let each = |name| hosts.each_ref().map(|host| setting(host, name));
    assert_eq!(each("ETCD_AUTO_COMPACTION_RETENTION"), ["8h0m0s"; 3]);

    let pids = hosts.each_ref().map(pid);
    for (arguments, reason) in [
        ("ETCD_DATA_DIR=/srv", "not one of the cluster's settings"),
        ("ETCD_ELECTION_TIMEOUT=soon", "ETCD_ELECTION_TIMEOUT"),
        ("ETCD_HEARTBEAT_INTERVAL=900", "at least"),
        ("ETCD_MAX_REQUEST_BYTES=10", "use at least 65536"),
        ("ETCD_QUOTA_BACKEND_BYTES=8", "would stop all writes"),
        (
            "ETCD_TLS_MIN_VERSION=TLS1.3 ETCD_TLS_MAX_VERSION=TLS1.2",
            "version",
        ),
        ("ETCD_AUDIT_LOG=/etc/passwd", "/var/log/etcd"),
        ("ETCD_BACKUP_WINDOW=long", "a duration"),
        (
            "ETCD_AUTO_COMPACTION_MODE=revision",
            "nothing would ever be compacted",
        ),
        (
            "ETCD_CIPHER_SUITES=TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",
            "ECDSA",
        ),
        ("AWS_SECRET_ACCESS_KEY=secret", "into the environment"),
        ("max-txn-ops=200 ETCD_MAX_TXN_OPS=300", "given twice"),
    ] {
        b.rejects(&format!("cluster set {arguments}"), reason);
    }
    // Only the third host objects.
    c.assign("ETCD_HEARTBEAT_INTERVAL", Some("200"));
    a.rejects(
        "cluster set ETCD_ELECTION_TIMEOUT=500",
        "c: with the new settings",
    );
    c.assign("ETCD_HEARTBEAT_INTERVAL", None);
    a.converges("cluster set ETCD_MAX_TXN_OPS=128");
    assert_eq!(each("ETCD_MAX_TXN_OPS"), ["128"; 3]);
    assert_eq!(
        hosts.each_ref().map(pid),
        pids,
        "the default needs no restart"
    );

    // All hosts find the port free, but they share it, so that the second one cannot take it.
    let port = free_port();
    let output = a.run(&format!(
        "cluster set ETCD_LISTEN_METRICS_URLS=127.0.0.1:{port}"
    ));
    assert!(
        text(&output).contains("All hosts have their earlier settings"),
        "{}",
        text(&output)
    );
    assert_eq!(each("ETCD_LISTEN_METRICS_URLS"), [""; 3]);
    let untouched = (hosts.iter().zip(&pids)).filter(|(host, before)| pid(host) == **before);
    assert_eq!(untouched.count(), 2, "the first failure stops the rest");
    assert_eq!(a.etcd("cluster set")["differences"], json!([]));
}

#[test]
fn concurrent_commands_agree_and_an_operators_line_stays_until_it_is_set() {
    let hosts = cluster(["a", "b"].map(Host::new));
    let [a, b] = &hosts;
    let outputs = std::thread::scope(|scope| {
        let commands = [(a, "200"), (b, "300")].map(|(host, value)| {
            scope.spawn(move || {
                (
                    host.run(&format!("cluster set ETCD_MAX_TXN_OPS={value}")),
                    value,
                )
            })
        });
        commands.map(|it| it.join().unwrap())
    });
    let value = setting(a, "ETCD_MAX_TXN_OPS");
    assert!(
        outputs
            .iter()
            .any(|(output, own)| output.status.success() && *own == value),
        "{outputs:?}"
    );
    assert_eq!(b.etcd("cluster set")["differences"], json!([]));

    b.assign("ETCD_MAX_TXN_OPS", Some("400"));
    let result = a.etcd("cluster set ETCD_MAX_LEARNERS=3");
    assert_eq!(
        result["notes"],
        json!(["b differs from the cluster, with ETCD_MAX_TXN_OPS=400"])
    );
    let difference = json!([{"host": "b", "name": "ETCD_MAX_TXN_OPS", "value": "400"}]);
    assert_eq!(a.etcd("cluster set")["differences"], difference);
    let before = pid(a);
    a.converges(&format!("cluster set ETCD_MAX_TXN_OPS={value}"));
    assert_eq!((setting(b, "ETCD_MAX_TXN_OPS"), pid(a)), (value, before));

    let of_role = "# etcd_backup sets ETCD_BACKUP_TO.\nETCD_MAX_LEARNERS=\"3\"\n";
    fs::write(b.path("etc/etcd/config/ansible.conf"), of_role).unwrap();
    a.rejects(
        "cluster set ETCD_MAX_LEARNERS=2",
        "b: the Ansible role sets ETCD_MAX_LEARNERS",
    );
    b.rejects(
        "cluster set ETCD_BACKUP_TO=/srv/other",
        "the Ansible role sets the archive",
    );
}

#[test]
fn backups_follow_the_cluster() {
    let share = tempfile::tempdir().unwrap();
    let hosts = cluster(["a", "b", "c"].map(|name| sharing(&share, name)));
    let [a, b, c] = &hosts;
    let location = share.path().join("archive").display().to_string();

    c.power_off();
    let refused = a.run("cluster set ETCD_MAX_TXN_OPS=200 --timeout 2s");
    assert!(
        text(&refused).contains("would lose the quorum"),
        "{}",
        text(&refused)
    );
    assert_eq!([a, b].map(|it| setting(it, "ETCD_MAX_TXN_OPS")), [""; 2]);
    let result = b.etcd(&format!(
        "cluster set ETCD_BACKUP_TO={location} ETCD_BACKUP_KEEP_WEEKLY=9"
    ));
    assert!(
        result["notes"].to_string().contains("when they return: c"),
        "{result}"
    );
    assert!(is_archiving(a) && is_archiving(b) && !is_archiving(c));
    c.systemctl("start --no-block etcd.service");
    c.wait_ready();
    c.systemctl("start --no-block etcd-pki.service");
    wait_for("c to catch up", || is_archiving(c).then_some(()));
    assert_eq!(variable(c, BACKUP_SETTINGS, "ETCD_BACKUP_KEEP_WEEKLY"), "9");

    a.systemctl("stop etcd-backup.service");
    b.systemctl("stop etcd-backup.service");
    let refused = c.run("cluster leave");
    assert!(
        text(&refused).contains("the backups would end"),
        "{}",
        text(&refused)
    );
    c.etcd(&format!("cluster set ETCD_BACKUP_TO={location}"));
    c.etcd("cluster leave");
    assert_eq!(variable(c, BACKUP_SETTINGS, "ETCD_BACKUP_TO"), "");
    assert!(is_archiving(a) && is_archiving(b));

    a.rejects("cluster set ETCD_BACKUP_TO=", "is empty");
    a.etcd("cluster set ETCD_BACKUP_TO=off");
    assert!(!is_archiving(a) && !is_archiving(b));
    let timer = b.systemctl("show --value --property UnitFileState etcd-backup.timer");
    assert_eq!(timer, "disabled\n");
}

#[test]
fn only_a_named_location_takes_the_shells_credentials_and_none_drops_a_key() {
    let share = tempfile::tempdir().unwrap();
    let [a, b] = &cluster(["a", "b"].map(|name| sharing(&share, name)));
    a.rejects(
        "cluster set ETCD_BACKUP_KEEP_HOURLY=0 ETCD_BACKUP_KEEP_DAILY=0 ETCD_BACKUP_KEEP_WEEKLY=0",
        "nothing would be kept",
    );
    assert_eq!(a.run("cluster init --backup-to ''").status.code(), Some(2));

    fs::write(
        b.path(BACKUP_SETTINGS),
        "ETCD_BACKUP_IDENTITY_FILE=/etc/etcd/own.key\n",
    )
    .unwrap();
    let set = format!(
        "cluster set ETCD_BACKUP_TO={}/archive",
        share.path().display()
    );
    a.rejects(&set, "b encrypts its backups");

    // The check fails at the address in the file, where nothing listens.
    let endpoint = format!("127.0.0.1:{}", free_port());
    let file = format!(
        "ETCD_BACKUP_TO=s3://bucket/etcd\nAWS_ENDPOINT_URL=http://{endpoint}\nAWS_ALLOW_HTTP=true\nAWS_REGION=r\nAWS_ACCESS_KEY_ID=i\nAWS_SECRET_ACCESS_KEY=s\n"
    );
    fs::write(a.path(BACKUP_SETTINGS), file).unwrap();
    let mut command = a.command(
        env!("CARGO_BIN_EXE_etcd"),
        "cluster set ETCD_BACKUP_KEEP_DAILY=9 --timeout 2s",
    );
    let output = command
        .env("AWS_ENDPOINT_URL", "not a URL")
        .output()
        .unwrap();
    assert!(
        text(&output).contains("cannot archive") && !text(&output).contains("AWS_ENDPOINT_URL"),
        "{}",
        text(&output)
    );

    let mut command = a.command(
        env!("CARGO_BIN_EXE_etcd"),
        "cluster set ETCD_BACKUP_TO=s3://bucket/etcd",
    );
    let output = command
        .env("AWS_METADATA_ENDPOINT", format!("http://{endpoint}"))
        .output()
        .unwrap();
    assert!(
        text(&output).contains("the provider's address"),
        "{}",
        text(&output)
    );
}

#[test]
fn a_host_that_cannot_take_a_value_keeps_running_and_blocks_no_other() {
    let share = tempfile::tempdir().unwrap();
    let (a, b) = (sharing(&share, "a"), Host::new("b"));
    let first = a.etcd(&format!(
        "{INIT} --backup-to {}/archive",
        share.path().display()
    ));
    let joined = b.run(&format!("cluster join {}", token(&first)));
    assert!(
        !joined.status.success() && text(&joined).contains("ETCD_BACKUP_TO"),
        "{}",
        text(&joined)
    );
    a.etcd("cluster set ETCD_TLS_MIN_VERSION=TLS1.3");
    assert_eq!(setting(&b, "ETCD_TLS_MIN_VERSION"), "TLS1.3");
    b.etcd("cluster set ETCD_BACKUP_WINDOW=30d");
    assert!(variable(&b, BACKUP_SETTINGS, "ETCD_BACKUP_WINDOW") == "30d" && !is_archiving(&b));

    // A change that the host has not checked, because it was down.
    b.systemctl("stop etcd.service");
    let values = Variables::from([(
        "ETCD_LISTEN_METRICS_URLS".into(),
        format!("http://127.0.0.1:{}", a.client_port),
    )]);
    let other = Variables::from([("ETCD_MAX_TXN_OPS".into(), "200".into())]);
    let commit = |state: &mut etcd_pki::PkiState| {
        Ok([values, other].map(|it| state.settings.add(it, ChangeStage::Committed)))
    };
    a.systemctl("stop etcd-pki.service");
    PkiStore::below(&b.path("")).update(now(), commit).unwrap();
    wait_for("the host's lock", || {
        let output = b
            .command(
                "sh",
                &format!(
                    "-c 'echo {{\\\"restarts_now\\\":false}} | \"$0\" cluster apply' {}",
                    env!("CARGO_BIN_EXE_etcd")
                ),
            )
            .output();
        text(&output.unwrap())
            .contains("cannot listen")
            .then_some(())
    });
    assert_eq!(
        ["ETCD_LISTEN_METRICS_URLS", "ETCD_MAX_TXN_OPS"].map(|it| setting(&b, it)),
        ["", "200"]
    );
}

#[test]
fn a_member_that_does_not_start_gets_its_earlier_settings() {
    let host = Host::new("a");
    host.etcd(INIT);
    let log = host.path("var/log/etcd/audit.log");
    fs::create_dir_all(&log).unwrap();
    let set = format!(
        "cluster set ETCD_AUDIT_LOG={} ETCD_MAX_TXN_OPS=200",
        log.display()
    );
    let output = host.run(&set);
    assert!(
        text(&output).contains("The member runs with its earlier settings"),
        "{}",
        text(&output)
    );
    assert_eq!(
        ["ETCD_AUDIT_LOG", "ETCD_MAX_TXN_OPS"].map(|it| setting(&host, it)),
        [""; 2]
    );
    assert_eq!(host.etcdctl("put k v"), "OK\n");
    host.assign("ETCD_AUDIT_LOG", log.to_str());
    host.assign("ETCD_MAX_TXN_OPS", Some("500"));
    assert!(!host.run(&set).status.success());
    assert_eq!(setting(&host, "ETCD_MAX_TXN_OPS"), "500");
    assert_eq!(host.etcdctl("put k v"), "OK\n");
    host.assign("ETCD_AUDIT_LOG", host.path("var/log/etcd").to_str());
    assert!(!host.run(&set).status.success());
    assert_eq!(host.etcdctl("put k v"), "OK\n");
    host.assign("ETCD_AUDIT_LOG", None);
    host.set("ETCD_HEARTBEAT_INTERVAL=300\nETCD_ELECTION_TIMEOUT=1500");
    let output = host.run(&format!("{set} ETCD_ELECTION_TIMEOUT=2000"));
    assert!(
        text(&output).contains("The member runs with"),
        "{}",
        text(&output)
    );
    let pending = ["ETCD_HEARTBEAT_INTERVAL", "ETCD_ELECTION_TIMEOUT"].map(|it| setting(&host, it));
    assert_eq!(pending, ["300", "1500"]);
    fs::remove_dir(&log).unwrap();
    host.etcd(&set);
    assert!(log.is_file());
}

#[test]
fn a_repair_of_an_overwritten_file_restores_the_clusters_settings() {
    let host = Host::new("a");
    let fresh = host.settings();
    host.etcd(INIT);
    host.etcd("cluster set ETCD_TLS_MIN_VERSION=TLS1.3");
    host.systemctl("stop etcd.service");
    fs::write(host.path(super::host::SETTINGS), fresh).unwrap();
    host.etcd("cluster repair");
    assert_eq!(setting(&host, "ETCD_TLS_MIN_VERSION"), "TLS1.3");
}

#[test]
fn a_key_whose_introduction_was_rolled_back_has_no_effect() {
    let host = Host::new("a");
    let set = |name: &str| {
        format!(
            "cluster set ETCD_BACKUP_TO={}",
            host.path("srv").join(name).display()
        )
    };
    host.etcd(INIT);
    host.etcd(&set("first"));
    let key = etcd_archive::PrivateKey::generate(&[]).public();
    assert!(
        !host
            .run(&format!(
                "{} ETCD_BACKUP_RECIPIENTS={key}",
                set("unwritable")
            ))
            .status
            .success()
    );
    host.etcd("cluster restore --dry-run --accept-earlier");
    host.etcd(&set("second"));
    host.rejects(
        &format!(
            "cluster restore --dry-run --from {}",
            host.path("srv/first").display()
        ),
        "is not encrypted",
    );
    assert_eq!(
        variable(&host, BACKUP_SETTINGS, "ETCD_BACKUP_IDENTITY_FILE"),
        ""
    );
}

#[test]
fn a_host_that_leaves_keeps_no_credentials_of_the_store() {
    let host = Host::new("a");
    host.etcd(INIT);
    host.systemctl("stop etcd-pki.service");
    let values = Variables::from([("AWS_SECRET_ACCESS_KEY".into(), "current".into())]);
    let commit =
        |state: &mut etcd_pki::PkiState| Ok(state.settings.add(values, ChangeStage::Committed));
    PkiStore::below(&host.path(""))
        .update(now(), commit)
        .unwrap();
    let file = "# Text\n#AWS_SECRET_ACCESS_KEY=\"older\"\nAWS_SECRET_ACCESS_KEY=\"current\"\n";
    fs::write(host.path(BACKUP_SETTINGS), file).unwrap();
    host.etcd("cluster leave --force");
    assert_eq!(
        fs::read_to_string(host.path(BACKUP_SETTINGS)).unwrap(),
        "# Text\n"
    );
}

#[test]
fn a_member_that_has_lost_its_data_returns_with_the_values_that_it_has_missed() {
    let [a, _b, c] = &cluster(["a", "b", "c"].map(Host::new));
    for (hours, is_repair) in [("1h", true), ("2h", false)] {
        c.power_off();
        fs::remove_dir_all(c.path("var/lib/etcd/member")).unwrap();
        a.etcd(&format!(
            "cluster set ETCD_AUTO_COMPACTION_RETENTION={hours} --restart-now"
        ));
        let join = || {
            format!(
                "cluster join {} --replace c",
                token(&a.etcd("cluster invite"))
            )
        };
        c.etcd(&if is_repair {
            "cluster repair --replace".to_owned()
        } else {
            join()
        });
        assert_eq!(setting(c, "ETCD_AUTO_COMPACTION_RETENTION"), hours);
        wait_for("the promotion", || {
            (super::voters(a) == "a b c").then_some(())
        });
    }
}

#[test]
fn a_joining_host_is_no_way_around_the_clusters_settings() {
    let (a, b) = (Host::new("a"), Host::new("b"));
    let log = a.path("audit.log");
    a.set(&format!(
        "ETCD_AUDIT_LOG={}\nETCD_TLS_MIN_VERSION=TLS1.3\nETCD_MAX_TXN_OPS=200",
        log.display()
    ));
    let join = format!("cluster join {}", token(&a.etcd(INIT)));
    a.etcd("cluster set ETCD_MAX_LEARNERS=2 ETCD_AUTH_TOKEN_TTL=60");
    b.rejects(&join, "ETCD_AUDIT_LOG cannot be");
    b.set(&format!(
        "ETCD_AUDIT_LOG={}\nETCD_MAX_LEARNERS=3",
        b.path("audit.log").display()
    ));
    b.etcd(&join);
    let names = [
        "ETCD_TLS_MIN_VERSION",
        "ETCD_MAX_TXN_OPS",
        "ETCD_AUTH_TOKEN_TTL",
        "ETCD_MAX_LEARNERS",
    ];
    assert_eq!(
        names.map(|it| setting(&b, it)),
        ["TLS1.3", "200", "60", "3"]
    );

    // A host that has not responded to the check does not count as down.
    b.systemctl("stop etcd-pki.service");
    a.rejects(
        "cluster set ETCD_MAX_TXN_OPS=300",
        "systemctl status etcd-pki",
    );
}

#[test]
fn a_member_cannot_make_another_host_run_a_command_or_write_elsewhere() {
    let share = tempfile::tempdir().unwrap();
    let hosts = ["a", "b"].map(|name| sharing(&share, name));
    for host in &hosts {
        host.set(&format!(
            "ETCD_AUDIT_LOG={}\nETCD_AUDIT_LOG_EVENTS=writes",
            host.path("audit.log").display()
        ));
    }
    let [a, b] = &cluster(hosts);
    let (store, victim) = (
        PkiStore::below(&a.path("")),
        PkiStore::below(&b.path("")).state().unwrap(),
    );
    let address = format!("127.0.0.1:{}", b.peer_port);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let ask = |task: Value| {
        runtime.block_on(synchronize(&store, &address)).unwrap();
        let (state, target) = (store.state().unwrap(), (victim.host_key.id(), &*address));
        let result = ask_about_settings(&state, target, task, Duration::from_secs(60));
        runtime.block_on(result).map_err(|error| error.to_string())
    };
    let outside = b.path("outside").display().to_string();
    let inside = share.path().join("chosen").display().to_string();

    let files = || (b.settings(), fs::read(b.path(BACKUP_SETTINGS)).ok(), pid(b));
    let before = files();
    for (name, value) in [
        ("ETCD_OPTIONS", format!("--log-outputs={outside}")),
        ("LD_PRELOAD", outside.clone()),
        ("ETCD_DATA_DIR", outside.clone()),
        ("ETCDUTL_COMMAND", "/bin/sh".to_owned()),
        ("AZURE_USE_AZURE_CLI", "true".to_owned()),
        ("AWS_WEB_IDENTITY_TOKEN_FILE", "/etc/shadow".to_owned()),
        ("GOOGLE_SERVICE_ACCOUNT", "/etc/shadow".to_owned()),
        ("AWS_CA_BUNDLE", "/etc/shadow".to_owned()),
        ("ETCD_BACKUP_IDENTITY_FILE", "/etc/shadow".to_owned()),
        ("ETCD_AUDIT_LOG", outside.clone()),
        (
            "ETCD_AUDIT_LOG",
            b.path("var/log/etcd/../../../outside")
                .display()
                .to_string(),
        ),
        ("ETCD_LISTEN_METRICS_URLS", format!("unix://{outside}")),
        (
            "ETCD_AUDIT_LOG_PREFIXES",
            format!("x\"\nETCD_OPTIONS=--log-outputs={outside}"),
        ),
        ("ETCD_MAX_TXN_OPS", format!("$(touch {outside})")),
        ("ETCD_BACKUP_KEEP_DAILY", format!("`touch {outside}`")),
        ("ETCD_BACKUP_TO", outside.clone()),
        (
            "ETCD_BACKUP_TO",
            b.path("srv/../outside").display().to_string(),
        ),
        ("ETCD_BACKUP_TO", inside.clone()),
    ] {
        // A member that lies skips the check.
        let values = Variables::from([(name.to_owned(), value)]);
        let add =
            |state: &mut etcd_pki::PkiState| Ok(state.settings.add(values, ChangeStage::Trial));
        let id = store.update(now(), add).unwrap();
        let task = json!({"trial": id, "timeout": {"secs": 1, "nanos": 0}, "restarts_now": true});
        wait_for("the host's lock", || {
            let result = ask(task.clone());
            result.map_or(Some(()), |it| it.get("Deferred").is_none().then_some(()))
        });
        assert_eq!(files(), before, "{name}");
        assert!(
            !fs::exists(&outside).unwrap() && !fs::exists(&inside).unwrap(),
            "{name}"
        );
    }
    assert_eq!(
        ask(json!({"trial": 7})),
        Err("the task is malformed".to_owned())
    );

    // Text stays text, also for a shell that reads the file.
    let prefix = format!("$(touch {outside})`touch {outside}`\\\"");
    a.etcd(&format!(
        "cluster set {}",
        shlex::try_quote(&format!("ETCD_AUDIT_LOG_PREFIXES={prefix}")).unwrap()
    ));
    assert_eq!(setting(b, "ETCD_AUDIT_LOG_PREFIXES"), prefix);
    assert!(!fs::exists(&outside).unwrap());
}

#[test]
fn any_member_issues_credentials_again_and_a_reset_asks_first() {
    let [a, b] = &cluster(["a", "b"].map(Host::new));
    let password = |host: &Host| fs::read(host.path("etc/etcd/clients/db/password")).unwrap();
    a.etcd("cert issue db --for json --prefix /db/");
    b.etcd("cert issue db --for json");
    assert_eq!(password(a), password(b));
    assert_eq!([a, b].map(|it| put_as(it, "db", "/db/1")), ["OK\n"; 2]);

    let mut watcher = a.as_application("db", "watch /db/1").spawn().unwrap();
    let reset = "cert issue db --for json --reset-password";
    wait_for("the client", || {
        let clients = b.etcd(&format!("{reset} --dry-run"))["clients"].to_string();
        clients.contains("127.0.0.1").then_some(())
    });
    watcher.kill().unwrap();
    watcher.wait().unwrap();
    b.rejects(reset, "add --yes");
    b.etcd(&format!("{reset} --yes"));
    assert_ne!(put_as(a, "db", "/db/1"), "OK\n");
    a.etcd("cert issue db --for json");
    assert_eq!(put_as(a, "db", "/db/1"), "OK\n");

    a.etcdctl("user add other:unknown");
    b.rejects(
        "cert issue other --for json",
        "copy it from the application's settings",
    );
}
