//! What every other crate builds on: wire types, identifiers, Go's text formats and file access.
//!
//! Nothing here knows what it is used for.

pub mod disk;
pub mod failpoint;
pub mod fault;
pub mod go;
pub mod keys;
pub mod locks;
pub mod pb;
pub mod secrets;
pub mod types;
