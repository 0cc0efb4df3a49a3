//! The empty file whose name records what an archiver keeps (ADR 59).
//!
//! A record with a window is named `retention-OWNER.24hourly-720h-7d-5w.txt`. Release 0.7.0 takes
//! that for 720 hourly snapshots, and so deletes nothing of the window.

use std::fmt;

use aws_lc_rs::digest::{SHA256, digest};

const HOST_NAME_CHARS_MAX: usize = 40;

/// Number of hours, days and weeks of which something is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retention {
    pub hours: usize,
    pub days: usize,
    pub weeks: usize,
    /// For how many hours every change is kept, with daily snapshots beyond `hours`. Every change
    /// of those `hours` is kept in any case.
    pub window_hours: usize,
}

impl Retention {
    /// The same retention, without a window that adds nothing.
    #[must_use]
    pub fn simplified(mut self) -> Self {
        if self.window_hours <= self.hours {
            self.window_hours = 0;
        }
        self
    }
}

/// What one archiver keeps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RetentionRecord {
    pub owner: String,
    pub retention: Retention,
}

impl RetentionRecord {
    pub(super) fn parse(path: &str) -> Option<Self> {
        let name = path.strip_prefix("retention-")?.strip_suffix(".txt")?;
        let mut fields = name.rsplitn(4, '-');
        let mut count = |unit| fields.next()?.strip_suffix(unit)?.parse().ok();
        let (weeks, days, hours) = (count('w')?, count('d')?, count('h')?);
        let owner = fields.next().filter(|it| it.chars().all(is_plain))?;
        let hourly = owner
            .strip_suffix("hourly")
            .and_then(|it| it.rsplit_once('.'));
        let (owner, hours, window_hours) = match hourly {
            Some((owner, hourly)) => (owner, hourly.parse().ok()?, hours),
            None => (owner, hours, 0),
        };
        let record = Self {
            owner: owner.to_owned(),
            retention: Retention {
                hours,
                days,
                weeks,
                window_hours,
            },
        };
        (record.to_string() == path).then_some(record)
    }

    pub(super) fn is_of_host_of(&self, owner: &str) -> bool {
        let [own, other] =
            [&*self.owner, owner].map(|it| it.rsplit_once('.').map(|(host, _)| host));
        own.is_some() && own == other
    }
}

impl fmt::Display for RetentionRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Retention {
            hours,
            days,
            weeks,
            window_hours,
        } = self.retention;
        write!(f, "retention-{}", self.owner)?;
        match window_hours {
            0 => write!(f, "-{hours}h")?,
            _ => write!(f, ".{hours}hourly-{window_hours}h")?,
        }
        write!(f, "-{days}d-{weeks}w.txt")
    }
}

pub(super) fn short_hash(bytes: &[u8]) -> String {
    let hash = digest(&SHA256, bytes).as_ref().to_vec();
    format!(
        "{:08x}",
        u32::from_be_bytes([hash[0], hash[1], hash[2], hash[3]])
    )
}

pub(super) fn plain_name(host_name: &str) -> String {
    host_name
        .chars()
        .filter(|c| is_plain(*c))
        .take(HOST_NAME_CHARS_MAX)
        .collect()
}

fn is_plain(c: char) -> bool {
    c.is_ascii_alphanumeric() || ".-_".contains(c)
}
