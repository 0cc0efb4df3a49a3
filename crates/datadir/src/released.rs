//! Items that only the callers of earlier releases use.

use crate::migration::Rejection;

impl Rejection {
    pub fn may_pass(&self) -> bool {
        self.is_transient()
    }
}
