//! Compares the storage quota with the size of a member's data.

use crate::model::Config;
use crate::problem::Problem;
use etcd_base::go::HumanBytes;

const OPTION: &str = "quota-backend-bytes";
/// The size that counts against the quota exceeds that of the keys and values, and the WAL may add
/// to it. From this share of the quota on, the verdict is therefore uncertain.
const UNCERTAIN_PERCENT: u64 = 80;
const GIB: u64 = 1 << 30;

/// `content_bytes` is the size of the stored keys and values. With `has_alarm`, a start cannot stop
/// any more writes.
pub fn problem(config: &Config, content_bytes: u64, has_alarm: bool) -> Option<Problem> {
    let quota = config.storage.quota_bytes?;
    if content_bytes < quota / 100 * UNCERTAIN_PERCENT {
        return None;
    }
    let is_certain = content_bytes >= quota;
    let text = format!(
        "the quota is {}, and the member's data takes at least {}, so it {} stop the writes of the whole cluster",
        HumanBytes(quota),
        HumanBytes(content_bytes),
        if is_certain { "would" } else { "may" }
    );
    let enough = content_bytes.saturating_mul(2).div_ceil(GIB).max(2) * GIB;
    let fix = format!(
        "use the quota of the other members, in bytes; for example, {}",
        config.settings.instruction(OPTION, &enough.to_string())
    );
    Some(Problem {
        is_error: is_certain && !has_alarm,
        ..Problem::error(&text, config.settings.set_by(OPTION), &fix)
    })
}
