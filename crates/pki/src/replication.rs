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
    store.update(now(), |state| state.merge(merged))?;
    Ok(host)
}
