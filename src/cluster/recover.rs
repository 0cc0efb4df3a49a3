//! `etcd cluster recover`.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::process::Command;

use super::api::{self, label};
use super::data;
use super::host::{Host, Outcome};
use super::network::reach;
use super::service::{self, MEMBER};
use super::settings::{initial_cluster, membership_settings};
use crate::config::Config;
use crate::server::RECOVERY_MARKER;
use etcd_member::takeover::StoredMember;
use etcd_pki::files::{self, FileAccess};
use etcd_pki::{ClusterMember, PkiState};

const JOURNAL: &str = "recover";
/// How long the others must stay unreachable. Longer than systemd takes to restart a member.
const OBSERVATION: Duration = Duration::from_secs(5);

#[derive(Serialize, Deserialize)]
struct Progress {
    /// The members that are being removed.
    lost: Vec<u64>,
    /// Of the copy of the data.
    suffix: String,
}

pub(super) async fn run(host: &Host) -> Outcome {
    host.begin()?;
    service::require(&[MEMBER]).await?;
    let config = host.service_config()?.config;
    let stored = data::stored(&config)?.ok_or(
        "this host's member has no data: recover on another one, or run etcd cluster restore",
    )?;
    let own = stored.membership.member(stored.member_id);
    let own = own
        .ok_or("this member has been removed, or never finished joining: recover on another one")?;
    let others = others(&stored);
    // An entry from a recovery that was abandoned says nothing about today's members.
    let unfinished = host
        .recall::<Progress>(JOURNAL)?
        .filter(|it| others.iter().all(|other| it.lost.contains(&other.id)));
    let is_managed = host.store.load()?.is_some();
    if others.is_empty() && unfinished.is_none() {
        host.report
            .line("This is the only member, so it needs no other for a quorum.");
        return if is_managed {
            host.offer_token("join", 0).await
        } else {
            Ok(())
        };
    }
    let observation = if unfinished.is_some() {
        Duration::ZERO
    } else {
        OBSERVATION
    };
    let progress = unfinished.unwrap_or_else(|| Progress {
        lost: others.iter().map(|it| it.id).collect(),
        suffix: data::suffix("recover"),
    });
    if !others.is_empty() {
        prove_loss(host, &others, !own.is_learner, observation).await?;
        host.remember(JOURNAL, &progress)?;
        let marker = config.member.member_dir().join(RECOVERY_MARKER);
        if !marker.exists() {
            host.stop_member().await?;
            copy(host, &config, &progress.suffix).await?;
            let names: Vec<_> = others.iter().map(label).collect();
            host.step(
                format!("have the next start remove {}", names.join(", ")),
                async {
                    let access = FileAccess::of(&config.member.member_dir())?.with_mode(0o600);
                    Ok(files::write(&marker, "", access).map(drop)?)
                },
            )
            .await?;
        }
    }
    let cluster = initial_cluster([(&*config.member.name, &own.peer_urls[..])]);
    host.record_membership(&own.peer_urls, cluster).await?;
    if is_managed {
        host.continue_alone().await?;
    }
    host.start_member(false).await?;
    host.wait_for(MEMBER).await?;
    host.report.note(
        "writes that had not reached this member are lost. The old members must never run with their data again, or they form a \
         second cluster: run etcd cluster leave --force on any that returns",
    );
    match is_managed {
        true => host.offer_token("join", progress.lost.len()).await?,
        false => host
            .report
            .line("Add members with etcdctl member add --promote."),
    }
    host.forget(JOURNAL)
}

pub(super) fn others(stored: &StoredMember) -> Vec<ClusterMember> {
    let others = stored
        .membership
        .members()
        .filter(|it| it.id != stored.member_id.0);
    others.map(|it| api::member(it.to_wire())).collect()
}

/// The members whose peer port accepts connections.
pub(super) async fn running(members: &[ClusterMember]) -> Vec<&ClusterMember> {
    let probes = members
        .iter()
        .map(async |it| reach(&it.peer_urls).await.ok().map(|()| it));
    join_all(probes).await.into_iter().flatten().collect()
}

async fn prove_loss(
    host: &Host,
    others: &[ClusterMember],
    is_voter: bool,
    observation: Duration,
) -> Outcome {
    let votes = |members: &[&ClusterMember]| {
        usize::from(is_voter) + members.iter().filter(|it| !it.is_learner).count()
    };
    let voters = votes(&others.iter().collect::<Vec<_>>());
    let began = Instant::now();
    loop {
        let running = running(others).await;
        let names = running
            .iter()
            .map(|it| label(it))
            .collect::<Vec<_>>()
            .join(", ");
        if votes(&running) > voters / 2 {
            return Err(format!(
                "quorum is not lost: {} of {voters} voting members are available, counting this one. Replace a dead member with etcd \
                 cluster join TOKEN --replace NAME; for other problems, see etcdctl doctor",
                votes(&running)
            )
            .into());
        }
        if !running.is_empty() {
            return Err(format!(
                "{names} survived too. Recover on the survivor with the highest RAFT INDEX in etcdctl endpoint status -w table, after \
                 systemctl stop etcd on the others"
            )
            .into());
        }
        if began.elapsed() >= observation {
            return Ok(());
        }
        host.report.waiting(format!(
            "{} s to confirm that no other member is reachable",
            observation.as_secs()
        ));
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

async fn copy(host: &Host, config: &Config, suffix: &str) -> Outcome {
    for directory in data::directories(config) {
        let (copy, partial) = (
            files::with_suffix(&directory, suffix),
            files::with_suffix(&directory, ".partial-copy"),
        );
        if copy.exists() {
            continue;
        }
        host.step(
            format!("copy {} to {}", directory.display(), copy.display()),
            async {
                files::remove(&partial)?;
                let mut command = Command::new("cp");
                let output = command
                    .args(["-a", "--reflink=auto", "-T", "--"])
                    .arg(&directory)
                    .arg(&partial)
                    .output()
                    .await?;
                if !output.status.success() {
                    files::remove(&partial)?;
                    return Err(String::from_utf8_lossy(&output.stderr).trim().into());
                }
                nix::unistd::syncfs(std::fs::File::open(&partial)?)?;
                Ok(files::rename(&partial, &copy)?)
            },
        )
        .await?;
    }
    Ok(())
}

impl Host {
    /// Updates the bootstrap settings, so that they do not contradict the data. They have no other effect, so a member whose
    /// settings are flags or YAML only gets a note.
    pub(super) async fn record_membership(&self, own_urls: &[String], cluster: String) -> Outcome {
        match self.plan(&membership_settings(own_urls, cluster.clone(), "existing")) {
            Ok(plan) => self.configure(plan, false).await.map(drop),
            Err(error) => Ok(self
                .report
                .note(format!("set --initial-cluster={cluster} yourself: {error}"))),
        }
    }

    /// Removes the other hosts from the PKI.
    pub(super) async fn continue_alone(&self) -> Outcome {
        self.change_pki(
            "stop trusting the other hosts, and revoke open tokens",
            |state: &mut PkiState| {
                let key = state.host_key.id().to_owned();
                if state.registry.current_hosts().count() > 1 {
                    state.registry.remove_hosts(|id, _| id != key);
                    state.registry.revoke_invitations();
                }
            },
        )
        .await?;
        self.run_agent().await
    }
}
