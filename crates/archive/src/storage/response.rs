//! The error responses of object stores, and what their codes mean.

use std::fmt;

use http::{HeaderMap, StatusCode};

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

    pub(super) fn is_transient(&self) -> bool {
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

impl fmt::Display for ErrorResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Some errors are in the body of a 200.
        let status = (!self.status.is_success()).then(|| self.status.to_string());
        let parts = [
            status.as_deref().unwrap_or_default(),
            &self.code,
            &self.message,
        ];
        let parts = Vec::from_iter(parts.into_iter().filter(|part| !part.is_empty()));
        f.write_str(&parts.join(", "))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overload_is_transient_also_within_an_accepted_batch() {
        for code in ["ServerBusy", "OperationTimedOut"] {
            let body = format!("<Code>{code}</Code>");
            let response = ErrorResponse::parse(StatusCode::ACCEPTED, &HeaderMap::new(), &body);
            assert!(response.is_transient(), "{code}");
        }
    }
}
