//! The Go bbolt library checks files written here, and deletes from them; see `tests/bbolt`.
//!
//! Each seed draws key and value sizes, and searches for the row counts at which a level of the
//! tree gains a page. `BBOLT_SEEDS=FROM..TO` selects the long run, with larger files.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::Command;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::{Contents, Rows, check_structure, write};
use crate::bbolt::defragmented_bytes;
use crate::bbolt::layout::level_width;
use crate::bbolt::page::{ELEMENT_BYTES, HEADER_BYTES, KEY_BYTES_MAX, PAGE_BYTES};

const QUICK_SEEDS: u64 = 25;
const QUICK_BYTES: usize = 1_500_000;
/// Enough for two second-level branch pages with revisions as keys.
const LONG_BYTES: usize = 80_000_000;
const REVISION_BYTES: usize = 17;

fn run(command: &mut Command, what: &str) {
    let output = command.output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{what}: {errors}");
}

/// `None` without Go, which is reported.
fn build_checker() -> Option<PathBuf> {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests");
    let has_go = Command::new(tests.join("has-go"))
        .arg(tests.join("bbolt"))
        .status();
    if !has_go.unwrap().success() {
        let reason = [
            "bbolt files with the Go library",
            "install micromamba, or Go 1.27 or newer, with a network",
        ];
        run(Command::new(tests.join("skip")).args(reason), "skip");
        return None;
    }
    let program = std::env::current_exe()
        .unwrap()
        .with_file_name("bbolt-check");
    let mut go = Command::new("go");
    go.current_dir(tests.join("bbolt")).env("CGO_ENABLED", "0");
    go.args(["build", "-buildvcs=false", "-o"]).arg(&program);
    run(&mut go, "go build");
    Some(program)
}

/// A size of key and value at which a few elements just fit into a few pages, or just do not.
fn near_page_boundary(rng: &mut SmallRng) -> usize {
    let room = rng.random_range(1..=3) * PAGE_BYTES - HEADER_BYTES;
    room / rng.random_range(1..=5) - ELEMENT_BYTES - 1 + rng.random_range(0..3)
}

fn exactly(bytes: usize) -> RangeInclusive<usize> {
    bytes..=bytes
}

/// Key and value sizes. Any 25 consecutive seeds combine every kind of key with every kind of
/// value.
fn draw_sizes(seed: u64, rng: &mut SmallRng, total_bytes: usize) -> Vec<(usize, usize)> {
    let keys = match seed % 5 {
        0 => exactly(REVISION_BYTES),
        1 => exactly(rng.random_range(4..600)),
        2 => exactly(near_page_boundary(rng)),
        3 => 4..=KEY_BYTES_MAX >> rng.random_range(0..8),
        _ => KEY_BYTES_MAX - 1..=KEY_BYTES_MAX,
    };
    let values = match seed / 5 % 5 {
        0 => 0..=rng.random_range(0..300),
        1 => exactly(near_page_boundary(rng).saturating_sub(*keys.start())),
        2 => exactly(rng.random_range(0..3 * PAGE_BYTES)),
        3 => 0..=rng.random_range(0..3 * PAGE_BYTES),
        _ => 0..=total_bytes / 50,
    };
    let small_share = [0.0, 0.0, 0.0, 0.5, 0.95][rng.random_range(0..5)];
    let (mut sizes, mut bytes) = (Vec::new(), 0);
    while bytes < total_bytes {
        let is_small = rng.random_bool(small_share);
        let key = rng.random_range(keys.clone());
        let value = rng.random_range(if is_small { 0..=100 } else { values.clone() });
        bytes += ELEMENT_BYTES + key + value;
        sizes.push((key, value));
    }
    sizes
}

/// Row counts around a split at each level, and an arbitrary one.
fn row_counts(sizes: &[(usize, usize)], rng: &mut SmallRng) -> BTreeSet<usize> {
    let all: Vec<_> = (0..=sizes.len()).collect();
    let mut counts = BTreeSet::from([rng.random_range(0..=sizes.len())]);
    for height in 0.. {
        let width = level_width(sizes, height).min(rng.random_range(2..=3));
        if width < 2 {
            break;
        }
        let split = all.partition_point(|rows| level_width(&sizes[..*rows], height) < width);
        counts.extend([split - 1, split, sizes.len().min(split + 1)]);
        counts.insert(rng.random_range(split * 3 / 4..split));
    }
    counts
}

fn rows(sizes: &[(usize, usize)]) -> Rows {
    let rows = sizes.iter().zip(0_u32..).map(|(sizes, number)| {
        let mut key = vec![b'k'; sizes.0];
        key[..4].copy_from_slice(&number.to_be_bytes());
        (key, vec![number as u8; sizes.1])
    });
    rows.collect()
}

/// Buckets around the inline limit, at times enough of them to split the root.
fn small_buckets(rng: &mut SmallRng) -> Contents {
    let limit = PAGE_BYTES / 4 - HEADER_BYTES - ELEMENT_BYTES - 4;
    let buckets = (0..[0, 2, 20][rng.random_range(0..3)]).map(|number| {
        let row = (4, rng.random_range(limit - 1..=limit + 1));
        let count = usize::from(rng.random_bool(0.9));
        (format!("small {number}"), rows(&[row][..count]))
    });
    buckets.collect()
}

/// CRC-32C of all bucket names, keys and values, each after its length.
fn checksum(contents: &Contents) -> u32 {
    let mut sum = 0;
    let mut add = |bytes: &[u8]| {
        sum = crc32c::crc32c_append(sum, &(bytes.len() as u32).to_be_bytes());
        sum = crc32c::crc32c_append(sum, bytes);
    };
    for (name, rows) in contents {
        add(name.as_bytes());
        for (key, value) in rows {
            add(key);
            add(value);
        }
    }
    sum
}

#[test]
fn bbolt_checks_and_empties_files_around_every_split() {
    let Some(checker) = build_checker() else {
        return;
    };
    let (seeds, total_bytes) = match std::env::var("BBOLT_SEEDS") {
        Ok(text) => {
            let (from, to) = text.split_once("..").expect("BBOLT_SEEDS=FROM..TO");
            (from.parse().unwrap()..to.parse().unwrap(), LONG_BYTES)
        }
        Err(_) => (0..QUICK_SEEDS, QUICK_BYTES),
    };
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("db");
    let mut levels = BTreeSet::new();
    for seed in seeds.clone() {
        let rng = &mut SmallRng::seed_from_u64(seed);
        let sizes = draw_sizes(seed, rng, total_bytes);
        for count in row_counts(&sizes, rng) {
            println!("seed {seed}, {count} rows like {:?}", sizes[0]);
            let mut contents = small_buckets(rng);
            contents.insert("key".to_owned(), rows(&sizes[..count]));
            let written = write(&contents);
            std::fs::write(&path, &written).unwrap();
            let estimate = defragmented_bytes(&contents).unwrap();
            let mut check = Command::new(&checker);
            check.arg(format!("-checksum={}", checksum(&contents)));
            check.args([format!("-seed={seed}"), format!("-estimate={estimate}")]);
            run(check.arg(&path), "bbolt");
            levels.extend(check_structure(&written));
        }
    }
    if seeds.end - seeds.start >= QUICK_SEEDS {
        assert!((0..=4).all(|it| levels.contains(&it)), "{levels:?}");
    }
}
