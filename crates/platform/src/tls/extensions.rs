//! The extensions of a certificate. As in Go, a known one must be well-formed even if it does not
//! affect trust.

use std::collections::HashSet;

use super::Malformed;
use super::certificate_der::{Der, INTEGER, OCTET_STRING, OID, SEQUENCE};
use super::names::{Constraints, Name, URI};
use super::policy::Policies;

const AUTHORITY_INFO_ACCESS: &[u8] = &[0x2b, 0x06, 0x01, 0x05, 0x05, 0x07, 0x01, 0x01];

/// What the extensions say; the default is what holds without any.
#[derive(Debug, Default)]
pub(super) struct Extensions<'a> {
    /// Subject alternative names.
    pub(super) names: Vec<Name<'a>>,
    /// Their extension, if there is one.
    pub(super) encoded_names: Option<&'a [u8]>,
    /// Constraints on names in the certificates below this one.
    pub(super) constraints: Option<Constraints<'a>>,
    pub(super) policies: Policies<'a>,
    /// Distinguishes certificates with the same name.
    pub(super) key_id: &'a [u8],
    pub(super) issuer_key_id: &'a [u8],
    pub(super) is_authority: Option<bool>,
    pub(super) intermediates_max: Option<u64>,
    /// The key has usages, and signing certificates is not among them.
    pub(super) must_not_sign: bool,
    /// Extended key usages; empty: all.
    pub(super) purposes: Vec<&'a [u8]>,
    pub(super) has_unknown_critical: bool,
}

impl<'a> Extensions<'a> {
    pub(super) fn read(list: Der<'a>) -> Result<Self, Malformed> {
        let list = list.all(|list| {
            let mut fields = list.enter(SEQUENCE)?;
            Some((fields.oid()?, fields.flag()?, fields.enter(OCTET_STRING)?))
        });
        let (mut all, mut seen) = (Self::default(), HashSet::new());
        for (oid, is_critical, value) in list.ok_or(Malformed("malformed extension"))? {
            if !seen.insert(oid) {
                return Err(Malformed("certificate contains duplicate extension"));
            }
            let (read, error) = match oid {
                [0x55, 0x1d, 14 | 35] if is_critical => {
                    (None, "key identifier incorrectly marked critical")
                }
                AUTHORITY_INFO_ACCESS if is_critical => {
                    (None, "authority info access incorrectly marked critical")
                }
                AUTHORITY_INFO_ACCESS => (authority_access(value), "invalid authority info access"),
                [0x55, 0x1d, 14] => (all.key_id(value), "invalid subject key identifier"),
                [0x55, 0x1d, 15] => (all.key_usage(value), "invalid key usage"),
                [0x55, 0x1d, 17] => (
                    all.names(value, is_critical),
                    "invalid subject alternative names",
                ),
                [0x55, 0x1d, 19] => (all.basic_constraints(value), "invalid basic constraints"),
                [0x55, 0x1d, 30] => (
                    all.constraints(value, is_critical),
                    "invalid NameConstraints extension",
                ),
                [0x55, 0x1d, 31] => (
                    distribution_points(value),
                    "invalid CRL distribution points",
                ),
                [0x55, 0x1d, 32] => (all.policies(value), "invalid certificate policies"),
                [0x55, 0x1d, 33] => (
                    all.policy_mappings(value),
                    "invalid policy mappings extension",
                ),
                [0x55, 0x1d, 35] => (all.issuer_key_id(value), "invalid authority key identifier"),
                [0x55, 0x1d, 36] => (
                    all.policy_constraints(value),
                    "invalid policy constraints extension",
                ),
                [0x55, 0x1d, 37] => (all.purposes(value), "invalid extended key usages"),
                [0x55, 0x1d, 54] => (
                    all.inhibit_any_policy(value),
                    "invalid inhibit any policy extension",
                ),
                _ => {
                    all.has_unknown_critical |= is_critical;
                    continue;
                }
            };
            read.ok_or(Malformed(error))?;
        }
        Ok(all)
    }

    fn key_id(&mut self, mut value: Der<'a>) -> Option<()> {
        self.key_id = value.take(OCTET_STRING)?;
        Some(())
    }

    fn issuer_key_id(&mut self, mut value: Der<'a>) -> Option<()> {
        self.issuer_key_id = value.enter(SEQUENCE)?.enter_optional(0x80)?.0;
        Some(())
    }

    fn key_usage(&mut self, mut value: Der<'a>) -> Option<()> {
        const DEFINED: u16 = 0xff80;
        const SIGN_CERTIFICATES: u16 = 0x0400;
        let (_, bytes) = value.bits()?;
        let usages = u16::from_be_bytes([0, 1].map(|at| bytes.get(at).copied().unwrap_or(0)));
        self.must_not_sign = usages & DEFINED != 0 && usages & SIGN_CERTIFICATES == 0;
        Some(())
    }

    fn purposes(&mut self, mut value: Der<'a>) -> Option<()> {
        self.purposes = value.enter(SEQUENCE)?.all(Der::oid)?;
        Some(())
    }

    fn basic_constraints(&mut self, mut value: Der<'a>) -> Option<()> {
        let mut fields = value.enter(SEQUENCE)?;
        self.is_authority = Some(fields.flag()?);
        if fields.is_at(INTEGER) {
            self.intermediates_max = Some(fields.number(INTEGER)?.try_into().ok()?);
        }
        Some(())
    }

    fn names(&mut self, mut value: Der<'a>, is_critical: bool) -> Option<()> {
        self.encoded_names = Some(value.0);
        let names = value.enter(SEQUENCE)?.all(Name::read)?;
        self.names = names.into_iter().flatten().collect();
        self.has_unknown_critical |= is_critical && self.names.is_empty();
        self.names.iter().all(Name::is_well_formed).then_some(())
    }

    fn constraints(&mut self, value: Der<'a>, is_critical: bool) -> Option<()> {
        let (constraints, are_all_known) = Constraints::read(value)?;
        self.constraints = Some(constraints);
        self.has_unknown_critical |= is_critical && !are_all_known;
        Some(())
    }

    fn policies(&mut self, mut value: Der<'a>) -> Option<()> {
        let list = value.enter(SEQUENCE)?;
        let list = list.all(|list| list.enter(SEQUENCE)?.long_oid())?;
        let mut list = list.into_iter();
        list.all(|it| self.policies.asserted.insert(it))
            .then_some(())
    }

    fn policy_mappings(&mut self, mut value: Der<'a>) -> Option<()> {
        self.policies.mappings = value.enter(SEQUENCE)?.all(|list| {
            let mut pair = list.enter(SEQUENCE)?;
            Some((pair.take(OID)?, pair.take(OID)?))
        })?;
        Some(())
    }

    /// Negative numbers are ignored, here and below.
    fn policy_constraints(&mut self, mut value: Der<'a>) -> Option<()> {
        let mut fields = value.enter(SEQUENCE)?;
        if fields.is_at(0x80) {
            self.policies.require_after = fields.number(0x80)?.try_into().ok();
        }
        if fields.is_at(0x81) {
            self.policies.inhibit_mapping_after = fields.number(0x81)?.try_into().ok();
        }
        Some(())
    }

    fn inhibit_any_policy(&mut self, mut value: Der<'a>) -> Option<()> {
        self.policies.inhibit_any_after = value.number(INTEGER)?.try_into().ok();
        Some(())
    }
}

fn distribution_points(mut value: Der<'_>) -> Option<()> {
    let points = value.enter(SEQUENCE)?.all(|points| {
        let mut point = points.enter(SEQUENCE)?;
        if point.is_at(0xa0) {
            let mut names = point.enter(0xa0)?.enter(0xa0)?;
            while names.is_at(URI) {
                names.any()?;
            }
        }
        Some(())
    });
    points.map(drop)
}

fn authority_access(mut value: Der<'_>) -> Option<()> {
    let locations = value.enter(SEQUENCE)?.all(|list| {
        let mut fields = list.enter(SEQUENCE)?;
        fields.oid()?;
        fields.enter_optional(URI)
    });
    locations.map(drop)
}
