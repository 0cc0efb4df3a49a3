//! The members that a backup service connects to, and its short calls to them. The `ETCDCTL_*`
//! settings mean the same as for `etcdctl`.

use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::error::BackupError;
use super::settings::{BackupSettings, CONNECTION_PREFIX};
use crate::global::{FLAGS, GlobalFlags, Spec};
use etcd_base::pb::archivepb::ReportRequest;
use etcd_base::pb::etcdserverpb::{AuthRoleListRequest, StatusRequest};
use etcd_base::types::ClusterId;
use etcd_cli::exit::Failure;
use etcd_cli::{Flag, Flags, Invocation, Path, Program};
use etcd_client::{Client, ClientConfig, Deadline};
use etcd_core::auth::ENCRYPTION_ROLE;
use etcd_platform::logging::Line;
use etcd_platform::logging::Logger;

/// Without a quorum, a call for the roles waits for ever.
const ROLE_LIST_MAX: Duration = Duration::from_secs(10);
/// The units of 0.7.0 set it, to the program that their service ran.
const FORMER_VARIABLE: &str = "ETCDCTL_COMMAND";

pub(super) struct BackupSources {
    /// For a client of all endpoints.
    pub(super) all: Spec,
    /// For a client of each endpoint, in the order of the settings.
    pub(super) each: Vec<Spec>,
    call_timeout: Duration,
    /// Whether that timeout is set, and then also applies to a download.
    limits_download: bool,
}

fn variable_of(flag: &Flag) -> String {
    let name = flag.name.to_uppercase().replace('-', "_");
    format!("{CONNECTION_PREFIX}{name}")
}

impl BackupSources {
    pub(super) async fn read(
        program: &'static Program,
        settings: &BackupSettings,
    ) -> Result<Self, Failure> {
        warn_about_unknown_variables(settings);
        let mut flags = Flags::new(&FLAGS);
        for flag in &FLAGS {
            if let Some(value) = settings.variable(&variable_of(flag)) {
                // etcdctl ignores an invalid value as well.
                let _ = flags.set(flag, value.as_bytes());
            }
        }
        let client = Invocation {
            program,
            path: Path(vec![program.root]),
            flags,
            args: Vec::new(),
            argv: Vec::new(),
        };
        let credentials = client.credentials()?;
        let spec = |endpoints| {
            let (endpoints, tls) = client.target(endpoints)?;
            let mut spec = client.spec_for(endpoints, tls, credentials.clone());
            // A proxy in the settings is for the object store.
            spec.client.proxies = None;
            Ok::<_, Failure>(spec)
        };
        let mut endpoints = client.endpoints().await?;
        // An empty item would mean the default endpoint, which may be another cluster.
        endpoints.retain(|endpoint| !endpoint.is_empty());
        if endpoints.is_empty() {
            return Err(etcd_client::Error::NoEndpoints.into());
        }
        let each = endpoints
            .iter()
            .map(|endpoint| spec(vec![endpoint.clone()]));
        Ok(Self {
            each: each.collect::<Result<_, _>>()?,
            all: spec(endpoints)?,
            call_timeout: client.duration("command-timeout"),
            limits_download: client.flags.is_given("command-timeout"),
        })
    }

    fn call_deadline(&self) -> Deadline {
        Some(Instant::now() + self.call_timeout)
    }

    pub(super) fn download_deadline(&self) -> Deadline {
        self.call_deadline().filter(|_| self.limits_download)
    }

    /// Only a cluster with a quorum says.
    pub(super) async fn is_encryption_required(&self) -> Result<bool, BackupError> {
        let list = async {
            let client = connect(&self.all, Logger::silent()).await?;
            client.connected().await?;
            Ok::<_, BackupError>(client.role_list(AuthRoleListRequest {}, None).await?)
        };
        let listed = timeout(ROLE_LIST_MAX, list).await;
        let listed = listed.map_err(|_| etcd_client::Error::DeadlineExceeded)??;
        Ok(listed.roles.iter().any(|role| role == ENCRYPTION_ROLE))
    }

    /// A snapshot file does not name its cluster. A member that does not say may be production
    /// without a quorum.
    pub(super) async fn is_drill(&self, member: &Client) -> bool {
        let status = member.status(StatusRequest {}, self.call_deadline()).await;
        let header = status.ok().and_then(|status| status.header);
        header.is_some_and(|header| ClusterId(header.cluster_id).is_drill())
    }

    pub(super) async fn report(&self, report: ReportRequest) -> Result<(), BackupError> {
        let client = connect(&self.all, Logger::silent()).await?;
        client.report_backup(report, self.call_deadline()).await?;
        Ok(())
    }
}

pub(super) async fn connect(spec: &Spec, logger: Logger) -> Result<Client, BackupError> {
    let config = spec.config().map_err(BackupError::Connection)?;
    Ok(Client::connect(ClientConfig { logger, ..config }).await?)
}

/// A misspelled variable leaves the default endpoint, which may be another cluster.
fn warn_about_unknown_variables(settings: &BackupSettings) {
    let own = std::env::vars_os().map(|(name, _)| name.to_string_lossy().into_owned());
    for name in own.chain(settings.overrides.keys().cloned()) {
        let is_known = name == FORMER_VARIABLE || FLAGS.iter().any(|it| variable_of(it) == name);
        if name.starts_with(CONNECTION_PREFIX) && !is_known {
            let line = Line::warn("unrecognized environment variable");
            Logger::json().log(line.with("environment-variable", name));
        }
    }
}
