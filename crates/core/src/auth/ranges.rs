//! Sets of keys.

use bytes::Bytes;

/// Keys from the first (inclusive) to the second (exclusive). An empty end is above all keys.
pub(super) type Interval = (Bytes, Bytes);

/// Whether `end` is at or above `other`.
pub(super) fn reaches(end: &[u8], other: &[u8]) -> bool {
    end.is_empty() || !other.is_empty() && end >= other
}

/// Sorted intervals that neither overlap nor touch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Ranges(Vec<Interval>);

impl FromIterator<Interval> for Ranges {
    fn from_iter<I: IntoIterator<Item = Interval>>(intervals: I) -> Self {
        let mut all: Vec<Interval> = intervals.into_iter().collect();
        all.sort_unstable();
        let mut merged: Vec<Interval> = Vec::new();
        for (begin, end) in all {
            match merged.last_mut() {
                Some((_, last)) if reaches(last, &begin) => {
                    if reaches(&end, last) {
                        *last = end;
                    }
                }
                _ => merged.push((begin, end)),
            }
        }
        Self(merged)
    }
}

impl Ranges {
    /// The last interval that begins at or below a key.
    pub(super) fn at(&self, key: &[u8]) -> Option<&Interval> {
        let behind = self.0.partition_point(|(begin, _)| &begin[..] <= key);
        self.0.get(behind.checked_sub(1)?)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Interval> {
        self.0.iter()
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        self.at(key)
            .is_some_and(|(_, end)| end.is_empty() || &end[..] > key)
    }

    /// Whether the set includes the whole interval.
    pub(super) fn covers(&self, begin: &[u8], end: &[u8]) -> bool {
        self.at(begin).is_some_and(|(_, last)| reaches(last, end))
    }

    /// The first key of an interval that the set does not include.
    pub(super) fn first_missing(&self, begin: &Bytes, end: &[u8]) -> Option<Bytes> {
        if !self.contains(begin) {
            return Some(begin.clone());
        }
        let (_, last) = self.at(begin)?;
        (!reaches(last, end)).then(|| last.clone())
    }
}
