//! `usage`: database space usage by key prefix.

use crate::global::GlobalFlags;
use etcd_base::pb::inspectpb::UsageRequest;
use etcd_base::pb::inspectpb::usage_request::Order;
use etcd_cli::exit::Failure;
use etcd_cli::{Command, Flag, Invocation};
use etcd_client::{ALL_KEYS, prefix_end};

const ORDERS: [(&str, Order); 4] = [
    ("size", Order::Size),
    ("history", Order::History),
    ("keys", Order::Keys),
    ("changes", Order::Changes),
];

pub(super) static COMMAND: Command = Command {
    name: "usage",
    usage: "[options] [prefix]",
    group: etcd_cli::groups::KEY_VALUE,
    short: "Shows database space usage",
    long:
        "Shows database space usage: the number of keys under each prefix, the size of their current
values and of their history, which compaction removes, and how often they have changed since the
last compaction. Also lists the largest and the most frequently changed keys. Keys are split into
path segments at slashes.",
    flags: &[
        Flag::uint(
            "depth",
            "number of path segments after the prefix to group keys by",
        )
        .or("2"),
        Flag::text("sort", "sort by size, history, keys or changes")
            .or("size")
            .offering(&["size", "history", "keys", "changes"]),
        Flag::uint("limit", "maximum length of each list").or("10"),
        Flag::int(
            "idle-since",
            "also list keys without a lease that have not changed since this revision",
        ),
    ],
    beyond: true,
    run: Some(|invocation| Box::pin(run(invocation))),
    ..Command::NEW
};

async fn run(mut invocation: Invocation) -> Result<(), Failure> {
    invocation.takes(..=1, "usage command accepts one prefix")?;
    let flags = &invocation.flags;
    let sort = flags.text("sort");
    let order = ORDERS.iter().find(|(name, _)| *name == sort);
    let Some((_, order)) = order else {
        return Err(Failure::args(format!(
            "--sort={sort}: choose size, history, keys or changes"
        )));
    };
    let (key, range_end) = match invocation.args.first() {
        Some(prefix) if !prefix.is_empty() => (prefix.clone(), prefix_end(prefix)),
        _ => (ALL_KEYS.to_vec(), ALL_KEYS.to_vec()),
    };
    let number = |name| u32::try_from(flags.uint(name)).unwrap_or(u32::MAX);
    let request = UsageRequest {
        key: key.into(),
        range_end: range_end.into(),
        depth: number("depth"),
        order: *order as i32,
        limit: number("limit"),
        idle_since: flags.int("idle-since"),
    };
    let deadline = invocation.deadline();
    let (client, display) = invocation.connect().await?;
    display.show(&client.usage(request, deadline).await?)
}
