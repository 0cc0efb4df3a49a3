//! Earlier states of the database that are kept for readers: the views of snapshots, and the
//! records that long responses need after a compaction.
//!
//! No page is reused while an earlier state is pinned, so the file grows with every write, and a
//! file that has been replaced stays on the disk. Space is the only reason to end a reader. A pin
//! is released once it has wasted more than remains, unless there is still room for the copy that
//! shrinks the file. Any client can cause a retention, so these must also leave that room, and stay
//! within the quota. A scrub continues in a new view, so it loses its own much earlier.

use std::sync::{Arc, Weak};

use crate::node::reads::frozen_view::FrozenView;
use crate::node::reads::needs::Need;
use etcd_platform::logging::HumanBytes;
use etcd_platform::net::address_text;
use etcd_storage::store::{Retained, ScrubView};

/// What retentions may take if the quota is lower, and if there is none.
const RETAINED_BYTES_MIN: u64 = 256 << 20;
const RETAINED_BYTES_DEFAULT: u64 = 8 << 30;
/// A scrub may cause the file to grow by this fraction of the free space.
const SCRUB_GROWTH_PART: u64 = 16;

/// The database file at some time.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct FileState {
    /// Incremented when a defragmentation or a snapshot replaces the file.
    pub(super) generation: u64,
    pub(super) bytes: u64,
    pub(super) content_bytes: u64,
}

impl FileState {
    /// The growth since an earlier state that new content does not explain. Pages may be half
    /// empty.
    fn waste_since(self, earlier: Self) -> u64 {
        let new_bytes = self.content_bytes.saturating_sub(earlier.content_bytes);
        self.bytes.saturating_sub(earlier.bytes + 2 * new_bytes)
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Room {
    pub(super) file: FileState,
    pub(super) free_bytes: u64,
    /// The free space that a defragmentation requires.
    pub(super) copy_bytes: u64,
    /// The free space that the log and checkpoints require.
    pub(super) reserve_bytes: u64,
    pub(super) quota_bytes: Option<u64>,
}

impl Room {
    /// Whether a defragmentation has room, with this many quarters to spare.
    fn fits_copy(&self, quarters: u64) -> bool {
        self.free_bytes >= self.copy_bytes + self.copy_bytes / 4 * quarters
    }
}

/// The state from before a purge.
struct Retention<Records> {
    /// The revision of that compaction.
    compacted: i64,
    /// The last main revision that it has.
    revision: i64,
    since: Room,
    /// The latest size of its file.
    file_bytes: u64,
    _records: Records,
}

pub(super) struct Pins<Records = Arc<Retained>> {
    views: Vec<(Weak<FrozenView>, FileState)>,
    scrubs: Vec<(Weak<FrozenView<ScrubView>>, FileState)>,
    /// Oldest first.
    retentions: Vec<Retention<Records>>,
    /// Reads of states before this main revision have lost records, so nothing is retained for
    /// them.
    lost_below: i64,
    /// The size that the file had before pins that had to be released. Otherwise each further one
    /// could halve the free space again.
    overgrown: Option<FileState>,
}

impl<Records> Pins<Records> {
    pub(super) fn new() -> Self {
        Self {
            views: Vec::new(),
            scrubs: Vec::new(),
            retentions: Vec::new(),
            lost_below: i64::MIN,
            overgrown: None,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.views.is_empty() && self.scrubs.is_empty() && self.retentions.is_empty()
    }

    pub(super) fn hold(&mut self, view: &Arc<FrozenView>, file: FileState) {
        self.views.push((Arc::downgrade(view), file));
    }

    pub(super) fn hold_for_scrub(&mut self, view: &Arc<FrozenView<ScrubView>>, file: FileState) {
        self.scrubs.push((Arc::downgrade(view), file));
    }

    /// Whether a read would lose records if history were removed up to a compaction.
    pub(super) fn must_retain(&self, needs: &[Need], compacted: i64) -> bool {
        self.spans(needs).any(|(oldest, newest)| {
            let covers = |it: &Retention<_>| oldest < it.compacted && newest <= it.revision;
            oldest < compacted && !self.retentions.iter().any(covers)
        })
    }

    /// Keeps the state at a main revision, from before history is removed up to a compaction.
    pub(super) fn retain(&mut self, records: Records, compacted: i64, at: (i64, Room)) {
        self.retentions.push(Retention {
            compacted,
            revision: at.0,
            since: at.1,
            file_bytes: at.1.file.bytes,
            _records: records,
        });
    }

    fn spans(&self, needs: &[Need]) -> impl Iterator<Item = (i64, i64)> {
        needs.iter().filter_map(|need| match *need {
            Need::Records { oldest, newest } if oldest >= self.lost_below => Some((oldest, newest)),
            _ => None,
        })
    }

    /// Releases what nobody needs any more.
    pub(super) fn release_unused(&mut self, needs: &[Need]) {
        self.views.retain(|(view, _)| view.strong_count() > 0);
        self.scrubs.retain(|(view, _)| view.strong_count() > 0);
        let mut spans = Vec::from_iter(self.spans(needs));
        self.retentions.retain(|it| {
            let is_needed = spans.iter().any(|(oldest, _)| *oldest < it.compacted);
            spans.retain(|(oldest, newest)| *oldest >= it.compacted || *newest > it.revision);
            is_needed
        });
    }

    /// Releases what the disk has no room for.
    pub(super) fn release_excess(&mut self, room: Room) {
        let is_costly = |since: &FileState| {
            since.generation != room.file.generation
                || room.file.bytes.saturating_sub(since.bytes) > room.free_bytes / SCRUB_GROWTH_PART
        };
        let costly = self.scrubs.extract_if(.., |(_, since)| is_costly(since));
        costly
            .filter_map(|(view, _)| view.upgrade())
            .for_each(|view| view.revoke());
        let overgrown = &mut self.overgrown;
        overgrown.take_if(|it| it.generation != room.file.generation);
        let mut is_excess = |since: FileState| {
            // A replaced file does not grow, but is only deleted with its last pin.
            if since.generation != room.file.generation {
                return room.free_bytes < room.reserve_bytes;
            }
            let before = overgrown.unwrap_or(since);
            let is_excess = room.file.waste_since(since) > 0
                && room.file.waste_since(before) > room.free_bytes
                && !room.fits_copy(2);
            if is_excess {
                *overgrown = Some(before);
            }
            // The waste is an estimate, and a full disk must be able to reuse pages.
            let is_full = room.free_bytes < room.reserve_bytes / 8;
            is_excess || is_full && room.file.bytes.saturating_sub(since.bytes) > room.free_bytes
        };
        let free = HumanBytes(room.free_bytes);
        for (view, _) in self.views.extract_if(.., |(_, since)| is_excess(*since)) {
            if let Some(view) = view.upgrade() {
                view.revoke();
                tracing::warn!(
                    "remote-addr" = address_text(view.client),
                    "free-space" = %free,
                    "cancelled a snapshot because its client reads it too slowly: the database would grow until the transfer \
                     ends"
                );
            }
        }
        let current = |it: &&mut Retention<_>| it.since.file.generation == room.file.generation;
        for retention in self.retentions.iter_mut().filter(current) {
            retention.file_bytes = room.file.bytes;
        }
        // The oldest has taken the most, and later ones are useless without it.
        while let Some(oldest) = self.retentions.first() {
            let (since, bytes) = (oldest.since, retained_bytes(&self.retentions, room.file));
            let is_replaced = since.file.generation != room.file.generation;
            let has_grown = oldest.file_bytes > since.file.bytes;
            let takes_room = (is_replaced || has_grown) && since.fits_copy(0) && !room.fits_copy(1);
            let bytes_max = room.quota_bytes.unwrap_or(RETAINED_BYTES_DEFAULT);
            let cause = if is_excess(since.file) || takes_room {
                "the disk lacks the space to keep it"
            } else if bytes > bytes_max.max(RETAINED_BYTES_MIN) {
                "keeping it has taken more space than the storage quota"
            } else {
                break;
            };
            let retention = self.retentions.remove(0);
            self.lost_below = self.lost_below.max(retention.compacted);
            tracing::warn!(
                "compact-revision" = retention.compacted,
                "free-space" = %free,
                "released compacted history that slow reads still need: {cause}"
            );
        }
    }
}

/// What the files have grown under retentions, and the sizes of replaced files but the last: one
/// defragmentation ends no read.
fn retained_bytes<Records>(retentions: &[Retention<Records>], file: FileState) -> u64 {
    let files = retentions.chunk_by(|a, b| a.since.file.generation == b.since.file.generation);
    let taken = files.map(|retentions| {
        let (since, bytes) = (retentions[0].since.file, retentions[0].file_bytes);
        let is_old = since.generation + 1 < file.generation;
        bytes.saturating_sub(if is_old { 0 } else { since.bytes })
    });
    taken.sum()
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use etcd_base::disk::RealDisk;
    use etcd_storage::store::{PAGE_CACHE_BYTES, Store};

    fn room(generation: u64, bytes: u64, free_bytes: u64) -> Room {
        Room {
            file: FileState {
                generation,
                bytes,
                content_bytes: 0,
            },
            free_bytes,
            copy_bytes: 100,
            reserve_bytes: 10,
            quota_bytes: Some(1),
        }
    }

    #[test]
    fn only_a_lack_of_space_revokes_a_view() {
        let directory = tempfile::tempdir().unwrap();
        let store = Store::create(Arc::new(RealDisk), directory.path(), PAGE_CACHE_BYTES).unwrap();
        let mut pins = Pins::<()>::new();
        let mut survives = |since: Room, later: Room| {
            let view = FrozenView::new(store.frozen().unwrap(), None);
            pins.hold(&view, since.file);
            pins.release_excess(later);
            let survives = view.get().is_some();
            drop(view);
            pins.release_unused(&[]);
            assert!(pins.is_empty());
            survives
        };
        assert!(survives(room(0, 100, 9000), room(0, 8000, 1100)));
        assert!(survives(room(0, 100, 0), room(0, 100, 0)), "no growth");
        assert!(survives(room(0, 100, 80), room(0, 140, 40)));
        assert!(!survives(room(0, 100, 80), room(0, 141, 39)));
        assert!(!survives(room(0, 141, 39), room(0, 142, 38)), "again");
        let with = |content_bytes, mut room: Room| {
            room.file.content_bytes = content_bytes;
            room
        };
        assert!(
            survives(with(20, room(0, 142, 38)), with(20, room(0, 145, 35))),
            "reused"
        );
        assert!(
            survives(room(0, 100, 80), with(30, room(0, 160, 20))),
            "new content"
        );
        assert!(
            !survives(room(0, 100, 80), with(40, room(0, 180, 0))),
            "full"
        );
        assert!(survives(room(0, 141, 39), room(1, 20, 19)), "replaced");
        assert!(!survives(room(1, 20, 29), room(2, 20, 9)));
    }

    #[test]
    fn a_scrub_loses_its_view_before_the_file_takes_much_of_the_disk() {
        let directory = tempfile::tempdir().unwrap();
        let store = Store::create(Arc::new(RealDisk), directory.path(), PAGE_CACHE_BYTES).unwrap();
        for (later, survives) in [
            (room(0, 100, 0), true),
            (room(0, 110, 160), true),
            (room(0, 111, 160), false),
            (room(1, 100, 9000), false),
        ] {
            let (mut pins, view) = (
                Pins::<()>::new(),
                FrozenView::new(store.scrub_view().unwrap(), None),
            );
            pins.hold_for_scrub(&view, room(0, 100, 0).file);
            pins.release_excess(later);
            assert_eq!(view.get().is_some(), survives, "{later:?}");
        }
    }

    /// Reads begin, are planned and end, while compactions are purged from a database that lags
    /// behind.
    #[test]
    fn a_read_keeps_its_records_and_nothing_else_is_retained() {
        let mut needed_two = 0;
        for seed in 0..200 {
            let mut random = SmallRng::seed_from_u64(seed);
            let (mut pins, mut needs) = (Pins::new(), Vec::new());
            let (mut current, mut durable, mut purged) = (1, 1, 0);
            // The compaction and the last durable revision of each purge.
            let mut purges: Vec<(i64, i64)> = Vec::new();
            for _ in 0..200 {
                match random.random_range(0..6) {
                    0 => current += random.random_range(1..4),
                    1 => durable = current,
                    2 => needs.push(Need::Records {
                        oldest: random.random_range(purged..=current),
                        newest: i64::MAX,
                    }),
                    3 => {
                        if let Some(Need::Records { newest, .. }) = needs.last_mut() {
                            *newest = current.min(*newest);
                        }
                    }
                    4 if !needs.is_empty() => _ = needs.remove(random.random_range(0..needs.len())),
                    5 if purged < durable => {
                        purged = random.random_range(purged + 1..=durable);
                        if pins.must_retain(&needs, purged) {
                            pins.retain((), purged, (durable, room(0, 0, 0)));
                        }
                        purges.push((purged, durable));
                    }
                    _ => {}
                }
                pins.release_unused(&needs);
                let mut expected = Vec::new();
                for (oldest, newest) in pins.spans(&needs) {
                    // Each later purge may remove some of its records, until a retention has all of
                    // them.
                    let later = Vec::from_iter(purges.iter().filter(|it| it.0 > oldest));
                    let complete = later.iter().position(|it| it.1 >= newest);
                    let later = &later[..complete.map_or(later.len(), |at| at + 1)];
                    needed_two += usize::from(later.len() > 1);
                    expected.extend(later.iter().map(|it| it.0));
                }
                expected.sort_unstable();
                expected.dedup();
                let retained = Vec::from_iter(pins.retentions.iter().map(|it| it.compacted));
                assert_eq!(retained, expected, "seed {seed}");
            }
        }
        assert!(needed_two > 100, "{needed_two}");
    }

    #[test]
    fn retentions_leave_room_for_a_copy_and_stay_within_the_quota() {
        let (limit, plenty) = (RETAINED_BYTES_MIN, u64::MAX);
        let survives = |since: Room, later: Room| {
            let mut pins = Pins::new();
            pins.retain((), 5, (6, since));
            pins.release_excess(later);
            !pins.is_empty()
        };
        assert!(survives(room(0, 100, 150), room(0, 125, 125)));
        assert!(!survives(room(0, 100, 150), room(0, 126, 124)));
        assert!(
            survives(room(0, 100, 99), room(0, 126, 73)),
            "never had room"
        );
        assert!(!survives(room(0, 100, 150), room(1, 50, 100)), "replaced");
        assert!(survives(room(0, 100, plenty), room(0, 100 + limit, plenty)));
        assert!(!survives(
            room(0, 100, plenty),
            room(0, 101 + limit, plenty)
        ));
        assert!(survives(room(0, 2 * limit, plenty), room(1, 100, plenty)));
        assert!(!survives(room(0, 2 * limit, plenty), room(2, 100, plenty)));
    }

    #[test]
    fn nothing_is_retained_again_for_a_read_that_has_lost_its_records() {
        let (oldest, newest) = (3, 9);
        let (mut pins, needs) = (Pins::new(), [Need::Records { oldest, newest }]);
        pins.retain((), 5, (6, room(0, 100, 80)));
        assert!(pins.must_retain(&needs, 7));
        pins.release_excess(room(0, 170, 10));
        assert!(pins.is_empty() && !pins.must_retain(&needs, 7));
    }
}
