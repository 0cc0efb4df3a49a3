//! The key hierarchy, one level at a time, with totals for each row.
//!
//! The index has sums for every subtree, so the time depends on the number of rows and not on the
//! number of keys. Even a level with millions of rows is not scanned: sorting by size skips whole
//! subtrees that are too small to be shown.

use std::ops::ControlFlow;

use bytes::Bytes;

use super::keys::KeyRef;
use super::range::KeyRange;
use super::usage::{NAMES_BYTES_MAX, Top};
use super::view::View;
use etcd_base::keys::{ALL_KEYS, prefix_end};
use etcd_base::pb::inspectpb::level_request::Order;
use etcd_base::pb::inspectpb::{LevelRequest, LevelResponse, Usage, UsageEntry};

/// Separates the parts of a key. At its start it separates nothing.
const SEPARATOR: u8 = b'/';

/// Default number of rows in a response.
const ROWS: usize = 100;
/// Maximum number of rows in a response.
const ROWS_MAX: usize = 1000;
/// The largest prefix has at least this fraction of the total size.
const LARGEST_PART: u64 = 3;
/// Maximum number of levels that are descended to find the largest prefix.
const LARGEST_DEPTH_MAX: usize = 16;

/// Ranges of keys that a caller may read, in order and without overlaps; each as in a
/// `RangeRequest`.
pub struct Visible {
    pub(super) view: View,
    ranges: Vec<(Bytes, Bytes)>,
}

/// A measure by which prefixes are compared.
pub(super) type Measure = fn(&Usage) -> u64;

const fn size(usage: &Usage) -> u64 {
    usage.live_bytes + usage.history_bytes
}

/// A row of a level: a key, or all keys up to and with the next separator.
struct Row {
    name: Vec<u8>,
    /// Where the next row begins; [`ALL_KEYS`]: there is none.
    end: Vec<u8>,
    usage: Usage,
}

impl View {
    /// All keys of this view.
    pub fn everything(&self) -> Visible {
        self.visible(vec![(ALL_KEYS.into(), ALL_KEYS.into())])
    }

    /// The part of this view that a caller may read.
    pub fn visible(&self, ranges: Vec<(Bytes, Bytes)>) -> Visible {
        let view = self.clone();
        Visible { view, ranges }
    }
}

impl Visible {
    /// Rows below a prefix: in order, or the largest ones by some measure. The response has no
    /// header.
    pub fn level(&self, request: &LevelRequest) -> LevelResponse {
        let prefix = &request.prefix[..];
        let rows_max = match request.limit {
            0 => ROWS,
            limit => (limit as usize).min(ROWS_MAX),
        };
        let total = self.usage(prefix, &prefix_end(prefix));
        let (rows, next) = match measure(request.order()) {
            None => self.in_order(prefix, &request.next, rows_max),
            Some(measure) => (self.largest_rows(prefix, measure, &total, rows_max), None),
        };
        let keys_left = match &next {
            Some(next) => self.usage(next, &prefix_end(prefix)).keys,
            None if request.order() == Order::Name => 0,
            None => {
                let listed = rows.iter().map(|row| row.usage.unwrap_or_default().keys);
                total.keys - listed.sum::<u64>()
            }
        };
        LevelResponse {
            header: None,
            rows,
            total: Some(total),
            keys_left,
            next: next.unwrap_or_default().into(),
        }
    }

    /// The space usage of all keys.
    pub fn total(&self) -> Usage {
        self.usage(ALL_KEYS, ALL_KEYS)
    }

    /// The deepest prefix that has a large share of the total; `None` if there are no keys.
    pub fn largest(&self) -> Option<UsageEntry> {
        let total = self.total();
        let least = size(&total) / LARGEST_PART;
        let mut largest = UsageEntry {
            name: Bytes::new(),
            usage: Some(total),
        };
        for _ in 0..LARGEST_DEPTH_MAX {
            let top = self.rows_from(&largest.name, size, least, 1);
            let next = top.and_then(|top| top.into_iter().next());
            match next.filter(|next| is_prefix(&largest.name, &next.name)) {
                Some(next) => largest = next,
                None => break,
            }
        }
        (total.keys > 0).then_some(largest)
    }

    fn in_order(
        &self,
        prefix: &[u8],
        next: &[u8],
        rows_max: usize,
    ) -> (Vec<UsageEntry>, Option<Vec<u8>>) {
        let end = prefix_end(prefix);
        let mut from = next.max(prefix).to_vec();
        let (mut rows, mut names_bytes) = (Vec::new(), 0);
        while let Some(key) = self.reach(&from, &end, |usage| usage.keys, 1) {
            if rows.len() == rows_max || names_bytes > NAMES_BYTES_MAX {
                return (rows, Some(key));
            }
            let row = self.row(prefix, &key);
            from = row.end;
            names_bytes += row.name.len();
            rows.push(UsageEntry {
                name: row.name.into(),
                usage: Some(row.usage),
            });
            if from == ALL_KEYS {
                break;
            }
        }
        (rows, None)
    }

    fn largest_rows(
        &self,
        prefix: &[u8],
        measure: Measure,
        total: &Usage,
        rows_max: usize,
    ) -> Vec<UsageEntry> {
        let least = measure(total) / self.view.limits().compared_rows_max;
        let rows = self
            .rows_from(prefix, measure, 1, rows_max)
            .or_else(|| self.rows_from(prefix, measure, least, rows_max));
        match rows.filter(|rows| !rows.is_empty()) {
            Some(rows) => rows,
            // None is larger than the others.
            None => self.in_order(prefix, &[], rows_max).0,
        }
    }

    /// The largest rows, if they have at least `least`. `None`: there are too many to compare.
    fn rows_from(
        &self,
        prefix: &[u8],
        measure: Measure,
        least: u64,
        rows_max: usize,
    ) -> Option<Vec<UsageEntry>> {
        let end = prefix_end(prefix);
        let (mut from, mut top) = (prefix.to_vec(), Top::new(rows_max));
        // Every step passes at least `least`, and one more may remain of each range.
        let mut steps = 2 * self.view.limits().compared_rows_max + self.ranges.len() as u64;
        while let Some(key) = self.reach(&from, &end, measure, least) {
            steps = steps.checked_sub(1)?;
            let row = self.row(prefix, &key);
            let size = measure(&row.usage);
            if size >= least {
                top.offer(size, || row.name, row.usage);
            }
            from = row.end;
            if from == ALL_KEYS {
                break;
            }
        }
        Some(top.finish())
    }

    /// The row that a key belongs to.
    fn row(&self, prefix: &[u8], key: &[u8]) -> Row {
        let begin = prefix.len().max(1).min(key.len());
        let separator = key[begin..].iter().position(|byte| *byte == SEPARATOR);
        let (name, end) = match separator {
            Some(at) => {
                let name = key[..=begin + at].to_vec();
                let end = prefix_end(&name);
                (name, end)
            }
            None => (key.to_vec(), [key, &[0]].concat()),
        };
        let usage = self.usage(&name, &end);
        Row { name, end, usage }
    }

    /// The visible parts of a range.
    fn parts<'a>(&'a self, from: &'a [u8], end: &'a [u8]) -> impl Iterator<Item = KeyRange<'a>> {
        let is_open = |end: &[u8]| end == ALL_KEYS;
        let parts = self.ranges.iter().map(move |(begin, last)| {
            let (begin, last) = (&begin[..], &last[..]);
            let end = match (is_open(end), is_open(last)) {
                (true, _) => last,
                (_, true) => end,
                _ => end.min(last),
            };
            (from.max(begin), end)
        });
        let parts = parts.filter(move |(from, end)| is_open(end) || from < end);
        parts.map(|(from, end)| KeyRange::new(from, end))
    }

    pub(super) fn usage(&self, from: &[u8], end: &[u8]) -> Usage {
        let mut sum = Usage::default();
        for part in self.parts(from, end) {
            sum.add(self.view.tree.usage(&part));
        }
        sum
    }

    /// See `Tree::reach`.
    fn reach(&self, from: &[u8], end: &[u8], measure: Measure, size: u64) -> Option<Vec<u8>> {
        let mut parts = self.parts(from, end);
        parts.find_map(|part| Some(self.view.tree.reach(&part, measure, size)?.to_vec()))
    }

    /// Calls `visit` with the keys of a range, in order, until it returns something.
    pub(super) fn walk<R>(
        &self,
        from: &[u8],
        end: &[u8],
        mut visit: impl FnMut(KeyRef<'_>) -> ControlFlow<R>,
    ) -> Option<R> {
        let tree = &self.view.tree;
        let mut parts = self.parts(from, end);
        parts.find_map(|part| {
            let walked = tree.walk(&part, i64::MAX, 0, |found| visit(found.key));
            walked.break_value()
        })
    }
}

/// Whether a row of a level has a level below it. A key may end with a separator, too.
fn is_prefix(level: &[u8], row: &[u8]) -> bool {
    row.len() > level.len().max(1) && row.ends_with(&[SEPARATOR])
}

fn measure(order: Order) -> Option<Measure> {
    Some(match order {
        Order::Name => return None,
        Order::Size => size,
        Order::History => |usage| usage.history_bytes,
        Order::Keys => |usage| usage.keys,
        Order::Changes => |usage| usage.changes,
    })
}

#[cfg(test)]
mod tests {
    use super::super::usage::tests::{put, store};
    use super::*;

    fn rows(response: &LevelResponse) -> Vec<(String, u64)> {
        let rows = response.rows.iter();
        rows.map(|row| {
            let name = row.name.escape_ascii().to_string();
            (name, row.usage.unwrap().keys)
        })
        .collect()
    }

    fn level(visible: &Visible, prefix: &'static str, order: Order) -> LevelResponse {
        visible.level(&LevelRequest {
            prefix: prefix.into(),
            order: order as i32,
            limit: 3,
            ..LevelRequest::default()
        })
    }

    fn named(rows: &[(&str, u64)]) -> Vec<(String, u64)> {
        let rows = rows.iter();
        rows.map(|(name, keys)| ((*name).to_owned(), *keys))
            .collect()
    }

    const KEYS: [(&str, usize); 9] = [
        ("/a/x/1", 1),
        ("/a/x/2", 500),
        ("/a/y", 2),
        ("/a/y/", 3),
        ("/a/z/1", 4),
        ("/b", 5),
        ("/c/1", 6),
        ("flat", 7),
        ("z/", 8),
    ];

    #[test]
    fn a_level_ends_at_the_next_slash_and_can_be_paginated() {
        let visible = store(&KEYS).view().everything();
        let first = level(&visible, "", Order::Name);
        assert_eq!(rows(&first), named(&[("/a/", 5), ("/b", 1), ("/c/", 1)]));
        assert_eq!((first.keys_left, &first.next[..]), (2, &b"flat"[..]));
        let rest = visible.level(&LevelRequest {
            next: first.next,
            ..LevelRequest::default()
        });
        assert_eq!(rows(&rest), named(&[("flat", 1), ("z/", 1)]));
        assert_eq!((rest.keys_left, rest.next.len()), (0, 0));
        let below = level(&visible, "/a/", Order::Name);
        let expected = [("/a/x/", 2), ("/a/y", 1), ("/a/y/", 1)];
        assert_eq!(rows(&below), named(&expected));
        // The key that is itself a prefix is a row of its own level.
        let last = level(&visible, "/a/y/", Order::Name);
        assert_eq!(rows(&last), named(&[("/a/y/", 1)]));
        assert_eq!(rows(&level(&visible, "/none/", Order::Size)), []);
    }

    #[test]
    fn only_what_the_caller_may_read_is_counted() {
        let range = |begin: &'static str, end: &'static str| (begin.into(), end.into());
        let some = vec![range("/a/x/2", "/a/z"), range("/c", "/d")];
        let visible = store(&KEYS).view().visible(some);
        let found = level(&visible, "", Order::Name);
        assert_eq!(rows(&found), named(&[("/a/", 3), ("/c/", 1)]));
        assert_eq!(found.total.unwrap().keys, 4);
        let largest = level(&visible, "", Order::Size);
        assert_eq!(rows(&largest), named(&[("/a/", 3), ("/c/", 1)]));
    }

    #[test]
    fn the_largest_rows_are_found_among_many_small_ones() {
        let names: Vec<_> = (0..300).map(|number| format!("d/{number:03}")).collect();
        let mut keys: Vec<_> = names.iter().map(|name| (name.as_str(), 1)).collect();
        keys.insert(137, ("d/136x/1", 10_000));
        keys.insert(138, ("d/136x/2", 10_000));
        keys.push(("e", 5_000));
        let mut mvcc = store(&keys);
        for _ in 0..50 {
            put(&mut mvcc, "d/007", 1);
        }
        let visible = mvcc.view().everything();
        let found = level(&visible, "d/", Order::Size);
        assert_eq!(rows(&found), named(&[("d/136x/", 2)]));
        assert_eq!(found.keys_left, 300);
        let changed = level(&visible, "d/", Order::Changes);
        assert_eq!(rows(&changed), named(&[("d/007", 1)]));
        assert_eq!(changed.rows[0].usage.unwrap().changes, 50);
        let top = level(&visible, "", Order::Size);
        assert_eq!(rows(&top), named(&[("d/", 302), ("e", 1)]));
        assert_eq!(visible.largest().unwrap().name, "d/136x/");
        assert!(store(&[]).view().everything().largest().is_none());

        let alike: Vec<_> = names.iter().map(|name| (name.as_str(), 1)).collect();
        let found = level(&store(&alike).view().everything(), "d/", Order::Size);
        assert_eq!(
            rows(&found),
            named(&[("d/000", 1), ("d/001", 1), ("d/002", 1)])
        );
        assert_eq!(found.keys_left, 297);
    }
}
