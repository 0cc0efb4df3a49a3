//! Types of authentication tokens (`--auth-token`).
//!
//! Simple tokens are random texts known to the members. JSON Web Tokens are signed, so members do
//! not have to store them, and whoever has the key can issue them.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::error::KeyRejected;
use aws_lc_rs::hmac;
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{self, KeyPair, VerificationAlgorithm};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use rustls::pki_types::PrivateKeyDer;
use serde::Deserialize;
use serde_json::{Value, json};

use etcd_base::go::parse_duration;
use etcd_base::secrets::file_name;
use etcd_base::types::BoxError;
use etcd_platform::tls::{self, TlsError};

/// Default lifetime of JSON Web Tokens.
const TTL: Duration = Duration::from_secs(300);

/// The type of token a member accepts.
#[derive(Clone, Debug)]
pub enum TokenKind {
    /// No tokens: logins fail.
    None,
    /// Random texts known to the members.
    Simple,
    /// Signed JSON Web Tokens.
    Jwt(Arc<Jwt>),
}

/// Why `--auth-token` cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TokenOptionError {
    #[error(transparent)]
    Invalid(OptionFlaw),
    /// The file may not be mounted or written yet.
    #[error(transparent)]
    KeyFile(OptionFlaw),
}

/// The texts are etcd's where it has one.
#[derive(Debug, thiserror::Error)]
pub enum OptionFlaw {
    #[error("auth: invalid auth options")]
    Options,
    #[error("auth: missing key data")]
    MissingKey,
    #[error("{option} {source}")]
    Pem {
        option: &'static str,
        source: BoxError,
    },
    #[error(
        "{option} {}: RSA keys for tokens need at least {JWT_RSA_BITS_MIN} bits; create one with openssl genrsa -out NEW_FILE \
         {JWT_RSA_BITS_MIN}, give it to all members as priv-key, and remove or replace pub-key",
        path.display()
    )]
    ShortKey { option: &'static str, path: PathBuf },
    #[error("invalid priv-key: {0}")]
    RejectedKey(KeyRejected),
    #[error("invalid priv-key: the key type does not match sign-method")]
    KeyType,
    #[error("auth: public and private keys don't match")]
    DifferentKeys,
}

/// Why a token cannot be created, in etcd's words.
#[derive(Debug, thiserror::Error)]
pub(super) enum SigningError {
    #[error("auth: token signing attempted with verify-only key")]
    VerifyOnly,
    #[error("key is invalid")]
    InvalidKey,
}

impl TokenKind {
    /// Parses the option and loads the keys it refers to. Errors have etcd's texts where these
    /// exist.
    pub fn from_option(option: &str) -> Result<Self, TokenOptionError> {
        let invalid = || TokenOptionError::Invalid(OptionFlaw::Options);
        let mut parts = option.split(',');
        let kind = parts.next().unwrap_or_default();
        let mut given: Vec<(&str, &str)> = Vec::new();
        for part in parts {
            let (name, value) = part.split_once('=').ok_or_else(invalid)?;
            if value.contains('=') || given.iter().any(|(known, _)| *known == name) {
                return Err(invalid());
            }
            given.push((name, value));
        }
        match kind {
            "" => Ok(Self::None),
            "simple" => Ok(Self::Simple),
            "jwt" => Jwt::new(&given).map(|jwt| Self::Jwt(Arc::new(jwt))),
            _ => Err(invalid()),
        }
    }
}

/// A signature method.
struct SigningMethod {
    name: &'static str,
    scheme: Scheme,
}

#[derive(Clone, Copy)]
enum Scheme {
    Rsa(
        &'static dyn signature::RsaEncoding,
        &'static signature::RsaParameters,
    ),
    Ecdsa(
        &'static signature::EcdsaSigningAlgorithm,
        &'static signature::EcdsaVerificationAlgorithm,
    ),
    Ed25519,
    Hmac(hmac::Algorithm),
}

macro_rules! methods {
    ($($name:ident: $scheme:expr;)+) => {
        const METHODS: &[SigningMethod] = &[$(SigningMethod { name: stringify!($name), scheme: $scheme }),+];
    };
}

methods! {
    RS256: Scheme::Rsa(&signature::RSA_PKCS1_SHA256, &signature::RSA_PKCS1_2048_8192_SHA256);
    RS384: Scheme::Rsa(&signature::RSA_PKCS1_SHA384, &signature::RSA_PKCS1_2048_8192_SHA384);
    RS512: Scheme::Rsa(&signature::RSA_PKCS1_SHA512, &signature::RSA_PKCS1_2048_8192_SHA512);
    PS256: Scheme::Rsa(&signature::RSA_PSS_SHA256, &signature::RSA_PSS_2048_8192_SHA256);
    PS384: Scheme::Rsa(&signature::RSA_PSS_SHA384, &signature::RSA_PSS_2048_8192_SHA384);
    PS512: Scheme::Rsa(&signature::RSA_PSS_SHA512, &signature::RSA_PSS_2048_8192_SHA512);
    ES256: Scheme::Ecdsa(&signature::ECDSA_P256_SHA256_FIXED_SIGNING, &signature::ECDSA_P256_SHA256_FIXED);
    ES384: Scheme::Ecdsa(&signature::ECDSA_P384_SHA384_FIXED_SIGNING, &signature::ECDSA_P384_SHA384_FIXED);
    ES512: Scheme::Ecdsa(&signature::ECDSA_P521_SHA512_FIXED_SIGNING, &signature::ECDSA_P521_SHA512_FIXED);
    EdDSA: Scheme::Ed25519;
    HS256: Scheme::Hmac(hmac::HMAC_SHA256);
    HS384: Scheme::Hmac(hmac::HMAC_SHA384);
    HS512: Scheme::Hmac(hmac::HMAC_SHA512);
}

const JWT_RSA_BITS_MIN: usize = 2048;

fn short_key(option: &'static str, path: &Path) -> OptionFlaw {
    OptionFlaw::ShortKey {
        option,
        path: path.to_owned(),
    }
}

/// A key for signing.
enum Signer {
    Rsa(signature::RsaKeyPair, &'static dyn signature::RsaEncoding),
    Ecdsa(signature::EcdsaKeyPair),
    Ed25519(signature::Ed25519KeyPair),
    Hmac(Box<hmac::Key>),
}

impl Signer {
    /// Reads a key from the contents of a file. HMAC uses the bytes as they are.
    fn read(scheme: Scheme, path: &Path, file: &[u8]) -> Result<Self, OptionFlaw> {
        if let Scheme::Hmac(algorithm) = scheme {
            return Ok(Self::Hmac(Box::new(hmac::Key::new(algorithm, file))));
        }
        let found = tls::private_key(file).map_err(|defect| OptionFlaw::Pem {
            option: "priv-key",
            source: defect.at(path).into(),
        })?;
        // The library's errors cannot contain a key either.
        let rejected = |error: KeyRejected| match scheme {
            Scheme::Rsa(..) if error.description_() == "TooSmall" => short_key("priv-key", path),
            _ => OptionFlaw::RejectedKey(error),
        };
        match (scheme, &found.item) {
            (Scheme::Rsa(encoding, _), PrivateKeyDer::Pkcs8(der)) => {
                let pair = signature::RsaKeyPair::from_pkcs8(der.secret_pkcs8_der());
                Ok(Self::Rsa(pair.map_err(rejected)?, encoding))
            }
            (Scheme::Rsa(encoding, _), PrivateKeyDer::Pkcs1(der)) => {
                let pair = signature::RsaKeyPair::from_der(der.secret_pkcs1_der());
                Ok(Self::Rsa(pair.map_err(rejected)?, encoding))
            }
            (Scheme::Ecdsa(signing, _), PrivateKeyDer::Pkcs8(der)) => {
                let pair = signature::EcdsaKeyPair::from_pkcs8(signing, der.secret_pkcs8_der());
                pair.map(Self::Ecdsa).map_err(rejected)
            }
            (Scheme::Ecdsa(signing, _), PrivateKeyDer::Sec1(der)) => {
                let pair =
                    signature::EcdsaKeyPair::from_private_key_der(signing, der.secret_sec1_der());
                pair.map(Self::Ecdsa).map_err(rejected)
            }
            (Scheme::Ed25519, PrivateKeyDer::Pkcs8(der)) => {
                let pair =
                    signature::Ed25519KeyPair::from_pkcs8_maybe_unchecked(der.secret_pkcs8_der());
                pair.map(Self::Ed25519).map_err(rejected)
            }
            _ => Err(OptionFlaw::KeyType),
        }
    }

    fn public_key(&self) -> &[u8] {
        match self {
            Self::Rsa(pair, _) => pair.public_key().as_ref(),
            Self::Ecdsa(pair) => pair.public_key().as_ref(),
            Self::Ed25519(pair) => pair.public_key().as_ref(),
            Self::Hmac(_) => &[],
        }
    }

    fn sign(&self, text: &[u8]) -> Option<Vec<u8>> {
        let random = SystemRandom::new();
        match self {
            Self::Rsa(pair, encoding) => {
                let mut signature = vec![0; pair.public_modulus_len()];
                pair.sign(*encoding, &random, text, &mut signature).ok()?;
                Some(signature)
            }
            Self::Ecdsa(pair) => Some(pair.sign(&random, text).ok()?.as_ref().to_vec()),
            Self::Ed25519(pair) => Some(pair.sign(text).as_ref().to_vec()),
            Self::Hmac(key) => Some(hmac::sign(key, text).as_ref().to_vec()),
        }
    }
}

/// Signs and verifies JSON Web Tokens.
pub struct Jwt {
    method: &'static SigningMethod,
    ttl: Duration,
    /// `None` if the member only verifies tokens.
    signer: Option<Signer>,
    public_key: Vec<u8>,
}

impl std::fmt::Debug for Jwt {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.method.name)
    }
}

/// The relevant claims of a token.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Claims {
    pub(super) username: String,
    /// The auth revision when the token was issued.
    pub(super) revision: u64,
}

#[derive(Deserialize)]
struct JwtHeader {
    alg: String,
}

impl Jwt {
    fn new(options: &[(&str, &str)]) -> Result<Self, TokenOptionError> {
        use TokenOptionError::{Invalid, KeyFile};
        let invalid = |reason: &dyn std::fmt::Display| {
            tracing::error!(error = %reason, "problem loading JWT options");
            OptionFlaw::Options
        };
        let option = |name: &str| {
            let given = options.iter().find(|(known, _)| *known == name);
            given.map_or("", |(_, value)| value)
        };
        let ttl = match option("ttl") {
            "" => TTL,
            text => {
                let nanoseconds = parse_duration(text).map_err(|error| Invalid(invalid(&error)))?;
                Duration::from_nanos(u64::try_from(nanoseconds).unwrap_or(0))
            }
        };
        let [public_file, private_file] =
            ["pub-key", "priv-key"].map(|name| Path::new(option(name)));
        let read = |path: &Path| {
            if path.as_os_str().is_empty() {
                Ok(Vec::new())
            } else {
                etcd_base::disk::read_named_file(path).map_err(|error| {
                    let shown = path
                        .to_str()
                        .map_or(path, |name| Path::new(file_name(name)));
                    KeyFile(invalid(&TlsError::Open {
                        file: tls::TlsFile::Key,
                        path: shown.into(),
                        source: error,
                    }))
                })
            }
        };
        let (public, private) = (read(public_file)?, read(private_file)?);
        let method = METHODS
            .iter()
            .find(|method| method.name == option("sign-method"))
            .ok_or_else(|| Invalid(invalid(&"auth: invalid auth signature method")))?;
        let known = ["sign-method", "pub-key", "priv-key", "ttl"];
        let names = options.iter().map(|(name, _)| *name);
        let unknown: Vec<&str> = names.filter(|name| !known.contains(name)).collect();
        if !unknown.is_empty() {
            tracing::warn!(keys = ?unknown, "unknown JWT options");
        }
        let is_shared = matches!(method.scheme, Scheme::Hmac(_));
        if private.is_empty() && (public.is_empty() || is_shared) {
            let is_named =
                !option("priv-key").is_empty() || !is_shared && !option("pub-key").is_empty();
            let kind = if is_named { KeyFile } else { Invalid };
            return Err(kind(OptionFlaw::MissingKey));
        }
        let signer = if private.is_empty() {
            None
        } else {
            Some(Signer::read(method.scheme, private_file, &private).map_err(KeyFile)?)
        };
        let own = signer.as_ref().map(|signer| signer.public_key().to_vec());
        let public_key = match (own, public.is_empty() || is_shared) {
            (Some(own), true) => own,
            (own, _) => {
                let given = tls::public_key(&public);
                let given = given.map_err(|defect| {
                    KeyFile(OptionFlaw::Pem {
                        option: "pub-key",
                        source: defect.at(public_file).into(),
                    })
                })?;
                let bits =
                    tls::rsa_key_bits(&given).filter(|_| matches!(method.scheme, Scheme::Rsa(..)));
                if bits.is_some_and(|bits| bits < JWT_RSA_BITS_MIN) {
                    return Err(KeyFile(short_key("pub-key", public_file)));
                }
                if own.is_some_and(|own| own != given) {
                    return Err(KeyFile(OptionFlaw::DifferentKeys));
                }
                given
            }
        };
        Ok(Self {
            method,
            ttl,
            signer,
            public_key,
        })
    }

    /// Creates a token.
    pub(super) fn sign(&self, username: &str, revision: u64) -> Result<String, SigningError> {
        let header = json!({"alg": self.method.name, "typ": "JWT"});
        let end = jiff::Timestamp::now().as_second() + self.ttl.as_secs() as i64;
        let claims = json!({"exp": end, "revision": revision, "username": username});
        self.sign_parts(&header.to_string(), &claims.to_string())
    }

    fn sign_parts(&self, header: &str, claims: &str) -> Result<String, SigningError> {
        let signer = self.signer.as_ref();
        let signer = signer.ok_or(SigningError::VerifyOnly)?;
        let encode = |part: &str| URL_SAFE_NO_PAD.encode(part);
        let text = format!("{}.{}", encode(header), encode(claims));
        let signature = signer
            .sign(text.as_bytes())
            .ok_or(SigningError::InvalidKey)?;
        Ok(format!("{text}.{}", URL_SAFE_NO_PAD.encode(signature)))
    }

    /// The claims of a token, if its signature and its period of validity are right.
    pub(super) fn verify(&self, token: &str) -> Option<Claims> {
        let (text, signature) = token.rsplit_once('.')?;
        let (header, claims) = text.split_once('.')?;
        let decode = |part: &str| URL_SAFE_NO_PAD.decode(part).ok();
        let header: JwtHeader = serde_json::from_slice(&decode(header)?).ok()?;
        if header.alg != self.method.name {
            return None;
        }
        self.verify_signature(text.as_bytes(), &decode(signature)?)?;
        let claims: Value = serde_json::from_slice(&decode(claims)?).ok()?;
        let now = jiff::Timestamp::now().as_second() as f64;
        // As in etcd, 0 means unlimited, and anything but a number is invalid.
        let time = |name| match claims.get(name) {
            None => Some(None),
            Some(time) => Some(Some(time.as_f64()?).filter(|time| *time != 0.0)),
        };
        let is_early = time("nbf")?.is_some_and(|time| now < time.floor());
        let is_late = time("exp")?.is_some_and(|time| now >= time.floor());
        if is_early || is_late {
            return None;
        }
        Some(Claims {
            username: claims.get("username")?.as_str()?.to_owned(),
            revision: claims.get("revision")?.as_f64()? as u64,
        })
    }

    fn verify_signature(&self, text: &[u8], signature: &[u8]) -> Option<()> {
        let algorithm: &'static dyn VerificationAlgorithm = match self.method.scheme {
            Scheme::Rsa(_, algorithm) => algorithm,
            Scheme::Ecdsa(_, algorithm) => algorithm,
            Scheme::Ed25519 => &signature::ED25519,
            Scheme::Hmac(_) => {
                let Some(Signer::Hmac(key)) = &self.signer else {
                    return None;
                };
                return hmac::verify(key, text, signature).ok();
            }
        };
        let key = signature::UnparsedPublicKey::new(algorithm, &self.public_key);
        key.verify(text, signature).ok()
    }
}

/// For fuzzing: verifies a token, either as given or made of a header and claims in two lines. The
/// former must be invalid, because only this function has the key.
#[cfg(any(test, feature = "fuzz"))]
pub fn verify_token(text: &str, is_whole: bool) {
    let (algorithm, key) = (hmac::HMAC_SHA256, b"only known here");
    let jwt = Jwt {
        method: METHODS
            .iter()
            .find(|method| method.name == "HS256")
            .expect("a method"),
        ttl: TTL,
        signer: Some(Signer::Hmac(Box::new(hmac::Key::new(algorithm, key)))),
        public_key: Vec::new(),
    };
    if is_whole {
        assert_eq!(jwt.verify(text), None, "it is forged");
    } else if let Some((header, claims)) = text.split_once('\n') {
        let token = jwt.sign_parts(header, claims).expect("a key");
        let _ = jwt.verify(&token);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn jwt(options: &str) -> Result<Arc<Jwt>, String> {
        match TokenKind::from_option(&format!("jwt,{options}")).map_err(|it| it.to_string())? {
            TokenKind::Jwt(jwt) => Ok(jwt),
            other => panic!("{other:?}"),
        }
    }

    /// Files with a new key and its public part; none for a method with a shared key.
    fn keys(directory: &std::path::Path, method: &str, owner: &str) -> (String, String) {
        let (kind, algorithm) = match method {
            "ES384" => (method, &rcgen::PKCS_ECDSA_P384_SHA384),
            "ES512" => (method, &rcgen::PKCS_ECDSA_P521_SHA512),
            "EdDSA" => (method, &rcgen::PKCS_ED25519),
            "ES256" => (method, &rcgen::PKCS_ECDSA_P256_SHA256),
            _ => ("RSA", &rcgen::PKCS_RSA_SHA256),
        };
        let [private, public] =
            ["private", "public"].map(|part| directory.join(format!("{kind}-{owner}-{part}")));
        // RSA keys take long to generate.
        if !private.exists() {
            let key = rcgen::KeyPair::generate_for(algorithm).unwrap();
            std::fs::write(&private, key.serialize_pem()).unwrap();
            std::fs::write(&public, key.public_key_pem()).unwrap();
        }
        (private.display().to_string(), public.display().to_string())
    }

    #[test]
    fn every_method_signs_what_only_its_key_verifies() {
        let directory = tempfile::tempdir().unwrap();
        for method in METHODS.iter().map(|method| method.name) {
            let (private, public) = keys(directory.path(), method, "own");
            let signing = jwt(&format!("sign-method={method},priv-key={private}")).unwrap();
            let token = signing.sign("ann", 7).unwrap();
            let claims = Some(Claims {
                username: "ann".to_owned(),
                revision: 7,
            });
            assert_eq!(signing.verify(&token), claims, "{method}");
            let (other, _) = keys(directory.path(), method, "other");
            let others = jwt(&format!("sign-method={method},priv-key={other}")).unwrap();
            assert_eq!(others.verify(&token), None, "{method}");
            if method.starts_with("HS") {
                continue;
            }
            let verifying = jwt(&format!("sign-method={method},pub-key={public}")).unwrap();
            assert_eq!(verifying.verify(&token), claims, "{method}");
            assert!(
                verifying
                    .sign("ann", 7)
                    .unwrap_err()
                    .to_string()
                    .contains("verify-only")
            );
        }
    }

    #[test]
    fn public_rsa_keys_may_be_without_their_algorithm() {
        let directory = tempfile::tempdir().unwrap();
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_RSA_SHA256).unwrap();
        let write = |name: &str, text: String| {
            let path = directory.path().join(name);
            std::fs::write(&path, text).unwrap();
            path.display().to_string()
        };
        let bare = base64::prelude::BASE64_STANDARD.encode(key.public_key_raw());
        let public = write(
            "public",
            format!("-----BEGIN RSA PUBLIC KEY-----\n{bare}\n-----END RSA PUBLIC KEY-----\n"),
        );
        let private = write("private", key.serialize_pem());
        let signing = jwt(&format!("sign-method=RS256,priv-key={private}")).unwrap();
        let verifying = jwt(&format!("sign-method=RS256,pub-key={public}")).unwrap();
        let token = signing.sign("ann", 7).unwrap();
        assert!(verifying.verify(&token).is_some());
    }

    #[test]
    fn a_short_rsa_key_is_rejected_with_a_remedy() {
        // Has a certificate with a key of 1,024 bits, followed by that key.
        let all = include_str!("../../../platform/src/tls/testdata/certificates.pem");
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, all.split_once("# rsa1024").unwrap().1).unwrap();
        for option in ["priv-key", "pub-key"] {
            let given = format!("{option}={}", file.path().display());
            let error = jwt(&format!("sign-method=RS512,{given}")).unwrap_err();
            assert_eq!(error, short_key(option, file.path()).to_string());
        }
    }

    #[test]
    fn a_key_that_cannot_be_read_is_named_and_not_quoted() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("key");
        let key = rcgen::KeyPair::generate().unwrap().serialize_pem();
        std::fs::write(&path, key.replace("-----END", "")).unwrap();
        for option in ["priv-key", "pub-key"] {
            let given = format!("sign-method=ES256,{option}={}", path.display());
            let error = jwt(&given).unwrap_err();
            let place = format!("{option} {}, line 1: ", path.display());
            assert!(error.starts_with(&place), "{error}");
            assert!(!error.contains(&key[30..40]), "{error}");
        }
    }

    #[test]
    fn claims_are_validated_as_upstream() {
        let directory = tempfile::tempdir().unwrap();
        let key = directory.path().join("key");
        std::fs::write(&key, "secret").unwrap();
        let jwt = jwt(&format!("sign-method=HS256,priv-key={}", key.display())).unwrap();
        let token = |header: Value, claims: Value| {
            let parts = (header.to_string(), claims.to_string());
            jwt.sign_parts(&parts.0, &parts.1).unwrap()
        };
        let now = jiff::Timestamp::now().as_second();
        for (claims, is_valid) in [
            (json!({"username": "u", "revision": 3}), true),
            (
                json!({"username": "u", "revision": 3.9, "exp": 0, "iat": "x"}),
                true,
            ),
            (
                json!({"username": "u", "revision": 3, "exp": now + 60, "nbf": now - 60}),
                true,
            ),
            (
                json!({"username": "u", "revision": 3, "exp": now - 1}),
                false,
            ),
            (
                json!({"username": "u", "revision": 3, "exp": "never"}),
                false,
            ),
            (json!({"username": "u", "revision": 3, "exp": null}), false),
            (
                json!({"username": "u", "revision": 3, "nbf": now + 60}),
                false,
            ),
            (json!({"username": "u"}), false),
            (json!({"username": "u", "revision": "3"}), false),
            (json!({"username": 1, "revision": 3}), false),
            (json!({"revision": 3}), false),
            (json!([]), false),
        ] {
            let found = jwt.verify(&token(json!({"alg": "HS256"}), claims.clone()));
            assert_eq!(found.is_some(), is_valid, "{claims}");
            assert!(found.is_none_or(|found| found.revision == 3));
        }
        let good = json!({"username": "u", "revision": 3});
        for alg in ["none", "HS512", "RS256", ""] {
            assert_eq!(
                jwt.verify(&token(json!({"alg": alg}), good.clone())),
                None,
                "{alg}"
            );
        }
        for text in ["", ".", "..", "a.b", "a.b.c", "a.b.c.d"] {
            assert_eq!(jwt.verify(text), None, "{text}");
        }
    }

    #[test]
    fn invalid_options_are_rejected_with_upstream_errors() {
        let directory = tempfile::tempdir().unwrap();
        let (private, public) = keys(directory.path(), "ES256", "own");
        let (_, other) = keys(directory.path(), "ES384", "own");
        let invalid = "auth: invalid auth options";
        for (option, error) in [
            ("simple,x".to_owned(), invalid),
            ("jwt".to_owned(), invalid),
            ("opaque".to_owned(), invalid),
            ("jwt,sign-method=rs256".to_owned(), invalid),
            (
                "jwt,sign-method=RS256,sign-method=RS256".to_owned(),
                invalid,
            ),
            ("jwt,sign-method=RS256,ttl=soon".to_owned(), invalid),
            ("jwt,sign-method=RS256,priv-key=/none".to_owned(), invalid),
            ("jwt,sign-method=RS256".to_owned(), "auth: missing key data"),
            (
                format!("jwt,sign-method=ES256,priv-key={private},pub-key={other}"),
                "auth: public and private keys don't match",
            ),
        ] {
            assert_eq!(
                TokenKind::from_option(&option).unwrap_err().to_string(),
                error,
                "{option}"
            );
        }
        let wrong = format!("jwt,sign-method=RS256,priv-key={private}");
        assert!(
            TokenKind::from_option(&wrong)
                .unwrap_err()
                .to_string()
                .contains("invalid priv-key")
        );
        assert!(matches!(
            TokenKind::from_option("simple,x=1"),
            Ok(TokenKind::Simple)
        ));
        assert!(matches!(TokenKind::from_option(""), Ok(TokenKind::None)));
        let both = format!("sign-method=ES256,priv-key={private},pub-key={public},ttl=1h,x=1");
        assert!(jwt(&both).is_ok());
    }
}
