//! TLS with rustls: builds configurations for listeners and clients, and reloads certificate files.
//!
//! [`Server`] holds the configuration of one kind of listener, [`Client`] that of outgoing
//! connections. Certificate, key, CA and CRL are re-read when any of the files changes, without a
//! restart. Open connections only end if a new CRL lists their certificate. Each handshake requests
//! the configuration, which first checks the files' metadata. A set of files that cannot be used
//! (half written, key of another certificate) is logged once, and the previous set remains in use.
//! Clients can resume sessions, but not across a reload; see `tickets`.
//!
//! Certificates are verified by Go's rules, not webpki's, for servers and clients alike; see
//! `chain`.
//!
//! Errors start with the texts of Go's library, which people search for, followed by file names.
//! Invariant: nothing read from a file or a peer causes a panic.
//!
//! Deliberately absent: sockets (`etcd_http`) and OCSP.

mod audit;
mod certificate;
mod certificate_der;
mod chain;
mod cipher;
mod client;
mod defect;
mod der;
mod ecdsa;
mod error;
mod extensions;
mod files;
#[cfg(any(test, feature = "fuzz"))]
mod fuzz;
mod hosts;
mod name_syntax;
mod names;
mod pem;
mod policy;
mod presented;
mod rehearsal;
mod reload;
mod rsa;
mod self_signed;
mod server;
mod signature;
mod tickets;
mod verify;

#[cfg(test)]
mod tests;

pub use audit::{Roots, client_rejections, is_for_clients, server_rejections, shared_authority};
pub use certificate::Certificate;
pub use cipher::{Protocol, Version, check_cipher_suite};
pub use client::{Client, ClientOptions};
pub use defect::{FileError, Malformed, TlsFile};
pub use error::{
    Rejection, SelfSignedError, SignatureError, TlsError, TlsFailure, VerificationError,
    handshake_error_text, is_end_of_stream, not_a_handshake, rejected_names,
};
pub use files::read_pair;
#[cfg(feature = "fuzz")]
pub use fuzz::verify_chain;
pub use pem::{certificate, private_key, public_key};
pub use presented::Presentation;
pub use rehearsal::{
    Party, RehearsalError, handshake, is_issued_by, is_signed_by, verify_without_backtracking,
};
pub use rustls::pki_types::CertificateDer;
pub use self_signed::self_signed;
pub use server::{Server, ServerOptions};
pub use signature::rsa_key_bits;
pub use verify::{common_name, serial_number};
