//! The agent: renews this host's certificates, replicates the registry, and responds to other
//! hosts.
//!
//! Each round checks for a clone, renews, and then synchronizes with every other host. Invariants:
//!
//! - A host that is recognized as a clone starts no synchronization, and keeps the registered peer
//!   address.
//! - Keys only go to a host that has redeemed a token, or is in the registry and not removed. Only
//!   the latter can give this host a task.
//! - Until a caller is authorized, at most `REQUEST_BYTES_MAX` of its bytes are buffered.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use serde_json::Value;
use tokio::net::UnixListener;
use tokio::sync::Semaphore;

use crate::channel::{CONNECT_TIMEOUT, Channel, MESSAGE_BYTES_MAX};
use crate::files::{self, FileAccess};
use crate::identity::{HostIdentity, INSTANCE_FILE, instance, is_clone};
use crate::protocol::{Checked, Overview, Request, Response};
use crate::registry::HostDetails;
use crate::replication::synchronize;
use crate::state::PkiState;
use crate::store::PkiStore;
use crate::{Error, now, random_hex};
use etcd_platform::net::{Address, Stream, dial};

/// Interval between renewal checks, and between synchronizations with the other hosts.
const INTERVAL: Duration = Duration::from_secs(15);
/// The largest request, which is read before its sender is authorized.
const REQUEST_BYTES_MAX: u32 = 64 << 10;
/// Further connections wait.
const CONNECTIONS_MAX: usize = 256;

/// What the agent needs to know about this host's member.
pub trait LocalMember: Send + Sync + 'static {
    /// Updates the details from the member's configuration.
    fn describe(&self, details: &mut HostDetails);

    /// The cluster, as confirmed by a quorum.
    fn overview(&self) -> impl Future<Output = Result<Overview, String>> + Send;

    /// Carries out a task that concerns the cluster's settings, for an enrolled host.
    fn settings(&self, task: Value) -> impl Future<Output = Result<Value, String>> + Send;
}

pub struct Agent<M> {
    store: PkiStore,
    member: M,
    instance: String,
}

impl<M: LocalMember> Agent<M> {
    pub fn new(store: PkiStore, member: M) -> Arc<Self> {
        Arc::new(Self {
            store,
            member,
            instance: random_hex(),
        })
    }

    /// Lets [`is_clone`] recognize this agent. `root`: where the host's file system starts.
    pub fn announce_instance(&self, root: &Path) -> Result<(), Error> {
        let path = root.join(INSTANCE_FILE);
        let access = FileAccess::of(path.parent().unwrap_or(root))?;
        files::write(&path, &self.instance, access.with_mode(0o640)).map(drop)
    }

    /// Renews the certificates that are due. Needs no other host.
    ///
    /// The registered peer address stays: a clone is recognized by the agent that responds there.
    pub fn renew(&self) -> Result<(), Error> {
        self.refresh(false)
    }

    fn refresh(&self, may_move: bool) -> Result<(), Error> {
        for file in self.store.refresh(now())? {
            tracing::info!(file, "renewed a PKI file");
        }
        self.store.update(now(), |state| {
            state.describe(|details| {
                let registered = details.peer_address.clone();
                self.member.describe(details);
                if !may_move {
                    details.peer_address = registered;
                }
            });
            Ok(())
        })
    }

    /// Renews and synchronizes forever. `report` receives the current problems after each round.
    pub async fn maintain(&self, root: &Path, report: impl Fn(&[String])) {
        let mut known = BTreeMap::new();
        loop {
            let problems = self.round(root).await;
            for (host, error) in &problems {
                if known.get(host) != Some(error) {
                    tracing::warn!(host, error, "PKI maintenance failed and is being retried");
                }
            }
            known = problems;
            let lines = known.iter().map(|(host, error)| format!("{host}: {error}"));
            report(&lines.collect::<Vec<_>>());
            tokio::time::sleep(INTERVAL).await;
        }
    }

    pub(crate) async fn round(&self, root: &Path) -> BTreeMap<String, String> {
        let own = |problem: String| ("this host".to_owned(), problem);
        // Its changes would overwrite the original's record.
        if let Ok(state) = self.store.state()
            && is_clone(root, &state).await.unwrap_or(false)
        {
            return [own(
                "it is a clone of a running member: run etcd cluster repair".to_owned(),
            )]
            .into();
        }
        let renewed = self.refresh(true);
        let mut problems = self.synchronize_all(None).await;
        let saved = self.store.state().and_then(|state| {
            let is_accepted = problems.len() + 1 < state.registry.current_hosts().count()
                && !state.own()?.removed;
            if is_accepted || HostIdentity::load(root)?.is_some_and(|it| it.has_key_of(&state)) {
                HostIdentity::save(root, &state)
            } else {
                Ok(())
            }
        });
        let valid = self.store.state().and_then(|it| it.check_unexpired(now()));
        let failed = valid.and(renewed).and(saved).err();
        problems.extend(failed.map(|error| own(error.to_string())));
        problems.into_iter().collect()
    }

    /// Returns the member name and the error of each host that failed. A host and its replacement
    /// may have the same name.
    async fn synchronize_all(&self, except: Option<&str>) -> Vec<(String, String)> {
        let Ok(state) = self.store.state() else {
            return Vec::new();
        };
        let hosts = state.registry.current_hosts();
        let others =
            hosts.filter(|(id, _)| *id != state.host_key.id() && Some(id.as_str()) != except);
        let attempts = others.map(async |(_, host)| {
            let error = synchronize(&self.store, &host.peer_address).await.err()?;
            Some((host.name.clone(), error.to_string()))
        });
        let attempts: Vec<_> = attempts.collect();
        join_all(attempts).await.into_iter().flatten().collect()
    }

    /// Serves the connections that the member relays, forever.
    pub async fn serve(self: Arc<Self>, listener: UnixListener) {
        let slots = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        while let Ok(slot) = slots.clone().acquire_owned().await {
            match listener.accept().await {
                Ok((stream, _)) => {
                    let agent = self.clone();
                    tokio::spawn(async move {
                        if let Err(error) = agent.connection(Stream::Unix(stream)).await {
                            tracing::debug!(%error, "a PKI connection failed");
                        }
                        drop(slot);
                    });
                }
                Err(error) => {
                    tracing::warn!(%error, "failed to accept a connection");
                    tokio::time::sleep(Duration::from_secs(1)).await;
                }
            }
        }
    }

    pub(crate) async fn connection(&self, stream: Stream) -> Result<(), Error> {
        let mut channel = Channel::accept(stream, &self.store.state()?, now()).await?;
        let request = channel.receive(REQUEST_BYTES_MAX).await?;
        let response = match self.respond(&mut channel, request).await {
            Ok(response) => response,
            Err(Error::Removed) => Response::Removed,
            Err(error) => Response::Refused(error.to_string()),
        };
        channel.send(&response).await
    }

    async fn respond(&self, channel: &mut Channel, request: Request) -> Result<Response, Error> {
        let caller = channel.host().to_owned();
        let authorize = |state: &PkiState| match state.registry.hosts.get(&caller) {
            Some(host) if host.removed => Err(Error::Removed),
            Some(_) => Ok(()),
            None => Err(Error::invalid("it does not know this host's key yet")),
        };
        match request {
            Request::Settings(task) => {
                authorize(&self.store.state()?)?;
                let result = self.member.settings(task).await;
                result.map(Response::Settings).map_err(Error::Invalid)
            }
            Request::Check { ticket, callback } => {
                let clock_milliseconds = jiff::Timestamp::now().as_millisecond();
                self.store
                    .state()?
                    .registry
                    .admit(&ticket, &caller, now())?;
                let target = Address::from_authority(&callback).map_err(Error::invalid)?;
                let connected = dial(&target, None, CONNECT_TIMEOUT).await;
                Ok(Response::Checked(Checked {
                    clock_milliseconds,
                    callback_error: connected.err().map(|error| error.to_string()),
                    overview: self.member.overview().await,
                }))
            }
            Request::Enroll { ticket, details } => {
                let (name, address) = (details.name.clone(), details.peer_address.clone());
                let bundle = self.store.update(now(), |state| {
                    state.redeem(&ticket, (&caller, details), now())?;
                    Ok(state.bundle())
                })?;
                tracing::info!(name, address, "host-key" = caller, "enrolled a host");
                // The others accept the new host once they know its key. Those that are down learn
                // it later.
                let _ = tokio::time::timeout(CONNECT_TIMEOUT, self.synchronize_all(Some(&caller)))
                    .await;
                Ok(Response::Bundle(bundle))
            }
            Request::Identify => Ok(Response::Instance(self.instance.clone())),
            Request::Locate => {
                let state = self.store.state()?;
                let (_, details) = state
                    .registry
                    .current_hosts()
                    .find(|(id, _)| **id == caller)
                    .ok_or(Error::Removed)?;
                let found = instance(
                    &details.peer_address,
                    &state.host_key,
                    &caller,
                    &Request::Identify,
                )
                .await;
                found
                    .map(Response::Instance)
                    .ok_or_else(|| Error::invalid("no agent responds there"))
            }
            Request::Synchronize => {
                authorize(&self.store.state()?)?;
                channel.send(&Response::Ready).await?;
                let theirs = channel.receive(MESSAGE_BYTES_MAX).await?;
                self.store.update(now(), |state| {
                    // Again under the lock: the caller may have been removed, and new keys created,
                    // since.
                    authorize(state)?;
                    state.merge(theirs)?;
                    Ok(Response::Bundle(state.bundle()))
                })
            }
        }
    }
}
