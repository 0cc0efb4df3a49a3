//! Compares a member's settings, its data and the responses of the other members.
//!
//! Each fix is the next step on one host. The diagnosis is repeated after that step, so a repair
//! that involves several hosts needs no plan.

use super::joining::{self, initial_cluster, name_of};
use super::peers::{Peer, Response};
use super::state::{LeaderHistory, MemberState};
use etcd_base::types::{ClusterId, MemberId};
use etcd_config::diagnostics::contradictions::Expected;
use etcd_config::{Config, InitialCluster, member_command};
use etcd_core::membership::{Member, cluster_id};
use etcd_platform::diagnostic::{Code, Diagnostic, Fix};
use etcd_platform::net::ConnectErrorKind;

/// Contradictions of these options follow from being in the wrong cluster.
const CONSEQUENCES: [&str; 2] = ["initial-advertise-peer-urls", "initial-cluster-token"];
const THEN_CHECK: &str = "then etcd config check --unit shows the next step";

pub(super) struct Situation<'a> {
    config: &'a Config,
    state: &'a MemberState,
    /// The members of `--initial-cluster`, with the IDs that a first start would give them.
    listed: Vec<Member>,
    /// The finding that the settings name members which the cluster has never had.
    unknown_members: Option<Diagnostic>,
    other_contradictions: Vec<Diagnostic>,
}

impl<'a> Situation<'a> {
    pub(super) fn new(config: &'a Config, state: &'a MemberState) -> Self {
        let listed = InitialCluster::parse(&config.cluster.initial_cluster)
            .and_then(|cluster| cluster.with_ids(config.cluster.id_token()));
        // `etcd cluster` manages the membership of an enrolled host, and has its own remedies.
        let applies = config.settings.is_set("initial-cluster") && !config.is_enrolled();
        let found = Expected::of(config).diagnose(&state.identity(), &state.membership);
        let (mut unknown, other_contradictions): (Vec<_>, _) = found
            .into_iter()
            .partition(|problem| problem.code == Code::WrongCluster);
        Self {
            config,
            state,
            listed: listed.ok().filter(|_| applies).unwrap_or_default(),
            unknown_members: unknown.pop(),
            other_contradictions,
        }
    }

    pub(super) fn members_to_ask(&self) -> Vec<Member> {
        if self.config.cluster.force_new && self.state.unconnected.is_empty() {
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

    pub(super) fn problems(&self, peers: &[Peer], has_keys: bool) -> Vec<Diagnostic> {
        let mut others = self.other_contradictions.clone();
        let cause = self
            .removed(peers)
            .or_else(|| self.wrong_cluster(peers, has_keys));
        if cause.is_some() || self.is_alone_by_mistake() {
            others.retain(|problem| {
                !problem
                    .subject
                    .options()
                    .iter()
                    .any(|it| CONSEQUENCES.contains(it))
            });
        }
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
        problems.sort_by_key(|problem| !problem.code.is_contradiction());
        problems
    }

    /// One peer may be too far behind to know this member, but a majority is not.
    fn removed(&self, peers: &[Peer]) -> Option<Diagnostic> {
        let (state, own) = (self.state, self.state.member_id);
        let lacks_this_member = |peer: &&Peer| {
            matches!(&peer.response, Response::Cluster(id, members) if *id == state.cluster_id
                && members.iter().any(|it| it.id == peer.member.id)
                && members.iter().all(|it| it.id != own.0))
        };
        let others = state.membership.voters().filter(|it| it.id != own.0);
        let is_dropped = state.history == LeaderHistory::HadLeader
            && peers.iter().filter(lacks_this_member).count() > others.count() / 2;
        (is_dropped || state.membership.is_removed(own)).then(|| {
            let fix = if self.config.is_enrolled() {
                joining::rejoin_enrolled()
            } else {
                joining::rejoin(&self.config.member.member_dir())
            };
            let text = "the cluster does not list this member: it was removed, or the others have lost their data";
            Diagnostic::critical(Code::MemberRemoved, text).with_fix(fix.explained("if the others have lost their keys, keep this member's data, which may be the only copy;").only("only if the other members still have the keys"))
        })
    }

    /// The finding that this member's data has to make way.
    fn wrong_cluster(&self, peers: &[Peer], has_keys: bool) -> Option<Diagnostic> {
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

    fn join(&self, peer: &str, members: &[Member], has_keys: bool) -> Option<Diagnostic> {
        let entry = joining::reserved_entry(self.config, members);
        // Only a restore gives keys to a member that has never had a leader.
        if has_keys && entry.is_none() && self.state.history == LeaderHistory::NeverHadLeader {
            let fix = format!(
                "to restore the whole cluster, stop the other members, and restore the same snapshot with the same token on each. \
                 To discard the restored data and rejoin instead: {}; {THEN_CHECK}",
                joining::admission(self.config, members)?
            );
            let text = format!("this member has been restored, but {peer} runs another cluster");
            return Some(self.contradiction(text, fix));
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
            Some(_) => joining::use_entry(self.config, members).then(self.reset()),
            None => joining::admission(self.config, members)?.remarking(THEN_CHECK),
        };
        if has_keys {
            fix = fix
                .only("only if this member's data is not needed")
                .explained(
                    "clients have written to this member, and two clusters cannot be merged;",
                );
            if let Some(grow) = self.unknown_members.as_ref().and_then(|it| it.fix.as_ref()) {
                fix = fix.remarking(format!(
                    "only if the data of {peer} is not needed instead: {grow}"
                ));
            }
        }
        Some(self.contradiction(
            format!("this member is not in the cluster of {peer}: {reason}"),
            fix,
        ))
    }

    /// A member with keys keeps the advice of [`Expected`], which is to add the other members.
    fn started_alone(&self, peers: &[Peer], has_keys: bool) -> Option<Diagnostic> {
        let problem = self.unknown_members.clone().filter(|_| {
            self.is_alone_by_mistake() && self.state.membership.members().count() == 1 && !has_keys
        })?;
        let fix = self
            .reset()
            .only(format!(
                "if none of these hosts has keys{}",
                silent_peers_caveat(peers)
            ))
            .explained("the setting applies only at the first start, and this member has no keys;")
            .remarking("if another host has keys, follow its status first");
        Some(problem.with_fix(fix))
    }

    fn changed_after_first_start(&self, has_keys: bool) -> Option<Diagnostic> {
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
                .into()
        } else {
            self.reset()
                .explained("the member has never had a leader or keys, so")
        };
        Some(self.contradiction(text, fix))
    }

    fn peer_problem(&self, peer: &Peer) -> Option<Diagnostic> {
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
        let is_absent = matches!(&peer.response, Response::Failed(error) if error.kind == ConnectErrorKind::Refused);
        let was_added =
            self.state.history == LeaderHistory::HadLeader && !peer.member.is_published();
        if is_absent && was_added && listed.is_none() && !self.config.is_enrolled() {
            let text = format!(
                "the member that was added at {urls} refuses connections, and has never joined"
            );
            let fix = Fix::citing(
                "start it or, if it is not wanted and the cluster has a leader, run {}",
                &[&[
                    "etcdctl",
                    "member",
                    "remove",
                    &format!("{:x}", peer.member.id),
                ]],
            );
            return Some(Diagnostic::warning(Code::MemberUnstarted, text).with_fix(fix));
        }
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
            let arguments = ["update", &format!("{:x}", peer.member.id)];
            let update = member_command(&self.config.own_endpoint(), &arguments, &new_urls)
                .only(format!("if {new_urls} is right"))
                .remarking("that needs a quorum");
            // Otherwise the member has worked at its stored URLs.
            if !peer.member.is_published() {
                return Some(self.contradiction(format!("{text}, and {}", problem.text), update));
            }
            problem.fix = Some(problem.fix?.remarking(format!("{text}; {update}")));
        } else if !peer.member.is_published() && !matches!(peer.response, Response::Cluster(..)) {
            let list = self.config.settings.spelling("initial-cluster");
            let remark = format!("if the URL is wrong, correct {list} and restart this member");
            problem.fix = Some(problem.fix?.remarking(remark));
        }
        Some(problem)
    }

    fn foreign_peer(&self, text: String, name: &str, members: &[Member]) -> Diagnostic {
        let its_status = format!("follow the status of etcd on {name}");
        let options = ["initial-cluster", "initial-cluster-token"];
        let [list, token] = options.map(|option| self.config.settings.spelling(option));
        let (text, fix) = match members {
            _ if self.state.history == LeaderHistory::HadLeader || self.config.is_enrolled() => (
                text,
                format!(
                    "{its_status}, and check that it has its own settings and data directory; after a restore, every member needs the same snapshot"
                ),
            ),
            [_] => {
                let admission = joining::admission(self.config, members);
                let admission =
                    admission.map(|step| format!("; if that shows no warning, then {step}"));
                (
                    format!("{text}: it was first started as a single-member cluster"),
                    its_status + &admission.unwrap_or_default(),
                )
            }
            _ => (
                format!("{text}: {}", self.difference(name, members)),
                format!(
                    "{list} and {token} must be the same on all members: correct them where they are wrong, restart that member, and follow its status"
                ),
            ),
        };
        Diagnostic::warning(Code::ForeignPeer, text).with_fix(fix)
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

    fn reset(&self) -> Fix {
        match self.state.history {
            LeaderHistory::NeverStarted => self.config.settings.start(),
            _ => self.config.reset(),
        }
    }

    fn contradiction(&self, text: String, fix: impl Into<Fix>) -> Diagnostic {
        Diagnostic::warning(Code::WrongCluster, text)
            .about(self.config.settings.subject(&["initial-cluster"]))
            .with_fix(fix)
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
            ", and if either this cluster has never run or you have first started {names}, from which there is no response"
        ),
    }
}
