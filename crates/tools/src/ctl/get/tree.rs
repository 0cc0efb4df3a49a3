//! `get --tree`: keys as a tree split at slashes, with the number of keys and bytes under each
//! branch.

use bytes::Bytes;
use etcd_base::go::HumanBytes;
use etcd_base::pb::KeyValue;
use etcd_base::pb::etcdserverpb::RangeRequest;
use etcd_base::pb::inspectpb::LevelRequest;
use etcd_cli::counted;
use etcd_client::{ALL_KEYS, Client, Deadline, prefix_end};
use std::collections::BTreeMap;
use std::fmt::Write as _;

/// Up to this size, keys and values are read to draw their tree.
const VALUES_BYTES_MAX: u64 = 16 << 20;
/// Number of keys and branches asked for at once.
const ROWS_MAX: u32 = 1000;

/// A branch, a key, or both.
#[derive(Default)]
struct KeyTreeNode {
    children: BTreeMap<String, KeyTreeNode>,
    keys: usize,
    bytes: u64,
}

impl KeyTreeNode {
    fn add(&mut self, path: &[&str], bytes: u64) {
        self.keys += 1;
        self.bytes += bytes;
        if let [first, rest @ ..] = path {
            self.children
                .entry((*first).to_owned())
                .or_default()
                .add(rest, bytes);
        }
    }

    fn draw(&self, out: &mut String, indent: &str) {
        let last = self.children.len().saturating_sub(1);
        for (index, (name, child)) in self.children.iter().enumerate() {
            let (branch, below) = if index == last {
                ("└── ", "    ")
            } else {
                ("├── ", "│   ")
            };
            let mut label = name.clone();
            let mut node = child;
            // A branch whose only child is a branch shares a line with it.
            while let Some((name, only)) = node.only_branch() {
                label.push_str(name);
                node = only;
            }
            let _ = writeln!(out, "{indent}{branch}{label}  {}", node.size());
            node.draw(out, &format!("{indent}{below}"));
        }
    }

    fn only_branch(&self) -> Option<(&String, &KeyTreeNode)> {
        let (name, child) = self.children.iter().next()?;
        (self.children.len() == 1 && child.keys == self.keys && !child.children.is_empty())
            .then_some((name, child))
    }

    fn size(&self) -> String {
        if self.children.is_empty() {
            HumanBytes(self.bytes).to_string()
        } else {
            self.total()
        }
    }

    fn total(&self) -> String {
        format!("{}, {}", counted(self.keys, "key"), HumanBytes(self.bytes))
    }
}

/// Formats keys as a tree.
pub(super) fn draw(pairs: &[KeyValue]) -> String {
    let keys = pairs.iter().map(|pair| {
        let pair = pair.fields();
        let bytes = pair.key.len() + pair.value.len();
        (pair.key, bytes as u64)
    });
    draw_sizes(keys)
}

/// Formats keys with their sizes as a tree.
fn draw_sizes(keys: impl Iterator<Item = (Bytes, u64)>) -> String {
    let mut root = KeyTreeNode::default();
    for (key, bytes) in keys {
        let key = key.escape_ascii().to_string();
        let path: Vec<&str> = key.split_inclusive('/').collect();
        root.add(&path, bytes);
    }
    let mut out = root.total() + "\n";
    root.draw(&mut out, "");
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
    let (mut keys, mut levels) = (Vec::new(), vec![prefix]);
    while let Some(prefix) = levels.pop() {
        let mut next = Bytes::new();
        loop {
            let part = level(&prefix, next).await?;
            for row in part.rows {
                // A key may end with a slash, too, and is then named like its level.
                if row.name.len() > prefix.len().max(1) && row.name.ends_with(b"/") {
                    levels.push(row.name)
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
