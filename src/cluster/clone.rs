//! Detects a host that is a copy of a running member's, so that no command acts in that member's name.

use super::data;
use super::host::{Host, Outcome};
use super::network::reach;
use super::service::{self, MEMBER, SOCKET};
use etcd_pki::{Occupant, occupant};

impl Host {
    /// The peer address at which another host uses this one's identity, if any. What cannot be read is left to the command to report.
    pub(super) async fn original(&self) -> Option<String> {
        let urls = match self.store.load().ok()? {
            Some(state) => {
                let address = state.own().ok()?.details.peer_address.clone();
                match Box::pin(occupant(&self.root, &state)).await.ok()? {
                    Occupant::Original => return Some(address),
                    Occupant::ThisHost | Occupant::OtherHost => return None,
                    Occupant::Unknown if state.own().ok()?.removed => return None,
                    Occupant::Unknown => vec![format!("https://{address}")],
                }
            }
            None => {
                let stored = data::stored(&self.service_config().ok()?.config).ok()??;
                let own = stored.membership.member(stored.member_id);
                own.filter(|_| stored.membership.members().count() > 1)?
                    .peer_urls
                    .clone()
            }
        };
        // Before and after, because an interrupted command may be starting or stopping it.
        let is_stopped = async || {
            let is_down = service::is_down(MEMBER).await.ok()?;
            (is_down && !service::is_started(SOCKET).await.ok()?).then_some(())
        };
        is_stopped().await?;
        reach(&urls).await.ok()?;
        is_stopped().await.map(|()| urls.join(","))
    }

    pub(super) async fn refuse_clone(&self) -> Outcome {
        match self.original().await {
            None => Ok(()),
            Some(address) => Err(format!(
                "this host's member is running elsewhere, at {address}. If this host is a clone, run etcd cluster repair, which sets \
                 the copied data and keys aside"
            )
            .into()),
        }
    }
}
