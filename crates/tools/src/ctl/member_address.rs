//! Checks the peer URLs of a member before it is added.
//!
//! A voting member counts towards the quorum as soon as it is added, even if its URLs are wrong. A
//! typo can therefore stop a cluster, and it cannot be corrected afterwards, because that requires
//! a quorum.

use std::io;
use std::time::Duration;

use etcd_platform::net::{HttpClient, HttpOptions, Url, dial};

/// Timeout of each step.
const STEP_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum size of a response.
const RESPONSE_BYTES_MAX: usize = 1 << 20;

pub(super) struct AddressProblem {
    pub(super) text: String,
    pub(super) state: AddressState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AddressState {
    /// Perhaps its host does not exist yet.
    Unreachable,
    /// Another server has the address.
    Taken,
    /// Without a peer certificate, another server cannot be told from the new member or its load
    /// balancer.
    Unidentified,
}

impl AddressProblem {
    fn unreachable(text: String) -> Self {
        Self {
            text,
            state: AddressState::Unreachable,
        }
    }
}

/// Describes what is wrong with the URLs. It is normal that nothing listens there yet.
pub(super) async fn problems(urls: &[String]) -> Vec<AddressProblem> {
    let looked = urls.iter().map(|url| async move {
        let problem = problem(url).await?;
        let text = format!("{url}: {}", problem.text);
        Some(AddressProblem { text, ..problem })
    });
    let looked = futures_util::future::join_all(looked).await;
    looked.into_iter().flatten().collect()
}

async fn problem(url: &str) -> Option<AddressProblem> {
    let url = Url::parse(url).ok().filter(|url| !url.is_unix())?;
    let address = match url.address() {
        Ok(address) => address,
        Err(error) => return Some(AddressProblem::unreachable(error.into())),
    };
    // Closed at once, since the listener may serve one connection after the other.
    match dial(&address, None, STEP_TIMEOUT).await.map(drop) {
        Ok(()) if url.is_tls() => Some(AddressProblem {
            text: "the address already accepts connections; make sure that it is the new member's"
                .to_owned(),
            state: AddressState::Unidentified,
        }),
        Ok(()) => listener(&url).await,
        // The host is reachable.
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => None,
        Err(error) => Some(AddressProblem::unreachable(error.to_string())),
    }
}

/// Something listens there already. A new member that waits for its cluster does not respond yet.
async fn listener(url: &Url) -> Option<AddressProblem> {
    let http = HttpClient::new(HttpOptions {
        dial_timeout: STEP_TIMEOUT,
        pause_max: STEP_TIMEOUT,
        ..HttpOptions::default()
    });
    let response = http.get(url, "/members", RESPONSE_BYTES_MAX).await.ok()?;
    let text = match response.headers().get("x-etcd-cluster-id") {
        Some(id) => {
            let id = String::from_utf8_lossy(id.as_bytes());
            format!("the address is already in use by a member of cluster {id}")
        }
        // A load balancer or a service mesh responds for a host that it cannot reach.
        None if response.status().is_server_error() => {
            let text = format!("the address responds with {}", response.status());
            return Some(AddressProblem::unreachable(text));
        }
        None => "the address is in use, but not as an etcd peer port; the default ports are 2379 for clients and 2380 for peers".to_owned(),
    };
    Some(AddressProblem {
        text,
        state: AddressState::Taken,
    })
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    /// Responds to each request with this head and an empty list.
    async fn server(head: &'static str) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut request = [0; 1024];
                if stream.read(&mut request).await.is_ok_and(|read| read > 0) {
                    let response = format!("HTTP/1.1 {head}\r\nContent-Length: 2\r\n\r\n[]");
                    stream.write_all(response.as_bytes()).await.unwrap();
                }
            }
        });
        url
    }

    #[tokio::test]
    async fn a_usable_address_is_accepted() {
        let free = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", free.local_addr().unwrap());
        drop(free);
        assert!(problems(&[url, "unix://x:1".to_owned()]).await.is_empty());
    }

    #[tokio::test]
    async fn an_unresolvable_name_and_a_port_in_use_are_reported() {
        let member = server("200 OK\r\nX-Etcd-Cluster-Id: cdf818194e3a8c32").await;
        let clients = server("404 Not Found").await;
        let unknown = "http://member.invalid:2380".to_owned();
        let mesh = server("503 Service Unavailable").await;
        let tls = member.replace("http:", "https:");
        let problems = problems(&[member, clients, unknown, mesh, tls]).await;
        let texts = [
            ("cluster cdf818194e3a8c32", AddressState::Taken),
            ("peer port", AddressState::Taken),
            ("lookup member.invalid", AddressState::Unreachable),
            ("with 503", AddressState::Unreachable),
            ("accepts connections", AddressState::Unidentified),
        ];
        assert_eq!(problems.len(), texts.len());
        for (problem, (text, state)) in problems.iter().zip(texts) {
            assert!(problem.text.contains(text), "{}", problem.text);
            assert_eq!(problem.state, state, "{text}");
        }
    }
}
