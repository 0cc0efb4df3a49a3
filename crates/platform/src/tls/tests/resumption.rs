//! What handshakes negotiate, and when a client may resume a session.

use std::time::{Duration, SystemTime};

use rustls::client::Resumption;
use rustls::{HandshakeKind, NamedGroup};

use super::*;

/// The client `name`, with a store of sessions.
fn resuming(files: &Files, name: Option<&str>) -> Arc<rustls::ClientConfig> {
    let mut config = rustls::ClientConfig::clone(&files.client(name));
    config.resumption = Resumption::default();
    Arc::new(config)
}

/// Whether the handshake was a resumption, and the name of the client; or the server's error.
async fn outcome(
    server: &Arc<Server>,
    client: &Arc<rustls::ClientConfig>,
) -> Result<(bool, Option<String>), String> {
    let connected = connect(server, client.clone()).await;
    let (_, stream) = connected.map_err(|(_, error)| handshake_error_text(&error))?;
    let connection = stream.get_ref().1;
    let name = connection
        .peer_certificates()
        .and_then(|it| common_name(&it[0]));
    let is_resumed = connection.handshake_kind() == Some(HandshakeKind::Resumed);
    Ok((is_resumed, name))
}

fn up_to(version: Version, options: ServerOptions) -> Arc<Server> {
    let protocol = Protocol {
        version_max: Some(version),
        ..Protocol::default()
    };
    Server::load(ServerOptions {
        protocol,
        ..options
    })
    .unwrap()
}

#[tokio::test]
async fn the_key_exchange_is_post_quantum() {
    let files = Files::new();
    let server = Server::load(files.options()).unwrap();
    let (client, _) = connect(&server, files.client(None)).await.unwrap();
    let connection = client.get_ref().1;
    let group = connection.negotiated_key_exchange_group().unwrap();
    assert_eq!(group.name(), NamedGroup::X25519MLKEM768);
    assert_eq!(connection.handshake_kind(), Some(HandshakeKind::Full));
}

/// rustls 0.23.49 would move Java and older Go clients to P-384, which costs a round trip.
#[tokio::test]
async fn the_first_key_exchange_of_an_older_client_is_taken() {
    use rustls::crypto::aws_lc_rs::{default_provider, kx_group};
    use rustls::pki_types::{CertificateDer, pem::PemObject};

    let files = Files::new();
    let server = Server::load(files.options()).unwrap();
    let mut provider = default_provider();
    provider.kx_groups = vec![kx_group::X25519, kx_group::SECP384R1];
    let mut roots = rustls::RootCertStore::empty();
    let authority = CertificateDer::from_pem_file(files.path("ca.crt")).unwrap();
    roots.add(authority).unwrap();
    let config = rustls::ClientConfig::builder_with_provider(provider.into())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let (client, _) = connect(&server, Arc::new(config)).await.unwrap();
    let connection = client.get_ref().1;
    let group = connection.negotiated_key_exchange_group().unwrap();
    assert_eq!(group.name(), NamedGroup::X25519);
    assert_eq!(connection.handshake_kind(), Some(HandshakeKind::Full));
}

#[tokio::test]
async fn a_session_is_resumed_until_the_next_reload() {
    let files = Files::new();
    for version in [Version::Tls12, Version::Tls13] {
        for (options, file, name) in [
            (files.options(), None, None),
            (files.mutual(), Some("client"), Some("alice".to_owned())),
        ] {
            let (server, client) = (up_to(version, options), resuming(&files, file));
            for is_resumed in [false, true, true, true] {
                let expected = Ok((is_resumed, name.clone()));
                assert_eq!(outcome(&server, &client).await, expected);
            }
            server.reload().unwrap();
            assert_eq!(outcome(&server, &client).await, Ok((false, name)));
        }
    }
}

#[tokio::test]
async fn a_revoked_client_cannot_resume() {
    for version in [Version::Tls12, Version::Tls13] {
        let files = Files::new();
        let list = files.path("crl");
        files.authority.write_crl(&list, &[], true);
        let options = ServerOptions {
            crl_file: Some(list.clone()),
            ..files.mutual()
        };
        let (server, client) = (up_to(version, options), resuming(&files, Some("client")));
        outcome(&server, &client).await.unwrap();
        assert!(outcome(&server, &client).await.unwrap().0);
        files.authority.write_crl(&list, &[20], true);
        let error = outcome(&server, &client).await.unwrap_err();
        assert!(error.contains("revoked"), "{error}");
    }
}

#[tokio::test]
async fn a_session_ends_with_the_certificate_of_its_client() {
    let files = Files::new();
    let servers = [Version::Tls12, Version::Tls13].map(|it| up_to(it, files.mutual()));
    // A busy host may need more time for the first handshakes.
    for seconds in [2, 20] {
        let end = SystemTime::now() + Duration::from_secs(seconds);
        let (mut params, key) = (CertificateParams::default(), KeyPair::generate().unwrap());
        params.not_after = end.into();
        let certificate = params.signed_by(&key, &files.authority.issuer).unwrap();
        fs::write(files.path("brief.crt"), certificate.pem()).unwrap();
        fs::write(files.path("brief.key"), key.serialize_pem()).unwrap();
        let clients = [(); 2].map(|()| resuming(&files, Some("brief")));
        let mut has_resumed = true;
        for (server, client) in servers.iter().zip(&clients) {
            let _ = outcome(server, client).await;
            has_resumed &= matches!(outcome(server, client).await, Ok((true, _)));
        }
        if !has_resumed {
            continue;
        }
        tokio::time::sleep(Duration::from_secs(seconds + 1)).await;
        for (server, client) in servers.iter().zip(&clients) {
            let error = outcome(server, client).await.unwrap_err();
            assert!(error.contains("expired"), "{error}");
        }
        return;
    }
    panic!("no session was resumed");
}
