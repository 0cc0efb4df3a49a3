//! `etcd package …`: the decisions of the .deb's and the .rpm's scripts (ADR 55). It is not an
//! interface for operators.
//!
//! Afterwards the service has the same data, or the command has failed and nothing is lost. Data is
//! never moved, and a running member is stopped only after every check has passed. Each command can
//! be repeated after an interruption.

mod former;
mod install;
mod rollback;
mod running;

use crate::arguments::PackageCommand;
use crate::host::{Host, Outcome};
pub use former::run_previous_program;
pub(crate) use running::{has_other_etcd, is_restart_pending};

pub(crate) async fn run(host: &Host, command: PackageCommand) -> Outcome {
    match command {
        PackageCommand::Install { restart, start } => {
            former::without_previous_unit(host, Box::pin(install::run(host, restart, start))).await
        }
        PackageCommand::Rollback { version, unpacked } => {
            former::without_previous_unit(host, Box::pin(rollback::run(host, &version, unpacked)))
                .await
        }
        PackageCommand::Remove { rpm } => rollback::remove(host, rpm).await,
        PackageCommand::Owned { units } => running::print_owned(host, units).await,
    }
}
