//! Decides whether another member has the same history as this one.
//!
//! Logs that continue from different snapshots have entries with the same indexes and terms, which raft treats as
//! identical. Members therefore tell each other from which snapshot their cluster was restored, in a header that etcd
//! ignores.
//!
//! Logs written by upstream etcd or an older release have no restore ID. Such a member belongs to the cluster if it has
//! published itself there, because a restore clears what was published. Only members that know their own restore ID can
//! check that, so the others trust them once they have been accepted.

use bytes::Bytes;
use http::header::{HeaderMap, HeaderName, HeaderValue};
use http::{Request, Uri};

use etcd_base::types::RestoreId;

pub const RESTORE_ID: HeaderName = HeaderName::from_static("x-etcd-restore-id");
/// Sent by a member that does not know.
const UNKNOWN: HeaderValue = HeaderValue::from_static("unknown");

/// The header of a member with this restore ID.
pub fn header(restore_id: Option<RestoreId>) -> HeaderValue {
    let known = restore_id.and_then(|id| HeaderValue::try_from(id.to_string()).ok());
    known.unwrap_or(UNKNOWN)
}

/// A GET request to another member that also asks for its restore ID.
pub fn question(path: &'static str) -> Request<Bytes> {
    let mut request = Request::new(Bytes::new());
    *request.uri_mut() = Uri::from_static(path);
    request.headers_mut().insert(RESTORE_ID, UNKNOWN);
    request
}

/// The restore ID in the headers of another member, if it knows one.
pub fn known_restore_id(headers: &HeaderMap) -> Option<RestoreId> {
    let text = headers.get(RESTORE_ID)?.to_str().ok()?;
    u64::from_str_radix(text, 16).ok().map(RestoreId)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Data {
    Same,
    Other,
    /// Only the other member can decide.
    Unknown,
}

/// Compares the data of this member with that of a sender. `is_published`: the sender has published itself in this member's
/// cluster.
pub(super) fn compare(own: Option<RestoreId>, sender: &HeaderMap, is_published: bool) -> Data {
    // etcd does not know its own either.
    if !sender.contains_key(RESTORE_ID) {
        return Data::Same;
    }
    match (own, known_restore_id(sender)) {
        (Some(RestoreId::ANY), _) | (_, Some(RestoreId::ANY)) => Data::Same,
        (Some(own), Some(other)) if own == other => Data::Same,
        (Some(_), None) if is_published => Data::Same,
        (Some(_), _) => Data::Other,
        (None, None) => Data::Same,
        (None, Some(_)) => Data::Unknown,
    }
}

/// Whether a sender is known to have the same history as this member.
pub fn has_same_data(own: Option<RestoreId>, sender: &HeaderMap, is_published: bool) -> bool {
    compare(own, sender, is_published) == Data::Same
}

/// Whether a member that has responded has a different history from this one, which has never run.
pub fn has_other_data(own: Option<RestoreId>, headers: &HeaderMap) -> bool {
    compare(own, headers, false) == Data::Other
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_members_of_one_restore_have_the_same_data() {
        let restored = |id| Some(RestoreId(id));
        let headers = |id| HeaderMap::from_iter([(RESTORE_ID, header(id))]);
        assert_eq!(known_restore_id(&headers(restored(0xab))), restored(0xab));
        for (own, other, is_published, expected) in [
            (restored(7), restored(7), false, Data::Same),
            (restored(0), restored(0), false, Data::Same),
            (restored(7), restored(8), true, Data::Other),
            (restored(0), restored(7), true, Data::Other),
            (restored(7), None, true, Data::Same),
            (restored(7), None, false, Data::Other),
            (None, restored(7), true, Data::Unknown),
            (None, None, false, Data::Same),
            (Some(RestoreId::ANY), restored(7), false, Data::Same),
            (restored(7), Some(RestoreId::ANY), false, Data::Same),
            (Some(RestoreId::ANY), None, false, Data::Same),
            (None, Some(RestoreId::ANY), false, Data::Same),
        ] {
            let found = compare(own, &headers(other), is_published);
            assert_eq!(found, expected, "{own:?} {other:?} {is_published}");
        }
        let etcd = HeaderMap::new();
        assert_eq!(compare(restored(7), &etcd, false), Data::Same);
    }
}
