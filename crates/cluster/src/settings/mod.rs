//! The cluster's settings (ADR 67): `etcd cluster set` changes them, and each host applies them to
//! its own files.

pub(crate) mod apply;
mod archive;
mod comparison;
pub(crate) mod inspect;
mod journal;
mod lines;
pub(crate) mod member;
#[cfg(test)]
mod model_tests;
pub(crate) mod rollout;
pub(crate) mod task;
pub(crate) mod values;

pub(crate) use comparison::{Survey, show};
pub(crate) use inspect::Scope;
