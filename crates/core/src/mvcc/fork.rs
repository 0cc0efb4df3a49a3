//! Computations that can run on several cores.

/// Runs two parts of a computation, in parallel or sequentially, with the same result.
pub trait Fork: Sync {
    fn both<A: Send, B: Send>(
        &self,
        first: impl FnOnce() -> A + Send,
        second: impl FnOnce() -> B + Send,
    ) -> (A, B);
}

/// Runs both parts on the calling thread.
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
