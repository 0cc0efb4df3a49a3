//! `etcd cluster …` and `etcd cert …`: set up, change and recover a cluster from the hosts of its members (ADR 34).
//!
//! The commands write `ETCD_*` lines and PEM files, and call `systemctl`. Each one first checks everything that it can, then
//! takes the steps that the host still lacks, so that repeating a command resumes it. Every change that an operator can see is a
//! [`host::Host::step`], which makes `--dry-run` and the JSON output the same for all of them.
//!
//! Exit status: 0 done, 1 failed, 2 invalid command line.

#![forbid(unsafe_code)]

mod agent;
mod api;
mod arguments;
mod backup;
mod backup_key;
mod backup_policy;
mod certificates;
mod clone;
mod data;
mod enrollment;
mod host;
mod init;
mod invite;
mod issue;
mod join;
mod leave;
mod network;
mod peers;
mod recover;
mod repair;
mod repair_host;
mod report;
mod restore;
mod rotate;
mod secure;
mod service;
mod settings;
mod staging;
mod status;
mod stop_check;
mod witness;

use std::pin::Pin;
use std::process::ExitCode;

use clap::{CommandFactory, Parser};

use arguments::{CertCommand, ClusterCommand, Command, Common};
use host::{Host, Outcome};

pub fn is_command(word: &str) -> bool {
    matches!(word, "cluster" | "cert")
}

/// The command definitions, for completions and the man page.
pub fn commands() -> Vec<clap::Command> {
    Command::command().get_subcommands().cloned().collect()
}

pub fn main() -> ExitCode {
    let command = Command::parse();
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
    let (Command::Cluster { common, .. } | Command::Cert { common, .. }) = &command;
    let Common {
        dry_run,
        write_out,
        timeout,
    } = *common;
    let host = Host::new(report::Report::new(write_out, dry_run), timeout);
    let outcome = runtime.block_on(async {
        if command.acts_as_member() {
            Box::pin(host.reject_clone()).await?;
        }
        run(&host, command).await
    });
    // A name lookup that hangs must not delay the exit.
    runtime.shutdown_background();
    host.report.finish(outcome)
}

fn run(host: &Host, command: Command) -> Pin<Box<dyn Future<Output = Outcome> + '_>> {
    match command {
        Command::Cluster { command, .. } => match command {
            ClusterCommand::Init(options) => Box::pin(init::run(host, options)),
            ClusterCommand::Join(options) => Box::pin(join::run(host, options)),
            ClusterCommand::Invite(options) => Box::pin(invite::run(host, options)),
            ClusterCommand::Leave { force } => Box::pin(leave::run(host, force)),
            ClusterCommand::Status => Box::pin(status::run(host)),
            ClusterCommand::OkToStop => Box::pin(stop_check::run(host)),
            ClusterCommand::Recover { omit_damaged } => Box::pin(recover::run(host, omit_damaged)),
            ClusterCommand::Repair(options) => Box::pin(repair::run(host, options)),
            ClusterCommand::Restore(options) => Box::pin(restore::run(host, options)),
            ClusterCommand::RotateBackupKey { backup_recipient } => {
                Box::pin(backup_key::rotate(host, backup_recipient))
            }
            ClusterCommand::Witness(action) => Box::pin(witness::run(host, action)),
            ClusterCommand::Secure(options) => Box::pin(secure::run(host, options)),
        },
        Command::Cert { command, .. } => match command {
            CertCommand::Issue(options) => Box::pin(issue::run(host, options)),
            CertCommand::List => Box::pin(async { certificates::list(host) }),
            CertCommand::Revoke { certificate } => {
                Box::pin(certificates::revoke(host, certificate))
            }
            CertCommand::RotateCa(options) => Box::pin(rotate::run(host, options)),
            CertCommand::Agent => Box::pin(agent::run(host)),
        },
    }
}
