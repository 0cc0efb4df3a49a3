//! Draws a workload from a seed.

use bytes::Bytes;
use rand::prelude::*;

use super::model::{Op, Span};

/// Numbers of keys that fill a leaf, an inner node or a batch of reads, with either set of
/// constants.
const KEYS_BOUNDARIES: [usize; 12] = [6, 8, 40, 46, 56, 128, 560, 720, 1024, 7840, 10_800, 32_768];
/// Numbers of rows that fill a history's log or block, or a batch of changes.
const ROWS_BOUNDARIES: [usize; 7] = [12, 64, 128, 256, 512, 1024, 4096];
/// Sizes at which a length prefix grows, or a page or a run of records is full.
const BYTES_BOUNDARIES: [usize; 6] = [128, 2048, 4096, 8192, 16_384, 65_536];

#[derive(Clone, Copy, Debug)]
enum Access {
    Uniform,
    Zipf,
    BusyBesideQuiet,
    Queue,
}

pub(crate) struct Generator {
    pub random: StdRng,
    pub keys: usize,
    access: Access,
    prefix: String,
    /// The busy key, or the head of the queue.
    focus: usize,
    /// Writes of the busy key per write of a quiet one.
    skew: u32,
}

fn near(random: &mut StdRng, boundaries: &[usize], max: usize) -> usize {
    let fitting = boundaries.iter().filter(|one| **one <= max);
    fitting.choose(random).unwrap() + random.random_range(0..3) - 1
}

impl Generator {
    pub(crate) fn new(seed: u64, keys_max: usize) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let keys = if random.random() {
            near(&mut random, &KEYS_BOUNDARIES, keys_max)
        } else {
            (5.0 * (keys_max as f64 / 5.0).powf(random.random())) as usize
        };
        let accesses = [
            Access::Uniform,
            Access::Zipf,
            Access::BusyBesideQuiet,
            Access::Queue,
        ];
        Self {
            keys,
            access: accesses[seed as usize % accesses.len()],
            prefix: "/".repeat(*[0, 1, 20, 120].choose(&mut random).unwrap()),
            focus: 0,
            skew: 60,
            random,
        }
    }

    /// Keys sort like their numbers, and some are prefixes of others.
    pub(crate) fn key(&self, number: usize) -> Bytes {
        let suffix = ["", "\0", "/a", "/a/\u{ff}"][number % 4];
        format!("{}{:07}{suffix}", self.prefix, number / 4).into()
    }

    pub(crate) fn one_in(&mut self, count: u32) -> bool {
        self.random.random_ratio(1, count)
    }

    pub(crate) fn rows(&mut self, max: usize) -> usize {
        near(&mut self.random, &ROWS_BOUNDARIES, max)
    }

    /// The length of another burst of the busy key, if there is one.
    pub(crate) fn burst(&mut self) -> Option<usize> {
        self.skew = *[30, 300, 3000].choose(&mut self.random)?;
        let is_due = matches!(self.access, Access::BusyBesideQuiet) && !self.one_in(6);
        is_due.then(|| self.random.random_range(50..400))
    }

    /// A number below `end`, with a probability inversely proportional to it.
    fn zipf(&mut self, end: usize) -> usize {
        ((end + 1) as f64).powf(self.random.random()) as usize - 1
    }

    fn number(&mut self) -> usize {
        match self.access {
            Access::Uniform => self.random.random_range(0..self.keys),
            Access::Zipf => self.zipf(self.keys),
            Access::BusyBesideQuiet if self.random.random_ratio(1, self.skew) => {
                self.focus + self.zipf(30)
            }
            Access::BusyBesideQuiet => self.focus,
            Access::Queue => self.focus + self.random.random_range(0..self.keys),
        }
    }

    pub(crate) fn span(&mut self) -> Span {
        let (start, length) = (self.number(), 1 + self.zipf(self.keys));
        let end = match self.random.random_range(0..8) {
            0 => "\0".into(),
            1..4 => Bytes::new(),
            _ => self.key(start + length),
        };
        Span(self.key(start), end)
    }

    fn put(&mut self, number: usize) -> Op {
        let bytes = if self.one_in(200) {
            // The rest of the record counts towards the boundary too.
            let boundary = near(&mut self.random, &BYTES_BOUNDARIES, usize::MAX);
            boundary.saturating_sub(self.random.random_range(0..self.prefix.len() + 80))
        } else {
            self.random.random_range(0..12)
        };
        Op::Put(
            self.key(number),
            vec![self.random.random::<u8>(); bytes].into(),
        )
    }

    /// Puts all keys in ascending, descending or random order.
    pub(crate) fn fill(&mut self) -> Vec<Op> {
        self.focus = match self.access {
            Access::BusyBesideQuiet => self.random.random_range(0..self.keys / 2),
            _ => 0,
        };
        let mut numbers: Vec<_> = (0..self.keys).collect();
        match self.random.random_range(0..3) {
            0 => numbers.shuffle(&mut self.random),
            1 => numbers.reverse(),
            _ => {}
        }
        numbers.into_iter().map(|number| self.put(number)).collect()
    }

    /// Deletes most keys, so that nodes underflow.
    pub(crate) fn thin_out(&mut self) -> Vec<Op> {
        let step = self.random.random_range(5..40);
        let delete = |at| Op::Delete(Span(self.key(at + 1), self.key(at + step)));
        (0..self.keys).step_by(step).map(delete).collect()
    }

    /// Deletes a range or everything. A transaction may put a key again if the range is unbounded.
    pub(crate) fn clear(&mut self) -> Vec<Op> {
        let number = self.number();
        match self.random.random_range(0..4) {
            0 => vec![Op::Delete(self.span())],
            1 => vec![Op::Delete(Span::all()), self.put(number)],
            _ => vec![Op::Delete(Span::all())],
        }
    }

    pub(crate) fn transaction(&mut self) -> Vec<Op> {
        if matches!(self.access, Access::Queue) && !self.one_in(4) {
            let head = self.focus;
            self.focus += 1;
            return vec![
                self.put(head + self.keys),
                Op::Delete(Span::key(self.key(head))),
            ];
        }
        let count = if self.one_in(20) { 6 } else { 1 };
        let mut numbers: Vec<_> = (0..count).map(|_| self.number()).collect();
        numbers.sort_unstable();
        numbers.dedup();
        let op = |number| {
            if self.one_in(8) {
                Op::Delete(Span::key(self.key(number)))
            } else {
                self.put(number)
            }
        };
        numbers.into_iter().map(op).collect()
    }
}
