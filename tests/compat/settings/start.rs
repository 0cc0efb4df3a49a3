//! Starts one member with a set of settings.

use std::fs;
use std::path::Path;
use std::sync::LazyLock;
use std::time::Duration;

use etcd_harness::{Process, free_port, isolated_command, silent_listener};

use super::options::{BARE, EMPTY, Form, Opt, Options, Setting};

/// What every start has, unless it is under test. The defaults would use well-known ports.
const BASE: [(&str, &str); 8] = [
    ("name", "m"),
    ("data-dir", "data"),
    ("listen-client-urls", "http://127.0.0.1:$CLIENT"),
    ("advertise-client-urls", "http://127.0.0.1:$CLIENT"),
    ("listen-peer-urls", "http://127.0.0.1:$PEER"),
    ("initial-advertise-peer-urls", "http://127.0.0.1:$PEER"),
    ("distributed-tracing-address", "127.0.0.1:$SILENT"),
    ("unsafe-no-fsync", "true"),
];
/// Another process can take a port between its choice and its use.
const ATTEMPTS: usize = 3;

/// A self-signed certificate and its key.
static CERTIFICATE: LazyLock<[String; 2]> = LazyLock::new(|| {
    // The key also signs tokens with ES256.
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let params = rcgen::CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    [params.self_signed(&key).unwrap().pem(), key.serialize_pem()]
});

/// Whether a new member becomes ready with these settings, which have the same form.
pub(super) fn start(
    programs: &Path,
    options: &Options,
    settings: &[Setting<'_>],
    timeout: Duration,
) -> Result<(), String> {
    let form = settings.first().map_or(Form::Flag, |setting| setting.form);
    let mut parts: Vec<_> = settings.iter().flat_map(|it| it.parts.clone()).collect();
    for (name, text) in BASE {
        let is_same = |option: &Opt| option.name.trim_start_matches("experimental-") == name;
        if !parts.iter().any(|(option, _)| is_same(option)) {
            let option = options.get(name);
            parts.push((option, option.render(form, text)));
        }
    }
    for _ in 1..ATTEMPTS {
        match attempt(programs, form, &parts, timeout) {
            Err(error) if error.to_lowercase().contains("address already in use") => {}
            result => return result,
        }
    }
    attempt(programs, form, &parts, timeout)
}

fn attempt(
    programs: &Path,
    form: Form,
    parts: &[(&Opt, String)],
    timeout: Duration,
) -> Result<(), String> {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    let (_listener, silent) = silent_listener();
    let placeholders = [
        ("$CLIENT", free_port().to_string()),
        ("$PEER", free_port().to_string()),
        ("$SILENT", silent.to_string()),
        ("$DIRECTORY", directory.display().to_string()),
        (EMPTY, String::new()),
    ];
    let mut command = isolated_command(&programs.join("etcd"), directory);
    let mut keys = Vec::new();
    for (option, value) in parts {
        let mut value = value.clone();
        for (placeholder, text) in &placeholders {
            value = value.replace(placeholder, text);
        }
        if value.contains("$FREE") {
            value = value.replace("$FREE", &free_port().to_string());
        }
        if value.contains(".pem") {
            fs::write(directory.join("cert.pem"), &CERTIFICATE[0]).unwrap();
            fs::write(directory.join("key.pem"), &CERTIFICATE[1]).unwrap();
        }
        let name = &option.name;
        match form {
            Form::Flag if value == BARE => _ = command.arg(format!("--{name}")),
            Form::Flag => _ = command.arg(format!("--{name}={value}")),
            Form::Variable => {
                let name = name.to_uppercase().replace('-', "_");
                command.env(format!("ETCD_{name}"), value);
            }
            Form::Yaml => keys.push((option.key.split('.').collect(), value)),
        }
    }
    if form == Form::Yaml {
        fs::write(directory.join("etcd.yml"), yaml(keys)).unwrap();
        command.arg("--config-file=etcd.yml");
    }
    Process::spawn(&mut command).wait_until_ready(timeout)
}

/// A file in block style, as people write it.
fn yaml(mut keys: Vec<(Vec<&str>, String)>) -> String {
    keys.sort();
    let mut text = String::new();
    let mut previous: &[&str] = &[];
    for (path, value) in &keys {
        let shared = path.iter().zip(previous).take_while(|(a, b)| a == b);
        for (depth, key) in path.iter().enumerate().skip(shared.count()) {
            text += &format!("\n{}{key}:", "  ".repeat(depth));
        }
        text += &format!(" {value}");
        previous = path;
    }
    text + "\n"
}
