//! Positions in a log, identified by content: indexes, terms and IDs all repeat after a restore.
//!
//! Every request has an ID that no other entry has, in any history. An entry with one is an
//! *anchor*: by raft's log matching property, two logs that share it are equal up to there. The
//! digest of a position covers the last anchor and the entries after it, so it identifies the whole
//! history, and is the same for all archivers wherever they started.
//!
//! An anchor from which a secret was removed keeps the digest of the original, so digests do not
//! depend on who removed it, if anyone.

use std::fmt;

use aws_lc_rs::hmac;

use etcd_base::pb::archivepb::Redaction;
use etcd_base::pb::raftpb::Entry;
use etcd_core::machine::{Request, entry_digest};

/// Identifies an entry together with all entries before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Digest(pub u64);

impl Digest {
    /// The digest of the entry that follows this position.
    pub(super) fn then(
        self,
        entry: &Entry,
        request: Option<&Request>,
        redactions: &[Redaction],
    ) -> Self {
        Self(if is_anchor(request) {
            redaction_of(entry, redactions).map_or_else(|| entry_digest(0, entry), |it| it.digest)
        } else {
            entry_digest(self.0, entry)
        })
    }

    fn truncating(hash: &[u8]) -> Self {
        let mut first = [0; 8];
        first.copy_from_slice(&hash[..8]);
        Self(u64::from_be_bytes(first))
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// Keys the digests in the names of an encrypted timeline, with which a reader of the store could
/// otherwise test guesses of an entry. Every log file of the timeline contains it. The default, for
/// an unencrypted timeline, changes no digest.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct DigestKey(Option<[u8; 32]>);

impl DigestKey {
    pub(super) fn random() -> Self {
        Self(Some(rand::random()))
    }

    /// `None`: the length does not fit the kind of timeline.
    pub(super) fn from_bytes(bytes: &[u8], is_encrypted: bool) -> Option<Self> {
        if is_encrypted {
            Some(Self(Some(bytes.try_into().ok()?)))
        } else {
            bytes.is_empty().then(Self::default)
        }
    }

    pub(super) fn as_bytes(&self) -> &[u8] {
        self.0.as_ref().map_or(&[], |key| key)
    }

    /// The digest as it appears in names.
    pub(super) fn apply(self, digest: Digest) -> Digest {
        let Some(key) = self.0 else { return digest };
        let key = hmac::Key::new(hmac::HMAC_SHA256, &key);
        Digest::truncating(hmac::sign(&key, &digest.0.to_be_bytes()).as_ref())
    }
}

impl fmt::Debug for DigestKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("DigestKey")
    }
}

pub(super) fn redaction_of(entry: &Entry, redactions: &[Redaction]) -> Option<Redaction> {
    let at = redactions.binary_search_by_key(&entry.index, |it| it.index);
    at.ok().map(|at| redactions[at])
}

/// Whether no other history can have an entry with this request.
pub(super) fn is_anchor(request: Option<&Request>) -> bool {
    request.is_some_and(|request| request.header.id != 0)
}

/// The end of a log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LogPosition {
    /// The last entry.
    pub index: u64,
    /// The last anchor. 0: none was seen, so the digest cannot be computed again.
    pub anchor: u64,
    pub digest: Digest,
}

impl LogPosition {
    /// The position as it appears in names.
    pub(super) fn keyed(self, key: DigestKey) -> Self {
        let digest = key.apply(self.digest);
        Self { digest, ..self }
    }

    pub(super) fn then(
        self,
        entry: &Entry,
        request: Option<&Request>,
        redactions: &[Redaction],
    ) -> Self {
        Self {
            index: entry.index,
            anchor: if is_anchor(request) {
                entry.index
            } else {
                self.anchor
            },
            digest: self.digest.then(entry, request, redactions),
        }
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;
    use etcd_base::pb::archivepb::FollowResponse;
    use etcd_core::machine::redact;

    #[test]
    fn a_login_keeps_the_digest_that_earlier_releases_have_archived() {
        let entry = Entry {
            term: 2,
            index: 9,
            data: b"\xa2\x06\x02\x08\x07\xa2\x3f\x06\x0a\x01u\x1a\x01t"[..].into(),
            ..Entry::default()
        };
        let mut response = FollowResponse {
            entries: vec![entry.encode_to_vec().into()],
            ..FollowResponse::default()
        };
        redact(&mut response);
        let redacted = Entry::decode(response.entries[0].clone()).unwrap();
        assert_ne!(redacted, entry);
        for (entry, redactions) in [(entry, Vec::new()), (redacted, response.redactions)] {
            let digest = Digest(5).then(&entry, Request::of_entry(&entry).as_ref(), &redactions);
            assert_eq!(digest.to_string(), "7e06759f79100b61");
        }
    }
}
