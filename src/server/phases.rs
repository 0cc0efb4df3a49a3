//! The phases before a member runs: settings, disk space, ports, repair, discovery, and opening the
//! data.
//!
//! A stop signal ends each of them at once, which is as safe as a crash. Only during a downgrade it
//! waits for the data to open, because the data must be converted afterwards.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use super::announce;
use super::downgrade::{self, ConversionError};
use super::exit::Stop;
use super::listeners::Listeners;
use super::signals::Signals;
use crate::startup::{
    Refusal, StartupError, bootstrap, data_dir, data_record, descriptors, lone_member, memory,
    old_peers, old_settings, settings,
};
use etcd_api::rpc::{Audit, TokenKind};
use etcd_base::disk::{self, RealDisk};
use etcd_config::diagnostics::{pitfalls, protection};
use etcd_config::{Config, InitialCluster, host_root};
use etcd_member::node::{
    self, Bootstrap, Forcing, ProofKey, RepairRequest, Repairer, Running, Settings, StartError,
};
use etcd_pki::{PkiStore, Registry};
use etcd_platform::logging;
use etcd_platform::net::{HttpClient, HttpOptions};
use etcd_platform::systemd::Notifier;
use etcd_platform::traces;

/// The timeout extension requested from the service manager during startup.
const START_EXTENSION: Duration = Duration::from_secs(30);
/// Interval between timeout extensions during startup.
const START_EXTENSION_INTERVAL: Duration = Duration::from_secs(10);
/// After this time a startup that only waits for other members or for disk space no longer extends
/// the timeout, so that the unit's start job ends.
pub(super) const QUORUM_TIMEOUT: Duration = Duration::from_secs(600);
/// How long a resumed repair may wait for other members without using the disk.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(120);

/// A member whose threads run.
pub(super) struct OpenedMember {
    pub(super) running: Running,
    pub(super) listeners: Listeners,
    pub(super) token_kind: TokenKind,
    pub(super) peer_options: HttpOptions,
}

/// Why a startup has ended without a member.
pub(super) enum Aborted {
    /// By a stop signal.
    Requested {
        is_downgrading: bool,
    },
    Failed(Stop),
}

impl<T: Into<StartupError>> From<T> for Aborted {
    fn from(error: T) -> Self {
        Self::Failed(Stop::NotStarted(error.into()))
    }
}

struct Startup<'a> {
    config: &'a Config,
    member_dir: PathBuf,
    notifier: &'a Notifier,
    signals: &'a mut Signals,
    repairer: &'a Repairer,
}

/// `audit` is set as soon as its log is open, so that the caller closes it after an error too.
pub(super) async fn run(
    config: &Config,
    notifier: &Arc<Notifier>,
    signals: &mut Signals,
    audit: &mut Option<Arc<Audit>>,
) -> Result<OpenedMember, Aborted> {
    prepare_process(config, notifier)?;
    let has_begun = data_dir::has_begun(config)?;
    let mut settings = settings::node(config)?;
    let token_kind = TokenKind::from_option(&config.auth_token)?;
    *audit = settings::audit(config)?;
    let limits = descriptors::connection_limits()?;
    old_settings::reject_migration(config)?;
    Box::pin(old_peers::reject_migration(config, &settings.http)).await?;
    Box::pin(Forcing::resolve(&mut settings)).await?;
    let mut startup = Startup {
        config,
        member_dir: config.member.member_dir(),
        notifier,
        signals,
        repairer: &repairer(config, &settings, notifier),
    };
    startup.reject_lone_member(&settings.http).await?;
    // Before the ports are open, so that clients and members do not wait for this one.
    startup.wait_for_space().await?;
    let listeners = Listeners::bind(config, limits)?;
    settings.bootstrap = startup.resume_repair(&settings, &listeners).await?;
    if !has_begun && settings.bootstrap.is_none() {
        settings.http = etcd_config::bootstrap_http_options(config)?;
        settings.bootstrap = Some(startup.discover(&settings.http).await?);
    } else {
        logging::emit(config.settings.startup_line(true, ""));
        announce::initial_cluster_ignored(config);
    }
    Ok(OpenedMember {
        peer_options: settings.http.clone(),
        running: Box::pin(startup.open_or_repair(settings, &listeners)).await?,
        listeners,
        token_kind,
    })
}

fn prepare_process(config: &Config, notifier: &Notifier) -> Result<(), StartupError> {
    announce::initializing(config);
    #[cfg(feature = "failpoints")]
    etcd_base::failpoint::start().map_err(StartupError::setting)?;
    memory::lock_if_configured(config)?;
    if let Some(options) = &config.tracing {
        traces::start(options).map_err(StartupError::setting)?;
    }
    // On a slow disk, the first reads block this task before `waiting` can ask for more time.
    notifier.extend_timeout(START_EXTENSION);
    if let Some(problem) = protection::errors(config).into_iter().next() {
        return Err(Refusal::lasting(problem).into());
    }
    if let Some(unit) = etcd_config::own_unit() {
        data_dir::check_persistence(&unit, config)?;
    }
    if let Some(refusal) = data_record::refusal(config) {
        return Err(refusal.into());
    }
    data_dir::remove_empty_database(config)?;
    data_dir::prepare(config)
}

fn repairer(config: &Config, settings: &Settings, notifier: &Arc<Notifier>) -> Repairer {
    let cluster = InitialCluster::parse(&config.cluster.initial_cluster);
    let members = cluster.iter().flat_map(InitialCluster::members);
    let urls = members.flat_map(|(_, urls)| urls).map(ToString::to_string);
    // The list of the host that has founded a cluster names only that host.
    let registry = PkiStore::below(&host_root()).registry().ok().flatten();
    let registry = registry.filter(|_| config.is_enrolled());
    let hosts = registry.iter().flat_map(Registry::current_hosts);
    let urls = urls.chain(hosts.map(|(_, host)| format!("https://{}", host.peer_address)));
    let notifier = notifier.clone();
    Repairer::new(settings, urls.collect(), move |text| notifier.status(text))
}

impl Startup<'_> {
    /// Runs a phase until it ends or a stop is requested. See [`waiting`] for `timeout` and
    /// `progress`.
    async fn phase<T, P: PartialEq>(
        &mut self,
        timeout: Duration,
        progress: impl Fn() -> P,
        work: impl Future<Output = T>,
    ) -> Result<T, Aborted> {
        tokio::select! {
            // If both are ready, the signal is left for the next phase.
            biased;
            done = waiting(self.notifier, timeout, progress, work) => return Ok(done),
            () = self.signals.stop() => {}
        }
        // On a slow disk, these reads can outlast the stop timeout.
        let member_dir = self.member_dir.clone();
        let read = tokio::task::spawn_blocking(move || downgrade::is_enabled(&member_dir));
        let read = waiting(self.notifier, Duration::ZERO, disk::operations, read).await;
        Err(Aborted::Requested {
            is_downgrading: read?,
        })
    }

    fn needs_repair(&self) -> bool {
        !matches!(RepairRequest::load(&RealDisk, &self.member_dir), Ok(None))
    }

    async fn reject_lone_member(&mut self, options: &HttpOptions) -> Result<(), Aborted> {
        let found = Box::pin(lone_member::refusal(self.config, options));
        match self.phase(Duration::ZERO, disk::operations, found).await? {
            Some(problem) => Err(Refusal::lasting(problem).into()),
            None => Ok(()),
        }
    }

    async fn wait_for_space(&mut self) -> Result<(), Aborted> {
        let waiting = Box::pin(self.repairer.wait_for_space());
        match self.phase(QUORUM_TIMEOUT, || 0, waiting).await {
            Err(aborted) if self.needs_repair() => Err(without_conversion(aborted)),
            waited => waited,
        }
    }

    /// See [`Repairer::resume`]. A member that is to bootstrap a new cluster has no others to ask.
    async fn resume_repair(
        &mut self,
        settings: &Settings,
        listeners: &Listeners,
    ) -> Result<Option<Bootstrap>, Aborted> {
        // Without a repair, connections of other members wait for the node.
        if settings.force_new_cluster || !self.needs_repair() {
            return Ok(None);
        }
        let resumed = Box::pin(self.repairer.resume());
        self.repair(REPAIR_TIMEOUT, listeners, resumed).await
    }

    async fn repair(
        &mut self,
        timeout: Duration,
        listeners: &Listeners,
        repair: impl Future<Output = Result<Option<Bootstrap>, StartError>>,
    ) -> Result<Option<Bootstrap>, Aborted> {
        let (repairer, repair) = (self.repairer, listeners.during_repair(repair));
        let repaired = self.phase(timeout, || repairer.progress(), repair).await;
        Ok(repaired.map_err(without_conversion)???)
    }

    async fn discover(&mut self, options: &HttpOptions) -> Result<Bootstrap, Aborted> {
        self.notifier.status("discovering the other members");
        let (config, http) = (self.config, HttpClient::new(options.clone()));
        let discovery = Box::pin(async {
            let cluster = bootstrap::initial_cluster(config).await?;
            logging::emit(config.settings.startup_line(false, ""));
            bootstrap::bootstrap(config, cluster, &http).await
        });
        Ok(self.phase(QUORUM_TIMEOUT, || 0, discovery).await??)
    }

    async fn open_or_repair(
        &mut self,
        mut settings: Settings,
        listeners: &Listeners,
    ) -> Result<Running, Aborted> {
        let running = match self.open(settings.clone()).await? {
            Err(StartError::Corrupt(corruption)) if !settings.force_new_cluster => {
                let repair = Box::pin(self.repairer.repair(corruption));
                settings.bootstrap = self.repair(Duration::ZERO, listeners, repair).await?;
                self.open(settings).await??
            }
            opened => opened?,
        };
        self.repairer.finish()?;
        // A full disk must not prevent the start.
        if let Err(error) = ProofKey::own().save(&RealDisk, &self.member_dir) {
            tracing::warn!(%error, "failed to save the proof key; etcd cluster needs it unless the members use mutual TLS");
        }
        let (id, view) = (running.handle.identity().member_id, running.handle.view());
        if pitfalls::is_locked_out(self.config, id, &view.membership) {
            return Err(Refusal::lasting(pitfalls::lost_settings(&self.config.settings)).into());
        }
        Ok(running)
    }

    async fn open(&mut self, settings: Settings) -> Result<Result<Running, StartError>, Aborted> {
        self.notifier.status("replaying the log");
        let mut opening = tokio::task::spawn_blocking(move || node::start(settings));
        let repairer = self.repairer;
        let progress = || repairer.progress();
        let opened = match self.phase(Duration::ZERO, progress, &mut opening).await {
            Err(Aborted::Requested {
                is_downgrading: true,
            }) => waiting(self.notifier, Duration::ZERO, progress, opening).await,
            opened => opened?,
        };
        Ok(opened?)
    }
}

/// Data that needs a repair must not be converted: the older etcd would start on it.
fn without_conversion(aborted: Aborted) -> Aborted {
    match aborted {
        Aborted::Requested {
            is_downgrading: true,
        } => Aborted::Failed(Stop::NotConverted(ConversionError::NeedsRepair)),
        aborted => aborted,
    }
}

/// Waits for a part of the startup and extends the service manager's timeout as long as `progress`
/// changes, and for up to `timeout` afterwards. A startup that hangs exceeds the manager's timeout.
pub(super) async fn waiting<T, P: PartialEq>(
    notifier: &Notifier,
    timeout: Duration,
    progress: impl Fn() -> P,
    part: impl Future<Output = T>,
) -> T {
    let mut timer = tokio::time::interval(START_EXTENSION_INTERVAL);
    let mut since = tokio::time::Instant::now();
    let mut seen = None;
    tokio::pin!(part);
    loop {
        tokio::select! {
            done = &mut part => return done,
            _ = timer.tick() => {
                let now = Some(progress());
                if now != seen {
                    since = tokio::time::Instant::now();
                }
                if now != seen || since.elapsed() < timeout {
                    notifier.extend_timeout(START_EXTENSION);
                }
                seen = now;
            }
        }
    }
}
