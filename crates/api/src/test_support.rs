//! A single member that serves gRPC, for tests.

use std::convert::Infallible;
use std::time::Duration;

use hyper_util::rt::{TokioExecutor, TokioIo};

use crate::rpc::{Hooks, Limits, ResponseSizes, Router, TokenKind};
use etcd_core::auth::Caller;
use etcd_member::node::{Logins, Running, Settings, start};
use etcd_member::test_support::{put, settings};

/// A single-member cluster and its services.
pub struct TestMember {
    pub(crate) running: Option<Running>,
    pub(crate) router: Router,
    /// The connection of calls that specify none.
    #[cfg(test)]
    pub(crate) connection: etcd_member::node::Connection,
    _directory: Option<tempfile::TempDir>,
}

impl TestMember {
    pub async fn new() -> Self {
        Self::with(|_| {}).await
    }

    pub(crate) async fn with(change: fn(&mut Settings)) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let mut settings = Settings {
            request_bytes_max: 10_000,
            memory_budget_bytes: etcd_member::node::MEMORY_BUDGET_BYTES_MIN,
            quota_bytes: Some(1 << 20),
            unsafe_no_fsync: true,
            logins: Logins {
                bcrypt_cost: 4,
                ..Logins::default()
            },
            ..settings(directory.path())
        };
        change(&mut settings);
        let mut running = start(settings).unwrap();
        running.spawn_tasks();
        running.ready().await.unwrap();
        let limits = Limits {
            request_bytes_max: 10_000,
            txn_ops_max: 128,
            quota_bytes: Some(1 << 20),
            watch_progress_interval: Duration::from_millis(100),
            election_timeout: Duration::from_secs(1),
            warning_unary_duration: Duration::from_secs(10),
            warning_apply_duration: Duration::from_secs(10),
            stop_serving_on_defragment: false,
            token_kind: TokenKind::Simple,
        };
        // Small, so that little data takes every path.
        let sizes = ResponseSizes {
            inline_bytes_max: 50_000,
            whole_bytes_max: 100_000,
            piece_bytes: 20_000,
        };
        let router = Router::with_sizes(running.handle.clone(), limits, sizes, Hooks::default());
        Self {
            running: Some(running),
            router,
            #[cfg(test)]
            connection: Default::default(),
            _directory: Some(directory),
        }
    }

    /// Further services of the same member, which audit their calls.
    #[cfg(test)]
    pub(crate) fn with_audit(&self, audit: std::sync::Arc<crate::rpc::Audit>) -> Self {
        let hooks = Hooks {
            audit: Some(audit),
            ..Hooks::default()
        };
        Self {
            running: None,
            router: self.router.with_hooks(hooks),
            connection: self.connection.clone(),
            _directory: None,
        }
    }

    /// Serves clients until the test ends. The result is the endpoint.
    pub async fn listen(&self) -> String {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = listener.local_addr().unwrap().to_string();
        serve(listener, self.router.clone());
        endpoint
    }

    /// Writes a key without going through the services.
    pub async fn write(&self, key: &str, value: &str) {
        let node = &self.running.as_ref().unwrap().handle;
        node.propose(Caller::Member, put(key, value)).await.unwrap();
    }

    pub fn stop(mut self) {
        self.running.take().unwrap().stop();
    }
}

/// Not `async`: an async function is compiled again in every crate that calls it, and this one
/// contains all services.
fn serve(listener: tokio::net::TcpListener, router: Router) {
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let router = router.clone();
            let service = hyper::service::service_fn(move |request| {
                let response = router.call(Default::default(), None, request);
                async { Ok::<_, Infallible>(response.await) }
            });
            let connection = hyper::server::conn::http2::Builder::new(TokioExecutor::new())
                .serve_connection(TokioIo::new(stream), service);
            tokio::spawn(connection);
        }
    });
}
