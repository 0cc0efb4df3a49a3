//! `backup encrypt`: encrypts a snapshot and prints the keys for its name. The backup script of
//! earlier releases calls it, and may be running during an upgrade.

use std::path::Path;

use crate::archive_keys::{IDENTITY_VARIABLE, RECIPIENTS_VARIABLE, encryption, variable};
use crate::print::say;
use etcd_base::go::path_error;
use etcd_cli::exit::Failure;
use etcd_cli::{Command, Invocation};

pub(super) static COMMAND: Command = Command {
    name: "encrypt",
    usage: "<snapshot> <encrypted file>",
    short: "Encrypts a snapshot with the keys of ETCD_BACKUP_IDENTITY_FILE and ETCD_BACKUP_RECIPIENTS",
    run: Some(|invocation| Box::pin(async move { run(&invocation) })),
    hidden: true,
    beyond: true,
    ..Command::NEW
};

fn run(invocation: &Invocation) -> Result<(), Failure> {
    invocation.takes(2..=2, "backup encrypt requires exactly two arguments")?;
    let [identity, recipients] =
        [IDENTITY_VARIABLE, RECIPIENTS_VARIABLE].map(|it| variable(it, &[]));
    let encryption = encryption(identity, recipients).map_err(Failure::error)?;
    let encryption =
        encryption.ok_or_else(|| Failure::error(format!("{IDENTITY_VARIABLE} is not set")))?;
    let (from, to) = (invocation.text(0), invocation.text(1));
    let to = Path::new(&to);
    if to.exists() {
        return Err(Failure::error(format!("{} exists", to.display())));
    }
    let file = encryption.encrypt_file(from.as_ref(), to);
    let synced = file.map_err(Failure::error)?.sync_all();
    synced.map_err(|error| Failure::error(path_error("fsync", to, &error)))?;
    say(encryption.keys())
}
