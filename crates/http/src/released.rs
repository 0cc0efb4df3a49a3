//! Items that only the callers of earlier releases use.

use crate::listener::Shutdown;

impl Shutdown {
    pub fn send_away(&self) {
        self.start_drain();
    }

    pub fn readmit(&self) {
        self.end_drain();
    }
}
