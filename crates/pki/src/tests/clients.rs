//! Random CAs of an operator and random rotations. After every step, OpenSSL, Go and rustls connect
//! with every valid credential, and none reaches the peer port. Seeds are chosen as in `model`.

use std::fs;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Arc, LazyLock};

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ClientConnection, RootCertStore, ServerConnection, StreamOwned};

use super::model::seeds;
use super::{TestHost, generated};
use crate::{Authority, DAY, Issued, Leaf, Pair, Pkcs12Cipher, Role, Stage, names, now, rehearse};
use etcd_base::types::BoxError;
use etcd_platform::tls::{self, ServerOptions};

const SEEDS: u64 = 2;
const ROTATIONS: usize = 4;
const GREETING: &str = "connected\n";

fn run(command: &mut Command) -> Result<String, BoxError> {
    let output = command.stdin(Stdio::null()).output()?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    if output.status.success() {
        Ok(text(&output.stdout))
    } else {
        Err(text(&output.stderr).into())
    }
}

fn openssl(directory: &Path, arguments: &str) -> Result<String, BoxError> {
    run(Command::new("openssl")
        .current_dir(directory)
        .args(arguments.split_whitespace()))
}

fn skip(what: &str, remedy: &str) {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/skip");
    run(Command::new(script).args([what, remedy])).unwrap();
}

/// Reports the test as skipped if OpenSSL is missing.
fn has_openssl() -> bool {
    let is_installed = openssl(Path::new("/"), "version").is_ok();
    if !is_installed {
        skip("certificates with OpenSSL", "apt-get install openssl");
    }
    is_installed
}

/// `None` without Go, which is reported.
static GO_CLIENT: LazyLock<Option<PathBuf>> = LazyLock::new(|| {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR"));
    if run(&mut Command::new(directory.join("../../tests/has-go"))).is_err() {
        skip("certificates with Go's client", "install Go");
        return None;
    }
    let program = std::env::current_exe()
        .unwrap()
        .with_file_name("pki-connect");
    let mut build = Command::new("go");
    let build = build
        .args(["build", "-o"])
        .arg(&program)
        .env("CGO_ENABLED", "0");
    run(build.arg(directory.join("src/tests/connect.go"))).unwrap();
    Some(program)
});

/// Returns the address of a listener that greets every client that it accepts.
fn listen(options: ServerOptions) -> (String, Arc<tls::Server>) {
    let (listener, server) = (
        TcpListener::bind("127.0.0.1:0").unwrap(),
        tls::Server::load(options).unwrap(),
    );
    let (address, own) = (listener.local_addr().unwrap().to_string(), server.clone());
    std::thread::spawn(move || {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_time().build().unwrap();
        for socket in listener.incoming().flatten() {
            socket.set_nodelay(true).unwrap();
            let config = runtime.block_on(own.config()).unwrap();
            let mut stream = StreamOwned::new(ServerConnection::new(config).unwrap(), socket);
            let _ = stream.write_all(GREETING.as_bytes());
            stream.conn.send_close_notify();
            let _ = stream.flush();
        }
    });
    (address, server)
}

/// What each library receives.
fn connect(address: &str, ca: &Path, pair: &Path) -> Vec<(&'static str, Result<String, BoxError>)> {
    let (ca_file, file) = (ca.display(), pair.display());
    let arguments = format!(
        "s_client -quiet -connect {address} -verify_return_error -verify_ip 127.0.0.1 -no-CApath -no-CAstore -CAfile {ca_file} \
         -cert {file} -key {file} -cert_chain {file}"
    );
    let with_rustls = || -> Result<String, BoxError> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(CertificateDer::pem_file_iter(ca)?.flatten());
        let chain = CertificateDer::pem_file_iter(pair)?.flatten().collect();
        let config = ClientConfig::builder_with_provider(
            rustls::crypto::aws_lc_rs::default_provider().into(),
        )
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_client_auth_cert(chain, PrivateKeyDer::from_pem_file(pair)?)?;
        let (connection, mut text) = (
            ClientConnection::new(config.into(), "127.0.0.1".try_into()?)?,
            String::new(),
        );
        StreamOwned::new(connection, TcpStream::connect(address)?).read_to_string(&mut text)?;
        Ok(text)
    };
    let mut results = vec![
        ("OpenSSL", openssl(Path::new("/"), &arguments)),
        ("rustls", with_rustls()),
    ];
    results.extend(GO_CLIENT.iter().map(|go| {
        (
            "Go",
            run(Command::new(go).arg(address).args([ca, pair, pair])),
        )
    }));
    results
}

/// An operator's PKI, in files that OpenSSL has made.
struct Operator {
    random: StdRng,
    directory: tempfile::TempDir,
    /// The CA certificates, each with the CAs above it.
    chains: Vec<Vec<usize>>,
}

impl Operator {
    fn create(&mut self, parent: Option<usize>) -> usize {
        let number = self.chains.len();
        let mut pick = |choices: &[&'static str]| *choices.choose(&mut self.random).unwrap();
        let key = pick(&[
            "ec:P-256", "ec:P-256", "ec:P-384", "ec:P-521", "rsa:2048", "ed25519",
        ]);
        let key = key.replace("ec:", "ec -pkeyopt ec_paramgen_curve:");
        let digest = pick(&["sha256", "sha384", "sha512"]);
        let length = pick(&["", "", "", ",pathlen:0", ",pathlen:1", ",pathlen:2"]);
        let usages = pick(
            &[
                &[""; 9][..],
                &["clientAuth", "serverAuth", "serverAuth,clientAuth"],
            ]
            .concat(),
        );
        let usages = if usages.is_empty() {
            String::new()
        } else {
            format!("-addext extendedKeyUsage={usages}")
        };
        let signer = parent.map_or(String::new(), |it| format!("-CA {it}.crt -CAkey {it}.key"));
        let arguments = format!(
            "req -x509 -config /dev/null -newkey {key} -nodes -{digest} -days 9 -subj /O=operator/CN=ca{number} {signer} \
             -addext basicConstraints=critical,CA:TRUE{length} -addext keyUsage=critical,keyCertSign,cRLSign {usages} \
             -addext subjectKeyIdentifier=hash -addext authorityKeyIdentifier=keyid -keyout {number}.key -out {number}.crt"
        );
        openssl(self.directory.path(), &arguments).unwrap();
        let above = parent.map(|it| self.chains[it].clone()).unwrap_or_default();
        self.chains.push([vec![number], above].concat());
        number
    }

    fn certificates(&self, numbers: impl IntoIterator<Item = usize>) -> String {
        let read =
            |it| fs::read_to_string(self.directory.path().join(format!("{it}.crt"))).unwrap();
        numbers.into_iter().map(read).collect()
    }

    /// A new CA, usually below an earlier one, which may be in use.
    fn authority(&mut self) -> Authority {
        let roots: Vec<_> = self
            .chains
            .iter()
            .filter(|it| it.len() == 1)
            .map(|it| it[0])
            .collect();
        let mut parent = match self.random.random_range(0..8) {
            0 => None,
            1 | 2 if !roots.is_empty() => Some(self.random.random_range(0..self.chains.len())),
            3..=6 if !roots.is_empty() => roots.last().copied(),
            _ => Some(self.create(None)),
        };
        if self.random.random_bool(0.2) {
            parent = Some(self.create(parent));
        }
        let number = self.create(parent);
        let mut chain = self.chains[number].clone();
        if self.random.random_bool(0.2) {
            chain[1..].reverse();
        }
        let path = |suffix| self.directory.path().join(format!("{number}.{suffix}"));
        fs::write(path("chain"), self.certificates(chain)).unwrap();
        Authority::import(&path("chain"), &path("key"), now()).unwrap()
    }

    fn authorities(&mut self) -> (Authority, Authority) {
        if self.random.random_bool(0.35) {
            generated(now())
        } else {
            (self.authority(), self.authority())
        }
    }
}

struct World {
    operator: Operator,
    host: TestHost,
    /// The client port and the peer port.
    ports: [(String, Arc<tls::Server>); 2],
    /// The generation of each application's certificate.
    applications: Vec<String>,
}

impl World {
    fn path(&self, name: &str) -> PathBuf {
        self.host.directory.path().join(name)
    }

    fn write_pair(&self, name: &str, pair: &Pair) -> PathBuf {
        fs::write(self.path(name), format!("{}{}", pair.key, pair.chain)).unwrap();
        self.path(name)
    }

    fn issue(&mut self) {
        let name = format!("app{}", self.applications.len());
        let generation = self.host.change(|state| {
            let pair = state
                .client_authority()
                .unwrap()
                .issue(Role::User(&name), now(), DAY)
                .unwrap();
            let (leaf, generation) = (
                Leaf::of(&pair.chain).unwrap(),
                state.registry.active().unwrap().0.clone(),
            );
            self.write_pair(&name, &pair);
            fs::write(
                self.path(&format!("{name}.ca")),
                state.registry.server_trust(),
            )
            .unwrap();
            fs::write(
                self.path(&format!("{name}.browser")),
                state.browser_trust(&leaf, "").unwrap(),
            )
            .unwrap();
            let issued = Issued {
                created: None,
                name: name.clone(),
                kind: "pem".to_owned(),
                generation: generation.clone(),
                not_after: leaf.not_after,
                revoked: false,
            };
            state.registry.certificates.insert(leaf.serial, issued);
            generation
        });
        self.applications.push(generation);
    }

    fn check(&self) {
        self.ports
            .iter()
            .for_each(|(_, server)| server.reload().unwrap());
        let (store, [(clients, _), (peers, _)]) = (&self.host.store, &self.ports);
        assert_eq!(
            store.refresh(now()).unwrap(),
            [""; 0],
            "nothing is renewed before it is due"
        );
        assert!(self.host.accepts_peer(&store.path(names::PEER_CERT)));
        let registry = store.state().unwrap().registry;
        let valid = self
            .applications
            .iter()
            .enumerate()
            .filter(|(_, it)| registry.generations[*it].stage < Stage::Retired);
        for (number, generation) in valid {
            let pair = self.path(&format!("app{number}"));
            let is_active = generation == registry.active().unwrap().0;
            for trust in ["ca"].into_iter().chain(is_active.then_some("browser")) {
                for (library, result) in connect(clients, &pair.with_extension(trust), &pair) {
                    assert_eq!(
                        result.as_deref().map_err(ToString::to_string),
                        Ok(GREETING),
                        "{library} as app{number} with its {trust} file"
                    );
                }
            }
            // With every certificate that it could get hold of.
            let public = self.operator.certificates(0..self.operator.chains.len());
            let crossed: String = registry
                .generations
                .values()
                .flat_map(|it| it.cross_signed.values().cloned())
                .collect();
            fs::write(
                self.path("intruder"),
                fs::read_to_string(&pair).unwrap() + &public + &crossed,
            )
            .unwrap();
            let roots = fs::read_to_string(store.path(names::PEER_CA)).unwrap() + &public;
            fs::write(self.path("peers.ca"), roots).unwrap();
            for (library, result) in connect(peers, &self.path("peers.ca"), &self.path("intruder"))
            {
                assert_ne!(
                    result.as_deref().map_err(ToString::to_string),
                    Ok(GREETING),
                    "{library} as app{number} on the peer port"
                );
            }
        }
    }

    /// Returns whether it was accepted.
    fn rotate(&mut self) -> bool {
        let authorities = self.operator.authorities();
        let add = self.host.store.update(now(), |state| {
            state.add_generation(&authorities, false, now())
        });
        if let Err(error) = add {
            println!("refused: {error}");
            return false;
        }
        self.check();
        while let Some(step) = self
            .host
            .store
            .state()
            .unwrap()
            .registry
            .next_rotation_step()
        {
            self.host.change(|state| state.rotate(&step));
            self.check();
        }
        true
    }
}

/// Returns the number of rotations that were accepted.
async fn simulate(seed: u64) -> usize {
    println!("seed {seed}");
    let mut operator = Operator {
        random: StdRng::seed_from_u64(seed),
        directory: tempfile::tempdir().unwrap(),
        chains: Vec::new(),
    };
    let mut drawn = std::iter::repeat_with(|| operator.authorities());
    let first = drawn.find(|it| rehearse(it, &[].into()).is_ok()).unwrap();
    let host = TestHost::initial_member(&first, now()).await;
    let ports = [
        (names::SERVER_CERT, names::CLIENT_CA),
        (names::PEER_CERT, names::PEER_CA),
    ]
    .map(|(cert, ca)| {
        let options = host.listener(cert, ca);
        listen(ServerOptions {
            key_file: options.cert_file.with_extension("key"),
            ..options
        })
    });
    let (mut world, mut accepted) = (
        World {
            operator,
            host,
            ports,
            applications: Vec::new(),
        },
        0,
    );
    for _ in 0..ROTATIONS {
        if world.operator.random.random_bool(0.7) {
            world.issue();
        }
        accepted += usize::from(world.rotate());
        if world.operator.random.random_bool(0.25) {
            world.host.change(|state| {
                state.rotate(&(state.registry.active().unwrap().0.clone(), Stage::Retired))
            });
        }
        world.check();
    }
    accepted
}

#[tokio::test]
async fn every_library_connects_with_every_valid_credential() {
    if !has_openssl() {
        return;
    }
    let mut accepted = 0;
    for seed in seeds(SEEDS) {
        accepted += simulate(seed).await;
    }
    assert!(
        accepted >= seeds(SEEDS).count(),
        "only {accepted} rotations were accepted"
    );
}

#[tokio::test]
async fn a_browser_trusts_the_ca_only_for_the_cluster() {
    if !has_openssl() {
        return;
    }
    let host = TestHost::initial_member(&generated(now()), now()).await;
    let (state, directory) = (host.store.state().unwrap(), host.directory.path());
    let authority = state.client_authority().unwrap();
    let user = authority.issue(Role::User("alice"), now(), DAY).unwrap();
    let trust = state
        .browser_trust(&Leaf::of(&user.chain).unwrap(), "")
        .unwrap();
    assert_eq!(
        state
            .browser_trust(&Leaf::of(&user.chain).unwrap(), &trust)
            .unwrap(),
        trust
    );
    fs::write(directory.join("trust"), trust).unwrap();
    for (name, is_trusted) in [
        ("first", true),
        ("::1", true),
        ("example.com", false),
        ("bank.first", false),
        ("192.0.2.1", false),
    ] {
        let site = authority
            .issue(Role::Server("site", &[name.to_owned()].into()), now(), DAY)
            .unwrap();
        fs::write(directory.join("site"), site.chain).unwrap();
        let verified = openssl(directory, "verify -purpose sslserver -CAfile trust site");
        assert_eq!(verified.is_ok(), is_trusted, "{name}: {verified:?}");
    }
    for (cipher, named) in [
        (Pkcs12Cipher::Aes256, "AES-256-CBC"),
        (Pkcs12Cipher::TripleDes, "3-KeyTripleDES"),
    ] {
        fs::write(
            directory.join("p12"),
            user.to_pkcs12("alice", "secret", cipher).unwrap(),
        )
        .unwrap();
        let content = openssl(directory, "pkcs12 -in p12 -passin pass:secret -nodes").unwrap();
        assert!(
            content.contains(&user.chain) && content.contains("PRIVATE KEY"),
            "{content}"
        );
        let mut info = Command::new("openssl");
        let info = info
            .current_dir(directory)
            .args("pkcs12 -in p12 -passin pass:secret -info -noout".split(' '));
        assert!(String::from_utf8_lossy(&info.output().unwrap().stderr).contains(named));
    }
}
