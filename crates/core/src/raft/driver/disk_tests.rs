//! Clusters whose disks are slow.

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::trio::Trio;

/// A hung disk, in ticks per sync.
const HUNG: usize = usize::MAX;

/// Lets time pass while a client writes at member 2, one request after the other. `sync_ticks`: how
/// long a member's next sync takes. Returns the number of responses.
fn load(trio: &mut Trio, ticks: usize, mut sync_ticks: impl FnMut(u64) -> usize) -> usize {
    let before = trio.responded.len();
    let mut requests = before + trio.rejected.len();
    for _ in 0..ticks {
        if requests == trio.responded.len() + trio.rejected.len() {
            requests += 1;
            trio.propose(2, requests as u64, None);
        }
        trio.pass_with_disks(&mut sync_ticks);
    }
    trio.responded.len() - before
}

#[test]
fn equally_slow_disks_keep_the_leader() {
    for ticks in [8, 12, 22, 60] {
        let mut trio = Trio::new();
        let written = load(&mut trio, 400, |_| ticks);
        assert_eq!((trio.authority(2), &trio.rejected[..]), ((1, 1), &[][..]));
        assert!(written >= 400 / (ticks + 2), "{ticks}: {written}");
    }
}

#[test]
fn slow_disks_with_jitter_change_the_leader_once_at_most() {
    for seed in 0..6 {
        let (mut trio, mut random) = (Trio::new(), StdRng::seed_from_u64(seed));
        load(&mut trio, 600, |_| random.random_range(1..=30));
        assert!(trio.authority(2).0 <= 2, "seed {seed}");
    }
}

#[test]
fn disks_that_pause_together_keep_the_leader() {
    let mut trio = Trio::new();
    load(&mut trio, 10, |_| 0);
    load(&mut trio, 300, |id| if id == 1 { 309 } else { 300 });
    load(&mut trio, 100, |_| 0);
    assert_eq!(trio.authority(2), (1, 1));
}

#[test]
fn slow_disks_keep_the_leader_beside_etcd() {
    let mut trio = Trio::led_by_upstream(3);
    load(&mut trio, 400, |_| 22);
    assert_eq!((trio.authority(2), trio.rejected.len()), ((2, 3), 0));

    let mut trio = Trio::new();
    (trio.upstream, trio.partitioned) = (Some(2), vec![3]);
    trio.pass(1);
    load(&mut trio, 400, |_| 22);
    assert_eq!((trio.authority(2), trio.rejected.len()), ((1, 1), 0));
}

#[test]
fn a_hung_leader_hands_over_also_to_slow_disks() {
    // The transfer is repeated while the first candidate syncs its vote, which may cost a second
    // election.
    for (others, ticks, term_max) in [(0, 12, 2), (22, 300, 3)] {
        let mut trio = Trio::new();
        load(&mut trio, ticks, |id| if id == 1 { HUNG } else { others });
        let (term, leader) = trio.authority(2);
        assert!(term <= term_max && leader > 1, "{others}: {term} {leader}");
    }
}

#[test]
fn a_slow_leader_that_the_quorum_needs_stays() {
    let mut trio = Trio::new();
    trio.partitioned = vec![3];
    load(&mut trio, 400, |id| if id == 1 { 22 } else { 0 });
    assert_eq!((trio.authority(2), trio.rejected.len()), ((1, 1), 0));
}

#[test]
fn a_hung_leader_hands_over_to_a_voter_that_reaches_more() {
    let mut trio = Trio::new();
    trio.cut = Some([1, 3]);
    load(&mut trio, 75, |id| if id == 1 { HUNG } else { 0 });
    assert_eq!(trio.authority(3), (2, 2));
}

#[test]
fn slow_disks_elect_a_leader_at_the_first_attempt() {
    for ticks in [8, 15, 22, 45] {
        let mut trio = Trio::new();
        trio.partitioned = vec![1];
        for _ in 0..20 + 2 * ticks {
            trio.pass_with_disks(|_| ticks);
        }
        assert_eq!(trio.authority(3), (2, 2), "{ticks}");
    }
}
