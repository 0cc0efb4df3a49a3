//! Detects a host that is a copy of a running member's, so that no command acts in that member's
//! name.

use crate::data;
use crate::host::service::{self, MEMBER, SOCKET};
use crate::host::{Host, Outcome};
use crate::peers::PeerPorts;
use etcd_base::disk::RealDisk;
use etcd_pki::is_clone;
use etcd_storage::wal;

impl Host {
    /// If this host is a clone, returns the peer address of the original. Read errors give `None`;
    /// the command reports them later.
    pub(crate) async fn original(&self) -> Option<String> {
        if let Ok(Some(state)) = self.store.load()
            && Box::pin(is_clone(&self.root, &state)).await.ok()?
        {
            return Some(state.own().ok()?.details.peer_address.clone());
        }
        // Without an agent, this host is a clone if its member is stopped but still answers at its
        // peer URL. The unit is checked before and after the request, because it may be starting or
        // stopping.
        let is_stopped = async || {
            let is_down = service::is_down(MEMBER).await.ok()?;
            (is_down && !service::is_started(SOCKET).await.ok()?).then_some(())
        };
        is_stopped().await?;
        let config = self.service_config().ok()?.config;
        let stored = data::stored(&config).ok()??;
        let own = stored.membership.member(stored.member_id);
        let own = own.filter(|_| stored.membership.members().count() > 1)?;
        let found = PeerPorts::new(self, &config).ok()?.identify(own).await;
        let cluster_id = wal::metadata(&RealDisk, &config.member.wal_dir())
            .ok()?
            .cluster_id;
        found.filter(|it| *it == (cluster_id.0, own.id))?;
        is_stopped().await.map(|()| own.peer_urls.join(","))
    }

    pub(crate) async fn reject_clone(&self) -> Outcome {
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
