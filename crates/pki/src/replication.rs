//! Exchanges the registry and the CA keys with another host.
//!
//! The caller sends its bundle; the other host merges and stores it, and responds with the result,
//! which the caller merges in turn. Merging is idempotent and commutative, so an exchange may be
//! interrupted, repeated or run beside others. Each side sends its bundle only to a host that its
//! own registry lists and has not removed.

use std::time::Duration;

use futures_util::future::join_all;
use serde_json::Value;

use crate::authority::BACKDATING;
use crate::channel::Channel;
use crate::protocol::{Request, Response, call, unexpected};
use crate::state::PkiState;
use crate::store::PkiStore;
use crate::{Error, now};

/// Merges this host's state with that of the host behind a peer port, and returns that host's ID.
/// On success, the other host has updated its member's files.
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

/// Gives a task to the host with this ID behind a peer port, and waits up to `patience` for its
/// result.
pub async fn ask_about_settings(
    state: &PkiState,
    (host, address): (&str, &str),
    task: Value,
    patience: Duration,
) -> Result<Value, Error> {
    let mut channel = Channel::connect(address, &state.host_key).await?;
    if channel.host() != host {
        return Err(Error::Invalid(format!(
            "another host responds at {address}"
        )));
    }
    channel.patience = patience;
    match call(&mut channel, &Request::Settings(task)).await? {
        Response::Settings(result) => Ok(result),
        _ => Err(unexpected()),
    }
}

/// Returns the times of the other hosts, with their names. Fails if one differs from `now` by as
/// much as certificates are backdated. Hosts that do not respond are not checked.
pub async fn check_clock(state: &PkiState, now: i64) -> Result<Vec<(String, i64)>, Error> {
    let others = state
        .registry
        .current_hosts()
        .filter(|(id, _)| *id != state.host_key.id());
    let asked = others.map(async |(id, host)| {
        let channel = Channel::connect(&host.peer_address, &state.host_key)
            .await
            .ok()?;
        (channel.host() == id).then(|| Ok((host.name.clone(), channel.agent_time()?)))
    });
    let times = join_all(asked).await.into_iter().flatten();
    let times = times.collect::<Result<Vec<_>, Error>>()?;
    match times
        .iter()
        .find(|(_, time)| (now - time).abs() >= BACKDATING)
    {
        Some((name, time)) => Err(Error::Invalid(format!(
            "this host's clock is a day or more {} that of {name}: run timedatectl set-ntp true on both",
            if now > *time { "ahead of" } else { "behind" }
        ))),
        None => Ok(times),
    }
}
