//! The invariants of a file written here.

use crate::bbolt::Bucket;
use crate::bbolt::layout::{ELEMENTS_MIN, PADDING_DIVISOR};
use crate::bbolt::page::{
    ELEMENT_BYTES, HEADER_BYTES, Header, LEAF, Meta, PAGE_BYTES, branch_element, leaf_element,
};
use crate::bbolt::rows::Root;

/// Panics unless:
///
/// - the meta pages agree, and every other page is referenced exactly once;
/// - keys ascend, a branch has the first key of each child, and all leaves of a tree are at the
///   same depth;
/// - a branch has two children or more, and every page but a root has [`ELEMENTS_MIN`] elements or
///   more;
/// - only the last page of a level has more padding than [`PADDING_DIVISOR`] allows.
///
/// Returns the number of levels of each bucket; 0 if it is inline.
pub(super) fn check_structure(content: &[u8]) -> Vec<usize> {
    let meta = |id: usize| Meta::decode(&content[id * PAGE_BYTES..]).unwrap();
    let (first, mut second) = (meta(0), meta(1));
    second.transaction += 1;
    assert_eq!(first, second);
    let pages = content.len() / PAGE_BYTES;
    assert_eq!(first.high_water, pages as u64);
    let mut reached = vec![false; pages];
    reached[..2].fill(true);
    check_tree(content, first.root, None, None, &mut reached);
    let buckets = super::file(content).unwrap().buckets().unwrap();
    let levels = buckets.into_iter().map(|(_, Bucket(root))| match root {
        Root::Page(page) => check_tree(content, page, None, None, &mut reached),
        Root::Inline { .. } => 0,
    });
    let levels = levels.collect();
    assert_eq!(reached.iter().position(|reached| !reached), None);
    levels
}

fn check_tree(
    content: &[u8],
    id: u64,
    from: Option<&[u8]>,
    to: Option<&[u8]>,
    reached: &mut [bool],
) -> usize {
    let page = &content[id as usize * PAGE_BYTES..];
    let header = Header::decode(page).unwrap();
    assert_eq!(header.id, id);
    let pages = 1 + header.overflow as usize;
    let page = &page[..pages * PAGE_BYTES];
    for reached in &mut reached[id as usize..][..pages] {
        assert!(!std::mem::replace(reached, true), "page {id} twice");
    }
    let (mut keys, mut used) = (Vec::new(), HEADER_BYTES);
    for index in 0..usize::from(header.count) {
        let key = if header.flags == LEAF {
            let element = leaf_element(page, index).unwrap();
            used += element.value.len();
            element.key
        } else {
            branch_element(page, index).unwrap().0
        };
        used += ELEMENT_BYTES + key.len();
        keys.push(key);
    }
    assert!(keys.is_sorted_by(|a, b| a < b));
    if let Some(from) = from {
        assert!(keys.len() >= ELEMENTS_MIN, "page {id} has too few elements");
        assert_eq!(keys[0], from);
    }
    if let Some(to) = to {
        assert!(keys[keys.len() - 1] < to);
        let padding = page.len() - used;
        assert!(padding <= page.len() / PADDING_DIVISOR, "page {id}");
    }
    if header.flags == LEAF {
        return 1;
    }
    assert!(keys.len() >= 2, "page {id} has one child");
    let levels = keys.iter().enumerate().map(|(index, key)| {
        let (_, child) = branch_element(page, index).unwrap();
        let to = keys.get(index + 1).copied().or(to);
        check_tree(content, child, Some(key), to, reached)
    });
    let mut levels: Vec<_> = levels.collect();
    levels.dedup();
    assert_eq!(levels.len(), 1, "page {id} is unbalanced");
    levels[0] + 1
}
