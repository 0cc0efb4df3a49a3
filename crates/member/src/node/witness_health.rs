//! What a member has seen of its witness. Only `witness::task` writes it.

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct WitnessHealth {
    pub(super) id: u64,
    /// `None`: not known yet.
    pub(super) request: Option<Result<(), String>>,
    pub(super) claim: Option<Result<(), String>>,
    /// The claim is valid, but cannot be renewed: the store may be read-only.
    pub(super) renewal_error: Option<String>,
    /// The highest serial number that the object is known to have had.
    pub(super) serial: u64,
}

impl WitnessHealth {
    /// Whether this member can use that witness; `None`: not known yet.
    pub(crate) fn of(&self, id: u64) -> Option<Result<(), String>> {
        let outcome = match self.claim.clone()? {
            Ok(()) => self
                .request
                .clone()?
                .and(self.renewal_error.clone().map_or(Ok(()), Err)),
            failed => failed,
        };
        (self.id == id).then_some(outcome)
    }
}
