//! `migrate --dry-run`: checks whether this server can migrate an upstream etcd data directory, and
//! reports its contents.
//!
//! Nothing is changed or locked, so it can run while upstream etcd is still running.

use std::path::{Path, PathBuf};

use crate::print::{emit, say};
use etcd_base::disk::RealDisk;
use etcd_base::types::MemberId;
use etcd_cli::Invocation;
use etcd_cli::exit::Failure;
use etcd_datadir::migration::{self, Found, UpstreamMember};
use etcd_storage::store::Store;

pub(super) fn report(invocation: &Invocation) -> Result<(), Failure> {
    let data_dir = PathBuf::from(invocation.flags.text("data-dir"));
    let (member_dir, wal_dir) = directories(invocation);
    if Store::exists(&RealDisk, &member_dir) {
        let data_dir = data_dir.display();
        return say(format!(
            "{data_dir} is already in the native format: there is nothing to migrate."
        ));
    }
    let found = migration::read(&RealDisk, &member_dir, &wal_dir).map_err(Failure::error)?;
    let may_drop = invocation.flags.bool("drop-v2-keys");
    found.check_v2_keys(may_drop).map_err(Failure::error)?;
    match found {
        Found::Nothing => {
            let reason = format!("no etcd data found in {}", data_dir.display());
            return Err(Failure::error(reason));
        }
        Found::Unused(v2_keys) => {
            say(format!(
                "The database in {} has no content yet: this server would start from the WAL alone.",
                data_dir.display()
            ))?;
            if let Some(note) = v2_keys.note() {
                say(format!("note: {note}"))?;
            }
        }
        Found::Member(member) => {
            member.check_snapshot(false).map_err(Failure::error)?;
            member
                .check_space(&RealDisk, &member_dir)
                .map_err(Failure::error)?;
            emit(&text(&member, &data_dir))?;
        }
    }
    say("Nothing was changed.")
}

/// The member directory and that of the log.
pub(super) fn directories(invocation: &Invocation) -> (PathBuf, PathBuf) {
    let member_dir = Path::new(&invocation.flags.text("data-dir")).join("member");
    let wal_dir = match invocation.flags.text("wal-dir") {
        given if given.is_empty() => member_dir.join("wal"),
        given => PathBuf::from(given),
    };
    (member_dir, wal_dir)
}

fn text(member: &UpstreamMember, data_dir: &Path) -> String {
    let mut text = format!(
        "{}: member {} of cluster {}, written by etcd {}\n\
         {} has the state up to entry {}, the WAL continues to entry {}\n",
        data_dir.display(),
        member.metadata.node_id,
        member.metadata.cluster_id,
        member.version,
        member.database.display(),
        member.applied.0,
        member.last_index,
    );
    for other in &member.members {
        let kind = if other.is_learner { "learner" } else { "voter" };
        let name = match other.name.as_str() {
            "" => "(not started yet)",
            name => name,
        };
        let urls = other.peer_urls.join(",");
        let name = etcd_base::go::escape_controls(name);
        text += &format!("  {kind} {} {name} {urls}\n", MemberId(other.id));
    }
    for note in &member.notes {
        text += &format!("note: {note}\n");
    }
    text + "This server would migrate it at its next start.\n"
}
