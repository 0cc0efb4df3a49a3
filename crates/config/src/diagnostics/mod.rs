//! Checks of settings that are valid, but probably wrong.
//!
//! | Module | Compares the settings with |
//! |---|---|
//! | `unintended` | What their author probably meant |
//! | [`protection`] | Each other: authentication or encryption that has no effect |
//! | [`pitfalls`] | Certificate files and the other members |
//! | [`contradictions`] | The member's data |
//! | [`quota`] | The size of that data |
//!
//! `etcd config check` prints each as a `Diagnostic`. A running member logs them, and
//! exports pitfalls and contradictions as metrics, from which `doctor` reads them.

pub mod contradictions;
pub mod pitfalls;
pub mod protection;
pub mod quota;
pub(crate) mod unintended;
