//! The commands about a witness that `etcd cluster` and other members send to the peer port.

use std::time::Duration;

use bytes::Bytes;
use http::{Request, StatusCode};
use serde::{Deserialize, Serialize};

use crate::node::peer_client::PeerClient;
use etcd_base::types::BoxError;
use etcd_core::membership::Member;

/// Where the peer port accepts a [`WitnessCommand`]. The response is its result, or the text of an
/// error.
pub const WITNESS_PATH: &str = "/members/witness";
/// For the tests of a store, which race writes for several seconds.
pub(super) const TEST_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum WitnessCommand {
    /// At this location. If it exists there, only tests it.
    Add(String),
    /// Like `Add`, but changes nothing unless the tests pass within this time, so that it does not
    /// outlast its caller.
    AddWithin(String, Duration),
    Remove,
    /// Between members: tests the store, and reads this witness if there is one.
    Test(String, Option<u64>),
    /// Between members: the store of this witness has failed a test, for this reason.
    Unfit(u64, String),
    /// Between members: fails if the settings would add the witness again.
    MayRemove,
    /// Does nothing. Release 0.7.0 sends it to every member before it adds a witness.
    MayAdd,
    /// Fails unless this member can read and write the witness now.
    Probe,
    /// Returns the token of this member's claim, which changes while it runs.
    ReadClaim(u64),
    /// Revokes this member's claim, if that still has this token, and then the witness.
    RevokeClaim(u64, String),
}

pub(super) async fn ask(
    client: &PeerClient,
    member: &Member,
    command: &WitnessCommand,
) -> Result<(), BoxError> {
    let request =
        Request::post(WITNESS_PATH).header("x-etcd-cluster-id", client.cluster_id().to_string());
    let request = request.body(Bytes::from(serde_json::to_vec(command)?))?;
    let asked = match command {
        WitnessCommand::Test(..) | WitnessCommand::Probe => {
            client.ask_slow(member, &request, TEST_TIMEOUT).await
        }
        _ => client.ask(member, &request).await,
    };
    let reason = match asked {
        Ok(response) if response.status() == StatusCode::OK => return Ok(()),
        Ok(response) if response.status() == StatusCode::NOT_FOUND => {
            "it runs upstream etcd, which does not support a witness: upgrade it".to_owned()
        }
        Ok(response) => String::from_utf8_lossy(response.body()).trim().to_owned(),
        Err(error) => {
            format!("it is unreachable ({error}): start it, or remove it from the cluster")
        }
    };
    Err(format!("member {} ({:x}): {reason}", member.name, member.id).into())
}
