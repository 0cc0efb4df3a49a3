//! Forward proxies named by `HTTP_PROXY`, `HTTPS_PROXY` and `NO_PROXY`.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use http::Uri;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use hyper_util::rt::TokioIo;
use tower::Service;

use super::address::Address;
use super::connect_error::{ConnectError, ConnectErrorKind};
use super::dial::dial;
use super::stream::Stream;

/// Which proxy is used for which server.
#[derive(Debug)]
pub struct ForwardProxies {
    matcher: Matcher,
    /// For each port that `NO_PROXY` names, a matcher that also exempts the hosts listed with it.
    by_port: Vec<(u16, Matcher)>,
    exempts_loopback: bool,
}

impl ForwardProxies {
    /// As in Go, there is no variable that applies to all protocols.
    pub fn from_environment() -> Self {
        Self::from_variables(|name| std::env::var(name).ok())
    }

    pub fn from_variables(get: impl Fn(&str) -> Option<String>) -> Self {
        let variable = |name: &str| {
            let value = get(name).filter(|value| !value.is_empty());
            value
                .or_else(|| get(&name.to_lowercase()))
                .unwrap_or_default()
        };
        // The library knows no ports.
        let exempt = variable("NO_PROXY");
        let entries = exempt.split(',').map(str::trim);
        let entries = entries.map(|entry| match Address::parse(entry) {
            Ok(Address::Tcp(host, port)) => (host, Some(port)),
            _ => (entry.to_owned(), None),
        });
        let entries: Vec<_> = entries.collect();
        let matcher = |port: Option<u16>| {
            let applying = entries
                .iter()
                .filter(|(_, only)| only.is_none() || *only == port);
            let hosts: Vec<_> = applying.map(|(host, _)| host.as_str()).collect();
            let builder = Matcher::builder().http(variable("HTTP_PROXY"));
            builder
                .https(variable("HTTPS_PROXY"))
                .no(hosts.join(","))
                .build_lossy()
        };
        let ports = entries.iter().filter_map(|(_, port)| *port);
        Self {
            matcher: matcher(None),
            by_port: ports.map(|port| (port, matcher(Some(port)))).collect(),
            exempts_loopback: true,
        }
    }

    /// One proxy for every server, or none if `proxy` is empty.
    pub fn only(proxy: &str) -> Result<Self, String> {
        let proxies = Self {
            matcher: Matcher::builder().all(proxy).build_lossy(),
            by_port: Vec::new(),
            exempts_loopback: false,
        };
        let is_valid = proxies
            .of(&Uri::from_static("http://localhost"))
            .is_some_and(|it| it.address().is_ok());
        if !is_valid && !proxy.is_empty() {
            return Err("invalid proxy address: it must have the form http://host:port".to_owned());
        }
        Ok(proxies)
    }

    /// The proxy for a URI.
    pub(super) fn of(&self, uri: &Uri) -> Option<ForwardProxy> {
        let host = uri.host()?.trim_matches(['[', ']']);
        let is_here = host
            .parse()
            .map_or(host == "localhost", |ip: IpAddr| ip.is_loopback());
        let port = uri
            .port_u16()
            .unwrap_or(if uri.scheme_str() == Some("https") {
                443
            } else {
                80
            });
        let special = self.by_port.iter().find(|(named, _)| *named == port);
        let matcher = special.map_or(&self.matcher, |(_, matcher)| matcher);
        let proxy = (!is_here || !self.exempts_loopback).then(|| matcher.intercept(uri));
        proxy.flatten().map(ForwardProxy)
    }

    /// Connects as grpc-go does: through a tunnel of `HTTPS_PROXY`, with or without TLS.
    pub async fn dial(&self, address: &Address, time_limit: Duration) -> io::Result<Stream> {
        let uri = match address {
            Address::Tcp(host, _) if !host.is_empty() => format!("https://{address}").parse().ok(),
            _ => None,
        };
        match uri.and_then(|uri| Some((self.of(&uri)?, uri))) {
            Some((proxy, uri)) => proxy.tunnel(uri, None, time_limit).await,
            None => dial(address, None, time_limit).await,
        }
    }
}

pub(super) struct ForwardProxy(Intercept);

impl ForwardProxy {
    /// The value of `Proxy-Authorization`.
    pub(super) fn login(&self) -> Option<&http::HeaderValue> {
        self.0.basic_auth()
    }

    pub(super) fn address(&self) -> io::Result<Address> {
        let uri = self.0.uri();
        if uri.scheme_str() != Some("http") {
            let text = format!("proxy {uri}: only http:// is supported");
            return Err(io::Error::new(io::ErrorKind::Unsupported, text));
        }
        let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
        Ok(Address::Tcp(host.to_owned(), uri.port_u16().unwrap_or(80)))
    }

    /// Opens a tunnel with `CONNECT`.
    pub(super) async fn tunnel(
        &self,
        to: Uri,
        from: Option<IpAddr>,
        time_limit: Duration,
    ) -> io::Result<Stream> {
        let address = self.address()?;
        let failed = |kind, cause, reason: &dyn std::fmt::Display| {
            let text = format!("proxyconnect tcp {address} (HTTPS_PROXY; see NO_PROXY): {reason}");
            io::Error::new(kind, ConnectError::new(cause, text).at(address.clone()))
        };
        let stream = dial(&address, from, time_limit).await;
        let mut stream = Some(
            stream.map_err(|error| failed(error.kind(), ConnectErrorKind::of(&error), &error))?,
        );
        let connector = tower::service_fn(move |_: Uri| {
            let stream = stream.take().map(TokioIo::new);
            std::future::ready(stream.ok_or(io::Error::from(io::ErrorKind::NotConnected)))
        });
        let mut tunnel = Tunnel::new(self.0.uri().clone(), connector);
        if let Some(login) = self.login() {
            tunnel = tunnel.with_auth(login.clone());
        }
        match tokio::time::timeout(time_limit, tunnel.call(to)).await {
            Ok(Ok(stream)) => Ok(stream.into_inner()),
            Ok(Err(error)) => Err(failed(
                io::ErrorKind::ConnectionRefused,
                ConnectErrorKind::Other,
                &error,
            )),
            Err(_) => Err(failed(
                io::ErrorKind::TimedOut,
                ConnectErrorKind::Other,
                &"i/o timeout",
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    const WAIT: Duration = Duration::from_secs(20);

    #[tokio::test]
    async fn grpc_is_tunnelled_unless_the_host_is_exempt() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let proxy = listener.local_addr().unwrap();
        let proxies = ForwardProxies::from_variables(|name| match name {
            "https_proxy" => Some(format!("http://{proxy}")),
            "NO_PROXY" => Some("10.0.0.0/8,.internal,192.0.2.1:7".to_owned()),
            _ => None,
        });
        for exempt in [
            "localhost:1",
            "[::1]:1",
            "10.1.2.3:1",
            "a.internal:1",
            "a.internal:7",
            "192.0.2.1:7",
        ] {
            assert!(
                proxies
                    .of(&format!("https://{exempt}").parse().unwrap())
                    .is_none()
            );
        }
        let uri = "https://192.0.2.1:1".parse().unwrap();
        let all_exempt = ForwardProxies::from_variables(|name| {
            Some(if name == "NO_PROXY" { "*" } else { "http://p" }.to_owned())
        });
        assert!(proxies.of(&uri).is_some() && all_exempt.of(&uri).is_none());
        tokio::spawn(async move {
            for status in ["200 OK", "403 Forbidden"] {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut head = Vec::new();
                while !head.ends_with(b"\r\n\r\n") {
                    head.push(stream.read_u8().await.unwrap());
                }
                assert!(head.starts_with(b"CONNECT etcd.example:2379 HTTP/1.1\r\n"));
                let response = format!("HTTP/1.1 {status}\r\n\r\n");
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        });
        let far = Address::Tcp("etcd.example".to_owned(), 2379);
        assert_eq!(
            proxies.dial(&far, WAIT).await.unwrap().remote(),
            Some(proxy)
        );
        let refused = proxies.dial(&far, WAIT).await.unwrap_err().to_string();
        assert!(
            refused.starts_with(&format!("proxyconnect tcp {proxy} (HTTPS_PROXY")),
            "{refused}"
        );
    }
}
