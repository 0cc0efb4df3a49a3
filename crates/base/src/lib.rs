//! The foundation of all other crates: wire types, identifiers, Go's text formats and file access.
//!
//! It has no knowledge of the layers above it.

pub mod disk;
pub mod failpoint;
pub mod footprint;
pub mod go;
pub mod keys;
pub mod locks;
pub mod mutation;
pub mod pb;
pub mod process;
pub mod secrets;
pub mod settings;
pub mod terminal;
pub mod threads;
pub mod types;
