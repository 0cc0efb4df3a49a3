//! Tests with real stores and agents, which listen on loopback in place of the member's relay.

mod callers;
mod clients;
mod model;

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, KeyUsagePurpose,
};
use tokio::net::TcpListener;

use super::*;
use etcd_platform::net::Stream;
use etcd_platform::tls::{self, Roots, ServerOptions};

struct NoMember;

impl LocalMember for NoMember {
    fn describe(&self, _: &mut HostDetails) {}

    async fn overview(&self) -> Result<Overview, String> {
        Ok(Overview::default())
    }

    async fn settings(&self, task: serde_json::Value) -> Result<serde_json::Value, String> {
        Ok(task)
    }
}

struct TestHost {
    directory: tempfile::TempDir,
    store: PkiStore,
    details: HostDetails,
    key: HostKey,
}

impl TestHost {
    async fn new(name: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let store = PkiStore::new(directory.path().join("cluster"));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let details = HostDetails {
            name: name.to_owned(),
            peer_address: listener.local_addr().unwrap().to_string(),
            names: ["127.0.0.1".to_owned(), "::1".to_owned(), name.to_owned()].into(),
            ..HostDetails::default()
        };
        let agent = Agent::new(store.clone(), NoMember);
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                stream.set_nodelay(true).unwrap();
                let agent = Arc::clone(&agent);
                tokio::spawn(async move { agent.connection(Stream::Tcp(stream)).await });
            }
        });
        let key = HostKey::generate().unwrap();
        Self {
            directory,
            store,
            details,
            key,
        }
    }

    async fn initial_member(authorities: &(Authority, Authority), now: i64) -> Self {
        let host = Self::new("first").await;
        host.store
            .create(host.details.clone(), authorities, now)
            .unwrap();
        host
    }

    fn change<T>(&self, change: impl FnOnce(&mut PkiState) -> T) -> T {
        self.store.update(now(), |state| Ok(change(state))).unwrap()
    }

    fn invite(&self, uses: usize, seconds: i64) -> Token {
        self.change(|state| {
            let id = state.invite(uses, now() + seconds);
            state.token(&id, &[]).unwrap()
        })
    }

    async fn join(&self, token: &Token) -> Result<(), Error> {
        let address = &token.addresses[0];
        let checked = check(address, token, &self.key, &self.details.peer_address).await?;
        assert_eq!(checked.callback_error, None);
        enroll(
            address,
            token,
            (&self.store, &self.key),
            self.details.clone(),
        )
        .await
    }

    /// The options of one of its member's listeners.
    fn listener(&self, cert: &str, ca: &str) -> ServerOptions {
        ServerOptions {
            cert_file: self.store.path(cert),
            trusted_ca_file: Some(self.store.path(ca)),
            crl_file: Some(self.store.path(names::REVOKED)),
            ..ServerOptions::default()
        }
    }

    fn accepts_client(&self, cert: &Path) -> bool {
        tls::client_rejections(
            cert,
            &self.listener(names::SERVER_CERT, names::CLIENT_CA),
            &[],
        )
        .is_empty()
    }

    fn accepts_peer(&self, cert: &Path) -> bool {
        tls::client_rejections(cert, &self.listener(names::PEER_CERT, names::PEER_CA), &[])
            .is_empty()
    }

    fn is_verified_by(&self, ca: &Path) -> bool {
        let listener = self.listener(names::SERVER_CERT, names::CLIENT_CA);
        tls::server_rejections(&listener, &["127.0.0.1"], Roots::File(ca)).is_empty()
    }
}

fn generated(now: i64) -> (Authority, Authority) {
    (
        Authority::generate("peer", now).unwrap(),
        Authority::generate("client", now).unwrap(),
    )
}

#[tokio::test]
async fn certificates_renew_locally_after_any_delay_or_corruption() {
    let past = now() - 730 * DAY;
    let host = TestHost::initial_member(&generated(past), past).await;
    let (store, peer) = (&host.store, host.store.path(names::PEER_CERT));
    let all = [names::PEER_CERT, names::SERVER_CERT, names::ADMIN_CERT];
    assert_eq!(store.refresh(past + 182 * DAY).unwrap(), [""; 0]);
    assert!(!host.accepts_peer(&peer));

    let old_key = fs::read(store.path(names::PEER_KEY)).unwrap();
    assert_eq!(store.refresh(now()).unwrap(), all);
    assert!(host.accepts_peer(&peer) && host.is_verified_by(&store.path(names::SERVER_CA)));
    assert_ne!(fs::read(store.path(names::PEER_KEY)).unwrap(), old_key);
    // A clock that was ahead, and one that is far behind.
    assert_eq!(store.refresh(now() + 183 * DAY).unwrap(), all);
    assert_eq!(store.refresh(now()).unwrap(), all);
    assert_eq!(store.refresh(0).unwrap(), [""; 0]);
    let error = store.state().unwrap().check_unexpired(0).unwrap_err();
    assert!(error.to_string().contains("correct the clock"), "{error}");
    assert_eq!(store.refresh(now()).unwrap(), [""; 0]);

    // A crash between the replacement of a key and of its certificate.
    fs::write(store.path(names::PEER_KEY), old_key).unwrap();
    fs::remove_file(store.path(names::CLIENT_CA)).unwrap();
    fs::write(store.path(names::REVOKED), "junk").unwrap();
    assert_eq!(
        store.refresh(now()).unwrap(),
        [names::CLIENT_CA, names::REVOKED, names::PEER_CERT]
    );
}

#[tokio::test]
async fn only_the_private_directory_has_the_ca_keys() {
    let authorities = generated(now());
    let host = TestHost::initial_member(&authorities, now()).await;
    let mode = |name| {
        fs::metadata(host.store.path(name))
            .unwrap()
            .permissions()
            .mode()
            & 0o777
    };
    assert_eq!(
        [
            mode("private"),
            mode("private/state.json"),
            mode("private/host.key")
        ],
        [0o700, 0o600, 0o600]
    );
    for authority in [authorities.0, authorities.1] {
        let key = authority.to_pair().key;
        let secret = key.lines().nth(2).unwrap();
        assert!(
            fs::read_to_string(host.store.path("private/state.json"))
                .unwrap()
                .contains(secret)
        );
        for entry in fs::read_dir(host.store.directory()).unwrap() {
            let contents = fs::read(entry.unwrap().path()).unwrap_or_default();
            assert!(!String::from_utf8_lossy(&contents).contains(secret));
        }
    }
}

#[tokio::test]
async fn a_token_survives_reformatting_and_typos_are_detected() {
    let token = TestHost::initial_member(&generated(now()), now())
        .await
        .invite(1, 60);
    let text = token.to_string();
    let (head, tail) = text.split_at(40);
    let saved = [
        format!("\u{feff}{text}\r\n"),
        format!("  etcd cluster join '{text}'\n"),
        format!("root@etcd1-prod:~# etcd cluster join {text}"),
        format!("{head}\n  {tail}"),
    ];
    for saved in saved {
        assert!(
            Token::parse(saved.as_bytes()).unwrap() == token,
            "{saved:?}"
        );
    }
    let marked = format!("\u{feff}{text}\r\n");
    let wide = Vec::from_iter(marked.encode_utf16().flat_map(u16::to_le_bytes));
    assert!(Token::parse(&wide).unwrap() == token);
    assert_eq!(Token::parse(&wide[2..]).err(), Some(TokenError::NotText));
    for at in 0..text.len() {
        let mut typo = text.clone();
        typo.replace_range(at..=at, if &text[at..=at] == "A" { "B" } else { "A" });
        assert!(
            Token::parse(typo.as_bytes()).is_err() && Token::parse(&text.as_bytes()[..at]).is_err(),
            "{at}"
        );
    }
}

#[tokio::test]
async fn a_rejected_token_reports_the_reason_and_changes_nothing() {
    let first = TestHost::initial_member(&generated(now()), now()).await;
    let stranger = TestHost::initial_member(&generated(now()), now()).await;
    let (used, expired, revoked) = (first.invite(1, 60), first.invite(1, 0), first.invite(1, 60));
    first.change(|state| {
        state
            .registry
            .invitations
            .get_mut(revoked.id())
            .unwrap()
            .revoked = true
    });
    let second = TestHost::new("second").await;
    second.join(&used).await.unwrap();
    second
        .join(&used)
        .await
        .expect("a repetition is not a second use");
    let (mut foreign, mut guessed) = (stranger.invite(1, 60), stranger.invite(1, 60));
    foreign.addresses.clone_from(&used.addresses);
    (guessed.addresses, guessed.fingerprint) = (used.addresses.clone(), used.fingerprint.clone());

    let before = first.store.state().unwrap().registry;
    let third = TestHost::new("third").await;
    let cases = [
        (used, "used up"),
        (expired, "expired at"),
        (revoked, "revoked"),
        (foreign, "was not sent"),
        (guessed, "unknown"),
    ];
    for (token, reason) in cases {
        let error = third.join(&token).await.unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
        assert!(!third.store.directory().exists());
        // Also without the check.
        let scratch = TestHost::new("scratch").await;
        let error = enroll(
            &token.addresses[0],
            &token,
            (&scratch.store, &scratch.key),
            scratch.details.clone(),
        )
        .await;
        assert!(error.unwrap_err().to_string().contains(reason));
    }
    assert_eq!(first.store.state().unwrap().registry, before);
    let error = synchronize(&stranger.store, &first.details.peer_address)
        .await
        .unwrap_err();
    assert!(error.to_string().contains("not enrolled"), "{error}");
}

#[tokio::test]
async fn imported_cas_must_be_usable_and_separate() {
    let directory = tempfile::tempdir().unwrap();
    let params = |name: &str| {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params
    };
    let root = CertifiedIssuer::self_signed(params("root"), KeyPair::generate().unwrap()).unwrap();
    let import = |chain: String, key: &KeyPair| {
        let (cert_file, key_file) = (
            directory.path().join("ca.crt"),
            directory.path().join("ca.key"),
        );
        fs::write(
            &cert_file,
            format!("\u{feff}{}", chain.replace('\n', "\r\n")),
        )
        .unwrap();
        fs::write(&key_file, key.serialize_pem()).unwrap();
        Authority::import(&cert_file, &key_file, now())
    };
    let intermediate = |params: CertificateParams| {
        let key = KeyPair::generate().unwrap();
        import(
            params.signed_by(&key, &root).unwrap().pem() + &root.pem(),
            &key,
        )
    };
    let unfit = |change: fn(&mut CertificateParams)| {
        let mut params = params("unfit");
        change(&mut params);
        intermediate(params).err().unwrap().to_string()
    };
    assert!(unfit(|it| it.is_ca = IsCa::ExplicitNoCa).contains("CA:TRUE"));
    assert!(unfit(|it| it.key_usages = vec![KeyUsagePurpose::KeyCertSign]).contains("cRLSign"));
    assert!(unfit(|it| it.not_after = rcgen::date_time_ymd(2001, 1, 1)).contains("until 2001"));
    assert!(
        import(root.pem(), &KeyPair::generate().unwrap())
            .err()
            .unwrap()
            .to_string()
            .contains("does not match")
    );

    let authorities = (
        intermediate(params("peer")).unwrap(),
        intermediate(params("client")).unwrap(),
    );
    let above = import(root.pem(), root.key()).unwrap();
    let copy =
        |it: &Authority| Authority::from_pem(&it.to_pair().chain, &it.to_pair().key).unwrap();
    for (peer, client) in [
        (&above, &authorities.1),
        (&authorities.0, &above),
        (&authorities.0, &authorities.0),
    ] {
        let error = rehearse(&(copy(peer), copy(client)), &[].into())
            .err()
            .unwrap();
        assert!(error.to_string().contains("must be separate"), "{error}");
    }
    let host = TestHost::initial_member(&authorities, now()).await;
    let (admin, peer) = (
        host.store.path(names::ADMIN_CERT),
        host.store.path(names::PEER_CERT),
    );
    assert!(host.accepts_client(&admin) && host.accepts_peer(&peer));
    assert!(
        !host.accepts_peer(&admin) && !host.accepts_client(&peer),
        "the common root is not trusted"
    );
    let root_file = host.directory.path().join("root.crt");
    fs::write(&root_file, root.pem()).unwrap();
    assert!(host.is_verified_by(&root_file));
}

/// A member whose configuration has this peer address.
struct MemberAt(String);

impl LocalMember for MemberAt {
    fn describe(&self, details: &mut HostDetails) {
        details.peer_address.clone_from(&self.0);
    }

    async fn overview(&self) -> Result<Overview, String> {
        Ok(Overview::default())
    }

    async fn settings(&self, task: serde_json::Value) -> Result<serde_json::Value, String> {
        Ok(task)
    }
}

#[tokio::test]
async fn a_clone_that_starts_with_another_address_is_recognized() {
    let original = TestHost::initial_member(&generated(now()), now()).await;
    let clone = TestHost::new("clone").await;
    clone.store.adopt(&original.store.state().unwrap()).unwrap();
    let member = MemberAt(clone.details.peer_address.clone());
    let agent = Agent::new(clone.store.clone(), member);
    agent.renew().unwrap();
    let problems = Box::pin(agent.round(clone.directory.path())).await;
    assert!(problems["this host"].contains("clone"), "{problems:?}");
    let state = clone.store.state().unwrap();
    assert_eq!(state.own().unwrap().details, original.details);
}

#[tokio::test]
async fn an_identity_is_not_saved_unless_another_host_accepts_it() {
    let host = TestHost::initial_member(&generated(now()), now()).await;
    let other = TestHost::new("other").await;
    for id in ["replaced", "replacement"] {
        let record = Host {
            version: 0,
            details: other.details.clone(),
            removed: false,
        };
        host.change(|state| state.registry.hosts.insert(id.to_owned(), record));
    }
    // Otherwise the agent that listens there would count as the original.
    host.change(|state| {
        state.describe(|it| it.peer_address.clone_from(&other.details.peer_address))
    });
    let root = host.directory.path();
    fs::create_dir_all(root.join("var/lib")).unwrap();
    let agent = Agent::new(host.store.clone(), NoMember);
    let problems = Box::pin(agent.round(root)).await;
    assert!(problems.contains_key("other"), "{problems:?}");
    assert!(HostIdentity::load(root).unwrap().is_none());
}

#[tokio::test]
async fn an_expired_ca_is_noticed_and_can_be_replaced() {
    let expiring = generated(now() - (25 * 365 - 10) * DAY);
    let host = TestHost::initial_member(&expiring, now()).await;
    let (store, later) = (&host.store, now() + 20 * DAY);
    store.state().unwrap().check_unexpired(now()).unwrap();
    assert!(store.state().unwrap().check_unexpired(later).is_err());
    let new = generated(now());
    let added = store.update(later, |state| state.add_generation(&new, false, later));
    let step = (added.unwrap(), Stage::Active);
    let rotated = store.update(later, |state| {
        state.rotate(&step);
        state.check_unexpired(later)
    });
    rotated.unwrap();
}

#[tokio::test]
async fn a_ca_from_the_future_is_noticed_and_can_be_replaced() {
    assert!(
        generated(now() + 30 * DAY)
            .0
            .issue(Role::Agent, now(), DAY)
            .is_ok()
    );
    let host = TestHost::initial_member(&generated(now()), now()).await;
    let (store, ahead) = (&host.store, now() + 400 * DAY);
    // A stored registry may have such a CA, although none can be added.
    host.change(|state| {
        let (active, first) = state.registry.active().unwrap();
        let (peer, client) = generated(ahead);
        let (peer, client) = (peer.to_pair(), client.to_pair());
        let generation = crate::Generation {
            peer: peer.chain,
            client: client.chain,
            ..first.clone()
        };
        let id = format!("{active}0");
        state.registry.generations.insert(id.clone(), generation);
        state.keys.insert(
            id,
            crate::state::AuthorityKeys {
                peer: peer.key,
                client: client.key,
            },
        );
    });
    let error = store.state().unwrap().check_unexpired(now()).unwrap_err();
    assert!(error.to_string().contains("not valid until"), "{error}");
    let added = host.change(|state| {
        state
            .add_generation(&generated(now()), false, now())
            .unwrap()
    });
    host.change(|state| state.rotate(&(added.clone(), Stage::Active)));
    store.state().unwrap().check_unexpired(now()).unwrap();
    assert!(host.accepts_peer(&store.path(names::PEER_CERT)));
}

#[tokio::test]
async fn a_clock_that_is_far_ahead_of_another_host_is_noticed() {
    let host = TestHost::initial_member(&generated(now()), now()).await;
    let other = TestHost::new("other").await;
    other.join(&host.invite(1, 60)).await.unwrap();
    let state = host.store.state().unwrap();
    check_clock(&state, now() + DAY / 2).await.unwrap();
    let error = check_clock(&state, now() + 2 * DAY).await.unwrap_err();
    assert!(error.to_string().contains("that of other"), "{error}");
}

#[tokio::test]
async fn a_delayed_request_is_not_clock_skew() {
    use crate::channel::{Channel, MESSAGE_BYTES_MAX};
    use crate::protocol::{Request, Response};

    let host = TestHost::initial_member(&generated(now()), now()).await;
    let (token, state) = (host.invite(1, DAY), host.store.state().unwrap());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    for hours in [0, 1, -1] {
        let agent = async {
            let stream = Stream::Tcp(listener.accept().await.unwrap().0);
            let mut channel = Channel::accept(stream, &state, now()).await.unwrap();
            let _: Request = channel.receive(MESSAGE_BYTES_MAX).await.unwrap();
            tokio::time::sleep(std::time::Duration::from_millis(500)).await;
            let response = Response::Checked(Checked {
                clock_milliseconds: jiff::Timestamp::now().as_millisecond() + hours * 3_600_000,
                callback_error: None,
                overview: Ok(Overview::default()),
            });
            channel.send(&response).await.unwrap();
        };
        let began = std::time::Instant::now();
        let (checked, ()) = tokio::join!(check(&address, &token, &host.key, &address), agent);
        let ahead = checked.unwrap().clock_milliseconds;
        assert_eq!(ahead.signum(), hours);
        let error = u128::from(ahead.abs_diff(hours * 3_600_000));
        assert!(error <= began.elapsed().as_millis() + 1, "{ahead}");
    }
}

/// The library's default has changed before, and every handshake pays for a larger curve.
#[test]
fn generated_keys_are_on_p256() {
    let authority = crate::authority::Authority::generate("test", 0).unwrap();
    let keys = [
        authority.to_pair().key,
        authority
            .issue(crate::authority::Role::Agent, 0, 60)
            .unwrap()
            .key,
        crate::host_key::HostKey::generate().unwrap().pem(),
    ];
    for key in keys {
        let key = KeyPair::from_pem(&key).unwrap();
        assert_eq!(key.algorithm(), &rcgen::PKCS_ECDSA_P256_SHA256);
    }
}
