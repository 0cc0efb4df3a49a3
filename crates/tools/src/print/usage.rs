//! Output of `usage`.

use super::{Display, Encoded, Out, Printable, Printed, encode};
use etcd_base::go::HumanBytes;
use etcd_base::pb::inspectpb::{Usage, UsageEntry, UsageResponse};
use etcd_base::pb::schema;
use etcd_cli::counted;

impl Printable for UsageResponse {
    fn simple(&self, out: Out<'_>, _: &Display) -> Printed {
        let total = self.total.unwrap_or_default();
        let mut lists = vec![("PREFIX", &self.prefixes, self.prefixes_left_out)];
        lists.push(("LARGEST KEYS", &self.largest_keys, 0));
        lists.push(("MOST CHANGED KEYS", &self.busiest_keys, 0));
        if !self.idle_keys.is_empty() {
            lists.push(("IDLE KEYS", &self.idle_keys, 0));
        }
        for (title, entries, left_out) in lists {
            writeln!(
                out,
                "{title:<44} {:>11} {:>9} {:>9} {:>11}",
                "KEYS", "SIZE", "HISTORY", "CHANGES"
            )?;
            for entry in entries {
                line(out, &name(entry), entry.usage.unwrap_or_default())?;
            }
            if left_out > 0 {
                writeln!(out, "and {}", counted(left_out, "smaller one"))?;
            }
            writeln!(out)?;
        }
        if !self.quotas.is_empty() {
            super::quota::list(out, &self.quotas)?;
            writeln!(out)?;
        }
        line(out, "in all", total)
    }

    fn titles(&self) -> &'static [&'static str] {
        &["prefix", "keys", "size", "history", "changes"]
    }

    fn rows(&self) -> Vec<Vec<String>> {
        let row = |entry: &UsageEntry| {
            let cells = cells(entry.usage.unwrap_or_default()).into_iter();
            [name(entry)].into_iter().chain(cells).collect()
        };
        self.prefixes.iter().map(row).collect()
    }

    fn encoded(&self) -> Encoded {
        encode(&schema::INSPECTPB_USAGERESPONSE, self)
    }
}

fn name(entry: &UsageEntry) -> String {
    if entry.name.is_empty() {
        "(keys without a slash)".to_owned()
    } else {
        entry.name.escape_ascii().to_string()
    }
}

fn cells(usage: Usage) -> [String; 4] {
    [
        usage.keys.to_string(),
        HumanBytes(usage.live_bytes).to_string(),
        HumanBytes(usage.history_bytes).to_string(),
        usage.changes.to_string(),
    ]
}

fn line(out: Out<'_>, name: &str, usage: Usage) -> Printed {
    let [keys, live, history, changes] = cells(usage);
    Ok(writeln!(
        out,
        "{name:<44} {keys:>11} {live:>9} {history:>9} {changes:>11}"
    )?)
}
