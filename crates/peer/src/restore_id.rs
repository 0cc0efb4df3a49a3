//! The headers in which members tell each other from which snapshot their cluster was restored, and
//! into which directories. etcd ignores them.

use bytes::Bytes;
use http::header::{HeaderMap, HeaderName, HeaderValue};
use http::{Request, Uri};

use super::handshake::IS_NEW;
use etcd_base::types::RestoreId;
use etcd_core::reaction::directory_ids::DirectoryIds;
use etcd_core::reaction::handshake::{History, SenderFacts, compare};

pub const RESTORE_ID: HeaderName = HeaderName::from_static("x-etcd-restore-id");
const DIRECTORY_IDS: HeaderName = HeaderName::from_static("x-etcd-directory-ids");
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

pub fn name_directories(headers: &mut HeaderMap, ids: &DirectoryIds) {
    if let Ok(value) = HeaderValue::try_from(ids.to_string())
        && !value.is_empty()
    {
        headers.insert(DIRECTORY_IDS, value);
    }
}

pub fn named_directories(headers: &HeaderMap) -> DirectoryIds {
    let text = headers.get(DIRECTORY_IDS).and_then(|it| it.to_str().ok());
    DirectoryIds::parse(text.unwrap_or_default())
}

pub(super) fn sender(headers: &HeaderMap) -> SenderFacts {
    SenderFacts {
        is_upstream: !headers.contains_key(RESTORE_ID),
        restore_id: known_restore_id(headers),
        is_new: headers.contains_key(IS_NEW),
    }
}

/// Whether a sender is known to have the same history as this member.
pub fn has_same_data(own: Option<RestoreId>, headers: &HeaderMap, is_published: bool) -> bool {
    compare(own, sender(headers), is_published) == History::Same
}

/// Whether a member that has responded has a different history from this one, which has never run.
pub fn has_other_data(own: Option<RestoreId>, headers: &HeaderMap) -> bool {
    compare(own, sender(headers), false) == History::Other
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_restore_id_differs_from_a_missing_header() {
        for id in [Some(RestoreId(0xab)), None] {
            let sender = sender(&HeaderMap::from_iter([(RESTORE_ID, header(id))]));
            assert_eq!((sender.restore_id, sender.is_upstream), (id, false));
        }
        assert!(sender(&HeaderMap::new()).is_upstream);
    }
}
