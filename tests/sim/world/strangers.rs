//! Processes with other data in the place of outsiders (`liveness.rs`), and the handshakes that
//! keep them out.
//!
//! A stranger runs the server's pipeline, unseen by the checkers: what it does shows only in the
//! members that accept it.

use etcd_base::types::{ClusterId, MemberId, RestoreId};
use etcd_core::reaction::handshake::{self, Handshake, HandshakeFacts, History, SenderFacts};
use etcd_core::reaction::rejection::Standing;
use etcd_peer::Receiver as _;

use super::{Event, World};
use crate::member::{Member, Up};
use crate::request::{member, members};
use crate::swarm::Implementation;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stranger {
    Wiped,
    /// It has the cluster's ID, as the first member of a cluster that was grown from one does.
    RestoredAlone,
    OfOtherCluster,
}

impl World {
    pub(super) fn is_stranger(&self, id: u64) -> bool {
        self.outage.absent.contains_key(&id)
    }

    /// Replaces the outsiders that are voters. Returns whether there are any.
    pub(super) fn add_strangers(&mut self) -> bool {
        let leader = self.current_leader().and_then(|(id, _)| self.up(id));
        let mut voters = leader.map(|up| members(&up.view()).0).unwrap_or_default();
        // etcd accepts anybody with its cluster ID, so that a wiped member votes twice.
        let is_checked = self.swarm.other != Implementation::Upstream;
        voters.retain(|id| is_checked && self.is_outsider(*id) && !self.members[id].is_gone);
        // A real member has published itself long before. Here, one that lags may not have that
        // entry yet.
        let views = Vec::from_iter(
            self.quorum()
                .iter()
                .map(|id| Some(self.running(*id)?.view())),
        );
        voters.retain(|id| {
            views.iter().all(|view| {
                let member = view
                    .as_ref()
                    .and_then(|it| it.membership.member(MemberId(*id)));
                member.is_some_and(|it| it.is_published())
            })
        });
        self.outage.is_migrated = self.random.one_in(2);
        for &id in &voters {
            self.add_stranger(id);
        }
        !voters.is_empty()
    }

    fn add_stranger(&mut self, id: u64) {
        use Stranger::{OfOtherCluster, RestoredAlone, Wiped};
        // A wiped member cannot ask those that are not in its initial cluster, and trusts them (ADR
        // 23).
        let knows_all = self.members.len() as u64 == self.swarm.voters;
        let kinds = [Wiped, Wiped, RestoredAlone, OfOtherCluster];
        let kind = self.random.pick(&kinds[if knows_all { 0 } else { 2 }..]);
        self.note("stranger", &[id], format_args!("{id}: {kind:?}"));
        self.crash(id);
        self.net.mend_links(id, |_| true);
        let mut stranger = Member::new(id, self.swarm.voters, &self.swarm);
        let bootstrap = stranger.settings.bootstrap.as_mut().unwrap();
        match kind.unwrap() {
            Wiped => {}
            RestoredAlone => {
                (bootstrap.members, bootstrap.is_new_cluster) = (vec![member(id)], true);
                bootstrap.restore_id = Some(RestoreId(id));
            }
            OfOtherCluster => bootstrap.cluster_id = ClusterId(id),
        }
        let former = &self.members[&id];
        (stranger.incarnation, stranger.tick_every) = (former.incarnation + 1, 100_000);
        (stranger.volume, stranger.has_bad_disk, stranger.is_closed) = (None, false, true);
        let started = stranger.start(&self.swarm, self.random.number());
        self.at(self.now, Event::Tick(id, stranger.incarnation));
        let former = self.members.insert(id, stranger).unwrap();
        self.outage.absent.insert(id, former);
        self.unless_failed(id, "starts as a stranger", started);
    }

    /// The operator mounts the member's own disk again.
    pub(super) fn remove_stranger(&mut self, id: u64) {
        let Some(mut former) = self.outage.absent.remove(&id) else {
            return;
        };
        former.incarnation = self.members[&id].incarnation + 1;
        self.members.insert(id, former);
        for up in self.members.values().filter_map(|it| it.up.as_ref()) {
            up.pipeline.inbox().objection(MemberId(id), false);
        }
    }

    /// Whether messages can pass: the receiver has accepted their request, or the sender the stream
    /// of a known member.
    pub(super) fn is_admitted(&self, from: u64, to: u64) -> bool {
        let accepts = |server, client| self.handshake(server, client) == Some(Handshake::Accept);
        let knows = |up: &Up| up.view().membership.member(MemberId(to)).is_some();
        match (self.is_stranger(from), self.is_stranger(to)) {
            (false, false) => true,
            (true, true) => false,
            _ => accepts(to, from) || accepts(from, to) && self.running(from).is_some_and(knows),
        }
    }

    /// A member dials its peers, if it or they are strangers, and acts on their objections.
    pub(super) fn dial(&mut self, id: u64) {
        let Some(up) = self.members[&id].up.as_ref() else {
            return;
        };
        let view = up.view();
        for peer in view.membership.members().map(|it| it.id) {
            if peer == id || !self.is_stranger(id) && !self.is_stranger(peer) {
                continue;
            }
            let has_leader = || self.running(peer).unwrap().pipeline.inbox().has_leader();
            let inbox = up.pipeline.inbox();
            match self.handshake(peer, id) {
                Some(Handshake::Accept) => inbox.objection(MemberId(peer), false),
                Some(Handshake::LostData | Handshake::Diverged) if has_leader() => {
                    inbox.objection(MemberId(peer), true)
                }
                _ => {}
            }
        }
        match (up.pipeline.standing(), self.is_stranger(id)) {
            (Standing::Accepted, _) | (Standing::Disputed, true) => {}
            (Standing::Disputed, false) => self.reach("disputed_by_stranger"),
            (_, true) => {
                self.reach("stranger_stops");
                self.members.get_mut(&id).unwrap().crash(0);
            }
            (standing, false) => self
                .checks
                .judge(|_| Err(format!("liveness: a stranger stops {id}: {standing:?}"))),
        }
    }

    fn running(&self, id: u64) -> Option<&Up> {
        let member = self.members.get(&id).filter(|_| self.is_running(id));
        member?.up.as_ref()
    }

    fn handshake(&self, server: u64, client: u64) -> Option<Handshake> {
        let verdict = match self.judge_client(client, server, None)? {
            Handshake::Accept => History::Same,
            Handshake::LostData | Handshake::Diverged => History::Other,
            _ => History::Unknown,
        };
        self.judge_client(server, client, Some(verdict))
    }

    /// As `Peers::judge`. `verdict`: the client's on the server, once that has dialed it.
    fn judge_client(
        &self,
        server: u64,
        client: u64,
        verdict: Option<History>,
    ) -> Option<Handshake> {
        let (own, other) = (self.running(server)?, self.running(client)?);
        let restore_id = |id: u64, up: &Up| {
            let is_known = self.is_stranger(id) || !self.outage.is_migrated;
            up.pipeline.node.identity().restore_id.filter(|_| is_known)
        };
        let cluster_id = |up: &Up| up.pipeline.node.identity().cluster_id;
        let (inbox, view, sender) = (own.pipeline.inbox(), own.view(), MemberId(client));
        // The transport has the initial members before their entries are applied.
        let is_known =
            view.membership.member(sender).is_some() || view.applied_index < self.swarm.voters;
        let facts = HandshakeFacts {
            restore_id: restore_id(server, own),
            is_new: inbox.is_new(),
            has_leader: inbox.has_leader(),
            is_sender_of_cluster: cluster_id(own) == cluster_id(other),
            is_sender_removed: view.membership.is_removed(sender),
            is_sender_published: inbox.is_published(sender),
            has_sender_participated: inbox.has_participated(sender),
            sender_verdict: is_known.then(|| verdict.unwrap_or(History::Unknown)),
            directories: History::Same,
        };
        let sender = SenderFacts {
            is_upstream: false,
            restore_id: restore_id(client, other),
            is_new: other.pipeline.inbox().is_new(),
        };
        Some(handshake::judge(facts, sender))
    }
}
