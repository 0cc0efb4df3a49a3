//! Exchanges the registry and the CA keys with another host.

use crate::channel::Channel;
use crate::protocol::{Request, Response, call, unexpected};
use crate::store::PkiStore;
use crate::{Error, now};

/// Merges this host's state with that of the host behind a peer port, and returns that host's ID. On success, the other host
/// has updated its member's files.
pub async fn synchronize(store: &PkiStore, address: &str) -> Result<String, Error> {
    let mut channel = Channel::connect(address, &store.state()?.host_key).await?;
    // Read after connecting, so that keys never go to a host whose removal has arrived meanwhile.
    let state = store.state()?;
    let host = channel.host().to_owned();
    if !state.registry.current_hosts().any(|(id, _)| *id == host) {
        return Err(Error::Invalid(format!(
            "the host at {address} is not enrolled in this cluster, or has been removed from it"
        )));
    }
    call(&mut channel, &Request::Synchronize).await?;
    let Response::Bundle(merged) = call(&mut channel, &state.bundle()).await? else {
        return Err(unexpected());
    };
    let pending = state.registry.pending_archive_key();
    let lacks_key = pending.is_some_and(|(id, _)| !merged.archive_keys.contains_key(id));
    store.update(now(), |state| state.merge(merged))?;
    if lacks_key {
        return Err(Error::Invalid(format!(
            "the host at {address} cannot store the archive key: upgrade etcd there"
        )));
    }
    Ok(host)
}
