//! `etcd config check` and `etcdctl doctor` verify the peers that are running.

use std::fs;
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use etcd_base::disk::RealDisk;
use etcd_datadir::migration;
use etcd_harness::{Capture, Member, free_port};
use rcgen::ExtendedKeyUsagePurpose::ServerAuth;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer, DnType,
    IsCa, KeyIdMethod, KeyPair, RevokedCertParams, date_time_ymd,
};

/// `ca`, `other-ca`, a certificate `NAME.crt` for each use, and `crl`, which revokes `peer`.
fn write_certificates(directory: &Path) {
    let write = |name: &str, text: String| fs::write(directory.join(name), text).unwrap();
    let [ca, other] = ["ca", "other-ca"].map(|name| {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        write(name, issuer.pem());
        issuer
    });
    let key = KeyPair::generate().unwrap();
    write("key", key.serialize_pem());
    for (serial, name) in (1_u64..).zip(["peer", "own", "stranger", "elsewhere", "server"]) {
        let host = if name == "elsewhere" {
            "127.0.0.9"
        } else {
            "127.0.0.1"
        };
        let mut params = CertificateParams::new([host.to_owned()]).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        params.serial_number = Some(serial.into());
        if name == "server" {
            params.extended_key_usages = vec![ServerAuth];
        }
        let issuer = if name == "stranger" { &other } else { &ca };
        write(
            &format!("{name}.crt"),
            params.signed_by(&key, issuer).unwrap().pem(),
        );
    }
    let list = CertificateRevocationListParams {
        this_update: date_time_ymd(2020, 1, 1),
        next_update: date_time_ymd(3020, 1, 1),
        crl_number: 1_u64.into(),
        issuing_distribution_point: None,
        revoked_certs: vec![RevokedCertParams {
            serial_number: 1_u64.into(),
            revocation_time: date_time_ymd(2020, 1, 1),
            reason_code: None,
            invalidity_date: None,
        }],
        key_identifier_method: KeyIdMethod::Sha256,
    };
    fs::write(directory.join("crl"), list.signed_by(&ca).unwrap().der()).unwrap();
}

/// `@` stands for the directory.
fn flags(directory: &Path, url: &str, more: &str) -> Vec<String> {
    let flags = format!(
        "--listen-peer-urls={url} --initial-advertise-peer-urls={url} --peer-cert-file=@own.crt --peer-key-file=@key \
         --peer-trusted-ca-file=@ca {more}"
    );
    let directory = format!("{}/", directory.display());
    let flags = flags.split_whitespace();
    flags.map(|it| it.replace('@', &directory)).collect()
}

/// A cluster of one member, which is the etcd in `ETCD` if that is set.
fn start(directory: &Path, url: &str, more: &str) -> Member {
    let flags = flags(
        directory,
        url,
        &format!("--initial-cluster=default={url} {more}"),
    );
    Member::start_as_recorded(&Vec::from_iter(flags.iter().map(String::as_str)))
}

fn new_url() -> String {
    format!("https://127.0.0.1:{}", free_port())
}

/// Whether the program succeeds, and its output.
fn run(command: &mut Command) -> (bool, String) {
    let captured = command.env_clear().capture();
    (captured.is_success, captured.stdout)
}

fn check(directory: &Path, peer: &str, more: &str) -> (bool, String) {
    let (own, client) = (new_url(), format!("http://127.0.0.1:{}", free_port()));
    let more = format!(
        "--name=own --data-dir=@data --listen-client-urls={client} --advertise-client-urls={client} \
         --initial-cluster=own={own},peer={peer} {more}"
    );
    let mut command = Command::new(env!("CARGO_BIN_EXE_etcd"));
    run(command
        .args(["config", "check"])
        .args(flags(directory, &own, &more)))
}

#[test]
fn config_check_verifies_a_running_peer_in_both_directions() {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    write_certificates(directory);
    let url = new_url();
    let mut peer = start(directory, &url, "--peer-cert-file=@peer.crt");
    let (passes, text) = check(directory, &url, "");
    assert!(
        passes && !text.contains(&format!("the peer {url}")),
        "{text}"
    );
    for (more, is_error, expected) in [
        (
            "--peer-trusted-ca-file=@other-ca",
            true,
            "this member rejects the peer",
        ),
        (
            "--peer-cert-allowed-cn=own",
            true,
            "this member rejects the peer",
        ),
        (
            "--peer-cert-file=@stranger.crt",
            true,
            "rejects this member",
        ),
        (
            "--peer-crl-file=@crl",
            true,
            "will reject connections from the peer",
        ),
        (
            "--peer-client-key-file=@key --peer-client-cert-file=@elsewhere.crt",
            false,
            "closes the connection",
        ),
    ] {
        let (passes, text) = check(directory, &url, more);
        assert!(
            passes != is_error && text.contains(expected),
            "{more}: {text}"
        );
    }
    peer.kill();
    let (passes, text) = check(directory, &url, "--peer-trusted-ca-file=@other-ca");
    assert!(passes, "a peer that is down: {text}");

    // It may well connect with another certificate.
    let _peer = start(directory, &url, "--peer-cert-file=@server.crt");
    let (passes, text) = check(directory, &url, "");
    assert!(
        passes && text.contains("separate client certificate"),
        "{text}"
    );
}

/// Before a migration, the member that is running is upstream etcd.
#[test]
fn the_ports_of_a_member_that_only_locks_its_wal_count_as_free() {
    let mut member = Member::start(&[]);
    member.terminate();
    let directory = member.data_dir().join("member");
    let _lock = migration::lock(&RealDisk, &directory, &directory.join("wal")).unwrap();
    let _port = TcpListener::bind(&member.peer_endpoint).unwrap();
    let (passes, text) = run(Command::new(env!("CARGO_BIN_EXE_etcd")).args([
        "config",
        "check",
        &format!("--data-dir={}", member.data_dir().display()),
        &format!("--listen-peer-urls=http://{}", member.peer_endpoint),
        &format!("--listen-client-urls=http://{}", member.endpoint),
        &format!("--advertise-client-urls=http://{}", member.endpoint),
    ]));
    assert!(passes, "{text}");
}

#[test]
fn a_member_with_data_verifies_its_stored_peers_and_doctor_reports_it() {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    write_certificates(directory);
    let (own, other) = (new_url(), new_url());
    let settings = flags(directory, &own, &format!("--initial-cluster=default={own}"));
    let mut member = Member::start(&Vec::from_iter(settings.iter().map(String::as_str)));
    let endpoint = format!("--endpoints={}", member.endpoint);
    let etcdctl = |words: &[&str]| {
        run(Command::new(env!("CARGO_BIN_EXE_etcdctl"))
            .arg(&endpoint)
            .args(words))
    };
    let urls = format!("--peer-urls={other}");
    assert!(etcdctl(&["member", "add", "other", "--learner", &urls]).0);
    member.terminate();
    let data = format!("--data-dir={}", member.data_dir().display());
    let check = || {
        let client = format!("http://{}", member.endpoint);
        let more = format!("{data} --listen-client-urls={client} --advertise-client-urls={client}");
        let mut command = Command::new(env!("CARGO_BIN_EXE_etcd"));
        run(command
            .args(["config", "check"])
            .args(flags(directory, &own, &more)))
    };
    let (passes, text) = check();
    assert!(passes && text.contains("refuses connections"), "{text}");

    let _other = start(directory, &other, "--peer-cert-file=@stranger.crt");
    let (passes, text) = check();
    assert!(!passes && text.contains("unknown authority"), "{text}");
    member.restart();
    let deadline = Instant::now() + Duration::from_secs(120);
    loop {
        let (_, text) = etcdctl(&["doctor"]);
        if text.contains("[peer-rejected]") {
            break;
        }
        assert!(Instant::now() < deadline, "{text}");
        std::thread::sleep(Duration::from_millis(200));
    }
}
