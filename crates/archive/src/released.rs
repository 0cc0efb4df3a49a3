//! Items that only the callers of earlier releases use.

use crate::{Catalog, RecoveryWindow, Retention, Timeline, TimelineId};

impl Retention {
    pub fn surplus(&self, catalog: &Catalog, own: TimelineId) -> Vec<String> {
        self.obsolete(catalog, own)
    }
}

impl Timeline {
    pub fn stretches(&self) -> Vec<RecoveryWindow> {
        self.windows()
    }
}
