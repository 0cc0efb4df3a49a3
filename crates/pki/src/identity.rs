//! A host's identity: its host key, and the hosts that it trusts. A copy outside `/etc` lets the
//! host get its PKI back after `/etc` was restored from an older backup. An agent's instance ID
//! distinguishes a host from its clones.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use crate::channel::Channel;
use crate::files::{self, FileAccess};
use crate::host_key::HostKey;
use crate::protocol::{Request, Response, call, unexpected};
use crate::registry::Registry;
use crate::state::{Bundle, PkiState};
use crate::store::PkiStore;
use crate::{Error, now};

/// Relative to the root of the file system.
const IDENTITY_FILE: &str = "var/lib/etcd-cluster/identity.json";
pub(crate) const INSTANCE_FILE: &str = "run/etcd-pki/instance";

/// Deliberately not `Debug`.
#[derive(Serialize, Deserialize)]
pub struct HostIdentity {
    /// The host key in PEM.
    key: String,
    /// The peer addresses of the other hosts, by their IDs.
    others: BTreeMap<String, String>,
}

impl HostIdentity {
    pub fn load(root: &Path) -> Result<Option<Self>, Error> {
        let path = root.join(IDENTITY_FILE);
        let parsed = files::read(&path)?.map(|bytes| serde_json::from_slice(&bytes));
        // The library's message may quote the key.
        let corrupt = |_| Error::Invalid(format!("{} is damaged: remove it", path.display()));
        parsed.transpose().map_err(corrupt)
    }

    pub(crate) fn has_key_of(&self, state: &PkiState) -> bool {
        self.key == state.host_key.pem()
    }

    pub fn remove(root: &Path) -> Result<(), Error> {
        files::remove(&root.join(IDENTITY_FILE))
    }

    /// Another key may only be saved if another host has just accepted it.
    pub fn save(root: &Path, state: &PkiState) -> Result<(), Error> {
        let others = state
            .registry
            .current_hosts()
            .filter(|(id, _)| *id != state.host_key.id());
        let identity = Self {
            key: state.host_key.pem(),
            others: others
                .map(|(id, it)| (id.clone(), it.peer_address.clone()))
                .collect(),
        };
        let path = root.join(IDENTITY_FILE);
        let directory = path.parent().unwrap_or(root);
        if !directory.exists() {
            let access = FileAccess::of(directory.parent().unwrap_or(root))?;
            files::create_directory(directory, access.with_mode(0o700))?;
        }
        let text = serde_json::to_vec(&identity).map_err(Error::invalid)?;
        files::write(&path, text, FileAccess::of(directory)?.with_mode(0o600)).map(drop)
    }

    /// Gets the current state from the first of the other hosts that responds, except those that
    /// `known` lists as removed. Changes nothing.
    pub async fn fetch(&self, known: Option<&Registry>) -> Result<PkiState, Error> {
        let host_key = HostKey::from_pem(&self.key)?;
        let mut outcome = Err(Error::invalid("no other host is known"));
        let is_removed = |id: &String| {
            known
                .and_then(|it| it.hosts.get(id))
                .is_some_and(|it| it.removed)
        };
        for (id, address) in self.others.iter().filter(|(id, _)| !is_removed(id)) {
            outcome = async {
                let mut channel = Channel::connect(address, &host_key).await?;
                if channel.host() != id {
                    return Err(Error::Invalid(format!(
                        "another host responds at {address}"
                    )));
                }
                call(&mut channel, &Request::Synchronize).await?;
                match call(&mut channel, &Bundle::default()).await? {
                    Response::Bundle(bundle) => Ok(bundle),
                    _ => Err(unexpected()),
                }
            }
            .await;
            if matches!(outcome, Ok(_) | Err(Error::Removed)) {
                break;
            }
        }
        outcome?.into_state(host_key)
    }
}

impl PkiStore {
    /// Installs a state from [`HostIdentity::fetch`] in a store without one.
    pub fn adopt(&self, state: &PkiState) -> Result<(), Error> {
        self.prepare(&state.host_key)?;
        self.install(state.bundle(), now())
    }
}

/// Whether another agent with this host's key responds at its registered address. `root`: where its
/// file system starts.
pub async fn is_clone(root: &Path, state: &PkiState) -> Result<bool, Error> {
    let (key, address) = (&state.host_key, &state.own()?.details.peer_address);
    let mut instances = vec![instance(address, key, key.id(), &Request::Identify).await];
    // A host resolves its own name to itself, so the others are asked where it leads.
    if address.parse::<SocketAddr>().is_err() {
        let others = state
            .registry
            .current_hosts()
            .filter(|(id, _)| *id != key.id());
        let asked = others.map(|(id, it)| instance(&it.peer_address, key, id, &Request::Locate));
        instances.extend(join_all(asked).await);
    }
    let own = files::read_text(&root.join(INSTANCE_FILE))?;
    Ok(instances.iter().any(|it| it.is_some() && *it != own))
}

/// The instance that the agent of a certain host names. `None`: it does not respond, or its release
/// does not report one.
pub(crate) async fn instance(
    address: &str,
    key: &HostKey,
    host: &str,
    request: &Request,
) -> Option<String> {
    let channel = Box::pin(Channel::connect(address, key)).await.ok();
    match call(&mut channel.filter(|it| it.host() == host)?, request).await {
        Ok(Response::Instance(instance)) => Some(instance),
        _ => None,
    }
}
