//! Names of the files in an archive. Listing, retention and the choice of files need nothing else,
//! so no index can be out of date.
//!
//! ```text
//! CLUSTER-RESTORE-tGENERATION.NONCE/
//!   etcd-TIME-revR-entryI-DIGEST-SIZEb[-kept].db
//!   etcd-TIME-entriesFIRST-LAST-revR-anchorA-PREVIOUS-DIGEST-SIZEb[-skewMS][-uncertainFROM.TO][-repeatedFROM.TO].log.gz
//!   etcd-TIME-parent-TIMELINE-entryI-revR.txt
//!   etcd-TIME-replaces-TIMELINE.txt
//! verified-KEY.txt
//! .etcd-backups
//! ```
//!
//! An encrypted snapshot or log file has `-kKEY.KEY…` before its extension and `.age` after it, and
//! its digests are keyed. A compressed snapshot has the same name as any other. `SIZE` is that of
//! the stored file.
//!
//! Format 1 has directories `CLUSTER-RESTORE`, and names that end after the entries. Such a
//! directory may be continued in format 2. That needs a member whose WAL overlaps its last log
//! file, and begins with a new snapshot. Format 1 records no idle periods, and dates a change that
//! went through an upstream member only by the adjacent entries.

use std::fmt;
use std::str::FromStr;

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;

use super::key_id::KeySet;
use super::position::{Digest, LogPosition};
use etcd_base::types::{ClusterId, RestoreId};

/// An empty file that identifies a directory for backups even while that has none.
pub const MARKER: &str = ".etcd-backups";
/// How times are written, always in UTC.
const TIME: &str = "%Y%m%dT%H%M%SZ";
/// Larger indexes and revisions are not ours, and would overflow.
const NUMBER_MAX: u64 = 1 << 62;

/// A linear history of a cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct TimelineId {
    /// One more than that of any timeline that the location had before; 0: format 1.
    pub generation: u32,
    /// Distinguishes timelines that were started at the same time.
    pub nonce: u32,
    pub cluster_id: ClusterId,
    pub restore_id: RestoreId,
}

impl TimelineId {
    pub fn parse(text: &str) -> Option<Self> {
        let (selector, number) = text.split_once("-t").unwrap_or((text, "0.0"));
        let (cluster, restore) = selector.split_once('-')?;
        let (generation, nonce) = number.split_once('.')?;
        let id = Self {
            generation: generation.parse().ok()?,
            nonce: u32::from_str_radix(nonce, 16).ok()?,
            cluster_id: ClusterId(u64::from_str_radix(cluster, 16).ok()?),
            restore_id: RestoreId(u64::from_str_radix(restore, 16).ok()?),
        };
        (id.to_string() == text).then_some(id)
    }

    /// Generation and nonce as one number, as a restored member records them.
    pub fn number(self) -> u64 {
        u64::from(self.generation) << 32 | u64::from(self.nonce)
    }

    pub(crate) fn of_number(cluster_id: ClusterId, restore_id: RestoreId, number: u64) -> Self {
        Self {
            generation: (number >> 32) as u32,
            nonce: number as u32,
            cluster_id,
            restore_id,
        }
    }

    /// The value of `--timeline` that selects this timeline and no other.
    pub fn selector(self) -> String {
        match self.generation {
            0 => format!("{self}-t0"),
            _ => self.to_string(),
        }
    }

    /// Whether a value of `--timeline` selects it: its name, or the part up to the cluster, the
    /// restore or the generation.
    pub fn is_selected_by(self, timeline_selector: &str) -> bool {
        let selector = self.selector();
        let rest = selector.strip_prefix(timeline_selector);
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(['-', '.']))
    }

    /// Whether a member with these IDs may have this history. One that joined through an upstream
    /// member does not know the restore.
    pub(super) fn may_be_of(self, cluster_id: ClusterId, restore_id: RestoreId) -> bool {
        let is_any = [self.restore_id, restore_id].contains(&RestoreId::ANY);
        self.cluster_id == cluster_id && (is_any || self.restore_id == restore_id)
    }
}

impl fmt::Display for TimelineId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.cluster_id, self.restore_id)?;
        match self.generation {
            0 => Ok(()),
            generation => write!(f, "-t{generation}.{:08x}", self.nonce),
        }
    }
}

/// Whether a directory of the archive holds a timeline.
pub(crate) fn is_timeline(name: &str) -> bool {
    TimelineId::parse(name).is_some()
}

/// A snapshot in etcd's format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotName {
    pub timeline: TimelineId,
    /// Every change in it was made by then.
    pub time: Timestamp,
    pub revision: i64,
    /// The last entry whose effects it has.
    pub index: u64,
    /// The digest of that entry and the size of the file. `None`: format 1.
    pub proof: Option<(Digest, u64)>,
    /// Whether it is exempt from retention.
    pub is_kept: bool,
    /// `None`: it is not encrypted.
    pub keys: Option<KeySet>,
}

/// A file with log entries. One without any records that the cluster was idle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogName {
    pub timeline: TimelineId,
    /// No change before then comes after its last entry.
    pub time: Timestamp,
    pub first_index: u64,
    pub last_index: u64,
    /// `None`: format 1.
    pub proof: Option<LogProof>,
    /// `None`: it is not encrypted.
    pub keys: Option<KeySet>,
}

/// What binds a log file to its history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogProof {
    /// The revision after its last entry is at most this.
    pub revision: i64,
    pub anchor: u64,
    /// The digest of the entry before the file's first.
    pub previous: Digest,
    /// The digest of the file's last entry.
    pub digest: Digest,
    pub bytes: u64,
    /// By how many milliseconds the clocks disagreed at its end.
    pub skew: i64,
    /// Between these times it is not known which of its changes had been made.
    pub uncertain: Option<(Timestamp, Timestamp)>,
    /// All clocks were set back, so these times occurred twice.
    pub repeated: Option<(Timestamp, Timestamp)>,
}

impl LogName {
    /// Whether this file ends at a snapshot, and is recent enough to have that snapshot's hash.
    pub(crate) fn may_have_hash_of(&self, snapshot: &SnapshotName) -> bool {
        /// By how much the file's time may be earlier than the snapshot's.
        const EARLIER_SECONDS_MAX: i64 = 3600;
        self.last_index == snapshot.index
            && self.time.as_second() >= snapshot.time.as_second() - EARLIER_SECONDS_MAX
    }

    /// Whether it may have entries from a time in which no archiver was running.
    pub(super) fn may_catch_up(&self) -> bool {
        self.proof.is_some_and(|it| it.uncertain.is_some())
    }

    pub fn is_idle(&self) -> bool {
        self.first_index > self.last_index
    }

    pub(super) fn with_size(mut self, bytes: u64) -> Self {
        self.proof = self.proof.map(|proof| LogProof { bytes, ..proof });
        self
    }

    /// Where it ends; `None`: only its content shows that.
    pub(super) fn end(&self) -> Option<LogPosition> {
        self.proof.map(|proof| LogPosition {
            index: self.last_index,
            anchor: proof.anchor,
            digest: proof.digest,
        })
    }
}

/// Relates a timeline to an earlier one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkName {
    pub timeline: TimelineId,
    pub time: Timestamp,
    pub to: TimelineId,
    /// The last entry and the revision that both are known to share. `None`: the same archiver
    /// followed `to` before, but nothing is known to be shared.
    pub fork: Option<(u64, i64)>,
}

/// The name of any file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Name {
    Snapshot(SnapshotName),
    Log(LogName),
    Link(LinkName),
}

impl Name {
    /// Parses a path below the archive's directory; `None`: the archive has no such files.
    pub fn parse(path: &str) -> Option<Self> {
        let (timeline, name) = path.split_once('/')?;
        let timeline = TimelineId::parse(timeline)?;
        let (time, rest) = name.strip_prefix("etcd-")?.split_once('-')?;
        let time = DateTime::strptime(TIME, time).ok()?;
        let time = time.to_zoned_datetime(TimeZone::UTC).ok()?.timestamp();
        let rest = rest.strip_suffix(".age").unwrap_or(rest);
        let name = if let Some(rest) = rest.strip_suffix(".log.gz") {
            Self::Log(parse_log(timeline, time, rest)?)
        } else if let Some(rest) = rest.strip_suffix(".db") {
            Self::Snapshot(parse_snapshot(timeline, time, rest)?)
        } else {
            Self::Link(parse_link(timeline, time, rest.strip_suffix(".txt")?)?)
        };
        // Files are fetched by the names that are written back.
        (name.to_string() == path).then_some(name)
    }

    pub fn timeline(&self) -> TimelineId {
        match self {
            Self::Snapshot(snapshot) => snapshot.timeline,
            Self::Log(log) => log.timeline,
            Self::Link(link) => link.timeline,
        }
    }

    /// `None`: it is not encrypted. Links have no content of the cluster.
    pub fn keys(&self) -> Option<KeySet> {
        match self {
            Self::Snapshot(snapshot) => snapshot.keys,
            Self::Log(log) => log.keys,
            Self::Link(_) => None,
        }
    }

    /// Whether it has content of the cluster, and is encrypted or not as stated.
    pub(super) fn is_data(&self, is_encrypted: bool) -> bool {
        !matches!(self, Self::Link(_)) && self.keys().is_some() == is_encrypted
    }

    /// The size that the file was written with, if its name includes it.
    pub fn bytes(&self) -> Option<u64> {
        match self {
            Self::Snapshot(snapshot) => snapshot.proof.map(|(_, bytes)| bytes),
            Self::Log(log) => log.proof.map(|proof| proof.bytes),
            Self::Link(_) => None,
        }
    }
}

fn number<T: FromStr>(field: Option<&str>, prefix: &str) -> Option<T> {
    let digits = field?.strip_prefix(prefix)?;
    let is_in_range = digits.parse::<u64>().ok()? <= NUMBER_MAX;
    digits.parse().ok().filter(|_| is_in_range)
}

fn digest(field: Option<&str>) -> Option<Digest> {
    u64::from_str_radix(field?, 16).ok().map(Digest)
}

fn size(field: Option<&str>) -> Option<u64> {
    number(field?.strip_suffix('b'), "")
}

/// Splits off the last field if it lists keys.
fn split_keys(text: &str) -> (&str, Option<KeySet>) {
    let split = text.rsplit_once('-');
    let split = split.and_then(|(rest, last)| Some((rest, Some(KeySet::parse(last)?))));
    split.unwrap_or((text, None))
}

fn write_extension(
    f: &mut fmt::Formatter<'_>,
    extension: &str,
    keys: Option<KeySet>,
) -> fmt::Result {
    match keys {
        Some(keys) => write!(f, "-{keys}.{extension}.age"),
        None => write!(f, ".{extension}"),
    }
}

fn parse_snapshot(timeline: TimelineId, time: Timestamp, text: &str) -> Option<SnapshotName> {
    let (text, keys) = split_keys(text);
    let kept = text.strip_suffix("-kept");
    let mut fields = kept.unwrap_or(text).split('-').peekable();
    Some(SnapshotName {
        timeline,
        time,
        revision: number(fields.next(), "rev")?,
        index: number(fields.next(), "entry")?,
        proof: match fields.peek() {
            None if keys.is_none() => None,
            _ => Some((digest(fields.next())?, size(fields.next())?)),
        },
        is_kept: kept.is_some(),
        keys,
    })
}

fn parse_log(timeline: TimelineId, time: Timestamp, text: &str) -> Option<LogName> {
    let (text, keys) = split_keys(text);
    let mut fields = text.split('-').peekable();
    let first_index: u64 = number(fields.next(), "entries")?;
    let last_index = number(fields.next(), "")?;
    let mut name = LogName {
        timeline,
        time,
        first_index,
        last_index,
        proof: None,
        keys,
    };
    if fields.peek().is_some() || keys.is_some() {
        let mut proof = LogProof {
            revision: number(fields.next(), "rev")?,
            anchor: number(fields.next(), "anchor")?,
            previous: digest(fields.next())?,
            digest: digest(fields.next())?,
            bytes: size(fields.next())?,
            ..LogProof::default()
        };
        for field in fields {
            if let Some((from, to)) = field.split_once('.') {
                let second = |text, prefix| Timestamp::from_second(number(text, prefix)?).ok();
                let period = |prefix| second(Some(from), prefix).zip(second(Some(to), ""));
                proof.uncertain = proof.uncertain.or(period("uncertain"));
                proof.repeated = period("repeated");
            } else {
                proof.skew = number(Some(field), "skew")?;
            }
        }
        name.proof = Some(proof);
    }
    (1..=last_index + 1).contains(&first_index).then_some(name)
}

fn parse_link(timeline: TimelineId, time: Timestamp, text: &str) -> Option<LinkName> {
    let (to, fork) = match text.split_once('-')? {
        ("replaces", to) => (to, None),
        ("parent", rest) => {
            let mut fields = rest.rsplitn(3, '-');
            let revision = number(fields.next(), "rev")?;
            let index = number(fields.next(), "entry")?;
            (fields.next()?, Some((index, revision)))
        }
        _ => return None,
    };
    Some(LinkName {
        timeline,
        time,
        to: TimelineId::parse(to)?,
        fork,
    })
}

impl fmt::Display for SnapshotName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (timeline, time) = (self.timeline, self.time.strftime(TIME));
        let (revision, index) = (self.revision, self.index);
        write!(f, "{timeline}/etcd-{time}-rev{revision}-entry{index}")?;
        if let Some((digest, bytes)) = self.proof {
            write!(f, "-{digest}-{bytes}b")?;
        }
        if self.is_kept {
            f.write_str("-kept")?;
        }
        write_extension(f, "db", self.keys)
    }
}

impl fmt::Display for LogName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (timeline, time) = (self.timeline, self.time.strftime(TIME));
        let (first, last) = (self.first_index, self.last_index);
        write!(f, "{timeline}/etcd-{time}-entries{first}-{last}")?;
        if let Some(proof) = &self.proof {
            write!(f, "-rev{}-anchor{}", proof.revision, proof.anchor)?;
            write!(f, "-{}-{}-{}b", proof.previous, proof.digest, proof.bytes)?;
            if proof.skew > 0 {
                write!(f, "-skew{}", proof.skew)?;
            }
            for (name, period) in [("uncertain", proof.uncertain), ("repeated", proof.repeated)] {
                if let Some((from, to)) = period {
                    write!(f, "-{name}{}.{}", from.as_second(), to.as_second())?;
                }
            }
        }
        write_extension(f, "log.gz", self.keys)
    }
}

impl fmt::Display for LinkName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (timeline, time, to) = (self.timeline, self.time.strftime(TIME), self.to);
        write!(f, "{timeline}/etcd-{time}-")?;
        match self.fork {
            Some((index, revision)) => write!(f, "parent-{to}-entry{index}-rev{revision}.txt"),
            None => write!(f, "replaces-{to}.txt"),
        }
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Snapshot(name) => name.fmt(f),
            Self::Log(name) => name.fmt(f),
            Self::Link(name) => name.fmt(f),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIGESTS: &str = "00000000000000ab-f0000000000000cd";

    #[test]
    fn names_of_both_formats_are_read_as_they_are_written() {
        let parse = |directory: &str, rest: &str| {
            let text = format!("{directory}/etcd-20261223T101530Z-{rest}");
            assert_eq!(Name::parse(&format!("{text}.part")), None);
            Name::parse(&text)
        };
        let Some(Name::Snapshot(old)) = parse("cdf8-0", "rev100-entry123-kept.db") else {
            panic!()
        };
        assert_eq!((old.revision, old.index, old.proof), (100, 123, None));
        assert!(old.is_kept && old.timeline.generation == 0);
        let rest = format!(
            "entries4-9-rev7-anchor8-{DIGESTS}-60b-skew3-uncertain10.20-repeated5.9.log.gz"
        );
        let Some(Name::Log(log)) = parse("cdf8-5-t2.0000000a", &rest) else {
            panic!()
        };
        let proof = log.proof.unwrap();
        assert_eq!((log.first_index, log.last_index), (4, 9));
        assert_eq!((proof.revision, proof.anchor, proof.bytes), (7, 8, 60));
        assert_eq!((proof.previous, proof.skew), (Digest(0xab), 3));
        assert_eq!(proof.uncertain.unwrap().1.as_second(), 20);
        assert_eq!(log.timeline.number(), 2 << 32 | 10);
        for rest in [
            "entries124-200.log.gz",
            "rev1-entry2-00000000000000ab-12320b.db",
            "parent-cdf8-0-entry7-rev3.txt",
            "parent-cdf8-0-t1.000000ff-entry7-rev3.txt",
            "replaces-cdf8-0-t1.000000ff.txt",
        ] {
            assert!(parse("cdf8-0", rest).is_some(), "{rest}");
        }
        for rest in [
            "rev100.db",
            "rev01-entry2.db",
            "entries0-5.log.gz",
            "entries9-5.log.gz",
            "entries1-18446744073709551615.log.gz",
        ] {
            assert_eq!(parse("cdf8-0", rest), None, "{rest}");
        }
        assert_eq!(Name::parse("notes/todo.txt"), None);
    }

    #[test]
    fn an_encrypted_name_has_both_keys_and_suffix_and_fits_a_file_system() {
        let keys = "k0000000a.0000000b.0000000c.0000000d";
        let parse = |rest: &str| Name::parse(&format!("a-0/etcd-20261223T101530Z-{rest}"));
        let snapshot = "rev1-entry2-00000000000000ab-12320b-kept";
        let name = parse(&format!("{snapshot}-{keys}.db.age")).unwrap();
        assert_eq!(name.keys().unwrap().recovery_keys().len(), 3);
        for rest in [
            format!("{snapshot}.db.age"),
            format!("{snapshot}-{keys}.db"),
            format!("{snapshot}-k0000000a.db.age"),
            format!("{snapshot}-{keys}.0000000e.db.age"),
            format!("rev1-entry2-{keys}.db.age"),
            format!("entries1-2-{keys}.log.gz.age"),
        ] {
            assert_eq!(parse(&rest), None, "{rest}");
        }
        let (index, period) = (99_999_999_999u64, "1798020930.1798020931");
        let longest = parse(&format!(
            "entries{index}-{index}-rev{index}99-anchor{index}-{DIGESTS}-16777216b-skew9999999999-uncertain{period}-repeated{period}-\
             {keys}.log.gz.age"
        ));
        assert!(longest.unwrap().to_string().len() - "a-0/".len() <= 255);
    }

    #[test]
    fn a_timeline_is_selected_by_cluster_restore_or_generation() {
        let [old, new] = ["a1-0", "a1-0-t12.000000ff"].map(|id| TimelineId::parse(id).unwrap());
        let selected = |selector: &str| [old, new].map(|id| id.is_selected_by(selector));
        assert_eq!(selected("a1"), [true, true]);
        assert_eq!(selected("a1-0"), [true, true]);
        assert_eq!(selected(&old.selector()), [true, false]);
        assert_eq!(selected("a1-0-t12"), [false, true]);
        assert_eq!(selected(&new.selector()), [false, true]);
        for selector in ["", "a", "a1-0-t1"] {
            assert_eq!(selected(selector), [false, false], "{selector}");
        }
    }

    #[test]
    fn a_member_without_a_restore_id_matches_any_restore() {
        let id = TimelineId::parse("1-5").unwrap();
        assert!(id.may_be_of(ClusterId(1), RestoreId::ANY));
        assert!(!id.may_be_of(ClusterId(1), RestoreId(0)));
        assert!(!id.may_be_of(ClusterId(2), RestoreId::ANY));
    }
}
