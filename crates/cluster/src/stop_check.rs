//! `etcd cluster ok-to-stop`: waits until this host's member can be restarted, for the packages.
//!
//! Hosts that upgrade at once must not all see a healthy cluster. Upstream members offer no lock
//! on their peer ports, so the voters take turns by the clock of one of them: each decides only at
//! the start of its own time slot.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use futures_util::future::join_all;

use crate::data;
use crate::host::service;
use crate::host::{Host, Outcome};
use crate::peers::PeerPorts;
use crate::plan::Steps;
use etcd_config::Config;
use etcd_core::membership::Member;
use etcd_datadir::migration::StoredMember;
use etcd_doctor::prometheus::Metrics;
use etcd_doctor::{StopVerdict, is_cut, judge_stop, seconds_now};
use etcd_member::node::WitnessCommand;

/// The length of a voter's time slot. The time after [`DECISION_SECONDS`] allows for clock error,
/// the probes and the member's shutdown.
const SLOT_SECONDS: f64 = 8.0;
const DECISION_SECONDS: f64 = 3.0;
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long no member must serve reads before the quorum counts as lost. An election takes much
/// less.
const OUTAGE_MIN: Duration = Duration::from_secs(10);
/// The timeout for a member's probe of a slow store. A successful probe stays valid for the same
/// time.
const WITNESS_TIMEOUT: Duration = Duration::from_secs(20);
const POLL: Duration = Duration::from_millis(250);

pub(crate) async fn run(host: &Host) -> Outcome {
    let config = host.service_config().map_err(unknown)?.config;
    Ok(host
        .report
        .line(Box::pin(wait_for_turn(host, service::MEMBER, &config)).await?))
}

impl Steps<'_> {
    /// Waits until the cluster can spare this host's member, if that serves clients.
    pub(crate) fn await_turn(&mut self) {
        self.then(await_turn_to_restart(self.host));
    }

    /// Like [`Self::await_turn`], if an earlier step or run has changed the member's settings.
    pub(crate) fn await_turn_if_outdated(&mut self) {
        let host = self.host;
        self.then(async {
            if host.needs_restart()? {
                await_turn_to_restart(host).await?;
            }
            Ok(())
        });
    }
}

async fn await_turn_to_restart(host: &Host) -> Outcome {
    if service::is_ready(service::MEMBER).await? {
        await_turn(host).await?;
    }
    Ok(())
}

/// Waits until the cluster can spare this host's member.
pub(crate) async fn await_turn(host: &Host) -> Outcome {
    if host.restarts_now {
        return Ok(());
    }
    let config = host.service_config()?.config;
    // A member whose data or credentials are unreadable needs its repair in any case.
    let (Ok(Some(stored)), Ok(peers)) = (data::stored(&config), PeerPorts::new(host, &config))
    else {
        return Ok(());
    };
    // If no voter serves reads, there is no quorum to lose or this host is cut off, so the restart
    // does not wait.
    let probes = join_all(stored.membership.voters().map(|voter| peers.probe(voter))).await;
    if probes.iter().any(Result::is_ok) {
        let waited = Box::pin(wait_for_turn(host, service::MEMBER, &config)).await;
        waited.map_err(|error| format!("the member was not restarted: {error}. Repeat this command later, or pass --restart-now"))?;
    }
    Ok(())
}

/// The error if the check cannot read the member's settings or data. The packages then leave the
/// member running.
fn unknown(error: impl std::fmt::Display) -> String {
    format!("cannot tell whether the cluster needs this member: {error}")
}

/// Waits until the unit's member can stop, and returns the reason why it can.
pub(crate) async fn wait_for_turn(
    host: &Host,
    unit: &str,
    config: &Config,
) -> Outcome<&'static str> {
    let Some(stored) = &data::stored(config).map_err(unknown)? else {
        return Ok("This host's member has no data.");
    };
    let (own, began) = (stored.member_id.0, Instant::now());
    let has_witness = stored.membership.witness().is_some();
    let is_small = stored.membership.voters().count() + usize::from(has_witness) < 3;
    if is_small || !stored.membership.voters().any(|it| it.id == own) {
        return Ok(
            "The cluster is too small to keep a quorum without any member, or this one does not vote.",
        );
    }
    let mut peers = PeerPorts::new(host, config)?;
    peers.timeout = PROBE_TIMEOUT;
    let (mut quorum_seen, mut witness_probed) = (Instant::now(), None);
    let mut response_seen = quorum_seen;
    // The voters are ordered by ID, so all hosts agree on the slots.
    let voters: Vec<_> = stored.membership.voters().collect();
    let wire: Vec<_> = voters.iter().copied().map(Member::to_wire).collect();
    let rank = voters.iter().position(|it| it.id == own).unwrap_or(0);
    loop {
        let reports = async {
            let reports = join_all(voters.iter().map(|it| peers.report(it))).await;
            (reports, peers.dependents(stored).await)
        };
        let (probed, (reports, dependents)) = tokio::join!(
            join_all(voters.iter().map(|it| peers.probe_any_version(it))),
            reports
        );
        if reports.iter().any(Result::is_ok) {
            response_seen = Instant::now();
        }
        let metrics = voters.iter().zip(reports);
        let metrics: HashMap<_, _> = metrics
            .filter_map(|(it, report)| Some((it.id, Metrics::new(report.ok()?.0.metrics))))
            .collect();
        let ahead = probed.iter().flatten().next().copied();
        let Some(ahead) = ahead else {
            if quorum_seen.elapsed() >= OUTAGE_MIN {
                // A running member responds even without a quorum, so the fault may be that of this
                // process.
                if response_seen <= quorum_seen {
                    require_stopped(host, unit).await?;
                }
                return Ok("No member serves reads, so the cluster has no quorum to lose.");
            }
            tokio::time::sleep(POLL).await;
            continue;
        };
        quorum_seen = Instant::now();
        let members = wire.iter().zip(probed.iter().map(Result::is_ok));
        let verdict = if has_witness {
            Box::pin(judge_with_witness(&peers, stored, &mut witness_probed)).await
        } else {
            judge_stop(
                members,
                |from, to| lacks_link(&metrics, &dependents, from, to),
                &[own],
            )
        };
        let missing = match verdict {
            StopVerdict::Waiting(names) => Some(names.join(", ")),
            StopVerdict::Safe | StopVerdict::Impossible => None,
        };
        match missing {
            Some(names) if began.elapsed() >= host.timeout() => {
                host.report.field("needed", true);
                return Err(format!("stopping this member would lose the quorum, because these are partitioned or not healthy: {names}").into());
            }
            Some(names) => host.report.waiting(format!("for {names}")),
            None if is_turn(seconds_now() + ahead, rank, voters.len()) => {
                return Ok("The cluster keeps its quorum without this member.");
            }
            None => host.report.waiting("for this member's turn".to_owned()),
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Whether the other member can continue without this one. `probed` is the time of the other
/// member's last successful probe of the witness.
async fn judge_with_witness(
    peers: &PeerPorts,
    stored: &StoredMember,
    probed: &mut Option<Instant>,
) -> StopVerdict {
    let own = stored.member_id.0;
    let voters: Vec<_> = stored.membership.voters().cloned().collect();
    let facts = crate::status::gather(peers, &voters).await;
    let verdict = facts.judge_stop(&[own]);
    let Some(other) = voters.iter().find(|it| it.id != own) else {
        return verdict;
    };
    // If no report has shown the witness, two voters get the verdict `Impossible`, so wait for the
    // other member's report.
    if verdict == StopVerdict::Impossible && facts.metrics_of(other.id).is_none() {
        return StopVerdict::Waiting(vec![other.name.clone()]);
    }
    if verdict != StopVerdict::Safe || probed.is_some_and(|at| at.elapsed() < WITNESS_TIMEOUT) {
        return verdict;
    }
    // The other member's metrics may be a minute old, so have it probe the witness now.
    let patient = peers.with_timeout(WITNESS_TIMEOUT);
    match patient.command_witness(other, &WitnessCommand::Probe).await {
        Ok(_) => {
            *probed = Some(Instant::now());
            // The other host may have stopped its member meanwhile.
            Box::pin(judge_with_witness(peers, stored, probed)).await
        }
        Err(_) => StopVerdict::Waiting(vec![format!("the witness, as seen from {}", other.name)]),
    }
}

/// With all peer ports unreachable, only a member that is known not to serve can be restarted
/// safely.
async fn require_stopped(host: &Host, unit: &str) -> Outcome {
    let state = match service::is_ready(unit).await {
        Ok(false) => return Ok(()),
        Ok(true) => "it is running".to_owned(),
        Err(error) => format!("its state is unknown ({error})"),
    };
    host.report.field("needed", true);
    Err(format!(
        "cannot tell whether the cluster needs this member: {state}, but all peer ports are unreachable, even its own; \
         run this in the member's network namespace with a valid peer certificate, or see etcd cluster status"
    )
    .into())
}

/// Whether the link between two members counts as broken. All links from `dependents` do, because
/// it is unknown which ones they lack.
fn lacks_link(metrics: &HashMap<u64, Metrics>, dependents: &[u64], from: u64, to: u64) -> bool {
    (from != to && dependents.contains(&from))
        || metrics.get(&from).is_some_and(|it| is_cut(it, to))
}

fn is_turn(time: f64, rank: usize, voters: usize) -> bool {
    (time - rank as f64 * SLOT_SECONDS).rem_euclid(voters as f64 * SLOT_SECONDS) < DECISION_SECONDS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_partition_between_members_that_withhold_their_reports_is_noticed() {
        let members = [1, 2, 3].map(|id| {
            Member {
                id,
                ..Member::default()
            }
            .to_wire()
        });
        let is_safe = |dependents: &[u64]| {
            let is_cut = |from, to| lacks_link(&HashMap::new(), dependents, from, to);
            judge_stop(members.iter().map(|it| (it, true)), is_cut, &[1]) == StopVerdict::Safe
        };
        assert!(is_safe(&[]) && !is_safe(&[2]) && !is_safe(&[2, 3]));
    }

    #[test]
    fn every_voter_gets_turns_that_are_well_apart_from_the_others() {
        for voters in 3..=7 {
            let times = (0..8 * 7 * 4).map(|quarter| 1.8e9 + f64::from(quarter) / 4.0);
            let turns = times.flat_map(|time| {
                (0..voters)
                    .filter(move |rank| is_turn(time, *rank, voters))
                    .map(move |rank| (time, rank))
            });
            let turns: Vec<_> = turns.collect();
            assert!((0..voters).all(|rank| turns.iter().any(|it| it.1 == rank)));
            assert!(
                turns
                    .windows(2)
                    .all(|it| it[0].1 == it[1].1 || it[1].0 - it[0].0 >= 5.0)
            );
        }
    }
}
