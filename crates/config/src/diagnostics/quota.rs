//! Compares the storage quota with the size of a member's data.

use crate::model::Config;
use etcd_base::go::HumanBytes;
use etcd_platform::diagnostic::{Code, Diagnostic};

const OPTION: &str = "quota-backend-bytes";
/// The size that counts against the quota is 0.8 to 1.1 times that of the stored keys and values,
/// depending on the size of the records. Between these shares of the quota, the verdict is
/// uncertain.
const WARNING_PERCENT: u64 = 85;
const ERROR_PERCENT: u64 = 150;
const GIB: u64 = 1 << 30;

/// `content_bytes` is the size of the stored keys and values. `is_harmless` says that a start
/// cannot stop any more writes, as for a standby or after an alarm.
pub fn problem(config: &Config, content_bytes: u64, is_harmless: bool) -> Option<Diagnostic> {
    let quota = config.storage.quota_bytes?;
    if content_bytes < quota / 100 * WARNING_PERCENT {
        return None;
    }
    let is_certain = content_bytes >= quota / 100 * ERROR_PERCENT && !is_harmless;
    let text = format!(
        "the quota is {}, and the member's data takes about {}, so writes {} be rejected",
        HumanBytes(quota),
        HumanBytes(content_bytes),
        if is_certain { "would" } else { "may" }
    );
    let enough = content_bytes.saturating_mul(2).div_ceil(GIB).max(2) * GIB;
    let (settings, enough) = (&config.settings, enough.to_string());
    let in_cluster = settings
        .set_in_cluster(OPTION, &enough)
        .filter(|_| !is_certain);
    let fix = in_cluster.unwrap_or_else(|| settings.assign(OPTION, &enough)).explained(
        "compact the history, or raise the quota, which is in bytes and should be equal on all members; for example,",
    );
    let problem = Diagnostic::warning(Code::QuotaHigh, text)
        .with_fix(fix)
        .critical_if(is_certain);
    Some(problem.about(config.settings.subject(&[OPTION])))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_enrolled_host_changes_the_cluster_unless_its_member_must_not_start() {
        let enrolled = ["--peer-cert-file=/etc/etcd/pki/cluster/peer.crt"];
        for (flags, bytes, is_for_cluster) in [
            (&enrolled[..], 2 * GIB, true),
            (&enrolled, 4 * GIB, false),
            (&[], 2 * GIB, false),
        ] {
            let text = problem(&crate::tests::config_of(flags), bytes, false)
                .unwrap()
                .to_string();
            assert_eq!(
                text.contains("`etcd cluster set ETCD_QUOTA_BACKEND_BYTES="),
                is_for_cluster,
                "{text}"
            );
        }
    }
}
