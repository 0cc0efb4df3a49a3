//! Explains why a member is not, or would not be, in the cluster that its settings describe.
//!
//! `etcd config check` and the running member both call [`diagnose`], so the check, the status line
//! and the journal name the same cause. `peers` asks the other members, `rules` draws conclusions,
//! and `addresses` compares the member's own URLs with those of its `host`.
//!
//! Invariant: the diagnosis only gives advice, and no advice deletes data.

pub(crate) mod addresses;
pub(crate) mod host;
pub(crate) mod joining;
pub(crate) mod peer_check;
pub(crate) mod peers;
mod rules;
pub(crate) mod second_directory;
mod state;
#[cfg(test)]
mod tests;

use futures_util::future::join_all;

use etcd_config::Config;
use etcd_datadir::migration::may_have_client_data;
use etcd_platform::diagnostic::Diagnostic;
use etcd_platform::net::HttpClient;
use rules::Situation;
pub(crate) use state::{LeaderHistory, MemberState};

/// The problems, with causes before their consequences. Unless `has_keys` is set, the WAL is read
/// to find out whether clients have written anything, if the advice depends on that.
pub(crate) async fn diagnose(
    config: &Config,
    http: &HttpClient,
    state: &MemberState,
    has_keys: bool,
) -> Vec<Diagnostic> {
    let situation = Situation::new(config, state);
    let asked = situation.members_to_ask().into_iter();
    let mut peers = join_all(asked.map(|member| peers::ask(http, member))).await;
    // A wrong response says more than a missing one.
    peers.sort_by_key(|peer| {
        (
            matches!(peer.response, peers::Response::Failed(_)),
            peer.member.name.clone(),
        )
    });
    let has_keys = match state.history {
        LeaderHistory::NeverStarted => false,
        _ if has_keys || !situation.may_need_reset(&peers) => true,
        _ => {
            let wal_dir = config.member.wal_dir();
            let read = tokio::task::spawn_blocking(move || may_have_client_data(&wal_dir));
            read.await.unwrap_or(true)
        }
    };
    situation.problems(&peers, has_keys)
}
