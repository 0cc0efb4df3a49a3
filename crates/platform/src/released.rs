//! Items that only the callers of earlier releases use.

use std::time::Duration;

use rustls::pki_types::ServerName;

use crate::environment::Environment;
use crate::metrics::GrpcMethod;
use crate::net::{ConnectError, ConnectErrorKind, HttpClient, HttpOptions};
use crate::systemd::{Notifier, Urgency};
use crate::tls::{Certificate, Server};

impl GrpcMethod {
    pub fn sent_refusal(&self) {
        self.sent_rejection();
    }
}

impl HttpClient {
    pub fn with_idle_timeout(options: HttpOptions, idle_timeout: Duration) -> Self {
        Self::in_environment(options, idle_timeout, Environment::Process)
    }
}

impl From<String> for ConnectError {
    fn from(text: String) -> Self {
        let kind = match &text {
            text if text.contains("connection refused") => ConnectErrorKind::Refused,
            text if text.contains("no answer") => ConnectErrorKind::NoResponse,
            text if text.contains("lookup") => ConnectErrorKind::UnknownHost,
            _ => ConnectErrorKind::Other,
        };
        Self { kind, text }
    }
}

impl Notifier {
    pub fn trouble(&self, trouble: Option<String>) {
        self.problem(trouble);
    }
}

#[allow(non_upper_case_globals)] // It stands in for a variant.
impl Urgency {
    pub const Astray: Self = Self::Misdirected;
}

impl Certificate<'_> {
    pub fn is_for_host(&self, host: &ServerName<'_>) -> bool {
        self.check_host(host).is_ok()
    }
}

impl Server {
    pub fn refused(&self) -> Option<String> {
        self.rejected()
    }
}
