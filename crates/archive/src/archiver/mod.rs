//! The archiver: keeps hourly snapshots of a cluster, and every change between them, until it is
//! stopped.
//!
//! ```text
//!   member ──► tailer (resume, session, collector) ────► outbox ──► store
//!                  │ snapshot                                         ▲
//!                  └────────────► maintenance: audit, upload, retention
//!   member ◄── health
//! ```
//!
//! Every failure is retried. While the store is unreachable, files are queued locally; while the
//! members are unreachable, their logs retain the entries. Whenever a member's log cannot be proved
//! to continue the archive, a new timeline starts.

mod collector;
mod context;
mod download;
mod environment;
mod error;
mod health;
mod maintenance;
mod member;
mod outbox;
mod pruning;
mod resume;
mod session;
mod snapshot_session;
mod tailer;
mod upstream_wal;

use std::cell::{Cell, RefCell};
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use self::context::ArchiverContext;
pub use self::environment::{
    ArchiverEvent, Downloaded, Entries, Environment, Source, UpstreamMember,
};
pub use self::error::{MemberError, UnusableWal};
use self::health::{Activity, Health};
use self::maintenance::Maintenance;
use self::outbox::Outbox;
pub use self::outbox::Spool;
use self::tailer::Tailer;
pub use self::upstream_wal::check_wal;
use super::encryption::Encryption;
use super::policy::RetentionSettings;
use super::storage::{Decrypting, Storage, StorageError};

const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// Timeout for sending the last files when the archiver stops.
const FLUSH_MAX: Duration = Duration::from_secs(10);

/// Continuously copies a cluster's snapshots and log to an archive.
pub struct Archiver {
    pub environment: Rc<dyn Environment>,
    pub store: Arc<dyn Storage>,
    /// The causes of the store's failed requests, which it is still retrying.
    pub retries: watch::Receiver<String>,
    pub spool: Spool,
    /// Where snapshots are downloaded to.
    pub scratch: PathBuf,
    /// `None`: nothing is deleted.
    pub retention: Option<RetentionSettings>,
    pub encryption: Option<Encryption>,
    /// Whether it may start an archive without encryption. It continues one in any case.
    pub allows_plaintext: bool,
    pub compresses_snapshots: bool,
}

impl Archiver {
    /// Archives until `stop`. `keep` requests a snapshot that is exempt from retention. Returns
    /// whether every file was uploaded or stays queued. Only fails if the spool cannot be read.
    pub async fn run(
        mut self,
        stop: CancellationToken,
        keep: &Notify,
    ) -> Result<bool, StorageError> {
        let environment = self.environment;
        let health = Rc::new(Health::new(environment.clone()));
        let outbox = Outbox::open(
            self.store.clone(),
            self.spool,
            self.encryption.clone(),
            self.allows_plaintext,
            environment.clone(),
            health.clone(),
        );
        let keyring = self.encryption.as_ref().map(|it| it.keyring().clone());
        let context = ArchiverContext {
            outbox: outbox.await?,
            environment,
            store: Arc::new(Decrypting::new(self.store, keyring.unwrap_or_default())),
            encryption: self.encryption,
            compresses_snapshots: self.compresses_snapshots,
            health,
            scratch: self.scratch,
            stop,
            connected: RefCell::new(None),
            timeline: watch::Sender::new(None),
            wants_audit: Cell::new(false),
        };
        let (orders, ordered) = mpsc::channel(1);
        let archiving = async {
            let tailer = Tailer::new(&context, ordered).await;
            let maintenance = Maintenance::new(&context, orders, self.retention);
            futures_util::future::join(tailer.run(), maintenance.run(keep)).await;
            let _ = timeout(FLUSH_MAX, context.outbox.drained()).await;
        };
        let retrying = async {
            while self.retries.changed().await.is_ok() {
                let cause = self.retries.borrow_and_update().clone();
                context.health.fails(Activity::Sending, cause);
            }
            std::future::pending().await
        };
        tokio::select! {
            biased;
            () = Box::pin(archiving) => {}
            () = context.outbox.keep_sending() => {}
            () = retrying => {}
            () = keep_reporting(&context) => {}
        }
        Ok(context.outbox.close().await)
    }
}

async fn keep_reporting(context: &ArchiverContext) {
    loop {
        sleep(REPORT_INTERVAL).await;
        let Some(mut report) = context.health.report() else {
            continue;
        };
        context.environment.report(&report);
        let source = context.connected.borrow().clone();
        if let Some(source) = source {
            let timeline = context.outbox.last_sent().map(|it| it.timeline.to_string());
            report.details.get_or_insert_default().timeline = timeline.unwrap_or_default();
            source.report(report).await;
        }
    }
}
