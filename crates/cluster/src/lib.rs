//! `etcd cluster …` and `etcd cert …`: set up, change and recover a cluster from the hosts of its
//! members (ADR 34). `etcd archiver …` sets up backups of an upstream member (ADR 65).
//!
//! The commands write `ETCD_*` lines and PEM files, and call `systemctl`. Each `etcd cluster`
//! command builds a [`plan::Plan`] with the steps that the host still lacks, so that repeating a
//! command resumes it.
//!
//! Exit status: 0 done, 1 failed, 2 invalid command line.

#![forbid(unsafe_code)]

mod api;
mod archiver;
mod arguments;
mod backup;
mod cert;
mod clone_detection;
mod data;
mod host;
mod local_status;
mod membership;
mod package;
mod peers;
mod plan;
mod report;
mod restore;
mod settings;
mod standby;
mod status;
mod stop_check;
mod variables;

use std::pin::Pin;
use std::process::ExitCode;

use clap::{CommandFactory, Parser};

use arguments::{ArchiverCommand, CertCommand, ClusterCommand, Command, Common};
use backup::archive_key;
use cert::{agent, certificates, issue, permissions, rotate, secure};
use host::{Host, Outcome};
use membership::{init, invite, join, leave, repair, witness};
pub use package::run_previous_program;
use plan::execute;
use restore::{drill, recover};

pub fn is_command(word: &str) -> bool {
    matches!(word, "cluster" | "cert" | "archiver" | "package")
}

/// The command definitions, for completions and the man page.
pub fn commands() -> Vec<clap::Command> {
    Command::command()
        .get_subcommands()
        .filter(|it| !it.is_hide_set())
        .cloned()
        .collect()
}

pub fn main() -> ExitCode {
    let command = Command::parse();
    etcd_platform::logging::set_logger(etcd_platform::logging::Logger::brief());
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let runtime = match runtime {
        Ok(runtime) => runtime,
        Err(error) => {
            report::say(format_args!("Error: cannot start the runtime: {error}"));
            return ExitCode::FAILURE;
        }
    };
    let (Command::Cluster { common, .. }
    | Command::Cert { common, .. }
    | Command::Archiver { common, .. }
    | Command::Package { common, .. }) = &command;
    let Common {
        dry_run,
        write_out,
        timeout,
    } = *common;
    let mut host = Host::new(report::Report::new(write_out, dry_run), timeout);
    host.restarts_now = command.restarts_now();
    let outcome = runtime.block_on(async {
        standby::check_drill(&host, &command)?;
        if command.acts_as_member() {
            Box::pin(host.reject_clone()).await?;
        }
        run(&host, command).await
    });
    // A name lookup that hangs must not delay the exit.
    runtime.shutdown_background();
    let veto = outcome.as_ref().err().and_then(|it| it.downcast_ref());
    let veto_status = veto.map(package::Veto::exit_status);
    let status = host.report.finish(outcome);
    veto_status.map_or(status, ExitCode::from)
}

fn run(host: &Host, command: Command) -> Pin<Box<dyn Future<Output = Outcome> + '_>> {
    match command {
        Command::Cluster { command, .. } => match command {
            ClusterCommand::Init(options) => execute(host, init::plan(host, options)),
            ClusterCommand::Join(options) => execute(host, join::plan(host, options)),
            ClusterCommand::Set { assignments, .. } if assignments.is_empty() => {
                Box::pin(settings::show(host))
            }
            ClusterCommand::Set { assignments, .. } => {
                execute(host, settings::rollout::plan(host, assignments))
            }
            ClusterCommand::Apply => Box::pin(settings::task::work(host)),
            ClusterCommand::Invite(options) => execute(host, invite::plan(host, options)),
            ClusterCommand::Leave { force } => execute(host, leave::plan(host, force)),
            ClusterCommand::Status { local: true } => Box::pin(local_status::run(host)),
            ClusterCommand::Status { local: false } => Box::pin(status::run(host)),
            ClusterCommand::OkToStop => Box::pin(stop_check::run(host)),
            ClusterCommand::Recover(options) => execute(host, recover::plan(host, options)),
            ClusterCommand::EndDrill => execute(host, drill::plan_end(host)),
            ClusterCommand::Repair(options) => execute(host, repair::plan(host, options)),
            ClusterCommand::Restore(options) => execute(host, restore::plan(host, options)),
            ClusterCommand::RotateBackupKey { backup_recipient } => {
                execute(host, archive_key::plan(host, backup_recipient))
            }
            ClusterCommand::Witness(action) => execute(host, witness::plan(host, action)),
            ClusterCommand::Secure(options) => execute(host, secure::plan(host, options)),
        },
        Command::Archiver { command, .. } => match command {
            ArchiverCommand::Setup(options) => execute(host, archiver::plan_setup(host, *options)),
            ArchiverCommand::Status => Box::pin(archiver::status::run(host)),
            ArchiverCommand::Remove => execute(host, archiver::plan_removal(host)),
        },
        Command::Package { command, .. } => Box::pin(package::run(host, command)),
        Command::Cert { command, .. } => match command {
            CertCommand::Issue(options) => Box::pin(issue::run(host, options)),
            CertCommand::Prune(options) => Box::pin(permissions::prune(host, options)),
            CertCommand::List => Box::pin(async { certificates::list(host) }),
            CertCommand::Revoke { certificate } => {
                Box::pin(certificates::revoke(host, certificate))
            }
            CertCommand::RotateCa(options) => Box::pin(rotate::run(host, options)),
            CertCommand::Agent => Box::pin(agent::run(host)),
        },
    }
}
