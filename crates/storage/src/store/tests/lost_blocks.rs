//! No single block costs the database: a rescue saves everything outside it, and names the rest.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::sample::{Model, State, state};
use super::small_steps;
use crate::store::pages::parse;
use crate::store::salvage::looks_intact;
use crate::store::schema::{META_SCHEDULED_COMPACT, REVISION_KEY_BYTES, revision_key};
use crate::store::stale::is_stale;
use crate::store::*;
use etcd_base::disk::{Access, BLOCK_BYTES, Disk, DiskFile, SimulatedDisk, Unreadable};

const FILE: &str = "/member/state.redb";

#[derive(Clone, Copy, Debug)]
enum Loss {
    Zeros,
    Garbage,
    Unreadable,
    /// The disk has dropped the last write.
    Stale,
}

struct Sample {
    content: Vec<u8>,
    /// The file before its last checkpoint.
    before: Vec<u8>,
    /// The state of each checkpoint.
    states: Vec<State>,
}

/// A file with stale pages, pages that readers retain, and a branch in each of the large tables.
/// `user_bytes` is the size of a row.
fn sample(seed: u64, checkpoints: usize, user_bytes: usize) -> Sample {
    let (disk, member) = (SimulatedDisk::new(), Path::new("/member"));
    disk.create_dir_all(member).unwrap();
    let mut store = small_steps::create(Arc::new(disk.clone()), member, PAGE_CACHE_BYTES).unwrap();
    let (mut model, mut random) = (Model::new(seed), SmallRng::seed_from_u64(seed));
    let (mut states, mut before, mut reader) = (Vec::new(), Vec::new(), None);
    for number in 0..checkpoints {
        let mut checkpoint = model.next_checkpoint();
        for _ in 0..20 {
            let name = Bytes::from(format!("user {}", random.random_range(0..40)));
            let value: Bytes = (0..user_bytes).map(|_| random.random::<u8>()).collect();
            let buckets = &mut model.state.buckets;
            buckets.insert((Bucket::AuthUsers, name.clone()), value.clone());
            let write = BucketWrite::put(Bucket::AuthUsers, name, value);
            checkpoint.buckets.push(write);
        }
        // Enough rows for several pages.
        while number + 2 == checkpoints && model.state.revisions.len() < 150 {
            let mut revisions = model.state.revisions.clone();
            let next = model.next_checkpoint();
            for Change { row, record, .. } in next.changes.iter().flat_map(|it| it.iter()) {
                revisions.insert(row.revision, (row.clone(), record.clone()));
            }
            model.state.revisions = revisions;
            checkpoint.changes.extend(next.changes);
            checkpoint.buckets.extend(next.buckets);
            (checkpoint.applied_index, checkpoint.applied_term) =
                (next.applied_index, next.applied_term);
            checkpoint.conf_state = next.conf_state;
        }
        if random.random_bool(0.3) {
            reader = reader.is_none().then(|| store.frozen().unwrap());
        }
        if seed % 3 == 2 && number == checkpoints / 2 {
            store.defragment().unwrap();
        }
        before = disk.content(Path::new(FILE)).unwrap();
        store.write(&checkpoint).unwrap();
        states.push(model.state.clone());
    }
    let mut content = disk.content(Path::new(FILE)).unwrap();
    if seed % 2 == 1 {
        drop((reader, store));
        content = disk.content(Path::new(FILE)).unwrap();
    }
    Sample {
        content,
        before,
        states,
    }
}

impl Sample {
    fn without(&self, blocks: &[usize], loss: Loss) -> SimulatedDisk {
        let (disk, mut content) = (SimulatedDisk::new(), self.content.clone());
        for &block in blocks {
            let range = block * BLOCK_BYTES..(block + 1) * BLOCK_BYTES;
            let earlier = self.before.get(range.clone());
            match loss {
                Loss::Zeros | Loss::Unreadable => content[range].fill(0),
                Loss::Garbage => SmallRng::seed_from_u64(block as u64).fill(&mut content[range]),
                Loss::Stale => content[range].copy_from_slice(earlier.unwrap_or(&[0; BLOCK_BYTES])),
            }
        }
        disk.put(Path::new(FILE), &content).unwrap();
        for block in blocks.iter().filter(|_| matches!(loss, Loss::Unreadable)) {
            let offset = (block * BLOCK_BYTES) as u64;
            disk.make_unreadable(Path::new(FILE), offset, false)
                .unwrap();
        }
        disk
    }

    /// Whether a leaf that overlaps the block has these bytes.
    fn is_near(&self, block: usize, bytes: &[u8]) -> bool {
        let around = bytes.len().next_multiple_of(BLOCK_BYTES) * 2 - BLOCK_BYTES;
        let from = (block * BLOCK_BYTES).saturating_sub(around);
        let to = self.content.len().min((block + 1) * BLOCK_BYTES + around);
        let mut windows = self.content[from..to].windows(bytes.len());
        windows.any(|it| it[0] == bytes[0] && it == bytes)
    }

    /// Requires that `remains` is the last checkpoint, but for what it names, which must have been
    /// in one of the blocks.
    fn check(&self, remains: &Remains, blocks: &[usize], what: &str) {
        let mut expected = self.states.last().unwrap().clone();
        let was_there = |bytes: &[u8]| blocks.iter().any(|it| self.is_near(*it, bytes));
        let disk = Arc::new(SimulatedDisk::new());
        let mut copy = remains.copy_to(disk, Path::new("/")).unwrap();
        let mut removed = Vec::new();
        for row in &remains.corrupt {
            let (known, record) = expected.revisions.remove(&row.revision).unwrap();
            assert_eq!(*row, known, "{what}");
            let key = revision_key(row.revision);
            assert!(
                was_there(&key) || was_there(&record) || record.len() > 1_000,
                "{what}"
            );
            removed.push(row.revision);
        }
        let checkpoint = Checkpoint {
            applied_index: u64::MAX,
            removed,
            ..Checkpoint::default()
        };
        copy.write(&checkpoint).unwrap();
        let mut found = state(&copy, &remains.loaded).unwrap();
        let (ranges, changes) = (remains.lost_revisions(), expected.revisions.len());
        expected.revisions.retain(|revision, _| {
            let names = |it: &(i64, Option<i64>)| {
                (it.0..=it.1.unwrap_or(i64::MAX)).contains(&revision.main)
            };
            found.revisions.contains_key(revision) || !ranges.iter().any(names)
        });
        assert_eq!(
            (changes - expected.revisions.len()) as u64,
            remains.lost_changes,
            "{what}"
        );
        assert!(remains.lost_changes == 0 || blocks.len() > 1, "{what}");
        let is_lost = |bucket| remains.lost_ranges.iter().any(|it| it.0 == bucket);
        let scheduled = (Bucket::Meta, Bytes::from_static(META_SCHEDULED_COMPACT));
        let is_compacted = found.buckets.remove(&scheduled).is_some();
        let before = expected.buckets.len();
        expected.buckets.retain(|key, value| {
            let is_kept = found.buckets.contains_key(key);
            assert!(
                is_kept || is_lost(key.0) && was_there(value),
                "{what}: {key:?}"
            );
            is_kept
        });
        // The model lacks the three rows that a checkpoint writes itself.
        let unknown = remains.lost_rows - (before - expected.buckets.len()) as u64;
        assert!(
            unknown == 0 || unknown <= 3 && is_lost(Bucket::Meta),
            "{what}"
        );
        assert!(is_compacted || unknown < 3, "{what}");
        assert!(!is_compacted || is_lost(Bucket::Meta), "{what}");
        if unknown > 0 {
            (found.applied_index, found.conf_state) =
                (expected.applied_index, expected.conf_state.clone());
        }
        assert!(found == expected, "{what}: a wrong result");
    }
}

#[derive(Debug, Default)]
struct Outcomes {
    harmless: usize,
    nothing_lost: usize,
    values_lost: usize,
    rows_lost: usize,
    /// Of the latter.
    with_earlier_checkpoint: usize,
}

#[test]
fn every_lost_block_costs_at_most_its_content() {
    // `FLIP_EVERY=1` tests more files, and each kind of loss in every block.
    let is_complete = std::env::var("FLIP_EVERY").is_ok_and(|every| every == "1");
    let mut outcomes = Outcomes::default();
    for seed in 0..if is_complete { 12 } else { 1 } {
        let sample = sample(seed, 6, [150, 300, 3_000][seed as usize / 4]);
        let losses = [Loss::Zeros, Loss::Garbage, Loss::Unreadable, Loss::Stale];
        for (block, content) in sample.content.chunks(BLOCK_BYTES).enumerate() {
            for (kind, loss) in losses.into_iter().enumerate() {
                let is_chosen = block < 2 || block % 3 == kind && content[..8] != [0; 8];
                if is_complete || is_chosen {
                    lose(&sample, block, loss, &mut outcomes);
                }
            }
        }
    }
    println!("lost blocks: {outcomes:?}");
    assert!(outcomes.nothing_lost > 0 && outcomes.values_lost > 0 && outcomes.rows_lost > 0);
}

fn lose(sample: &Sample, block: usize, loss: Loss, outcomes: &mut Outcomes) {
    let (disk, what) = (
        sample.without(&[block], loss),
        format!("block {block}, {loss:?}"),
    );
    let remains = Remains::read(&disk, Path::new(FILE));
    let remains = remains.unwrap_or_else(|error| panic!("{what}: {error}"));
    // A stale header may point beyond the end of a file that has shrunk.
    let is_header_stale = block == 0 && matches!(loss, Loss::Stale);
    assert!(!remains.may_be_outdated || is_header_stale, "{what}");
    // As after a crash before the commit: the log has the rest.
    if is_header_stale && !remains.is_searched {
        return check_earlier(sample, &remains, &what);
    }
    sample.check(&remains, &[block], &what);
    if let Some(earlier) = (remains.lost_rows > 0)
        .then(|| remains.earlier().unwrap())
        .flatten()
    {
        check_earlier(sample, &earlier, &what);
        outcomes.with_earlier_checkpoint += 1;
    }
    let (lost_values, lost_rows) = (remains.corrupt.len(), remains.lost_rows);
    drop(remains);
    // redb trusts a header that is intact.
    if is_header_stale {
        return;
    }
    let opened = small_steps::open(Arc::new(disk), Path::new("/member"), PAGE_CACHE_BYTES);
    *match opened.and_then(|(store, loaded)| state(&store, &loaded)) {
        Ok(found) => {
            assert!(Some(&found) == sample.states.last(), "{what}");
            assert_eq!((lost_values, lost_rows), (0, 0), "{what}");
            &mut outcomes.harmless
        }
        Err(StoreError::Damaged { .. } | StoreError::DamagedRecord { .. }) => {
            match (lost_values, lost_rows) {
                (0, 0) => &mut outcomes.nothing_lost,
                (_, 0) => &mut outcomes.values_lost,
                _ => &mut outcomes.rows_lost,
            }
        }
        Err(error) => panic!("{what}: {error}"),
    } += 1;
}

#[test]
fn a_stale_leaf_of_records_never_passes_for_another_page() {
    let sample = sample(0, 3, 10);
    let blocks: Vec<_> = sample.content.chunks(BLOCK_BYTES).collect();
    let widths = (Some(REVISION_KEY_BYTES), None);
    let is_leaf =
        |it: &&[u8]| looks_intact(it) && parse(&Bytes::copy_from_slice(it), widths).is_some();
    let leaf = blocks.iter().copied().find(is_leaf).unwrap();
    let is_page = |at: &usize| matches!(blocks[*at][0], 1 | 2) && blocks[*at] != leaf;
    let mut damaged = leaf.to_vec();
    let (_, end) = parse(&Bytes::copy_from_slice(leaf), widths).unwrap();
    damaged[end - 1] ^= 1;
    let pages = (2..blocks.len()).filter(is_page);
    for (block, leaf) in pages.flat_map(|it| [(it, leaf), (it, &damaged[..])]) {
        let (disk, mut content) = (SimulatedDisk::new(), sample.content.clone());
        content[block * BLOCK_BYTES..][..BLOCK_BYTES].copy_from_slice(leaf);
        disk.put(Path::new(FILE), &content).unwrap();
        let checkpoint = Checkpoint {
            applied_index: u64::MAX,
            ..Checkpoint::default()
        };
        let opened = small_steps::open(Arc::new(disk), Path::new("/member"), PAGE_CACHE_BYTES);
        let written = opened.and_then(|(mut store, loaded)| {
            let found = state(&store, &loaded)?;
            assert!(Some(&found) == sample.states.last(), "block {block}");
            store.write(&checkpoint)
        });
        match written {
            Ok(_)
            | Err(
                StoreError::Damaged {
                    offset: Some(_), ..
                }
                | StoreError::DamagedRecord { .. },
            ) => {}
            Err(error) => panic!("block {block}: {error}"),
        }
    }
}

#[test]
fn a_truncated_file_never_passes_off_an_earlier_checkpoint_as_the_last() {
    for checkpoints in 2..6 {
        let sample = sample(0, checkpoints, 10);
        let blocks = sample.content.chunks(BLOCK_BYTES).enumerate();
        let catalogs = blocks.filter(|it| it.1.windows(12).any(|it| it == b"aboutbuckets"));
        for (block, _) in catalogs {
            let (disk, content) = (SimulatedDisk::new(), &sample.content[..block * BLOCK_BYTES]);
            disk.put(Path::new(FILE), content).unwrap();
            let last = sample.states.last().unwrap().applied_index;
            if let Ok(remains) = Remains::read(&disk, Path::new(FILE)) {
                let is_last = remains.loaded.applied_index == last;
                let is_reported = remains.may_be_outdated || remains.lost_rows > 0;
                assert!(is_last || is_reported, "{checkpoints}: block {block}");
            }
        }
    }
}

#[test]
fn zeros_in_place_of_a_page_and_its_checksum_are_no_unused_space() {
    let sample = sample(0, 3, 10);
    let blocks = sample.content.chunks(BLOCK_BYTES).enumerate().skip(2);
    for (block, _) in blocks.filter(|it| looks_intact(it.1)) {
        let disk = sample.without(&[1, block], Loss::Zeros);
        let remains = Remains::read(&disk, Path::new(FILE)).unwrap();
        assert!(!remains.is_searched, "block {block}");
    }
}

#[test]
fn a_run_of_zeros_over_rows_and_their_records_spares_the_other_changes() {
    let sample = sample(0, 6, 10);
    let all = Vec::from_iter(0..sample.content.len() / BLOCK_BYTES);
    let mut with_lost_changes = 0;
    for run in all[2..].windows(16).step_by(4) {
        let remains = Remains::read(&sample.without(run, Loss::Zeros), Path::new(FILE));
        if let Some(remains) = remains.ok().filter(|it| it.lost_changes > 0) {
            sample.check(&remains, &all, &format!("from block {}", run[0]));
            with_lost_changes += 1;
        }
    }
    assert!(with_lost_changes > 0);
}

#[test]
fn no_leaf_is_salvaged_once_the_header_is_lost() {
    let sample = sample(0, 3, 10);
    let salvaged = |lost: &[usize]| {
        let file = sample
            .without(lost, Loss::Zeros)
            .open(Path::new(FILE), Access::Read);
        let file: Arc<dyn DiskFile> = file.unwrap().into();
        let blocks = (0..).zip(sample.content.chunks(BLOCK_BYTES).skip(2));
        blocks
            .filter(|(block, leaf)| looks_intact(leaf) && !is_stale(file.clone(), *block, leaf))
            .count()
    };
    assert!(salvaged(&[]) > 0);
    assert_eq!(salvaged(&[0]), 0);
}

fn check_earlier(sample: &Sample, earlier: &Remains, what: &str) {
    let copy = earlier.copy_to(Arc::new(SimulatedDisk::new()), Path::new("/"));
    let found = state(&copy.unwrap(), &earlier.loaded).unwrap();
    assert!(sample.states.contains(&found), "{what}");
}

#[test]
fn every_lost_block_beside_another_is_rescued_exactly_or_not_at_all() {
    let is_complete = std::env::var("FLIP_EVERY").is_ok_and(|every| every == "1");
    let (mut rescued, mut outdated) = (0, 0);
    for seed in 0..if is_complete { 6 } else { 1 } {
        let (sample, mut random) = (sample(seed, 6, 150), SmallRng::seed_from_u64(seed));
        let blocks = sample.content.chunks(BLOCK_BYTES).enumerate();
        let used: Vec<_> = blocks
            .filter(|it| it.1[..8] != [0; 8])
            .map(|it| it.0)
            .collect();
        for round in 0..if is_complete { 600 } else { 30 } {
            let mut pick = || used[random.random_range(0..used.len())];
            let blocks = [[0, 1, pick()][round % 3], pick()];
            let disk = sample.without(&blocks, Loss::Zeros);
            let what = format!("seed {seed}, blocks {blocks:?}");
            match Remains::read(&disk, Path::new(FILE)) {
                Ok(remains) if remains.may_be_outdated => {
                    check_earlier(&sample, &remains, &what);
                    outdated += 1;
                }
                // Without their checksums, the leaves below a lost branch are lost with it.
                Ok(remains) if remains.corrupt.len() as u64 + remains.lost_rows > 0 => {
                    let all: Vec<_> = used.iter().copied().filter(|_| round % 3 > 0).collect();
                    sample.check(&remains, &[&blocks[..], &all].concat(), &what);
                }
                Ok(remains) => {
                    sample.check(&remains, &blocks, &what);
                    rescued += 1;
                }
                Err(error) => assert!(matches!(error, StoreError::Damaged { .. }), "{what}"),
            }
        }
    }
    assert!(rescued > 0 && outdated > 0);
}

#[test]
fn a_scrub_rewrites_unreadable_blocks_from_the_cache_and_reports_the_others() {
    let sample = sample(0, 3, 10);
    let last = sample.content.len() / BLOCK_BYTES - 1;
    for (block, is_cached) in [0, 1, 2, last]
        .into_iter()
        .flat_map(|it| [(it, true), (it, false)])
    {
        let (disk, offset) = (
            sample.without(&[], Loss::Zeros),
            (block * BLOCK_BYTES) as u64,
        );
        let opened = small_steps::open(
            Arc::new(disk.clone()),
            Path::new("/member"),
            PAGE_CACHE_BYTES,
        );
        let (mut store, _) = opened.unwrap();
        let before = disk.content(Path::new(FILE)).unwrap();
        disk.make_unreadable(Path::new(FILE), offset, is_cached)
            .unwrap();
        for round in 0..2 {
            let (mut scrub, mut rewritten) = (store.scrub_blocks().unwrap(), 0);
            while let Some(is_suspect) = scrub.step().unwrap() {
                if is_suspect {
                    rewritten += scrub.rewrite(&mut store).unwrap();
                }
            }
            assert_eq!(
                rewritten,
                usize::from(is_cached && round == 0),
                "block {block}"
            );
            let reported = scrub.corruption().map(|error| error.to_string());
            let expected = format!("at offset {offset}: {}", Unreadable::REASON);
            assert_eq!(
                reported.is_some_and(|it| it.contains(&expected)),
                !is_cached
            );
        }
        assert!(disk.content(Path::new(FILE)).unwrap() == before);
    }
}
