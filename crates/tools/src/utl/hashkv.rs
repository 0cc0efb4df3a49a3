//! `hashkv`: computes the response of the HashKV call for a database or snapshot.
//!
//! Unlike etcd, this does not open a snapshot for writing.

use std::path::PathBuf;
use std::sync::Arc;

use serde_json::json;

use crate::global::GlobalFlags;
use crate::print::json::push_value;
use crate::print::{Out, Printable, Printed, fields};
use crate::progress;
use etcd_base::types::Revision;
use etcd_cli::exit::Failure;
use etcd_cli::{Command, Flag, Invocation};
use etcd_core::mvcc::{CompactMarks, KvHash, Loader, MvccError};
use etcd_storage::store::{ForeignRevisions, RevisionSource, Values};

use super::database::{self, Database};

pub(super) static COMMAND: Command = Command {
    name: "hashkv",
    usage: "<filename>",
    short: "Prints the hash of a database's key-value history",
    flags: &[Flag::int(
        "rev",
        "revision up to which to hash, 0 for the latest",
    )],
    run: Some(|invocation| Box::pin(async move { run(&invocation) })),
    ..Command::NEW
};

fn run(invocation: &Invocation) -> Result<(), Failure> {
    let [_] = invocation.args.as_slice() else {
        let message = format!("accepts 1 arg(s), received {}", invocation.args.len());
        return Err(invocation.misused(&message));
    };
    let display = invocation.display(false)?;
    let path = PathBuf::from(invocation.text(0));
    database::require_file(&path).map_err(Failure::error)?;
    let database = database::open_file(invocation, &path)?;
    let shown = progress::spinner(format!("hashing {}", path.display()));
    let hash = hash(database, invocation.flags.int("rev"));
    drop(shown);
    let hash = hash.map_err(|error| match error {
        MvccError::Compacted => Failure::error("mvcc: required revision has been compacted"),
        MvccError::FutureRevision => Failure::error("mvcc: required revision is a future revision"),
        other => Failure::error(other),
    })?;
    display.show(&HashOutput(hash))
}

/// Hashes a database up to a revision; 0: the latest.
pub(super) fn hash(database: Database, revision: i64) -> Result<KvHash, MvccError> {
    let mut loader = Loader::default();
    let (scheduled, finished, last, source): (_, _, _, Arc<dyn RevisionSource>) = match database {
        Database::Upstream(go) => {
            let revisions = ForeignRevisions::new(go.file)?;
            let (scheduled, finished) = revisions.compact_marks()?;
            let rows = revisions.rows(0, i64::MAX, usize::MAX)?;
            rows.iter().for_each(|row| loader.push(row.into()));
            let last = rows.last().map_or(1, |row| row.revision.main);
            (scheduled, finished, last, Arc::new(revisions))
        }
        Database::Native(native) => {
            let (store, loaded) = *native;
            let reader = store.reader();
            reader.scan_rows(Revision::default(), i64::MAX, &mut |row| {
                loader.push(row);
                true
            })?;
            let (scheduled, finished) = (loaded.scheduled_compact, loaded.finished_compact);
            let last = loaded.last_revision.map_or(1, |revision| revision.main);
            (scheduled, finished, last, Arc::new(reader))
        }
    };
    let current = last.max(scheduled.max(finished).unwrap_or(0));
    // Everything is read only once, so there is no need for a cache.
    let values = Values::new(Some(source), current, 0);
    let marks = CompactMarks {
        scheduled,
        finished,
    };
    loader
        .finish(marks, values)?
        .view()
        .hash_kv(revision)?
        .finish()
}

struct HashOutput(KvHash);

impl Printable for HashOutput {
    fn json(&self, out: &mut String, _: bool) -> Printed {
        let object = json!({
            "hash": self.0.hash,
            "hashRevision": self.0.revision,
            "compactRevision": self.0.compact_revision,
        });
        push_value(out, &object)
    }

    fn fields(&self, out: Out<'_>, _: bool) -> Printed {
        fields::plain(out, "Hash", self.0.hash)?;
        fields::plain(out, "Hash revision", self.0.revision)?;
        fields::plain(out, "Compact revision", self.0.compact_revision)
    }

    fn titles(&self) -> &'static [&'static str] {
        &["hash", "hash revision", "compact revision"]
    }

    fn rows(&self) -> Vec<Vec<String>> {
        vec![vec![
            self.0.hash.to_string(),
            self.0.revision.to_string(),
            self.0.compact_revision.to_string(),
        ]]
    }
}
