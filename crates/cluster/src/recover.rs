//! `etcd cluster recover`.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use super::api::{self, label};
use super::data;
use super::host::{Host, Outcome};
use super::network::reach;
use super::peers::PeerPorts;
use super::service::{self, MEMBER};
use super::settings::{initial_cluster, membership_settings};
use super::staging::{clear, install, staging};
use super::witness::fence_others;
use etcd_config::Config;
use etcd_datadir::migration::StoredMember;
use etcd_pki::files;
use etcd_pki::{ClusterMember, PkiState};
use etcd_utl::Recovery;

const JOURNAL: &str = "recover";
/// How long the others must stay unreachable. Longer than systemd takes to restart a member.
const OBSERVATION: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
enum Phase {
    #[default]
    Begun,
    /// The new data is complete, next to the old.
    Staged,
    /// The old data has been set aside.
    Vacated,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Progress {
    /// The members that are being removed.
    lost: Vec<u64>,
    peer_urls: Vec<String>,
    phase: Phase,
    /// Index and term of the last entry that the new data includes.
    last_entry: (u64, u64),
}

pub(super) async fn run(host: &Host, omit_damaged: bool) -> Outcome {
    host.begin()?;
    service::require(&[MEMBER]).await?;
    let config = host.service_config()?.config;
    let is_managed = host.store.load()?.is_some();
    let stored = data::salvaged(&config);
    let has_others = matches!(&stored, Ok(Some(stored)) if !others(stored).is_empty() || stored.membership.witness().is_some());
    let earlier = host.read_journal::<Progress>(JOURNAL)?;
    let is_staged = staging(&config).iter().any(|(_, data)| data.exists());
    let mut progress = match earlier {
        Some(progress) if progress.phase == Phase::Vacated && is_staged => {
            host.stop_member().await?;
            progress
        }
        // While the old data is in place, its member may have run again.
        Some(progress) if progress.phase != Phase::Begun && !has_others => progress,
        earlier => {
            let stored = stored?.ok_or("this host's member has no data: recover on another one, or run etcd cluster restore")?;
            if !has_others {
                host.report
                    .line("This is the only member, so it needs no other for a quorum.");
                return if is_managed {
                    host.offer_token("join", 0).await
                } else {
                    Ok(())
                };
            }
            stage(host, &config, &stored, earlier, omit_damaged).await?
        }
    };
    // First, so that a start without data fails instead of bootstrapping an empty cluster.
    let cluster = initial_cluster([(&*config.member.name, &progress.peer_urls[..])]);
    host.record_membership(&progress.peer_urls, cluster).await?;
    if progress.phase == Phase::Staged {
        host.stop_member().await?;
        host.set_aside(&config, "recover").await?;
        progress.phase = Phase::Vacated;
        host.write_journal(JOURNAL, &progress)?;
    }
    install(host, &config).await?;
    if is_managed {
        host.continue_alone().await?;
    }
    host.start_member(false).await?;
    host.wait_for(MEMBER).await?;
    host.report.note(
        "writes that had not reached this member are lost, so the revision is raised and watchers reload. The old members must never \
         run with their data again, or they form a second cluster: run etcd cluster leave --force on any that returns",
    );
    if is_managed {
        host.offer_token("join", progress.lost.len()).await?
    } else {
        host.report
            .line("Add members with etcdctl member add --promote.")
    }
    host.clear_journal(JOURNAL)
}

/// Stops the member, and creates its new data unless an interrupted run has done so and the member has not run since.
async fn stage(
    host: &Host,
    config: &Config,
    stored: &StoredMember,
    earlier: Option<Progress>,
    omit_damaged: bool,
) -> Outcome<Progress> {
    let own = stored.membership.member(stored.member_id);
    let own = own
        .ok_or("this member has been removed, or never finished joining: recover on another one")?;
    let others = others(stored);
    // An entry from a recovery that was abandoned says nothing about today's members.
    let earlier = earlier.filter(|it| others.iter().all(|other| it.lost.contains(&other.id)));
    let observation = if earlier.is_some() {
        Duration::ZERO
    } else {
        OBSERVATION
    };
    let has_witness = stored.membership.witness().is_some();
    // Even a single member needs its witness.
    let is_alone_with_witness = has_witness && others.iter().all(|it| it.is_learner);
    let is_counted = !own.is_learner && !is_alone_with_witness;
    if let Err(error) = prove_loss(host, &others, is_counted, observation).await {
        // The member that runs may be the one that has recovered.
        Box::pin(PeerPorts::new(host, config)?.require_membership(stored)).await?;
        return Err(error);
    }
    if has_witness && earlier.is_none() {
        Box::pin(fence_others(
            host,
            &PeerPorts::new(host, config)?,
            stored,
            own,
        ))
        .await?;
    }
    let mut progress = Progress {
        lost: others.iter().map(|it| it.id).collect(),
        peer_urls: own.peer_urls.clone(),
        phase: Phase::Begun,
        last_entry: stored.last_entry,
    };
    if earlier.is_some_and(|it| it.phase == Phase::Staged && it.last_entry == stored.last_entry)
        && service::is_down(MEMBER).await?
    {
        return Ok(Progress {
            phase: Phase::Staged,
            ..progress
        });
    }
    host.write_journal(JOURNAL, &progress)?;
    host.stop_member().await?;
    let names: Vec<_> = others
        .iter()
        .map(label)
        .chain(has_witness.then(|| "the witness".to_owned()))
        .collect();
    let create = async {
        // Its log may have grown until it stopped.
        let stored = data::salvaged(config)?.ok_or("this host's member has no data")?;
        clear(config)?;
        let staged: Vec<_> = staging(config).into_iter().map(|(_, data)| data).collect();
        let (member_dir, wal_dir) = match &staged[..] {
            [wal_dir, member_dir] => (member_dir.clone(), wal_dir.clone()),
            _ => {
                let inner = config
                    .member
                    .wal_dir()
                    .strip_prefix(config.member.member_dir())?
                    .to_owned();
                (staged[0].clone(), staged[0].join(inner))
            }
        };
        let recovery = Recovery {
            stored: &stored,
            source: (&config.member.member_dir(), &config.member.wal_dir()),
            target: (&member_dir, &wal_dir),
            omit_damaged,
        };
        host.report.field("revision", recovery.run()?);
        (progress.phase, progress.last_entry) = (Phase::Staged, stored.last_entry);
        host.write_journal(JOURNAL, &progress)
    };
    if let Err(error) = host
        .step(
            format!(
                "copy the data without {}, and raise the revision",
                names.join(", ")
            ),
            create,
        )
        .await
    {
        staging(config)
            .iter()
            .try_for_each(|(directory, _)| files::remove(directory))?;
        return Err(format!("{error}\nThe data is unchanged, and the member is stopped").into());
    }
    Ok(Progress {
        phase: Phase::Staged,
        ..progress
    })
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
