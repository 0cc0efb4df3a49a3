//! Output of `quota`.

use super::{Display, Encoded, Out, Printable, Printed, encode};
use etcd_base::go::{HumanBytes, escape};
use etcd_base::pb::inspectpb::{Quota, QuotasResponse};
use etcd_base::pb::schema;

impl Printable for QuotasResponse {
    fn simple(&self, out: Out<'_>, _: &Display) -> Printed {
        list(out, &self.quotas)
    }

    fn titles(&self) -> &'static [&'static str] {
        &["prefix", "keys", "size", "with history"]
    }

    fn rows(&self) -> Vec<Vec<String>> {
        self.quotas
            .iter()
            .map(|quota| cells(quota).into())
            .collect()
    }

    fn encoded(&self) -> Encoded {
        encode(&schema::INSPECTPB_QUOTASRESPONSE, self)
    }
}

/// Prints nothing if there are none.
pub(super) fn list(out: Out<'_>, quotas: &[Quota]) -> Printed {
    let titles =
        (!quotas.is_empty()).then(|| ["QUOTA", "KEYS", "SIZE", "WITH HISTORY"].map(str::to_owned));
    for [prefix, keys, size, stored] in titles.into_iter().chain(quotas.iter().map(cells)) {
        writeln!(out, "{prefix:<28} {keys:>20} {size:>19} {stored:>19}")?;
    }
    Ok(())
}

fn cells(quota: &Quota) -> [String; 4] {
    let usage = quota.usage.unwrap_or_default();
    let of = |used: u64, limit: Option<u64>, text: fn(u64) -> String| match limit {
        Some(limit) => format!("{} of {}", text(used), text(limit)),
        None => text(used),
    };
    let size = |bytes| HumanBytes(bytes).to_string();
    let stored = quota
        .bytes
        .map(|bytes| bytes.saturating_add(quota.history_bytes()));
    [
        escape(&quota.prefix),
        of(usage.keys, quota.keys, |keys| keys.to_string()),
        of(usage.live_bytes, quota.bytes, size),
        of(usage.live_bytes + usage.history_bytes, stored, size),
    ]
}
