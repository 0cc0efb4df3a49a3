//! The cluster overview for the console: the status of all members, and the findings of
//! `etcdctl doctor`.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use tokio::sync::Mutex;

use etcd_api::rpc::Diagnose;
use etcd_base::pb::etcdserverpb::{AlarmMember, AlarmType};
use etcd_base::pb::inspectpb::{Backup, MemberReport, MemberState, OverviewResponse, UsageEntry};
use etcd_base::types::MemberId;
use etcd_core::membership::{Member, Votes};
use etcd_doctor as doctor;
use etcd_member::node::{BackupTable, NodeHandle};
use etcd_platform::net::ConnectError;

/// How long a response is cached for all visitors.
const FRESH: Duration = Duration::from_millis(1500);
/// How long a member may take to report.
const TIMEOUT: Duration = Duration::from_secs(1);
/// The resolution of the times at which members and the leader were last seen.
const OBSERVE_INTERVAL: Duration = Duration::from_secs(1);
const PRIVATE_METRICS: [&str; 2] = [
    "etcd_prefix_quota_usage_ratio",
    "etcd_server_second_data_directory",
];

/// Diagnoses the cluster on request.
pub(super) fn judge(node: NodeHandle) -> Diagnose {
    let state = Arc::new(Mutex::new(Overview {
        node,
        latest: None,
        last_seen: HashMap::new(),
        leader_last_seen: None,
        behind: HashMap::new(),
    }));
    tokio::spawn(keep_observing(Arc::downgrade(&state)));
    Box::new(move |may_name_keys| {
        let state = state.clone();
        Box::pin(async move { state.lock().await.get(may_name_keys).await })
    })
}

/// Outages usually begin while nobody has the console open, so requests alone cannot date them.
async fn keep_observing(state: Weak<Mutex<Overview>>) {
    while let Some(overview) = state.upgrade() {
        overview.lock().await.observe();
        // Must not keep the node alive while sleeping.
        drop(overview);
        tokio::time::sleep(OBSERVE_INTERVAL).await;
    }
}

struct Overview {
    node: NodeHandle,
    /// The cached responses, with and without key names.
    latest: Option<(Instant, [OverviewResponse; 2])>,
    /// When each member was last connected, if it has been since this one started.
    last_seen: HashMap<u64, Instant>,
    leader_last_seen: Option<Instant>,
    /// By how many entries a member was behind, and when.
    behind: HashMap<u64, (Instant, u64)>,
}

type Reports = Vec<(Member, Result<MemberReport, ConnectError>)>;

impl Overview {
    /// Reads local state only; sends no requests.
    fn observe(&mut self) {
        let now = Instant::now();
        if self.node.status().leader != 0 {
            self.leader_last_seen = Some(now);
        }
        let (view, peers) = (self.node.view(), self.node.peers());
        for member in view.membership.members() {
            if peers.connected_since(MemberId(member.id)).is_some() {
                self.last_seen.insert(member.id, now);
            }
        }
    }

    async fn get(&mut self, may_name_keys: bool) -> OverviewResponse {
        let is_fresh = |(taken, _): &(Instant, _)| taken.elapsed() < FRESH;
        if !self.latest.as_ref().is_some_and(is_fresh) {
            let responses = self.look().await;
            self.latest = Some((Instant::now(), responses));
        }
        let responses = self.latest.as_ref().map(|(_, responses)| responses);
        let response =
            responses.map(|[full, discreet]| if may_name_keys { full } else { discreet });
        response.cloned().unwrap_or_default()
    }

    async fn look(&mut self) -> [OverviewResponse; 2] {
        let reports = self.node.reports(TIMEOUT).await;
        let time = jiff::Timestamp::now().as_millisecond();
        let leader = self.node.status().leader;
        self.observe();
        let leaderless_since = match leader {
            0 => unix_milliseconds(self.leader_last_seen, time),
            _ => 0,
        };
        let alarms = self.node.view().alarms.list(AlarmType::None as i32);
        let members = self.members(&reports, &alarms, leader, time);
        let largest = self.largest(&members).await;
        let name = |(member, _): &(Member, _)| (member.id == leader).then(|| member.name.clone());
        let discreet = OverviewResponse {
            header: None,
            time,
            leader: reports.iter().find_map(name).unwrap_or_default(),
            leaderless_since,
            may_fail: may_fail(&reports, leader),
            members,
            findings: doctor::judge(&concealed(&reports), alarms.clone(), None),
            backups: best_backups(&reports),
        };
        let full = OverviewResponse {
            findings: doctor::judge(&reports, alarms, largest.as_ref()),
            ..discreet.clone()
        };
        [full, discreet]
    }

    fn members(
        &mut self,
        reports: &Reports,
        alarms: &[AlarmMember],
        leader: u64,
        time: i64,
    ) -> Vec<MemberState> {
        let statuses = reports
            .iter()
            .filter_map(|(_, report)| report.as_ref().ok());
        let statuses = statuses.filter_map(|report| report.status.as_ref());
        let committed = statuses.map(|status| status.raft_index).max();
        let facts = doctor::Facts {
            endpoints: reports.iter().map(doctor::endpoint_facts).collect(),
            ..doctor::Facts::default()
        };
        let state = |(member, report): &(Member, Result<MemberReport, ConnectError>)| {
            let id = member.id;
            let mut state = MemberState {
                name: if member.name.is_empty() {
                    MemberId(id).to_string()
                } else {
                    member.name.clone()
                },
                url: member.client_urls.first().cloned().unwrap_or_default(),
                alarm: alarm_of(alarms, id).to_owned(),
                ..MemberState::default()
            };
            (state.lag_revisions, state.lag_seconds) = facts.learner_lag(id).unzip();
            let Ok(report) = report else {
                state.role = "down".to_owned();
                state.down_since = unix_milliseconds(self.last_seen.get(&id).copied(), time);
                return state;
            };
            self.last_seen.insert(id, Instant::now());
            state.role = match (id == leader, member.is_learner) {
                (true, _) => "leader",
                (_, true) => "learner",
                _ => "follower",
            }
            .to_owned();
            let fsync_seconds = doctor::fsync_seconds(report).unwrap_or_default();
            state.fsync_microseconds = (fsync_seconds * 1e6) as u64;
            if let Some(status) = &report.status {
                let behind = committed
                    .unwrap_or(0)
                    .saturating_sub(status.raft_applied_index);
                state.behind = behind;
                let now = (Instant::now(), behind);
                let before = self.behind.insert(id, now);
                state.caught_up_in = before.map_or(0, |before| seconds_left(before, now));
                state.version.clone_from(&status.version);
                state.size = u64::try_from(status.db_size).unwrap_or(0);
                state.quota = u64::try_from(status.db_size_quota).unwrap_or(0);
            }
            state
        };
        let mut members: Vec<_> = reports.iter().map(state).collect();
        members.sort_by(|one, other| one.name.cmp(&other.name));
        members
    }

    /// The prefix that uses the most space, if a database is filling up.
    async fn largest(&self, members: &[MemberState]) -> Option<UsageEntry> {
        let is_filling = |member: &MemberState| doctor::is_nearly_full(member.size, member.quota);
        if !members
            .iter()
            .any(|member| is_filling(member) || member.alarm == "nospace")
        {
            return None;
        }
        self.node.largest_prefix().await.ok()?
    }
}

/// The wall-clock time of `moment`, given the current one; 0: unknown.
fn unix_milliseconds(moment: Option<Instant>, now: i64) -> i64 {
    moment.map_or(0, |moment| now - moment.elapsed().as_millis() as i64)
}

/// For each kind, the backup with the newest recovery point.
fn best_backups(reports: &Reports) -> Vec<Backup> {
    let mut table = BackupTable::default();
    let reports = reports.iter().flat_map(|(_, report)| report);
    table.merge(reports.flat_map(|report| report.backups.clone()));
    let best = [table.best(false), table.best(true)].into_iter().flatten();
    best.map(|backup| Backup {
        error: String::new(),
        details: None,
        ..backup.clone()
    })
    .collect()
}

/// For visitors who may not read all keys: without errors, prefixes, paths and settings.
fn concealed(reports: &Reports) -> Reports {
    let mut reports = reports.clone();
    for report in reports.iter_mut().flat_map(|(_, report)| report) {
        let is_private = |line: &str| PRIVATE_METRICS.iter().any(|name| line.starts_with(name));
        let lines = report.metrics.split_inclusive('\n');
        report.metrics = lines.filter(|line| !is_private(line)).collect();
        report.backups.iter_mut().for_each(Backup::conceal_error);
        report.settings = None;
    }
    reports
}

/// How long a member needs to catch up at its current rate; 0: it never will, or it is not behind.
fn seconds_left((then, before): (Instant, u64), (now, behind): (Instant, u64)) -> u64 {
    let caught_up = before.saturating_sub(behind) as f64;
    let seconds = (now - then).as_secs_f64();
    if caught_up > 0.0 && behind > 0 {
        (behind as f64 / caught_up * seconds).ceil() as u64
    } else {
        0
    }
}

fn alarm_of(alarms: &[AlarmMember], member: u64) -> &'static str {
    let own = alarms.iter().filter(|alarm| alarm.member_id == member);
    let names = own.map(|alarm| match alarm.alarm() {
        AlarmType::Nospace => "nospace",
        AlarmType::Corrupt => "corrupt",
        AlarmType::None => "",
    });
    names.max().unwrap_or_default()
}

/// How many more voting members may fail before writes stop.
fn may_fail(reports: &Reports, leader: u64) -> u32 {
    let voters = reports.iter().filter(|(member, _)| !member.is_learner);
    let up = voters.clone().filter(|(_, report)| report.is_ok()).count();
    let votes = Votes::new(up, voters.count()).with_witness(doctor::has_standby_witness(reports));
    votes.spare().filter(|_| leader != 0).unwrap_or(0) as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_catches_up_at_its_present_speed() {
        let then = Instant::now();
        let later = then + Duration::from_secs(2);
        let left = |before, behind| seconds_left((then, before), (later, behind));
        assert_eq!(
            (left(3_000, 2_000), left(2_000, 3_000), left(5, 0)),
            (4, 0, 0)
        );
    }

    #[test]
    fn tolerated_failures_are_the_live_voters_beyond_a_quorum() {
        let reports = |voters: &str| -> Reports {
            let members = (1..).zip(voters.chars()).map(|(id, state)| {
                let member = Member {
                    id,
                    is_learner: state == 'l',
                    ..Member::default()
                };
                let report = match state {
                    '-' => Err(ConnectError::no_response()),
                    _ => Ok(MemberReport::default()),
                };
                (member, report)
            });
            members.collect()
        };
        for (members, expected) in [("+++", 1), ("++-", 0), ("+--", 0), ("+++++", 2), ("+l", 0)] {
            assert_eq!(may_fail(&reports(members), 1), expected, "{members}");
        }
        assert_eq!(may_fail(&reports("+++"), 0), 0);
    }
}
