//! `defrag`: releases unused space in the database of a stopped member.

use std::path::Path;
use std::time::Instant;

use crate::progress;
use etcd_base::disk::RealDisk;
use etcd_base::go::{GoDuration, HumanBytes};
use etcd_base::types::BoxError;
use etcd_cli::exit::Failure;
use etcd_cli::{Command, Flag, Invocation};
use etcd_platform::logging::{Line, log};
use etcd_storage::bbolt::{File, write_beside};
use etcd_storage::store::Size;

use super::database::{self, Database};
use super::edited::Edited;

pub(super) static COMMAND: Command = Command {
    name: "defrag",
    short: "Defragments the database of a stopped member to release unused space",
    flags: &[Flag::text(
        "data-dir",
        "required: data directory of a stopped member",
    )],
    run: Some(|invocation| Box::pin(async move { run(&invocation) })),
    ..Command::NEW
};

fn run(invocation: &Invocation) -> Result<(), Failure> {
    invocation.require_flags(&["data-dir"])?;
    let data_dir = invocation.flags.text("data-dir");
    let error_text = |reason: BoxError| {
        Failure::error(format!(
            "Failed to defragment etcd data[{data_dir}] ({reason})"
        ))
    };
    let path = database::path_of(&data_dir);
    database::require_file(&path).map_err(|error| error_text(error.into()))?;
    let database = database::open_member(invocation, &data_dir)?;
    defragment(database, &path).map_err(error_text)
}

fn defragment(database: Database, path: &Path) -> Result<(), BoxError> {
    match database {
        Database::Upstream(go) => timed(path, go_size(&go.file)?, || {
            let copy = write_beside(&Edited::new(&go.file)?, path)?;
            go.replace(copy)?;
            go_size(&File::open(&RealDisk, path)?)
        }),
        Database::Native(native) => {
            let (mut store, loaded) = *native;
            if loaded.scheduled_compact > loaded.finished_compact {
                let text = "a compaction is unfinished, so its values remain in the file";
                log(Line::warn(text).with("fix", "start the member, and run etcdctl defrag"));
            }
            timed(path, store.size()?, || {
                store.defragment()?;
                let size = store.size()?;
                store.close()?;
                Ok(size)
            })
        }
    }
}

fn go_size(file: &File) -> Result<Size, BoxError> {
    Ok(Size {
        // Excludes the unused tail of the file, as in etcd.
        allocated_bytes: file.high_water_pages() * file.page_bytes(),
        in_use_bytes: file.pages_in_use()? * file.page_bytes(),
    })
}

fn timed(
    path: &Path,
    before: Size,
    defragment: impl FnOnce() -> Result<Size, BoxError>,
) -> Result<(), BoxError> {
    let path = path.display().to_string();
    let (size, in_use) = (before.allocated_bytes, before.in_use_bytes);
    log(Line::info("defragmenting")
        .with("path", path.as_str())
        .with("current-db-size-bytes", size)
        .display("current-db-size", HumanBytes(size))
        .with("current-db-size-in-use-bytes", in_use)
        .display("current-db-size-in-use", HumanBytes(in_use)));
    let start = Instant::now();
    let shown = progress::spinner(format!("rewriting {path}"));
    let after = defragment()?;
    drop(shown);
    let took = GoDuration::from(start.elapsed());
    let (new_size, new_in_use) = (after.allocated_bytes, after.in_use_bytes);
    log(Line::info("finished defragmenting directory")
        .with("path", path.as_str())
        .with("current-db-size-bytes-diff", new_size as i64 - size as i64)
        .with("current-db-size-bytes", new_size)
        .display("current-db-size", HumanBytes(new_size))
        .with(
            "current-db-size-in-use-bytes-diff",
            new_in_use as i64 - in_use as i64,
        )
        .with("current-db-size-in-use-bytes", new_in_use)
        .display("current-db-size-in-use", HumanBytes(new_in_use))
        .display("took", took));
    Ok(())
}
