//! A host's identity: its host key, and the hosts that it trusts. A copy outside `/etc` lets the host get its PKI back after `/etc`
//! was restored from an older backup. An agent's instance ID tells a host from its clones.

use std::collections::BTreeMap;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::channel::Channel;
use crate::files::{self, FileAccess};
use crate::host_key::HostKey;
use crate::protocol::{Request, Response, call, unexpected};
use crate::state::{Bundle, PkiState};
use crate::store::PkiStore;
use crate::{Error, now};

/// Relative to the root of the file system.
const IDENTITY_FILE: &str = "var/lib/etcd-cluster/identity.json";
pub(crate) const INSTANCE_FILE: &str = "run/etcd-pki/instance";

/// Deliberately not `Debug`.
#[derive(Serialize, Deserialize)]
pub struct HostIdentity {
    /// In PEM.
    key: String,
    /// The peer addresses of the other hosts, by their IDs.
    others: BTreeMap<String, String>,
}

impl HostIdentity {
    pub fn load(root: &Path) -> Result<Option<Self>, Error> {
        let path = root.join(IDENTITY_FILE);
        let parsed = files::read(&path)?.map(|bytes| serde_json::from_slice(&bytes));
        // The library's message may quote the key.
        let damaged = |_| Error::Invalid(format!("{} is damaged: remove it", path.display()));
        parsed.transpose().map_err(damaged)
    }

    /// Must only be called with a state that another host has just accepted.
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

    /// Gets the current state from the first of the other hosts that responds. Changes nothing.
    pub async fn fetch(&self) -> Result<PkiState, Error> {
        let host_key = HostKey::from_pem(&self.key)?;
        let mut outcome = Err(Error::invalid("no other host is known"));
        for (id, address) in &self.others {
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
        let Bundle { registry, keys } = outcome?;
        registry.check_format()?;
        Ok(PkiState {
            registry,
            host_key,
            keys,
        })
    }
}

impl PkiStore {
    /// Installs a state from [`HostIdentity::fetch`] in a store without one.
    pub fn adopt(&self, state: &PkiState) -> Result<(), Error> {
        self.prepare(&state.host_key)?;
        self.install(state.bundle(), now())
    }
}

/// Who responds at a host's registered address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Occupant {
    ThisHost,
    /// Another host with the same key, so this one is its clone.
    Original,
    OtherHost,
    /// Nobody, or an agent of a release that does not tell.
    Unknown,
}

/// `root`: where the file system of the host with this state starts.
pub async fn occupant(root: &Path, state: &PkiState) -> Result<Occupant, Error> {
    let address = &state.own()?.details.peer_address;
    let Ok(mut channel) = Channel::connect(address, &state.host_key).await else {
        return Ok(Occupant::Unknown);
    };
    if channel.host() != state.host_key.id() {
        return Ok(Occupant::OtherHost);
    }
    let Ok(Response::Instance(instance)) = call(&mut channel, &Request::Identify).await else {
        return Ok(Occupant::Unknown);
    };
    let is_own = files::read_text(&root.join(INSTANCE_FILE))? == Some(instance);
    Ok(if is_own {
        Occupant::ThisHost
    } else {
        Occupant::Original
    })
}
