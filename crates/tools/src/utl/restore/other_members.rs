//! The commands with which the other members of a cluster restore exactly what the first one did.

use super::options::{DataFormat, RestorePoint, RestoreResult};
use crate::archive_keys::{IDENTITY, identity_argument};
use crate::backup::LOCATION_VARIABLE;
use crate::print::say;
use etcd_archive::Target;
use etcd_cli::Invocation;
use etcd_cli::exit::Failure;
use etcd_platform::diagnostic::shell_word;

/// Flags that are the same for all members if they were given.
const SHARED: [&str; 5] = [
    "initial-cluster",
    "initial-cluster-token",
    "data-dir",
    "wal-dir",
    "format",
];
const SHARED_SWITCHES: [&str; 4] = [
    "skip-hash-check",
    "omit-damaged",
    "disable-auth",
    "allow-unencrypted",
];

impl RestorePoint {
    /// As arguments of `etcdutl snapshot restore` or `etcd cluster restore`.
    pub fn arguments(&self) -> Vec<String> {
        let (location, wanted) = match self {
            Self::File(path) if path.to_string_lossy().starts_with('-') => {
                return vec![format!("./{}", path.display())];
            }
            Self::File(path) => return vec![path.to_string_lossy().into_owned()],
            Self::Archive { location, wanted } => (location, wanted),
        };
        let mut arguments = vec![format!("--from={location}")];
        // Scripts read these commands, and other hosts may run a release without --timeline.
        arguments.extend(wanted.selector.iter().map(|it| format!("--chain={it}")));
        arguments.extend(match wanted.target {
            Target::Latest => None,
            Target::Time(time) => Some(format!("--at={time}")),
            Target::Revision(revision) => Some(format!("--revision={revision}")),
            Target::Index(index) => Some(format!("--index={index}")),
        });
        arguments
    }
}

/// Prints a command for each of the other members.
pub(super) fn print(invocation: &Invocation, restored: &RestoreResult) -> Result<(), Failure> {
    let (flags, bump) = (&invocation.flags, restored.revision_bump);
    let mut shared = restored.point.arguments();
    // The other hosts may have mounted the archive elsewhere.
    let is_given = flags.is_given("from") || std::env::var_os(LOCATION_VARIABLE).is_some();
    shared.retain(|word| is_given || !word.starts_with("--from="));
    if bump > 0 {
        shared.extend([
            format!("--bump-revision={bump}"),
            "--mark-compacted".to_owned(),
        ]);
    } else {
        shared.push("--bump-revision=0".to_owned());
    }
    if restored.format == DataFormat::Upstream && !flags.is_given("format") {
        shared.push("--format=go".to_owned());
    }
    let given = SHARED.iter().filter(|name| flags.is_given(name));
    shared.extend(given.map(|name| format!("--{name}={}", flags.text(name))));
    shared.extend(
        flags
            .list(IDENTITY.name)
            .iter()
            .map(|it| identity_argument(it)),
    );
    let switches = SHARED_SWITCHES.iter().filter(|name| flags.bool(name));
    shared.extend(switches.map(|name| format!("--{name}")));
    for member in &restored.others {
        let own = [
            format!("--name={}", member.name),
            format!(
                "--initial-advertise-peer-urls={}",
                member.peer_urls.join(",")
            ),
        ];
        let words: Vec<_> = shared.iter().chain(&own).map(shell_word).collect();
        let name = etcd_base::go::escape_controls(member.name.as_bytes());
        say(format_args!(
            "# On {name}:\netcdutl snapshot restore {}",
            words.join(" ")
        ))?;
    }
    Ok(())
}
