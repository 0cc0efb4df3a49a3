//! A rolling restart for `etcd cluster secure`: only while all other members are healthy, and one
//! host at a time.

use std::time::{Duration, Instant};

use futures_util::future::join_all;

use crate::api::{self, Api, deadline, label};
use crate::data;
use crate::data::others;
use crate::host::service::{self, MEMBER};
use crate::host::settings::Changes;
use crate::host::{Host, Outcome};
use crate::peers::PeerPorts;
use crate::plan::{Action, Plan, Steps};
use etcd_base::pb::etcdserverpb as pb;
use etcd_client::Client;
use etcd_config::Config;
use etcd_datadir::migration::StoredMember;
use etcd_pki::{ClusterMember, PkiState};

/// The lease that a host holds while it restarts its member. Granting an ID that exists fails, so
/// it is a lock that needs no key.
const RESTART_LEASE: i64 = 0x6574_6364_2d74_6c73;
const RESTART_LEASE_SECONDS: i64 = 10;
const LEASE_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct Restart {
    config: Config,
    changes: Changes,
    /// The member's ID and new peer URLs.
    update: Option<(u64, Vec<String>)>,
    /// Whether the restart stops a serving member. A member that is already down restarts without
    /// waiting for the others.
    interrupts: bool,
}

impl Restart {
    pub(crate) async fn plan(
        host: &Host,
        config: Config,
        changes: Changes,
        update: Option<(u64, Vec<String>)>,
    ) -> Outcome<Self> {
        let differs = host.edit_settings(&changes)?.summary().is_some();
        let restarts = differs || update.is_some() || host.needs_restart()?;
        let interrupts = restarts && service::is_ready(MEMBER).await?;
        if interrupts {
            let began = Instant::now();
            while let Err(error) = wait_for_others(host, &config).await {
                if began.elapsed() >= host.long_timeout() || !is_turn_taken(host).await {
                    return Err(error);
                }
            }
            if stored(&config)?.membership.voters().count() == 2 {
                host.report
                    .note("a cluster of two has no quorum while a member restarts");
            }
        }
        Ok(Self {
            config,
            changes,
            update,
            interrupts,
        })
    }
}

impl Plan for Restart {
    fn list<'a>(&'a self, host: &'a Host, steps: &mut Steps<'a>) -> Outcome {
        let (config, mut restart) = (&self.config, Steps::new(host));
        if self.interrupts {
            restart.then(wait_for_others(host, config));
        }
        if let Some((id, urls)) = &self.update {
            let what = format!("change the member's peer URL to {}", urls.join(","));
            restart.change(what, async move {
                let state = host.store.state()?;
                // Others cannot open streams to this member until it has restarted, so it should
                // not lead.
                if self.interrupts {
                    Box::pin(resign_leadership(host, &state, config)).await?;
                }
                host.request_restart()?;
                Api::new(host, &state).update_member(*id, urls).await
            });
        }
        // The earlier settings do not work with a new peer URL, which an interrupted run may have
        // set.
        let can_roll_back = self.interrupts && self.update.is_none() && !host.needs_restart()?;
        restart.reconfigure(self.changes.clone(), can_roll_back)?;
        if self.interrupts {
            steps.guarded(restart, |restart| Box::pin(in_turn(host, config, restart)));
        } else {
            steps.append(restart);
        }
        Ok(())
    }
}

fn stored(config: &Config) -> Outcome<StoredMember> {
    Ok(data::stored(config)?
        .ok_or("this host has no member with data: use etcd cluster init or join")?)
}

pub(crate) fn membership(config: &Config) -> Outcome<(ClusterMember, Vec<ClusterMember>)> {
    let stored = stored(config)?;
    let own = stored
        .membership
        .member(stored.member_id)
        .ok_or("this member has been removed from its cluster")?;
    Ok((api::member(own.to_wire()), others(&stored)))
}

pub(crate) fn is_plaintext(member: &ClusterMember) -> bool {
    member
        .peer_urls
        .iter()
        .any(|url| url.starts_with("http://"))
}

async fn in_turn(host: &Host, config: &Config, restart: Action<'_>) -> Outcome {
    let lock = Api::of_others(host, &host.store.state()?).with_long_timeout();
    // No lock is needed while no other host is prepared.
    if lock.is_empty() {
        return restart.await;
    }
    let (own, others) = membership(config)?;
    // A shorter TTL would be raised to the minimum, which depends on the election timeout.
    let seconds =
        RESTART_LEASE_SECONDS.max(2 * i64::try_from(config.raft.election_timeout.as_secs() + 1)?);
    let ttl = seconds + i64::try_from(others.iter().filter(|it| it.id < own.id).count())?;
    lock.call("for another host to finish its restart", async |client| {
        acquire(client, ttl).await
    })
    .await?;
    let keep_alive = async {
        loop {
            tokio::time::sleep(Duration::from_secs(2)).await;
            let _ = lock
                .call("for a quorum", async |client| {
                    client.keep_alive_once(RESTART_LEASE, deadline()).await
                })
                .await;
        }
    };
    let outcome = tokio::select! {
        outcome = restart => outcome,
        never = Box::pin(keep_alive) => never,
    };
    // If this fails, the lease expires.
    let revoke = async |client: &Client| {
        client
            .lease_revoke(pb::LeaseRevokeRequest { id: RESTART_LEASE }, deadline())
            .await
    };
    let _ = tokio::time::timeout(LEASE_TIMEOUT, lock.call("for a quorum", revoke)).await;
    outcome
}

/// Whether another host is known to be restarting its member.
async fn is_turn_taken(host: &Host) -> bool {
    let Ok(state) = host.store.state() else {
        return false;
    };
    let request = pb::LeaseTimeToLiveRequest {
        id: RESTART_LEASE,
        keys: false,
    };
    let lease = async |client: &Client| client.lease_time_to_live(request, deadline()).await;
    let api = Api::new(host, &state);
    let held = tokio::time::timeout(LEASE_TIMEOUT, api.call("for a quorum", lease)).await;
    matches!(held, Ok(Ok(lease)) if lease.granted_ttl > 0)
}

/// Takes the restart lock. Each host uses a different TTL, by which it recognizes a lease left by
/// its own interrupted run.
async fn acquire(client: &Client, ttl: i64) -> Result<(), etcd_client::Error> {
    let id = RESTART_LEASE;
    let Err(rejected) = client
        .lease_grant(pb::LeaseGrantRequest { id, ttl }, deadline())
        .await
    else {
        return Ok(());
    };
    let held = client
        .lease_time_to_live(pb::LeaseTimeToLiveRequest { id, keys: false }, deadline())
        .await?;
    match held.granted_ttl == ttl {
        true => client.keep_alive_once(id, deadline()).await.map(drop),
        false if held.granted_ttl > 0 => {
            Err(etcd_client::Error::Local("it has the turn".to_owned()))
        }
        false => Err(rejected),
    }
}

async fn resign_leadership(host: &Host, state: &PkiState, config: &Config) -> Outcome {
    let (own, others) = membership(config)?;
    let client = api::connect(&host.store, &state.own()?.details.client_url).await?;
    let status = client.status(pb::StatusRequest {}, deadline()).await?;
    // Prefer a member that has already switched to TLS, so that the leadership need not move again.
    let voters = others.iter().filter(|it| !it.is_learner);
    if let Some(next) = voters
        .min_by_key(|it| is_plaintext(it))
        .filter(|_| status.leader == own.id)
    {
        client
            .move_leader(pb::MoveLeaderRequest { target_id: next.id }, deadline())
            .await?;
    }
    Ok(())
}

/// Waits until every other voter completes a linearizable read. The peer port offers one without
/// authentication.
async fn wait_for_others(host: &Host, config: &Config) -> Outcome {
    let peers = PeerPorts::new(host, config)?;
    let began = Instant::now();
    loop {
        // Read again, because the others' URLs change.
        let stored = stored(config)?;
        let voters = stored.membership.voters();
        let problems = voters
            .filter(|voter| voter.id != stored.member_id.0)
            .map(async |voter| {
                let error = peers.probe(voter).await.err()?;
                Some(format!(
                    "{} ({error})",
                    label(&api::member(voter.to_wire()))
                ))
            });
        let problems: Vec<_> = join_all(problems).await.into_iter().flatten().collect();
        if problems.is_empty() {
            return Ok(());
        }
        let problems = problems.join(", ");
        if began.elapsed() >= host.timeout() {
            return Err(format!(
                "a restart could lose quorum, because not all members are healthy: {problems}"
            )
            .into());
        }
        host.report.waiting(format!("for {problems}"));
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}
