//! Proof of membership, for peer ports that require no certificate (ADR 50).
//!
//! A request between members carries a proof: its sender's ID, the URL that it was sent to, and
//! their MAC under a key that only the sender has. The receiver has it confirmed at the peer URL
//! that is registered for that ID. No secret is shared, so a member whose data is corrupt can still
//! prove who it is.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::LazyLock;

use aws_lc_rs::constant_time::verify_slices_are_equal;
use aws_lc_rs::hmac;
use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, StatusCode};

use etcd_base::disk::{Access, Disk, read_file};
use etcd_base::types::MemberId;
use etcd_core::membership::{Member, Membership};
use etcd_platform::net::response::{HttpResponse, PLAIN_TEXT, error, ok};

/// Where a member confirms its own proofs.
pub const PROOF_PATH: &str = "/members/proof";
const PROOF: HeaderName = HeaderName::from_static("x-etcd-proof");
const PROOF_TO_CONFIRM: HeaderName = HeaderName::from_static("x-etcd-confirm");
/// A status would not do: any web server may have taken the address of a dead member.
const CONFIRMED: &str = "proof confirmed";
/// In the member directory.
const KEY_FILE: &str = "proof.key";

pub struct ProofKey([u8; 32]);

impl ProofKey {
    /// The key of this process, which a repair uses before the node exists.
    pub fn own() -> &'static Self {
        static OWN: LazyLock<ProofKey> = LazyLock::new(|| ProofKey(rand::random()));
        &OWN
    }

    /// Lets commands on this host act in the name of the running member. Not synced: the key ends
    /// with the process.
    pub fn save(&self, disk: &dyn Disk, member_dir: &Path) -> io::Result<()> {
        let file = disk.open(&member_dir.join(KEY_FILE), Access::Replace)?;
        file.write_at(&self.0, 0)
    }

    /// `None` if the member has saved none.
    pub fn load(disk: &dyn Disk, member_dir: &Path) -> io::Result<Option<Self>> {
        let content = read_file(disk, &member_dir.join(KEY_FILE))?;
        Ok(content.and_then(|it| it.try_into().ok()).map(Self))
    }

    /// Adds the proof to a request. It is valid only at `url`, so its receiver cannot use it
    /// elsewhere.
    pub fn sign(&self, headers: &mut HeaderMap, from: MemberId, url: &str) {
        let text = format!("{from} {url}");
        let mac = hmac::sign(&self.mac_key(), text.as_bytes());
        let proof = HeaderValue::try_from(format!("{} {text}", hex::encode(mac)).into_bytes());
        headers.extend(proof.map(|proof| (PROOF, proof)));
    }

    /// Serves [`PROOF_PATH`].
    pub fn confirm(&self, headers: &HeaderMap) -> HttpResponse {
        match headers.get(PROOF_TO_CONFIRM).and_then(Proof::parse) {
            Some(proof) if self.has_signed(&proof) => ok(PLAIN_TEXT, CONFIRMED),
            _ => error(StatusCode::CONFLICT, "the proof is not this member's"),
        }
    }

    pub(crate) fn has_signed(&self, proof: &Proof<'_>) -> bool {
        hmac::verify(&self.mac_key(), proof.text.as_bytes(), &proof.mac).is_ok()
    }

    fn mac_key(&self) -> hmac::Key {
        hmac::Key::new(hmac::HMAC_SHA256, &self.0)
    }
}

/// What a request claims.
pub(crate) struct Proof<'a> {
    pub(crate) from: MemberId,
    pub(crate) url: &'a str,
    mac: Vec<u8>,
    text: &'a str,
    header: &'a HeaderValue,
}

impl<'a> Proof<'a> {
    pub(crate) fn of(headers: &'a HeaderMap) -> Option<Self> {
        Self::parse(headers.get(PROOF)?)
    }

    fn parse(header: &'a HeaderValue) -> Option<Self> {
        let (mac, text) = str::from_utf8(header.as_bytes()).ok()?.split_once(' ')?;
        let (from, url) = text.split_once(' ')?;
        Some(Self {
            from: MemberId(u64::from_str_radix(from, 16).ok()?),
            url,
            mac: hex::decode(mac).ok()?,
            text,
            header,
        })
    }

    /// The request that asks its sender to confirm it.
    pub(crate) fn question(&self) -> http::Result<Request<Bytes>> {
        let request = Request::post(PROOF_PATH).header(PROOF_TO_CONFIRM, self.header);
        request.body(Bytes::new())
    }
}

pub(crate) fn is_confirmation(response: &Response<Bytes>) -> bool {
    response.status() == StatusCode::OK && response.body() == CONFIRMED
}

/// The last confirmed proof of each member. A member cannot confirm one while its only runtime
/// thread waits for a corrupt value.
#[derive(Default)]
pub(crate) struct ConfirmedProofs {
    proofs: BTreeMap<MemberId, Vec<u8>>,
    /// Members that are being replaced at their request. Between removal and addition, they have no
    /// registered URL.
    pub(crate) replaced: BTreeMap<MemberId, Member>,
}

impl ConfirmedProofs {
    pub(crate) fn contains(&mut self, proof: &Proof<'_>, membership: &Membership) -> bool {
        self.proofs
            .retain(|id, _| membership.member(*id).is_some() || self.replaced.contains_key(id));
        let known = self.proofs.get(&proof.from);
        known.is_some_and(|it| verify_slices_are_equal(it, proof.header.as_bytes()).is_ok())
    }

    /// The member to ask about a proof. One that is being replaced may have restarted, and so have
    /// a new key.
    pub(crate) fn sender(&self, proof: &Proof<'_>, membership: &Membership) -> Option<Member> {
        let registered = membership.member(proof.from);
        registered.or(self.replaced.get(&proof.from)).cloned()
    }

    pub(crate) fn insert(&mut self, proof: &Proof<'_>) {
        self.proofs
            .insert(proof.from, proof.header.as_bytes().to_vec());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_confirmed_proof_ends_with_the_membership_or_the_replacement() {
        let signed = |key| {
            let mut headers = HeaderMap::new();
            ProofKey([key; 32]).sign(&mut headers, MemberId(1), "http://a:1");
            headers
        };
        let (genuine, forged) = (signed(1), signed(2));
        let (genuine, forged) = (Proof::of(&genuine).unwrap(), Proof::of(&forged).unwrap());
        let member = Member {
            id: 1,
            ..Member::default()
        };
        let (with, without) = (
            Membership::from_iter([member.clone()]),
            Membership::default(),
        );
        let mut confirmed = ConfirmedProofs::default();
        confirmed.insert(&genuine);
        assert!(confirmed.contains(&genuine, &with) && !confirmed.contains(&forged, &with));
        assert_eq!(confirmed.sender(&forged, &without), None);
        confirmed.replaced.insert(MemberId(1), member.clone());
        assert_eq!(confirmed.sender(&forged, &without), Some(member));
        assert!(confirmed.contains(&genuine, &without));
        confirmed.replaced.clear();
        assert!(!confirmed.contains(&genuine, &without));
    }
}
