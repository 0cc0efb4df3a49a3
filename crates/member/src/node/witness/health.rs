//! What a member has seen of its witness. `witness::task` writes it, except for a test's verdict.

use std::time::Instant;

use etcd_witness::ClaimLost;

#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub(crate) enum ClaimError {
    /// This member must not use the witness.
    #[error("{1}")]
    Lost(ClaimLost, String),
    /// Says nothing about the claim.
    #[error("{0}")]
    Unavailable(String),
}

impl From<String> for ClaimError {
    fn from(text: String) -> Self {
        Self::Unavailable(text)
    }
}

/// The last outcome of each kind of request that a failover needs; `None`: not known yet.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct WitnessHealth {
    pub(in crate::node) id: u64,
    pub(in crate::node) claim: Option<Result<(), ClaimError>>,
    pub(in crate::node) read: Option<Result<(), String>>,
    /// Of the claim, which stands for all writes until a swap fails.
    pub(in crate::node) write: Option<Result<(), String>>,
    /// Why and when the last swap failed. A hold or a policy may protect the record alone.
    pub(in crate::node) swap_error: Option<(String, Instant)>,
    /// The verdict of the last test. The requests to an unfit store may succeed.
    pub(in crate::node) test: Option<Result<(), String>>,
    /// The highest serial number that the object is known to have had.
    pub(in crate::node) serial: u64,
}

impl WitnessHealth {
    /// Whether this member can use that witness; `None`: not known yet.
    pub(crate) fn of(&self, id: u64) -> Option<Result<(), String>> {
        let claim = self.claim.clone().filter(|_| self.id == id)?;
        let outcomes = [
            Some(claim.map_err(|error| error.to_string())),
            self.test.clone(),
            self.read.clone(),
            self.write.clone(),
            Some(
                self.swap_error
                    .clone()
                    .map_or(Ok(()), |(text, _)| Err(text)),
            ),
        ];
        let failure = outcomes.iter().flatten().find(|it| it.is_err()).cloned();
        failure.or_else(|| outcomes.into_iter().collect())
    }

    /// Whether the witness is usable, and how the claim was lost: unlike an outage before it, that
    /// needs an operator.
    pub(in crate::node) fn condition(&self) -> (Option<bool>, Option<ClaimLost>) {
        let is_usable = self.of(self.id).map(|it| it.is_ok());
        (is_usable, self.lost_claim().map(|(lost, _)| lost))
    }

    /// Why this member must not use the witness at all.
    pub(in crate::node) fn lost_claim(&self) -> Option<(ClaimLost, &str)> {
        match &self.claim {
            Some(Err(ClaimError::Lost(lost, text))) => Some((*lost, text)),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_revocation_during_an_outage_changes_the_condition() {
        let condition = |error| {
            let mut health = WitnessHealth::default();
            health.claim = Some(Err(error));
            health.condition()
        };
        let outage = |text: &str| condition(ClaimError::Unavailable(text.to_owned()));
        assert_eq!(outage("timeout"), outage("connection refused"));
        let revoked = condition(ClaimError::Lost(ClaimLost::Revoked, String::new()));
        assert_ne!(outage("timeout"), revoked);
    }
}
