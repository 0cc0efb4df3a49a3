//! `import`: writes the keys of a file, with the plan and the guards of a restore.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use super::super::key_file::{self, KeyFile};
use super::dialog;
use super::kubernetes::object::is_object;
use super::options::{self, WriteOptions};
use super::plan::{Planner, Precondition, RestorePlan, RestorePolicy, Wanted};
use crate::past::{Pager, REGISTRY, Selection, Selector, StateOrigin, Writable, non_empty};
use crate::progress;
use etcd_base::go::{path_error, quote};
use etcd_base::pb::KeyValueFields;
use etcd_base::pb::etcdserverpb::RangeRequest;
use etcd_cli::exit::{Failure, code};
use etcd_cli::{Command, Flag, Invocation};
use etcd_client::{Error, text};

const DELETE: &str = "delete-missing";

pub(in crate::ctl) static COMMAND: Command = Command {
    name: "import",
    usage: "<file> [options]",
    group: etcd_cli::groups::KEY_VALUE,
    short: "Writes the keys of a file from `export` or `get -w json`",
    long: "Writes the keys of a file from `etcdctl export` or `etcdctl get -w json`; - is standard input. Shows
the plan first and writes only when confirmed. Keys that change in the meantime are reported, not
overwritten. An interrupted import can be run again.",
    examples: "  etcdctl import app.json --diff
  etcdctl import app.json --delete-missing --yes",
    flags: &[
        Flag::bool(DELETE, "delete the keys under the file's prefix that the file lacks"),
        Flag::text("prefix", "import only the keys with this prefix (default: the file's prefix)"),
        options::EXPIRED_LEASES,
        REGISTRY,
        options::CONTROLLERS_STOPPED,
        options::ALLOW_CLAIM,
        options::ALLOW_DUPLICATE,
        options::ALLOW_ENCRYPTION_KEY,
        options::DIFF,
        options::DRY_RUN,
        options::YES,
    ],
    beyond: true,
    run: Some(|invocation| Box::pin(run(invocation))),
    ..Command::NEW
};

async fn run(invocation: Invocation) -> Result<(), Failure> {
    invocation.takes(1..=1, "import needs one file, or - for standard input")?;
    let options = WriteOptions::read(&invocation.flags, invocation.flags.bool(DELETE))?;
    let mut file = read(Path::new(OsStr::from_bytes(&invocation.args[0])))?;
    if let Some(prefix) = non_empty(&invocation.flags, "prefix")? {
        narrow(&mut file, prefix)?;
    }
    if options.policy.deletes_newer && file.pairs.is_empty() {
        return Err(Failure::error(
            "the file has no key, so --delete-missing would delete all of them: check the export, or use `etcdctl del`",
        ));
    }
    if options.policy.deletes_newer && file.prefix.is_none() {
        return Err(Failure::args(
            "--delete-missing needs to know the range of the file: add --prefix",
        ));
    }
    dialog::run(invocation, &options, async |_, cluster| {
        let _shown = progress::spinner("comparing");
        plan(file, cluster, &options.policy).await
    })
    .await
}

fn read(path: &Path) -> Result<KeyFile, Failure> {
    let content = match path.as_os_str().as_bytes() {
        b"-" => key_file::read(std::io::stdin()),
        _ => std::fs::File::open(path).and_then(key_file::read),
    };
    let content = content.map_err(|error| Failure::error(path_error("read", path, &error)))?;
    key_file::parse(&content).map_err(|error| {
        let name = quote(path.as_os_str().as_bytes());
        Failure::new(
            code::INVALID_INPUT,
            format!("nothing was written: {name}, {error}"),
        )
    })
}

fn narrow(file: &mut KeyFile, prefix: Vec<u8>) -> Result<(), Failure> {
    if let Some(own) = file.prefix.as_ref().filter(|own| !prefix.starts_with(own)) {
        return Err(Failure::args(format!(
            "--prefix is not within {}, the prefix of the file",
            quote(own)
        )));
    }
    file.pairs.retain(|pair| pair.key.starts_with(&prefix));
    if file.pairs.is_empty() {
        return Err(Failure::error(format!(
            "the file has no key with the prefix {}",
            quote(&prefix)
        )));
    }
    file.prefix = Some(prefix.into());
    Ok(())
}

pub(super) async fn plan(
    file: KeyFile,
    cluster: &impl Writable,
    policy: &RestorePolicy,
) -> Result<RestorePlan, Failure> {
    let mut plan = RestorePlan::new(StateOrigin {
        kind: "file",
        revision: 0,
        time: None,
    });
    let prefix = Selector::prefix(file.prefix.unwrap_or_default());
    let selection = Selection::new(vec![prefix], &policy.registry);
    let is_selected =
        |pair: &KeyValueFields| selection.contains(&pair.key) || !is_object(&pair.value);
    let (pairs, omitted): (Vec<_>, Vec<_>) = file.pairs.into_iter().partition(is_selected);
    let omission = selection.omission().filter(|_| !omitted.is_empty());
    plan.notes.extend(omission.map(str::to_owned));
    let wanted = pairs
        .into_iter()
        .map(|pair| Wanted::always(pair.key.clone(), Some(pair)));
    let (mut planner, range) = (
        Planner::new(cluster, policy, &mut plan),
        &selection.selectors[0],
    );
    if !policy.deletes_newer && !is_dense(cluster, range, wanted.len()).await? {
        planner.add_all(wanted.collect()).await?;
        return Ok(plan);
    }
    let (mut wanted, mut current) = (wanted.peekable(), Pager::new(cluster, range));
    while let Some(seen) = current.next().await? {
        while let Some(absent) = wanted.next_if(|it| it.key < seen.key) {
            planner.add(absent, None).await?;
        }
        let is_deleted = policy.deletes_newer && selection.contains(&seen.key);
        let missing = || is_deleted.then(|| Wanted::new(&seen.key, None, Precondition::Always));
        if let Some(wanted) = wanted.next_if(|it| it.key == seen.key).or_else(missing) {
            planner.add(wanted, Some(seen)).await?;
        }
    }
    for absent in wanted {
        planner.add(absent, None).await?;
    }
    Ok(plan)
}

/// Whether reading a range in pages is permitted, and cheaper than reading some keys one by one.
async fn is_dense(cluster: &impl Writable, range: &Selector, keys: usize) -> Result<bool, Error> {
    let request = RangeRequest {
        count_only: true,
        ..range.request()
    };
    match cluster.range(request).await {
        Ok(response) => Ok(response.count <= 2 * keys as i64),
        Err(error) if error.is(text::PERMISSION_DENIED) => Ok(false),
        Err(error) => Err(error),
    }
}
