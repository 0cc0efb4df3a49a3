//! Names in certificates, and name constraints of CAs.

use std::borrow::Cow;
use std::fmt;
use std::mem::discriminant;
use std::net::IpAddr;

use x509_parser::asn1_rs::{Any, FromDer as _};
use x509_parser::extensions::GeneralName;

use super::der::{contents, elements};
use super::{Malformed, VerificationError};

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
    /// Parses a name; `None` if its type is irrelevant for trust.
    pub(super) fn read(name: &GeneralName<'a>) -> Result<Option<Self>, Malformed> {
        Ok(match *name {
            GeneralName::DNSName(name) if name.is_ascii() => Some(Self::Dns(name)),
            GeneralName::RFC822Name(name) if name.is_ascii() => Some(Self::Email(name)),
            GeneralName::URI(name) if name.is_ascii() => Some(Self::Uri(name)),
            GeneralName::IPAddress(bytes) => Some(Self::Address(bytes)),
            GeneralName::DNSName(_)
            | GeneralName::RFC822Name(_)
            | GeneralName::URI(_)
            | GeneralName::Invalid(..) => {
                return Err(Malformed("malformed subject alternative name"));
            }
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

    /// Whether it is an address of invalid length.
    pub(super) fn is_malformed_address(&self) -> bool {
        matches!(self, Self::Address(bytes) if address(bytes).is_none())
    }

    /// The part that constraints apply to; for e-mail addresses and URIs, the domain.
    fn domain(&self) -> Option<Cow<'a, str>> {
        let domain = match *self {
            Self::Dns(name) => Cow::Borrowed(name),
            Self::Email(mailbox) => Cow::Borrowed(split_mailbox(mailbox)?.1),
            Self::Uri(uri) => match url::Url::parse(uri).ok()?.host()? {
                url::Host::Domain(domain) => Cow::Owned(domain.to_owned()),
                _ => return None,
            },
            Self::Address(_) => return None,
        };
        is_domain(&domain).then_some(domain)
    }

    /// Whether this subtree contains a name.
    fn contains(&self, name: &Name<'_>) -> bool {
        match (*self, *name) {
            _ if discriminant(self) != discriminant(name) => false,
            (Self::Address(tree), Name::Address(address)) => {
                let (network, mask) = tree.split_at(tree.len() / 2);
                network.len() == address.len()
                    && (network.iter().zip(mask).zip(address))
                        .all(|((network, mask), address)| network & mask == address & mask)
            }
            (Self::Email(tree), Name::Email(mailbox)) if tree.contains('@') => {
                match (split_mailbox(tree), split_mailbox(mailbox)) {
                    (Some((local, domain)), Some((other_local, other_domain))) => {
                        local == other_local && domain.eq_ignore_ascii_case(other_domain)
                    }
                    _ => false,
                }
            }
            (Self::Dns(tree) | Self::Email(tree) | Self::Uri(tree), _) => {
                name.domain().is_some_and(|domain| is_below(&domain, tree))
            }
            _ => false,
        }
    }

    /// Whether this excluded subtree may contain a name matched by a wildcard.
    fn may_contain(&self, wildcard: &Name<'_>) -> bool {
        let (Self::Dns(tree), Name::Dns(name)) = (*self, *wildcard) else {
            return false;
        };
        let behind_first =
            |name: &'_ str| name.find('.').map(|dot| name[dot..].to_ascii_lowercase());
        name.starts_with('*')
            && behind_first(name).is_some_and(|rest| behind_first(tree) == Some(rest))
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

pub(super) fn address(bytes: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from))
        .ok()
}

/// Splits an e-mail address. Quoted local parts are not supported.
fn split_mailbox(mailbox: &str) -> Option<(&str, &str)> {
    let (local, domain) = mailbox.split_once('@')?;
    let is_plain =
        |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-/=?^_`{|}~.".contains(&byte);
    (!local.is_empty() && local.bytes().all(is_plain)).then_some((local, domain))
}

/// Whether a domain has valid syntax; as lenient as Go's library.
fn is_domain(name: &str) -> bool {
    let is_label =
        |label: &str| !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_graphic());
    name.is_empty() || name.split('.').all(is_label)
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

/// Constraints on names in the certificates below a CA.
#[derive(Debug)]
pub(super) struct Constraints<'a> {
    permitted: Vec<Name<'a>>,
    excluded: Vec<Name<'a>>,
}

impl<'a> Constraints<'a> {
    /// Parses the extension; also returns whether all of it is supported.
    pub(super) fn read(value: &'a [u8]) -> Result<(Self, bool), Malformed> {
        let malformed = || Malformed("invalid NameConstraints extension");
        let mut lists = [Vec::new(), Vec::new()];
        let mut unknown = 0;
        let mut rest = contents(value)?;
        while let [tag, ..] = *rest {
            let (behind, trees) = Any::from_der(rest).map_err(|_| malformed())?;
            rest = behind;
            // Permitted subtrees are tagged [0], excluded ones [1].
            let list = lists
                .get_mut(usize::from(tag ^ 0xa0))
                .ok_or_else(malformed)?;
            for tree in elements(trees.data)? {
                let (_, name) = GeneralName::from_der(tree).map_err(|_| malformed())?;
                match Name::read(&name)? {
                    Some(name) if is_tree(&name) => list.push(name),
                    Some(_) => return Err(malformed()),
                    None => unknown += 1,
                }
            }
        }
        let [permitted, excluded] = lists;
        if permitted.len() + excluded.len() + unknown == 0 {
            return Err(malformed());
        }
        Ok((
            Self {
                permitted,
                excluded,
            },
            unknown == 0,
        ))
    }

    /// Checks a name in a certificate below the CA.
    pub(super) fn check(&self, name: &Name<'_>) -> Result<(), VerificationError> {
        let rejected = |why: String| {
            Err(VerificationError::Unfit(format!(
                "a root or intermediate certificate is not authorized to sign for this name: {why}"
            )))
        };
        if !matches!(name, Name::Address(_)) && name.domain().is_none() {
            return rejected(format!("cannot parse {name}"));
        }
        let alike = self.permitted.iter();
        let mut alike = alike
            .filter(|tree| discriminant(*tree) == discriminant(name))
            .peekable();
        if alike.peek().is_some() && !alike.any(|tree| tree.contains(name)) {
            return rejected(format!("{name} is not permitted by any constraint"));
        }
        let mut excluded = self.excluded.iter();
        match excluded.find(|tree| tree.contains(name) || tree.may_contain(name)) {
            Some(_) => rejected(format!("{name} is excluded by a constraint")),
            None => Ok(()),
        }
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
            is_domain(name.strip_prefix('.').unwrap_or(name))
        }
    }
}
