//! Space usage by prefix, and the keys that use the most.
//!
//! Only the index is read, never a value. Keys are visited in order and in steps, so that scanning
//! millions of them blocks nothing else. Memory use is bounded: only the largest entries of each
//! list are kept, and the others are summed.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::ControlFlow;

use super::keys::KeyRef;
use super::leaf::Leaf;
use super::range::KeyRange;
use super::view::View;
use etcd_base::pb::inspectpb::usage_request::Order;
use etcd_base::pb::inspectpb::{Usage, UsageEntry, UsageRequest, UsageResponse};

/// Separates the parts of a key, as in paths.
const SEPARATOR: u8 = b'/';

/// Default length of each list.
const ENTRIES: usize = 10;
/// Maximum length of each list.
const ENTRIES_MAX: usize = 1000;
/// A list of names ends once they have this size.
pub(super) const NAMES_BYTES_MAX: usize = 1 << 20;

/// A usage scan in progress.
pub struct UsageScan {
    view: View,
    request: UsageRequest,
    /// The first key not visited yet.
    next: Vec<u8>,
    total: Usage,
    idle: Usage,
    /// Prefixes to which further keys may belong, each within the one before.
    open: Vec<Group>,
    prefixes: Top,
    largest: Top,
    busiest: Top,
    idlest: Top,
}

struct Group {
    prefix: Vec<u8>,
    /// Whether it has as many parts as asked for. Every key that begins like this belongs to it.
    is_whole: bool,
    usage: Usage,
}

/// The entries that are largest by some measure.
pub(super) struct Top {
    /// By size, and in reverse order of their names.
    entries: BTreeMap<(u64, Reverse<Vec<u8>>), Usage>,
    entries_max: usize,
    names_bytes: usize,
    /// Only larger entries are admitted.
    least: u64,
    left_out: u64,
}

impl Top {
    pub(super) fn new(entries_max: usize) -> Self {
        Self {
            entries: BTreeMap::new(),
            entries_max,
            names_bytes: 0,
            least: 0,
            left_out: 0,
        }
    }

    pub(super) fn offer(&mut self, size: u64, name: impl FnOnce() -> Vec<u8>, usage: Usage) {
        if size <= self.least {
            self.left_out += 1;
            return;
        }
        let name = name();
        self.names_bytes += name.len();
        self.entries.insert((size, Reverse(name)), usage);
        while (self.entries.len() > self.entries_max
            || self.names_bytes > NAMES_BYTES_MAX && self.entries.len() > 1)
            && let Some(((_, Reverse(name)), _)) = self.entries.pop_first()
        {
            self.names_bytes -= name.len();
            self.entries_max = self.entries_max.min(self.entries.len());
            self.left_out += 1;
        }
        if self.entries.len() == self.entries_max {
            let least = self.entries.first_key_value();
            self.least = least.map_or(0, |((size, _), _)| *size);
        }
    }

    pub(super) fn finish(self) -> Vec<UsageEntry> {
        let entries = self.entries.into_iter().rev();
        let entry = |((_, Reverse(name)), usage): ((u64, Reverse<Vec<u8>>), _)| UsageEntry {
            name: name.into(),
            usage: Some(usage),
        };
        entries.map(entry).collect()
    }
}

impl View {
    /// Starts a scan of space usage.
    pub fn survey(&self, request: UsageRequest) -> UsageScan {
        let entries_max = match request.limit {
            0 => ENTRIES,
            limit => (limit as usize).min(ENTRIES_MAX),
        };
        let top = || Top::new(entries_max);
        UsageScan {
            view: self.clone(),
            next: request.key.to_vec(),
            total: Usage::default(),
            idle: Usage::default(),
            open: Vec::new(),
            prefixes: top(),
            largest: top(),
            busiest: top(),
            idlest: top(),
            request,
        }
    }
}

impl UsageScan {
    /// Visits the next keys. Returns the response after the last one; it has no header.
    pub fn step(mut self) -> ControlFlow<UsageResponse, Self> {
        let tree = self.view.tree.clone();
        let (start, end) = (
            std::mem::take(&mut self.next),
            self.request.range_end.clone(),
        );
        let range = KeyRange::new(&start, &end);
        let (mut left, mut of_one_group) = (tree.limits.scan_step_keys, None);
        let visited = tree.walk_changed(&range, 0, |leaf, at| {
            if left == 0 {
                return ControlFlow::Break(leaf.keys().get(at).to_vec());
            }
            left -= 1;
            // Most leaves have keys of one group only, and then the others need not be looked at.
            if !of_one_group.is_some_and(|known| std::ptr::eq(known, leaf)) {
                let is_whole = self.enter_group(leaf.keys().get(at));
                let last = leaf.keys().get(leaf.len() - 1);
                let has_all = self.open.last().is_some_and(|group| {
                    last.starts_with(&group.prefix)
                        && (is_whole || !leaf.keys().may_have_after(group.prefix.len(), SEPARATOR))
                });
                of_one_group = has_all.then_some(leaf);
            }
            self.visit(leaf, at);
            ControlFlow::Continue(())
        });
        match visited {
            ControlFlow::Break(next) => ControlFlow::Continue(Self { next, ..self }),
            ControlFlow::Continue(()) => ControlFlow::Break(self.finish()),
        }
    }

    fn visit(&mut self, leaf: &Leaf, at: usize) {
        let key = leaf.keys().get(at);
        let head = leaf.head(at);
        let usage = leaf.usage(at);
        if let Some(group) = self.open.last_mut() {
            group.usage.add(usage);
        }
        let name = || key.to_vec();
        self.largest.offer(size_of(usage, Order::Size), name, usage);
        self.busiest.offer(usage.changes, name, usage);
        let is_idle = head.revision.main <= self.request.idle_since && head.lease == 0;
        if is_idle && usage.keys > 0 {
            self.idle.add(usage);
            self.idlest.offer(usage.live_bytes, name, usage);
        }
    }

    /// Makes the prefix that a key is counted under the last open one. Keys come in order. Returns
    /// whether every key that begins like this belongs to it.
    fn enter_group(&mut self, key: KeyRef<'_>) -> bool {
        while let Some(left) = self.open.pop_if(|group| !key.starts_with(&group.prefix)) {
            self.close(left);
        }
        let open = self.open.last();
        if open.is_some_and(|group| group.is_whole) {
            return true;
        }
        let (bytes, is_whole) = self.parts_of(key);
        if open.is_none_or(|group| group.prefix.len() != bytes) {
            let mut prefix = key.to_vec();
            prefix.truncate(bytes);
            self.open.push(Group {
                prefix,
                is_whole,
                usage: Usage::default(),
            });
        }
        is_whole
    }

    /// The length of a key's prefix with as many parts as asked for, or with all it has; and
    /// whether it has that many.
    fn parts_of(&self, key: KeyRef<'_>) -> (usize, bool) {
        let given = if key.starts_with(&self.request.key) {
            self.request.key.len()
        } else {
            0
        };
        let depth = self.request.depth as usize;
        let (mut bytes, mut parts, mut is_in_part) = (given, 0, false);
        for (at, byte) in key.bytes().enumerate().skip(given) {
            if parts == depth {
                break;
            }
            if byte == SEPARATOR && is_in_part {
                (bytes, parts) = (at + 1, parts + 1);
            }
            is_in_part = byte != SEPARATOR;
        }
        (bytes, parts == depth)
    }

    fn close(&mut self, group: Group) {
        self.total.add(group.usage);
        let size = size_of(group.usage, self.request.order());
        self.prefixes.offer(size, || group.prefix, group.usage);
    }

    fn finish(mut self) -> UsageResponse {
        while let Some(group) = self.open.pop() {
            self.close(group);
        }
        UsageResponse {
            header: None,
            total: Some(self.total),
            prefixes_left_out: self.prefixes.left_out,
            prefixes: self.prefixes.finish(),
            largest_keys: self.largest.finish(),
            busiest_keys: self.busiest.finish(),
            idle: Some(self.idle),
            idle_keys: self.idlest.finish(),
            quotas: Vec::new(),
        }
    }
}

fn size_of(usage: Usage, order: Order) -> u64 {
    match order {
        Order::Size => usage.live_bytes + usage.history_bytes,
        Order::History => usage.history_bytes,
        Order::Keys => usage.keys,
        Order::Changes => usage.changes,
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::mvcc::{Mvcc, StoreLimits};
    use etcd_base::pb::etcdserverpb::{DeleteRangeRequest, PutRequest};
    use etcd_storage::store::Values;

    pub(in crate::mvcc) fn store(keys: &[(&str, usize)]) -> Mvcc {
        let mut mvcc = Mvcc::with_limits(Values::new(None, 1, 0), StoreLimits::SMALL);
        for (key, value_bytes) in keys {
            put(&mut mvcc, key, *value_bytes);
        }
        mvcc
    }

    pub(in crate::mvcc) fn put(mvcc: &mut Mvcc, key: &str, value_bytes: usize) {
        let put = PutRequest {
            key: key.to_owned().into(),
            value: vec![b'x'; value_bytes].into(),
            ..PutRequest::default()
        };
        mvcc.put(&put, &|_| true).unwrap();
    }

    fn survey(mvcc: &Mvcc, request: UsageRequest) -> UsageResponse {
        let mut survey = mvcc.view().survey(request);
        loop {
            match survey.step() {
                ControlFlow::Continue(rest) => survey = rest,
                ControlFlow::Break(report) => return report,
            }
        }
    }

    fn names(entries: &[UsageEntry]) -> Vec<(&str, u64)> {
        let name = |entry| std::str::from_utf8(entry).unwrap();
        let entries = entries.iter();
        entries
            .map(|entry| (name(&entry.name), entry.usage.unwrap().keys))
            .collect()
    }

    fn at(prefix: &str, depth: u32) -> UsageRequest {
        let (key, range_end) = match prefix {
            "" => ("\0".to_owned(), "\0".to_owned()),
            prefix => (prefix.to_owned(), format!("{prefix}\x7f")),
        };
        UsageRequest {
            key: key.into(),
            range_end: range_end.into(),
            depth,
            order: Order::Keys as i32,
            ..UsageRequest::default()
        }
    }

    #[test]
    fn keys_are_grouped_by_path_segments() {
        let keys = [
            "/a/x/1", "/a/x/2", "/a/x/3", "/a/y", "/a/z/1", "/a/z/2", "/b", "/c/1", "flat",
        ];
        let mvcc = store(&keys.map(|key| (key, 1)));
        let found = |prefix, depth| {
            let report = survey(&mvcc, at(prefix, depth));
            let sum: u64 = names(&report.prefixes).iter().map(|it| it.1).sum();
            assert_eq!(sum, report.total.unwrap().keys);
            report.prefixes
        };
        assert_eq!(names(&found("", 0)), [("", 9)]);
        assert_eq!(names(&found("", 1)), [("/a/", 6), ("", 2), ("/c/", 1)]);
        let second = [("/a/x/", 3), ("", 2), ("/a/z/", 2), ("/a/", 1), ("/c/", 1)];
        assert_eq!(names(&found("", 2)), second);
        for below in ["/a", "/a/"] {
            let parts = [("/a/x/", 3), ("/a/z/", 2), (below, 1)];
            assert_eq!(names(&found(below, 1)), parts);
        }
        assert_eq!(names(&found("/nothing", 1)), []);
    }

    #[test]
    fn history_counts_toward_the_prefix_of_its_key() {
        let mut mvcc = store(&[("a/hot", 10), ("a/idle", 100), ("b/gone", 1000)]);
        for _ in 0..20 {
            put(&mut mvcc, "a/hot", 10);
        }
        let delete = DeleteRangeRequest {
            key: "b/gone".into(),
            ..DeleteRangeRequest::default()
        };
        mvcc.delete_range(&delete).unwrap();
        let report = survey(
            &mvcc,
            UsageRequest {
                order: Order::Size as i32,
                idle_since: 4,
                ..at("", 1)
            },
        );
        assert_eq!(names(&report.prefixes), [("b/", 0), ("a/", 2)]);
        assert_eq!(names(&report.busiest_keys)[0], ("a/hot", 1));
        let usage = |entry: &UsageEntry| entry.usage.unwrap();
        assert_eq!(usage(&report.busiest_keys[0]).changes, 20);
        assert_eq!(names(&report.idle_keys), [("a/idle", 1)]);
        let [gone, hot] = [&report.prefixes[0], &report.busiest_keys[0]].map(usage);
        assert_eq!((gone.live_bytes, gone.changes), (0, 1));
        assert!(gone.history_bytes > 1000 && hot.history_bytes > 20 * hot.live_bytes / 2);
    }

    #[test]
    fn memory_use_is_independent_of_the_number_of_keys() {
        let keys: Vec<String> = (0..100).map(|number| format!("{number:03}/k")).collect();
        let keys: Vec<_> = keys.iter().map(String::as_str).zip(1..).collect();
        let request = UsageRequest {
            limit: 2,
            order: Order::Size as i32,
            ..at("", 1)
        };
        let report = survey(&store(&keys), request);
        assert_eq!(names(&report.prefixes), [("099/", 1), ("098/", 1)]);
        assert_eq!(names(&report.largest_keys), [("099/k", 1), ("098/k", 1)]);
        assert_eq!(
            (report.prefixes_left_out, report.total.unwrap().keys),
            (98, 100)
        );
    }
}
