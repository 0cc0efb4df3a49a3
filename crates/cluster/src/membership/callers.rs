//! Detects that a cluster still counts on this host, before `init` founds a second one here.
//!
//! Members call a lost member's peer port ten times a second or more. A health check calls rarely,
//! and does not ask for a Raft stream.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::server::Acceptor;
use tokio_rustls::rustls::{self, ServerConfig};

use crate::arguments::replace_option;
use crate::data;
use crate::host::network::listen;
use crate::host::service::{self, MEMBER, systemctl};
use crate::host::{Host, Outcome};
use etcd_config::Config;
use etcd_pki::{Authority, DAY, HostDetails, Role, now};

/// The journal entry of a host that has left its cluster deliberately.
pub(super) const LEFT: &str = "left";
const OBSERVATION: Duration = Duration::from_secs(3);
/// This many connections from one address within [`OBSERVATION`] are too many for a health check.
const CALLS_MIN: usize = 8;
const RAFT_REQUEST: &[u8] = b"GET /raft/stream/";
const TLS_HANDSHAKE: u8 = 0x16;

/// Fails if members of a cluster connect to this host's peer port. With `is_unused`, the local
/// member may be stopped briefly to free the port.
pub(super) async fn reject(
    host: &Host,
    config: &Config,
    own: &HostDetails,
    is_unused: bool,
) -> Outcome {
    // Journals of releases up to 0.5.0 have no `LEFT` entry, so only the data that was set aside
    // shows that the host has left.
    let earlier = data::earlier(&config.member.member_dir());
    if host.read_journal::<()>(LEFT)?.is_some()
        || earlier
            .iter()
            .any(|path| path.to_string_lossy().contains(".before-leave-"))
    {
        return Ok(());
    }
    let address = &own.peer_address;
    let bind = async || listen(address, std::slice::from_ref(address)).await;
    let is_in_the_way = bind().await.is_none()
        && is_unused
        && !host.is_dry_run()
        && service::is_started(MEMBER).await?;
    if is_in_the_way {
        systemctl(&["stop", MEMBER]).await?;
    }
    let caller = match bind().await {
        Some(listener) => find_member(listener).await,
        None => {
            host.report.note(format!("{address} is in use, so this run cannot check whether another cluster has a member there"));
            Ok(None)
        }
    };
    if is_in_the_way {
        systemctl(&["start", "--no-block", MEMBER]).await?;
    }
    let Some(caller) = caller? else {
        return Ok(());
    };
    Err(format!(
        "a member at {caller} is calling {address}, so this host belongs to a running cluster. To rejoin it, run etcd cluster invite \
         on a member, and then here: etcd cluster join - <<< TOKEN {}. To found a second, empty cluster deliberately, pass --new-cluster",
        replace_option(&own.name)
    )
    .into())
}

async fn find_member(listener: std::net::TcpListener) -> Outcome<Option<IpAddr>> {
    let (listener, tls) = (TcpListener::from_std(listener)?, untrusted_server()?);
    let (mut calls, mut counts) = (JoinSet::new(), BTreeMap::<IpAddr, usize>::new());
    let observe = async {
        loop {
            tokio::select! {
                accepted = listener.accept() => {
                    let ((stream, remote), tls) = (accepted?, tls.clone());
                    calls.spawn(async move { may_be_member(stream, tls).await?.then_some(remote.ip()) });
                }
                Some(call) = calls.join_next() => {
                    if let Some(caller) = call? && *counts.entry(caller).and_modify(|count| *count += 1).or_insert(1) >= CALLS_MIN {
                        return Ok(Some(caller));
                    }
                }
            }
        }
    };
    tokio::time::timeout(OBSERVATION, observe)
        .await
        .unwrap_or(Ok(None))
}

/// A member asks for a Raft stream, or rejects the certificate before it can. It never offers
/// HTTP/2.
async fn may_be_member(stream: TcpStream, tls: Arc<ServerConfig>) -> Option<bool> {
    let mut first = [0];
    stream.peek(&mut first).await.ok()?;
    if first != [TLS_HANDSHAKE] {
        return Some(asks_for_stream(stream).await);
    }
    let hello = LazyConfigAcceptor::new(Acceptor::default(), stream)
        .await
        .ok()?;
    let offers_http2 = hello
        .client_hello()
        .alpn()
        .is_some_and(|mut names| names.any(|name| name == b"h2"));
    match hello.into_stream(tls).await {
        Ok(stream) => Some(asks_for_stream(stream).await),
        Err(error) => Some(
            !offers_http2
                && matches!(
                    error.get_ref()?.downcast_ref(),
                    Some(rustls::Error::AlertReceived(_))
                ),
        ),
    }
}

async fn asks_for_stream(mut stream: impl AsyncRead + Unpin) -> bool {
    let mut start = [0; RAFT_REQUEST.len()];
    stream.read_exact(&mut start).await.is_ok() && start == RAFT_REQUEST
}

fn untrusted_server() -> Outcome<Arc<ServerConfig>> {
    let names = ["localhost".to_owned()].into();
    let pair = Authority::generate("temporary", now())?.issue(
        Role::Server("etcd cluster init", &names),
        now(),
        DAY,
    )?;
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(
            vec![CertificateDer::from_pem_slice(pair.chain.as_bytes())?],
            PrivateKeyDer::from_pem_slice(pair.key.as_bytes())?,
        )?;
    Ok(Arc::new(config))
}
