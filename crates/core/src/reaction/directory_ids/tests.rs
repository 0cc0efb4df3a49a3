//! The rules for single IDs, and a seeded model of members that are restored again and again.

use std::collections::BTreeSet;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::membership::majority;

#[test]
fn only_a_new_directory_contradicts() {
    // The first IDs are named by member 1, the second by member 2.
    for (one, two, expected) in [
        ("1=a", "2=b", false),
        ("1=a,2=b", "1=a,2=b,3=c", false),
        ("1=a", "1=f,2=b", true),
        ("1=a,3=c", "2=b,3=f", true),
        ("1=0,2=0", "1=0,2=0", false),
        ("1=a", "1=0,2=0", true),
        // Member 1 has lost its file.
        ("1=0", "1=a,2=b", false),
        ("1=a,3=0", "2=b,3=c", false),
        ("1=a", "nonsense,1=,=", false),
    ] {
        let (first, second) = (DirectoryIds::parse(one), DirectoryIds::parse(two));
        let verdicts = [
            first.contradict(MemberId(1), MemberId(2), &second),
            second.contradict(MemberId(2), MemberId(1), &first),
        ];
        assert_eq!(verdicts, [expected; 2], "{one} {two}");
        assert_eq!(first.to_string(), one);
    }
}

struct Host {
    own: u64,
    known: Acquaintances,
    /// Stands for the entries after the restore.
    history: Option<u64>,
}

struct Model {
    hosts: Vec<Host>,
    links: BTreeSet<(usize, usize)>,
    random: StdRng,
}

fn id(at: usize) -> MemberId {
    MemberId(at as u64 + 1)
}

fn restored(at: usize, own: u64) -> Host {
    Host {
        own,
        known: Acquaintances::new(id(at), Some(own), None),
        history: None,
    }
}

impl Model {
    fn neighbours(&self, at: usize) -> Vec<usize> {
        let links = self.links.iter().filter(|link| link.0 == at);
        links.map(|link| link.1).collect()
    }

    fn connect(&mut self, one: usize, other: usize) -> bool {
        let mut admit = |at: usize, peer: usize| {
            let named = self.hosts[peer].known.named();
            self.hosts[at].known.admit(id(peer), &named) == History::Same
        };
        let is_accepted = admit(one, other) && admit(other, one);
        if is_accepted {
            self.links.extend([(one, other), (other, one)]);
        } else {
            self.cut(one, other);
        }
        is_accepted
    }

    fn cut(&mut self, one: usize, other: usize) {
        for (at, peer) in [(one, other), (other, one)] {
            self.links.remove(&(at, peer));
            self.hosts[at].known.disconnect(id(peer));
        }
    }

    fn restart(&mut self, at: usize) {
        let stored = self.hosts[at].known.to_store();
        (self.neighbours(at).into_iter()).for_each(|peer| self.cut(at, peer));
        let host = &mut self.hosts[at];
        host.known = Acquaintances::new(id(at), Some(host.own), host.history.map(|_| stored));
    }

    fn restore(&mut self, at: usize) {
        self.restart(at);
        self.hosts[at] = restored(at, self.random.random());
    }

    /// A leader needs a quorum, and no voter with a longer log. Any of them may miss its entries.
    fn lead(&mut self, at: usize) {
        let (followers, history) = (self.neighbours(at), self.hosts[at].history);
        let may_vote = |peer: &&usize| history.is_some() || self.hosts[**peer].history.is_none();
        if followers.iter().filter(may_vote).count() + 1 < majority(self.hosts.len()) {
            return;
        }
        // Every member dials all others.
        for (position, &one) in followers.iter().enumerate() {
            for &other in &followers[..position] {
                if !self.links.contains(&(one, other)) {
                    self.connect(one, other);
                }
            }
        }
        let history = history.unwrap_or_else(|| self.random.random());
        for member in followers.into_iter().chain([at]) {
            if member == at || self.random.random_bool(0.8) {
                self.hosts[member].history.get_or_insert(history);
                self.hosts[member].known.settle();
            }
        }
    }

    fn run(&mut self, steps: usize, check: impl Fn(&Self)) {
        for _ in 0..steps {
            let count = self.hosts.len();
            let one = self.random.random_range(0..count);
            let other = (one + self.random.random_range(1..count)) % count;
            match self.random.random_range(0..8) {
                0 => self.restart(one),
                1 => self.cut(one, other),
                2 | 3 => self.lead(one),
                _ => drop(self.connect(one, other)),
            }
            check(self);
        }
    }
}

fn model(seed: u64) -> Model {
    let mut random = StdRng::seed_from_u64(seed);
    let count = [3, 5][seed as usize % 2];
    Model {
        hosts: (0..count).map(|at| restored(at, random.random())).collect(),
        links: BTreeSet::new(),
        random,
    }
}

#[test]
fn members_of_one_restore_always_accept_each_other() {
    for seed in 0..300 {
        let mut model = model(seed);
        // Until there is a leader, a restore may be repeated on any host.
        model.connect(0, 1);
        model.restore(1);
        model.run(100, |_| {});
        for other in 1..model.hosts.len() {
            assert!(model.connect(0, other), "seed {seed}");
        }
    }
}

#[test]
fn a_missed_member_never_meets_the_history_of_the_repeated_restore() {
    let mut forks = 0;
    for seed in 0..3_000 {
        let mut model = model(seed);
        let steps = model.random.random_range(5..60);
        model.run(steps, |_| {});
        let earlier = model.hosts.last().unwrap().history;
        let count = model.hosts.len();
        // Two members that it has never met could pass on each other's messages (ADR 23).
        let known = model.hosts[count - 1].known.to_store();
        if (0..count).filter(|at| known.of(id(*at)).is_none()).count() > 1 {
            continue;
        }
        (0..count - 1).for_each(|at| model.restore(at));
        let has_forked = |model: &Model, at: usize| {
            let history = model.hosts[at].history;
            earlier.is_some() && history.is_some() && history != earlier
        };
        model.run(100, |model| {
            let is_mixed = (model.neighbours(count - 1).iter()).any(|at| has_forked(model, *at));
            assert!(!is_mixed, "seed {seed}");
        });
        forks += usize::from((0..count).any(|at| has_forked(&model, at)));
    }
    assert!(forks > 1_000, "{forks}");
}
