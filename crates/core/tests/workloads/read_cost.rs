//! Whatever order the keys were written in, a request reads little more from the file than it
//! returns.

use std::collections::BTreeSet;

use bytes::Bytes;
use rand::prelude::*;

use super::member::Member;
use super::model::{Op, Span};
use etcd_base::pb::etcdserverpb::RangeRequest;
use etcd_core::mvcc::{KeyRange, StoreLimits};

const KEYS: usize = 600;
const BLOCK_BYTES: usize = 4096;

fn key(number: usize) -> Bytes {
    format!("/{number:05}").into()
}

fn bytes_read() -> usize {
    let counters = std::fs::read_to_string("/proc/thread-self/io").unwrap();
    counters.split_whitespace().nth(1).unwrap().parse().unwrap()
}

/// Writes each key twice, and then deletes the upper half. Returns the revisions after both rounds.
fn fill(member: &mut Member, random: &mut StdRng, value_bytes: usize, puts: usize) -> [i64; 2] {
    let revisions = [0, 1].map(|round| {
        let mut order = Vec::from_iter(0..KEYS);
        if random.random_bool(0.8) {
            order.shuffle(random);
        }
        for some in order.chunks(puts) {
            let put = |number: &usize| Op::Put(key(*number), vec![round; value_bytes].into());
            member.write(&Vec::from_iter(some.iter().map(put)));
        }
        member.checkpoint();
        member.mvcc.revision()
    });
    member.write(&[Op::Delete(Span(key(KEYS / 2), key(KEYS)))]);
    revisions
}

#[test]
fn a_read_costs_what_it_returns() {
    let mut shapes = BTreeSet::new();
    for seed in 0..12 {
        let mut random = StdRng::seed_from_u64(seed as u64);
        let value_bytes = [20, 1000, 5000, 17_000][seed % 4];
        let mut member = Member::new(0, StoreLimits::PRODUCTION);
        let revisions = fill(
            &mut member,
            &mut random,
            value_bytes,
            [1, 10, 128][seed / 4],
        );
        let member = member.restarted();
        let view = member.mvcc.view();
        // Branches and rows are read once.
        let mut allowance = 40 * BLOCK_BYTES;
        for _ in 0..40 {
            let first = random.random_range(0..KEYS);
            let request = RangeRequest {
                key: key(first),
                range_end: key(first + random.random_range(1..100)),
                revision: *[0, revisions[0], revisions[1]].choose(&mut random).unwrap(),
                limit: *[0, 0, 10].choose(&mut random).unwrap(),
                keys_only: random.random_bool(0.3),
                // Sorting by value must read values that it does not return.
                sort_target: random.random_range(0..4),
                sort_order: random.random_range(0..3),
                ..RangeRequest::default()
            };
            let (before, path) = (bytes_read(), random.random_range(0..3));
            let values = match path {
                0 => {
                    let range = KeyRange::new(&request.key, &request.range_end);
                    let changes = view.changes(&range, 1, 100).unwrap().changes;
                    changes.iter().filter(|it| !it.row.tombstone).count()
                }
                1 => view.range(&request).unwrap().kvs.len() * usize::from(!request.keys_only),
                _ => {
                    let mut response = view.range_response(&request, u64::MAX, &|| true).unwrap();
                    let values = response.pairs_left();
                    while !response
                        .write(&member.values, 100_000, false, &mut Vec::new())
                        .unwrap()
                    {}
                    values
                }
            };
            let read = bytes_read() - before;
            // All small records together fill about 20 leaves, which may be cached.
            let is_small = value_bytes < 1000;
            let values = if is_small { values.min(22) } else { values };
            // The first block of a large page is read twice.
            let blocks = value_bytes.div_ceil(BLOCK_BYTES) + usize::from(value_bytes > 16 << 10);
            let excess = read.saturating_sub(values * blocks * BLOCK_BYTES);
            assert!(
                (is_small || read >= values * value_bytes) && excess <= allowance,
                "seed {seed}, path {path}: {values} values took {read} bytes for {request:?}"
            );
            allowance -= excess;
            shapes.insert((
                path,
                request.keys_only,
                request.revision > 0,
                first < KEYS / 2,
            ));
        }
    }
    assert_eq!(shapes.len(), 3 * 2 * 2 * 2);
}
