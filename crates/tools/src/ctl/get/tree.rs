//! `get --tree`: keys as a tree split at slashes, with the number of keys and bytes under each
//! branch.

use bytes::Bytes;
use etcd_base::go::HumanBytes;
use etcd_base::pb::KeyValue;
use etcd_base::pb::etcdserverpb::RangeRequest;
use etcd_base::pb::inspectpb::LevelRequest;
use etcd_cli::counted;
use etcd_client::{ALL_KEYS, Client, Deadline, prefix_end};
use std::fmt::Write as _;

/// Up to this size, keys and values are read to draw their tree.
const VALUES_BYTES_MAX: u64 = 16 << 20;
/// Number of keys and branches asked for at once.
const ROWS_MAX: u32 = 1000;
/// Each level takes a request with its whole prefix, so deeper trees are read with their values.
const TREE_LEVELS_MAX: usize = 100;

/// Formats keys as a tree.
pub(super) fn draw(pairs: &[KeyValue]) -> String {
    let keys = pairs.iter().map(|pair| {
        let pair = pair.fields();
        let bytes = pair.key.len() + pair.value.len();
        (pair.key, bytes as u64)
    });
    draw_sizes(keys)
}

/// Formats keys with their sizes as a tree. A key can have any number of slashes, so there is no
/// recursion, and no node for each of them: a branch is a run of the sorted keys.
fn draw_sizes(keys: impl Iterator<Item = (Bytes, u64)>) -> String {
    let mut keys = Vec::from_iter(keys.map(|(key, bytes)| (key.escape_ascii().to_string(), bytes)));
    keys.sort_unstable();
    let total = |keys: &[(String, u64)]| {
        let bytes = HumanBytes(keys.iter().map(|(_, bytes)| bytes).sum());
        format!("{}, {bytes}", counted(keys.len(), "key"))
    };
    let mut out = total(&keys) + "\n";
    // For each open branch: the keys that are left, and the length of its prefix.
    let mut branches = vec![(&keys[..], 0)];
    while let Some((left, start)) = branches.pop() {
        let Some((first, bytes)) = left.first() else {
            continue;
        };
        let Some(name) = first[start..].split_inclusive('/').next() else {
            // This key is the branch itself.
            branches.push((&left[1..], start));
            continue;
        };
        let (own, left) = left.split_at(if name.ends_with('/') {
            left.partition_point(|(key, _)| key[start..].starts_with(name))
        } else {
            1
        });
        let above = branches.iter().map(|(left, _)| left.is_empty());
        out.extend(above.map(|is_last| if is_last { "    " } else { "│   " }));
        out += if left.is_empty() {
            "└── "
        } else {
            "├── "
        };
        branches.push((left, start));
        let last = &own[own.len() - 1].0[start..];
        if last == name {
            let _ = writeln!(out, "{name}  {}", HumanBytes(*bytes));
            continue;
        }
        // A branch whose only child is a branch shares a line with it.
        let pairs = first[start..].bytes().zip(last[..last.len() - 1].bytes());
        let shared = &last[..pairs.take_while(|(one, other)| one == other).count()];
        let label = &shared[..shared.rfind('/').map_or(0, |at| at + 1)];
        let _ = writeln!(out, "{label}  {}", total(own));
        branches.push((own, start + label.len()));
    }
    out
}

/// The tree of a large range, without reading a value: the server knows the sizes of all records,
/// which have a few bytes more than keys and values. `None` if there is little, if something else
/// is asked for, or if the server is upstream etcd.
pub(super) async fn without_values(
    client: &Client,
    request: &RangeRequest,
    deadline: impl Fn() -> Deadline,
) -> Option<String> {
    let prefix = match &request.key[..] {
        ALL_KEYS => Bytes::new(),
        _ => request.key.clone(),
    };
    let whole = RangeRequest {
        key: request.key.clone(),
        range_end: prefix_end(&prefix).into(),
        serializable: request.serializable,
        ..Default::default()
    };
    if *request != whole {
        return None;
    }
    // Whether it may be read, and that the member is not behind.
    let counting = RangeRequest {
        count_only: true,
        ..whole
    };
    client.range(counting, deadline()).await.ok()?;
    let level = async |prefix: &Bytes, next| {
        let request = LevelRequest {
            prefix: prefix.clone(),
            next,
            limit: ROWS_MAX,
            ..Default::default()
        };
        client.level(request, deadline()).await.ok()
    };
    if level(&prefix, Bytes::new()).await?.total?.live_bytes < VALUES_BYTES_MAX {
        return None;
    }
    let (mut keys, mut levels) = (Vec::new(), vec![(prefix, 0)]);
    while let Some((prefix, depth)) = levels.pop() {
        if depth == TREE_LEVELS_MAX {
            return None;
        }
        let mut next = Bytes::new();
        loop {
            let part = level(&prefix, next).await?;
            for row in part.rows {
                // A key may end with a slash, too, and is then named like its level.
                if row.name.len() > prefix.len().max(1) && row.name.ends_with(b"/") {
                    levels.push((row.name, depth + 1))
                } else {
                    keys.push((row.name, row.usage?.live_bytes))
                }
            }
            next = part.next;
            if next.is_empty() {
                break;
            }
        }
    }
    Some(draw_sizes(keys.into_iter()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use etcd_base::pb::KeyValueFields;

    #[test]
    fn a_key_may_also_be_a_branch() {
        let keys = ["a", "a/", "a/b/", "a/b/c/d", "a/b/c/e/", "b//"];
        assert_eq!(
            draw_sizes(keys.into_iter().map(|key| (key.into(), 1))),
            "6 keys, 6 B
├── a  1 B
├── a/  4 keys, 4 B
│   └── b/  3 keys, 3 B
│       └── c/  2 keys, 2 B
│           ├── d  1 B
│           └── e/  1 B
└── b/  1 key, 1 B
    └── /  1 B
"
        );
    }

    #[test]
    fn branches_show_what_is_under_them() {
        let pair = |key: &'static str, value: &'static str| {
            let fields = KeyValueFields {
                key: key.into(),
                value: value.into(),
                ..Default::default()
            };
            KeyValue::from(fields)
        };
        let pairs = [
            pair("/registry/pods/default/a", "12345"),
            pair("/registry/pods/default/b", ""),
            pair("/registry/nodes/n", "1"),
            pair("plain", "x"),
        ];
        assert_eq!(
            draw(&pairs),
            "4 keys, 77 B\n\
             ├── /registry/  3 keys, 71 B\n\
             │   ├── nodes/  1 key, 18 B\n\
             │   │   └── n  18 B\n\
             │   └── pods/default/  2 keys, 53 B\n\
             │       ├── a  29 B\n\
             │       └── b  24 B\n\
             └── plain  6 B\n"
        );
    }
}
