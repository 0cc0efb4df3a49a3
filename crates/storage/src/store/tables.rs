//! Finds the leaves of a checkpoint's tables in a corrupt file, and the ranges of keys that are
//! lost (ADR 11).

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::Bytes;

use super::StoreError;
use super::loaded::{Loaded, bucket_row, loaded_of};
use super::page_layout::LEAF;
use super::pages::{
    Catalog, Commit, KeyRange, LeafEntry, Page, PageContent, Pages, Tree, Widths, catalog, parse,
    u64_at,
};
use super::salvage::intact_records;
use super::schema::{
    ABOUT_FORMAT, FORMAT, REVISION_KEY_BYTES, RevisionKey, decode_record, decode_row, revision_of,
    split_bucket_key,
};
use etcd_base::types::Revision;

/// The tables of `schema`, in the order of the arrays here.
const NAMES: [&[u8]; 4] = [b"about", b"buckets", b"records", b"rows"];
const OF_REVISIONS: Widths = (Some(REVISION_KEY_BYTES), None);
const WIDTHS: [Widths; 4] = [(None, Some(8)), (None, None), OF_REVISIONS, OF_REVISIONS];

/// What is left of a table.
#[derive(Default)]
pub(super) struct Table {
    widths: Widths,
    /// In the order of their keys.
    leaves: Vec<Page>,
    /// The number of pairs in them, and in the whole table.
    pub(super) found: u64,
    pub(super) length: u64,
    /// The lost pages, each with its position among the leaves.
    lost: Vec<(usize, KeyRange)>,
}

impl Table {
    pub(super) fn pairs<'a>(
        &'a self,
        pages: &'a Pages,
    ) -> impl Iterator<Item = Result<LeafEntry, StoreError>> + 'a {
        self.leaves
            .iter()
            .flat_map(move |leaf| match pages.node(*leaf, self.widths) {
                Ok(PageContent::Leaf(pairs)) => pairs.into_iter().map(Ok).collect(),
                Ok(_) => vec![Err(pages.corrupt("a page has changed while it was read"))],
                Err(error) => vec![Err(error)],
            })
    }

    pub(super) fn lost(&self) -> impl Iterator<Item = &KeyRange> {
        self.lost.iter().map(|(_, range)| range)
    }

    /// Whether a lost page may have had this key.
    pub(super) fn may_have_lost(&self, key: &[u8]) -> bool {
        self.lost().any(|range| contains(range, key))
    }

    /// Inserts the leaves that were below lost pages, given by their first keys, with the number of
    /// their pairs.
    fn adopt(&mut self, orphans: &BTreeMap<Bytes, (Page, u64)>) {
        for (at, range) in self.lost.iter().rev() {
            let below = orphans.iter().filter(|(key, _)| contains(range, key));
            self.found += below.clone().map(|(_, it)| it.1).sum::<u64>();
            self.leaves.splice(*at..*at, below.map(|(_, it)| it.0));
        }
    }
}

fn contains((after, up_to): &KeyRange, key: &[u8]) -> bool {
    after.as_deref().is_none_or(|it| it < key) && up_to.as_deref().is_none_or(|it| key <= it)
}

/// What is left of a checkpoint.
#[derive(Default)]
pub(super) struct Tables {
    /// In the order of [`NAMES`].
    pub(super) all: [Table; 4],
    /// Intact records in corrupt pages. These pages may be stale, so only a row shows that such a
    /// record exists.
    pub(super) salvaged: BTreeMap<RevisionKey, Bytes>,
    /// The pages that were read.
    reached: Vec<Page>,
    /// Whether intact blocks hold another page than their parent says: they are of another commit.
    is_mixed: bool,
}

impl Tables {
    /// Those of the commit that the header names; `None` if the file no longer has that commit.
    pub(super) fn of_commit(pages: &Pages, commit: Commit) -> Result<Option<Self>, StoreError> {
        let Some(root) = commit.data.root else {
            return Ok(None);
        };
        let (mut tables, has_catalog) = match pages.node(root, commit.data.widths)? {
            PageContent::Leaf(pairs) => match catalog(pairs).as_ref().and_then(trees) {
                Some(trees) => (Self::walk(pages, trees)?, true),
                None => return Ok(None),
            },
            PageContent::Lost {
                is_corrupt: true, ..
            } => (Self::unknown(), false),
            _ => return Ok(None),
        };
        if tables.is_mixed {
            return Ok(None);
        }
        if tables.is_complete() {
            return Ok(Some(tables));
        }
        tables.reached.push(root);
        let has_all_orphans = tables.adopt_orphans(pages, commit)?;
        if !has_catalog && !has_all_orphans {
            return Ok(None);
        }
        for table in &mut tables.all {
            if !has_catalog {
                table.length = table.found;
            }
            if table.found == table.length {
                table.lost.clear();
            } else if table.found > table.length {
                return Ok(None);
            }
        }
        Ok(Some(tables))
    }

    /// The newest checkpoint of which no page is lost, and whether all blocks of the file are
    /// intact. If not, a newer one may have been in those.
    pub(super) fn newest_complete(pages: &Pages) -> Result<Option<(Self, bool)>, StoreError> {
        let (mut candidates, mut is_intact) = (Vec::new(), true);
        for block in 0..pages.blocks {
            let (content, is_block_intact) = pages.read_any(block)?;
            is_intact &= is_block_intact;
            let Some((PageContent::Leaf(pairs), _)) = parse(&content, (None, None)) else {
                continue;
            };
            let Some(trees @ [about, buckets, records, rows]) =
                catalog(pairs).as_ref().and_then(trees)
            else {
                continue;
            };
            let about = pages.pairs(about, &mut Vec::new())?;
            let Some((about, buckets)) = about.zip(pages.pairs(buckets, &mut Vec::new())?) else {
                continue;
            };
            let last = pages.last_key(rows)?.and_then(|key| revision(&key));
            let loaded = load(pages, &about, &buckets, last)?;
            // A database that is being built gets its applied index last.
            if loaded.applied_index > 0 {
                // A restore lowers the applied index, and then sets its ID. A compaction or a
                // repair may change neither.
                let age = (
                    loaded.current_revision(),
                    loaded.restore_id.is_some(),
                    loaded.applied_index,
                    (
                        loaded.finished_compact,
                        Reverse(rows.length),
                        records.length,
                    ),
                );
                candidates.push((age, trees));
            }
        }
        candidates.sort_by_key(|(age, _)| Reverse(*age));
        for (_, trees) in candidates {
            let tables = Self::walk(pages, trees)?;
            // Nothing has verified the catalog itself. redb still counts records that a salvaged
            // page has lost.
            let [about, buckets, _, rows] = &tables.all;
            let has_all = [about, buckets, rows]
                .iter()
                .all(|it| it.found == it.length);
            if has_all && tables.is_complete() {
                return Ok(Some((tables, is_intact)));
            }
        }
        Ok(None)
    }

    fn is_complete(&self) -> bool {
        self.all.iter().all(|table| table.lost.is_empty())
    }

    /// Tables whose roots are lost.
    fn unknown() -> Self {
        let table = |widths| Table {
            widths,
            lost: vec![(0, KeyRange::default())],
            ..Table::default()
        };
        Self {
            all: WIDTHS.map(table),
            ..Self::default()
        }
    }

    fn walk(pages: &Pages, trees: [Tree; 4]) -> Result<Self, StoreError> {
        let mut tables = Self::default();
        for (table, tree) in tables.all.iter_mut().zip(trees) {
            (table.widths, table.length) = (tree.widths, tree.length);
            pages.walk(tree, |page, node, range| {
                tables.reached.push(page);
                match node {
                    PageContent::Leaf(pairs) => {
                        table.found += pairs.len() as u64;
                        table.leaves.push(page);
                    }
                    PageContent::Branch(..) => {}
                    PageContent::Lost {
                        content,
                        is_corrupt,
                    } => {
                        tables.is_mixed |= !is_corrupt;
                        let records = intact_records(&content).into_iter();
                        let records = records.map(|(key, stored)| (key, Bytes::from(stored)));
                        tables.salvaged.extend(records);
                        table.lost.push((table.leaves.len(), range));
                    }
                }
            })?;
        }
        Ok(tables)
    }

    /// Adds the leaves below lost pages to their tables. Returns whether that was possible for all
    /// of them.
    fn adopt_orphans(&mut self, pages: &Pages, commit: Commit) -> Result<bool, StoreError> {
        let Some(orphans) = pages.orphans(commit, std::mem::take(&mut self.reached))? else {
            return Ok(false);
        };
        let mut found: [BTreeMap<Bytes, (Page, u64)>; 4] = Default::default();
        let (mut next, mut has_all) = (0, true);
        while let Some(skipped) = orphans[next..].iter().position(|it| *it) {
            let first = next + skipped;
            next = first + 1;
            let (content, is_intact) = pages.read(first as u64, 1)?;
            if is_intact && content.first() != Some(&LEAF) {
                continue;
            }
            // Only its parent had the size of a page.
            let is_possible = |blocks: &usize| {
                let all = orphans.get(first..first + blocks);
                first.is_multiple_of(*blocks) && all.is_some_and(|it| !it.contains(&false))
            };
            let mut leaf = None;
            for blocks in (0..20)
                .map(|order| 1_usize << order)
                .take_while(is_possible)
            {
                let (content, is_intact) = pages.read(first as u64, blocks as u64)?;
                leaf = identify(&content)
                    .map(|it| (it, blocks))
                    .filter(|_| is_intact);
                if leaf.is_some() || !is_intact {
                    break;
                }
            }
            let Some(((table, pairs), blocks)) = leaf else {
                has_all = false;
                continue;
            };
            next = first + blocks;
            let page = Page {
                first: first as u64,
                blocks: blocks as u64,
                checksum: None,
            };
            let key = Bytes::copy_from_slice(&pairs[0].0);
            has_all &= found[table]
                .insert(key, (page, pairs.len() as u64))
                .is_none();
        }
        for (table, orphans) in self.all.iter_mut().zip(&found) {
            table.adopt(orphans);
        }
        Ok(has_all)
    }
}

fn trees(catalog: &Catalog) -> Option<[Tree; 4]> {
    let tree = |at: usize| {
        catalog
            .get(NAMES[at])
            .copied()
            .filter(|it| it.widths == WIDTHS[at])
    };
    Some([tree(0)?, tree(1)?, tree(2)?, tree(3)?])
}

/// The table of a leaf, and its pairs. No leaf passes the test of an earlier table: a revision
/// starts with zeros, which are no offset.
fn identify(page: &Bytes) -> Option<(usize, Vec<LeafEntry>)> {
    let tests: [fn(&[LeafEntry]) -> bool; 4] = [
        |pairs| pairs.iter().any(|(key, _)| *key == ABOUT_FORMAT),
        |pairs| pairs.iter().all(|(key, _)| split_bucket_key(key).is_some()),
        |pairs| {
            pairs.iter().any(|(key, stored)| {
                let key = key.first_chunk();
                key.is_some_and(|key| decode_record(key, stored).is_some())
            })
        },
        |pairs| {
            let is_row = |(_, row): &LeafEntry| decode_row(Revision::default(), row).is_some();
            pairs.iter().all(is_row)
        },
    ];
    (0..tests.len()).find_map(|table| match parse(page, WIDTHS[table])? {
        (PageContent::Leaf(pairs), _) if pairs.is_sorted() && tests[table](&pairs) => {
            Some((table, pairs))
        }
        _ => None,
    })
}

fn revision(key: &[u8]) -> Option<Revision> {
    key.first_chunk().map(revision_of)
}

/// Decodes everything except the revisions.
pub(super) fn load(
    pages: &Pages,
    about: &[LeafEntry],
    buckets: &[LeafEntry],
    last_revision: Option<Revision>,
) -> Result<Loaded, StoreError> {
    let number = |name: &str| number(about, name);
    if let Some(found) = number(ABOUT_FORMAT).filter(|found| *found != FORMAT) {
        return Err(StoreError::Format {
            path: pages.path.clone(),
            found,
            expected: FORMAT,
        });
    }
    let rows = buckets.iter();
    let rows = rows.map(|(key, value)| bucket_row(&pages.path, key, value));
    let rows = rows.collect::<Result<_, _>>()?;
    loaded_of(&pages.path, rows, last_revision, |name| Ok(number(name)))
}

/// A value of the table `about`.
pub(super) fn number(about: &[LeafEntry], name: &str) -> Option<u64> {
    u64_at(&about.iter().find(|(key, _)| *key == name)?.1, 0)
}
