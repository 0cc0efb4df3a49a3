//! The commands about a witness that `etcd cluster` and other members send to the peer port.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response, StatusCode};
use serde::{Deserialize, Serialize};

use super::error::{NOT_ATOMIC, UNFIT, WitnessError};
use crate::node::error::NodeError;
use crate::node::peer_client::PeerClient;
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
    /// Returns this member's fencing token, which changes while it runs.
    #[serde(rename = "read-claim")]
    ReadFencingToken(u64),
    /// Revokes this member's fencing token, if that still has this value, and then the witness.
    #[serde(rename = "revoke-claim")]
    RevokeFencingToken(u64, String),
}

/// Why a [`WitnessCommand`] has failed.
#[derive(Debug, thiserror::Error)]
pub enum CommandError {
    #[error(transparent)]
    Witness(#[from] WitnessError),
    #[error(transparent)]
    Node(#[from] NodeError),
    #[error("member {name} ({id:x}): {failure}")]
    Member {
        name: String,
        id: u64,
        failure: MemberFailure,
    },
    #[error("the cluster has no witness")]
    NoWitness,
    #[error("the cluster has a witness at {url}: run etcd cluster witness remove first")]
    OtherWitness { url: String },
    #[error("the location must only name a bucket and a prefix, without credentials")]
    InvalidLocation,
    #[error("a witness is for two voting members, and this cluster has {0}")]
    Voters(usize),
    #[error("a downgrade is in progress: run etcdctl downgrade cancel first")]
    Downgrading,
    #[error("the tests of the store take longer than {0:?}: check the network and the store")]
    SlowTests(Duration),
    #[error("the witness's random ID is taken: try again")]
    IdTaken,
    #[error("{0}; the witness may still be added: repeat this command")]
    Undecided(NodeError),
    #[error("ETCD_WITNESS would add it again: unset that, and restart the member")]
    RequiredBySettings,
    #[error("cannot save the result of the test: {0}")]
    VerdictNotSaved(io::Error),
}

/// Why a command has failed at a member that was asked. A text is that member's response.
#[derive(Debug, thiserror::Error)]
pub enum MemberFailure {
    #[error("it runs upstream etcd, which does not support a witness: upgrade it")]
    Upstream,
    #[error("it is unreachable ({0}): start it, or remove it from the cluster")]
    Unreachable(io::Error),
    /// Its test has found the store unfit. `is_final`: every later test will, too.
    #[error("{text}")]
    Verdict { text: String, is_final: bool },
    #[error("{text}")]
    Rejected { text: String },
}

impl MemberFailure {
    /// The protocol has only text, in which two constants mark a verdict.
    fn of_response(body: &[u8]) -> Self {
        let text = String::from_utf8_lossy(body).trim().to_owned();
        if text.contains(UNFIT) {
            Self::Verdict {
                is_final: text.contains(NOT_ATOMIC),
                text,
            }
        } else {
            Self::Rejected { text }
        }
    }
}

impl CommandError {
    /// Whether a member has found the store unfit.
    pub(super) fn is_verdict(&self) -> bool {
        matches!(
            self,
            Self::Member {
                failure: MemberFailure::Verdict { .. },
                ..
            }
        )
    }

    /// Whether no later test of this location can pass.
    pub(crate) fn is_final(&self) -> bool {
        matches!(
            self,
            Self::Member {
                failure: MemberFailure::Verdict { is_final: true, .. },
                ..
            }
        )
    }
}

/// Has a member execute a command.
pub(super) async fn ask(
    client: &PeerClient,
    member: &Member,
    command: &WitnessCommand,
) -> Result<(), CommandError> {
    let failure = match send(client, member, command).await {
        Ok(response) => match response.status() {
            StatusCode::OK => return Ok(()),
            StatusCode::NOT_FOUND => MemberFailure::Upstream,
            _ => MemberFailure::of_response(response.body()),
        },
        Err(error) => MemberFailure::Unreachable(error),
    };
    Err(CommandError::Member {
        name: member.name.clone(),
        id: member.id,
        failure,
    })
}

async fn send(
    client: &PeerClient,
    member: &Member,
    command: &WitnessCommand,
) -> io::Result<Response<Bytes>> {
    let request = Request::post(WITNESS_PATH)
        .header("x-etcd-cluster-id", client.cluster_id().to_string())
        .body(Bytes::from(serde_json::to_vec(command)?))
        .map_err(io::Error::other)?;
    match command {
        WitnessCommand::Test(..) | WitnessCommand::Probe => {
            client.ask_slow(member, &request, TEST_TIMEOUT).await
        }
        _ => client.ask(member, &request).await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::witness::error::StoreFlaw;

    #[test]
    fn a_verdict_survives_the_way_between_members() {
        let url = || "s3://bucket".to_owned();
        let flaw = StoreFlaw::LosesObjects;
        for (sent, expected) in [
            (WitnessError::NotAtomic { url: url() }, [true, true]),
            (WitnessError::Unfit { url: url(), flaw }, [true, false]),
            (WitnessError::NoClient, [false, false]),
        ] {
            let failure = MemberFailure::of_response(sent.to_string().as_bytes());
            let received = CommandError::Member {
                name: String::new(),
                id: 1,
                failure,
            };
            assert_eq!(
                [received.is_verdict(), received.is_final()],
                expected,
                "{sent}"
            );
        }
    }

    #[test]
    fn the_question_of_release_0_7_0_is_understood() {
        assert!(matches!(
            serde_json::from_str(r#""may-add""#),
            Ok(WitnessCommand::MayAdd)
        ));
    }
}
