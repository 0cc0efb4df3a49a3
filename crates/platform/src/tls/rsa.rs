//! Support for RSA keys shorter than 2048 bits, which old installations still use.
//!
//! `aws-lc-rs` rejects them for signing and verification, but AWS-LC itself does not, so this
//! module calls it directly for these keys only. As in Go, the minimum is 1024 bits. The same goes
//! for verification with keys above 8192 bits, which only a trusted certificate may have.

use std::ops::RangeInclusive;
use std::ptr::NonNull;
use std::sync::{Arc, LazyLock};

use ::aws_lc_rs::digest::{self, SHA256, SHA384, SHA512};
use aws_lc_sys as aws_lc;
use rustls::crypto::{CryptoProvider, KeyProvider, WebPkiSupportedAlgorithms, aws_lc_rs};
use rustls::pki_types::{
    AlgorithmIdentifier, InvalidSignature, PrivateKeyDer, SignatureVerificationAlgorithm,
    SubjectPublicKeyInfoDer, alg_id,
};
use rustls::sign::{Signer, SigningKey, public_key_to_spki};
use rustls::{Error, SignatureAlgorithm, SignatureScheme};

use super::der::{contents, elements};
use super::ecdsa::P224_SIGNATURES;

/// Key sizes below and above those that the library supports.
const SHORT_BITS: RangeInclusive<u32> = 1024..=2047;
const LONG_BITS: RangeInclusive<u32> = 8193..=16384;

/// Adds support for short keys to a provider.
pub(super) fn allow_short_keys(provider: &mut CryptoProvider) {
    provider.signature_verification_algorithms = *ALGORITHMS;
    provider.key_provider = &Keys;
}

/// The algorithms of Go: the library's with more RSA keys and with P-224.
static ALGORITHMS: LazyLock<WebPkiSupportedAlgorithms> = LazyLock::new(|| {
    fn widened(library: Algorithms) -> Algorithms {
        let mut all = Vec::from_iter(library.iter().map(|one| Verification::widening(*one)));
        for p224 in &P224_SIGNATURES {
            if (all.iter()).any(|one| one.signature_alg_id() == p224.signature_alg_id()) {
                all.push(p224);
            }
        }
        all.leak()
    }
    let library = aws_lc_rs::default_provider().signature_verification_algorithms;
    let mapping = library.mapping.iter().map(|(id, all)| (*id, widened(all)));
    WebPkiSupportedAlgorithms {
        all: widened(library.all),
        mapping: Vec::from_iter(mapping).leak(),
    }
});

type Algorithms = &'static [&'static dyn SignatureVerificationAlgorithm];

/// An RSA signature algorithm.
#[derive(Debug)]
struct RsaAlgorithm {
    id: AlgorithmIdentifier,
    is_pss: bool,
    digest: fn(&[u8]) -> Vec<u8>,
    /// AWS-LC's identifier of the hash function.
    nid: i32,
    /// AWS-LC's implementation of the hash function.
    hash: unsafe extern "C" fn() -> *const aws_lc::EVP_MD,
}

static METHODS: [RsaAlgorithm; 6] = {
    const fn method(id: AlgorithmIdentifier, is_pss: bool, bits: u32) -> RsaAlgorithm {
        let (digest, nid, hash): (fn(&[u8]) -> Vec<u8>, _, unsafe extern "C" fn() -> _) = match bits
        {
            256 => (
                |bytes| digest::digest(&SHA256, bytes).as_ref().to_vec(),
                aws_lc::NID_sha256,
                aws_lc::EVP_sha256,
            ),
            384 => (
                |bytes| digest::digest(&SHA384, bytes).as_ref().to_vec(),
                aws_lc::NID_sha384,
                aws_lc::EVP_sha384,
            ),
            _ => (
                |bytes| digest::digest(&SHA512, bytes).as_ref().to_vec(),
                aws_lc::NID_sha512,
                aws_lc::EVP_sha512,
            ),
        };
        RsaAlgorithm {
            id,
            is_pss,
            digest,
            nid,
            hash,
        }
    }
    [
        method(alg_id::RSA_PSS_SHA256, true, 256),
        method(alg_id::RSA_PKCS1_SHA256, false, 256),
        method(alg_id::RSA_PSS_SHA384, true, 384),
        method(alg_id::RSA_PKCS1_SHA384, false, 384),
        method(alg_id::RSA_PSS_SHA512, true, 512),
        method(alg_id::RSA_PKCS1_SHA512, false, 512),
    ]
};

/// Verifies signatures made with short keys, and leaves all others to the library.
#[derive(Debug)]
struct Verification {
    library: &'static dyn SignatureVerificationAlgorithm,
    method: &'static RsaAlgorithm,
}

impl Verification {
    fn widening(
        library: &'static dyn SignatureVerificationAlgorithm,
    ) -> &'static dyn SignatureVerificationAlgorithm {
        let id = library.signature_alg_id();
        let method = METHODS.iter().find(|one| one.id == id);
        match method {
            Some(method) => Box::leak(Box::new(Self { library, method })),
            None => library,
        }
    }
}

impl SignatureVerificationAlgorithm for Verification {
    fn verify_signature(
        &self,
        public_key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        match Key::public(public_key) {
            Some(key) if key.verifies(self.method, message, signature) => Ok(()),
            Some(_) => Err(InvalidSignature),
            None => self
                .library
                .verify_signature(public_key, message, signature),
        }
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.library.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.library.signature_alg_id()
    }
}

/// Loads private keys with the library, except short ones.
#[derive(Debug)]
struct Keys;

impl KeyProvider for Keys {
    fn load_private_key(&self, der: PrivateKeyDer<'static>) -> Result<Arc<dyn SigningKey>, Error> {
        if let Some(key) = Key::private(&der) {
            return Ok(Arc::new(ShortKey(Arc::new(key))));
        }
        let library = aws_lc_rs::default_provider().key_provider;
        library.load_private_key(der)
    }
}

/// A private key for handshakes.
#[derive(Clone, Debug)]
struct ShortKey(Arc<Key>);

impl ShortKey {
    /// Every peer that supports RSA supports one of these.
    const SCHEMES: [(SignatureScheme, &'static RsaAlgorithm); 2] = [
        (SignatureScheme::RSA_PSS_SHA256, &METHODS[0]),
        (SignatureScheme::RSA_PKCS1_SHA256, &METHODS[1]),
    ];
}

impl SigningKey for ShortKey {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        let mut schemes = Self::SCHEMES.into_iter();
        let (scheme, method) = schemes.find(|(scheme, _)| offered.contains(scheme))?;
        Some(Box::new(ShortKeySigner {
            key: self.0.clone(),
            scheme,
            method,
        }))
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        let key = self.0.public_bytes()?;
        Some(public_key_to_spki(&alg_id::RSA_ENCRYPTION, key))
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::RSA
    }
}

#[derive(Debug)]
struct ShortKeySigner {
    key: Arc<Key>,
    scheme: SignatureScheme,
    method: &'static RsaAlgorithm,
}

impl Signer for ShortKeySigner {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        let signature = self.key.sign(self.method, message);
        signature.ok_or_else(|| Error::General("signing failed".to_owned()))
    }

    fn scheme(&self) -> SignatureScheme {
        self.scheme
    }
}

/// A short public or private key in AWS-LC's representation.
#[derive(Debug)]
struct Key(NonNull<aws_lc::RSA>);

// SAFETY: AWS-LC allows concurrent use of a key as long as it is not modified, and it never is
// here.
unsafe impl Send for Key {}
unsafe impl Sync for Key {}

impl Drop for Key {
    fn drop(&mut self) {
        // SAFETY: this is the only owner.
        unsafe { aws_lc::RSA_free(self.0.as_ptr()) };
    }
}

/// PSS: the salt has the length of the hash.
const SALT_AS_LONG_AS_HASH: i32 = -1;

impl Key {
    /// Parses an `RSAPublicKey`; `None` if it is neither a short nor a long key.
    fn public(der: &[u8]) -> Option<Self> {
        // SAFETY: pointer and length are those of a slice; the function reads it and returns a new
        // key or null.
        let key = unsafe { aws_lc::RSA_public_key_from_bytes(der.as_ptr(), der.len()) };
        Self::of_size(key, &[SHORT_BITS, LONG_BITS])
    }

    /// Parses a private key; `None` if it is not a short RSA key.
    fn private(der: &PrivateKeyDer<'_>) -> Option<Self> {
        let der = match der {
            PrivateKeyDer::Pkcs1(key) => key.secret_pkcs1_der(),
            // Version, algorithm, and the key as an octet string.
            PrivateKeyDer::Pkcs8(key) => {
                let parts = elements(contents(key.secret_pkcs8_der()).ok()?).ok()?;
                parts.get(2).copied()?
            }
            _ => return None,
        };
        // SAFETY: as above.
        let key = unsafe { aws_lc::RSA_private_key_from_bytes(der.as_ptr(), der.len()) };
        Self::of_size(key, &[SHORT_BITS])
    }

    fn of_size(key: *mut aws_lc::RSA, sizes: &[RangeInclusive<u32>]) -> Option<Self> {
        let key = Self(NonNull::new(key)?);
        // SAFETY: the key is valid.
        let bits = unsafe { aws_lc::RSA_bits(key.0.as_ptr()) };
        sizes.iter().any(|it| it.contains(&bits)).then_some(key)
    }

    /// The public key as an `RSAPublicKey`.
    fn public_bytes(&self) -> Option<Vec<u8>> {
        let (mut bytes, mut length) = (std::ptr::null_mut(), 0);
        // SAFETY: the key is valid; on success we own the buffer, which has that length and is
        // copied before it is freed.
        unsafe {
            if aws_lc::RSA_public_key_to_bytes(&mut bytes, &mut length, self.0.as_ptr()) != 1 {
                return None;
            }
            let copy = std::slice::from_raw_parts(bytes, length).to_vec();
            aws_lc::OPENSSL_free(bytes.cast());
            Some(copy)
        }
    }

    fn verifies(&self, method: &RsaAlgorithm, message: &[u8], signature: &[u8]) -> bool {
        let digest = (method.digest)(message);
        // SAFETY: the key is valid; pointers and lengths are those of slices that outlive the
        // calls.
        let valid = unsafe {
            if method.is_pss {
                let hash = (method.hash)();
                aws_lc::RSA_verify_pss_mgf1(
                    self.0.as_ptr(),
                    digest.as_ptr(),
                    digest.len(),
                    hash,
                    hash,
                    SALT_AS_LONG_AS_HASH,
                    signature.as_ptr(),
                    signature.len(),
                )
            } else {
                aws_lc::RSA_verify(
                    method.nid,
                    digest.as_ptr(),
                    digest.len(),
                    signature.as_ptr(),
                    signature.len(),
                    self.0.as_ptr(),
                )
            }
        };
        valid == 1
    }

    fn sign(&self, method: &RsaAlgorithm, message: &[u8]) -> Option<Vec<u8>> {
        let digest = (method.digest)(message);
        // SAFETY: the key is valid.
        let size = unsafe { aws_lc::RSA_size(self.0.as_ptr()) } as usize;
        let mut signature = vec![0; size];
        // SAFETY: as in verification; signature and buffer have the length of the key.
        let signed = unsafe {
            if method.is_pss {
                let hash = (method.hash)();
                aws_lc::RSA_sign_pss_mgf1(
                    self.0.as_ptr(),
                    &mut 0,
                    signature.as_mut_ptr(),
                    size,
                    digest.as_ptr(),
                    digest.len(),
                    hash,
                    hash,
                    SALT_AS_LONG_AS_HASH,
                )
            } else {
                aws_lc::RSA_sign(
                    method.nid,
                    digest.as_ptr(),
                    digest.len(),
                    signature.as_mut_ptr(),
                    &mut 0,
                    self.0.as_ptr(),
                )
            }
        };
        (signed == 1).then_some(signature)
    }
}
