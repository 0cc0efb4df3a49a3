//! The command lines of `etcd config …` and `etcd discovery …`.

use std::path::PathBuf;

use clap::{CommandFactory, Parser, Subcommand, ValueEnum};

#[derive(Parser)]
#[command(
    name = "config",
    bin_name = "etcd config",
    about = "Check and show a configuration"
)]
pub(super) struct ConfigCommand {
    #[command(subcommand)]
    pub(super) task: Task,
}

#[derive(Subcommand)]
pub(super) enum Task {
    /// Report configuration errors with their location and a fix
    Check {
        /// Check the unit as it would be with the drop-in /usr/share/etcd/50-hardening.conf
        #[arg(long, requires = "unit", conflicts_with = "env_file")]
        hardened: bool,
        /// Check that the packaged etcd.service can replace the running unit, with the same
        /// settings and data
        #[arg(long, requires = "unit", conflicts_with_all = ["env_file", "hardened", "flags"])]
        packaged: bool,
        /// Check that the unit's data can move to this directory or, once it is copied, that the
        /// unit uses it
        #[arg(long, value_name = "DIRECTORY", requires = "unit", conflicts_with_all = ["hardened", "packaged"])]
        new_data_dir: Option<PathBuf>,
        #[command(flatten)]
        input: Input,
    },
    /// Show the effective value of every option
    Show {
        /// Show where each value comes from
        #[arg(long)]
        origin: bool,
        /// Omit options that have their default value
        #[arg(long)]
        changed: bool,
        #[command(flatten)]
        input: Input,
    },
    /// Print a sample file with every option and its default
    Sample {
        /// File format
        #[arg(long, value_enum)]
        format: SampleFormat,
    },
    /// Print the manual page
    Man,
    /// Print a shell completion script
    Completion { shell: clap_complete::Shell },
}

#[derive(clap::Args)]
pub(super) struct Input {
    /// Output format
    #[arg(short, long, value_enum, default_value = "simple")]
    pub(super) write_out: Form,
    #[command(flatten)]
    pub(super) member: MemberInput,
}

/// Where a member's configuration is.
#[derive(clap::Args)]
pub(super) struct MemberInput {
    /// Read variables from a file, as EnvironmentFile= does
    #[arg(long, value_name = "FILE")]
    pub(super) env_file: Vec<PathBuf>,
    /// Use the flags and environment of a systemd unit instead of the current environment
    #[arg(
        long,
        value_name = "UNIT",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "etcd.service"
    )]
    pub(super) unit: Option<String>,
    /// Flags of the member
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    pub(super) flags: Vec<String>,
}

#[derive(Parser)]
#[command(
    name = "discovery",
    bin_name = "etcd discovery",
    about = "Inspect member discovery for a new cluster"
)]
pub(super) struct DiscoveryCommand {
    #[command(subcommand)]
    pub(super) task: DiscoveryTask,
}

#[derive(Subcommand)]
pub(super) enum DiscoveryTask {
    /// Show the members that --discovery-srv or --discovery lists, and whether this member can join
    /// them
    Check(MemberInput),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Form {
    Simple,
    Json,
}

#[derive(Clone, Copy, ValueEnum)]
pub(super) enum SampleFormat {
    /// Variables for EnvironmentFile=
    Env,
    /// YAML for --config-file
    Yaml,
}

/// The command definitions, for completions and the man page.
pub(super) fn commands() -> [clap::Command; 2] {
    [ConfigCommand::command(), DiscoveryCommand::command()]
}
