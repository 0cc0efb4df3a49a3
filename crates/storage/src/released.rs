//! Items that only the callers of earlier releases use.

use crate::store::Mark;

#[allow(non_upper_case_globals)] // It stands in for a variant.
impl Mark {
    pub const UnderWay: Self = Self::InProgress;
}
