//! The flags that name a recovery point in an archive, and the state at that point.

use std::path::Path;

use super::cli::{Flag, Invocation};
use super::exit::Failure;
use crate::archive::Replay;

pub(crate) const FROM: Flag = Flag::text(
    "from",
    "where the archive is: a directory, s3://bucket/directory, gs://… or az://…",
);
pub(crate) const CHAIN: Flag = Flag::text("chain", "timeline in the archive");
pub(crate) const AT: Flag = Flag::text(
    "at",
    "restore the state of this time, such as \"2026-12-23 10:15:30\" or \"10 minutes ago\"",
);
pub(crate) const REVISION: Flag = Flag::uint(
    "revision",
    "restore the state after the change with this revision",
);
pub(crate) const ACCEPT_EARLIER: Flag = Flag::bool(
    "accept-earlier",
    "accept the nearest earlier recovery point if the archive does not cover the target",
);

/// Recovers the state that the flags name, in a database in `scratch`.
pub(crate) async fn recover(_invocation: &Invocation, _scratch: &Path) -> Result<Replay, Failure> {
    Err(Failure::error("reading an archive is not supported"))
}
