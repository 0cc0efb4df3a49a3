//! Walking a tree in key order with one page per level in memory.

use bytes::Bytes;

use super::page::{
    BRANCH, ELEMENT_BYTES, HEADER_BYTES, Header, LEAF, LeafElement, branch_element, leaf_element,
};
use super::read_ahead::ReadAhead;
use super::{BboltError, File};

/// Deepest tree accepted. Full branches have dozens of children, so real trees have fewer than ten
/// levels.
const LEVELS_MAX: usize = 64;

/// Where a bucket's tree starts.
#[derive(Clone, Debug)]
pub(super) enum Root {
    /// At a page of its own.
    Page(u64),
    /// On a single page stored inside another.
    Inline { inside: u64, page: Bytes },
}

/// The rows of a bucket in ascending order.
///
/// Not an [`Iterator`]: rows borrow from the page read last.
#[derive(Debug)]
pub struct Rows<'a>(Walk<'a>);

impl<'a> Rows<'a> {
    pub(super) fn new(file: &'a File, root: Root, from: &[u8]) -> Self {
        let mut walk = Walk::new(file, root);
        walk.from = from.to_vec();
        Self(walk)
    }

    /// Returns the next row. After an error there are no more.
    #[allow(clippy::should_implement_trait)]
    #[allow(clippy::type_complexity)] // Key and value, borrowed from the file.
    pub fn next(&mut self) -> Result<Option<(&[u8], &[u8])>, BboltError> {
        if !self.0.advance()? {
            return Ok(None);
        }
        let element = self.0.current()?;
        if element.is_bucket {
            return Err(self.0.corrupt("it has a nested bucket"));
        }
        Ok(Some((element.key, element.value)))
    }
}

/// A position in a tree.
///
/// Keys must ascend over the whole walk, and only the leaf of an empty tree has none. A page
/// reached twice therefore ends the walk, which makes it linear in the size of the file.
#[derive(Debug)]
pub(super) struct Walk<'a> {
    file: &'a File,
    root: Option<Root>,
    /// From the root to the current leaf.
    path: Vec<Level>,
    /// Reusable buffers of pages already left.
    spare: Vec<Vec<u8>>,
    ahead: ReadAhead,
    last_key: Vec<u8>,
    started: bool,
    /// Start of the walk: smaller keys are skipped while descending to the first leaf.
    from: Vec<u8>,
    /// Pages read so far, including overflow pages.
    pub(super) pages: u64,
    /// Whether a branch page read so far has only one child.
    pub(super) saw_single_child: bool,
}

#[derive(Debug)]
struct Level {
    page: u64,
    content: Vec<u8>,
    count: usize,
    is_leaf: bool,
    /// The element after the current one.
    next: usize,
}

impl<'a> Walk<'a> {
    pub(super) fn new(file: &'a File, root: Root) -> Self {
        Self {
            file,
            root: Some(root),
            path: Vec::new(),
            spare: Vec::new(),
            ahead: ReadAhead::default(),
            last_key: Vec::new(),
            started: false,
            from: Vec::new(),
            pages: 0,
            saw_single_child: false,
        }
    }

    /// Advances to the next leaf element; false at the end.
    pub(super) fn advance(&mut self) -> Result<bool, BboltError> {
        let advanced = self.try_advance();
        if advanced.is_err() {
            self.path.clear();
        }
        advanced
    }

    fn try_advance(&mut self) -> Result<bool, BboltError> {
        match self.root.take() {
            Some(Root::Page(page)) => self.descend(page)?,
            Some(Root::Inline { inside, page }) => self.enter(inside, page.to_vec(), None)?,
            None => {}
        }
        while let Some(level) = self.path.last_mut() {
            if level.next == level.count {
                let level = self.path.pop();
                self.spare.extend(level.map(|level| level.content));
                continue;
            }
            level.next += 1;
            if level.is_leaf {
                self.check_order()?;
                return Ok(true);
            }
            let child = branch_element(&level.content, level.next - 1).map(|(_, child)| child);
            let child = child.ok_or_else(|| self.corrupt("an element extends beyond it"))?;
            self.descend(child)?;
        }
        Ok(false)
    }

    fn descend(&mut self, page: u64) -> Result<(), BboltError> {
        if self.path.len() == LEVELS_MAX || self.path.iter().any(|level| level.page == page) {
            return Err(self
                .file
                .corrupt(page, "it is reached twice, or the tree is too deep"));
        }
        let mut content = self.spare.pop().unwrap_or_default();
        let header = self.file.read_page(page, &mut content, &mut self.ahead)?;
        self.pages += 1 + u64::from(header.overflow);
        self.enter(page, content, Some(header))
    }

    /// Descends into a page. An inline page has no number of its own, so the one in its header is
    /// ignored.
    fn enter(
        &mut self,
        page: u64,
        content: Vec<u8>,
        header: Option<Header>,
    ) -> Result<(), BboltError> {
        let header =
            header.or_else(|| Header::decode(&content).filter(|header| header.flags == LEAF));
        let is_root = self.path.is_empty();
        let Some(Header { flags, count, .. }) = header else {
            return Err(self
                .file
                .corrupt(page, "an inline bucket in it is not a leaf"));
        };
        let count = usize::from(count);
        let reason = match flags {
            BRANCH | LEAF if content.len() < HEADER_BYTES + count * ELEMENT_BYTES => {
                "its elements extend beyond it"
            }
            BRANCH if count == 0 => "a branch without children",
            LEAF if count == 0 && !is_root => "an empty leaf",
            BRANCH | LEAF => {
                let is_leaf = flags == LEAF;
                self.saw_single_child |= !is_leaf && count == 1;
                let next = self.first_element(&content, count, is_leaf);
                self.path.push(Level {
                    page,
                    content,
                    count,
                    is_leaf,
                    next,
                });
                return Ok(());
            }
            _ => "neither branch nor leaf",
        };
        Err(self.file.corrupt(page, reason))
    }

    /// The element to start at: on the way down to the first leaf the one that leads to `from`,
    /// otherwise the first.
    fn first_element(&self, content: &[u8], count: usize, is_leaf: bool) -> usize {
        if self.started || self.from.is_empty() {
            return 0;
        }
        let from = self.from.as_slice();
        let keys = 0..count;
        if is_leaf {
            let key = |at| leaf_element(content, at).map(|element| element.key);
            // Unreadable elements are reported when the walk reaches them.
            return keys
                .take_while(|at| key(*at).is_some_and(|key| key < from))
                .count();
        }
        let key = |at| branch_element(content, at).map(|(key, _)| key);
        let upto = keys
            .take_while(|at| key(*at).is_some_and(|key| key <= from))
            .count();
        upto.saturating_sub(1)
    }

    /// Checks that the key under the cursor is greater than the previous one.
    fn check_order(&mut self) -> Result<(), BboltError> {
        // Taken out because the current element borrows the walk.
        let mut last_key = std::mem::take(&mut self.last_key);
        let element = self.current()?;
        if self.started && element.key <= last_key.as_slice() {
            return Err(self.corrupt("its keys are not in ascending order"));
        }
        if element.key.is_empty() {
            return Err(self.corrupt("it has an empty key"));
        }
        last_key.clear();
        last_key.extend_from_slice(element.key);
        self.last_key = last_key;
        self.started = true;
        Ok(())
    }

    /// The element reached by [`Self::advance`].
    pub(super) fn current(&self) -> Result<LeafElement<'_>, BboltError> {
        let level = self.path.last();
        let element = level.and_then(|level| leaf_element(&level.content, level.next - 1));
        element.ok_or_else(|| self.corrupt("an element extends beyond it"))
    }

    /// The current page.
    pub(super) fn page(&self) -> u64 {
        self.path.last().map_or(0, |level| level.page)
    }

    /// An error about the current page.
    pub(super) fn corrupt(&self, reason: &'static str) -> BboltError {
        self.file.corrupt(self.page(), reason)
    }
}
