//! Every kind of text that people provide, saved as their editors do it: the result is that of the
//! clean file, or a message names the cause. Snapshots, which are no text, are in
//! `crates/tools/src/utl/tests.rs`, and more forms of keys in `crates/platform/src/tls/tests`.

use std::fs;
use std::path::Path;
use std::process::{Command, Output};

use etcd_harness::{Member, free_port};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, IsCa, Issuer,
    KeyIdMethod, KeyPair, KeyUsagePurpose, SerialNumber,
};

type Variant = (&'static str, fn(&str) -> Vec<u8>);

const VARIANTS: &[Variant] = &[
    ("Windows", |text| text.replace('\n', "\r\n").into()),
    ("old Mac", |text| text.replace('\n', "\r").into()),
    ("marked", |text| format!("\u{feff}{text}").into()),
    ("UTF-16", |text| {
        let units = std::iter::once(0xfeff).chain(text.encode_utf16());
        units.flat_map(u16::to_le_bytes).collect()
    }),
    ("last line open", |text| text.trim_end().into()),
    ("empty lines behind", |text| format!("{text}\n\n").into()),
    ("blanks behind", |text| text.replace('\n', " \n").into()),
];

/// A kind of file: its name in the directory of the test, the command that reads it as `$F`, and
/// what that says of variants with another result.
type Kind = (
    &'static str,
    &'static str,
    &'static [(&'static str, &'static str)],
);

const KINDS: &[Kind] = &[
    (
        "environment",
        "$ETCD config show --changed --env-file $F && $ETCD config check --env-file $F -- $MEMBER --cert-file a.crt --key-file a.key",
        &[
            // systemd does not read it either.
            ("marked", "ETCD_MAX_WALS is not set"),
            ("UTF-16", "it may be UTF-16"),
        ],
    ),
    ("yaml", "$ETCD config show --changed --config-file $F", &[]),
    (
        "a.crt",
        "$ETCD config check -- $MEMBER --cert-file $F --key-file a.key",
        &[],
    ),
    (
        "a.key",
        "$ETCD config check -- $MEMBER --cert-file a.crt --key-file $F",
        &[],
    ),
    (
        "ca.crt",
        "$ETCD config check -- $MEMBER --cert-file a.crt --key-file a.key --trusted-ca-file $F",
        &[],
    ),
    (
        "ca.crl",
        "$ETCD config check -- $MEMBER --cert-file a.crt --key-file a.key --trusted-ca-file a.crt --client-crl-file $F",
        &[],
    ),
    (
        "jwt.key",
        "$ETCD config check -- $MEMBER --cert-file a.crt --key-file a.key --auth-token jwt,sign-method=ES256,priv-key=$F",
        &[],
    ),
    (
        "jwt.pub",
        "$ETCD config check -- $MEMBER --cert-file a.crt --key-file a.key --auth-token jwt,sign-method=ES256,pub-key=$F",
        &[],
    ),
    (
        "transaction",
        "$CTL del k >/dev/null && $CTL txn <$F",
        &[
            ("last line open", "EOF"),
            ("old Mac", "line endings"),
            ("UTF-16", "save it as UTF-8"),
        ],
    ),
    (
        "password",
        "$CTL user delete u >/dev/null 2>&1; $CTL user add u --interactive=false <$F &&
            ETCDCTL_USER=u:secret $CTL user get u",
        &[("UTF-16", "save it as UTF-8")],
    ),
];

fn write_files(directory: &Path) {
    let write = |name: &str, text: &str| fs::write(directory.join(name), text).expect("file");
    write("environment", "ETCD_MAX_WALS=7\nETCD_MAX_LEARNERS=2\n");
    write("yaml", "name: n1\nmax-wals: 7\n");
    write(
        "transaction",
        "mod(\"k\") = \"0\"\n\nput k \"v 1\"\nget k\n\nget other\n\n",
    );
    write("password", "secret\n");
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("key");
    let mut params = CertificateParams::new(vec!["127.0.0.1".to_owned()]).expect("name");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![
        KeyUsagePurpose::KeyCertSign,
        KeyUsagePurpose::CrlSign,
        KeyUsagePurpose::DigitalSignature,
    ];
    let certificate = params.self_signed(&key).expect("certificate").pem();
    for name in ["a.crt", "ca.crt"] {
        write(name, &certificate);
    }
    for name in ["a.key", "jwt.key"] {
        write(name, &key.serialize_pem());
    }
    write("jwt.pub", &key.public_key_pem());
    let now = std::time::SystemTime::now();
    let list = CertificateRevocationListParams {
        this_update: now.into(),
        next_update: (now + std::time::Duration::from_secs(86_400)).into(),
        crl_number: SerialNumber::from(vec![1]),
        issuing_distribution_point: None,
        revoked_certs: Vec::new(),
        key_identifier_method: KeyIdMethod::Sha256,
    };
    let list = list.signed_by(&Issuer::new(params, key)).expect("list");
    write("ca.crl", &list.pem().expect("list"));
}

#[test]
fn files_of_any_editor_are_read_or_diagnosed() {
    let member = Member::start(&["--bcrypt-cost=4"]);
    let directory = tempfile::tempdir().expect("directory");
    let directory = directory.path();
    write_files(directory);
    let (client, peer) = (free_port(), free_port());
    let flags = format!(
        "--name=m --data-dir=none --listen-client-urls=https://127.0.0.1:{client} \
         --advertise-client-urls=https://127.0.0.1:{client} --listen-peer-urls=http://127.0.0.1:{peer} \
         --initial-advertise-peer-urls=http://127.0.0.1:{peer} --initial-cluster=m=http://127.0.0.1:{peer}"
    );
    let run = |script: &str, file: &str| -> Output {
        let mut shell = Command::new("sh");
        shell.args(["-c", script]).current_dir(directory);
        shell
            .env_clear()
            .envs(etcd_harness::SYSTEM_CAS)
            .env("F", file)
            .env("MEMBER", &flags);
        shell.env("ETCD", env!("CARGO_BIN_EXE_etcd"));
        shell.env("CTL", env!("CARGO_BIN_EXE_etcdctl"));
        shell.env("ETCDCTL_ENDPOINTS", &member.endpoint);
        shell.env("ETCDCTL_USER", "root:r");
        shell.output().expect("sh")
    };
    let prepared = run(
        "unset ETCDCTL_USER; $CTL user add root:r && $CTL user grant-role root root && $CTL auth enable",
        "",
    );
    assert!(prepared.status.success(), "{prepared:?}");

    let mut wrong = Vec::new();
    for (name, script, named) in KINDS {
        let text = fs::read_to_string(directory.join(name)).expect("file");
        // The output may name the file.
        fs::write(directory.join("variant"), &text).expect("file");
        let clean = run(script, "variant");
        if !clean.status.success() {
            wrong.push(format!("{name}: {clean:?}"));
        }
        for (variant, save) in VARIANTS {
            fs::write(directory.join("variant"), save(&text)).expect("file");
            let output = run(script, "variant");
            let said = [&output.stdout[..], &output.stderr[..]].concat();
            let said = String::from_utf8_lossy(&said);
            let cause = named.iter().find(|(named, _)| named == variant);
            let is_right = match cause {
                Some((_, cause)) => said.contains(cause),
                None => (output.status, &output.stdout) == (clean.status, &clean.stdout),
            };
            if !is_right {
                wrong.push(format!("{name}, {variant}: {said}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n\n"));
}
