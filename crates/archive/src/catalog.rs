//! The contents of an archive, derived from file names and sizes.

use std::collections::HashSet;

use super::key_id::KeyId;
use super::name::{Name, TimelineId};
use super::recovery_error::Gap;
use super::retention_record::RetentionRecord;
use super::timeline::Timeline;

/// Why a file is not used.
pub(super) const CONFLICTING: &str = "is of one of two clusters that wrote to the same timeline";

/// A location has a file that is encrypted while a writer's would not be, or the reverse.
#[derive(Clone, Debug, thiserror::Error)]
pub enum MixedEncryption {
    #[error(
        "this location has unencrypted files, such as {example}: use a new location for an encrypted archive, or move them away"
    )]
    HasPlaintext { example: String },
    #[error(
        "this location has encrypted files, such as {example}, and no key is configured: set ETCD_BACKUP_IDENTITY_FILE and \
         ETCD_BACKUP_RECIPIENTS (or pass --backup-recipient to etcd cluster init), or use another location"
    )]
    HasCiphertext { example: String },
}

/// An archive would be started without encryption.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("whoever can read an unencrypted archive in an object store can read all keys and values")]
pub struct NewPlaintext;

/// The files of an archive.
#[derive(Clone, Debug, Default)]
pub struct Catalog {
    /// In the order in which they were started.
    pub timelines: Vec<Timeline>,
    /// Files that will not be used, and why.
    pub unusable: Vec<(String, &'static str)>,
    /// The recovery keys with which a verification has succeeded.
    pub verified: Vec<KeyId>,
    /// What its archivers keep.
    pub retention: Vec<RetentionRecord>,
    /// Timelines that are only a directory.
    empty: Vec<TimelineId>,
    /// Files that a program was copying, with the names that they were to get.
    incomplete: Vec<(String, Name)>,
}

impl Catalog {
    /// Builds a catalog from paths below the archive's directory and their sizes.
    pub fn new(files: impl IntoIterator<Item = (String, u64)>) -> Self {
        let mut catalog = Self::default();
        for (path, bytes) in files {
            if let Some(key) = KeyId::of_verification_record(&path) {
                catalog.verified.push(key);
                continue;
            }
            if let Some(record) = RetentionRecord::parse(&path) {
                catalog.retention.push(record);
                continue;
            }
            if let Some(id) = path.strip_suffix('/').and_then(TimelineId::parse) {
                catalog.empty.push(id);
                continue;
            }
            let Some(name) = Name::parse(&path) else {
                catalog
                    .incomplete
                    .extend(incomplete_name(&path).map(|name| (path.clone(), name)));
                if !path.contains("/.") {
                    catalog
                        .unusable
                        .push((path, "is not a file of the archive"));
                }
                continue;
            };
            let corruption = match name.bytes() {
                _ if bytes == 0 => Some("is empty"),
                Some(written) if written != bytes => Some("is truncated or damaged"),
                _ => None,
            };
            let timeline = catalog.timeline_mut(name.timeline());
            timeline.bytes = timeline.bytes.saturating_add(bytes);
            match (name, corruption) {
                (Name::Link(link), _) => timeline.links.push(link),
                (Name::Snapshot(snapshot), None) => timeline.snapshots.push(snapshot),
                (Name::Log(log), None) => timeline.logs.push(log),
                (_, Some(corruption)) => {
                    timeline.unusable.push(name);
                    catalog.unusable.push((path, corruption));
                }
            }
        }
        catalog.timelines.iter_mut().for_each(Timeline::sort);
        let order = |timeline: &Timeline| (timeline.id.generation, timeline.ends(), timeline.id);
        catalog.timelines.sort_by_cached_key(order);
        catalog.unusable.sort();
        catalog
    }

    fn timeline_mut(&mut self, id: TimelineId) -> &mut Timeline {
        let at = self.timelines.iter().position(|it| it.id == id);
        let at = at.unwrap_or_else(|| {
            self.timelines.push(Timeline {
                id,
                ..Timeline::default()
            });
            self.timelines.len() - 1
        });
        &mut self.timelines[at]
    }

    pub fn timeline(&self, id: TimelineId) -> Option<&Timeline> {
        self.timelines.iter().find(|timeline| timeline.id == id)
    }

    /// The timelines of clusters that had stopped writing before the latest one began.
    pub fn leftovers(&self) -> impl Iterator<Item = &Timeline> {
        let cluster = |of: &Timeline| {
            let id = of.id.cluster_id;
            self.timelines
                .iter()
                .filter(move |it| it.id.cluster_id == id)
        };
        let latest = self.timelines.last();
        let began = latest.and_then(|it| cluster(it).filter_map(Timeline::begins).min());
        self.timelines
            .iter()
            .filter(move |it| cluster(it).all(|it| it.ends() < began))
    }

    /// That of any timeline, even one without files.
    pub(super) fn highest_generation(&self) -> u32 {
        let ids = self
            .timelines
            .iter()
            .map(|it| it.id)
            .chain(self.empty.iter().copied());
        let ids = ids.chain(self.incomplete.iter().map(|(_, name)| name.timeline()));
        ids.map(|id| id.generation).max().unwrap_or(0)
    }

    /// The usable snapshots and log files.
    fn files(&self) -> impl Iterator<Item = Name> {
        self.timelines.iter().flat_map(|it| {
            let snapshots = it.snapshots.iter().copied().map(Name::Snapshot);
            snapshots.chain(it.logs.iter().copied().map(Name::Log))
        })
    }

    /// Whether one of a timeline's last two snapshots, or of the log files after them, has been
    /// deleted since it was listed.
    pub(super) fn lacks_recent_files_of(&self, earlier: &Timeline) -> bool {
        let paths: HashSet<_> = self.files().map(|name| name.to_string()).collect();
        let snapshots = &earlier.snapshots[earlier.snapshots.len().saturating_sub(2)..];
        let start = snapshots.first().map_or(0, |it| it.index);
        let logs = earlier.logs.iter().filter(|it| it.last_index >= start);
        let snapshots = snapshots.iter().map(ToString::to_string);
        snapshots
            .chain(logs.map(ToString::to_string))
            .any(|path| !paths.contains(&path))
    }

    /// Any snapshot or log file that is encrypted, or any that is not.
    pub fn find_data(&self, is_encrypted: bool) -> Option<Name> {
        self.files().find(|name| name.is_data(is_encrypted))
    }

    /// Fails if a writer would mix encrypted and unencrypted files. A reader with a key rejects
    /// unencrypted files, because anybody with access to the store could have written them.
    pub fn check_writer(&self, is_encrypting: bool) -> Result<(), MixedEncryption> {
        match self.find_data(!is_encrypting).map(|name| name.to_string()) {
            None => Ok(()),
            Some(example) if is_encrypting => Err(MixedEncryption::HasPlaintext { example }),
            Some(example) => Err(MixedEncryption::HasCiphertext { example }),
        }
    }

    /// Fails unless the location is in use, so that somebody has decided about its encryption.
    pub fn check_plaintext_continues(&self) -> Result<(), NewPlaintext> {
        self.files().next().map(drop).ok_or(NewPlaintext)
    }

    /// What shows that the history went on after the end of a timeline, as in a partial copy.
    /// `selector`: as in a recovery.
    pub(super) fn sign_of_later_state(&self, of: &Timeline, selector: Option<&str>) -> Option<Gap> {
        let last_index = of.last_index();
        let is_selected = |id: TimelineId| selector.is_none_or(|it| id.is_selected_by(it));
        let generations = self.timelines.iter().filter(|it| it.ends().is_some());
        let generations = generations.map(|it| it.id).filter(|id| is_selected(*id));
        let newest = generations.map(|id| id.generation).max();
        let is_newer = |id: TimelineId| is_selected(id) && Some(id.generation) > newest;
        let mut ids = self.timelines.iter().map(|it| &it.id).chain(&self.empty);
        if let Some(id) = ids.find(|id| is_newer(**id)) {
            return Some(Gap::EmptyLaterTimeline(*id));
        }
        let mut forks = self
            .timelines
            .iter()
            .filter_map(|it| Some((it.id, it.parent()?)));
        if let Some((child, (_, fork_index, _))) =
            forks.find(|(_, (parent, index, _))| *parent == of.id && *index > last_index)
        {
            return Some(Gap::LaterFork {
                last_index,
                child,
                fork_index,
            });
        }
        let is_later = |(_, name): &&(_, Name)| match name {
            name if name.timeline() != of.id => is_newer(name.timeline()),
            Name::Snapshot(it) => it.index > last_index,
            Name::Log(it) => it.last_index > last_index,
            Name::Link(_) => false,
        };
        let (path, _) = self.incomplete.iter().find(is_later)?;
        Some(Gap::IncompleteCopy { path: path.clone() })
    }

    /// The timelines of one cluster: those with its ID, and those that were restored from them or
    /// that they were restored from.
    pub fn family(&self, id: TimelineId) -> Vec<&Timeline> {
        let mut clusters = vec![id.cluster_id];
        let forks = self.timelines.iter();
        let forks = forks.filter_map(|it| Some([it.id.cluster_id, it.parent()?.0.cluster_id]));
        let forks: Vec<_> = forks.collect();
        while let Some(pair) = forks
            .iter()
            .find(|pair| clusters.contains(&pair[0]) != clusters.contains(&pair[1]))
        {
            clusters.extend(pair);
        }
        let timelines = self.timelines.iter();
        let family = timelines.filter(|it| clusters.contains(&it.id.cluster_id));
        family.collect()
    }
}

/// The name that a file with a temporary prefix or suffix, such as `.part`, was to get.
fn incomplete_name(path: &str) -> Option<Name> {
    let (directory, file) = (path.split_once('/')?.0, path.rsplit_once('/')?.1);
    let file = &file[file.find("etcd-")?..];
    let mut ends = (0..=file.len()).rev().filter_map(|end| file.get(..end));
    ends.find_map(|name| Name::parse(&format!("{directory}/{name}")))
}

#[cfg(test)]
pub(super) mod tests {
    use jiff::Timestamp;

    use super::*;

    /// Files given as `timeline minute kind`, where a kind is `s5` (a snapshot at entry 5), `6-9`,
    /// or the rest of a name.
    pub(crate) fn catalog(files: &[&str]) -> Catalog {
        let path = |file: &&str| {
            let [timeline, minute, kind] = file.split(' ').collect::<Vec<_>>()[..] else {
                panic!("{file}")
            };
            let rest = match kind.strip_prefix('s') {
                _ if kind.contains('.') => kind.to_owned(),
                Some(index) => format!("rev{index}-entry{index}.db"),
                None => format!("entries{kind}.log.gz"),
            };
            let time = format!("20261223T10{minute}00Z");
            (format!("{timeline}/etcd-{time}-{rest}"), 100)
        };
        Catalog::new(files.iter().map(path))
    }

    pub(crate) fn at(minute: i64) -> Timestamp {
        let hour: Timestamp = "2026-12-23T10:00:00Z".parse().unwrap();
        Timestamp::from_second(hour.as_second() + 60 * minute).unwrap()
    }

    #[test]
    fn only_files_that_a_verification_reads_are_lacking() {
        let files = [
            ("a-0 00 s5", false),
            ("a-0 01 6-7", false),
            ("a-0 02 8-9", true),
            ("a-0 03 s8", true),
            ("a-0 04 s9", true),
            ("b-0 01 6-8", false),
        ];
        let all = catalog(&files.map(|it| it.0));
        let verified = all.timelines.last().unwrap();
        assert!(!all.lacks_recent_files_of(verified));
        for (deleted, is_read) in files {
            let rest = Vec::from_iter(files.iter().map(|it| it.0).filter(|it| *it != deleted));
            let lacks = catalog(&rest).lacks_recent_files_of(verified);
            assert_eq!(lacks, is_read, "{deleted}");
        }
    }

    #[test]
    fn only_a_change_shows_that_a_time_has_passed() {
        let catalog = catalog(&["a-0 00 s5", "a-0 10 s5", "a-0 20 s7"]);
        let passes = |index| catalog.timelines[0].passes_by(crate::Target::Time(at(5)), index);
        assert_eq!([5, 7].map(passes), [false, true]);
    }

    #[test]
    fn gaps_split_recovery_windows() {
        let catalog = catalog(&[
            "a-0 00 s5",
            "a-0 01 3-8",
            "a-0 02 7-12",
            "a-0 03 s10",
            "a-0 04 15-20",
            "a-0 05 s16",
            "a-0 06 s30",
        ]);
        let windows = catalog.timelines[0].windows();
        let found: Vec<_> = windows
            .iter()
            .map(|it| (it.first.index, it.last_index, it.last_time))
            .collect();
        assert_eq!(found, [(5, 12, at(2)), (16, 20, at(5)), (30, 30, at(6))]);
    }

    #[test]
    fn the_fewest_files_are_read_when_two_archivers_overlap() {
        let catalog = catalog(&[
            "a-0 01 3-8",
            "a-0 02 5-12",
            "a-0 03 9-11",
            "a-0 04 13-19",
            "a-0 05 12-20",
            "a-0 06 22-30",
        ]);
        let path = |index| -> Vec<_> {
            let files = catalog.timelines[0].path_after(index).into_iter();
            files.map(|log| (log.first_index, log.last_index)).collect()
        };
        assert_eq!(path(2), [(3, 8), (5, 12), (12, 20)]);
        assert_eq!(path(5), [(5, 12), (12, 20)]);
        assert_eq!(path(20), []);
    }

    #[test]
    fn unusable_files_are_reported_and_still_mark_the_end_of_the_history() {
        let files = [
            ("notes.txt", 5),
            ("a-0/etcd-20261223T100000Z-rev5-entry5.db", 0),
            (
                "a-0/etcd-20261223T100000Z-rev8-entry9-00000000000000ab-100b.db",
                99,
            ),
        ];
        let catalog = Catalog::new(files.map(|(path, bytes)| (path.to_owned(), bytes)));
        let said: Vec<_> = catalog.unusable.iter().map(|(_, why)| *why).collect();
        let foreign = "is not a file of the archive";
        assert_eq!(said, ["is empty", "is truncated or damaged", foreign]);
        let timeline = &catalog.timelines[0];
        assert_eq!((timeline.last_index(), timeline.highest_revision()), (9, 8));
        assert_eq!(timeline.windows(), []);
    }

    #[test]
    fn a_partial_copy_shows_that_a_later_state_existed() {
        let sign = |path: &str, selector| {
            let files = ["a-0-t1.00000001/etcd-20261223T100000Z-rev5-entry5.db", path];
            let catalog = Catalog::new(files.map(|path| (path.to_owned(), 1)));
            catalog.sign_of_later_state(&catalog.timelines[0], selector)
        };
        let [own, later] =
            ["a-0-t1.00000001", "b-7-t2.00000001"].map(|id| format!("{id}/etcd-20261223T110000Z"));
        let fork = |index| format!("{later}-parent-a-0-t1.00000001-entry{index}-rev5.txt");
        for (path, selector, is_partial) in [
            (format!("{own}-entries6-9.log.gz.3f9a.partial"), None, true),
            (format!("{own}-entries3-5.log.gz.part"), None, false),
            (format!("{own}-entries6-9.log.gz_.gstmp"), None, true),
            (
                format!("{own}-entries6-9.log.gz.Ab12Cd").replace('/', "/."),
                None,
                true,
            ),
            (
                format!("{own}-rev5-entry5.db").replace('/', "/._"),
                None,
                false,
            ),
            (format!("{later}-rev2-entry2.db.part"), None, true),
            ("b-7-t2.00000001/".to_owned(), None, true),
            ("b-7-t2.00000001/".to_owned(), Some("a"), false),
            // Of an archiver that joined another one's timeline instead.
            ("a-0-t1.00000002/".to_owned(), None, false),
            (fork(5), None, true),
            (fork(5), Some("a"), false),
            (fork(6), Some("a"), true),
            ("notes.txt".to_owned(), None, false),
        ] {
            assert_eq!(sign(&path, selector).is_some(), is_partial, "{path}");
        }
    }

    #[test]
    fn a_restore_under_other_names_stays_in_the_family() {
        let catalog = catalog(&[
            "a-0 00 s5",
            "b-7-t1.00000001 01 parent-a-0-entry5-rev5.txt",
            "c-8-t2.00000001 02 parent-b-7-t1.00000001-entry5-rev5.txt",
            "d-0-t3.00000001 03 replaces-a-0.txt",
        ]);
        let family = |at: usize| catalog.family(catalog.timelines[at].id).len();
        assert_eq!([0, 1, 2, 3].map(family), [3, 3, 3, 1]);
    }

    #[test]
    fn a_cluster_that_wrote_after_another_began_has_left_nothing_over() {
        let leftovers = |files| catalog(files).leftovers().count();
        assert_eq!(leftovers(&["a-0 00 s5", "a-0 01 6-7", "b-1 02 s5"]), 1);
        assert_eq!(leftovers(&["a-0 00 s5", "a-0 03 6-7", "b-1 02 s5"]), 0);
        assert_eq!(leftovers(&["a-0 00 s5", "a-0 01 6-7", "a-1 02 s9"]), 0);
    }
}
