//! The messages between hosts, and a new host's side of enrollment. A connection carries one
//! request.
//!
//! A new host first sends `Check`, which changes nothing, and then `Enroll`. It sends its ticket
//! only to an agent that the token's CA has certified, and saves its host key before `Enroll`, so
//! that it can repeat the request if the response is lost.

use serde::{Deserialize, Serialize};

use crate::channel::{Channel, MESSAGE_BYTES_MAX};
use crate::host_key::HostKey;
use crate::invitation::{Ticket, Token};
use crate::registry::HostDetails;
use crate::state::Bundle;
use crate::store::PkiStore;
use crate::{Error, now};

#[derive(Serialize, Deserialize)]
pub(crate) enum Request {
    /// Validates a ticket without using it, and connects back to the new host's peer port.
    Check { ticket: Ticket, callback: String },
    Enroll {
        ticket: Ticket,
        details: HostDetails,
    },
    /// The response is `Ready`, after which the caller sends its bundle and receives the merged
    /// one.
    Synchronize,
    /// The response is `Instance`.
    Identify,
    /// The response is the `Instance` at the caller's registered address.
    Locate,
    /// A task for [`LocalMember::settings`](crate::LocalMember::settings). The response is
    /// `Settings`.
    Settings(serde_json::Value),
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Response {
    Checked(Checked),
    Ready,
    Bundle(Bundle),
    Refused(String),
    Removed,
    /// Random, and different for each start of an agent.
    Instance(String),
    Settings(serde_json::Value),
}

/// A member's response to an invited host's check.
#[derive(Debug, Serialize, Deserialize)]
pub struct Checked {
    /// The agent's Unix time when the request arrived; [`check`] converts it to how far that clock
    /// is ahead.
    pub clock_milliseconds: i64,
    /// Why the member's host cannot connect to the new one.
    pub callback_error: Option<String>,
    /// The cluster, or why the member cannot describe it.
    pub overview: Result<Overview, String>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Overview {
    pub members: Vec<ClusterMember>,
    /// The cluster's values of the server's variables, or else those of this member.
    pub settings: Vec<(String, String)>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterMember {
    pub id: u64,
    /// Empty until it has started.
    pub name: String,
    pub peer_urls: Vec<String>,
    pub client_urls: Vec<String>,
    pub is_learner: bool,
}

/// Sends a message, and turns a rejection into an error.
pub(crate) async fn call(
    channel: &mut Channel,
    message: &impl Serialize,
) -> Result<Response, Error> {
    channel.send(message).await?;
    match channel.receive(MESSAGE_BYTES_MAX).await? {
        Response::Refused(reason) => Err(Error::Invalid(reason)),
        Response::Removed => Err(Error::Removed),
        response => Ok(response),
    }
}

pub(crate) fn unexpected() -> Error {
    Error::invalid("unexpected response of a PKI agent: install the same release on all hosts")
}

/// Connects to an agent of the token's cluster. Nothing has been sent to it yet.
async fn connect(address: &str, token: &Token, key: &HostKey) -> Result<Channel, Error> {
    let channel = Channel::connect(address, key).await?;
    if channel.is_agent_of(&token.fingerprint) {
        Ok(channel)
    } else {
        Err(Error::Invalid(format!(
            "the CA at {address} is not the one in the token, so the secret was not sent: the token belongs to another cluster, \
             or the CA has been rotated. Create a new one with etcd cluster invite on a member"
        )))
    }
}

/// Asks a member whether the token is valid and whether it can connect to `callback`. Changes
/// nothing.
pub async fn check(
    address: &str,
    token: &Token,
    key: &HostKey,
    callback: &str,
) -> Result<Checked, Error> {
    let mut channel = connect(address, token, key).await?;
    let request = Request::Check {
        ticket: token.ticket.clone(),
        callback: callback.to_owned(),
    };
    let sent = jiff::Timestamp::now().as_millisecond();
    let Response::Checked(mut checked) = call(&mut channel, &request).await? else {
        return Err(unexpected());
    };
    // The request may have arrived at any time during the round trip.
    let uncertainty = (jiff::Timestamp::now().as_millisecond() - sent).max(0);
    let ahead = checked.clock_milliseconds.saturating_sub(sent);
    checked.clock_milliseconds = ahead - ahead.clamp(0, uncertainty);
    Ok(checked)
}

/// Uses the token and saves the CAs in the store. The host key is saved first, so that a repetition
/// is not a second use.
pub async fn enroll(
    address: &str,
    token: &Token,
    (store, key): (&PkiStore, &HostKey),
    details: HostDetails,
) -> Result<(), Error> {
    let mut channel = connect(address, token, key).await?;
    store.prepare(key)?;
    let ticket = token.ticket.clone();
    match call(&mut channel, &Request::Enroll { ticket, details }).await? {
        Response::Bundle(bundle) => store.install(bundle, now()),
        _ => Err(unexpected()),
    }
}
