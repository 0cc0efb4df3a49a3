//! The kinds of problems that the checks of the settings find, and a problem as text.

use std::fmt;

use etcd_platform::logging::Line;
use etcd_platform::systemd::Urgency;

pub(crate) const CLOSE_QUOTE: &str = "close the quote";

/// Which check has found a problem.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProblemKind {
    /// A setting is invalid, or has no effect.
    Setting,
    /// A restart would leave the data of the running member behind.
    AbandonedData,
    Pitfall(Pitfall),
    /// An option contradicts the member's data.
    Contradiction {
        option: &'static str,
        urgency: Urgency,
    },
}

/// A setting with which a member starts, but which fails or endangers the cluster afterwards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pitfall {
    CertificateRejected,
    PeerPortOpen,
    PeerPortUnauthenticated,
    PeerRejected,
    PeerScheme,
    SecondDataDirectory,
    SettingsNotRead,
    ClientUrlOnPeerPort,
    SharedClientUrl,
}

impl Pitfall {
    pub const ALL: [Self; 9] = [
        Self::CertificateRejected,
        Self::PeerPortOpen,
        Self::PeerPortUnauthenticated,
        Self::PeerRejected,
        Self::PeerScheme,
        Self::SecondDataDirectory,
        Self::SettingsNotRead,
        Self::ClientUrlOnPeerPort,
        Self::SharedClientUrl,
    ];

    /// The label in the metric, and the code of `doctor`'s finding.
    pub fn code(self) -> &'static str {
        match self {
            Self::CertificateRejected => "certificate-rejected",
            Self::PeerPortOpen => "peer-port-open",
            Self::PeerPortUnauthenticated => "peer-port-unauthenticated",
            Self::PeerRejected => "peer-rejected",
            Self::PeerScheme => "peer-scheme",
            Self::SecondDataDirectory => "second-data-directory",
            Self::SettingsNotRead => "settings-not-read",
            Self::ClientUrlOnPeerPort => "client-url-on-peer-port",
            Self::SharedClientUrl => "shared-client-url",
        }
    }

    /// What `doctor` advises.
    pub fn advice(self) -> &'static str {
        match self {
            Self::PeerPortUnauthenticated => {
                "run etcd cluster secure, or set --peer-cert-file, --peer-key-file and --peer-trusted-ca-file and use only https:// \
                 peer URLs"
            }
            _ => "run etcd config check --unit on its host for the details",
        }
    }

    /// What `doctor` says about the member; `None` if it has the details from another source.
    pub fn summary(self) -> Option<&'static str> {
        Some(match self {
            Self::CertificateRejected => {
                "clients or other members will reject one of its certificates"
            }
            Self::PeerPortOpen => {
                "its peer port accepts the certificates of applications, which bypasses all permissions"
            }
            Self::PeerPortUnauthenticated => {
                "clients need credentials, but its peer port accepts anyone, which bypasses all permissions"
            }
            Self::PeerRejected => {
                "it rejects the certificate or the names of a running peer, or the peer rejects its own"
            }
            Self::PeerScheme => {
                "its peer TLS settings do not match the peer URLs in the membership"
            }
            Self::SettingsNotRead => {
                "a file with ETCD_* settings is not an EnvironmentFile of its unit"
            }
            Self::ClientUrlOnPeerPort | Self::SharedClientUrl | Self::SecondDataDirectory => {
                return None;
            }
        })
    }
}

impl ProblemKind {
    /// The label of the problem in its metric.
    pub fn label(self) -> &'static str {
        match self {
            Self::Setting | Self::AbandonedData => "",
            Self::Pitfall(pitfall) => pitfall.code(),
            Self::Contradiction { option, .. } => option,
        }
    }
}

/// A [`Diagnostic`](crate::Diagnostic) as text, as it is printed and logged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    pub kind: ProblemKind,
    pub is_error: bool,
    pub text: String,
    pub set_by: Option<String>,
    pub fix: Option<String>,
}

impl Problem {
    /// Converts a warning from the log.
    pub fn of_line(line: &Line) -> Self {
        let mut line = line.clone();
        let mut take = |name| {
            let at = line.fields.iter().position(|field| field.0 == name)?;
            Some(line.fields.remove(at).1.to_string())
        };
        let (set_by, fix) = (take("set-by"), take("fix"));
        Self {
            set_by,
            fix,
            ..Self::warning(line.to_string())
        }
    }

    /// Adds the fields `set-by` and `fix` to a log line, as far as they are known.
    pub fn add_advice_to(&self, mut line: Line) -> Line {
        for (name, value) in [("set-by", &self.set_by), ("fix", &self.fix)] {
            if let Some(value) = value {
                line = line.with(name, value.as_str());
            }
        }
        line
    }

    /// Its consequences must stay out of the status line: any user can read that, and they may
    /// quote the rest of the file.
    pub fn is_open_quote(&self) -> bool {
        self.fix
            .as_ref()
            .is_some_and(|fix| fix.contains(CLOSE_QUOTE))
    }

    pub fn warning(text: String) -> Self {
        Self {
            kind: ProblemKind::Setting,
            is_error: false,
            text,
            set_by: None,
            fix: None,
        }
    }
}

impl fmt::Display for Problem {
    /// One line, as in the status of the unit.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)?;
        if let Some(set_by) = &self.set_by {
            write!(f, "; set by {set_by}")?;
        }
        match &self.fix {
            Some(fix) => write!(f, "; {fix}"),
            None => Ok(()),
        }
    }
}
