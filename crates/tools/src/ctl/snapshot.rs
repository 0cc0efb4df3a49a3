//! `snapshot save`: saves the database of one member to a file.

use super::{archive, backup_report, offline};
use crate::backup::download;
use crate::global::GlobalFlags;
use crate::print;
use etcd_cli::exit::{Failure, code};
use etcd_cli::{Command, Invocation};
use etcd_platform::logging::Logger;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

const EXAMPLES: &str = "  # Save a snapshot of the local member
  etcdctl snapshot save /backup/etcd.db

  # Save a snapshot of another member
  etcdctl snapshot save --endpoints=10.0.0.1:2379 /backup/etcd.db

  # With TLS and a timeout
  etcdctl --endpoints=https://10.0.0.1:2379 --cacert=ca.crt --cert=c.crt --key=c.key \\
    --command-timeout=10m snapshot save /backup/etcd.db";

pub(super) static COMMAND: Command = Command {
    name: "snapshot",
    usage: "<subcommand>",
    group: etcd_cli::groups::MAINTENANCE,
    short: "Saves snapshots of members",
    examples: EXAMPLES,
    children: &[
        &SAVE,
        &archive::COMMAND,
        &backup_report::COMMAND,
        &offline::RESTORE,
        &offline::STATUS,
    ],
    ..Command::NEW
};

static SAVE: Command = Command {
    name: "save",
    usage: "<filename>",
    short: "Saves a snapshot of one member's database to a file",
    examples: EXAMPLES,
    run: Some(|invocation| Box::pin(save(invocation))),
    ..Command::NEW
};

async fn save(mut invocation: Invocation) -> Result<(), Failure> {
    invocation.takes(1..=1, "snapshot save expects one argument <filename>")?;
    let (mut spec, _) = invocation.spec().await?;
    spec.client.logger = Logger::client("client");
    let config = spec.config()?;
    let limited = invocation.flags.is_given("command-timeout");
    let deadline = if limited { invocation.deadline() } else { None };
    let path = Path::new(OsStr::from_bytes(&invocation.args[0]));
    let saved = download(config, deadline, path).await;
    let saved = saved.map_err(|message| Failure::new(code::INTERRUPTED, message))?;
    let say = |message: String| {
        if saved.is_stdout {
            print::eprint(message);
            Ok(())
        } else {
            print::say(message)
        }
    };
    say(format!("Snapshot saved at {}", path.display()))?;
    match saved.version.as_str() {
        "" => Ok(()),
        version => say(format!("Server version {version}")),
    }
}

#[cfg(test)]
mod tests {
    use super::super::PROGRAM;

    #[test]
    fn commands_moved_to_etcdutl_refer_to_it() {
        for line in [
            "etcdctl snapshot restore a.db --data-dir d --name n",
            "etcdctl snapshot status a.db -w table",
        ] {
            let words = line.split(' ').map(|word| word.as_bytes().to_vec());
            let failure = PROGRAM.run(words.collect()).unwrap_err();
            let message = failure.message.unwrap();
            assert!(message.contains("use `etcdutl snapshot "), "{message}");
        }
    }
}
