//! Warns before the database reaches its quota, and reports the prefix that uses the most space.

use jiff::Timestamp;

use etcd_base::go::HumanBytes;
use etcd_base::pb::inspectpb::UsageEntry;
use etcd_member::node::NodeHandle;
use etcd_platform::diagnostic::{Code, Diagnostic, Fix};

/// Percentage of the quota at which the first warning is logged.
const WARNING_PERCENT: i64 = 80;
/// Further growth, in percent, after which the warning is repeated.
const STEP_PERCENT: i64 = 5;
/// Growth below this percentage counts as noise.
const NOISE_PERCENT: i64 = 2;

pub(super) struct QuotaWarning {
    quota_bytes: i64,
    /// The smallest size since it began to grow, and when it had that.
    low: (i64, Timestamp),
    told_percent: i64,
    finding: Option<Diagnostic>,
    /// How to raise the quota.
    raise: String,
}

impl QuotaWarning {
    /// A quota of 0 means none.
    pub(super) fn new(quota_bytes: u64, raise: Option<Fix>) -> Self {
        Self {
            quota_bytes: i64::try_from(quota_bytes).unwrap_or(i64::MAX),
            low: (i64::MAX, Timestamp::now()),
            told_percent: 0,
            finding: None,
            raise: raise.map_or("raise --quota-backend-bytes".into(), |it| it.to_string()),
        }
    }

    pub(super) fn finding(&self) -> Option<Diagnostic> {
        self.finding.clone()
    }

    /// Compares the size with the quota. Called regularly.
    pub(super) async fn look(&mut self, node: &NodeHandle) {
        let size_bytes = node.view().size_bytes;
        if size_bytes <= self.low.0.saturating_add(self.low.0 / 100 * NOISE_PERCENT) {
            self.low = (size_bytes, Timestamp::now());
        }
        let percent = match self.quota_bytes {
            0 => return,
            quota_bytes => size_bytes.saturating_mul(100) / quota_bytes,
        };
        if percent < WARNING_PERCENT {
            (self.told_percent, self.finding) = (0, None);
        } else if percent >= self.told_percent + STEP_PERCENT {
            self.told_percent = percent;
            match node.largest_prefix().await {
                Ok(largest) => self.report(percent, largest),
                Err(error) => tracing::debug!(%error, "failed to analyze database usage"),
            }
        }
    }

    fn report(&mut self, percent: i64, largest: Option<UsageEntry>) {
        let largest = largest.unwrap_or_default();
        let usage = largest.usage.unwrap_or_default();
        let prefix = if largest.name.is_empty() {
            "keys of different prefixes".to_owned()
        } else {
            largest.name.escape_ascii().to_string()
        };
        let since = self.low.1.strftime("%Y-%m-%d %H:%M UTC");
        let (live, history) = (
            HumanBytes(usage.live_bytes),
            HumanBytes(usage.history_bytes),
        );
        tracing::warn!(
            percent,
            "quota-size-bytes" = self.quota_bytes,
            "growing-since" = %since,
            "largest-prefix" = prefix,
            "live-size" = %live,
            "history-size" = %history,
            fix = format!("see etcdctl usage for details; compact history, delete keys, or {}", self.raise),
            "the database is filling up"
        );
        let text = format!(
            "the database is {percent} % full; the largest share is in {prefix} ({live}, and {history} of history): see \
                 etcdctl usage, or {}",
            self.raise
        );
        self.finding = Some(Diagnostic::warning(Code::QuotaHigh, text));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use etcd_core::auth::Caller;
    use etcd_member::test_support::{put, runtime, settings};

    #[test]
    fn the_quota_warning_names_the_largest_prefix() {
        let directory = tempfile::tempdir().unwrap();
        runtime().block_on(async {
            let mut running = etcd_member::node::start(settings(directory.path())).unwrap();
            running.spawn_tasks();
            running.ready().await.unwrap();
            let node = running.handle.clone();
            let mut quota_warning = QuotaWarning::new(1_000_000, None);
            let mut found = Vec::new();
            for number in 0..10 {
                let key = format!("/jobs/done/{number}");
                let put = put(&key, &"x".repeat(100_000));
                node.propose(Caller::Anonymous, put).await.unwrap();
                node.storage.freeze(None).await.unwrap();
                tokio::time::sleep(std::time::Duration::from_millis(200)).await;
                quota_warning.look(&node).await;
                found.push(quota_warning.finding().is_some());
            }
            assert!(!found[5] && found[9], "{found:?}");
            let text = quota_warning.finding().unwrap().text;
            assert!(text.contains("/jobs/done/"), "{text}");
            tokio::task::spawn_blocking(move || running.stop())
                .await
                .unwrap();
        });
    }
}
