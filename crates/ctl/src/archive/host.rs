//! The archiver's environment: clock, member connections, journal and systemd status line.

use std::cell::RefCell;
use std::rc::Rc;

use async_trait::async_trait;
use jiff::Timestamp;
use tokio_util::sync::CancellationToken;

use super::connection::MemberConnection;
use etcd_admin::backup_details::ArchiveDescription;
use etcd_admin::global::Spec;
use etcd_admin::member_disk::shared_disk;
use etcd_admin::print::eprint;
use etcd_archive::{ArchiverEvent, Environment, Source, local};
use etcd_base::disk::DiskCapacity;
use etcd_base::go::escape_controls;
use etcd_platform::systemd::Notifier;

pub(super) struct ArchiverHost {
    spec: Spec,
    archive: ArchiveDescription,
    notifier: Notifier,
    /// Stops an archiver that saves a single snapshot.
    once: Option<CancellationToken>,
    /// The result of saving a single snapshot.
    outcome: RefCell<Option<Result<(), String>>>,
}

impl ArchiverHost {
    pub(super) fn new(
        spec: Spec,
        archive: ArchiveDescription,
        once: Option<CancellationToken>,
    ) -> Self {
        Self {
            spec,
            archive,
            notifier: Notifier::default(),
            once,
            outcome: RefCell::default(),
        }
    }

    /// Whether the one snapshot was saved.
    pub(super) fn outcome(&self) -> Result<(), String> {
        let interrupted = || Err("interrupted before a snapshot was saved".to_owned());
        self.outcome.take().unwrap_or_else(interrupted)
    }

    fn end_once(&self, outcome: Result<(), String>) {
        if let Some(stop) = &self.once {
            self.outcome.borrow_mut().get_or_insert(outcome);
            stop.cancel();
        }
    }
}

#[async_trait(?Send)]
impl Environment for ArchiverHost {
    fn endpoints(&self) -> usize {
        self.spec.client.endpoints.len()
    }

    async fn connect(&self, endpoint: usize) -> Result<Rc<dyn Source>, String> {
        let endpoint = self.spec.client.endpoints.get(endpoint);
        let endpoint = endpoint.ok_or("there is no endpoint")?;
        let name = nix::unistd::gethostname().unwrap_or_default();
        // A single snapshot says nothing about continuous archiving.
        let name = self
            .once
            .is_none()
            .then(|| name.to_string_lossy().into_owned());
        Ok(Rc::new(
            MemberConnection::open(&self.spec, endpoint, name, self.archive.clone()).await?,
        ))
    }

    async fn shared_disk(&self) -> Option<DiskCapacity> {
        let location = self.archive.location.trim();
        let path = location
            .strip_prefix("file://")
            .unwrap_or(location)
            .to_owned();
        tokio::task::spawn_blocking(move || shared_disk(path.as_ref()))
            .await
            .ok()?
    }

    fn now(&self) -> Timestamp {
        Timestamp::now()
    }

    fn random(&self) -> u64 {
        rand::random()
    }

    fn notify(&self, event: ArchiverEvent<'_>) {
        let text = |text: &str| escape_controls(text.as_bytes()).into_owned();
        match event {
            // With one snapshot to save, the service's start ends with this process.
            ArchiverEvent::Ready if self.once.is_some() => {}
            ArchiverEvent::Ready => self.notifier.ready(),
            ArchiverEvent::Saved(name) => {
                eprint(format_args!("saved {name}"));
                self.end_once(Ok(()));
            }
            ArchiverEvent::Archived(until) => {
                let status = format!("every change until {} is archived", local(until));
                self.notifier.status(&status);
            }
            ArchiverEvent::Failing(cause) => {
                eprint(format_args!("etcd-backup: {}; trying again", text(cause)))
            }
            ArchiverEvent::Status(cause) => self.notifier.problem(cause.map(text)),
            ArchiverEvent::AttemptFailed(cause) => self.end_once(Err(text(cause))),
            ArchiverEvent::Notice(notice) => eprint(format_args!("etcd-backup: {}", text(notice))),
            ArchiverEvent::Lost(what) => {
                eprint(format_args!("etcd-backup: gave up: {}", text(what)))
            }
        }
    }
}
