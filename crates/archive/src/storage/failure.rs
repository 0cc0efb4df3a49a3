//! Classifies the errors of the crate `object_store`: whether to retry, and which cause to report.

use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};

use http::{HeaderMap, StatusCode};
use jiff::fmt::rfc2822::DateTimeParser;
use jiff::{SignedDuration, Timestamp};
use object_store::Error;

use super::error::{Action, BucketError, BucketProblem, Cause, Remedies, TrustedCas};
use super::response::ErrorResponse;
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

/// Turns the failures of one bucket into errors without secrets.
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
            url: without_secrets(url).into_owned(),
            remedies,
            secrets,
            system_cas: (!is_named).then(|| system_cas.collect()),
        }
    }

    pub(super) fn error(&self, problem: impl Into<BucketProblem>) -> BucketError {
        BucketError {
            url: self.url.clone(),
            problem: Box::new(problem.into()),
        }
    }

    pub(super) fn failed(&self, action: &Action, error: &Error) -> BucketError {
        self.error(BucketProblem::Failed(action.clone(), self.cause(error)))
    }

    /// Why no client could be built.
    pub(super) fn unusable(&self, error: &Error) -> BucketError {
        self.error(match self.cause(error) {
            cause @ Cause::NoCredentials(_) => BucketProblem::NoClient(cause),
            cause => BucketProblem::InvalidCredentials {
                cause,
                remedies: self.remedies,
            },
        })
    }

    pub(super) fn cause(&self, error: &Error) -> Cause {
        let remedies = self.remedies;
        let quoted = |response: &ErrorResponse| ErrorResponse {
            status: response.status,
            code: self.quoted(response.code.trim()),
            message: self.quoted(response.message.trim()),
        };
        match cause(error) {
            Some(RequestFailure::NoCredentials) => Cause::NoCredentials(remedies),
            Some(RequestFailure::Unencrypted(host)) => Cause::Unencrypted {
                host: host.clone(),
                remedies,
            },
            Some(RequestFailure::Response(response)) => Cause::Refused {
                response: quoted(response),
                remedies,
            },
            Some(RequestFailure::Skewed(response, ahead)) => Cause::WrongClock {
                response: quoted(response),
                ahead: *ahead,
            },
            Some(RequestFailure::Send(error))
                if tls_failure(error) == Some(TlsFailure::UnknownAuthority) =>
            {
                Cause::UnknownAuthority {
                    message: self.quoted(&error.to_string()),
                    trusted: self.trusted_cas(),
                }
            }
            Some(failure) => Cause::Client {
                message: self.quoted(&failure.to_string()),
            },
            None => Cause::Client {
                message: self.quoted(&error.to_string()),
            },
        }
    }

    fn trusted_cas(&self) -> TrustedCas {
        let variable = self.remedies.ca_variable;
        let is_file = |path: &Path| path.metadata().is_ok_and(|it| it.is_file() && it.len() > 0);
        let has_files = |path: &PathBuf| {
            let mut inside = path.read_dir().into_iter().flatten().flatten();
            is_file(path) || inside.any(|entry| is_file(&entry.path()))
        };
        match &self.system_cas {
            None => TrustedCas::Named(variable),
            Some(paths) if paths.iter().any(has_files) => TrustedCas::System(variable),
            Some(_) => TrustedCas::None(variable),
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
}
