//! The one figure from which all limits on clients' memory follow (ADR 42).

/// The memory of the budget, the overflow and the backlog together.
#[derive(Clone, Copy, Debug)]
pub struct Ceiling {
    bytes: u64,
}

/// The ceiling as a multiple of the budget.
const BUDGETS: u64 = 4;

impl Ceiling {
    /// The default for a process that may use this much memory. The other half is for the index,
    /// the log, checkpoints and the allocator.
    pub fn of_memory_limit(bytes: u64) -> Self {
        Self { bytes: bytes / 2 }
    }

    pub fn of_budget(bytes: u64) -> Self {
        Self {
            bytes: bytes.saturating_mul(BUDGETS),
        }
    }

    pub fn budget_bytes(self) -> u64 {
        self.bytes / BUDGETS
    }

    pub fn overflow_bytes(self) -> u64 {
        (self.bytes - self.budget_bytes()) / 2
    }

    pub fn backlog_bytes(self) -> u64 {
        self.bytes - self.budget_bytes() - self.overflow_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_leave_half_of_the_memory_limit() {
        let budget_bytes = Ceiling::of_memory_limit(1 << 30).budget_bytes();
        let ceiling = Ceiling::of_budget(budget_bytes);
        let parts = [
            ceiling.budget_bytes(),
            ceiling.overflow_bytes(),
            ceiling.backlog_bytes(),
        ];
        assert_eq!(parts, [128 << 20, 192 << 20, 192 << 20]);
    }
}
