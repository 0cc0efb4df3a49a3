//! Generated chains get the verdicts of Go's library, from the verifiers and in handshakes; see
//! `tests/x509`.
//!
//! `X509_SEEDS=FROM..TO` selects the chains.

use std::collections::{BTreeMap, HashSet};
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use serde::Deserialize;
use tokio::net::UnixStream;

use super::super::chain::Trust;
use super::super::fuzz::verify_chain;
use super::super::verify::{Allowed, ClientVerifier, NamedVerifier, ServerVerifier};
use super::*;

/// What etcd 3.7.5 is built with. Go downloads it.
const TOOLCHAIN: &str = "go1.26.8";
const QUICK_SEEDS: u64 = 3000;
/// Chains that also go through the fuzz target, whose assertions must hold for them.
const FUZZED_ONE_IN: u64 = 29;

/// A line of the generator's output, which describes the fields.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Report {
    seed: u64,
    variations: Vec<String>,
    differences: Option<Vec<String>>,
    now: u64,
    host: String,
    roots: Vec<String>,
    sent: Vec<String>,
    as_server: String,
    as_client: String,
    same_text: bool,
    common_name: Option<String>,
    has_host: bool,
    handshake: u16,
}

/// For the roles of server and client.
type Verdicts = [Result<(), String>; 2];

fn decode(encoded: &[String]) -> Vec<CertificateDer<'static>> {
    let decode = |text| BASE64_STANDARD.decode(text).unwrap().into();
    encoded.iter().map(decode).collect()
}

impl Report {
    fn verify(&self) -> Verdicts {
        let provider = Protocol::default().provider().unwrap();
        let algorithms = provider.signature_verification_algorithms;
        let trust = || {
            let mut trust = Trust::new(algorithms);
            for root in decode(&self.roots) {
                let _ = trust.add(root);
            }
            trust
        };
        let of_servers = ServerVerifier {
            alternative_name: None,
            trust: Some(trust().into_lazy()),
            allowed: Allowed::Any,
            algorithms,
        };
        let of_clients = ClientVerifier::new(trust(), HashSet::new(), Allowed::Any, algorithms);
        let sent = decode(&self.sent);
        let now = UnixTime::since_unix_epoch(Duration::from_secs(self.now));
        let text = |error: rustls::Error| handshake_error_text(&io::Error::other(error));
        let of_servers = NamedVerifier::new(Arc::new(of_servers), &self.host);
        let ignored = ServerName::try_from("ignored").unwrap();
        let as_server = of_servers.verify_server_cert(&sent[0], &sent[1..], &ignored, &[], now);
        let as_client = of_clients.verify_client_cert(&sent[0], &sent[1..], now);
        [as_server.map(drop), as_client.map(drop)].map(|it| it.map_err(text))
    }

    /// Loads the trusted certificates from a file, and lets the generator present the chain.
    async fn shake_hands(&self, files: &Files) -> Verdicts {
        let block = |it| format!("-----BEGIN CERTIFICATE-----\n{it}\n-----END CERTIFICATE-----\n");
        let blocks: Vec<_> = self.roots.iter().map(block).collect();
        fs::write(files.path("ca.crt"), blocks.concat()).unwrap();
        let dial = async || UnixStream::connect(files.path("socket")).await.unwrap();
        let as_server = async {
            let stream = dial().await;
            let client = Client::load(ClientOptions {
                trusted_ca_file: Some(files.path("ca.crt")),
                ..ClientOptions::default()
            });
            let client = client.map_err(|it| it.to_string())?;
            let connected = client.connect(&self.host, stream, "h2").await;
            connected.map(drop).map_err(|it| it.to_string())
        };
        let as_client = async {
            let stream = dial().await;
            let server = Server::load(files.mutual()).map_err(|it| it.to_string())?;
            let accepted = TlsAcceptor::from(server.config().await.unwrap())
                .accept(stream)
                .await;
            accepted.map(drop).map_err(|it| handshake_error_text(&it))
        };
        [Box::pin(as_server).await, Box::pin(as_client).await]
    }

    /// Returns what to count the verdict as, or how it differs from Go's.
    fn compare(
        &self,
        role: &str,
        theirs: &str,
        ours: &Result<(), String>,
    ) -> Result<String, String> {
        let known = self.differences.iter().flatten().next().map(String::as_str);
        match (theirs, ours, known) {
            ("", Ok(()), _) => Ok("accepted".to_owned()),
            ("", Err(_), Some(difference)) if is_documented(difference) => {
                Ok(format!("only Go accepts: {difference}"))
            }
            (_, Err(ours), _)
                if !theirs.is_empty() && (!self.same_text || ours.ends_with(theirs)) =>
            {
                Ok("rejected".to_owned())
            }
            _ => Err(format!("as {role}, Go says {theirs:?}, we say {ours:?}")),
        }
    }

    /// Compares what allow lists and user names are based on.
    fn compare_names(&self) -> Option<String> {
        let own = &decode(&self.sent[..1])[0];
        let ours = Certificate::parse(own).map(|it| {
            let common_name = it.common_name().unwrap_or_default();
            (common_name, it.has_allowed_name(&self.host))
        });
        let theirs = self.common_name.clone().map(|name| (name, self.has_host));
        (ours.as_ref().ok() != theirs.as_ref())
            .then(|| format!("Go reads {theirs:?}, we read {ours:?}"))
    }
}

fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

fn is_documented(difference: &str) -> bool {
    let page = fs::read_to_string(repository().join("docs/reference/compatibility.md"));
    page.unwrap().contains(difference)
}

fn run(command: &mut Command) {
    let output = command.output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command:?}: {errors}");
}

/// `None` without Go, which is reported.
fn build_generator() -> Option<PathBuf> {
    let tests = repository().join("tests");
    let go = || {
        let mut go = Command::new("go");
        go.current_dir(tests.join("x509"));
        go.env("GOTOOLCHAIN", TOOLCHAIN).env("CGO_ENABLED", "0");
        go
    };
    if !go()
        .arg("version")
        .output()
        .is_ok_and(|it| it.status.success())
    {
        run(Command::new(tests.join("skip")).args([
            "certificate chains compared with Go's library",
            "install micromamba, or Go 1.27 or newer, with a network",
        ]));
        return None;
    }
    let program = std::env::current_exe()
        .unwrap()
        .with_file_name("x509-chains");
    run(go().args(["build", "-buildvcs=false", "-o"]).arg(&program));
    Some(program)
}

#[tokio::test]
async fn generated_chains_get_the_verdicts_of_go() {
    let Some(program) = build_generator() else {
        return;
    };
    let seeds = std::env::var("X509_SEEDS").unwrap_or(format!("0..{QUICK_SEEDS}"));
    let (from, to) = seeds.split_once("..").expect("X509_SEEDS=FROM..TO");
    let total = to.parse::<u64>().unwrap() - from.parse::<u64>().unwrap();
    let files = Files::new();
    let mut generator = Command::new(program)
        .args(["-from", from, "-to", to, "-socket"])
        .arg(files.path("socket"))
        .env_remove("GODEBUG")
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let (mut counts, mut failures) = (BTreeMap::<String, u64>::new(), Vec::new());
    for line in BufReader::new(generator.stdout.take().unwrap()).lines() {
        let line = line.unwrap();
        let report: Report = serde_json::from_str(&line).unwrap();
        let (how, [as_server, as_client]) = match report.handshake {
            0 => ("verifier", report.verify()),
            _ => ("handshake", report.shake_hands(&files).await),
        };
        let mut found = Vec::from_iter(report.compare_names());
        for (role, theirs, ours) in [
            ("server", &report.as_server, as_server),
            ("client", &report.as_client, as_client),
        ] {
            match report.compare(role, theirs, &ours) {
                Ok(outcome) => {
                    *counts
                        .entry(format!("{how}, {role}, {outcome}"))
                        .or_default() += 1
                }
                Err(difference) => found.push(difference),
            }
        }
        if report.seed.is_multiple_of(FUZZED_ONE_IN) {
            let all = [decode(&report.roots), decode(&report.sent)];
            let [roots, sent] = all
                .each_ref()
                .map(|it| Vec::from_iter(it.iter().map(|der| &der[..])));
            verify_chain(&roots, &sent, report.seed.is_multiple_of(2));
        }
        let (seed, variations) = (report.seed, &report.variations);
        failures.extend(
            found
                .iter()
                .map(|it| format!("seed {seed} {variations:?}, {how}: {it}")),
        );
        if total == 1 {
            println!("{line}");
        }
    }
    let status = generator.wait().unwrap();
    println!("{counts:#?}");
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    assert!(status.success(), "the generator has failed");
    for (how, share) in [("verifier", 4), ("handshake", 150)] {
        for outcome in [
            "server, accepted",
            "server, rejected",
            "client, accepted",
            "client, rejected",
        ] {
            let count = counts.get(&format!("{how}, {outcome}")).unwrap_or(&0);
            assert!(
                total < QUICK_SEEDS || *count >= total / share,
                "too few: {how}, {outcome}"
            );
        }
    }
}
