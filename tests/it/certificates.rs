//! Certificates of clients, on ports for one protocol each.

use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime};

use etcd_harness::{Member, free_port};
use etcd_platform::tls::{Client, ClientOptions};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, IsCa, Issuer,
    KeyIdMethod, KeyPair, KeyUsagePurpose, RevokedCertParams, SerialNumber,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const REVOKED: u8 = 2;

/// Writes the certificates of an authority, a server and two clients, and a list that revokes the
/// second client.
fn write_certificates(directory: &Path) {
    let write = |name: &str, text: String| fs::write(directory.join(name), text).expect("file");
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let key = KeyPair::generate().expect("key");
    write(
        "ca.crt",
        params.self_signed(&key).expect("certificate").pem(),
    );
    let authority = Issuer::new(params, key);
    for (serial, name) in [(0, "server"), (1, "valid"), (REVOKED, "revoked")] {
        let mut params = CertificateParams::new(vec!["localhost".to_owned()]).expect("name");
        params.serial_number = Some(SerialNumber::from(vec![serial]));
        let key = KeyPair::generate().expect("key");
        let certificate = params.signed_by(&key, &authority).expect("certificate");
        write(&format!("{name}.crt"), certificate.pem());
        write(&format!("{name}.key"), key.serialize_pem());
    }
    let now = SystemTime::now();
    let list = CertificateRevocationListParams {
        this_update: now.into(),
        next_update: (now + Duration::from_secs(60)).into(),
        crl_number: SerialNumber::from(vec![1]),
        issuing_distribution_point: None,
        revoked_certs: vec![RevokedCertParams {
            serial_number: SerialNumber::from(vec![REVOKED]),
            revocation_time: now.into(),
            reason_code: None,
            invalidity_date: None,
        }],
        key_identifier_method: KeyIdMethod::Sha256,
    };
    let list = list.signed_by(&authority).expect("list");
    fs::write(directory.join("crl"), list.der()).expect("file");
}

fn client_named(directory: &Path, name: &str) -> std::sync::Arc<Client> {
    let file = |name: String| directory.join(name);
    let client = Client::load(ClientOptions {
        trusted_ca_file: Some(file("ca.crt".to_owned())),
        certificate: Some((file(format!("{name}.crt")), file(format!("{name}.key")))),
        ..ClientOptions::default()
    });
    client.expect("client")
}

/// Whether the server responds to a client.
async fn is_served(client: &Client, port: u16, protocol: &str, request: &[u8]) -> bool {
    let stream = TcpStream::connect(("127.0.0.1", port))
        .await
        .expect("connect");
    let Ok(mut stream) = client.connect("localhost", stream, protocol).await else {
        return false;
    };
    // A server rejects after the client's part of the handshake.
    let _ = stream.write_all(request).await;
    stream.read_u8().await.is_ok()
}

#[test]
fn a_revoked_certificate_is_rejected_on_every_port() {
    let directory = tempfile::tempdir().expect("directory");
    write_certificates(directory.path());
    let file = |name: &str| directory.path().join(name);
    let (grpc, http) = (free_port(), free_port());
    let url = |flag: &str, port: u16| format!("--{flag}=https://127.0.0.1:{port}");
    let flags = [
        url("listen-client-urls", grpc),
        url("advertise-client-urls", grpc),
        url("listen-client-http-urls", http),
        "--client-cert-auth".to_owned(),
        format!("--cert-file={}", file("server.crt").display()),
        format!("--key-file={}", file("server.key").display()),
        format!("--trusted-ca-file={}", file("ca.crt").display()),
        format!("--client-crl-file={}", file("crl").display()),
    ];
    let _member = Member::start(&flags.each_ref().map(String::as_str));
    let runtime = tokio::runtime::Runtime::new().expect("runtime");
    for (name, is_valid) in [("valid", true), ("revoked", false)] {
        let client = client_named(directory.path(), name);
        let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
        let version = b"GET /version HTTP/1.1\r\nHost: localhost\r\n\r\n";
        for (port, protocol, request) in [(grpc, "h2", &preface[..]), (http, "http/1.1", version)] {
            let served = runtime.block_on(is_served(&client, port, protocol, request));
            assert_eq!(served, is_valid, "{name} {protocol}");
        }
    }
}

#[test]
fn removing_a_ca_closes_its_connections_on_both_ports() {
    let [old, new] = [(); 2].map(|()| tempfile::tempdir().expect("directory"));
    let (old, new) = (old.path(), new.path());
    write_certificates(old);
    write_certificates(new);
    let read_ca = |directory: &Path| fs::read_to_string(directory.join("ca.crt")).expect("file");
    let (both, only_new) = (read_ca(old) + &read_ca(new), read_ca(new));
    let trusted = new.join("trusted.crt");
    fs::write(&trusted, &both).expect("file");
    // The clients of the old CA must trust the server too.
    fs::write(old.join("ca.crt"), &both).expect("file");
    let ports = [free_port(), free_port()];
    let [client_port, peer_port] = ports;
    let mut flags = vec![
        format!("--listen-client-urls=https://127.0.0.1:{client_port}"),
        format!("--advertise-client-urls=https://127.0.0.1:{client_port}"),
        format!("--listen-peer-urls=https://127.0.0.1:{peer_port}"),
        format!("--initial-advertise-peer-urls=https://127.0.0.1:{peer_port}"),
        format!("--initial-cluster=default=https://127.0.0.1:{peer_port}"),
        "--peer-skip-client-san-verification".to_owned(),
    ];
    for prefix in ["", "peer-"] {
        flags.extend([
            format!("--{prefix}cert-file={}", new.join("server.crt").display()),
            format!("--{prefix}key-file={}", new.join("server.key").display()),
            format!("--{prefix}trusted-ca-file={}", trusted.display()),
        ]);
    }
    let member = Member::start(&Vec::from_iter(flags.iter().map(String::as_str)));
    let version = b"GET /version HTTP/1.1\r\nHost: localhost\r\n\r\n";
    let last = b"GET /version HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
    let runtime = tokio::runtime::Runtime::new().expect("runtime");
    let exchanges = async {
        let mut open = Vec::new();
        for (directory, is_kept) in [(old, false), (new, true)] {
            for port in ports {
                let stream = TcpStream::connect(("127.0.0.1", port))
                    .await
                    .expect("connect");
                let client = client_named(directory, "valid");
                let stream = client.connect("localhost", stream, "http/1.1").await;
                let mut stream = stream.expect("handshake");
                stream.write_all(version).await.expect("send");
                while stream.read_u8().await.expect("response") != b'}' {}
                open.push((stream, is_kept));
            }
        }
        fs::write(new.join("next.crt"), &only_new).expect("file");
        fs::rename(new.join("next.crt"), &trusted).expect("file");
        etcd_harness::wait_for("closed connections", || {
            (member
                .log()
                .matches("whose CA is no longer trusted")
                .count()
                >= 2)
                .then_some(())
        });
        for (mut stream, is_kept) in open {
            let _ = stream.write_all(last).await;
            let mut response = Vec::new();
            let _ = stream.read_to_end(&mut response).await;
            let response = String::from_utf8_lossy(&response);
            assert_eq!(response.contains("200 OK"), is_kept, "{response}");
        }
    };
    let bounded = async { tokio::time::timeout(Duration::from_secs(120), exchanges).await };
    runtime.block_on(bounded).expect("no hang");
}

/// Browsers add certificates to requests of any page.
#[test]
fn a_certificate_names_the_user_of_the_console_and_of_no_other_page() {
    let directory = tempfile::tempdir().expect("directory");
    write_certificates(directory.path());
    let file = |name: &str| directory.path().join(name);
    let port = free_port();
    let flags = [
        format!("--listen-client-urls=https://127.0.0.1:{port}"),
        format!("--advertise-client-urls=https://127.0.0.1:{port}"),
        "--client-cert-auth".to_owned(),
        format!("--cert-file={}", file("server.crt").display()),
        format!("--key-file={}", file("server.key").display()),
        format!("--trusted-ca-file={}", file("ca.crt").display()),
    ];
    let mut member = Member::start(&flags.each_ref().map(String::as_str));
    let client = client_named(directory.path(), "valid");
    let runtime = tokio::runtime::Runtime::new().expect("runtime");
    let ask = |path: &str, made_by: &str, body: &str| {
        let request = format!(
            "POST /v3/{path} HTTP/1.1\r\nHost: h\r\nConnection: close\r\nSec-Fetch-Site: {made_by}\r\n\
             Content-Length: {}\r\n\r\n{body}",
            body.len()
        );
        runtime.block_on(async {
            let stream = TcpStream::connect(("127.0.0.1", port)).await;
            let stream = stream.expect("connect");
            let stream = client.connect("localhost", stream, "http/1.1").await;
            let (mut stream, mut response) = (stream.expect("handshake"), Vec::new());
            stream.write_all(request.as_bytes()).await.expect("send");
            let _ = stream.read_to_end(&mut response).await;
            String::from_utf8_lossy(&response).into_owned()
        })
    };
    // The name that the library gives certificates.
    let name = "rcgen self signed cert";
    for (path, body) in [
        ("auth/user/add", r#"{"name":"root","password":"p"}"#),
        ("auth/user/grant", r#"{"user":"root","role":"root"}"#),
        ("auth/enable", "{}"),
    ] {
        let response = ask(path, "none", body);
        assert!(response.starts_with("HTTP/1.1 200"), "{path}: {response}");
    }
    // A reverse proxy passes that header on.
    let unlisted = ask("inspection/session", "same-origin", "{}");
    assert!(
        unlisted.starts_with("HTTP/1.1 400") && unlisted.contains("ETCD_BROWSER_CERT_CN"),
        "{unlisted}"
    );
    member.terminate();
    member.add_flag(&format!("--browser-cert-cn=other,{name}"));
    member.restart();
    let own = ask("inspection/session", "same-origin", "{}");
    assert!(own.contains(&format!("\"user\":\"{name}\"")), "{own}");
    for (made_by, status) in [("cross-site", 401), ("same-site", 401), ("none", 400)] {
        let response = ask("inspection/session", made_by, "{}");
        assert!(
            response.starts_with(&format!("HTTP/1.1 {status}")),
            "{made_by}: {response}"
        );
    }
}
