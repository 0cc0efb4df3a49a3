//! Computations that can run on several cores.

/// Runs two parts of a calculation, at once or one after the other: the result is the same.
pub trait Fork: Sync {
    fn both<A: Send, B: Send>(
        &self,
        first: impl FnOnce() -> A + Send,
        second: impl FnOnce() -> B + Send,
    ) -> (A, B);
}

/// One after the other.
pub(super) struct Sequential;

impl Fork for Sequential {
    fn both<A: Send, B: Send>(
        &self,
        first: impl FnOnce() -> A + Send,
        second: impl FnOnce() -> B + Send,
    ) -> (A, B) {
        (first(), second())
    }
}

/// Parts with fewer rows are not divided.
pub(super) const FORKED_ROWS_MIN: usize = if cfg!(test) { 6 } else { 1 << 15 };
