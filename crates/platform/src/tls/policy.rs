//! Certificate policies (RFC 5280, section 6.1), for a verifier that accepts every policy.
//!
//! Such a verifier only asks whether any policy is valid for the whole chain. So instead of the
//! RFC's tree, its lowest level is enough.

use std::collections::BTreeSet;

const ANY_POLICY: &[u8] = &[0x55, 0x1d, 0x20, 0x00];

/// What a certificate says about policies, which are encoded object identifiers.
#[derive(Debug, Default)]
pub(super) struct Policies<'a> {
    pub(super) asserted: BTreeSet<&'a [u8]>,
    /// Policies of the issuer, and their equivalents in the certificates below.
    pub(super) mappings: Vec<(&'a [u8], &'a [u8])>,
    /// After how many further certificates a policy is required.
    pub(super) require_after: Option<u64>,
    /// After how many further certificates mappings are forbidden.
    pub(super) inhibit_mapping_after: Option<u64>,
    /// After how many further certificates `anyPolicy` no longer counts.
    pub(super) inhibit_any_after: Option<u64>,
}

/// Whether a chain meets its policy constraints. `intermediates` go downwards, each with whether it
/// is self-issued. The trusted certificate takes no part.
pub(super) fn are_met<'a>(
    intermediates: impl Iterator<Item = (&'a Policies<'a>, bool)>,
    end_entity: &'a Policies<'a>,
) -> bool {
    let (mut until_required, mut until_no_mapping, mut until_no_any) =
        (u64::MAX, u64::MAX, u64::MAX);
    let mut expected = BTreeSet::from([ANY_POLICY]);
    let mut all_have_policies = true;
    for (policies, is_self_issued) in intermediates {
        let valid = policies.valid(&expected, until_no_any > 0 || is_self_issued);
        expected = valid.clone();
        for (from, _) in &policies.mappings {
            expected.remove(from);
        }
        all_have_policies &= !policies.asserted.is_empty();
        if all_have_policies && until_no_mapping > 0 {
            for &(from, to) in &policies.mappings {
                if from == ANY_POLICY || to == ANY_POLICY {
                    return false;
                }
                if valid.contains(from) || valid.contains(ANY_POLICY) {
                    expected.insert(to);
                }
            }
        }
        for (left, limit) in [
            (&mut until_required, policies.require_after),
            (&mut until_no_mapping, policies.inhibit_mapping_after),
            (&mut until_no_any, policies.inhibit_any_after),
        ] {
            let counted = left.saturating_sub(u64::from(!is_self_issued));
            *left = counted.min(limit.unwrap_or(u64::MAX));
        }
    }
    let is_required = until_required <= 1 || end_entity.require_after == Some(0);
    !is_required || !end_entity.valid(&expected, until_no_any > 0).is_empty()
}

impl<'a> Policies<'a> {
    /// The policies that are valid down to this certificate, given those that its issuer allows.
    fn valid(&self, expected: &BTreeSet<&'a [u8]>, any_counts: bool) -> BTreeSet<&'a [u8]> {
        let is_expected = |policy: &&[u8]| {
            *policy != ANY_POLICY && (expected.contains(*policy) || expected.contains(ANY_POLICY))
        };
        let mut valid: BTreeSet<_> = self.asserted.iter().copied().filter(is_expected).collect();
        if any_counts && self.asserted.contains(ANY_POLICY) {
            valid.extend(expected);
        }
        valid
    }
}
