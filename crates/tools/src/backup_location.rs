//! Which archive a command reads: that of `--from`, or the one that this host writes.

use crate::archive_keys::{ReaderKeys, variable};
use crate::backup::{LOCATION_VARIABLE, SETTINGS, SettingsError, configured_variables};
use crate::recovery_flags::open_location;
use etcd_archive::Archive;
use etcd_cli::exit::Failure;
use etcd_cli::{Flag, Invocation};

const STORE_PREFIXES: [&str; 3] = ["AWS_", "GOOGLE_", "AZURE_"];

pub(crate) const FROM: Flag = Flag::text(
    "from",
    "archive location: a directory, s3://bucket/directory, gs://… or az://… (default: ETCD_BACKUP_TO, also in /etc/etcd/backup.conf)",
)
.beyond();

/// Why a command without `--from` has no archive.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NoLocation {
    #[error("required flag(s) \"from\" not set, and {0}")]
    Settings(#[from] SettingsError),
    #[error("required flag(s) \"from\" not set, and /{SETTINGS} has no {LOCATION_VARIABLE}")]
    NotConfigured,
}

pub(crate) struct BackupLocation {
    pub(crate) location: String,
    /// This host's settings, as far as they apply to the location.
    pub(crate) variables: Vec<(String, String)>,
}

impl BackupLocation {
    pub(crate) fn of(invocation: &Invocation) -> Result<Self, Failure> {
        if !invocation.flags.is_given("from") {
            invocation.takes(0..=0, "pass the location with --from")?;
        }
        Self::given_or_configured(invocation).map_err(Failure::error)
    }

    /// The location in this host's settings.
    pub(crate) fn configured() -> Result<Self, NoLocation> {
        let variables = configured_variables()?;
        let location = variable(LOCATION_VARIABLE, &variables);
        Ok(Self {
            location: location.ok_or(NoLocation::NotConfigured)?,
            variables,
        })
    }

    pub(crate) fn given_or_configured(invocation: &Invocation) -> Result<Self, NoLocation> {
        let flags = &invocation.flags;
        let given = flags.is_given("from").then(|| flags.text("from"));
        let Some(location) = given.or_else(|| variable(LOCATION_VARIABLE, &[])) else {
            return Self::configured();
        };
        // Whoever names a location need not be able to read the settings.
        let mut variables = configured_variables().unwrap_or_default();
        let configured = variables
            .iter()
            .rfind(|(name, _)| name == LOCATION_VARIABLE);
        let is_configured = configured
            .is_some_and(|(_, it)| it.trim_end_matches('/') == location.trim_end_matches('/'));
        if !is_configured && !std::path::Path::new(&location).is_file() {
            variables.clear();
        }
        // The caller's own credentials are not mixed with the host's.
        for prefix in STORE_PREFIXES {
            if std::env::vars_os().any(|(name, _)| name.to_string_lossy().starts_with(prefix)) {
                variables.retain(|(name, _)| !name.starts_with(prefix));
            }
        }
        Ok(Self {
            location,
            variables,
        })
    }

    pub(crate) async fn open(&self, keys: &ReaderKeys) -> Result<Archive, Failure> {
        open_location(&self.location, &self.variables, keys).await
    }
}
