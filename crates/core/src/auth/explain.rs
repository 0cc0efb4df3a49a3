//! Explains why an access is permitted or denied.

use bytes::Bytes;

use super::ranges::{Ranges, reaches};
use super::rights::{Access, interval};
use super::{Auth, AuthError, ROOT};
use etcd_base::pb::authpb::Permission;

/// The reasons for a verdict.
#[derive(Debug, PartialEq)]
pub struct Explanation<'a> {
    /// Permissions that include some of the keys, each with its role.
    pub permissions: Vec<(&'a str, &'a Permission)>,
    /// The first key that is not permitted. `None` if the access is permitted.
    pub missing: Option<Bytes>,
}

impl Auth {
    /// The first of a user's roles that permits access to a key.
    pub fn permitting_role(
        &self,
        user: &str,
        access: Access,
        key: &Bytes,
    ) -> Result<Option<&str>, AuthError> {
        for role in self.user(user)? {
            let roles = [(role.clone(), self.role(role).unwrap_or_default())];
            if role == ROOT
                || explain(&roles, access, key, &Bytes::new())
                    .missing
                    .is_none()
            {
                return Ok(Some(role));
            }
        }
        Ok(None)
    }
}

/// Finds out whether roles permit access to a key or, with a range end, to all keys of a range.
pub fn explain<'a>(
    roles: &'a [(String, Vec<Permission>)],
    access: Access,
    key: &Bytes,
    range_end: &Bytes,
) -> Explanation<'a> {
    let end = match &range_end[..] {
        [] => Bytes::from([&key[..], &[0]].concat()),
        [0] => Bytes::new(),
        _ => range_end.clone(),
    };
    let permissions = roles.iter().flat_map(|(role, permissions)| {
        let of_role = permissions.iter().map(move |one| (role.as_str(), one));
        of_role.filter_map(|(role, one)| Some((role, one, interval(one, access)?)))
    });
    let some: Vec<_> = permissions
        .filter(|(.., (from, to))| !reaches(from, &end) && (to.is_empty() || to > key))
        .collect();
    let ranges: Ranges = some.iter().map(|(.., interval)| interval.clone()).collect();
    Explanation {
        missing: ranges.first_missing(key, &end),
        permissions: some.into_iter().map(|(role, one, _)| (role, one)).collect(),
    }
}
