//! An archive in an object store: that of Amazon, Google or Azure, or any with the same interface.
//!
//! Credentials come from the variables that the providers' own tools use. Requests are repeated for a few seconds only: the archiver
//! tries again by itself, and a person who restores wants to know.

use std::io;
use std::path::Path as LocalPath;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use http::StatusCode;
use object_store::aws::AmazonS3Builder;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::buffered::BufWriter;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::path::Path;
use object_store::{
    CredentialProvider, Error, ObjectStore, ObjectStoreExt, PutPayload, RetryConfig,
};
use tokio::io::{AsyncWriteExt, BufReader};

use super::http::{Connector, Refused};
use crate::archive::name::ChainId;
use crate::secrets::without_secrets;

/// How long a request is repeated.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);
/// Size of the parts in which snapshots are sent. There may be 10,000, so this allows 160 GB.
const PART_BYTES: usize = 16 << 20;
/// Parts on their way at once.
const PARTS_MAX: usize = 4;
/// Size of the pieces in which files are read.
const READ_BYTES: usize = 1 << 20;

/// See the module documentation. Clones share credentials.
#[derive(Clone, Debug)]
pub struct CloudBucket {
    store: Arc<dyn ObjectStore>,
    /// The directory in the bucket.
    prefix: Path,
    /// For messages.
    url: String,
    provider: &'static Provider,
}

/// Whoever stores the archive, and the settings that messages name.
#[derive(Debug)]
struct Provider {
    connect: fn(&str, RetryConfig, Connector) -> Result<Arc<dyn ObjectStore>, Error>,
    credentials: &'static str,
    allows_http: &'static str,
    metadata_variable: &'static str,
    metadata_address: &'static str,
}

static AMAZON: Provider = Provider {
    connect: |url, retry, connector| {
        let builder = AmazonS3Builder::from_env().with_url(url);
        let builder = builder.with_retry(retry).with_http_connector(connector);
        let store = builder.build()?;
        check(store.credentials())?;
        Ok(Arc::new(store))
    },
    credentials: "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
    allows_http: "AWS_ALLOW_HTTP=true",
    metadata_variable: "AWS_METADATA_ENDPOINT",
    metadata_address: "http://169.254.169.254",
};
static GOOGLE: Provider = Provider {
    connect: |url, retry, connector| {
        let builder = GoogleCloudStorageBuilder::from_env().with_url(url);
        let builder = builder.with_retry(retry).with_http_connector(connector);
        let store = builder.build()?;
        check(store.credentials())?;
        Ok(Arc::new(store))
    },
    credentials: "GOOGLE_SERVICE_ACCOUNT",
    allows_http: "GOOGLE_ALLOW_HTTP=true",
    metadata_variable: "GCE_METADATA_HOST",
    metadata_address: "169.254.169.254",
};
static AZURE: Provider = Provider {
    connect: |url, retry, connector| {
        let builder = MicrosoftAzureBuilder::from_env().with_url(url);
        let builder = builder.with_retry(retry).with_http_connector(connector);
        let store = builder.build()?;
        check(store.credentials())?;
        Ok(Arc::new(store))
    },
    credentials: "AZURE_STORAGE_ACCOUNT_NAME and AZURE_STORAGE_ACCOUNT_KEY",
    allows_http: "AZURE_ALLOW_HTTP=true",
    metadata_variable: "AZURE_MSI_ENDPOINT",
    metadata_address: "http://169.254.169.254/metadata/identity/oauth2/token",
};

/// Fails if there are no credentials. Those that were set, and the refusal to ask for others, are there at once; what takes longer
/// is fetched with the first request.
fn check<T>(credentials: &Arc<dyn CredentialProvider<Credential = T>>) -> Result<(), Error> {
    let known = credentials.get_credential().now_or_never();
    known.transpose().map(drop)
}

impl CloudBucket {
    /// `None`: this is the URL of something else. Sends nothing, but fails if there are no credentials at all.
    pub(super) fn open(url: &str) -> Option<Result<Self, String>> {
        let (scheme, rest) = url.split_once("://")?;
        let provider = match scheme {
            "s3" | "s3a" => &AMAZON,
            "gs" => &GOOGLE,
            "az" | "azure" | "abfs" | "abfss" => &AZURE,
            _ => return None,
        };
        let path = rest.split_once('/').map_or("", |(_, path)| path);
        let url_text = without_secrets(url).into_owned();
        let retry = RetryConfig {
            retry_timeout: RETRY_TIMEOUT,
            ..RetryConfig::default()
        };
        let connector = Connector {
            metadata_variable: provider.metadata_variable,
        };
        let opened = (provider.connect)(url, retry, connector).and_then(|store| {
            Ok(Self {
                store,
                prefix: Path::from_url_path(path)?,
                url: url_text.clone(),
                provider,
            })
        });
        Some(opened.map_err(|error| {
            let text = in_words(&error, &url_text, provider);
            let credentials = provider.credentials;
            match text.contains(credentials) {
                true => text,
                false => format!("{text}; the credentials are in {credentials}"),
            }
        }))
    }

    fn path(&self, name: &str) -> Path {
        let parts = name.split('/');
        parts.fold(self.prefix.clone(), |path, part| path.join(part))
    }

    fn failed(&self, error: &Error) -> String {
        in_words(error, &self.url, self.provider)
    }

    /// Names and sizes.
    pub(super) async fn files(&self) -> Result<Vec<(String, u64)>, String> {
        self.list().await.map_err(|error| self.failed(&error))
    }

    async fn list(&self) -> Result<Vec<(String, u64)>, Error> {
        let below = |path: &Path| {
            let parts = path.prefix_match(&self.prefix).into_iter().flatten();
            let parts: Vec<_> = parts.map(|part| part.as_ref().to_owned()).collect();
            parts.join("/")
        };
        let top = self.store.list_with_delimiter(Some(&self.prefix)).await?;
        let mut files: Vec<_> = top
            .objects
            .iter()
            .map(|file| (below(&file.location), file.size))
            .collect();
        for directory in top.common_prefixes {
            let name = below(&directory);
            if ChainId::parse(&name).is_none() {
                files.push((name, 0));
                continue;
            }
            let mut inside = self.store.list(Some(&directory));
            while let Some(file) = inside.try_next().await? {
                files.push((below(&file.location), file.size));
            }
        }
        // Some tools mark directories with empty objects.
        files.retain(|(name, _)| !name.is_empty() && ChainId::parse(name).is_none());
        Ok(files)
    }

    pub(super) async fn put(&self, name: &str, content: Bytes) -> Result<(), String> {
        let path = self.path(name);
        let written = self.store.put(&path, PutPayload::from(content)).await;
        written.map(drop).map_err(|error| self.failed(&error))
    }

    /// Large files are sent in parts, which become a file at the end.
    pub(super) async fn upload(&self, name: &str, from: &LocalPath) -> Result<(), String> {
        let file = tokio::fs::File::open(from).await;
        let file = file.map_err(|error| format!("{}: {error}", from.display()))?;
        let mut file = BufReader::with_capacity(READ_BYTES, file);
        let mut writer = BufWriter::with_capacity(self.store.clone(), self.path(name), PART_BYTES)
            .with_max_concurrency(PARTS_MAX);
        let mut sent = tokio::io::copy_buf(&mut file, &mut writer).await.map(drop);
        if sent.is_ok() {
            sent = writer.shutdown().await;
        } else {
            // Otherwise the store would keep the parts, and charge for them.
            let _ = writer.abort().await;
        }
        sent.map_err(|error| match error.downcast::<Error>() {
            Ok(error) => self.failed(&error),
            Err(error) => format!("{}: {error}", from.display()),
        })
    }

    pub(super) async fn get(&self, name: &str) -> Result<Bytes, String> {
        let read = async { self.store.get(&self.path(name)).await?.bytes().await };
        read.await.map_err(|error| self.failed(&error))
    }

    /// Copies a file to this machine.
    pub(super) async fn download(&self, name: &str, to: &LocalPath) -> Result<(), String> {
        let in_words = |error| format!("{}: {error}", to.display());
        if let Some(parent) = to.parent() {
            tokio::fs::create_dir_all(parent).await.map_err(in_words)?;
        }
        let got = self.store.get(&self.path(name)).await;
        let mut content = got.map_err(|error| self.failed(&error))?.into_stream();
        let mut file = tokio::fs::File::create(to).await.map_err(in_words)?;
        while let Some(piece) = content
            .try_next()
            .await
            .map_err(|error| self.failed(&error))?
        {
            file.write_all(&piece).await.map_err(in_words)?;
        }
        file.flush().await.map_err(in_words)
    }

    pub(super) async fn delete(&self, names: &[String]) -> Result<(), String> {
        let paths: Vec<_> = names.iter().map(|name| Ok(self.path(name))).collect();
        let mut deleted = self.store.delete_stream(stream::iter(paths).boxed());
        while let Some(result) = deleted.next().await {
            match result {
                Err(error) if !is_missing(&error) => return Err(self.failed(&error)),
                _ => {}
            }
        }
        Ok(())
    }
}

/// What happened and what to do, without secrets.
fn in_words(error: &Error, url: &str, provider: &Provider) -> String {
    let mut cause: Option<&(dyn std::error::Error + 'static)> = Some(error);
    while let Some(error) = cause {
        if let Some(refused) = error.downcast_ref::<Refused>() {
            return format!("{url}: {}", advice(refused, provider));
        }
        if let Some(error) = error.downcast_ref::<io::Error>() {
            return format!("{url}: {}", without_secrets(&error.to_string()));
        }
        cause = error.source();
    }
    // Signatures are in the queries of URLs.
    let text = error.to_string();
    let words = text.split(' ').map(|word| match word.split_once('?') {
        Some((address, _)) if address.contains("://") => address,
        _ => word,
    });
    let text = words.collect::<Vec<_>>().join(" ");
    format!("{url}: {}", without_secrets(&text))
}

fn advice(refused: &Refused, provider: &Provider) -> String {
    let credentials = provider.credentials;
    let (status, code) = match refused {
        Refused::NoCredentials => {
            let (variable, address) = (provider.metadata_variable, provider.metadata_address);
            return format!(
                "there are no credentials: set {credentials}, or {variable}={address} to use those of this machine's role"
            );
        }
        Refused::Unencrypted(host) => {
            return format!(
                "{host} would get the whole database unencrypted: use https://, or allow it with {}",
                provider.allows_http
            );
        }
        Refused::Answer(status, code) => (*status, code.as_str()),
    };
    let advice = match code {
        "NoSuchKey" | "BlobNotFound" => "the file is not there any more".to_owned(),
        "RequestTimeTooSkewed" => "this machine's clock is wrong".to_owned(),
        "AuthorizationHeaderMalformed" | "PermanentRedirect" | "IncorrectEndpoint" => {
            "the bucket is in another region: set AWS_REGION".to_owned()
        }
        _ if status == StatusCode::NOT_FOUND => {
            "there is no such bucket: create it, or correct its name".to_owned()
        }
        _ if [StatusCode::FORBIDDEN, StatusCode::UNAUTHORIZED].contains(&status) => format!(
            "{credentials} are wrong, or lack the right to list, read, write and delete there"
        ),
        _ if status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS => {
            "the store is overloaded, full or out of order: look there, or try again later"
                .to_owned()
        }
        _ => "the store refused a request".to_owned(),
    };
    format!("{advice} ({refused})")
}

fn is_missing(error: &Error) -> bool {
    let mut cause: Option<&(dyn std::error::Error + 'static)> = Some(error);
    while let Some(error) = cause {
        if let Some(Refused::Answer(status, code)) = error.downcast_ref() {
            return *status == StatusCode::NOT_FOUND && code != "NoSuchBucket";
        }
        cause = error.source();
    }
    false
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use http::{Request, Response};
    use http_body_util::{BodyExt, Full};
    use hyper::body::Incoming;
    use hyper::server::conn::http1;
    use hyper::service::service_fn;
    use hyper_util::rt::TokioIo;
    use tokio::net::TcpListener;

    use super::*;

    type Reply = (u16, String);

    /// A bucket at a server that answers with `handler`. Requests are not repeated for long.
    async fn bucket(
        handler: impl Fn(&Request<Incoming>) -> Reply + Clone + Send + 'static,
    ) -> CloudBucket {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let handler = handler.clone();
                let service = service_fn(move |request: Request<Incoming>| {
                    let (status, body) = handler(&request);
                    let reply = Response::builder().status(status);
                    let reply = reply.body(Full::new(Bytes::from(body))).unwrap();
                    async {
                        request.into_body().collect().await?;
                        Ok::<_, hyper::Error>(reply)
                    }
                });
                let connection =
                    http1::Builder::new().serve_connection(TokioIo::new(stream), service);
                tokio::spawn(connection);
            }
        });
        let retry = RetryConfig {
            max_retries: 1,
            ..RetryConfig::default()
        };
        let connector = Connector {
            metadata_variable: "",
        };
        let store = AmazonS3Builder::new()
            .with_endpoint(endpoint)
            .with_bucket_name("bucket")
            .with_access_key_id("archiver")
            .with_secret_access_key("secret")
            .with_retry(retry)
            .with_http_connector(connector)
            .build();
        CloudBucket {
            store: Arc::new(store.unwrap()),
            prefix: Path::from("some/where"),
            url: "s3://bucket/some/where".to_owned(),
            provider: &AMAZON,
        }
    }

    #[tokio::test]
    async fn what_a_store_refuses_is_said_with_its_cause_and_a_remedy() {
        for (status, code, said) in [
            (
                503,
                "SlowDown",
                "the store is overloaded, full or out of order",
            ),
            (404, "NoSuchBucket", "there is no such bucket"),
            (
                403,
                "SignatureDoesNotMatch",
                "AWS_SECRET_ACCESS_KEY are wrong",
            ),
            (403, "RequestTimeTooSkewed", "this machine's clock is wrong"),
            (301, "PermanentRedirect", "set AWS_REGION"),
            (404, "NoSuchKey", "the file is not there any more"),
            (418, "", "the store refused a request (418 I'm a teapot)"),
        ] {
            let reply = format!("<Error><Code>{code}</Code><Message>secret</Message></Error>");
            let bucket = bucket(move |_| (status, reply.clone())).await;
            let refused = bucket.get("a-0/x").await.unwrap_err();
            assert!(refused.starts_with("s3://bucket/some/where: "), "{refused}");
            assert!(
                refused.contains(said) && refused.contains(code),
                "{refused}"
            );
            assert!(!refused.contains("secret"), "{refused}");
            assert!(bucket.files().await.unwrap_err().contains(said));
            assert!(
                bucket
                    .put("a-0/x", Bytes::new())
                    .await
                    .unwrap_err()
                    .contains(said)
            );
        }
    }

    #[tokio::test]
    async fn an_upload_that_breaks_off_leaves_no_parts() {
        let (sender, mut aborted) = tokio::sync::mpsc::unbounded_channel();
        let bucket = bucket(move |request| {
            let query = request.uri().query().unwrap_or_default();
            match request.method().as_str() {
                "POST" if query.starts_with("uploads") => {
                    let id = "<InitiateMultipartUploadResult><UploadId>7</UploadId></InitiateMultipartUploadResult>";
                    (200, id.to_owned())
                }
                "DELETE" => {
                    sender.send(query.to_owned()).unwrap();
                    (204, String::new())
                }
                _ => (507, "<Error><Code>XMinioStorageFull</Code></Error>".to_owned()),
            }
        })
        .await;
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(&vec![1; 3 * PART_BYTES]).unwrap();
        let refused = bucket.upload("a-0/x", file.path()).await.unwrap_err();
        assert!(refused.contains("XMinioStorageFull"), "{refused}");
        assert_eq!(aborted.try_recv().unwrap(), "uploadId=7");
    }

    #[tokio::test]
    async fn lists_of_any_length_are_read_to_the_end() {
        const FILES: usize = 2500;
        let bucket = bucket(|request| {
            let query = request.uri().query().unwrap_or_default();
            let value = |name| query.split('&').find_map(|pair| pair.strip_prefix(name));
            let item = |key: String| format!("<Contents><Key>some/where/{key}</Key><LastModified>2026-12-23T10:15:30Z</LastModified><Size>5</Size></Contents>");
            let content = match value("delimiter=") {
                Some(_) => "<CommonPrefixes><Prefix>some/where/a-0/</Prefix></CommonPrefixes>".to_owned() + &item("notes".to_owned()),
                None => {
                    let begin: usize = value("continuation-token=").map_or(0, |at| at.parse().unwrap());
                    let end = FILES.min(begin + 1000);
                    let items: String = (begin..end).map(|at| item(format!("a-0/{at}"))).collect();
                    match end < FILES {
                        true => format!("<IsTruncated>true</IsTruncated><NextContinuationToken>{end}</NextContinuationToken>{items}"),
                        false => items,
                    }
                }
            };
            (200, format!("<ListBucketResult>{content}</ListBucketResult>"))
        })
        .await;
        let files = bucket.files().await.unwrap();
        assert_eq!(files.len(), 1 + FILES);
        assert_eq!(files[0], ("notes".to_owned(), 5));
        assert_eq!(files[FILES], (format!("a-0/{}", FILES - 1), 5));
    }
}
