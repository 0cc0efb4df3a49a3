//! `import`: writes the keys of a file, with the plan and the guards of a restore.

use std::ffi::OsStr;
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use super::super::key_file::{self, KeyFile};
use super::dialog;
use super::kubernetes::object::is_object;
use super::options::{self, WriteOptions};
use super::plan::{Planner, RestorePlan, RestorePolicy, Wanted};
use crate::past::{Pager, REGISTRY, Selection, Selector, StateOrigin, Writable, non_empty};
use crate::progress;
use etcd_base::go::{path_error, quote};
use etcd_base::pb::KeyValueFields;
use etcd_cli::exit::{Failure, code};
use etcd_cli::{Command, Flag, Invocation};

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
    let mut content = Vec::new();
    let read = match path.as_os_str().as_bytes() {
        b"-" => std::io::stdin().read_to_end(&mut content),
        _ => std::fs::File::open(path).and_then(|mut file| file.read_to_end(&mut content)),
    };
    read.map_err(|error| Failure::error(path_error("read", path, &error)))?;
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
    let mut wanted = Vec::from_iter(
        pairs
            .into_iter()
            .map(|pair| Wanted::always(pair.key.clone(), Some(pair))),
    );
    if policy.deletes_newer {
        let (mut current, mut missing) =
            (Pager::of_keys(cluster, &selection.selectors[0]), Vec::new());
        while let Some(pair) = current.next().await? {
            if selection.contains(&pair.key)
                && wanted
                    .binary_search_by_key(&&pair.key, |it| &it.key)
                    .is_err()
            {
                missing.push(Wanted::always(pair.key, None));
            }
        }
        wanted.extend(missing);
    }
    Planner::new(cluster, policy, &mut plan)
        .add_all(wanted)
        .await?;
    Ok(plan)
}
