//! Classifies object store errors: whether to retry, and which message to report.

use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};

use http::{HeaderMap, StatusCode};
use jiff::fmt::rfc2822::DateTimeParser;
use jiff::{SignedDuration, Timestamp};
use object_store::Error;

use super::interface::{StorageError, escaped};
use super::variables::Variables;
use etcd_base::secrets::{CONCEALED, without_secrets};
use etcd_platform::net::ConnectErrorKind;
use etcd_platform::tls::TlsFailure;

/// Length of a message from a store or its client; the rest is cut off.
const MESSAGE_CHARS_MAX: usize = 500;
/// Shorter values would be found in ordinary words.
const SECRET_BYTES_MIN: usize = 5;
/// A smaller difference from the store's clock does not explain a failed authentication.
const SKEW_MIN: SignedDuration = SignedDuration::from_mins(5);

/// Why a request failed or was not sent.
#[derive(Debug, thiserror::Error)]
pub(super) enum RequestFailure {
    /// No credentials are set, and querying the metadata service is not permitted.
    #[error("there are no credentials")]
    NoCredentials,
    /// The host would receive everything unencrypted.
    #[error("http://{0} is not encrypted")]
    Unencrypted(String),
    /// No response arrived.
    #[error("{0}")]
    Send(io::Error),
    /// The response was truncated.
    #[error("{0}")]
    Receive(io::Error),
    /// The response is not that of an object store.
    #[error("{0}")]
    Protocol(&'static str),
    #[error("{}", .0.status)]
    Response(ErrorResponse),
    /// Authentication failed, and this machine's clock is this far ahead of the store's.
    #[error("{}", .0.status)]
    Skewed(ErrorResponse, SignedDuration),
}

impl RequestFailure {
    /// Google and Azure reject a wrong clock with the same code as a wrong key, so only the
    /// response's date tells them apart.
    pub(super) fn of_response(
        status: StatusCode,
        headers: &HeaderMap,
        body: &str,
        now: Timestamp,
    ) -> Self {
        let response = ErrorResponse::parse(status, headers, body);
        let date = headers.get(http::header::DATE);
        let date = date.and_then(|date| DateTimeParser::new().parse_timestamp(date).ok());
        let is_unauthenticated = status == StatusCode::UNAUTHORIZED
            || ["AuthenticationFailed", "RequestTimeTooSkewed"].contains(&response.code.as_str());
        match date.map(|date| now.duration_since(date)) {
            Some(skew) if is_unauthenticated && skew.abs() >= SKEW_MIN => {
                Self::Skewed(response, skew)
            }
            _ => Self::Response(response),
        }
    }
}

/// An error response from a store.
#[derive(Debug, PartialEq)]
pub(super) struct ErrorResponse {
    pub(super) status: StatusCode,
    /// Empty if there is none.
    pub(super) code: String,
    pub(super) message: String,
}

impl ErrorResponse {
    /// Stores describe errors in XML, token services in JSON, and proxies in HTML or plain text.
    pub(super) fn parse(status: StatusCode, headers: &HeaderMap, body: &str) -> Self {
        let json: serde_json::Value = serde_json::from_str(body).unwrap_or_default();
        let field = |path| Some(json.pointer(path)?.as_str()?.to_owned());
        let element = |name| {
            let text = elements(body, name).next()?;
            let unescaped = quick_xml::escape::unescape(text);
            Some(unescaped.map_or_else(|_| text.to_owned(), Into::into))
        };
        let header = || Some(headers.get("x-ms-error-code")?.to_str().ok()?.to_owned());
        let plain = || {
            let line = body.lines().next()?;
            (!line.starts_with(['<', '{'])).then(|| line.to_owned())
        };
        let code = element("Code").or_else(header).or_else(|| field("/error"));
        let message = element("Message")
            .or_else(|| field("/error_description"))
            .or_else(|| field("/error/message"))
            .or_else(|| element("title"))
            .or_else(plain);
        Self {
            status,
            code: code.unwrap_or_default(),
            message: message.unwrap_or_default(),
        }
    }

    /// A 404 alone may be about the bucket, or come from a proxy or a token service.
    pub(super) fn is_missing_file(&self) -> bool {
        ["NoSuchKey", "BlobNotFound"].contains(&self.code.as_str())
    }

    /// Whether the store requires a checksum, as Object Lock does.
    pub(super) fn demands_checksum(&self) -> bool {
        let text = format!("{} {}", self.code, self.message).to_ascii_lowercase();
        self.status == StatusCode::BAD_REQUEST
            && (text.contains("checksum") || text.contains("md5"))
    }

    /// Whether a retention policy, a hold or a lock protects the file from being replaced or
    /// deleted.
    pub(super) fn is_immutable(&self) -> bool {
        const CODES: [&str; 5] = [
            "BlobImmutableDueToLegalHold",
            "BlobImmutableDueToPolicy",
            "ObjectLockedByBucketPolicy",
            "ObjectUnderActiveHold",
            "RetentionPolicyNotMet",
        ];
        CODES.contains(&self.code.as_str())
    }

    fn is_transient(&self) -> bool {
        // The errors in a batch have the status of the whole batch.
        const CODES: [&str; 8] = [
            "InternalError",
            "OperationAborted",
            "OperationTimedOut",
            "RequestTimeout",
            "ServerBusy",
            "ServiceUnavailable",
            "SlowDown",
            "TooManyRequests",
        ];
        matches!(self.status.as_u16(), 408 | 429 | 500 | 502..)
            || CODES.contains(&self.code.as_str())
    }
}

/// The contents of the XML elements with this name.
pub(super) fn elements<'a>(xml: &'a str, name: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    let (start, end) = (format!("<{name}>"), format!("</{name}>"));
    let mut rest = xml;
    std::iter::from_fn(move || {
        let (content, after) = rest.split_once(&start)?.1.split_once(&end)?;
        rest = after;
        Some(content)
    })
}

fn cause(error: &Error) -> Option<&RequestFailure> {
    let first: &(dyn std::error::Error + 'static) = error;
    let mut causes = std::iter::successors(Some(first), |error| error.source());
    causes.find_map(|error| error.downcast_ref())
}

/// What the store responded, if it did.
pub(super) fn response(error: &Error) -> Option<&ErrorResponse> {
    match cause(error)? {
        RequestFailure::Response(response) | RequestFailure::Skewed(response, _) => Some(response),
        _ => None,
    }
}

/// Whether the store responded that the file does not exist.
pub(super) fn is_missing(error: &Error) -> bool {
    let is_in_azure_batch = matches!(error, Error::NotFound { .. });
    is_in_azure_batch || response(error).is_some_and(ErrorResponse::is_missing_file)
}

fn tls_failure(error: &io::Error) -> Option<TlsFailure> {
    match ConnectErrorKind::of(error) {
        ConnectErrorKind::Tls(failure) => Some(failure),
        _ => None,
    }
}

/// Whether the same request may succeed later.
pub(super) fn is_transient(error: &Error) -> bool {
    match cause(error) {
        Some(RequestFailure::Send(error)) => match error.kind() {
            io::ErrorKind::InvalidData => tls_failure(error).is_some_and(TlsFailure::is_transient),
            kind => kind != io::ErrorKind::Unsupported,
        },
        Some(RequestFailure::Receive(_)) => true,
        Some(RequestFailure::Response(response)) => response.is_transient(),
        _ => false,
    }
}

/// The settings of a provider that messages name.
pub(super) struct Remedies {
    pub(super) credentials: &'static str,
    pub(super) allows_http: &'static str,
    pub(super) ca_variable: &'static str,
    /// The variable that must name the instance metadata service, which provides role credentials.
    pub(super) metadata_variable: &'static str,
    pub(super) metadata_address: &'static str,
}

/// Writes the messages about one bucket: what happened and what to do, on one line, without
/// secrets.
pub(super) struct Explainer {
    url: String,
    remedies: &'static Remedies,
    secrets: Vec<String>,
    /// Where CAs come from, unless the provider's variable names them.
    system_cas: Option<Vec<PathBuf>>,
}

impl Explainer {
    pub(super) fn new(url: &str, remedies: &'static Remedies, variables: &Variables) -> Self {
        let mut secrets = Vec::new();
        for (name, value) in variables {
            let (name, value) = (name.to_string_lossy(), value.to_string_lossy());
            let is_ours = ["AWS_", "GOOGLE_", "AZURE_"].map(|prefix| name.starts_with(prefix));
            let is_secret = ["_KEY", "_SECRET", "_TOKEN", "_BASE64"].map(|end| name.ends_with(end));
            if is_ours.contains(&true) && is_secret.contains(&true) {
                let signature = value.split('&').find_map(|pair| pair.strip_prefix("sig="));
                secrets.extend([&*value].into_iter().chain(signature).map(str::to_owned));
            }
        }
        secrets.retain(|secret| secret.len() >= SECRET_BYTES_MIN);
        let variable = |name| variables.get(OsStr::new(name)).filter(|it| !it.is_empty());
        let paths = |name, default| {
            let list = variable(name).map_or(OsStr::new(default), |list| list.as_os_str());
            std::env::split_paths(list)
        };
        let system_cas = paths("SSL_CERT_FILE", "/etc/ssl/cert.pem:/etc/ssl/ca-bundle.pem")
            .chain(paths("SSL_CERT_DIR", "/etc/ssl/certs:/etc/pki/tls/certs"));
        let is_named = variable(remedies.ca_variable).is_some();
        Self {
            url: escaped(&without_secrets(url)),
            remedies,
            secrets,
            system_cas: (!is_named).then(|| system_cas.collect()),
        }
    }

    /// The error for a text of this program.
    pub(super) fn unavailable(&self, text: &str) -> StorageError {
        StorageError::Unavailable(format!("{}: {}", self.url, escaped(text)))
    }

    /// `action`: what could not be done, such as `read NAME`.
    pub(super) fn failed(&self, action: &str, error: &Error) -> StorageError {
        let text = format!("cannot {action}: {}", self.reason(error));
        match self.unavailable(&text) {
            StorageError::Unavailable(text) if is_missing(error) => StorageError::Missing(text),
            error => error,
        }
    }

    /// Why no client could be built.
    pub(super) fn unusable(&self, error: &Error) -> StorageError {
        let (reason, credentials) = (self.reason(error), self.remedies.credentials);
        self.unavailable(
            &if matches!(cause(error), Some(RequestFailure::NoCredentials)) {
                reason
            } else {
                format!("{reason}; the credentials are in {credentials}")
            },
        )
    }

    pub(super) fn reason(&self, error: &Error) -> String {
        let Remedies {
            credentials,
            allows_http,
            metadata_variable,
            metadata_address,
            ..
        } = self.remedies;
        match cause(error) {
            Some(RequestFailure::NoCredentials) => format!(
                "there are no credentials: set {credentials}, or {metadata_variable}={metadata_address} to use those of this machine's role"
            ),
            Some(RequestFailure::Unencrypted(host)) => format!(
                "the database would be sent to {host} unencrypted: use https://, or allow it with {allows_http}"
            ),
            Some(RequestFailure::Response(response)) => self.advice(response),
            Some(RequestFailure::Skewed(response, skew)) => {
                let minutes = (skew.as_secs().abs() + 30) / 60;
                let direction = if skew.is_negative() {
                    "behind"
                } else {
                    "ahead of"
                };
                let said = self.said(response);
                format!(
                    "this machine's clock is wrong: it is {minutes} minutes {direction} the store's ({said})"
                )
            }
            Some(failure @ RequestFailure::Send(error))
                if tls_failure(error) == Some(TlsFailure::UnknownAuthority) =>
            {
                format!(
                    "{}: {}",
                    self.quoted(&failure.to_string()),
                    self.trust_advice()
                )
            }
            Some(failure) => self.quoted(&failure.to_string()),
            None => self.quoted(&error.to_string()),
        }
    }

    fn advice(&self, response: &ErrorResponse) -> String {
        let credentials = self.remedies.credentials;
        let advice = match (response.code.as_str(), response.status.as_u16()) {
            _ if response.is_missing_file() => "the file does not exist",
            _ if response.is_immutable() => {
                "the bucket is immutable: a retention policy, a hold or a lock protects the file"
            }
            ("NoSuchBucket" | "ContainerNotFound", _) => {
                "there is no such bucket: create it, or correct its name"
            }
            ("RequestTimeTooSkewed", _) => "this machine's clock is wrong",
            ("AuthorizationHeaderMalformed" | "PermanentRedirect" | "IncorrectEndpoint", _) => {
                "the bucket is in another region: set AWS_REGION"
            }
            ("SignatureDoesNotMatch" | "InvalidAccessKeyId", _) => {
                &format!("{credentials} are wrong")
            }
            ("AccessDenied" | "AuthorizationPermissionMismatch", _) | (_, 401 | 403) => &format!(
                "access denied: check {credentials}, their permissions and the bucket's policy"
            ),
            _ if response.is_transient() => "the object store is overloaded, full or unavailable",
            _ => "the object store refused the request",
        };
        format!("{advice} ({})", self.said(response))
    }

    fn said(&self, response: &ErrorResponse) -> String {
        let mut said = Vec::new();
        // Some errors are in the body of a 200.
        if !response.status.is_success() {
            said.push(response.status.to_string());
        }
        let own = [&response.code, &response.message].map(|text| self.quoted(text.trim()));
        said.extend(own.into_iter().filter(|text| !text.is_empty()));
        said.join(", ")
    }

    fn trust_advice(&self) -> String {
        let variable = self.remedies.ca_variable;
        let is_file = |path: &Path| path.metadata().is_ok_and(|it| it.is_file() && it.len() > 0);
        let has_files = |path: &PathBuf| {
            let mut inside = path.read_dir().into_iter().flatten().flatten();
            is_file(path) || inside.any(|entry| is_file(&entry.path()))
        };
        match &self.system_cas {
            None => format!("the store's CA is not in the file that {variable} names"),
            Some(paths) if paths.iter().any(has_files) => {
                format!("set {variable} to a file with the store's CA certificate")
            }
            Some(_) => format!(
                "this machine has no CA certificates: install the package ca-certificates, or set {variable}"
            ),
        }
    }

    /// Text from outside, without secrets and bounded.
    fn quoted(&self, text: &str) -> String {
        let conceal = |text: String, secret: &String| text.replace(secret, CONCEALED);
        let text = self.secrets.iter().fold(text.to_owned(), conceal);
        // Signatures are in the queries of URLs.
        let words = text.split(' ').map(|word| match word.split_once('?') {
            Some((address, _)) if address.contains("://") => address,
            _ => word,
        });
        let text = words.collect::<Vec<_>>().join(" ");
        let text = without_secrets(&text);
        match text.char_indices().nth(MESSAGE_CHARS_MAX) {
            Some((end, _)) => format!("{}…", &text[..end]),
            None => text.into_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrong_key_is_not_blamed_on_a_clock_that_is_nearly_right() {
        let date = "Thu, 01 Jan 2026 12:00:00 GMT".parse().unwrap();
        let headers = HeaderMap::from_iter([(http::header::DATE, date)]);
        let blames_clock = |time: &str| {
            let now = format!("2026-01-01T{time}Z").parse().unwrap();
            let failure = RequestFailure::of_response(StatusCode::UNAUTHORIZED, &headers, "", now);
            matches!(failure, RequestFailure::Skewed(..))
        };
        let times = ["11:55:00", "11:55:01", "12:04:59", "12:05:00"];
        assert_eq!(times.map(blames_clock), [true, false, false, true]);
    }

    #[test]
    fn overload_is_transient_also_within_an_accepted_batch() {
        for code in ["ServerBusy", "OperationTimedOut"] {
            let body = format!("<Code>{code}</Code>");
            let response = ErrorResponse::parse(StatusCode::ACCEPTED, &HeaderMap::new(), &body);
            assert!(response.is_transient(), "{code}");
        }
    }
}
