//! HTTP/1.1 client. Bodies can be streamed in both directions without a timeout.
//!
//! hyper-util manages idle connections, and hyper-timeout limits pauses. This module opens the
//! connections: over TCP, Unix sockets or a proxy, optionally with TLS, whose files are read again
//! when they change.
//!
//! Response headers keep hyper's limits of 408 KiB and 100 headers.

use std::error::Error;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::header::{HOST, HeaderValue, PROXY_AUTHORIZATION};
use http::{Extensions, Request, Response, Uri};
use http_body_util::combinators::{MapErr, UnsyncBoxBody};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper_timeout::TimeoutConnector;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::{Connected, Connection, capture_connection};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tower::Service;

use super::{Address, ConnectError, ForwardProxies, Stream, Url, dial};
use crate::environment::Environment;
use crate::tls;
use etcd_base::types::BoxError;

/// The body of a response while it is received.
pub type ResponseBody = MapErr<Incoming, fn(hyper::Error) -> io::Error>;

/// Timeout for TLS handshakes.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time a connection stays idle. etcd closes its connections after 5 s, and a request sent
/// at that moment is lost.
const IDLE_MAX: Duration = Duration::from_secs(4);

/// Connection options of a client.
#[derive(Clone, Debug, Default)]
pub struct HttpOptions {
    /// For `https` and `unixs`. `None`: servers need a certificate from a CA trusted by the system.
    pub tls: Option<Arc<tls::Client>>,
    /// Timeout for resolving the host name and connecting.
    pub dial_timeout: Duration,
    /// Longest pause in reading or writing. Writing postpones the end of a pause in reading.
    pub pause_max: Duration,
    /// Idle connections kept per server; 0: a new connection for every request.
    pub idle_connections_max: usize,
    /// Local address to connect from.
    pub local_address: Option<IpAddr>,
    /// How long a connection is kept idle. `None`: a little shorter than etcd keeps it.
    pub idle_timeout: Option<Duration>,
    /// `None`: those that `environment` names.
    pub proxies: Option<Arc<ForwardProxies>>,
    /// Names the proxies and the system's CAs.
    pub environment: Environment,
}

/// An HTTP client. Clones share idle connections.
#[derive(Clone)]
pub struct HttpClient {
    client: Client<TimeoutConnector<Dialer>, UnsyncBoxBody<Bytes, BoxError>>,
    dialer: Dialer,
}

impl HttpClient {
    /// Creates a client; it connects on first use.
    pub fn new(options: HttpOptions) -> Self {
        let options = Arc::new(options);
        let named = || ForwardProxies::from_variables(|name| options.environment.get(name)).into();
        let dialer = Dialer {
            proxies: options.proxies.clone().unwrap_or_else(named),
            options: options.clone(),
        };
        let mut connector = TimeoutConnector::new(dialer.clone());
        connector.set_read_timeout(Some(options.pause_max));
        connector.set_write_timeout(Some(options.pause_max));
        connector.set_reset_reader_on_write(true);
        let client = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(options.idle_timeout.unwrap_or(IDLE_MAX))
            .pool_max_idle_per_host(options.idle_connections_max)
            .build(connector);
        Self { client, dialer }
    }

    /// Opens a connection as for a request, and leaves it to the caller.
    pub async fn connect(&self, url: &Url) -> io::Result<Stream> {
        let uri = target(url, &Uri::default()).map_err(io::Error::other)?;
        self.dialer.open(uri).await
    }

    /// Sends a request to the server in `url`. The request's URI consists of a path and an optional
    /// query. Dropping the response body closes the connection.
    pub async fn send<B>(
        &self,
        url: &Url,
        request: Request<B>,
    ) -> io::Result<Response<ResponseBody>>
    where
        B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
    {
        let (mut head, body) = request.into_parts();
        head.uri = target(url, &head.uri).map_err(io::Error::other)?;
        if url.is_unix() {
            head.headers
                .insert(HOST, HeaderValue::from_static("localhost"));
        } else if !url.is_tls()
            && let Some(proxy) = self.dialer.proxies.of(&head.uri)
            && let Some(login) = proxy.login()
        {
            head.headers.insert(PROXY_AUTHORIZATION, login.clone());
        }
        let body = body.map_err(Into::into).boxed_unsync();
        let response = self.client.request(Request::from_parts(head, body)).await;
        let response = response.map_err(|error| root_cause(&error, "EOF"))?;
        Ok(response.map(|body| body.map_err(broken as fn(_) -> _)))
    }

    /// Sends a request and reads the entire response, which must be short.
    pub async fn ask(
        &self,
        url: &Url,
        request: Request<Bytes>,
        response_bytes_max: usize,
    ) -> io::Result<Response<Bytes>> {
        let (head, body) = self.send(url, request.map(Full::new)).await?.into_parts();
        let body = Limited::new(body, response_bytes_max).collect().await;
        let body = body.map_err(|error| match error.downcast::<io::Error>() {
            Ok(error) => *error,
            Err(error) => io::Error::other(error),
        })?;
        Ok(Response::from_parts(head, body.to_bytes()))
    }

    /// Sends a GET request.
    pub async fn get(
        &self,
        url: &Url,
        path: &str,
        response_bytes_max: usize,
    ) -> io::Result<Response<Bytes>> {
        let request = Request::get(path).body(Bytes::new());
        let request = request.map_err(io::Error::other)?;
        self.ask(url, request, response_bytes_max).await
    }
}

/// Extensions for a request, and a future that ends once that request has a connection.
pub fn observe_connection() -> (Extensions, impl Future<Output = ()>) {
    let mut request = Request::new(());
    let mut capture = capture_connection(&mut request);
    let connected = async move {
        if capture.wait_for_connection_metadata().await.is_none() {
            std::future::pending::<()>().await;
        }
    };
    (request.into_parts().0.extensions, connected)
}

/// The complete URI of a request. The path of a Unix socket is encoded as a host name in
/// hexadecimal digits.
fn target(url: &Url, path: &Uri) -> Result<Uri, BoxError> {
    let authority = match url.address()? {
        Address::Tcp(..) => url.authority().to_owned(),
        Address::Unix(path) => hex::encode(path.as_os_str().as_encoded_bytes()),
    };
    let target = Uri::builder()
        .scheme(url.scheme().to_string().as_str())
        .authority(authority)
        .path_and_query(path.path_and_query().map_or("/", |path| path.as_str()));
    Ok(target.build()?)
}

/// Returns the first system error, or error of this program, among the causes.
fn root_cause(error: &(dyn Error + 'static), end: &str) -> io::Error {
    let ended = || io::Error::new(io::ErrorKind::UnexpectedEof, end.to_owned());
    let mut last = error;
    loop {
        if let Some(error) = last.downcast_ref::<io::Error>() {
            return match error.kind() {
                io::ErrorKind::TimedOut if error.get_ref().is_none() => {
                    io::Error::new(io::ErrorKind::TimedOut, "i/o timeout")
                }
                io::ErrorKind::UnexpectedEof => ended(),
                kind => io::Error::new(kind, ConnectError::of(error)),
            };
        }
        if let Some(error) = last.downcast_ref::<hyper::Error>()
            && error.is_incomplete_message()
        {
            return ended();
        }
        match last.source() {
            Some(source) => last = source,
            None => return io::Error::other(last.to_string()),
        }
    }
}

fn broken(error: hyper::Error) -> io::Error {
    root_cause(&error, "unexpected EOF")
}

/// Opens connections for the client.
#[derive(Clone)]
struct Dialer {
    options: Arc<HttpOptions>,
    proxies: Arc<ForwardProxies>,
}

impl Service<Uri> for Dialer {
    type Response = TokioIo<Stream>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<TokioIo<Stream>>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let dialer = self.clone();
        Box::pin(async move { dialer.open(uri).await.map(TokioIo::new) })
    }
}

impl Dialer {
    async fn open(&self, uri: Uri) -> io::Result<Stream> {
        let scheme = uri.scheme_str().unwrap_or_default();
        let authority = uri.authority().map_or("", |authority| authority.as_str());
        let address = if scheme.starts_with("unix") {
            let path = String::from_utf8(hex::decode(authority).map_err(io::Error::other)?);
            Address::Unix(path.map_err(io::Error::other)?.into())
        } else {
            Address::from_authority(authority).map_err(io::Error::other)?
        };
        let is_encrypted = ["https", "unixs"].contains(&scheme);
        let stream = match self.proxies.of(&uri) {
            None => self.dial(&address).await?,
            Some(proxy) if is_encrypted => {
                let (from, time_limit) = (self.options.local_address, self.options.dial_timeout);
                proxy.tunnel(uri, from, time_limit).await?
            }
            // Plaintext requests are sent to the proxy itself.
            Some(proxy) => match self.dial(&proxy.address()?).await? {
                Stream::Tcp(stream) => Stream::Proxied(stream),
                other => other,
            },
        };
        if !is_encrypted {
            return Ok(stream);
        }
        let tls = match &self.options.tls {
            Some(tls) => tls.clone(),
            None => tls::Client::load_in(Default::default(), self.options.environment.clone())
                .map_err(io::Error::other)?,
        };
        let handshake = tls.connect(address.server_name(), stream, "http/1.1");
        let stream = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await;
        let stream = stream.unwrap_or_else(|_| {
            let text = "net/http: TLS handshake timeout";
            Err(io::Error::new(io::ErrorKind::TimedOut, text))
        });
        Ok(Stream::Tls(Box::new(stream?)))
    }

    async fn dial(&self, address: &Address) -> io::Result<Stream> {
        dial(
            address,
            self.options.local_address,
            self.options.dial_timeout,
        )
        .await
    }
}

impl Connection for Stream {
    fn connected(&self) -> Connected {
        Connected::new().proxy(matches!(self, Self::Proxied(_)))
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use futures_util::{StreamExt, TryStreamExt, stream};
    use http::header::DATE;
    use http_body::Frame;
    use http_body_util::StreamBody;
    use hyper::server::conn::http1;
    use hyper::service::service_fn;
    use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
    use tokio::net::{TcpListener, UnixListener};
    use tokio::sync::mpsc;

    use super::*;
    use crate::net::ConnectErrorKind;

    type HttpResponse = Response<UnsyncBoxBody<Bytes, Infallible>>;

    fn proxies(variable: &str, url: String) -> Option<Arc<ForwardProxies>> {
        let get = |name: &str| (name == variable).then(|| url.clone());
        Some(ForwardProxies::from_variables(get).into())
    }

    fn options() -> HttpOptions {
        HttpOptions {
            dial_timeout: Duration::from_secs(5),
            pause_max: Duration::from_secs(5),
            ..HttpOptions::default()
        }
    }

    fn response(text: impl Into<Bytes>) -> HttpResponse {
        Response::new(Full::new(text.into()).boxed_unsync())
    }

    /// Serves the requests of one connection.
    async fn respond<S, F>(io: S, handler: impl Fn(Request<Incoming>) -> F)
    where
        S: AsyncRead + AsyncWrite + Unpin,
        F: Future<Output = HttpResponse>,
    {
        let service = service_fn(|request| {
            let response = handler(request);
            async { Ok::<_, Infallible>(response.await) }
        });
        let _ = http1::Builder::new()
            .serve_connection(TokioIo::new(io), service)
            .await;
    }

    /// Starts a server that responds with `handler`, which gets the number of the connection.
    async fn serve<F>(
        handler: impl Fn(u16, Request<Incoming>) -> F + Clone + Send + Sync + 'static,
    ) -> Url
    where
        F: Future<Output = HttpResponse> + Send,
    {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            for number in 0..u16::MAX {
                let (stream, _) = listener.accept().await.unwrap();
                let handler = handler.clone();
                tokio::spawn(async move { respond(stream, move |it| handler(number, it)).await });
            }
        });
        Url::parse(&format!("http://{address}")).unwrap()
    }

    async fn text(client: &HttpClient, url: &Url, path: &str) -> io::Result<String> {
        let respond = client.get(url, path, 1000).await?;
        Ok(String::from_utf8(respond.into_body().to_vec()).unwrap())
    }

    #[tokio::test]
    async fn connections_are_kept_or_each_request_has_its_own() {
        let url = serve(|number, request| async move {
            response(format!(
                "{number} {} {}",
                request.uri(),
                request.headers()[HOST].to_str().unwrap()
            ))
        })
        .await;
        let host = url.authority();
        let kept = HttpClient::new(HttpOptions {
            idle_connections_max: 1,
            ..options()
        });
        for path in ["/a", "/b?c=d"] {
            assert_eq!(
                text(&kept, &url, path).await.unwrap(),
                format!("0 {path} {host}")
            );
        }
        let fresh = HttpClient::new(options());
        for number in 1..3 {
            let respond = text(&fresh, &url, "/").await.unwrap();
            assert_eq!(respond, format!("{number} / {host}"));
        }
    }

    #[tokio::test]
    async fn a_response_streams_until_the_read_timeout() {
        let (sender, receiver) = mpsc::unbounded_channel();
        let receiver = Arc::new(tokio::sync::Mutex::new(receiver));
        let url = serve(move |_, _| {
            let receiver = receiver.clone();
            async move {
                let body = stream::unfold(receiver, |receiver| async {
                    let piece: Bytes = receiver.lock().await.recv().await?;
                    Some((Ok(Frame::data(piece)), receiver))
                });
                Response::new(StreamBody::new(body).boxed_unsync())
            }
        })
        .await;
        let client = HttpClient::new(HttpOptions {
            pause_max: Duration::from_secs(1),
            ..options()
        });
        sender.send(Bytes::from_static(b"0")).unwrap();
        let respond = client.send(&url, Request::new(Full::default())).await;
        let mut pieces = respond.unwrap().into_body().into_data_stream();
        assert_eq!(pieces.next().await.unwrap().unwrap(), "0");
        for _ in 0..3 {
            tokio::time::sleep(Duration::from_millis(400)).await;
            sender.send(Bytes::from_static(b"1")).unwrap();
            assert_eq!(pieces.next().await.unwrap().unwrap(), "1");
        }
        let error = pieces.next().await.unwrap().unwrap_err();
        assert_eq!(
            (error.kind(), error.to_string()),
            (io::ErrorKind::TimedOut, "i/o timeout".into())
        );
    }

    #[tokio::test]
    async fn a_request_streams_for_longer_than_a_pause() {
        const PIECES: usize = 64;
        let url = serve(|_, request| async move {
            let pieces = request.into_body().into_data_stream();
            let bytes = pieces.try_fold(0, |sum, piece| async move { Ok(sum + piece.len()) });
            response(bytes.await.unwrap().to_string())
        })
        .await;
        let client = HttpClient::new(HttpOptions {
            pause_max: Duration::from_secs(1),
            ..options()
        });
        let piece = Bytes::from(vec![0; 1 << 20]);
        let pieces = stream::iter(0..PIECES).then(move |at| {
            let piece = piece.clone();
            async move {
                if at % 16 == 0 {
                    tokio::time::sleep(Duration::from_millis(400)).await;
                }
                io::Result::Ok(Frame::data(piece))
            }
        });
        let request = Request::post("/").body(StreamBody::new(pieces)).unwrap();
        let respond = client.send(&url, request).await.unwrap();
        let respond = respond.into_body().collect().await.unwrap().to_bytes();
        assert_eq!(respond, (PIECES << 20).to_string());
    }

    #[tokio::test]
    async fn errors_match_upstream() {
        let client = HttpClient::new(options());
        let url = serve(|_, _| async { response(vec![b'x'; 1001]) }).await;
        let error = text(&client, &url, "/").await.unwrap_err().to_string();
        assert_eq!(error, "length limit exceeded");

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let url = Url::parse(&url).unwrap();
        let (error, ()) = tokio::join!(text(&client, &url, "/"), async {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.read_u8().await.unwrap();
            stream.shutdown().await.unwrap();
            let _ = stream.read_to_end(&mut Vec::new()).await;
        });
        let closed = ConnectError::new(ConnectErrorKind::Closed, "EOF");
        assert_eq!(ConnectError::from(error.unwrap_err()), closed);
        drop(listener);
        let error = ConnectError::from(text(&client, &url, "/").await.unwrap_err());
        let rejected = format!("dial tcp {}: connect: connection refused", url.authority());
        assert_eq!(error.text, rejected);
        assert_eq!(error.address, url.address().ok());
    }

    /// TLS settings for a server, and for a client that trusts it, for one host.
    fn tls_for(host: &str, directory: &std::path::Path) -> (Arc<tls::Server>, Arc<tls::Client>) {
        let made = tls::self_signed(directory, &[host.to_owned()], 1, true).unwrap();
        let server = tls::Server::load(tls::ServerOptions {
            usage: "net-tests",
            cert_file: made.cert_file.clone(),
            key_file: made.key_file,
            ..Default::default()
        });
        let client = tls::Client::load(tls::ClientOptions {
            trusted_ca_file: Some(made.cert_file),
            ..Default::default()
        });
        (server.unwrap(), client.unwrap())
    }

    #[tokio::test]
    async fn unix_sockets_work_with_and_without_tls() {
        let directory = tempfile::tempdir().unwrap();
        let (server, tls) = tls_for("localhost", directory.path());
        let path = directory.path().join("localhost:1");
        let listener = UnixListener::bind(&path).unwrap();
        tokio::spawn(async move {
            let name = |request: Request<Incoming>| {
                let host = request.headers()[HOST].clone();
                async move { response(host.as_bytes().to_vec()) }
            };
            respond(listener.accept().await.unwrap().0, name).await;
            let acceptor = tokio_rustls::TlsAcceptor::from(server.config().await.unwrap());
            let stream = listener.accept().await.unwrap().0;
            respond(acceptor.accept(stream).await.unwrap(), name).await;
        });
        let tls = Some(tls);
        let client = HttpClient::new(HttpOptions { tls, ..options() });
        for scheme in ["unix", "unixs"] {
            let url = Url::parse(&format!("{scheme}://{}", path.display())).unwrap();
            assert_eq!(text(&client, &url, "/").await.unwrap(), "localhost");
        }
    }

    #[tokio::test]
    async fn requests_to_remote_hosts_use_the_proxy() {
        let proxy = serve(|_, request| async move {
            let login = request.headers().get(PROXY_AUTHORIZATION).cloned();
            response(format!(
                "{} {}",
                request.uri(),
                login.unwrap().to_str().unwrap()
            ))
        })
        .await;
        let proxies = proxies(
            "HTTP_PROXY",
            format!("http://me:secret@{}", proxy.authority()),
        );
        let client = HttpClient::new(HttpOptions {
            proxies,
            ..options()
        });
        let far = Url::parse("http://etcd.example:2380").unwrap();
        let passed = text(&client, &far, "/version").await.unwrap();
        assert_eq!(
            passed,
            "http://etcd.example:2380/version Basic bWU6c2VjcmV0"
        );
        let near = serve(|_, request| async move { response(request.uri().to_string()) }).await;
        assert_eq!(text(&client, &near, "/version").await.unwrap(), "/version");
    }

    #[tokio::test]
    async fn encrypted_requests_go_through_a_tunnel() {
        let directory = tempfile::tempdir().unwrap();
        let (server, tls) = tls_for("etcd.example", directory.path());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let proxies = proxies(
            "HTTPS_PROXY",
            format!("http://{}", listener.local_addr().unwrap()),
        );
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut head = Vec::new();
            while !head.ends_with(b"\r\n\r\n") {
                head.push(stream.read_u8().await.unwrap());
            }
            assert!(head.starts_with(b"CONNECT etcd.example:2380 HTTP/1.1\r\n"));
            stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
            let acceptor = tokio_rustls::TlsAcceptor::from(server.config().await.unwrap());
            let stream = acceptor.accept(stream).await.unwrap();
            respond(stream, |request| async move {
                response(request.uri().to_string())
            })
            .await;
        });
        let tls = Some(tls);
        let client = HttpClient::new(HttpOptions {
            tls,
            proxies,
            ..options()
        });
        let url = Url::parse("https://etcd.example:2380").unwrap();
        let respond = client.get(&url, "/version", 1000).await.unwrap();
        assert!(respond.headers().contains_key(DATE));
        assert_eq!(respond.into_body(), "/version");
    }
}
