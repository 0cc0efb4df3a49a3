//! The status line for the service manager, and metrics derived from the member's state.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use super::backup_metrics;
use super::catch_up::CatchUp;
use super::disk_findings;
use super::problems::{Problems, with_check};
use super::quota_metrics;
use super::quota_warning::QuotaWarning;
use super::witness_status;
use etcd_base::pb::etcdserverpb::AlarmType;
use etcd_base::types::MemberId;
use etcd_config::Config;
use etcd_config::diagnostics::contradictions::Expected;
use etcd_core::membership::Membership;
use etcd_member::node::{NodeHandle, Role};
use etcd_platform::diagnostic::{Code, Diagnostic, Urgency};
use etcd_platform::logging;
use etcd_platform::metrics::{self, HistogramSnapshot, Metrics, Runtime};
use etcd_platform::systemd::{
    IN_THE_JOURNAL, Notifier, STATUS_WORDS_MAX, StatusText, summary, word_count,
};
use etcd_platform::tls;

/// Update interval of the status line.
const INTERVAL: Duration = Duration::from_secs(2);
/// A lag of fewer entries is normal under load and not reported.
const LAG_ENTRIES_MIN: u64 = 100;
const DAY: i64 = 86_400;

/// The status line covers fsyncs within this time.
const FSYNC_WINDOW: Duration = Duration::from_secs(60);

/// Generates the status line.
pub(super) struct Line {
    node: NodeHandle,
    quota_bytes: u64,
    quota_warning: QuotaWarning,
    /// What is open to everyone against the configuration's intent.
    unprotected: Option<Diagnostic>,
    /// TLS configurations of the listeners.
    tls: Vec<Arc<tls::Server>>,
    problems: Problems,
    problem_line: ProblemLine,
    /// Fsync latencies at the start of the window.
    fsyncs_before: HistogramSnapshot,
    catch_up: CatchUp,
}

impl Line {
    pub(super) fn new(
        node: NodeHandle,
        config: &Config,
        tls: Vec<Arc<tls::Server>>,
        problems: Problems,
    ) -> Self {
        let quota_bytes = config.storage.quota_bytes.unwrap_or(0);
        let raise = config
            .settings
            .set_in_cluster("quota-backend-bytes", "BYTES");
        Self {
            node,
            quota_bytes,
            quota_warning: QuotaWarning::new(quota_bytes, raise),
            unprotected: config.unprotected(),
            tls,
            problems,
            problem_line: ProblemLine::of(config),
            catch_up: CatchUp::new(true),
            fsyncs_before: metrics::global().wal_fsync.snapshot(),
        }
    }

    /// The current status line.
    pub(super) async fn text(&mut self) -> StatusText {
        let status = self.node.status();
        let view = self.node.view();
        let role = match status.role {
            Role::Leader => "leader".to_owned(),
            Role::Learner => "learner".to_owned(),
            _ if status.leader == 0 => "NO LEADER".to_owned(),
            _ => {
                let leader = view
                    .membership
                    .members()
                    .find(|member| member.id == status.leader);
                format!("follower of {}", leader.map_or("?", |member| &member.name))
            }
        };
        let kinds = [
            (AlarmType::Nospace, "NOSPACE"),
            (AlarmType::Corrupt, "CORRUPT"),
        ];
        let raised = kinds
            .into_iter()
            .filter(|(kind, _)| view.alarms.is_raised(*kind));
        let (members, peers) = self.members(&view.membership).await;
        let fsyncs = metrics::global().wal_fsync.snapshot();
        let p99 = fsyncs.quantile_since(&self.fsyncs_before, 0.99);
        let facts = self.tls.iter().flat_map(|tls| tls.certificates());
        let end = facts.map(|certificate| certificate.not_after).min();
        let mut text = StatusText {
            role,
            term: status.term,
            revision: view.mvcc.revision(),
            members: Some(members),
            peers,
            catch_up: self.catch_up.text(&self.node),
            witness: self.node.witness.state().map(witness_status::label),
            db_bytes: Some((
                u64::try_from(view.size_bytes).unwrap_or(0),
                self.quota_bytes,
            )),
            fsync_p99: p99.map(Duration::from_secs_f64),
            certificate_days: end.map(|end| (end - jiff::Timestamp::now().as_second()) / DAY),
            alarms: raised.map(|(_, name)| name.to_owned()).collect(),
            ..StatusText::default()
        };
        self.show_most_urgent(&mut text, status.leader != 0);
        text.fitted()
    }

    /// Adds what an administrator should change first.
    fn show_most_urgent(&self, text: &mut StatusText, has_leader: bool) {
        // Only the status line shows that a reload did not help.
        let rejected = self.tls.iter().filter_map(|tls| tls.rejected());
        let rejected = rejected.map(|reason| {
            let text = format!("the new certificate files are not in use: {reason}");
            Diagnostic::warning(Code::CertificateReloadFailed, text)
        });
        let of_member = (self.unprotected.clone().into_iter())
            .chain(witness_status::finding(&self.node))
            .chain(rejected)
            .chain(self.quota_warning.finding())
            .chain(disk_findings::findings(&self.node))
            .map(|problem| (problem.code.urgency(), problem, IN_THE_JOURNAL));
        let problems = if has_leader {
            self.problems.current()
        } else {
            self.problems.obstacles()
        };
        // The first problem may be the cause of the others, so it has their urgency.
        let urgency = if has_leader {
            let urgencies = problems.iter().map(|problem| problem.code.urgency());
            urgencies.max().unwrap_or(Urgency::Ineffective)
        } else {
            Urgency::Misdirected
        };
        let line = &self.problem_line;
        let of_settings = line
            .choose(&problems)
            .map(|it| (urgency, it.clone(), &*line.referral));
        let all = of_member.chain(of_settings);
        if let Some((_, problem, referral)) = all.min_by_key(|(urgency, ..)| Reverse(*urgency)) {
            text.show(&problem, referral);
        }
    }

    /// The number of reachable members, the number of all, and the state of each other member.
    async fn members(&self, membership: &Membership) -> ((usize, usize), Vec<String>) {
        let own = self.node.identity().member_id;
        // Only the leader knows the progress of the others. A raft thread that hangs must not stop
        // the status line.
        let progress = tokio::time::timeout(INTERVAL, self.node.replication()).await;
        let progress = progress.ok().and_then(Result::ok).unwrap_or_default();
        let mut missing = 0;
        let others = membership.members().filter(|member| member.id != own.0);
        let peers: Vec<_> = others
            .map(|member| {
                let id = MemberId(member.id);
                let name = match member.name.as_str() {
                    "" => id.to_string(),
                    name => name.to_owned(),
                };
                let matched = progress.progress.iter().find(|other| other.id == member.id);
                let behind = matched.map_or(0, |other| progress.last_index - other.matched);
                if self.node.peers().connected_since(id).is_none() {
                    missing += 1;
                    format!("{name} DOWN")
                } else if !self.node.peers().works_both_ways(id)
                    || progress.failing_to_dial.contains(&member.id)
                {
                    missing += 1;
                    format!("{name} ONE-WAY")
                } else if let Some(transfer) = self.node.peers().outgoing_snapshot(id) {
                    format!("{name} {transfer}")
                } else if behind >= LAG_ENTRIES_MIN {
                    format!("{name} {behind} behind")
                } else {
                    name
                }
            })
            .collect();
        let all = membership.members().count();
        ((all - missing, all), peers)
    }

    /// Keeps the status line up to date.
    pub(super) async fn run(mut self, notifier: Arc<Notifier>) {
        let mut window_began = tokio::time::Instant::now();
        loop {
            let replaced = self.problems.replaced();
            self.quota_warning.look(&self.node).await;
            notifier.status(&self.text().await.to_string());
            let _ = tokio::time::timeout(INTERVAL, replaced).await;
            if window_began.elapsed() >= FSYNC_WINDOW {
                window_began = tokio::time::Instant::now();
                self.fsyncs_before = metrics::global().wal_fsync.snapshot();
            }
        }
    }
}

/// Keeps the status line up to date until the member is ready. Never ends.
pub(super) async fn keep_waiting(
    node: &NodeHandle,
    notifier: &Notifier,
    problems: &Problems,
    config: &Config,
) {
    let mut catch_up = CatchUp::new(false);
    let line = ProblemLine::of(config);
    loop {
        let replaced = problems.replaced();
        let state = catch_up.text(node);
        let state = state.unwrap_or_else(|| "waiting for a leader".to_owned());
        let words_max = STATUS_WORDS_MAX.saturating_sub(word_count(&state));
        let of_witness =
            witness_status::finding(node).map(|it| summary(&it, words_max, IN_THE_JOURNAL));
        let obstacles = problems.obstacles();
        let obstacle = line
            .choose(&obstacles)
            .map(|it| summary(it, words_max, &line.referral));
        let cause = of_witness.or(obstacle.filter(|_| node.status().leader == 0));
        notifier.status(&Vec::from_iter([state].into_iter().chain(cause)).join("; "));
        let _ = tokio::time::timeout(INTERVAL, replaced).await;
    }
}

/// Chooses the one problem that the status line has room for.
struct ProblemLine {
    /// Its consequences must stay out of the line, because they may quote the rest of the file.
    open_quote: Option<Diagnostic>,
    misread_line: Option<Diagnostic>,
    /// The next step if the fix is too long.
    referral: String,
}

impl ProblemLine {
    fn of(config: &Config) -> Self {
        let settings = &config.settings;
        // The member runs although these lines have no effect, so correcting one may do harm.
        let with_check = |line: &Diagnostic| with_check(line.clone(), settings);
        let lines = settings.misread_lines();
        let check = settings.check_command();
        Self {
            open_quote: lines
                .iter()
                .find(|it| it.code.taints_other_texts())
                .map(with_check),
            misread_line: lines.first().map(with_check),
            referral: check.map_or(IN_THE_JOURNAL.to_owned(), |it| format!("for the fix, {it}")),
        }
    }

    fn choose<'a>(&'a self, problems: &'a [Diagnostic]) -> Option<&'a Diagnostic> {
        let first = self.open_quote.as_ref().or(problems.first());
        first.or(self.misread_line.as_ref())
    }
}

/// Registers metrics that are read from the member when they are gathered.
pub(super) fn register_metrics(node: &NodeHandle, config: &Config, problems: Problems) {
    let metrics = metrics::global();
    metrics.set_runtime(Runtime {
        version: etcd_config::COMPILER.to_owned(),
        tasks: Some(live_tasks),
    });
    metrics.leader_priority.set(config.raft.leader_priority);
    if config.http.extensive_metrics {
        metrics.grpc.show_handling();
    }
    for (name, stage, on) in config.feature_gates.all() {
        metrics
            .feature_enabled
            .with(&[name, stage.name()])
            .set(i64::from(on));
    }
    metrics
        .server_version
        .set_only(&[config.cluster.reported_version]);
    metrics
        .server_id
        .set_only(&[&node.identity().member_id.to_string()]);
    metrics.build_info.set_only(&[etcd_config::RELEASE]);
    metrics
        .quota
        .set(config.storage.quota_bytes.map_or(0, |bytes| bytes as i64));
    let (node, expected) = (node.clone(), Expected::of(config));
    metrics.on_gather(move |metrics| gather(&node, &expected, &problems, metrics));
}

/// Number of tasks on the current runtime; 0 outside of one.
fn live_tasks() -> usize {
    let runtime = tokio::runtime::Handle::try_current();
    runtime.map_or(0, |runtime| runtime.metrics().num_alive_tasks())
}

fn gather(node: &NodeHandle, expected: &Expected, problems: &Problems, metrics: &Metrics) {
    let status = node.status();
    let view = node.view();
    backup_metrics::gather(&node.backups(), metrics);
    quota_metrics::gather(&view, metrics);
    witness_status::gather(node, metrics);
    let links = view.membership.members().flat_map(|member| {
        let id = MemberId(member.id);
        let links = node.peers().links(id).into_iter().zip(["out", "in"]);
        links
            .filter(|(works, _)| *works)
            .map(move |(_, direction)| vec![id.to_string(), direction.to_owned()])
    });
    metrics.peer_links.set_ones(links);
    let members = Vec::from_iter(
        view.membership
            .members()
            .map(|it| MemberId(it.id).to_string()),
    );
    metrics
        .peer_links
        .retain(|labels| members.contains(&labels[0]));
    let memory = node.clients().memory_usage();
    metrics
        .memory_budget
        .set(i64::try_from(memory.budget_bytes).unwrap_or(i64::MAX));
    metrics.memory_budget_used.set(memory.used_bytes as i64);
    metrics.memory_overflow.set(memory.overflow_bytes as i64);
    metrics.memory_backlog.set(memory.backlog_bytes as i64);
    metrics.memory_exhausted.set(memory.exhausted_at);
    metrics
        .auto_compaction
        .set(node.has_auto_compaction().into());
    metrics.current_revision.set(view.mvcc.revision());
    metrics.compact_revision.set(view.mvcc.compact_revision());
    metrics.auth_revision.set(view.auth.revision() as i64);
    metrics
        .keys
        .set(i64::try_from(view.mvcc.live_count()).unwrap_or(i64::MAX));
    metrics.db_size.set(view.size_bytes);
    metrics.db_size_in_use.set(view.size_bytes);
    metrics.proposals_applied.set(status.applied_index as i64);
    metrics.proposals_committed.set(status.commit_index as i64);
    let lag = status.applied_index.saturating_sub(status.checkpoint_index);
    metrics.checkpoint_lag_entries.set(lag as i64);
    metrics.log_dropped.advance_to(logging::dropped());
    metrics
        .corrupt_values
        .set(node.repairs.corrupt_values() as i64);
    let alarms = view.alarms.list(AlarmType::None as i32);
    let alarms = alarms.iter().map(|alarm| {
        let kind = AlarmType::try_from(alarm.alarm).unwrap_or(AlarmType::None);
        vec![
            kind.as_str_name().to_owned(),
            format!("{:x}", alarm.member_id),
        ]
    });
    metrics.alarms.set_ones(alarms);
    metrics
        .is_learner
        .set(i64::from(status.role == Role::Learner));
    if let Some(version) = view.membership.version() {
        let short = version.rsplit_once('.').map_or(version, |(short, _)| short);
        metrics.cluster_version.set_only(&[short]);
    }
    let contradictions = expected.diagnose(node.identity(), &view.membership);
    let contradicted = contradictions
        .into_iter()
        .chain(problems.current())
        .filter(|found| found.code.is_contradiction())
        .filter_map(|found| Some(vec![(*found.subject.options().first()?).to_owned()]));
    metrics.contradicted_settings.set_ones(contradicted);
    let own = node.identity().member_id.to_string();
    let members = view.membership.members();
    let peers = members.map(|member| vec![own.clone(), format!("{:x}", member.id)]);
    metrics.known_peers.set_ones(peers);
}
