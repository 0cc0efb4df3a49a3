//! Asks the members of upstream etcd for keys of the v2 API, before a replacement drops them.
//!
//! That API may be switched off, or need a password. A new member that runs this server finds the
//! keys in any case, but only after it has been added.

use std::time::Duration;

use futures_util::future::join_all;
use serde::Deserialize;

use crate::global::Spec;
use etcd_base::go::quote;
use etcd_base::pb::etcdserverpb as pb;
use etcd_cli::exit::Failure;
use etcd_platform::diagnostic::shell_command;

const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
const RESPONSE_BYTES_MAX: usize = 16 << 20;
/// Number of keys that the error names.
const NAMED_KEYS_MAX: usize = 5;

#[derive(Deserialize)]
struct Listing {
    node: V2Node,
}

#[derive(Deserialize)]
struct V2Node {
    #[serde(default)]
    key: String,
    #[serde(default)]
    nodes: Vec<V2Node>,
}

/// Fails if a member lists any.
pub(super) async fn require_none(spec: &Spec, members: &[pb::Member]) -> Result<(), Failure> {
    let urls = members.iter().flat_map(|member| &member.client_ur_ls);
    let asked = urls.map(async |url| {
        Some((url, top_level(spec, url).await?)).filter(|(_, keys)| !keys.is_empty())
    });
    let Some((url, keys)) = join_all(asked).await.into_iter().flatten().next() else {
        return Ok(());
    };
    let first = format!("{url}/v2/keys{}?recursive=true", keys[0].key);
    let named = keys.iter().take(NAMED_KEYS_MAX).map(|it| quote(&it.key));
    Err(Failure::error(format!(
        "the cluster has keys of the v2 API, such as {}, which this etcd does not serve. Move their clients to v3 (Patroni: etcd3 \
         instead of etcd) and delete them ({}). To drop them instead, or if the \
         new member runs upstream etcd, add --drop-v2-keys",
        Vec::from_iter(named).join(", "),
        shell_command(&["curl", "-X", "DELETE", &first])
    )))
}

async fn top_level(spec: &Spec, url: &str) -> Option<Vec<V2Node>> {
    let response = spec
        .probe(url, "/v2/keys/", QUERY_TIMEOUT, RESPONSE_BYTES_MAX)
        .await?;
    let listing: Listing = serde_json::from_slice(response.body()).ok()?;
    Some(listing.node.nodes)
}
