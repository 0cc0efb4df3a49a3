//! The order that etcd gives a role's permissions when it adds one.
//!
//! etcd appends the permission and sorts by key with Go's pattern-defeating quicksort, which is
//! unstable. The order of equal keys is stored, and decides which permission a later grant
//! replaces. So every choice of a pivot and every swap has to be Go's.

use std::ops::Range;

/// Parts up to this length are sorted by insertion, which is stable.
const STABLE_LENGTH_MAX: usize = 12;
/// From this length on, Go notices that only the last item is out of place, and moves it like a
/// stable sort.
const NEARLY_SORTED_LENGTH_MIN: usize = 50;

/// Sorts items of which all but the last are in order.
pub(super) fn sort_last<T: Copy, K: Ord>(items: &mut [T], key: impl Fn(T) -> K) {
    if items.len() >= NEARLY_SORTED_LENGTH_MIN {
        items.sort_by_key(|it| key(*it));
    } else {
        let bad_splits_max = usize::BITS - items.len().leading_zeros();
        quicksort(items, 0..items.len(), bad_splits_max, &key);
    }
}

/// No item before `part` is larger than one in it.
fn quicksort<T: Copy, K: Ord>(
    all: &mut [T],
    mut part: Range<usize>,
    mut bad_splits_left: u32,
    key: &impl Fn(T) -> K,
) {
    // What the last split has found.
    let (mut was_balanced, mut had_no_swap) = (true, true);
    loop {
        let floor = all[..part.start].last().map(|it| key(*it));
        let items = &mut all[part.clone()];
        let length = items.len();
        if length <= STABLE_LENGTH_MAX {
            return items.sort_by_key(|it| key(*it));
        }
        if bad_splits_left == 0 {
            return heapsort(items, key);
        }
        if !was_balanced {
            perturb(items);
            bad_splits_left -= 1;
        } else if had_no_swap && items.is_sorted_by_key(|it| key(*it)) {
            return;
        }
        let mut samples = [1, 2, 3].map(|quarter| length / 4 * quarter);
        samples.sort_by_key(|at| key(items[*at]));
        items.swap(0, samples[1]);
        let pivot = key(items[0]);
        if floor.is_some_and(|floor| floor >= pivot) {
            // Nothing is below the pivot, so its equals are in place once they are first.
            part.start += 1 + partition(&mut items[1..], |it| key(it) <= pivot).0;
            continue;
        }
        let smaller;
        (smaller, had_no_swap) = partition(&mut items[1..], |it| key(it) < pivot);
        items.swap(0, smaller);
        // The pivot counts for the upper side.
        let rest = length - smaller;
        was_balanced = smaller.min(rest) >= length / 8;
        let middle = part.start + smaller;
        let (lower, upper) = (part.start..middle, middle + 1..part.end);
        let shorter;
        (shorter, part) = if smaller < rest {
            (lower, upper)
        } else {
            (upper, lower)
        };
        quicksort(all, shorter, bad_splits_left, key);
    }
}

/// Swaps misplaced pairs from the outside in. Returns the number of first items, and whether they
/// already came first.
fn partition<T: Copy>(items: &mut [T], is_first: impl Fn(T) -> bool) -> (usize, bool) {
    let (mut open, mut had_no_swap) = (0..items.len(), true);
    while let Some(low) = open.find(|at| !is_first(items[*at]))
        && let Some(high) = open.rfind(|at| is_first(items[*at]))
    {
        items.swap(low, high);
        had_no_swap = false;
    }
    (items.partition_point(|it| is_first(*it)), had_no_swap)
}

/// Swaps three items near the middle with others, which an xorshift generator seeded with the
/// length selects.
fn perturb<T>(items: &mut [T]) {
    let length = items.len();
    let (mut random, middle) = (length as u64, length / 4 * 2);
    for at in middle - 1..=middle + 1 {
        random ^= random << 13;
        random ^= random >> 7;
        random ^= random << 17;
        let drawn = random as usize % (length + 1).next_power_of_two();
        items.swap(at, drawn % length);
    }
}

fn heapsort<T: Copy, K: Ord>(items: &mut [T], key: &impl Fn(T) -> K) {
    let sink = |heap: &mut [T], mut at: usize| {
        // The first of the largest among an item and its children.
        while let Some(largest) = [2 * at + 2, 2 * at + 1, at]
            .into_iter()
            .filter(|it| *it < heap.len())
            .max_by_key(|it| key(heap[*it]))
            && largest != at
        {
            heap.swap(at, largest);
            at = largest;
        }
    };
    for at in (0..items.len() / 2).rev() {
        sink(items, at);
    }
    for last in (1..items.len()).rev() {
        items.swap(0, last);
        sink(&mut items[..last], 0);
    }
}
