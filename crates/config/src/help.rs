//! The output of `--help` and `--version`, and the usage printed after an invalid flag.

use std::fmt::Write as _;

use super::options::Group;
use super::support::Support;
use super::table::OPTIONS;
use super::value::Kind;

/// The etcd release this one is compatible with; clients and peers parse it.
pub const COMPATIBLE_VERSION: &str = env!("COMPATIBLE_VERSION");

/// The release of this implementation.
pub const RELEASE: &str = env!("RELEASE");

/// The commit of release builds.
pub(crate) const GIT_SHA: &str = env!("COMMIT");

/// Name and version of the compiler.
pub const COMPILER: &str = env!("COMPILER");

/// The short usage printed after an invalid flag and at the top of the help.
pub(super) const USAGE: &str = "Usage:

  etcd [flags]
    Run an etcd member.

  etcd --version
    Print the version.

  etcd -h | --help
    Print all flags.

  etcd --config-file FILE
    Run with the settings of a YAML or JSON file; other flags and ETCD_* variables are ignored.
    Durations in the file are whole nanoseconds.

  etcd cluster init | join | invite | leave | status | ok-to-stop | repair | recover | restore | secure | witness
    Set up this host as a member of a cluster with TLS, and change or recover that cluster.

  etcd cert issue | list | revoke | rotate-ca
    Manage the certificates of such a cluster and of its applications.

  etcd archiver setup | remove
    Back up the upstream etcd on this host continuously, without replacing it.

  etcd config check [flags]
    Validate a configuration and suggest fixes.

  etcd config show [--origin] [flags]
    Show the effective value of every option and where it comes from.

  etcd config sample --format env|yaml
    Print a sample configuration with every option.

  etcd discovery check [flags]
    Show the members that --discovery-srv or --discovery lists, and whether this member can join them.

  etcd gateway start [flags]
    Run a TCP proxy that forwards connections to the members of a cluster.

  etcd grpc-proxy start [flags]
    Run a gRPC proxy that shares connections and coalesces watches among clients.
";

/// All flags by group.
pub(super) fn flags() -> String {
    let mut text = String::new();
    for group in Group::LISTED {
        let _ = write!(text, "\n{}:\n", group.title());
        let listed = OPTIONS.iter().filter(|option| option.group == group);
        for option in listed.filter(|option| option.on_command_line) {
            let _ = writeln!(text, "  --{} '{}'", option.name, option.shown_default());
            let _ = writeln!(text, "    {}{}", option.meaning, remark(option.support));
            if option.kind == Kind::Gates {
                for gate in super::gates::GATES {
                    let (name, meaning, on) = (gate.name, gate.meaning, gate.default);
                    let _ = writeln!(text, "    {name}={on}: {meaning}.{}", remark(gate.support));
                }
            }
        }
    }
    text.push_str(
        "\nEvery flag --some-flag has a variable ETCD_SOME_FLAG. Setting both is an error.\n",
    );
    text
}

/// A note in help and sample files on options that have no effect in this release.
pub(super) fn remark(support: Support) -> String {
    match support {
        Support::NoEffect(reason) => format!(" No effect: {reason}."),
        _ => String::new(),
    }
}

/// The processor architecture under Go's name.
pub(super) fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

/// The four lines of `--version`. Programs parse the first.
pub(crate) fn version_text() -> String {
    format!("etcd Version: {COMPATIBLE_VERSION}\n{}\n", release_text())
}

/// The lines that identify this implementation and its build. The package scripts look for `Rust`.
pub fn release_text() -> String {
    format!(
        "Git SHA: {GIT_SHA}\nRelease: {RELEASE} (Rust)\nTarget: {}/{}",
        std::env::consts::OS,
        architecture(),
    )
}
