//! The commands with which the other members of a cluster restore exactly what the first one did.

use super::bootstrap::Founding;
use etcd_archive::{Recovered, Replay, Replayed, Target};
use etcd_base::secrets::without_secrets;
use etcd_cli::Invocation;
use etcd_cli::exit::Failure;
use etcd_ctl::print::say;

/// Flags that are the same for all members if they were given.
const SHARED: [&str; 5] = [
    "initial-cluster",
    "initial-cluster-token",
    "data-dir",
    "wal-dir",
    "format",
];
const SHARED_SWITCHES: [&str; 2] = ["skip-hash-check", "disable-auth"];

/// Arguments that name a state whatever the time is, and whatever is added to the archive.
pub(super) fn archived_state(
    location: &str,
    target: Target,
    found: &Recovered<Replay>,
) -> Vec<String> {
    let target = match target {
        Target::Time(time) if found.shortfall.is_none() => format!("--at={time}"),
        _ => format!("--index={}", found.state.position().0),
    };
    let location = match location.contains("://") {
        true => without_secrets(location).into_owned(),
        false => absolute(location.trim()),
    };
    let chain = found.snapshot.timeline.selector();
    vec![
        format!("--from={location}"),
        format!("--chain={chain}"),
        target,
    ]
}

pub(super) fn absolute(path: &str) -> String {
    let absolute = std::path::absolute(path);
    absolute.map_or_else(
        |_| path.to_owned(),
        |path| path.to_string_lossy().into_owned(),
    )
}

/// Prints a command for each of them. `state`: the arguments that name what is restored.
pub(super) fn print(
    invocation: &Invocation,
    founding: &Founding,
    state: &[String],
    bump: u64,
) -> Result<(), Failure> {
    let flags = &invocation.flags;
    let mut shared = state.to_vec();
    if bump > 0 {
        shared.extend([
            format!("--bump-revision={bump}"),
            "--mark-compacted".to_owned(),
        ]);
    }
    let given = SHARED.iter().filter(|name| flags.is_given(name));
    shared.extend(given.map(|name| format!("--{name}={}", flags.text(name))));
    let switches = SHARED_SWITCHES.iter().filter(|name| flags.bool(name));
    shared.extend(switches.map(|name| format!("--{name}")));
    for member in founding.members.iter().filter(|it| it.id != founding.own.0) {
        let own = [
            format!("--name={}", member.name),
            format!(
                "--initial-advertise-peer-urls={}",
                member.peer_urls.join(",")
            ),
        ];
        let words: Vec<_> = shared
            .iter()
            .chain(&own)
            .map(|word| shell_word(word))
            .collect();
        let name = etcd_base::go::escape_controls(member.name.as_bytes());
        say(format_args!(
            "# On {name}:\netcdutl snapshot restore {}",
            words.join(" ")
        ))?;
    }
    Ok(())
}

fn shell_word(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_=:/.,+@%".contains(c);
    match word.chars().all(is_plain) {
        true => word.to_owned(),
        false => format!("'{}'", word.replace('\'', r"'\''")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shell_reads_words_back_as_they_were() {
        for word in [
            "--name=a",
            "--data-dir=/my data/it's $HOME `x`",
            "--from=http://[::1]:1/*",
        ] {
            let echo = format!("printf %s {}", shell_word(word));
            let output = std::process::Command::new("sh")
                .args(["-c", &echo])
                .output();
            assert_eq!(output.unwrap().stdout, word.as_bytes());
        }
    }
}
