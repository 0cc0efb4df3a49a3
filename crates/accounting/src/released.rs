//! Items that only the callers of earlier releases use.

use crate::Clients;

impl Clients {
    pub fn memory_bytes(&self) -> (u64, u64) {
        let usage = self.memory_usage();
        (usage.budget_bytes, usage.used_bytes)
    }
}
