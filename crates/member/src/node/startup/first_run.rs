//! Checks, before the first start of a restored member, that its cluster is not still running with
//! diverged data.
//!
//! Members that know their restore IDs reject each other anyway (`etcd_peer`), but upstream etcd
//! does not: it would replicate entries from a different history. A cluster that is still running
//! lists this member as started, whereas one that was restored together with it does not.
//!
//! A minority that was merely left out of a restore does not hold up the others, if it names its
//! directory IDs: it cannot elect a leader, and stops once they have one.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use http::Response;

use crate::node::error::{StartError, failed};
use crate::node::settings::{Identity, Settings};
use crate::node::startup::bootstrap::BOOTSTRAP_TERM;
use crate::node::startup::open::Opened;
use etcd_base::types::{MemberId, RestoreId};
use etcd_core::membership::{Member, Membership, majority};
use etcd_core::reaction::directory_ids::DirectoryIds;
use etcd_core::reaction::rejection::{self, Standing};
use etcd_peer as peer;
use etcd_platform::net::{HttpClient, Url};

/// How long the others are waited for. They may start later.
const TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum size of a response.
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// Rejects a restored member if another one has diverged data, or has seen this one run. A restart
/// succeeds once those have stopped, as when the members are restored one after another. Blocks.
pub(crate) fn check(
    opened: &Opened,
    settings: &Settings,
    own_ids: &DirectoryIds,
    rejoin_advice: &str,
) -> Result<(), StartError> {
    let own = &opened.identity;
    let is_restored = own.restore_id.is_some_and(RestoreId::is_of_snapshot);
    let is_first_run = opened.restored.hard_state.term <= BOOTSTRAP_TERM;
    let others = opened.known_members.members();
    let others = others.filter(|member| member.id != own.member_id.0);
    let urls = others.flat_map(|member| {
        let urls = member.peer_urls.iter().flat_map(|url| Url::parse(url));
        urls.map(|url| (MemberId(member.id), url))
    });
    let urls: Vec<_> = urls.collect();
    if !is_restored || !is_first_run || settings.bootstrap.is_some() || urls.is_empty() {
        return Ok(());
    }
    let voters = opened.known_members.voter_ids();
    let http = HttpClient::new(settings.http.clone());
    let asked = urls.iter().map(|(id, url)| async {
        let asked = http.ask(url, peer::question("/members"), RESPONSE_BYTES_MAX);
        let response = tokio::time::timeout(TIMEOUT, asked).await.ok()?.ok()?;
        let ids = peer::named_directories(response.headers());
        let is_kept_out =
            own_ids.contradict(own.member_id, *id, &ids) && listed_voters(&response) == voters;
        has_diverged_from(own, &response).then(|| (*id, url.to_string(), is_kept_out))
    });
    let asked = join_all(asked);
    // The caller may be a task, which must not block on another one.
    let asking = std::thread::scope(|scope| {
        let ask = || {
            let runtime = tokio::runtime::Builder::new_current_thread();
            let runtime = { runtime }.enable_all().build()?;
            Ok::<_, std::io::Error>(runtime.block_on(asked))
        };
        scope.spawn(ask).join()
    });
    let responses = asking.map_err(|_| failed("failed to query the other members"))?;
    let running: Vec<_> = responses.map_err(failed)?.into_iter().flatten().collect();
    let objectors = BTreeSet::from_iter(running.iter().map(|(id, ..)| *id));
    let can_be_outvoted = running.iter().all(|(.., is_kept_out)| *is_kept_out)
        && voters.iter().filter(|id| !objectors.contains(id)).count() >= majority(voters.len());
    let Some((_, url, _)) = running.first().filter(|_| !can_be_outvoted) else {
        return Ok(());
    };
    let cause = format!(
        "the cluster of member {} is still running at {url}, and its data has diverged from the restored snapshot: ",
        own.member_id
    );
    Err(match rejection::judge(&voters, &objectors) {
        Standing::Diverged => failed(format!("{cause}{rejoin_advice}")),
        _ => failed(format!(
            "{cause}to restore the whole cluster, stop that member and restore the same snapshot there, with the same program"
        )),
    })
}

fn listed_members(response: &Response<impl AsRef<[u8]>>) -> Vec<Member> {
    serde_json::from_slice(response.body().as_ref()).unwrap_or_default()
}

fn listed_voters(response: &Response<impl AsRef<[u8]>>) -> Vec<MemberId> {
    Membership::from_iter(listed_members(response)).voter_ids()
}

/// Whether another member's response to `/members` shows that the cluster does not need this data.
fn has_diverged_from(own: &Identity, response: &Response<impl AsRef<[u8]>>) -> bool {
    let cluster = response.headers().get("x-etcd-cluster-id");
    if cluster.is_none_or(|id| id.as_bytes() != own.cluster_id.to_string().as_bytes()) {
        return false;
    }
    let members = listed_members(response);
    let has_run = |member: &Member| MemberId(member.id) == own.member_id && member.is_published();
    members.iter().any(has_run) || peer::has_other_data(own.restore_id, response.headers())
}
