//! The cluster's settings (ADR 67): `etcd cluster set` changes them, and each host applies them to
//! its own files.

pub(crate) mod apply;
mod archive;
mod comparison;
pub(crate) mod inspect;
mod journal;
#[cfg(test)]
mod model_tests;
pub(crate) mod rollout;
pub(crate) mod task;
mod values;

pub(crate) use comparison::{Scope, Survey, show};
