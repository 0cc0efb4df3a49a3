//! Changes of CAs and backup keys report what is in use, and lift no restriction.

use std::fs;

use super::host::{Host, text};
use super::{INIT, token};

#[test]
fn init_does_not_lift_a_restriction() {
    let host = Host::new("a");
    host.set("ETCD_CLIENT_CERT_ALLOWED_CN=web");
    host.rejects(INIT, "would replace ETCD_CLIENT_CERT_ALLOWED_CN");
}

#[test]
fn a_revocation_names_a_running_member_that_does_not_read_it() {
    let host = Host::new("a");
    host.etcd(INIT);
    host.etcd("cert issue web --prefix /web/");
    host.set("ETCD_CLIENT_CRL_FILE=");
    host.systemctl("stop etcd.service");
    host.systemctl("start --no-block etcd.service");
    host.wait_ready();
    let is_named = || {
        let output = host.run("cert revoke web");
        assert!(
            !output.status.success() && text(&output).contains("has no effect on a"),
            "{}",
            text(&output)
        );
    };
    is_named();
    host.systemctl("stop etcd.service");
    is_named();
}

#[test]
fn the_password_ends_with_the_last_certificate_of_an_application() {
    let host = Host::new("a");
    host.etcd(INIT);
    host.etcd("cert issue other --for json --prefix /other/");
    let password = || fs::read_to_string(host.path("etc/etcd/clients/db/password")).unwrap();
    // With the certificate of the other application.
    let works = |password: &str| {
        let mut put = host.command(env!("CARGO_BIN_EXE_etcdctl"), "put /db/k 1");
        let file = |name: &str| host.path("etc/etcd/clients/other").join(name);
        put.env("ETCDCTL_CACERT", file("ca.crt"))
            .env("ETCDCTL_CERT", file("client.crt"))
            .env("ETCDCTL_KEY", file("client.key"))
            .env("ETCDCTL_USER", format!("db:{}", password.trim()))
            .env(
                "ETCDCTL_ENDPOINTS",
                format!("https://127.0.0.1:{}", host.client_port),
            );
        put.output().unwrap().status.success()
    };
    let first = host.etcd("cert issue db --for json --prefix /db/");
    host.etcd("cert issue db --for json --renew");
    host.etcd(&format!(
        "cert revoke {}",
        first["serial"].as_str().unwrap()
    ));
    for _ in 0..2 {
        let leaked = password();
        assert!(works(&leaked));
        host.converges("cert revoke db");
        assert!(!works(&leaked));
        host.etcd("cert issue db --for json");
    }

    let leaked = password();
    host.systemctl("stop etcd.service");
    let output = host.run("cert revoke db --timeout 1s");
    assert!(
        !output.status.success() && text(&output).contains("the password still works"),
        "{}",
        text(&output)
    );
    host.systemctl("start --no-block etcd.service");
    host.wait_ready();
    host.etcd("cert issue db --for json");
    assert!(!works(&leaked) && works(&password()));

    let leaked = password();
    host.etcd("cert revoke db");
    // As a restore does.
    let mut change = host.command(
        env!("CARGO_BIN_EXE_etcdctl"),
        "user passwd db --interactive=false",
    );
    let input = host.path("leaked");
    fs::write(&input, &leaked).unwrap();
    change.stdin(fs::File::open(input).unwrap());
    assert!(change.output().unwrap().status.success() && works(&leaked));
    host.etcd("cert revoke db");
    assert!(!works(&leaked));
    host.etcdctl("user delete db");
    host.etcd("cert issue db --for json --prefix /db/");
    assert!(!works(&leaked) && works(&password()));

    // A restore brings back neither a leaked password, nor stops at a user that has none.
    host.etcd("cert issue gone --for json --prefix /gone/");
    host.etcd("cert revoke gone");
    host.etcdctl("user delete gone");
    host.etcdctl("user add gone --no-password");
    let (leaked, snapshot) = (password(), host.path("snapshot.db").display().to_string());
    host.etcdctl(&format!("snapshot save {snapshot}"));
    host.etcd("cert revoke db");
    host.etcd("cert issue db --for json");
    host.etcd(&format!("cluster restore {snapshot}"));
    assert!(!works(&leaked) && works(&password()));
}

#[test]
fn a_restore_undoes_neither_authentication_nor_a_reset_password() {
    let host = Host::new("a");
    host.etcd(INIT);
    host.etcd("cert issue db --for json --prefix /db/");
    let password = || fs::read_to_string(host.path("etc/etcd/clients/db/password")).unwrap();
    let put = |password: &str| host.etcdctl(&format!("--user db:{} put /db/k 1", password.trim()));
    let (leaked, snapshot) = (password(), host.path("snapshot.db").display().to_string());
    host.etcdctl("auth disable");
    host.etcdctl(&format!("snapshot save {snapshot}"));
    host.etcdctl("auth enable");
    host.etcd("cert issue db --for json --reset-password --yes");
    host.etcd(&format!("cluster restore {snapshot}"));
    assert!(put(&leaked).contains("authentication failed"));
    assert_eq!(put(&password()), "OK\n");

    // A password that an operator has set before the backup stays.
    let (input, later) = (
        host.path("input"),
        host.path("later.db").display().to_string(),
    );
    fs::write(&input, "by-hand\n").unwrap();
    let mut change = host.command(
        env!("CARGO_BIN_EXE_etcdctl"),
        "user passwd db --interactive=false",
    );
    assert!(
        change
            .stdin(fs::File::open(input).unwrap())
            .output()
            .unwrap()
            .status
            .success()
    );
    host.etcdctl(&format!("snapshot save {later}"));
    host.etcdctl("user grant-role db root");
    // An interrupted restore has left the old data in place.
    let stopped = host.killed_after(&format!("cluster restore {later}"), |_| true);
    assert_eq!(stopped, None);
    host.etcd(&format!("cluster restore {later}"));
    assert_eq!(put("by-hand"), "OK\n");

    host.etcdctl("auth disable");
    host.etcd(&format!("cluster restore {snapshot} --again"));
    assert!(host.etcdctl("auth status").contains("Status: false"));
}

#[test]
fn a_restore_that_never_had_a_quorum_does_not_weaken_the_next() {
    let (first, second) = pair();
    first.etcd("cert issue db --for json --prefix /db/");
    let password = || fs::read_to_string(first.path("etc/etcd/clients/db/password")).unwrap();
    let put = |password: &str| first.etcdctl(&format!("--user db:{} put /db/k 1", password.trim()));
    let (leaked, snapshot) = (password(), first.path("snapshot.db").display().to_string());
    first.etcdctl("auth disable");
    first.etcdctl(&format!("snapshot save {snapshot}"));
    first.etcdctl("auth enable");
    first.etcd("cert issue db --for json --reset-password --yes");
    second.power_off();
    first.etcd(&format!("cluster restore {snapshot}"));
    first.etcd(&format!("cluster restore {snapshot} --alone"));
    assert!(put(&leaked).contains("authentication failed"));
    assert_eq!(put(&password()), "OK\n");
}

/// Saves a snapshot in which authentication is disabled, and returns the command that restores it.
fn open_backup(host: &Host, name: &str) -> String {
    let snapshot = host.path(name).display().to_string();
    host.etcdctl("auth disable");
    host.etcdctl(&format!("snapshot save {snapshot}"));
    host.etcdctl("auth enable");
    format!("cluster restore {snapshot}")
}

fn has_auth(host: &Host) -> bool {
    let status = host.etcdctl("auth status");
    assert!(status.contains("Status: "), "{status}");
    status.contains("Status: true")
}

fn pair() -> (Host, Host) {
    let (first, second) = (Host::new("a"), Host::new("b"));
    let token = token(&first.etcd(INIT)).to_owned();
    second.etcd(&format!("cluster join {token} --address 127.0.0.1"));
    (first, second)
}

#[test]
fn interrupted_restores_do_not_weaken_the_next() {
    for again in [" --again", ""] {
        let host = Host::new("a");
        host.etcd(INIT);
        let [restore, other] = ["one.db", "other.db"].map(|name| open_backup(&host, name));
        host.killed_after(&restore, |step| step.contains("start etcd.service"));
        host.wait_ready();
        assert!(!has_auth(&host));
        assert_eq!(host.killed_after(&other, |_| true), None);
        host.etcd(&format!("{restore}{again}"));
        assert!(has_auth(&host), "{restore}{again}");

        host.etcdctl("auth disable");
        host.etcd(&restore);
        host.etcd(&other);
        assert!(!has_auth(&host), "{restore}{again}");
    }
}

#[test]
fn the_last_host_of_a_restore_does_not_succeed_without_a_quorum() {
    let (first, second) = pair();
    let restore = open_backup(&first, "snapshot.db");
    second.systemctl("stop etcd.service");
    let restored = first.etcd(&restore);
    let printed = &restored["command"].as_str().unwrap()["etcd ".len()..];
    first.systemctl("stop etcd.service");
    let output = second.run(&format!("{printed} --timeout 5s"));
    assert!(!output.status.success(), "{}", text(&output));
    first.systemctl("start --no-block etcd.service");
    second.etcd(printed);
    assert!(has_auth(&second));
}

#[test]
fn a_restore_that_another_host_did_not_finish_does_not_weaken_the_next() {
    let (first, second) = pair();
    let restore = open_backup(&first, "snapshot.db");
    second.systemctl("stop etcd.service");
    let restored = first.etcd(&restore);
    let printed = &restored["command"].as_str().unwrap()["etcd ".len()..];
    second.killed_after(printed, |step| step.contains("start etcd.service"));
    first.wait_ready();
    assert!(!has_auth(&first));
    second.power_off();
    first.etcd(&format!("{restore} --alone"));
    assert!(has_auth(&first));
}

#[test]
fn a_restore_that_never_had_a_quorum_keeps_the_choice_of_no_authentication() {
    let (first, second) = pair();
    let restore = open_backup(&first, "snapshot.db");
    first.etcdctl("auth disable");
    second.power_off();
    first.etcd(&restore);
    first.etcd(&format!("{restore} --alone"));
    assert!(!has_auth(&first));
}

#[test]
fn a_single_member_with_a_token_gets_its_protections() {
    let host = Host::new("a");
    host.etcd(INIT);
    let restore = open_backup(&host, "snapshot.db");
    let cluster = &host.etcd(&format!("{restore} --dry-run"))["initial_cluster"];
    host.etcd(&format!(
        "{restore} --initial-cluster {cluster} --initial-cluster-token own"
    ));
    assert!(has_auth(&host));
}

#[test]
fn a_repeated_restore_keeps_a_later_choice_of_no_authentication() {
    let (first, second) = pair();
    let restore = open_backup(&first, "snapshot.db");
    second.systemctl("stop etcd.service");
    let restored = first.etcd(&restore);
    second.etcd(&restored["command"].as_str().unwrap()["etcd ".len()..]);
    second.etcd("cluster leave");
    first.etcdctl("auth disable");
    first.etcd(&restore);
    assert!(!has_auth(&first));
}

#[test]
fn a_restore_by_etcdutl_that_never_served_does_not_weaken_the_next() {
    let host = Host::new("a");
    host.etcd(INIT);
    let restore = open_backup(&host, "snapshot.db");
    let planned = host.etcd(&format!("{restore} --dry-run"));
    let cluster = planned["initial_cluster"].as_str().unwrap();
    host.systemctl("stop etcd.service");
    let data = host.path("var/lib/etcd");
    fs::remove_dir_all(&data).unwrap();
    let arguments = format!(
        "snapshot restore {} --data-dir {} --name a --initial-cluster {cluster} --initial-advertise-peer-urls {}",
        host.path("snapshot.db").display(),
        data.display(),
        &cluster["a=".len()..]
    );
    let mut etcdutl = host.command(env!("CARGO_BIN_EXE_etcdutl"), &arguments);
    let output = etcdutl.output().unwrap();
    assert!(output.status.success(), "{}", text(&output));
    host.etcd(&restore);
    assert!(has_auth(&host));
}

#[test]
fn a_revocation_names_a_member_with_its_own_ca_bundle() {
    let (first, second) = (Host::new("a"), Host::new("b"));
    let result = first.etcd(INIT);
    let token = token(&result);
    let bundle = first.path("bundle.crt");
    fs::copy(first.path("etc/etcd/pki/cluster/client-ca.crt"), &bundle).unwrap();
    second.etcd(&format!("cluster join {token} --address 127.0.0.1"));
    second.etcd("cert issue web --prefix /web/");
    first.set("ETCD_CLIENT_CRL_FILE=");
    first.set(&format!("ETCD_TRUSTED_CA_FILE={}", bundle.display()));
    first.systemctl("stop etcd.service");
    first.systemctl("start --no-block etcd.service");
    first.wait_ready();
    let output = second.run("cert revoke web");
    assert!(
        !output.status.success() && text(&output).contains("has no effect on a"),
        "{}",
        text(&output)
    );
}

#[test]
fn only_the_periodic_snapshots_of_a_directory_decide_its_key() {
    let host = Host::new("a");
    let recipient = etcd_archive::PrivateKey::generate(&[]).public();
    let archive = host.path("srv/archive");
    host.etcd(&format!(
        "{INIT} --backup-to {} --backup-recipient {recipient} --backup-window 30d",
        archive.display()
    ));
    let retention = format!("backup retention --from {}", archive.display());
    let shown = host
        .command(env!("CARGO_BIN_EXE_etcdutl"), &retention)
        .output();
    assert!(text(&shown.unwrap()).contains("with a window of 30 days"));
    let fewer = format!("{retention} --keep-hourly=2 --dry-run");
    let shown = host.command(env!("CARGO_BIN_EXE_etcdutl"), &fewer).output();
    let kept = "With 2 hourly, 7 daily and 5 weekly snapshots with a window of 30 days";
    assert!(text(&shown.unwrap()).contains(kept));
    // As on a host that has joined without --backup-to.
    fs::write(host.path("etc/etcd/backup.conf"), "").unwrap();
    let own_key = host.path("own.key");
    let key = etcd_archive::PrivateKey::generate(&[]);
    fs::write(&own_key, key.expose()).unwrap();
    let backup = |directory: &str, flag: &str, is_own: bool| {
        let directory = host.path(directory);
        fs::create_dir_all(&directory).unwrap();
        let arguments = format!("backup run {flag} {}", directory.display());
        let mut command = host.command(env!("CARGO_BIN_EXE_etcdutl"), &arguments);
        if is_own {
            command.env("ETCD_BACKUP_IDENTITY_FILE", &own_key);
            command.env("ETCD_BACKUP_RECIPIENTS", recipient.to_string());
        }
        let output = command.output().unwrap();
        output.status.success().then_some(()).ok_or(text(&output))
    };
    backup("mixed", "", false).unwrap();
    backup("mixed", "--now", true).unwrap();
    backup("mixed", "", false).unwrap();

    backup("own", "", true).unwrap();
    backup("own", "--now", false).unwrap();
    let error = backup("own", "", false).unwrap_err();
    assert!(
        error.contains("not encrypted with this cluster's key"),
        "{error}"
    );
}

#[test]
fn a_restore_to_an_earlier_time_keeps_encryption_required() {
    let host = Host::new("a");
    host.etcd(INIT);
    let snapshot = host.path("snapshot.db").display().to_string();
    host.etcdctl(&format!("snapshot save {snapshot}"));
    let recipient = etcd_archive::PrivateKey::generate(&[]).public();
    host.etcd(&format!(
        "{INIT} --backup-to {} --backup-recipient {recipient}",
        host.path("srv/archive").display()
    ));
    let is_required = || host.etcdctl("role list").contains("require-encryption");
    assert!(is_required());
    host.etcd(&format!("cluster restore {snapshot}"));
    assert!(is_required());
}

/// The stand-in for systemd does not restart an archiver when its key changes.
#[test]
fn a_rotation_names_an_archiver_that_keeps_the_old_key() {
    let host = Host::new("a");
    let recipient = etcd_archive::PrivateKey::generate(&[]).public();
    let archive = host.path("srv/archive");
    host.etcd(&format!(
        "{INIT} --backup-to {} --backup-recipient {recipient}",
        archive.display()
    ));
    // Otherwise the command would first wait for this archiver's snapshot.
    let settings = host.path("etc/etcd/backup.conf");
    let saved = fs::read(&settings).unwrap();
    fs::write(&settings, "").unwrap();
    let output = host.run("cluster rotate-backup-key --timeout 8s");
    assert!(
        !output.status.success() && text(&output).contains("still encrypt with an old one"),
        "{}",
        text(&output)
    );
    let is_outdated = || {
        host.etcdctl("doctor -w json")
            .contains("backup-key-outdated")
    };
    assert!(is_outdated());
    fs::write(&settings, saved).unwrap();
    host.systemctl("stop etcd-backup.service");
    host.systemctl("start --no-block etcd-backup.service");
    etcd_harness::until("the new key in a report", || !is_outdated());
}

#[test]
fn a_rotation_is_not_finished_while_a_reissued_certificate_is_not_deployed() {
    let host = Host::new("a");
    host.etcd(INIT);
    let first = host.etcd("cert issue web --prefix /web/ --valid-for 100d");
    let mut watch = host.as_application("web", "watch /web/k --rev 1");
    let watch = etcd_harness::Process::spawn(&mut watch);
    host.etcdctl("put /web/k 1");
    etcd_harness::until("the watch runs", || watch.stdout().contains("PUT"));
    host.etcd("cert rotate-ca");
    let second = host.etcd("cert issue web");
    let end = |it: &serde_json::Value| {
        it["expires"]
            .as_str()
            .unwrap()
            .parse::<jiff::Timestamp>()
            .unwrap()
            .as_second()
    };
    assert!((0..600).contains(&(end(&second) - end(&first))), "{second}");
    host.rejects("cert rotate-ca --finish", first["serial"].as_str().unwrap());
    assert!(host.etcdctl("doctor").contains("certificate-not-deployed"));
    drop(watch);
    etcd_harness::until("it finishes", || {
        host.run("cert rotate-ca --finish").status.success()
    });
}
