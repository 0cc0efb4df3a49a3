//! The archiver's environment: clock, member connections, journal and systemd status line.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use jiff::Timestamp;
use tokio_util::sync::CancellationToken;
use tracing::Level;

use super::connection::MemberConnection;
use super::error::ArchiverError;
use super::upstream::WalDirectory;
use crate::backup::details::ArchiveDescription;
use crate::backup::known_location::directory_of;
use crate::backup::log;
use crate::backup::member_disk::shared_disk;
use crate::global::Spec;
use etcd_archive::{ArchiverEvent, Environment, Source, local};
use etcd_base::disk::DiskCapacity;
use etcd_base::go::escape_controls;
use etcd_base::pb::archivepb::ReportRequest;
use etcd_base::types::BoxError;
use etcd_platform::systemd::Notifier;

/// How the status line of an archiver without a problem begins. `etcd archiver setup` reads that
/// line, because an archiver of 0.7.0 keeps running after an upgrade and shows its health nowhere
/// else.
pub const ARCHIVED_STATUS: &str = "every change until";
/// For how long a gap in the archive of an upstream member counts as a failure.
const LOSS_SHOWN: Duration = Duration::from_secs(3600);

pub(super) struct ArchiverHost {
    spec: Spec,
    archive: ArchiveDescription,
    wal: Option<WalDirectory>,
    notifier: Notifier,
    /// The last report and the last loss, each with its time.
    report: RefCell<(ReportRequest, Instant)>,
    loss: RefCell<Option<(String, Instant)>>,
    /// Whether it saves a single snapshot.
    is_once: bool,
    stop: CancellationToken,
    /// The result of saving a single snapshot, or why the archiver has stopped itself.
    outcome: RefCell<Option<Result<(), ArchiverError>>>,
}

impl ArchiverHost {
    pub(super) fn new(
        spec: Spec,
        archive: ArchiveDescription,
        wal: Option<WalDirectory>,
        is_once: bool,
        stop: CancellationToken,
    ) -> Self {
        Self {
            spec,
            archive,
            wal,
            notifier: Notifier::default(),
            report: RefCell::new((ReportRequest::default(), Instant::now())),
            loss: RefCell::default(),
            is_once,
            stop,
            outcome: RefCell::default(),
        }
    }

    /// `None`: it has not stopped by itself.
    pub(super) fn outcome(&self) -> Option<Result<(), ArchiverError>> {
        self.outcome.take()
    }

    /// The archiver's health now.
    pub(super) fn current_report(&self) -> ReportRequest {
        let (report, time) = self.report.borrow().clone();
        let aged = |age: u64| age.saturating_add(time.elapsed().as_millis() as u64);
        ReportRequest {
            recovery_point_age_milliseconds: report.recovery_point_age_milliseconds.map(aged),
            snapshot_age_milliseconds: report.snapshot_age_milliseconds.map(aged),
            error: self.recent_loss().unwrap_or(report.error),
            details: Some(self.archive.details()),
            ..report
        }
    }

    fn recent_loss(&self) -> Option<String> {
        let (what, time) = self.loss.borrow().clone()?;
        (self.wal.is_some() && time.elapsed() < LOSS_SHOWN).then_some(what)
    }

    fn end(&self, outcome: Result<(), ArchiverError>) {
        self.outcome.borrow_mut().get_or_insert(outcome);
        self.stop.cancel();
    }

    fn end_once(&self, outcome: Result<(), ArchiverError>) {
        if self.is_once {
            self.end(outcome);
        }
    }
}

#[async_trait(?Send)]
impl Environment for ArchiverHost {
    fn endpoints(&self) -> usize {
        self.spec.client.endpoints.len()
    }

    async fn connect(&self, endpoint: usize) -> Result<Rc<dyn Source>, BoxError> {
        let endpoint = self.spec.client.endpoints.get(endpoint);
        let endpoint = endpoint.ok_or(etcd_client::Error::NoEndpoints)?;
        let name = nix::unistd::gethostname().unwrap_or_default();
        // A single snapshot says nothing about continuous archiving.
        let name = (!self.is_once).then(|| name.to_string_lossy().into_owned());
        if let Some(reader) = self.wal.as_ref().and_then(|it| it.reader.as_ref()) {
            reader.copy_files()?;
        }
        let archive = self.archive.clone();
        let connection =
            MemberConnection::open(&self.spec, endpoint, name, archive, self.wal.clone());
        Ok(Rc::new(connection.await?))
    }

    async fn shared_disk(&self) -> Option<DiskCapacity> {
        let path = directory_of(&self.archive.location).to_owned();
        tokio::task::spawn_blocking(move || shared_disk(&path))
            .await
            .ok()?
    }

    fn now(&self) -> Timestamp {
        Timestamp::now()
    }

    fn random(&self) -> u64 {
        rand::random()
    }

    fn report(&self, report: &ReportRequest) {
        self.report.replace((report.clone(), Instant::now()));
    }

    fn notify(&self, event: ArchiverEvent<'_>) {
        let text = |text: &str| escape_controls(text.as_bytes()).into_owned();
        match event {
            // With one snapshot to save, the service's start ends with this process.
            ArchiverEvent::Ready if self.is_once => {}
            ArchiverEvent::Ready => self.notifier.ready(),
            ArchiverEvent::Saved(name) => {
                log::line(Level::INFO, format_args!("saved {name}"));
                self.end_once(Ok(()));
            }
            ArchiverEvent::Archived(until) => {
                let mut status = format!("{ARCHIVED_STATUS} {} is archived", local(until));
                if let Some(what) = self.recent_loss() {
                    status += &format!(", except for a gap: {what}");
                }
                self.notifier.status(&status);
            }
            ArchiverEvent::Failing(cause) => {
                log::warn(format_args!("{}; trying again", text(cause)))
            }
            ArchiverEvent::Status(cause) => self.notifier.problem(cause.map(text)),
            ArchiverEvent::AttemptFailed(cause) => {
                self.end_once(Err(ArchiverError::Attempt(text(cause))))
            }
            ArchiverEvent::Refused(cause) => self.end(Err(cause.into())),
            ArchiverEvent::Notice(notice) => log::info(text(notice)),
            ArchiverEvent::Lost(what) => {
                self.loss.replace(Some((text(what), Instant::now())));
                log::error(format_args!("gave up: {}", text(what)))
            }
        }
    }
}
