//! The part of `etcd cluster recover` for a cluster with a witness, where an unreachable member may
//! be serving clients, or do so when it returns (ADR 46).

use std::time::{Duration, Instant};

use crate::host::network::reach;
use crate::host::service::{self, MEMBER};
use crate::host::{Host, Outcome};
use crate::peers::PeerPorts;
use crate::plan::{Plan, Steps};
use etcd_core::membership::Member;
use etcd_datadir::migration::StoredMember;
use etcd_member::node::{FENCING_TOKEN_INTERVAL, REVOKED_TOKEN, WitnessCommand};

/// The extra wait for a renewal of a fencing token that is late or has to be retried.
const TOKEN_MARGIN: Duration = Duration::from_secs(15);
const TOKEN_POLL: Duration = Duration::from_secs(3);
/// How long reads of the store must fail before the recovery gives up.
const OUTAGE_MIN: Duration = Duration::from_secs(20);
const OVERRIDE: &str = "power off the other host, run systemctl stop etcd.socket etcd here, and \
                        repeat this command with --remove-voters and the other member's name";

pub(crate) struct Fence {
    peers: PeerPorts,
    own: Member,
    /// The commands that revoke the other voters' fencing tokens, each with the voter's name.
    revocations: Vec<(String, WitnessCommand)>,
}

/// `is_named`: the operator has named the other voter with `--remove-voters`.
pub(crate) async fn plan_fence(
    host: &Host,
    peers: PeerPorts,
    stored: &StoredMember,
    own: &Member,
    is_named: bool,
) -> Outcome<Fence> {
    require_no_quorum(&peers, own).await?;
    let mut fence = Fence {
        peers: peers.with_timeout(host.timeout()),
        own: own.clone(),
        revocations: Vec::new(),
    };
    for other in stored.membership.voters().filter(|it| it.id != own.id) {
        let name = &other.name;
        let token = match fence.read_token(other.id).await {
            Ok(token) => token,
            Err(error) => {
                let risk = format!(
                    "{name} may be serving clients with the witness, which cannot be checked ({error})"
                );
                // The other member runs alone exactly when this host is cut off from both it and
                // the store. A stopped member alone is no override, because operators often stop
                // it before a recovery.
                if !is_named || !service::is_down(MEMBER).await? {
                    return Err(format!("{risk}. This host's member must run, and reach the store. To recover without the witness, {OVERRIDE}").into());
                }
                host.report
                    .warn(format!("{risk}: make sure that it is powered off"));
                continue;
            }
        };
        fence.require_own_token().await?;
        host.report.warn(format!(
            "if {name} runs alone and cannot reach the witness, it acknowledges writes until it reads the revocation. \
             That cannot be excluded from here: make sure that it is powered off"
        ));
        let began = Instant::now();
        while began.elapsed() < FENCING_TOKEN_INTERVAL + TOKEN_MARGIN {
            host.report.waiting(format!(
                "{} s to confirm that {name} does not use the witness",
                (FENCING_TOKEN_INTERVAL + TOKEN_MARGIN).as_secs()
            ));
            tokio::time::sleep(TOKEN_POLL).await;
            if fence.read_token(other.id).await? != token {
                return Err(format!("{name} is running, and uses the witness: repair the network between the hosts, or power it off first").into());
            }
        }
        let revoke = WitnessCommand::RevokeFencingToken(other.id, token);
        fence.revocations.push((name.clone(), revoke));
    }
    // The store may have returned during the wait.
    require_no_quorum(&peers, own).await?;
    Ok(fence)
}

async fn require_no_quorum(peers: &PeerPorts, own: &Member) -> Outcome {
    if peers.probe(own).await.is_ok() {
        return Err("quorum is not lost: this member runs with the witness. Replace a dead member with etcd cluster join - <<< TOKEN --replace NAME".into());
    }
    Ok(())
}

impl Fence {
    async fn read_token(&self, member: u64) -> Outcome<String> {
        let (began, command) = (Instant::now(), WitnessCommand::ReadFencingToken(member));
        loop {
            let read = self.peers.command_witness(&self.own, &command).await;
            if read.is_ok()
                || began.elapsed() >= OUTAGE_MIN
                || reach(&self.own.peer_urls).await.is_err()
            {
                return read;
            }
            tokio::time::sleep(TOKEN_POLL).await;
        }
    }

    /// Fails if the other host has run `recover`. A recovered member renews no fencing token, so
    /// the only sign is that it has revoked this member's fencing token.
    async fn require_own_token(&self) -> Outcome {
        if self.read_token(self.own.id).await? != REVOKED_TOKEN {
            return Ok(());
        }
        Err(format!(
            "etcd cluster recover has run on the other host, which may be serving clients: run etcd cluster leave --force here. To \
             continue with this member's data instead, {OVERRIDE}"
        )
        .into())
    }
}

impl Plan for Fence {
    fn list<'a>(&'a self, _: &'a Host, steps: &mut Steps<'a>) -> Outcome {
        for (name, revoke) in &self.revocations {
            steps.change(format!("keep {name} from using the witness"), async move {
                let revoked = self.peers.command_witness(&self.own, revoke).await;
                revoked.map_err(|error| {
                    format!("{error}\nTo recover without the witness, {OVERRIDE}")
                })?;
                // Of two concurrent recoveries, at least one sees the other's revocation.
                self.require_own_token().await
            });
        }
        Ok(())
    }
}
