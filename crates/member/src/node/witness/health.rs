//! What a member has seen of its witness. `witness::task` writes it, except for a test's verdict.

use std::time::Instant;

use etcd_witness::TokenLost;

use super::error::WitnessError;

/// The last outcome of each kind of request that a failover needs; `None`: not known yet.
#[derive(Clone, Debug, Default)]
pub(crate) struct WitnessHealth {
    pub(in crate::node) id: u64,
    pub(in crate::node) token: Option<Result<(), WitnessError>>,
    pub(in crate::node) read: Option<Result<(), WitnessError>>,
    /// Of the fencing token, which stands for all writes until a swap fails.
    pub(in crate::node) write: Option<Result<(), WitnessError>>,
    /// Why and when the last swap failed. A hold or a policy may protect the record alone.
    pub(in crate::node) swap_error: Option<(WitnessError, Instant)>,
    /// The verdict of the last test. The requests to an unfit store may succeed.
    pub(in crate::node) test: Option<Result<(), WitnessError>>,
    /// The highest serial number that the object is known to have had.
    pub(in crate::node) serial: u64,
}

impl WitnessHealth {
    /// Whether this member can use that witness; `None`: not known yet.
    pub(crate) fn of(&self, id: u64) -> Option<Result<(), WitnessError>> {
        let token = self.token.clone().filter(|_| self.id == id)?;
        let outcomes = [
            Some(token),
            self.test.clone(),
            self.read.clone(),
            self.write.clone(),
            Some(
                self.swap_error
                    .clone()
                    .map_or(Ok(()), |(error, _)| Err(error)),
            ),
        ];
        let failure = outcomes.iter().flatten().find(|it| it.is_err()).cloned();
        failure.or_else(|| outcomes.into_iter().collect())
    }

    /// Whether the witness is usable, and how the fencing token was lost: unlike an outage before
    /// it, that needs an operator.
    pub(in crate::node) fn condition(&self) -> (Option<bool>, Option<TokenLost>) {
        let is_usable = self.of(self.id).map(|it| it.is_ok());
        (is_usable, self.lost_token())
    }

    pub(in crate::node) fn has_token(&self) -> bool {
        matches!(self.token, Some(Ok(())))
    }

    /// Why this member must not use the witness at all.
    pub(in crate::node) fn lost_token(&self) -> Option<TokenLost> {
        self.token.as_ref()?.as_ref().err()?.lost_token()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_revocation_during_an_outage_changes_the_condition() {
        let condition = |error| {
            let mut health = WitnessHealth::default();
            health.token = Some(Err(error));
            health.condition()
        };
        let outage = condition(WitnessError::NoClient);
        let limit = std::time::Duration::ZERO;
        assert_eq!(
            outage,
            condition(WitnessError::NoResponse {
                url: String::new(),
                limit
            })
        );
        assert_ne!(outage, condition(WitnessError::Revoked));
    }
}
