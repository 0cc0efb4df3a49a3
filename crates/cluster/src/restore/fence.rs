//! The part of `etcd cluster recover` for a cluster with a witness, where an unreachable member may
//! be serving clients, or do so when it returns (ADR 46).

use std::time::{Duration, Instant};

use crate::host::network::reach;
use crate::host::{Host, Outcome};
use crate::peers::PeerPorts;
use crate::plan::{Plan, Steps};
use etcd_core::membership::Member;
use etcd_datadir::migration::StoredMember;
use etcd_member::node::{CLAIM_INTERVAL, REVOKED_TOKEN, WitnessCommand};

/// The extra wait for a renewal of a claim that is late or has to be retried.
const CLAIM_MARGIN: Duration = Duration::from_secs(15);
const CLAIM_POLL: Duration = Duration::from_secs(3);
/// How long reads of the store must fail before the recovery continues without it.
const OUTAGE_MIN: Duration = Duration::from_secs(20);
const OVERRIDE: &str =
    "power off the other host, run systemctl stop etcd.socket etcd here, and repeat this command";

pub(crate) struct Fence {
    peers: PeerPorts,
    own: Member,
    /// The commands that revoke the other voters' claims, each with the voter's name.
    revocations: Vec<(String, WitnessCommand)>,
}

pub(crate) async fn plan_fence(
    host: &Host,
    peers: PeerPorts,
    stored: &StoredMember,
    own: &Member,
) -> Outcome<Fence> {
    require_no_quorum(&peers, own).await?;
    let mut fence = Fence {
        peers: peers.with_timeout(host.timeout()),
        own: own.clone(),
        revocations: Vec::new(),
    };
    for other in stored.membership.voters().filter(|it| it.id != own.id) {
        let name = &other.name;
        let token = match fence.read_claim(other.id).await {
            Ok(token) => token,
            Err(error) => {
                host.report.warn(format!("{name} may be serving clients with the witness, which cannot be checked ({error}): make sure that it is powered off"));
                continue;
            }
        };
        fence.require_own_claim().await?;
        host.report.warn(format!(
            "if {name} runs alone and cannot reach the witness, it acknowledges writes until it reads the revocation. \
             That cannot be excluded from here: make sure that it is powered off"
        ));
        let began = Instant::now();
        while began.elapsed() < CLAIM_INTERVAL + CLAIM_MARGIN {
            host.report.waiting(format!(
                "{} s to confirm that {name} does not use the witness",
                (CLAIM_INTERVAL + CLAIM_MARGIN).as_secs()
            ));
            tokio::time::sleep(CLAIM_POLL).await;
            if fence.read_claim(other.id).await? != token {
                return Err(format!("{name} is running, and uses the witness: repair the network between the hosts, or power it off first").into());
            }
        }
        let revoke = WitnessCommand::RevokeClaim(other.id, token);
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
    async fn read_claim(&self, member: u64) -> Outcome<String> {
        let (began, command) = (Instant::now(), WitnessCommand::ReadClaim(member));
        loop {
            let read = self.peers.command_witness(&self.own, &command).await;
            if read.is_ok()
                || began.elapsed() >= OUTAGE_MIN
                || reach(&self.own.peer_urls).await.is_err()
            {
                return read;
            }
            tokio::time::sleep(CLAIM_POLL).await;
        }
    }

    /// Fails if the other host has run `recover`. A recovered member renews no claim, so the only
    /// sign is that it has revoked this member's claim.
    async fn require_own_claim(&self) -> Outcome {
        if self.read_claim(self.own.id).await? != REVOKED_TOKEN {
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
                self.require_own_claim().await
            });
        }
        Ok(())
    }
}
