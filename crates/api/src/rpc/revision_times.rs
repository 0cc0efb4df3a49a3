//! Maps revisions to timestamps, which etcd does not store: about one (revision, time) pair per
//! minute for the last day.
//!
//! The pairs are persisted in a small file, used as a ring buffer, so that they survive a restart.
//! The file is not synced: after a power failure the last pairs may be missing, and the changes of
//! those minutes have no timestamp.
//!
//! A second area of the file has each pair's position in the log. In the files of earlier releases
//! it is missing or stale, so its records repeat the revision, which shows whether they belong to
//! the pair.

use std::collections::VecDeque;
use std::io;

use etcd_base::disk::DiskFile;

/// One per minute for a day. An interval begins with a change and ends before the next sample, so
/// there may be a few more.
const MARKS_MAX: usize = 1600;
const MINUTE_MILLISECONDS: u64 = 60_000;
/// Size of a pair in the file: two numbers, big-endian.
const PAIR_BYTES: usize = 16;
/// Offset of the second area.
const POSITIONS_OFFSET: usize = MARKS_MAX * PAIR_BYTES;
/// Size of a record there: revision, index and time of observation, big-endian.
const POSITION_BYTES: usize = 24;

/// A revision and its timestamp.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct RevisionTime {
    pub(super) revision: i64,
    /// When it was proposed, in milliseconds since 1970; 0 if unknown.
    pub(super) time: i64,
    /// The applied index; 0 in the records of earlier releases.
    pub(super) index: u64,
    /// When this member observed it, in milliseconds since 1970; 0 in the records of earlier
    /// releases.
    pub(super) observed: i64,
}

/// A timestamp that has yet to be written to the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Unwritten {
    mark: RevisionTime,
    place: usize,
}

impl Unwritten {
    pub(super) fn write(self, file: &dyn DiskFile) -> io::Result<()> {
        let Self { mark, place } = self;
        file.write_at(&mark.encode(), (place * PAIR_BYTES) as u64)?;
        let position = [mark.revision, mark.index as i64, mark.observed];
        let offset = POSITIONS_OFFSET + place * POSITION_BYTES;
        file.write_at(position.map(i64::to_be_bytes).as_flattened(), offset as u64)
    }
}

/// The recorded timestamps, in order.
#[derive(Default)]
pub(super) struct Times {
    marks: VecDeque<RevisionTime>,
    /// The file slot of the last timestamp.
    place: usize,
}

impl Times {
    /// Loads the pairs from a file. `now` is the current state.
    pub(super) fn read(file: &dyn DiskFile, now: RevisionTime) -> io::Result<Self> {
        let mut bytes = vec![0; POSITIONS_OFFSET + MARKS_MAX * POSITION_BYTES];
        let length = file.read_at(&mut bytes, 0)?;
        let (pairs, _) = bytes[..length.min(POSITIONS_OFFSET)].as_chunks();
        let (positions, _) = bytes[POSITIONS_OFFSET..].as_chunks();
        let found = pairs.iter().zip(positions);
        let found = found.map(|(pair, position)| RevisionTime::decode(pair, position));
        let found = found.enumerate();
        // All others were never written, or belong to another state.
        let is_past = |mark: &RevisionTime| (1..=now.revision).contains(&mark.revision);
        let mut found: Vec<_> = found.filter(|(_, mark)| is_past(mark)).collect();
        found.sort_unstable_by_key(|(_, mark)| mark.revision);
        let mut marks = VecDeque::with_capacity(MARKS_MAX);
        marks.extend(found.iter().map(|(_, mark)| *mark));
        let place = found.last().map_or(0, |(place, _)| *place);
        Ok(Self { marks, place })
    }

    /// Records the current state. Returns what must be written to the file.
    pub(super) fn note(&mut self, now: RevisionTime) -> Option<Unwritten> {
        if let Some(last) = self.marks.back_mut()
            && last.revision == now.revision
        {
            if last.index != 0 || now.index == 0 {
                return None;
            }
            (last.index, last.observed) = (now.index, now.observed);
            let (mark, place) = (*last, self.place);
            return Some(Unwritten { mark, place });
        }
        let last = self.marks.back();
        let before_last = self.marks.iter().nth_back(1);
        let is_same_minute = now.time != 0
            && before_last.is_some_and(|it| it.time.abs_diff(now.time) < MINUTE_MILLISECONDS);
        if is_same_minute {
            self.marks.pop_back();
        } else if last.is_some() {
            self.place = (self.place + 1) % MARKS_MAX;
        }
        if self.marks.len() == MARKS_MAX {
            self.marks.pop_front();
        }
        self.marks.push_back(now);
        Some(Unwritten {
            mark: now,
            place: self.place,
        })
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = RevisionTime> {
        self.marks.iter().copied()
    }

    #[cfg(test)]
    pub(super) fn heap_bytes(&self) -> usize {
        self.marks.capacity() * size_of::<RevisionTime>()
    }
}

impl RevisionTime {
    fn encode(self) -> [u8; PAIR_BYTES] {
        let mut pair = [0; PAIR_BYTES];
        pair[..8].copy_from_slice(&self.revision.to_be_bytes());
        pair[8..].copy_from_slice(&self.time.to_be_bytes());
        pair
    }

    fn decode(pair: &[u8; PAIR_BYTES], position: &[u8; POSITION_BYTES]) -> Self {
        let both = u128::from_be_bytes(*pair);
        let revision = (both >> 64) as i64;
        let number = |at: usize| i64::from_be_bytes(position.as_chunks().0[at]);
        let known = |at| if number(0) == revision { number(at) } else { 0 };
        Self {
            revision,
            time: both as i64,
            index: known(1) as u64,
            observed: known(2),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use etcd_base::disk::{Access, Disk, SimulatedDisk};

    const MINUTE: i64 = MINUTE_MILLISECONDS as i64;

    fn at(revision: i64, time: i64) -> RevisionTime {
        RevisionTime {
            revision,
            time,
            ..RevisionTime::default()
        }
    }

    #[test]
    fn log_positions_outlast_a_restart_unless_an_earlier_release_replaced_their_pairs() {
        let disk = SimulatedDisk::new();
        let file = disk.open(Path::new("/times"), Access::Create).unwrap();
        let positioned = |revision, time| RevisionTime {
            index: 70,
            observed: 80,
            ..at(revision, time)
        };
        let mut times = Times::default();
        for mark in [positioned(2, MINUTE), positioned(3, 5 * MINUTE)] {
            times.note(mark).unwrap().write(&*file).unwrap();
        }
        file.write_at(&at(4, 9).encode(), PAIR_BYTES as u64)
            .unwrap();
        let read = || Times::read(&*file, at(4, 0)).unwrap();
        assert!(read().iter().eq([positioned(2, MINUTE), at(4, 9)]));
        read()
            .note(positioned(4, 0))
            .unwrap()
            .write(&*file)
            .unwrap();
        assert!(read().iter().eq([positioned(2, MINUTE), positioned(4, 9)]));
    }

    #[test]
    fn timestamps_survive_a_restart() {
        let disk = SimulatedDisk::new();
        let file = disk.open(Path::new("/times"), Access::Create).unwrap();
        let mut times = Times::read(&*file, at(1, 0)).unwrap();
        let mut latest = 0;
        // Several times around in the file, with restarts at any place in it.
        for tick in 1..40_000 {
            latest = tick;
            if let Some(note) = times.note(at(tick, tick * MINUTE / 12)) {
                note.write(&*file).unwrap();
            }
            if tick % 9_973 == 0 {
                let before: Vec<_> = times.iter().collect();
                times = Times::read(&*file, at(tick, 0)).unwrap();
                assert_eq!(times.iter().collect::<Vec<_>>(), before);
                assert_eq!(times.note(at(tick, 0)), None);
            }
        }
        assert_eq!(
            file.size().unwrap(),
            (MARKS_MAX * (PAIR_BYTES + POSITION_BYTES)) as u64
        );
        let marks: Vec<_> = times.iter().collect();
        assert_eq!(marks.last().unwrap().revision, latest);
        let day = marks.last().unwrap().time - marks[0].time;
        assert!(day > 24 * 60 * MINUTE, "{day}");
    }

    /// Another release may have served in the meantime.
    #[test]
    fn unsampled_changes_have_no_time_and_hide_no_other() {
        let disk = SimulatedDisk::new();
        let file = disk.open(Path::new("/times"), Access::Create).unwrap();
        let mut times = Times::read(&*file, at(1, 0)).unwrap();
        for mark in [at(1, 0), at(3, 5 * MINUTE)] {
            times.note(mark).unwrap().write(&*file).unwrap();
        }
        let mut times = Times::read(&*file, at(4, 0)).unwrap();
        times.note(at(4, 0)).unwrap();
        let marks: Vec<_> = times.iter().collect();
        assert_eq!(marks, [at(1, 0), at(3, 5 * MINUTE), at(4, 0)]);
    }

    #[test]
    fn timestamps_of_another_state_are_ignored() {
        let disk = SimulatedDisk::new();
        let file = disk.open(Path::new("/times"), Access::Create).unwrap();
        for (place, mark) in [at(0, 5), at(7, 70), at(9, 90), at(-3, 1), at(5, 50)]
            .iter()
            .enumerate()
        {
            let offset = (place * PAIR_BYTES) as u64;
            file.write_at(&mark.encode(), offset).unwrap();
        }
        file.write_at(b"cut", 5 * PAIR_BYTES as u64).unwrap();
        let times = Times::read(&*file, at(8, 0)).unwrap();
        assert_eq!(times.iter().collect::<Vec<_>>(), [at(5, 50), at(7, 70)]);
    }
}
