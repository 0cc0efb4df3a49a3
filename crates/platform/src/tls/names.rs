//! Names in certificates, and name constraints of CAs.

use std::borrow::Cow;
use std::fmt;
use std::mem::discriminant;
use std::net::IpAddr;

use super::VerificationError;
use super::certificate_der::{Der, SEQUENCE};
use super::name_syntax::{is_domain, split_mailbox, uri_domain, uri_host};

const EMAIL: u8 = 0x81;
const DNS: u8 = 0x82;
pub(super) const URI: u8 = 0x86;
const ADDRESS: u8 = 0x87;

/// A subject alternative name, or a subtree of names in a constraint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Name<'a> {
    Dns(&'a str),
    Email(&'a str),
    Uri(&'a str),
    /// 4 or 16 bytes; in a constraint, followed by a mask of the same length.
    Address(&'a [u8]),
}

impl<'a> Name<'a> {
    /// Reads a `GeneralName`; `Some(None)` if its type is irrelevant for trust.
    pub(super) fn read(der: &mut Der<'a>) -> Option<Option<Self>> {
        let (tag, bytes) = der.any()?;
        let text = str::from_utf8(bytes).ok().filter(|text| text.is_ascii());
        Some(match tag {
            DNS => Some(Self::Dns(text?)),
            EMAIL => Some(Self::Email(text?)),
            URI => Some(Self::Uri(text?)),
            ADDRESS => Some(Self::Address(bytes)),
            _ => None,
        })
    }

    /// A DNS name or IP address as text.
    pub(super) fn host(&self) -> Option<String> {
        match self {
            Self::Dns(name) => Some((*name).to_owned()),
            Self::Address(bytes) => Some(address(bytes)?.to_string()),
            _ => None,
        }
    }

    /// Whether it may be a subject alternative name. The syntax of the other types only matters
    /// under constraints.
    pub(super) fn is_well_formed(&self) -> bool {
        match self {
            Self::Address(bytes) => address(bytes).is_some(),
            Self::Uri(uri) => uri_host(uri).is_some(),
            Self::Dns(_) | Self::Email(_) => true,
        }
    }

    /// The part that constraints apply to; for e-mail addresses and URIs, the domain.
    fn domain(&self) -> Option<Cow<'a, str>> {
        let domain = match *self {
            Self::Dns(name) => Cow::Borrowed(name),
            Self::Email(mailbox) => Cow::Borrowed(split_mailbox(mailbox)?.1),
            Self::Uri(uri) => Cow::Owned(uri_domain(uri)?),
            Self::Address(_) => return None,
        };
        is_domain(&domain).then_some(domain)
    }
}

impl fmt::Display for Name<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Dns(name) => write!(f, "DNS name {name:?}"),
            Self::Email(name) => write!(f, "email address {name:?}"),
            Self::Uri(name) => write!(f, "URI {name:?}"),
            Self::Address(_) => write!(f, "IP address {:?}", self.host().unwrap_or_default()),
        }
    }
}

/// An IPv4-mapped address is returned as IPv4.
pub(super) fn address(bytes: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    let any = v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from));
    any.ok().map(|address| address.to_canonical())
}

/// Whether a domain is in a subtree. If that starts with a dot, the domain itself is excluded.
fn is_below(name: &str, tree: &str) -> bool {
    let Some(start) = name.len().checked_sub(tree.len()) else {
        return false;
    };
    let (before, end) = name.split_at(start);
    let at_label = before.is_empty() || before.ends_with('.') || tree.starts_with('.');
    tree.is_empty() || at_label && end.eq_ignore_ascii_case(tree)
}

/// Whether a wildcard may stand for the top of a subtree.
fn may_match(wildcard: &str, tree: &str) -> bool {
    let behind_first = |name: &str| name.find('.').map(|dot| name[dot..].to_ascii_lowercase());
    wildcard.starts_with('*')
        && behind_first(wildcard).is_some_and(|rest| behind_first(tree) == Some(rest))
}

/// Whether a network, which is an address followed by its mask, contains an address of the same
/// length.
fn is_in_network(address: &[u8], network: &[u8]) -> bool {
    fn unmapped(address: &[u8]) -> &[u8] {
        const MAPPED: &[u8] = &[0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff];
        address.strip_prefix(MAPPED).unwrap_or(address)
    }
    let (address, base) = (unmapped(address), unmapped(&network[..address.len()]));
    let mask = &network[network.len() - base.len()..];
    let mut bytes = base.iter().zip(address).zip(mask);
    base.len() == address.len() && bytes.all(|((base, byte), mask)| (base ^ byte) & mask == 0)
}

/// Whether a list of subtrees covers an address. Like Go, this only consults the nearest of the
/// outermost networks, which makes a difference if the address of a network has bits outside its
/// mask.
fn covers_address(trees: &[Name<'_>], address: &[u8]) -> bool {
    let length = address.len();
    let networks = trees.iter().filter_map(|tree| match *tree {
        Name::Address(network) if network.len() == 2 * length => Some(network),
        _ => None,
    });
    let mut networks: Vec<_> = networks.collect();
    networks.sort_unstable();
    networks.dedup_by(|inner, outer| {
        let (first, mask) = inner.split_at(length);
        let last: Vec<_> = first
            .iter()
            .zip(mask)
            .map(|(it, mask)| it | !mask)
            .collect();
        is_in_network(first, outer) && is_in_network(&last, outer)
    });
    let above = networks.partition_point(|network| network[..length] <= *address);
    let nearest = networks.get(above.saturating_sub(1));
    nearest.is_some_and(|network| is_in_network(address, network))
}

/// Whether a list of subtrees covers a name; `None` if the name is malformed. `in_part`: a wildcard
/// is covered as soon as one of the names that it stands for is.
fn covers(trees: &[Name<'_>], name: &Name<'_>, in_part: bool) -> Option<bool> {
    if let Name::Address(address) = name {
        return Some(covers_address(trees, address));
    }
    let domain = name.domain()?;
    Some(trees.iter().any(|tree| match (*tree, *name) {
        (Name::Email(tree), Name::Email(mailbox)) if tree.contains('@') => {
            let both = split_mailbox(tree).zip(split_mailbox(mailbox));
            both.is_some_and(|(one, other)| one.0 == other.0 && one.1.eq_ignore_ascii_case(other.1))
        }
        (Name::Dns(tree), Name::Dns(_))
        | (Name::Email(tree), Name::Email(_))
        | (Name::Uri(tree), Name::Uri(_)) => {
            is_below(&domain, tree) || in_part && may_match(&domain, tree)
        }
        _ => false,
    }))
}

/// Constraints on names in the certificates below a CA.
#[derive(Debug)]
pub(super) struct Constraints<'a> {
    permitted: Vec<Name<'a>>,
    excluded: Vec<Name<'a>>,
}

impl<'a> Constraints<'a> {
    /// Parses the extension; also returns whether all of it is supported.
    pub(super) fn read(mut value: Der<'a>) -> Option<(Self, bool)> {
        let mut fields = value.enter(SEQUENCE)?;
        let mut read = |tag| {
            let trees = fields.enter_optional(tag)?;
            trees.all(|trees| Name::read(&mut trees.enter(SEQUENCE)?))
        };
        let (permitted, excluded) = (read(0xa0)?, read(0xa1)?);
        let all = || permitted.iter().chain(&excluded);
        let is_valid = value.is_empty()
            && fields.is_empty()
            && all().next().is_some()
            && all().flatten().all(is_tree);
        let are_all_known = all().all(Option::is_some);
        let constraints = Self {
            permitted: permitted.into_iter().flatten().collect(),
            excluded: excluded.into_iter().flatten().collect(),
        };
        is_valid.then_some((constraints, are_all_known))
    }

    /// Checks a name in a certificate below the CA.
    pub(super) fn check(&self, name: &Name<'_>) -> Result<(), VerificationError> {
        let mut permitted = self.permitted.iter();
        let is_restricted = permitted.any(|tree| discriminant(tree) == discriminant(name));
        let is_permitted = covers(&self.permitted, name, false);
        let why = match is_permitted.zip(covers(&self.excluded, name, true)) {
            None => format!("cannot parse {name}"),
            Some((false, _)) if is_restricted => {
                format!("{name} is not permitted by any constraint")
            }
            Some((_, true)) => format!("{name} is excluded by a constraint"),
            Some(_) => return Ok(()),
        };
        Err(VerificationError::Unfit(format!(
            "a root or intermediate certificate is not authorized to sign for this name: {why}"
        )))
    }
}

/// Whether a name is valid as a subtree.
fn is_tree(name: &Name<'_>) -> bool {
    match *name {
        Name::Address(bytes) => {
            let mask = &bytes[bytes.len() / 2..];
            let bits = mask
                .iter()
                .flat_map(|byte| (0..8).rev().map(move |bit| byte >> bit & 1));
            matches!(bytes.len(), 8 | 32) && bits.is_sorted_by(|a, b| a >= b)
        }
        Name::Email(name) if name.contains('@') => split_mailbox(name).is_some(),
        Name::Uri(name) if name.parse::<IpAddr>().is_ok() => false,
        Name::Dns(name) | Name::Email(name) | Name::Uri(name) => {
            name != "." && is_domain(name.strip_prefix('.').unwrap_or(name))
        }
    }
}
