//! Buckets against a mock of S3 on loopback that fails on request.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use super::bucket::{CloudBucket, TransferLimits};
use super::response::elements;
use super::{BucketError, Storage, StorageError, provider};
use etcd_platform::tls;

const SECRET: &str = "correct-horse";
const PAGE_KEYS: usize = 3;
const LIMITS: TransferLimits = TransferLimits {
    stall_timeout: Duration::from_secs(30),
    // Leaves the three retries that are always made.
    retry_timeout: Duration::ZERO,
    first_retry_delay: Duration::from_millis(1),
    abort_timeout: Duration::from_secs(30),
    part_bytes: 100,
};

struct Received {
    method: String,
    key: String,
    query: HashMap<String, String>,
    headers: HashMap<String, String>,
    body: Vec<u8>,
}

impl Received {
    fn is_part(&self) -> bool {
        self.query.contains_key("partNumber")
    }
}

enum Act {
    Serve,
    /// Responds with this instead.
    Respond(u16, String),
    /// Serves the request, but closes the connection after so many bytes of the body.
    Cut(usize),
    /// Serves the request, but closes the connection without a response.
    Lose,
    Stall,
}

fn error_body(code: &str, message: &str) -> String {
    format!("<Error><Code>{code}</Code><Message>{message}</Message></Error>")
}

fn reject(status: u16, code: &str) -> Act {
    Act::Respond(status, error_body(code, "the store's reason"))
}

#[derive(Default)]
struct Contents {
    objects: BTreeMap<String, Vec<u8>>,
    uploads: HashMap<String, BTreeMap<usize, Vec<u8>>>,
    act: Option<Box<dyn FnMut(&Received) -> Act + Send>>,
    requests: usize,
    connections: usize,
    notices: Vec<String>,
}

impl Contents {
    /// Status, further headers and body.
    fn serve(&mut self, request: &Received) -> (u16, String, Vec<u8>) {
        let text = |status, body: String| (status, String::new(), body.into_bytes());
        let (key, query) = (request.key.clone(), &request.query);
        let id = query.get("uploadId");
        if id.is_some_and(|id| !self.uploads.contains_key(id)) {
            return text(404, error_body("NoSuchUpload", ""));
        }
        match (request.method.as_str(), id) {
            ("GET", _) if key.is_empty() => text(200, self.page(query)),
            ("GET" | "HEAD", _) => {
                let Some(content) = self.objects.get(&key) else {
                    return text(404, error_body("NoSuchKey", ""));
                };
                let tag = format!("ETag: {}\r\n", crc32c::crc32c(content));
                let Some(range) = request.headers.get("range") else {
                    return (200, tag, content.clone());
                };
                let from: usize = range["bytes=".len()..range.len() - 1].parse().unwrap();
                let size = content.len();
                let range = format!("{tag}Content-Range: bytes {from}-{}/{size}\r\n", size - 1);
                (206, range, content[from..].to_vec())
            }
            ("PUT", _) => {
                let body = request.body.clone();
                match id.and_then(|id| self.uploads.get_mut(id)) {
                    Some(parts) => parts.insert(query["partNumber"].parse().unwrap(), body),
                    None => self.objects.insert(key, body),
                };
                (200, "ETag: 1\r\n".to_owned(), Vec::new())
            }
            ("DELETE", Some(id)) => {
                self.uploads.remove(id);
                text(204, String::new())
            }
            ("POST", Some(id)) => {
                let parts = self.uploads.remove(id).unwrap().into_values();
                self.objects.insert(key, parts.flatten().collect());
                text(200, "<Result><ETag>1</ETag></Result>".to_owned())
            }
            ("POST", None) if query.contains_key("uploads") => {
                let id = self.requests.to_string();
                self.uploads.insert(id.clone(), BTreeMap::new());
                text(200, format!("<Result><UploadId>{id}</UploadId></Result>"))
            }
            _ => {
                let mut results = String::new();
                for key in elements(str::from_utf8(&request.body).unwrap(), "Key") {
                    if key.contains("held") {
                        results += &format!(
                            "<Error><Key>{key}</Key><Code>AccessDenied</Code><Message>legal hold</Message></Error>"
                        );
                    } else {
                        self.objects.remove(key);
                        results += &format!("<Deleted><Key>{key}</Key></Deleted>");
                    }
                }
                text(200, format!("<DeleteResult>{results}</DeleteResult>"))
            }
        }
    }

    fn page(&self, query: &HashMap<String, String>) -> String {
        let prefix = query.get("prefix").map_or("", String::as_str);
        let item = |(key, content): (&String, &Vec<u8>)| {
            Some(match key.strip_prefix(prefix)?.split_once('/') {
                Some((directory, _)) if query.contains_key("delimiter") => {
                    format!(
                        "<CommonPrefixes><Prefix>{prefix}{directory}/</Prefix></CommonPrefixes>"
                    )
                }
                _ => format!(
                    "<Contents><Key>{key}</Key><LastModified>2026-12-23T10:15:30Z</LastModified><Size>{}</Size></Contents>",
                    content.len()
                ),
            })
        };
        let mut items: Vec<_> = self.objects.iter().filter_map(item).collect();
        items.dedup();
        let begin = query.get("continuation-token");
        let begin = begin.map_or(0, |at| at.parse().unwrap());
        let end = items.len().min(begin + PAGE_KEYS);
        items[begin..end].sort();
        let mut page = items[begin..end].concat();
        if end < items.len() {
            page += &format!(
                "<IsTruncated>true</IsTruncated><NextContinuationToken>{end}</NextContinuationToken>"
            );
        }
        format!("<ListBucketResult>{page}</ListBucketResult>")
    }
}

async fn receive(stream: &mut BufReader<impl AsyncRead + Unpin>) -> Option<Received> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        stream.read_line(&mut head).await.ok().filter(|n| *n > 0)?;
    }
    let mut words = head.split(' ');
    let method = words.next()?.to_owned();
    let url = url::Url::parse(&format!("http://store{}", words.next()?)).ok()?;
    let headers = head.lines().filter_map(|line| line.split_once(": "));
    let headers = headers.map(|(name, value)| (name.to_lowercase(), value.to_owned()));
    let headers: HashMap<_, _> = headers.collect();
    let length = headers.get("content-length");
    let mut body = vec![0; length.map_or(0, |length| length.parse().unwrap())];
    stream.read_exact(&mut body).await.ok()?;
    let key = url.path().splitn(3, '/').nth(2).unwrap_or_default();
    Some(Received {
        method,
        key: key.to_owned(),
        query: url.query_pairs().into_owned().collect(),
        headers,
        body,
    })
}

async fn converse(stream: impl AsyncRead + AsyncWrite + Unpin, contents: Arc<Mutex<Contents>>) {
    let mut stream = BufReader::new(stream);
    while let Some(request) = receive(&mut stream).await {
        let act = {
            let mut contents = contents.lock();
            contents.requests += 1;
            let act = contents.act.as_mut();
            act.map_or(Act::Serve, |act| act(&request))
        };
        let (status, headers, mut body) = match &act {
            Act::Stall => return drop(stream.read_u8().await),
            Act::Respond(status, body) => (*status, String::new(), body.clone().into_bytes()),
            _ => contents.lock().serve(&request),
        };
        let length = body.len();
        let head = format!("HTTP/1.1 {status} \r\n{headers}Content-Length: {length}\r\n\r\n");
        match act {
            Act::Lose => return,
            _ if request.method == "HEAD" => body.clear(),
            Act::Cut(bytes) => body.truncate(bytes),
            _ => {}
        }
        let _ = stream.write_all(&[head.as_bytes(), &body].concat()).await;
        let _ = stream.flush().await;
        if request.method != "HEAD" && body.len() < length {
            return;
        }
    }
}

struct MockStore {
    endpoint: String,
    contents: Arc<Mutex<Contents>>,
    scratch: tempfile::TempDir,
}

impl MockStore {
    async fn start() -> Self {
        Self::with_tls(None).await
    }

    async fn with_tls(tls: Option<Arc<tls::Server>>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let scheme = if tls.is_some() { "https" } else { "http" };
        let this = Self {
            endpoint: format!("{scheme}://{}", listener.local_addr().unwrap()),
            contents: Arc::default(),
            scratch: tempfile::tempdir().unwrap(),
        };
        let contents = this.contents.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                contents.lock().connections += 1;
                let (contents, tls) = (contents.clone(), tls.clone());
                tokio::spawn(async move {
                    let Some(tls) = tls else {
                        return converse(stream, contents).await;
                    };
                    let acceptor = tokio_rustls::TlsAcceptor::from(tls.config().await.unwrap());
                    if let Ok(stream) = acceptor.accept(stream).await {
                        converse(stream, contents).await;
                    }
                });
            }
        });
        this
    }

    fn act(&self, act: impl FnMut(&Received) -> Act + Send + 'static) {
        self.contents.lock().act = Some(Box::new(act));
    }

    fn insert(&self, name: &str, content: &[u8]) {
        let key = format!("some/where/{name}");
        self.contents.lock().objects.insert(key, content.to_vec());
    }

    fn file(&self, content: &[u8]) -> std::path::PathBuf {
        let path = self.scratch.path().join("local");
        std::fs::write(&path, content).unwrap();
        path
    }

    /// Every provider has static credentials and this store as its endpoint.
    fn open(
        &self,
        url: &str,
        changed: &[(&str, &str)],
        limits: TransferLimits,
    ) -> Result<CloudBucket, BucketError> {
        let variables = [
            ("AWS_ENDPOINT_URL", self.endpoint.as_str()),
            ("AWS_ACCESS_KEY_ID", "archiver"),
            ("AWS_SECRET_ACCESS_KEY", SECRET),
            ("GOOGLE_BASE_URL", &self.endpoint),
            ("GOOGLE_BEARER_TOKEN", SECRET),
            ("AZURE_STORAGE_ENDPOINT", &self.endpoint),
            ("AZURE_STORAGE_ACCOUNT_NAME", "account"),
            ("AZURE_STORAGE_ACCOUNT_KEY", "c2VjcmV0"),
        ];
        let variables = variables.iter().chain(changed);
        let variables = variables.map(|(name, value)| (name.into(), value.into()));
        let contents = self.contents.clone();
        let notice = Arc::new(move |cause: &str| contents.lock().notices.push(cause.to_owned()));
        let provider = provider::of(url).unwrap();
        CloudBucket::open(url, provider, variables.collect(), limits, notice)
    }

    fn bucket(&self) -> CloudBucket {
        self.open("s3://bucket/some/where", &[], LIMITS).unwrap()
    }

    fn notices(&self) -> Vec<String> {
        std::mem::take(&mut self.contents.lock().notices)
    }
}

#[track_caller]
fn unavailable<T: std::fmt::Debug>(result: Result<T, StorageError>) -> String {
    match result {
        Err(StorageError::Unavailable(error)) => error.to_string(),
        other => panic!("{other:?}"),
    }
}

fn content(bytes: usize) -> Vec<u8> {
    (0..bytes).map(|at| (at % 251) as u8).collect()
}

#[tokio::test]
async fn a_failing_store_behaves_like_a_map() {
    for seed in 0..8 {
        let store = MockStore::start().await;
        let limits = TransferLimits {
            retry_timeout: Duration::from_secs(60),
            ..LIMITS
        };
        let bucket = store.open("s3://bucket/some/where", &[], limits).unwrap();
        let mut faults = StdRng::seed_from_u64(!seed);
        store.act(move |_| match faults.random_range(0..12) {
            0 => reject(503, "SlowDown"),
            1 => Act::Lose,
            2 | 3 => Act::Cut(faults.random_range(0..200)),
            _ => Act::Serve,
        });
        let mut random = StdRng::seed_from_u64(seed);
        let mut model = BTreeMap::<String, Bytes>::new();
        let (stop, copy) = (
            CancellationToken::new(),
            store.scratch.path().join("a/copy"),
        );
        let found = |result: Result<Bytes, _>| match result {
            Err(StorageError::Missing(_)) => None,
            result => Some(result.unwrap()),
        };
        for _ in 0..80 {
            let name = format!(
                "{}-0/f~{}",
                random.random_range(1..3),
                random.random_range(0..6)
            );
            let new: Bytes = (0..random.random_range(0..8) * 50)
                .map(|_| random.random())
                .collect();
            let expected = model.get(&name).cloned();
            match random.random_range(0..7) {
                0 => {
                    bucket.put(&name, new.clone()).await.unwrap();
                    model.insert(name, new);
                }
                1 => {
                    bucket
                        .upload(&name, &store.file(&new), &stop)
                        .await
                        .unwrap();
                    model.insert(name, new);
                }
                2 => {
                    model.remove(&name);
                    bucket.delete(&[name]).await.unwrap();
                }
                3 => assert_eq!(found(bucket.get(&name).await), expected, "seed {seed}"),
                4 => {
                    let path = bucket.download(&name, &copy).await;
                    let read = path.map(|path| std::fs::read(path).unwrap().into());
                    assert_eq!(found(read), expected, "seed {seed}");
                    assert_eq!(copy.exists(), expected.is_some(), "seed {seed}");
                }
                5 => match (bucket.size(&name).await, expected) {
                    (Err(StorageError::Missing(_)), None) => {}
                    (size, it) => {
                        assert_eq!(size.unwrap(), it.unwrap().len() as u64, "seed {seed}")
                    }
                },
                _ => {
                    let sizes = model
                        .iter()
                        .map(|(name, it)| (name.clone(), it.len() as u64));
                    assert_eq!(
                        bucket.list().await.unwrap(),
                        Vec::from_iter(sizes),
                        "seed {seed}"
                    );
                }
            }
        }
        assert!(!store.notices().is_empty());
    }
}

#[tokio::test]
async fn errors_have_the_stores_message_and_only_transient_ones_are_retried() {
    let store = MockStore::start().await;
    let bucket = store.bucket();
    for (status, code, retries, said) in [
        (503, "SlowDown", 3, "the object store is overloaded"),
        (400, "RequestTimeout", 3, "the object store is overloaded"),
        (404, "NoSuchBucket", 0, "there is no such bucket"),
        (404, "", 0, "404 Not Found"),
        (403, "SignatureDoesNotMatch", 0, "ACCESS_KEY are wrong"),
        (403, "AccessDenied", 0, "access denied"),
        (403, "RequestTimeTooSkewed", 0, "clock is wrong"),
        (301, "PermanentRedirect", 0, "set AWS_REGION"),
        (
            501,
            "NotImplemented",
            0,
            "the object store refused the request",
        ),
    ] {
        let message = format!(
            "it&apos;s \x1b[2J\n{SECRET} https://h/?sig=1 {}",
            "é".repeat(9000)
        );
        store.act(move |_| Act::Respond(status, error_body(code, &message)));
        for text in [
            unavailable(bucket.get("a-0/x").await),
            unavailable(bucket.list().await),
            unavailable(bucket.put("a-0/x", Bytes::new()).await),
            unavailable(bucket.delete(&["a-0/x".to_owned()]).await),
        ] {
            assert!(
                text.starts_with("s3://bucket/some/where: cannot "),
                "{text}"
            );
            assert!(text.contains(said) && text.contains(code), "{text}");
            assert!(text.contains(r"it's \x1b[2J\n*** https://h/ é"), "{text}");
            assert!(text.chars().count() < 800, "{text}");
        }
        let notices = store.notices();
        assert_eq!(notices.len(), 4 * retries, "{code}");
        assert!(notices.iter().all(|notice| notice.contains(code)));
        unavailable(bucket.size("a-0/x").await);
        store.notices();
    }
}

#[tokio::test]
async fn every_page_has_its_own_retries() {
    let store = MockStore::start().await;
    let names: Vec<_> = (10..30).map(|at| format!("a-0/{at}")).collect();
    let others = ["", "a-0/", "notes", "other/x"].map(str::to_owned);
    names
        .iter()
        .chain(&others)
        .for_each(|name| store.insert(name, b"x"));
    let mut acts = (0..).map(|at| match at % 4 {
        0 => Act::Cut(10),
        1 => Act::Lose,
        2 => reject(503, "SlowDown"),
        _ => Act::Serve,
    });
    store.act(move |_| acts.next().unwrap());
    let mut expected: Vec<_> = names.into_iter().map(|name| (name, 1)).collect();
    expected.extend([("notes".to_owned(), 1), ("other".to_owned(), 0)]);
    assert_eq!(store.bucket().list().await.unwrap(), expected);
}

#[tokio::test]
async fn a_listing_that_may_be_incomplete_is_an_error() {
    let store = MockStore::start().await;
    let page = |inside| format!("<ListBucketResult>{inside}</ListBucketResult>");
    for (body, said) in [
        ("<html></html>".to_owned(), "not a listing"),
        (page("<IsTruncated>true</IsTruncated>"), "ListObjectsV2"),
        (
            page("<NextContinuationToken>1</NextContinuationToken>"),
            "same page",
        ),
    ] {
        store.act(move |_| Act::Respond(200, body.clone()));
        let text = unavailable(store.bucket().list().await);
        assert!(text.contains(said), "{text}");
    }
}

#[tokio::test]
async fn a_download_resumes_as_long_as_it_makes_progress() {
    let store = MockStore::start().await;
    let bucket = store.bucket();
    store.insert("a-0/x", &content(1000));
    store.act(|_| Act::Cut(100));
    assert_eq!(bucket.get("a-0/x").await.unwrap(), content(1000));
    assert_eq!(store.notices().len(), 9);
    store.act(|_| Act::Cut(0));
    assert!(unavailable(bucket.get("a-0/x").await).contains("EOF"));

    store.act(|_| Act::Cut(100));
    let contents = store.contents.clone();
    let replace = move |_: &str| {
        contents
            .lock()
            .objects
            .values_mut()
            .for_each(|it| it[0] += 1)
    };
    let variables = [
        ("AWS_ENDPOINT_URL", store.endpoint.as_str()),
        ("AWS_ACCESS_KEY_ID", "archiver"),
        ("AWS_SECRET_ACCESS_KEY", SECRET),
    ];
    let variables = variables
        .map(|(name, value)| (name.into(), value.into()))
        .into();
    let url = "s3://bucket/some/where";
    let provider = provider::of(url).unwrap();
    let bucket = CloudBucket::open(url, provider, variables, LIMITS, Arc::new(replace)).unwrap();
    assert!(unavailable(bucket.get("a-0/x").await).contains("replaced"));
}

#[tokio::test]
async fn a_stalled_request_times_out_and_is_retried() {
    let store = MockStore::start().await;
    let limits = TransferLimits {
        stall_timeout: Duration::from_millis(200),
        retry_timeout: Duration::from_secs(60),
        ..LIMITS
    };
    let bucket = store.open("s3://bucket/some/where", &[], limits).unwrap();
    let mut first = Some(Act::Stall);
    store.act(move |request| first.take_if(|_| request.is_part()).unwrap_or(Act::Serve));
    let (file, stop) = (store.file(&content(950)), CancellationToken::new());
    bucket.upload("a-0/x", &file, &stop).await.unwrap();
    assert!(store.notices()[0].contains("i/o timeout"));
    assert_eq!(bucket.get("a-0/x").await.unwrap(), content(950));
}

#[tokio::test]
async fn an_upload_that_fails_is_stopped_or_is_dropped_leaves_no_parts() {
    let store = MockStore::start().await;
    let (bucket, file) = (store.bucket(), store.file(&content(950)));
    let never = CancellationToken::new();
    store.act(|request| {
        if request.is_part() {
            reject(507, "XMinioStorageFull")
        } else {
            Act::Serve
        }
    });
    let text = unavailable(bucket.upload("a-0/x", &file, &never).await);
    assert!(text.contains("XMinioStorageFull"), "{text}");
    assert!(store.contents.lock().uploads.is_empty());

    let stop_at = |parameter: &'static str| {
        let stop = CancellationToken::new();
        let reached = stop.clone();
        store.act(move |request| {
            if request.query.contains_key(parameter) {
                reached.cancel();
            }
            if request.is_part() {
                Act::Stall
            } else {
                Act::Serve
            }
        });
        stop
    };
    for parameter in ["uploads", "partNumber"] {
        let text = unavailable(bucket.upload("a-0/x", &file, &stop_at(parameter)).await);
        assert!(text.ends_with("the upload was stopped"), "{text}");
        assert!(store.contents.lock().uploads.is_empty(), "{parameter}");
    }

    let (dropped, upload) = (stop_at("partNumber"), bucket.upload("a-0/x", &file, &never));
    assert!(dropped.run_until_cancelled(upload).await.is_none());
    let aborted = async {
        while !store.contents.lock().uploads.is_empty() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(LIMITS.abort_timeout, aborted)
        .await
        .unwrap();
    assert!(store.contents.lock().objects.is_empty() && !never.is_cancelled());

    store.act(|request| match request.method.as_str() {
        "POST" => Act::Serve,
        _ => reject(403, "AccessDenied"),
    });
    let text = unavailable(bucket.upload("a-0/x", &file, &never).await);
    assert!(text.contains("its parts remain"), "{text}");
}

#[tokio::test]
async fn completing_an_upload_survives_an_error_in_a_200_and_a_lost_response() {
    let store = MockStore::start().await;
    let mut acts = vec![Act::Lose, reject(200, "InternalError")];
    store.act(move |request| {
        let completes = request.method == "POST" && request.query.contains_key("uploadId");
        acts.pop_if(|_| completes).unwrap_or(Act::Serve)
    });
    let (bucket, file) = (store.bucket(), store.file(&content(250)));
    let uploaded = bucket
        .upload("a-0/x", &file, &CancellationToken::new())
        .await;
    uploaded.unwrap();
    assert_eq!(store.notices().len(), 2);
    assert_eq!(bucket.get("a-0/x").await.unwrap(), content(250));
}

#[tokio::test]
async fn writes_have_checksums_if_and_only_if_the_store_demands_them() {
    for (is_locked, bytes) in [(true, 10), (true, 250), (false, 10), (false, 250)] {
        let store = MockStore::start().await;
        store.act(move |request| {
            let has_checksum = request.headers.contains_key("x-amz-checksum-sha256");
            let demand = "Content-MD5 OR x-amz-checksum- HTTP header is required";
            if request.method == "PUT" && has_checksum != is_locked {
                Act::Respond(400, error_body("InvalidRequest", demand))
            } else {
                Act::Serve
            }
        });
        let (bucket, file) = (store.bucket(), store.file(&content(bytes)));
        let stop = CancellationToken::new();
        bucket.upload("a-0/x", &file, &stop).await.unwrap();
        assert_eq!(bucket.get("a-0/x").await.unwrap(), content(bytes));
        assert!(store.contents.lock().uploads.is_empty());

        store.act(|_| reject(400, "MissingContentMD5"));
        assert!(unavailable(bucket.put("a-0/x", Bytes::new()).await).contains("MD5"));
    }
}

#[tokio::test]
async fn a_failed_deletion_does_not_block_the_others() {
    let store = MockStore::start().await;
    let mut names = vec!["a-0/held".to_owned()];
    names.extend((0..1001).map(|at| format!("a-0/{at}")));
    names.iter().for_each(|name| store.insert(name, b""));
    let text = unavailable(store.bucket().delete(&names).await);
    assert!(
        text.contains("cannot delete") && text.contains("access denied"),
        "{text}"
    );
    assert!(text.contains("a-0/held: legal hold"), "{text}");
    assert_eq!(store.contents.lock().objects.len(), 1);
}

#[tokio::test]
async fn one_connection_serves_all_runtimes_while_the_first_is_blocked() {
    let store = MockStore::start().await;
    let bucket = Arc::new(store.bucket());
    let (written, has_written) = tokio::sync::oneshot::channel();
    let (release, released) = std::sync::mpsc::channel::<()>();
    let shared = bucket.clone();
    let thread = std::thread::spawn(move || {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_all().build().unwrap();
        let _ = written.send(runtime.block_on(shared.put("a-0/x", "x".into())));
        let _ = released.recv();
    });
    has_written.await.unwrap().unwrap();
    for _ in 0..20 {
        let read = tokio::time::timeout(LIMITS.stall_timeout, bucket.get("a-0/x")).await;
        assert_eq!(read.unwrap().unwrap(), "x");
    }
    // A connection returns to the pool in the background, so a request may find none.
    assert!(store.contents.lock().connections < 10);
    drop(release);
    thread.join().unwrap();
}

#[tokio::test]
async fn a_typo_in_a_setting_is_an_error_that_names_it() {
    let store = MockStore::start().await;
    let endpoint = store.endpoint.as_str();
    let check = |url, name, value: &str| {
        let Err(error) = store.open(url, &[(name, value)], LIMITS) else {
            panic!("{name}={value:?} was accepted");
        };
        let text = error.to_string();
        assert!(text.contains(name) && !text.contains("c2VjcmV0"), "{text}");
        assert!(!text.contains(char::is_control), "{text:?}");
    };
    for (url, name, valid) in [
        ("s3://b", "AWS_ENDPOINT_URL", endpoint),
        ("s3://b", "AWS_ENDPOINT_URL_S3", endpoint),
        ("s3://b", "AWS_REGION", "us-east-1"),
        ("s3://b", "AWS_ACCESS_KEY_ID", "c2VjcmV0"),
        ("s3://b", "AWS_SESSION_TOKEN", "c2VjcmV0"),
        ("s3://b", "AWS_ALLOW_HTTP", "true"),
        ("gs://b", "GOOGLE_BASE_URL", endpoint),
        ("gs://b", "GOOGLE_BEARER_TOKEN", "c2VjcmV0"),
        ("az://b", "AZURE_STORAGE_ENDPOINT", endpoint),
        ("az://b", "AZURE_STORAGE_ACCOUNT_NAME", "account"),
        ("az://b", "AZURE_STORAGE_ACCOUNT_KEY", "c2VjcmV0"),
    ] {
        store.open(url, &[(name, valid)], LIMITS).unwrap();
        for end in ["\r", "\n", " ", " # ours", "\u{a0}", "”"] {
            check(url, name, &format!("{valid}{end}"));
        }
        if valid == endpoint {
            let bare = endpoint.trim_start_matches("http://");
            for value in [
                "",
                bare,
                "localhost:1",
                "http://",
                "http:/localhost",
                "http://[::1",
            ] {
                check(url, name, value);
            }
            for end in ["0000", "#ours", "/<bucket>"] {
                check(url, name, &format!("{endpoint}{end}"));
            }
        }
    }
    check("s3://b", "AWS_REGION", "eu/west");
    check("s3://b", "AWS_SECRET_ACCESS_KEY", "c2VjcmV0\r");
    check("s3://b", "AWS_CA_BUNDLE", "/no/such/file");
    check(
        "gs://b",
        "GOOGLE_SERVICE_ACCOUNT",
        "{\"key\": \"c2VjcmV0\"}",
    );
    check("az://b", "AZURE_STORAGE_ACCOUNT_KEY", "c2VjcmV0=");
    for url in [
        "s3://",
        "s3://a b/c",
        "s3://a`b/c",
        "s3://b/../c",
        "az://a`b",
    ] {
        assert!(store.open(url, &[], LIMITS).is_err(), "{url}");
    }
    assert_eq!(store.contents.lock().connections, 0);
}

#[tokio::test]
async fn google_and_azure_distinguish_a_missing_file_from_a_missing_bucket() {
    let store = MockStore::start().await;
    for (url, file, container) in [
        ("gs://b", "NoSuchKey", "NoSuchBucket"),
        ("az://b", "BlobNotFound", "ContainerNotFound"),
    ] {
        let bucket = store.open(url, &[], LIMITS).unwrap();
        store.act(move |_| reject(404, file));
        assert!(matches!(
            bucket.get("x").await,
            Err(StorageError::Missing(_))
        ));
        assert!(matches!(
            bucket.size("x").await,
            Err(StorageError::Missing(_))
        ));
        store.act(move |_| reject(404, container));
        assert!(unavailable(bucket.size("x").await).contains("no such bucket"));
        store.act(|_| reject(503, "ServerBusy"));
        assert!(unavailable(bucket.list().await).contains("the store's reason"));
        unavailable(bucket.put("x", Bytes::new()).await);
        unavailable(bucket.delete(&["x".to_owned()]).await);
        assert_eq!(store.notices().len(), 9, "{url}");
    }
}

#[tokio::test]
async fn a_ca_bundle_is_trusted_and_an_unknown_ca_fails_at_once() {
    let directory = tempfile::tempdir().unwrap();
    let certificate = |name| {
        let hosts = ["127.0.0.1".to_owned()];
        tls::self_signed(&directory.path().join(name), &hosts, 1, false).unwrap()
    };
    let (own, other) = (certificate("own"), certificate("other"));
    let server = tls::Server::load(tls::ServerOptions {
        usage: "storage-tests",
        cert_file: own.cert_file.clone(),
        key_file: own.key_file,
        ..Default::default()
    });
    let store = MockStore::with_tls(Some(server.unwrap())).await;
    let list = async |changed: &[(&str, &str)]| {
        store.open("s3://b", changed, LIMITS).unwrap().list().await
    };
    let [own, other] = [&own.cert_file, &other.cert_file].map(|path| path.to_str().unwrap());
    assert_eq!(list(&[("AWS_CA_BUNDLE", own)]).await.unwrap(), Vec::new());
    let none = [("SSL_CERT_FILE", "/no/file"), ("SSL_CERT_DIR", "/no/dir")];
    for (changed, said) in [
        (
            &[("AWS_CA_BUNDLE", other)][..],
            "not in the file that AWS_CA_BUNDLE",
        ),
        (&[("SSL_CERT_FILE", other)], "set AWS_CA_BUNDLE to"),
        (&none, "install the package ca-certificates"),
    ] {
        let text = unavailable(list(changed).await);
        assert!(text.contains(said), "{text}");
    }
    assert_eq!(store.notices(), [""; 0]);
}

#[test]
fn unsupported_locations_are_rejected_without_showing_secrets() {
    let open = |location| super::open(location, &[], Arc::new(|_| {})).map(drop);
    let rejected = open("ftp://u:secret@h/x").unwrap_err().to_string();
    assert!(rejected.contains("specify a directory") && !rejected.contains("secret"));
    assert!(open(" ").is_err() && open("s3:/bucket/x").is_err());
    assert!(open("file:///srv/backup").is_ok());
}
