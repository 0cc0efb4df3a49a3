//! Compares a member's settings, its data and the responses of the other members.
//!
//! Each fix is the next step on one host. The diagnosis is repeated after that step, so a repair
//! that involves several hosts needs no plan.

use super::joining::{self, initial_cluster, name_of};
use super::peers::{Peer, Response};
use super::state::{LeaderHistory, MemberState};
use etcd_base::types::{ClusterId, MemberId};
use etcd_config::diagnostics::ProblemKind;
use etcd_config::diagnostics::contradictions::Expected;
use etcd_config::{Config, InitialCluster, Problem, shell_word};
use etcd_core::membership::{Member, cluster_id};
use etcd_platform::net::ConnectErrorKind;
use etcd_platform::systemd::Urgency;

/// The options that select the other members of a new cluster.
const MEMBER_OPTIONS: [&str; 4] = [
    "initial-cluster",
    "discovery",
    "discovery-srv",
    "discovery-token",
];
/// Contradictions of these options follow from being in the wrong cluster.
const CONSEQUENCES: [&str; 2] = ["initial-advertise-peer-urls", "initial-cluster-token"];
const THEN_STATUS: &str = "then this member's status shows the next step";

pub(super) struct Situation<'a> {
    config: &'a Config,
    state: &'a MemberState,
    /// The members of `--initial-cluster`, with the IDs that a first start would give them.
    listed: Vec<Member>,
    /// The finding that the settings name members which the cluster has never had.
    unknown_members: Option<Problem>,
    other_contradictions: Vec<Problem>,
}

impl<'a> Situation<'a> {
    pub(super) fn new(config: &'a Config, state: &'a MemberState) -> Self {
        let listed = InitialCluster::parse(&config.cluster.initial_cluster)
            .and_then(|cluster| cluster.with_ids(config.cluster.id_token()));
        // `etcd cluster` manages the membership of an enrolled host, and has its own remedies.
        let applies = config.settings.is_set("initial-cluster") && !config.is_enrolled();
        let found = Expected::of(config).contradictions(&state.identity(), &state.membership);
        let (mut unknown, other_contradictions): (Vec<_>, _) = found
            .into_iter()
            .partition(|problem| MEMBER_OPTIONS.contains(&problem.kind.label()));
        Self {
            config,
            state,
            listed: listed.ok().filter(|_| applies).unwrap_or_default(),
            unknown_members: unknown.pop(),
            other_contradictions,
        }
    }

    pub(super) fn members_to_ask(&self) -> Vec<Member> {
        if self.config.cluster.force_new {
            return Vec::new();
        }
        let MemberState {
            membership,
            unconnected,
            ..
        } = self.state;
        let stored = unconnected.iter().filter_map(|id| membership.member(*id));
        let mut members = Vec::from_iter(stored.map(|member| Member {
            name: name_of(self.config, member),
            ..member.clone()
        }));
        // In an established cluster, the list may name addresses that were given up long ago.
        if self.is_alone_by_mistake() || self.state.history != LeaderHistory::HadLeader {
            let listed = self
                .listed
                .iter()
                .filter(|member| member.name != self.config.member.name && !self.is_stored(member));
            members.extend(listed.cloned());
        }
        members
    }

    /// Whether the advice depends on whether the member has keys.
    pub(super) fn may_need_reset(&self, peers: &[Peer]) -> bool {
        self.is_alone_by_mistake()
            || self.state.history == LeaderHistory::NeverHadLeader
            || self.other_clusters(peers).next().is_some()
    }

    pub(super) fn problems(&self, peers: &[Peer], has_keys: bool) -> Vec<Problem> {
        let mut others = self.other_contradictions.clone();
        let cause = self.wrong_cluster(peers, has_keys);
        if cause.is_some() || self.is_alone_by_mistake() {
            others.retain(|problem| !CONSEQUENCES.contains(&problem.kind.label()));
        }
        let advise = |problem| self.config.settings.advise(problem);
        let mut problems = Vec::from_iter(cause.clone().or_else(|| self.unknown_members.clone()));
        problems.extend(others);
        if cause.is_none() {
            // A member that joins knows no others until the leader sends it entries.
            let is_joining = self.state.membership.members().next().is_none();
            let awaited = peers
                .iter()
                .filter(|peer| is_joining || self.is_stored(&peer.member));
            problems.extend(awaited.filter_map(|peer| self.peer_problem(peer)));
        }
        problems.sort_by_key(|problem| problem.kind == ProblemKind::Setting);
        problems.into_iter().map(advise).collect()
    }

    /// The finding that this member's data has to make way.
    fn wrong_cluster(&self, peers: &[Peer], has_keys: bool) -> Option<Problem> {
        if self.config.is_enrolled() || self.config.cluster.force_new {
            return None;
        }
        let is_established =
            self.state.history == LeaderHistory::HadLeader && !self.is_alone_by_mistake();
        let mut running = Vec::from_iter(self.other_clusters(peers).filter(|(_, id, members)| {
            members.iter().any(Member::is_published) && !self.bootstraps_into(*id, members)
        }));
        // An entry without a name proves that an operator has run `etcdctl member add`.
        let was_added = |members| {
            joining::reserved_entry(self.config, members).is_some_and(|entry| entry.name.is_empty())
        };
        running.sort_by_key(|(_, _, members)| !was_added(members));
        let joined = running.into_iter().find_map(|(name, _, members)| {
            let may_leave = match (is_established, has_keys) {
                (false, false) => members.len() > 1,
                (true, true) => false,
                (true, false) => was_added(members),
                (false, true) => {
                    was_added(members)
                        || members
                            .iter()
                            .filter(|member| member.is_published())
                            .count()
                            > 1
                }
            };
            may_leave.then(|| self.join(name, members, has_keys))?
        });
        joined
            .or_else(|| self.started_alone(peers, has_keys))
            .or_else(|| self.changed_after_first_start(has_keys))
    }

    fn join(&self, peer: &str, members: &[Member], has_keys: bool) -> Option<Problem> {
        let entry = joining::reserved_entry(self.config, members);
        // Only a restore gives keys to a member that has never had a leader.
        if has_keys && entry.is_none() && self.state.history == LeaderHistory::NeverHadLeader {
            return Some(contradiction(
                format!("this member has been restored, but {peer} runs another cluster"),
                "to restore the whole cluster, stop the other members, and restore the same snapshot with the same token on each; \
                 to rejoin that cluster instead, run etcdctl member replace there for this member".to_owned(),
            ));
        }
        let reason = match entry {
            _ if self.is_alone_by_mistake() => {
                "it was first started as a single-member cluster".to_owned()
            }
            Some(entry) if entry.name.is_empty() => {
                "it starts as a new cluster, although it was added to that one".to_owned()
            }
            _ => self.difference(peer, members),
        };
        let mut fix = match entry {
            Some(_) => format!(
                "{}, and {}",
                joining::settings_instruction(self.config, members),
                self.reset()
            ),
            None => format!(
                "{}; {THEN_STATUS}",
                joining::admission_instruction(self.config, members)?
            ),
        };
        if has_keys {
            fix = format!(
                "clients have written to this member, and two clusters cannot be merged. Only if this member's data is not needed, {fix}"
            );
            let grow = self
                .unknown_members
                .as_ref()
                .and_then(|problem| problem.fix.as_ref());
            fix.extend(
                grow.map(|grow| {
                    format!(". Only if the data of {peer} is not needed instead: {grow}")
                }),
            );
        }
        Some(contradiction(
            format!("this member is not in the cluster of {peer}: {reason}"),
            fix,
        ))
    }

    /// A member with keys keeps the advice of [`Expected`], which is to add the other members.
    fn started_alone(&self, peers: &[Peer], has_keys: bool) -> Option<Problem> {
        let problem = self.unknown_members.clone().filter(|_| {
            self.is_alone_by_mistake() && self.state.membership.members().count() == 1 && !has_keys
        })?;
        let fix = format!(
            "the setting applies only at the first start, and this member has no keys. If another of these hosts has \
             keys, follow its status first{}. Otherwise {}",
            silent_peers_caveat(peers),
            self.reset()
        );
        Some(Problem {
            fix: Some(fix),
            ..problem
        })
    }

    fn changed_after_first_start(&self, has_keys: bool) -> Option<Problem> {
        let state = self.state;
        let own = self
            .listed
            .iter()
            .find(|member| member.name == self.config.member.name)?;
        let stored_own = state.membership.member(state.member_id)?;
        if state.history != LeaderHistory::NeverHadLeader || self.config.cluster.join_existing {
            return None;
        }
        // A restored cluster may have grown since its settings were written.
        let has_same_urls = (has_keys || self.listed.len() == state.membership.members().count())
            && self.listed.iter().all(|member| self.is_stored(member));
        let text = if !has_same_urls {
            let stored = initial_cluster(self.config, state.membership.members());
            format!(
                "--initial-cluster has changed since the first start, but the member still uses {stored}"
            )
        } else if own.peer_urls != stored_own.peer_urls {
            format!(
                "--name has changed since the first start, but the data is still that of {}",
                stored_own.name
            )
        } else if own.id != stored_own.id && !has_keys {
            // A restore may well have used another token than the settings have.
            "--initial-cluster-token has changed since the first start, but the member still uses the old one".to_owned()
        } else {
            return None;
        };
        let fix = if has_keys {
            "if the member uses the right URLs, start the other members; otherwise repeat the restore on every member"
                .to_owned()
        } else {
            format!(
                "the member has never had a leader or keys, so {}",
                self.reset()
            )
        };
        Some(contradiction(text, fix))
    }

    fn peer_problem(&self, peer: &Peer) -> Option<Problem> {
        let (name, urls) = (&peer.member.name, peer.member.peer_urls.join(","));
        let mut problem = match &peer.response {
            Response::Cluster(id, members) if *id == self.state.cluster_id => {
                // It may be catching up, or have the same ID because both were started with the
                // defaults.
                let is_alone = matches!(&members[..], [only] if only.id != peer.member.id);
                is_alone.then(|| {
                    self.foreign_peer(
                        format!("{name} runs at {urls}, but has not joined"),
                        name,
                        members,
                    )
                })?
            }
            Response::Cluster(id, members) => {
                let text = format!(
                    "{name} at {urls} belongs to another cluster ({id}, not {})",
                    self.state.cluster_id
                );
                self.foreign_peer(text, name, members)
            }
            // The other members of a new cluster are not expected to run yet.
            Response::Failed(_) if self.state.history == LeaderHistory::NeverStarted => {
                return None;
            }
            _ => peer.connection_problem()?,
        };
        let is_handshake = matches!(&peer.response, Response::Failed(error) if matches!(error.kind, ConnectErrorKind::Tls(_)));
        let listed = self.listed.iter().find(|member| member.name == *name);
        let Some(listed) = listed.filter(|_| !is_handshake) else {
            return Some(problem);
        };
        if !self.is_stored(listed) && self.state.history == LeaderHistory::HadLeader {
            // The list of the first start is older than the stored URLs.
            if self.listed_cluster_id() == self.state.cluster_id {
                return Some(problem);
            }
            let new_urls = listed.peer_urls.join(",");
            let text = format!(
                "--initial-cluster has {name}={new_urls}, but applies only at the first start"
            );
            let update = format!(
                "if {new_urls} is right, run `{} member update {:x} --peer-urls={}`, which needs a quorum",
                self.config.etcdctl(),
                peer.member.id,
                shell_word(&new_urls)
            );
            // Otherwise the member has worked at its stored URLs.
            if !peer.member.is_published() {
                return Some(contradiction(
                    format!("{text}, and {}", problem.text),
                    update,
                ));
            }
            *problem.fix.as_mut()? += &format!(". {text}; {update}");
        } else if !peer.member.is_published() && !matches!(peer.response, Response::Cluster(..)) {
            *problem.fix.as_mut()? +=
                "; if the URL is wrong, correct --initial-cluster and restart this member";
        }
        Some(problem)
    }

    fn foreign_peer(&self, text: String, name: &str, members: &[Member]) -> Problem {
        let its_status = format!("follow the status of etcd on {name}");
        let (text, fix) = match members {
            _ if self.state.history == LeaderHistory::HadLeader || self.config.is_enrolled() => {
                (text, format!("{its_status}, and check that it has its own settings and data directory; after a restore, every member needs the same snapshot"))
            }
            [_] => {
                let admission = joining::admission_instruction(self.config, members);
                let admission = admission.map(|step| format!("; if that shows no warning, then {step}"));
                (format!("{text}: it was first started as a single-member cluster"), its_status + &admission.unwrap_or_default())
            }
            _ => (
                format!("{text}: {}", self.difference(name, members)),
                "--initial-cluster and --initial-cluster-token must be the same on all members: correct them where they \
                 are wrong, restart that member, and follow its status".to_owned(),
            ),
        };
        Problem {
            fix: Some(fix),
            ..Problem::warning(text)
        }
    }

    /// Why a cluster with these members has another ID.
    fn difference(&self, peer: &str, members: &[Member]) -> String {
        let has_same_urls = members.len() == self.state.membership.members().count()
            && members.iter().all(|member| self.is_stored(member));
        if has_same_urls {
            format!("{peer} was first started with another --initial-cluster-token")
        } else {
            let own = initial_cluster(self.config, self.state.membership.members());
            format!(
                "this member has recorded the --initial-cluster {own}, whereas {peer} has {}",
                initial_cluster(self.config, members)
            )
        }
    }

    fn other_clusters<'p>(
        &self,
        peers: &'p [Peer],
    ) -> impl Iterator<Item = (&'p str, ClusterId, &'p [Member])> {
        peers.iter().filter_map(|peer| match &peer.response {
            // All members that were started with the defaults have the same cluster ID.
            Response::Cluster(id, members)
                if *id != self.state.cluster_id || self.is_alone_by_mistake() =>
            {
                Some((&*peer.member.name, *id, &members[..]))
            }
            _ => None,
        })
    }

    /// Whether a first start with the current settings would make this a member of that cluster.
    fn bootstraps_into(&self, id: ClusterId, members: &[Member]) -> bool {
        let entry = joining::reserved_entry(self.config, members);
        !self.config.cluster.join_existing
            && id == self.listed_cluster_id()
            && entry.is_some_and(|entry| self.listed.iter().any(|member| member.id == entry.id))
    }

    fn listed_cluster_id(&self) -> ClusterId {
        cluster_id(self.listed.iter().map(|member| MemberId(member.id)))
    }

    fn is_alone_by_mistake(&self) -> bool {
        let membership = &self.state.membership;
        // A learner that was added and has never started changes nothing.
        let started = membership
            .members()
            .filter(|member| !member.is_learner || member.is_published());
        self.unknown_members.is_some() && started.count() == 1 && membership.removed_count() == 0
    }

    fn is_stored(&self, member: &Member) -> bool {
        self.state
            .membership
            .members()
            .any(|stored| stored.peer_urls == member.peer_urls)
    }

    fn reset(&self) -> String {
        match self.state.history {
            LeaderHistory::NeverStarted => "start etcd".to_owned(),
            _ => self.config.reset_instruction(),
        }
    }
}

/// Two empty members would found a second cluster with the ID of the one that is down.
fn silent_peers_caveat(peers: &[Peer]) -> String {
    let silent = peers
        .iter()
        .filter(|peer| !matches!(peer.response, Response::Cluster(..)));
    match Vec::from_iter(silent.map(|peer| &*peer.member.name)).join(" and ") {
        names if names.is_empty() => names,
        names => format!(
            ". If this cluster has run before, first start {names}, from which there is no response"
        ),
    }
}

fn contradiction(text: String, fix: String) -> Problem {
    let kind = ProblemKind::Contradiction {
        option: "initial-cluster",
        urgency: Urgency::Misdirected,
    };
    Problem::of_kind(kind, text, fix)
}
