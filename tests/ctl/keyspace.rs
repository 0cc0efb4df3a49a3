//! Tests the commands that show which prefixes there are. This server reports them; with upstream
//! etcd, `get` and `top` find out by other calls, without reporting the rejection, and `usage` says
//! once that it cannot.

use std::process::{Command, Output, Stdio};

use etcd_base::pb::etcdserverpb as pb;
use etcd_harness::Member;
use serde_json::Value;

use crate::stub::Stub;
use crate::{Options, ensure, words};

const KEYS: [&str; 4] = ["app/one/a", "app/one/b", "app/two/a", "other"];

/// Runs the commands with a member, and with a server that has etcd's calls only.
pub fn check(options: &Options) -> Result<String, String> {
    let member = Member::start_binary(&options.server, &[]);
    for key in KEYS {
        run(options, &member.endpoint, &["put", key, ""])?;
    }
    let runtime = tokio::runtime::Runtime::new().map_err(words)?;
    let stub = runtime.block_on(Stub::start(None))?;
    stub.responses().keys = KEYS.to_vec();
    stub.responses().members = vec![pb::Member {
        name: "m1".to_owned(),
        client_ur_ls: vec![format!("http://{}", stub.address)],
        ..Default::default()
    }];
    for endpoint in [&member.endpoint, &stub.address] {
        let tree = run(options, endpoint, &["get", "--tree", "--prefix", ""])?;
        ensure(tree.contains("├── app/  3 keys"), || tree.clone())?;
        let table = run(options, endpoint, &[&TOP[..4], &["table"]].concat())?;
        ensure(table.contains("app/one/"), || table.clone())?;
        let screen = run(options, endpoint, &TOP)?;
        let screen: Value = serde_json::from_str(&screen).map_err(words)?;
        let expected = [("app/one/", 2), ("app/two/", 1), ("other", 1)];
        ensure(prefixes(&screen) == expected, || {
            format!("top at {endpoint}: {screen}")
        })?;
    }
    let rejected = output(options, &stub.address, &["usage"])?;
    let said = String::from_utf8_lossy(&rejected.stderr);
    ensure(
        !rejected.status.success() && said.lines().count() == 1,
        || format!("usage without the service: {said}"),
    )?;
    Ok("get, top and usage with and without the service".to_owned())
}

const TOP: [&str; 5] = ["top", "--prefixes", "--interval=200ms", "-w", "json"];

/// The prefixes shown and their numbers of keys, by name.
fn prefixes(screen: &Value) -> Vec<(&str, i64)> {
    let shown = screen["prefixes"].as_array().into_iter().flatten();
    let shown = shown.filter_map(|row| Some((row["prefix"].as_str()?, row["keys"].as_i64()?)));
    let mut shown: Vec<_> = shown.collect();
    shown.sort_unstable();
    shown
}

/// What a command prints, which must succeed without printing anything on standard error.
fn run(options: &Options, endpoint: &str, arguments: &[&str]) -> Result<String, String> {
    let output = output(options, endpoint, arguments)?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure(output.status.success() && said.is_empty(), || {
        format!("{arguments:?} at {endpoint}: {}: {said}", output.status)
    })?;
    String::from_utf8(output.stdout).map_err(words)
}

fn output(options: &Options, endpoint: &str, arguments: &[&str]) -> Result<Output, String> {
    let mut command = Command::new(&options.etcdctl);
    command.args(["--endpoints", endpoint]).args(arguments);
    command.stdin(Stdio::null()).output().map_err(words)
}
