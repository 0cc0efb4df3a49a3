//! What `aws-lc-rs` lacks for elliptic curves, but AWS-LC itself has: the curve P-224, and
//! validation of its keys.

use std::ptr::NonNull;

use aws_lc_rs::digest;
use aws_lc_sys as aws_lc;
use rustls::pki_types::{
    AlgorithmIdentifier, InvalidSignature, SignatureVerificationAlgorithm, alg_id,
};

const P224: AlgorithmIdentifier = AlgorithmIdentifier::from_slice(
    b"\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\x06\x05\x2b\x81\x04\x00\x21",
);
/// The identifier of a curve follows that of the key type, which has this length.
const KEY_TYPE_BYTES: usize = 9;

/// The library's identifier for a key, if the curve is known and the point is on it, uncompressed.
pub(super) fn key_algorithm(curve: &[u8], point: &[u8]) -> Option<AlgorithmIdentifier> {
    let curves = [
        (P224, aws_lc::NID_secp224r1),
        (alg_id::ECDSA_P256, aws_lc::NID_X9_62_prime256v1),
        (alg_id::ECDSA_P384, aws_lc::NID_secp384r1),
        (alg_id::ECDSA_P521, aws_lc::NID_secp521r1),
    ];
    let (id, nid) = (curves.into_iter()).find(|(id, _)| id[KEY_TYPE_BYTES..] == *curve)?;
    CurvePoint::new(nid, point).map(|_| id)
}

/// ECDSA on P-224 with one hash function.
#[derive(Debug)]
pub(super) struct P224Signature(AlgorithmIdentifier, &'static digest::Algorithm);

pub(super) static P224_SIGNATURES: [P224Signature; 3] = [
    P224Signature(alg_id::ECDSA_SHA256, &digest::SHA256),
    P224Signature(alg_id::ECDSA_SHA384, &digest::SHA384),
    P224Signature(alg_id::ECDSA_SHA512, &digest::SHA512),
];

impl SignatureVerificationAlgorithm for P224Signature {
    fn verify_signature(
        &self,
        public_key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let key = CurvePoint::new(aws_lc::NID_secp224r1, public_key).ok_or(InvalidSignature)?;
        let digest = digest::digest(self.1, message);
        let digest = digest.as_ref();
        // SAFETY: the key is valid; pointers and lengths are those of slices that outlive the call.
        let valid = unsafe {
            aws_lc::ECDSA_verify(
                0,
                digest.as_ptr(),
                digest.len(),
                signature.as_ptr(),
                signature.len(),
                key.0.as_ptr(),
            )
        };
        (valid == 1).then_some(()).ok_or(InvalidSignature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        P224
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.0
    }
}

/// A public key in AWS-LC's representation.
struct CurvePoint(NonNull<aws_lc::EC_KEY>);

impl CurvePoint {
    fn new(nid: i32, point: &[u8]) -> Option<Self> {
        const UNCOMPRESSED: u8 = 4;
        if point.first() != Some(&UNCOMPRESSED) {
            return None;
        }
        let length = point.len().try_into().ok()?;
        // SAFETY: returns a new key or null.
        let key = Self(NonNull::new(unsafe {
            aws_lc::EC_KEY_new_by_curve_name(nid)
        })?);
        // SAFETY: the key is valid and not shared; pointer and length are those of a slice. The
        // function stores the point in the key, and frees nothing if it fails.
        let read =
            unsafe { aws_lc::o2i_ECPublicKey(&mut key.0.as_ptr(), &mut point.as_ptr(), length) };
        (!read.is_null()).then_some(key)
    }
}

impl Drop for CurvePoint {
    fn drop(&mut self) {
        // SAFETY: this is the only owner.
        unsafe { aws_lc::EC_KEY_free(self.0.as_ptr()) };
    }
}
