//! Substring search of key names: first prefix matches, which are cheap, then all others.

use std::ops::ControlFlow;

use bytes::Bytes;
use memchr::memmem::Finder;

use super::levels::Visible;
use super::usage::NAMES_BYTES_MAX;
use etcd_base::keys::{ALL_KEYS, prefix_end};
use etcd_base::pb::inspectpb::{SearchRequest, SearchResponse};

/// Maximum number of names in a response.
const NAMES_MAX: usize = 200;

/// A search in progress.
pub struct Search {
    visible: Visible,
    text: Bytes,
    found: Vec<Bytes>,
    found_bytes: usize,
    /// The first key not examined yet; empty: there is none.
    next: Vec<u8>,
}

impl Visible {
    /// Starts a search, or resumes one from a continuation token.
    pub fn search(self, request: SearchRequest) -> Search {
        let mut search = Search {
            visible: self,
            text: request.text,
            found: Vec::new(),
            found_bytes: 0,
            next: request.next.to_vec(),
        };
        if search.next.is_empty() {
            let end = prefix_end(&search.text);
            search.look(&search.text.clone(), &end, |_| true);
            search.next = ALL_KEYS.to_vec();
        }
        search
    }
}

impl Search {
    /// Examines the next names. Returns whether there is more to do for this response.
    pub fn step(&mut self) -> bool {
        let (from, text) = (std::mem::take(&mut self.next), self.text.clone());
        let finder = Finder::new(&text);
        let next = self.look(&from, ALL_KEYS, |name| {
            finder.find(name).is_some_and(|at| at > 0)
        });
        self.next = next.unwrap_or_default();
        !self.next.is_empty() && self.found.len() < NAMES_MAX && self.found_bytes <= NAMES_BYTES_MAX
    }

    /// Collects names of a range. Returns where it stopped, unless it came to the end.
    fn look(&mut self, from: &[u8], end: &[u8], fits: impl Fn(&[u8]) -> bool) -> Option<Vec<u8>> {
        let Self {
            visible,
            found,
            found_bytes,
            ..
        } = self;
        let (mut left, mut name) = (visible.view.limits().scan_step_keys, Vec::new());
        visible.walk(from, end, |key| {
            if left == 0 || found.len() == NAMES_MAX || *found_bytes > NAMES_BYTES_MAX {
                return ControlFlow::Break(key.to_vec());
            }
            left -= 1;
            name.clear();
            key.append_to(&mut name);
            if fits(&name) {
                *found_bytes += name.len();
                found.push(Bytes::copy_from_slice(&name));
            }
            ControlFlow::Continue(())
        })
    }

    /// The response, without a header.
    pub fn finish(self) -> SearchResponse {
        let total = self.visible.total().keys;
        SearchResponse {
            header: None,
            searched: match &self.next[..] {
                [] => total,
                ALL_KEYS => 0,
                next => self.visible.usage(&[], next).keys,
            },
            total,
            keys: self.found,
            next: self.next.into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::usage::tests::store;
    use super::*;

    #[test]
    fn prefix_matches_come_first_without_duplicates() {
        let names = [
            "/a/web/1", "/a/x", "/b", "/c/web", "/d", "/e", "web", "web/2",
        ];
        let mvcc = store(&names.map(|name| (name, 1)));
        let (mut responses, mut next) = (Vec::new(), Bytes::new());
        loop {
            let text = "web".into();
            let mut search = mvcc
                .view()
                .everything()
                .search(SearchRequest { text, next });
            if !responses.is_empty() {
                search.step();
            }
            let response = search.finish();
            assert_eq!(response.total, 8);
            responses.push((response.searched, response.keys));
            next = response.next;
            if next.is_empty() {
                break;
            }
        }
        let keys = |names: &[&'static str]| names.iter().map(|name| Bytes::from(*name)).collect();
        let expected: [(u64, Vec<Bytes>); 4] = [
            (0, keys(&["web", "web/2"])),
            (3, keys(&["/a/web/1"])),
            (6, keys(&["/c/web"])),
            (8, keys(&[])),
        ];
        assert_eq!(responses, expected);
    }
}
