//! Items that only the callers of earlier releases use.

use crate::{Authority, Error, PkiState, rehearsal};

impl PkiState {
    pub fn check_separate(peer: &Authority, client: &Authority) -> Result<(), Error> {
        rehearsal::check_separate(peer, client)
    }
}
