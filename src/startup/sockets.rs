//! Binds the sockets of the listen URLs, or takes them from the service manager.

use std::collections::BTreeMap;
use std::io;

use etcd_api::endpoints::client::Traffic;
use etcd_base::types::BoxError;
use etcd_config::Config;
use etcd_http::listener::{self, BindError, Bound};
use etcd_platform::net::{Address, Url};
use etcd_platform::systemd;

/// Name of client sockets inherited from the service manager.
pub(crate) const CLIENT_SOCKET_NAME: &str = "client";

#[derive(Debug, thiserror::Error)]
pub(crate) enum ListenError {
    #[error("{source}")]
    Bind {
        /// The option that has the address.
        option: &'static str,
        source: BindError,
    },
    #[error("listen tcp: {0}")]
    Address(BoxError),
    #[error("socket from the service manager: {0}")]
    Inherited(#[source] io::Error),
    #[error("cannot set the write timeout of {address}: {source}")]
    WriteTimeout { address: String, source: io::Error },
    #[error("cannot serve {address}: {source}")]
    Duplicate { address: String, source: io::Error },
}

/// A socket for clients, and its protocols.
pub(crate) struct ClientPort {
    pub(crate) bound: Bound,
    pub(crate) plain: bool,
    pub(crate) secure: bool,
    pub(crate) traffic: Traffic,
}

/// Client URLs with the same address share a port; inherited sockets are used in place of URLs.
pub(crate) fn client_ports(config: &Config) -> Result<Vec<ClientPort>, ListenError> {
    let listen = &config.listen;
    let main = Traffic {
        grpc: true,
        http: listen.client_http_urls.is_empty(),
    };
    let http_only = Traffic {
        grpc: false,
        http: true,
    };
    let mut wanted: BTreeMap<String, (&'static str, Address, bool, bool, Traffic)> =
        BTreeMap::new();
    for (option, urls, traffic) in [
        ("listen-client-urls", &listen.client_urls, main),
        (
            "listen-client-http-urls",
            &listen.client_http_urls,
            http_only,
        ),
    ] {
        for url in urls {
            let address = address(url)?;
            let (_, _, plain, secure, served) = wanted
                .entry(address.to_string())
                .or_insert((option, address, false, false, traffic));
            *plain |= !url.is_tls();
            *secure |= url.is_tls();
            served.grpc |= traffic.grpc;
            served.http |= traffic.http;
        }
    }
    let mut inherited: Vec<Bound> =
        systemd::sockets_named(&mut systemd::inherited_sockets(), CLIENT_SOCKET_NAME)
            .into_iter()
            .map(Bound::inherited)
            .collect::<Result<_, _>>()
            .map_err(ListenError::Inherited)?;
    let mut ports = Vec::new();
    for (option, address, plain, secure, traffic) in wanted.into_values() {
        let delivered = inherited.iter().position(|bound| bound.is_at(&address));
        let bound = match delivered {
            Some(at) => inherited.swap_remove(at),
            None => bind(option, &address, listen.reuse_port)?,
        };
        ports.push(ClientPort {
            bound,
            plain,
            secure,
            traffic,
        });
    }
    // A socket whose address matches no URL uses TLS if the first URL does.
    let secure = listen.client_urls.first().is_some_and(Url::is_tls);
    for bound in inherited {
        ports.push(ClientPort {
            bound,
            plain: !secure,
            secure,
            traffic: main,
        });
    }
    Ok(ports)
}

/// A socket for each of the `urls` of `option`, and whether it uses TLS.
pub(crate) fn bind_all(
    option: &'static str,
    urls: &[Url],
    reuse_port: bool,
) -> Result<Vec<(Bound, bool)>, ListenError> {
    let bind_url = |url: &Url| Ok((bind(option, &address(url)?, reuse_port)?, url.is_tls()));
    urls.iter().map(bind_url).collect()
}

fn bind(option: &'static str, address: &Address, reuse_port: bool) -> Result<Bound, ListenError> {
    listener::bind(address, reuse_port).map_err(|source| ListenError::Bind { option, source })
}

fn address(url: &Url) -> Result<Address, ListenError> {
    url.address()
        .map_err(|error| ListenError::Address(error.into()))
}
