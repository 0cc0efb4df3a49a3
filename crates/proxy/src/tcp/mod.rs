//! `etcd gateway start`: a TCP proxy for the members of a cluster.
//!
//! Each client connection gets one upstream connection, to an endpoint chosen by `endpoints`.
//! Dedicated threads (`relay`) copy bytes in both directions (`copy`) until both sides have shut
//! down or one connection fails. TLS passes through.
//!
//! Deliberately absent: health checks beyond connecting, and failover of established connections:
//! clients reconnect.

mod copy;
mod endpoints;
mod pipe;
mod relay;

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use tokio::io::{Interest, Ready};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;

use super::abandoned::HALF_CLOSE_WAIT;
use super::endpoints::discover;
use super::process::descriptors_max;
use crate::error::ProxyError;
use endpoints::Endpoints;
use etcd_cli::Flags;
use etcd_http::listener::{Bound, bind};
use etcd_platform::logging::{GoDuration, List};
use etcd_platform::net::{Address, Resolver, ServiceRecord, Stream, dial, url};
use etcd_platform::systemd::Notifier;
use relay::Relay;

/// Time for a connection to an endpoint, before the next one is tried.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval for trying endpoints again if `--retry-delay` is 0.
const RETRY_DELAY_DEFAULT: Duration = Duration::from_secs(300);
/// Pause after a failed accept: the cause, such as too many open files, persists for a while.
const ERROR_PAUSE: Duration = Duration::from_millis(100);
const SOCKETS_PER_CLIENT: usize = 2;

/// Messages that arrive no longer interrupt whoever is running. On a busy machine, clients and
/// members can so write what they have, and it is passed on together; an idle processor still takes
/// up each message at once (ADR 30).
///
/// Applies to this thread and to those that it starts.
pub(super) fn use_batch_scheduling() {
    let set = || {
        // SAFETY: all fields are numbers, and zero is the only priority there is for this policy.
        let priority: libc::sched_param = unsafe { std::mem::zeroed() };
        // SAFETY: the call only reads the priority. A sandbox may refuse it; the unit has the same
        // setting.
        unsafe { libc::sched_setscheduler(0, libc::SCHED_BATCH, &raw const priority) };
    };
    // SAFETY: `set` is one system call.
    if unsafe { etcd_base::process::survives(set) } {
        set();
    }
}

/// Runs the gateway.
pub(super) async fn start(flags: Flags) -> Result<Infallible, ProxyError> {
    let arguments: Vec<_> = std::env::args().collect();
    tracing::info!(args = %List(&arguments), "Running: ");
    let listen_addr = flags.text("listen-addr");
    let records = records(&flags).await?;
    let listen = Address::parse(&listen_addr);
    let Ok(Address::Tcp(host, port)) = listen else {
        return Err(ProxyError::GatewayAddress(listen_addr));
    };
    let resolver = Resolver::of_system();
    let own = resolver.addresses(&host).await;
    let own = own.map_err(|_| ProxyError::UnknownListenHost(host.clone()))?;
    for record in &records {
        let target = &record.host;
        let found = resolver.addresses(target).await;
        let found = found.map_err(|_| ProxyError::UnknownEndpointHost(target.clone()))?;
        if let Some(itself) = found.iter().find(|address| own.contains(address))
            && record.port == port
        {
            return Err(ProxyError::EndpointIsGateway {
                host: target.clone(),
                port,
                ip: *itself,
                listen_addr,
            });
        }
    }
    if records.is_empty() {
        return Err(ProxyError::NoEndpoints);
    }
    let host = own.first().map_or(host, ToString::to_string);
    let bound = bind(&Address::Tcp(host, port), false)?;
    let retry_delay = match flags.duration("retry-delay") {
        Duration::ZERO => RETRY_DELAY_DEFAULT,
        delay => delay,
    };
    let relay = Relay::start().map_err(ProxyError::Relay)?;
    let endpoints = Arc::new(Endpoints::new(records));
    tokio::spawn(retry(endpoints.clone(), retry_delay));
    Notifier::default().ready();
    tracing::info!(endpoints = %List(&endpoints.addresses()), "ready to proxy client requests");
    serve(&bound, relay, endpoints, retry_delay).await
}

/// What DNS lists or, if that is nothing, `--endpoints`.
async fn records(flags: &Flags) -> Result<Vec<ServiceRecord>, ProxyError> {
    let found = discover(flags, &flags.text("trusted-ca-file")).await?;
    if !found.is_empty() {
        return Ok(found.into_iter().map(|(_, record)| record).collect());
    }
    let endpoints = flags.list("endpoints").into_iter();
    let record = |endpoint: String| {
        let endpoint = endpoint.trim();
        let place = match url::split(endpoint) {
            Ok((_, authority, _)) if !authority.is_empty() => authority,
            _ => endpoint,
        };
        match Address::parse(place) {
            Ok(Address::Tcp(host, port)) => Ok(ServiceRecord {
                host,
                port,
                ..ServiceRecord::default()
            }),
            _ => Err(ProxyError::Endpoint(place.to_owned())),
        }
    };
    endpoints.map(record).collect()
}

async fn serve(
    bound: &Bound,
    relay: Relay,
    endpoints: Arc<Endpoints>,
    retry_delay: Duration,
) -> Result<Infallible, ProxyError> {
    let relay = Arc::new(relay);
    let clients_max = pipe::reserve(descriptors_max()) / SOCKETS_PER_CLIENT;
    let places = Arc::new(Semaphore::new(clients_max.max(1)));
    loop {
        // Further clients wait in the queue of the socket.
        let place = places.clone().acquire_owned().await?;
        let client = match bound.accept().await {
            Ok(Stream::Tcp(client)) => client,
            Ok(_) => continue,
            Err(error) => {
                tracing::warn!(address = bound.local(), %error, "failed to accept a connection");
                tokio::time::sleep(ERROR_PAUSE).await;
                continue;
            }
        };
        let (relay, endpoints) = (relay.clone(), endpoints.clone());
        tokio::spawn(async move {
            let accepted = Instant::now();
            let Some(endpoint) = connect(&endpoints, retry_delay).await else {
                return;
            };
            if accepted.elapsed() > HALF_CLOSE_WAIT && has_input_ended(&client) {
                return;
            }
            let join = || relay.join(client.into_std()?, endpoint.into_std()?, place);
            if let Err(error) = join() {
                tracing::warn!(%error, "failed to forward a connection");
            }
        });
    }
}

/// Whether a client has closed or half-closed, even if its requests are still unread.
fn has_input_ended(client: &TcpStream) -> bool {
    let ready = client.ready(Interest::READABLE).now_or_never();
    ready.is_some_and(|ready| ready.is_ok_and(Ready::is_read_closed))
}

/// Connects to an endpoint; `None` if all have failed.
async fn connect(endpoints: &Endpoints, retry_delay: Duration) -> Option<TcpStream> {
    let mut tried = Vec::new();
    while let Some((at, address)) = endpoints.choose(&tried) {
        tried.push(at);
        match dial_endpoint(&address).await {
            Ok(stream) => {
                activate(endpoints, at, &address);
                return Some(stream);
            }
            Err(error) if is_local(&error) => {
                tracing::warn!(%address, %error, "the gateway is out of file descriptors, memory or local ports");
            }
            Err(error) if endpoints.set_active(at, false) => tracing::warn!(
                %address,
                interval = %GoDuration::from(retry_delay),
                %error,
                "deactivated endpoint"
            ),
            Err(_) => {}
        }
    }
    None
}

/// Whether a failure to connect says nothing about the endpoint.
fn is_local(error: &io::Error) -> bool {
    use io::ErrorKind::{AddrNotAvailable, OutOfMemory, QuotaExceeded};
    matches!(error.kind(), AddrNotAvailable | OutOfMemory | QuotaExceeded)
}

fn activate(endpoints: &Endpoints, at: usize, address: &Address) {
    if endpoints.set_active(at, true) {
        tracing::info!(%address, "activated");
    }
}

async fn dial_endpoint(address: &Address) -> io::Result<TcpStream> {
    match dial(address, None, CONNECT_TIMEOUT).await? {
        Stream::Tcp(stream) => Ok(stream),
        _ => Err(io::ErrorKind::Unsupported.into()),
    }
}

/// Tries endpoints that could not be reached from time to time.
async fn retry(endpoints: Arc<Endpoints>, interval: Duration) {
    loop {
        tokio::time::sleep(interval).await;
        for (at, address) in endpoints.inactive() {
            match dial_endpoint(&address).await {
                Ok(_) => activate(&endpoints, at, &address),
                Err(error) => tracing::warn!(
                    %address,
                    interval = %GoDuration::from(interval),
                    %error,
                    "failed to activate endpoint (stay inactive for another interval)"
                ),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;

    use super::*;

    #[tokio::test]
    async fn a_close_is_noticed_behind_an_unread_request() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).await;
        let (mut client, accepted) = (client.unwrap(), listener.accept().await.unwrap().0);
        client.write_all(b"request").await.unwrap();
        accepted.readable().await.unwrap();
        assert!(!has_input_ended(&accepted));
        drop(client);
        let noticed = async {
            while !has_input_ended(&accepted) {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        let noticed = tokio::time::timeout(Duration::from_secs(60), noticed).await;
        assert!(noticed.is_ok());
    }
}
