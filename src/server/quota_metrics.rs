//! The metrics of prefix quotas.

use etcd_base::go::escape;
use etcd_core::machine::Published;
use etcd_core::quota::allotted_bytes;
use etcd_platform::metrics::Metrics;

pub(super) fn gather(view: &Published, metrics: &Metrics) {
    let mut series = Vec::new();
    for (quota, usage) in view.quotas.iter().flat_map(|quotas| quotas.iter()) {
        for (name, used, limit) in [
            ("keys", usage.keys, quota.keys),
            ("bytes", usage.live_bytes, quota.bytes),
            (
                "bytes_with_history",
                usage.live_bytes + usage.history_bytes,
                quota.stored_bytes(),
            ),
        ] {
            let labels = || vec![name.to_owned(), escape(&quota.prefix)];
            // A limit of 0 is always reached.
            let ratio = |limit| {
                if limit == 0 {
                    1.0
                } else {
                    used as f64 / limit as f64
                }
            };
            series.extend(limit.map(|limit| (labels(), ratio(limit))));
        }
    }
    metrics.prefix_quota_usage.set_all(series);
    let quotas = view.quotas.iter().flat_map(|quotas| quotas.iter());
    let limits = quotas.map(|(quota, _)| (&quota.prefix[..], quota.stored_bytes()));
    metrics
        .prefix_quotas_size
        .set(i64::try_from(allotted_bytes(limits)).unwrap_or(i64::MAX));
}
