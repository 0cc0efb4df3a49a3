//! `etcd package …`: the decisions of the .deb's and the .rpm's scripts (ADR 55). It is not an
//! interface for operators.
//!
//! Afterwards the service has the same data, or the command has failed and nothing is lost. Data is
//! never moved, and a running member is stopped only after every check has passed. Each command can
//! be repeated after an interruption.

mod disk;
mod former;
mod install;
mod release;
mod rollback;
mod rpm;
mod running;
mod set_up;
mod units;

use crate::arguments::PackageCommand;
use crate::host::{Host, Outcome};
pub use former::run_previous_program;
pub(crate) use rpm::Veto;
pub(crate) use running::{has_other_etcd, is_restart_pending, running_config};

pub(crate) async fn run(host: &Host, command: PackageCommand) -> Outcome {
    match command {
        PackageCommand::Install { restart, start } => install::run(host, restart, start).await,
        PackageCommand::Rollback { version, unpacked } => {
            rollback::run(host, &version, unpacked).await
        }
        PackageCommand::Remove { rpm } => rollback::remove(host, rpm).await,
        PackageCommand::Owned { units } => {
            let owned = units::owned(host, &units).await?;
            owned.iter().for_each(|unit| host.report.line(unit));
            Ok(())
        }
        _ if host.is_dry_run() => Err("this command has no dry run".into()),
        PackageCommand::SetUp => set_up::run(host).await,
        PackageCommand::Presets {
            source,
            destination,
        } => set_up::write_presets(host, &source, &destination).await,
        PackageCommand::Resume { action } => units::resume(host, &action).await,
        PackageCommand::Rpm(scriptlet) => Box::pin(rpm::run(host, scriptlet)).await,
    }
}
