//! Encryption of an archive's files with [age](https://c2sp.org/age) (ADR 45).
//!
//! Writers encrypt a file before they name it, because its name states its size and its keys.
//! Readers get plaintext from `storage::Decrypting`, which decides from the name alone whether a
//! key is missing.

mod cipher;
mod error;
mod keys;
#[cfg(test)]
mod tests;

pub use cipher::{DecryptionError, Encryption, Keyring, is_encrypted};
pub use error::{InvalidRecoveryKey, KeyError};
pub use keys::{IdentityFile, PrivateKey, PublicKey};
