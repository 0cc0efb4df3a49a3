//! Removes the secrets that a replay does not need from entries that go to an archive (ADR 32).
//!
//! These are the token of a login, and passwords in clear text, which upstream etcd leaves in some
//! entries. Password hashes are part of the state.

use aws_lc_rs::digest::{self, SHA256};
use prost::Message;

use super::{Command, Request};
use etcd_base::pb::archivepb::{FollowResponse, Redaction};
use etcd_base::pb::lenient;
use etcd_base::pb::raftpb::Entry;

/// The field numbers of the commands that [`without_secrets`] changes. Decoding all others would be
/// wasted.
const FIELDS_WITH_SECRETS: [u64; 3] = [1012, 1100, 1103];

/// The digest of an entry, chained to the digest `before` it.
pub fn entry_digest(before: u64, entry: &Entry) -> u64 {
    let mut hash = digest::Context::new(&SHA256);
    for number in [before, entry.index, entry.term, entry.entry_type() as u64] {
        hash.update(&number.to_be_bytes());
    }
    hash.update(&entry.data);
    let mut first = [0; 8];
    first.copy_from_slice(&hash.finish().as_ref()[..8]);
    u64::from_be_bytes(first)
}

/// Removes the secrets from a response's entries, and adds the digests that these had. Doing it
/// again changes nothing.
pub fn redact(response: &mut FollowResponse) {
    for encoded in &mut response.entries {
        if let Ok(mut entry) = Entry::decode(encoded.clone())
            && let Some(request) = without_secrets(&entry)
        {
            response.redactions.push(Redaction {
                index: entry.index,
                digest: entry_digest(0, &entry),
            });
            entry.data = request.to_data();
            *encoded = entry.encode_to_vec().into();
        }
    }
}

/// Returns the entry's request with its secrets removed, or `None` if it has none.
fn without_secrets(entry: &Entry) -> Option<Request> {
    let mut fields = lenient::fields(&entry.data)?.into_iter();
    fields.find(|(number, _)| FIELDS_WITH_SECRETS.contains(number))?;
    let original = Request::of_entry(entry)?;
    let mut request = original.clone();
    match &mut request.command {
        Command::Authenticate(login) => {
            login.simple_token.clear();
            login.password.clear();
        }
        Command::AuthUserAdd(add) => add.password.clear(),
        Command::AuthUserChangePassword(change) => change.password.clear(),
        _ => {}
    }
    (request != original).then_some(request)
}
