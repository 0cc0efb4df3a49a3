//! [`KeyRange`]: the keys selected by a request.

use std::ops::Bound;

/// The keys selected by `key` and `range_end` of a request.
///
/// Without an end it is a single key. An end of one zero byte selects all keys from `key` on, any
/// other end the keys from `key` up to but excluding the end; that is empty if the end is not above
/// the key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyRange<'a> {
    pub start: &'a [u8],
    pub end: RangeEnd<'a>,
}

/// The end of a [`KeyRange`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RangeEnd<'a> {
    /// The range is a single key.
    Point,
    /// No end: all keys from the start on.
    Unbounded,
    /// Excludes this key and all after it.
    Before(&'a [u8]),
}

impl<'a> KeyRange<'a> {
    pub fn new(key: &'a [u8], range_end: &'a [u8]) -> Self {
        let end = match range_end {
            [] => RangeEnd::Point,
            [0] => RangeEnd::Unbounded,
            end => RangeEnd::Before(end),
        };
        Self { start: key, end }
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        match self.end {
            RangeEnd::Point => key == self.start,
            RangeEnd::Unbounded => key >= self.start,
            RangeEnd::Before(end) => key >= self.start && key < end,
        }
    }

    /// Whether the range is a single key.
    pub fn is_point(&self) -> bool {
        self.end == RangeEnd::Point
    }

    pub(super) fn upper(&self) -> Bound<&'a [u8]> {
        match self.end {
            RangeEnd::Point => Bound::Included(self.start),
            RangeEnd::Unbounded => Bound::Unbounded,
            RangeEnd::Before(end) => Bound::Excluded(end),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_ends_match_upstream() {
        assert!(KeyRange::new(b"a", b"").contains(b"a"));
        assert!(!KeyRange::new(b"a", b"").contains(b"a\0"));
        assert!(KeyRange::new(b"a", b"\0").contains(b"\xff\xff"));
        assert!(!KeyRange::new(b"b", b"\0").contains(b"a"));
        assert!(KeyRange::new(b"a", b"b").contains(b"a\xff"));
        assert!(!KeyRange::new(b"a", b"b").contains(b"b"));
        assert!(!KeyRange::new(b"b", b"\0\0").contains(b"b"), "inverted");
    }
}
