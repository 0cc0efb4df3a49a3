//! Certificates with post-quantum signatures, made and verified by a current OpenSSL.

use std::path::Path;
use std::process::Command;

use etcd_harness::{Capture, Member, etcdctl_at, free_port, input};

use crate::skip::skip;

#[test]
fn members_and_clients_accept_ml_dsa() {
    let target = Path::new(env!("CARGO_TARGET_TMPDIR")).parent().unwrap();
    let program = target.join("tools/current-openssl/bin/openssl");
    if !program.exists() {
        return skip(
            "ML-DSA certificates",
            "install micromamba, and run packaging/deps current-openssl",
        );
    }
    // Go writes only the seed, and OpenSSL by default both forms of the key.
    for (authority, own, format) in [
        ("ML-DSA-44", "ML-DSA-44", "seed-only"),
        ("ML-DSA-87", "ML-DSA-65", "seed-priv"),
        ("ED25519", "ML-DSA-87", "priv-only"),
        ("ML-DSA-65", "ED25519", "seed-priv"),
    ] {
        let directory = tempfile::tempdir().unwrap();
        let openssl = |line: &str, text: &str| {
            let mut command = Command::new(&program);
            command.current_dir(directory.path()).args(line.split(' '));
            command.stdin(input(text.as_bytes())).capture()
        };
        let issue = |name: &str, algorithm: &str, options: &str| {
            let key = format!(
                "genpkey -algorithm {algorithm} -provparam ml-dsa.output_formats={format} -out {name}.key"
            );
            openssl(&key, "").expect_success();
            let request = format!("req -x509 -key {name}.key -out {name}.crt -subj /CN=");
            openssl(&(request + options), "").expect_success();
        };
        let leaf = "-addext basicConstraints=CA:FALSE -addext subjectAltName=IP:127.0.0.1";
        issue("ca", authority, "ca");
        issue("own", own, &format!("own -CA ca.crt -CAkey ca.key {leaf}"));
        issue("false-ca", authority, "ca");
        issue(
            "forged",
            own,
            &format!("own -CA false-ca.crt -CAkey false-ca.key {leaf}"),
        );

        let address = format!("127.0.0.1:{}", free_port());
        let file =
            |flag: &str, name: &str| format!("--{flag}={}", directory.path().join(name).display());
        let _member = Member::start(&[
            &format!("--listen-client-urls=https://{address}"),
            &format!("--advertise-client-urls=https://{address}"),
            &file("cert-file", "own.crt"),
            &file("key-file", "own.key"),
            &file("trusted-ca-file", "ca.crt"),
        ]);
        for (name, is_accepted) in [("own", true), ("forged", false)] {
            let connect = format!(
                "s_client -quiet -verify_return_error -CAfile ca.crt -cert {name}.crt -key {name}.key -connect {address}"
            );
            let (_, output) = openssl(&connect, "GET /version HTTP/1.0\r\n\r\n").combined();
            assert_eq!(
                output.contains("etcdserver"),
                is_accepted,
                "{authority} {own}: {output}"
            );
        }
        if own.starts_with("ML-DSA") {
            let mut old = Command::new(env!("CARGO_BIN_EXE_etcd"));
            old.current_dir(directory.path()).args([
                "--tls-max-version=TLS1.2",
                "--listen-client-urls=https://127.0.0.1:0",
                "--advertise-client-urls=https://127.0.0.1:0",
                "--listen-peer-urls=http://127.0.0.1:0",
                "--cert-file=own.crt",
                "--key-file=own.key",
            ]);
            let error = old.capture().into_result().unwrap_err();
            assert!(error.contains("needs TLS 1.3"), "{error}");
        }
        let mut put = etcdctl_at(&format!("https://{address}"));
        put.args([
            file("cacert", "ca.crt"),
            file("cert", "own.crt"),
            file("key", "own.key"),
        ]);
        put.args(["put", "a", "b"]).capture().expect_success();
    }
}
