//! The key that identifies a host to the others. It never leaves the host, never expires and does
//! not depend on a CA.

use std::sync::Arc;

use aws_lc_rs::hmac;
use rcgen::{KeyPair, PublicKeyData};

use crate::{Error, sha256_hex};

#[derive(Clone)]
pub struct HostKey {
    pair: Arc<KeyPair>,
    id: String,
}

impl HostKey {
    pub fn generate() -> Result<Self, Error> {
        Ok(Self::new(KeyPair::generate_for(
            &rcgen::PKCS_ECDSA_P256_SHA256,
        )?))
    }

    pub(crate) fn from_pem(pem: &str) -> Result<Self, Error> {
        Ok(Self::new(KeyPair::from_pem(pem)?))
    }

    fn new(pair: KeyPair) -> Self {
        Self {
            id: sha256_hex(&pair.subject_public_key_info()),
            pair: Arc::new(pair),
        }
    }

    /// The SHA-256 of the public key, in hexadecimal.
    pub fn id(&self) -> &str {
        &self.id
    }

    pub(crate) fn pem(&self) -> String {
        self.pair.serialize_pem()
    }

    pub(crate) fn pair(&self) -> &KeyPair {
        &self.pair
    }

    /// The secret of one of this host's invitations. Deriving it lets a repeated command print the
    /// same token, although no secret is stored.
    pub(crate) fn invitation_secret(&self, invitation: &str) -> String {
        let key = hmac::Key::new(hmac::HMAC_SHA256, self.pair.serialized_der());
        let tag = hmac::sign(&key, format!("invitation {invitation}").as_bytes());
        hex::encode(&tag.as_ref()[..16])
    }
}
