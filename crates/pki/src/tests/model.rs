//! Random enrollments, removals, revocations and concurrent CA rotations, checked against a model
//! after every event.
//!
//! `PKI_SEEDS=100` runs more seeds, and `PKI_SEED=17` one.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::{TestHost, generated};
use crate::{ArchiveKey, DAY, Issued, Leaf, Role, Stage, Token, names, now, synchronize};

const SEEDS: u64 = 1;
const EVENTS: usize = 60;
const HOSTS_MAX: usize = 5;

struct Application {
    cert: PathBuf,
    /// What it verifies members with.
    ca: PathBuf,
    serial: String,
    /// The hosts that must reject it.
    revoked_at: BTreeSet<usize>,
    is_revoked: bool,
}

/// A running `etcd cert rotate-ca`.
struct Rotation {
    host: usize,
    step: Option<(String, Stage)>,
    acknowledged: BTreeSet<usize>,
}

struct World {
    random: StdRng,
    hosts: Vec<TestHost>,
    members: Vec<usize>,
    /// The tokens, each with its remaining uses.
    tokens: Vec<(Token, usize)>,
    applications: Vec<Application>,
    rotations: Vec<Rotation>,
    /// Removed hosts, and generations whose keys they must never get.
    secrets: Vec<(usize, String)>,
    /// Archive keys, each with the hosts that must never get it.
    archive_keys: Vec<(String, Vec<usize>)>,
}

impl World {
    fn member(&mut self) -> usize {
        *self.members.choose(&mut self.random).unwrap()
    }

    async fn synchronize(&mut self, from: usize, to: usize) -> bool {
        let is_done = synchronize(
            &self.hosts[from].store,
            &self.hosts[to].details.peer_address,
        )
        .await
        .is_ok();
        for application in self.applications.iter_mut().filter(|_| is_done) {
            if application.revoked_at.contains(&from) || application.revoked_at.contains(&to) {
                application.revoked_at.extend([from, to]);
            }
        }
        is_done
    }

    async fn join(&mut self) {
        if self.tokens.is_empty() || self.random.random_bool(0.4) {
            let (issuer, uses) = (self.member(), self.random.random_range(1..=2));
            self.tokens
                .push((self.hosts[issuer].invite(uses, DAY), uses));
        }
        let at = self.random.random_range(0..self.tokens.len());
        let (token, left) = &mut self.tokens[at];
        let issuer = self
            .members
            .iter()
            .find(|it| self.hosts[**it].details.peer_address == token.addresses[0]);
        // The command needs a member with a quorum at the token's address.
        let Some(&issuer) = issuer else { return };
        let host = TestHost::new(&format!("h{}", self.hosts.len())).await;
        let is_revoked = self.hosts[issuer]
            .store
            .state()
            .unwrap()
            .registry
            .invitations[token.id()]
        .revoked;
        let joined = host.join(token).await;
        assert_eq!(joined.is_ok(), *left > 0 && !is_revoked, "{joined:?}");
        if joined.is_ok() {
            *left -= 1;
            self.members.push(self.hosts.len());
            self.hosts.push(host);
        }
    }

    fn issue(&mut self) {
        let member = self.member();
        let (host, name) = (
            &self.hosts[member],
            format!("app{}", self.applications.len()),
        );
        let (cert, ca) = (
            host.directory.path().join(&name),
            host.directory.path().join(format!("{name}.ca")),
        );
        let serial = host.change(|state| {
            let pair = state
                .client_authority()
                .unwrap()
                .issue(Role::User(&name), now(), DAY)
                .unwrap();
            fs::write(&cert, &pair.chain).unwrap();
            fs::write(&ca, state.registry.server_trust()).unwrap();
            let leaf = Leaf::of(&pair.chain).unwrap();
            let issued = Issued {
                created: None,
                name,
                kind: "pem".to_owned(),
                generation: state.registry.active().unwrap().0.clone(),
                not_after: leaf.not_after,
                revoked: false,
            };
            state
                .registry
                .certificates
                .insert(leaf.serial.clone(), issued);
            leaf.serial
        });
        let (revoked_at, is_revoked) = (BTreeSet::new(), false);
        self.applications.push(Application {
            cert,
            ca,
            serial,
            revoked_at,
            is_revoked,
        });
    }

    fn revoke(&mut self) {
        let (member, at) = (
            self.member(),
            self.random.random_range(0..=self.applications.len()),
        );
        let Some(application) = self.applications.get_mut(at) else {
            return;
        };
        self.hosts[member].change(|state| {
            if let Some(issued) = state.registry.certificates.get_mut(&application.serial) {
                issued.revoked = true;
                application.revoked_at.insert(member);
                application.is_revoked = true;
            }
        });
    }

    /// The host keeps running, and the PKI is not updated.
    fn remove_member(&mut self) {
        let member = self.member();
        if self.members.len() > 1 {
            self.members.retain(|it| *it != member);
            self.rotations.retain(|it| it.host != member);
        }
    }

    /// Returns a member's host that has synchronized with all others, and trusts no further host.
    async fn trust_only_members(&mut self) -> Option<usize> {
        let host = self.member();
        for other in self.members.clone() {
            if other != host && !self.synchronize(host, other).await {
                return None;
            }
        }
        let addresses: Vec<_> = self
            .members
            .iter()
            .map(|it| self.hosts[*it].details.peer_address.clone())
            .collect();
        self.hosts[host].change(|state| {
            state
                .registry
                .remove_hosts(|_, it| !addresses.contains(&it.peer_address));
        });
        Some(host)
    }

    /// `etcd cluster rotate-backup-key`, which may be interrupted before any step.
    async fn rotate_archive_key(&mut self) {
        let Some(host) = self.trust_only_members().await else {
            return;
        };
        let id = self.archive_keys.len().to_string();
        let private = format!("AGE-SECRET-KEY-{id}!");
        let removed = (0..self.hosts.len()).filter(|it| !self.members.contains(it));
        self.archive_keys.push((private.clone(), removed.collect()));
        let key = ArchiveKey {
            id: id.clone(),
            recovery_keys: ["age1".to_owned()].into(),
            is_active: false,
        };
        self.hosts[host].change(|state| state.add_archive_key(key, private));
        for other in self.members.clone() {
            if self.random.random_bool(0.1) || other != host && !self.synchronize(host, other).await
            {
                return;
            }
        }
        self.hosts[host].change(|state| state.activate_archive_key(&id));
    }

    fn check_archive_keys(&self) {
        let state = |at: usize| self.hosts[at].store.state().unwrap();
        let has = |at: usize, key: &str| state(at).archive_keys.values().any(|it| it == key);
        for &at in &self.members {
            let path = self.hosts[at].store.path(names::ARCHIVE_KEY);
            let file = std::fs::read_to_string(path).unwrap_or_default();
            let active = state(at)
                .registry
                .active_archive_key()
                .map(|it| it.1.id.clone());
            let last = file.lines().last();
            assert_eq!(
                last.map(str::to_owned),
                active.map(|id| format!("AGE-SECRET-KEY-{id}!"))
            );
            let is_shared = |key| self.members.iter().all(|other| has(*other, key));
            assert!(
                last.is_none_or(is_shared),
                "a host lacks a key that is in use"
            );
        }
        for (key, removed) in &self.archive_keys {
            assert!(
                !removed.iter().any(|at| has(*at, key)),
                "a removed host has a new archive key"
            );
        }
    }

    async fn begin_rotation(&mut self) {
        let Some(host) = self.trust_only_members().await else {
            return;
        };
        let generation = self.hosts[host].change(|state| {
            state
                .add_generation(&generated(now()), false, now())
                .unwrap()
        });
        let removed = (0..self.hosts.len()).filter(|it| !self.members.contains(it));
        self.secrets
            .extend(removed.map(|it| (it, generation.clone())));
        let step = self.hosts[host]
            .store
            .state()
            .unwrap()
            .registry
            .next_rotation_step();
        self.rotations.push(Rotation {
            host,
            step,
            acknowledged: [host].into(),
        });
    }

    /// Sends the registry to one more member, or takes the next step.
    async fn continue_rotation(&mut self) {
        let mut rotation = self
            .rotations
            .swap_remove(self.random.random_range(0..self.rotations.len()));
        if let Some(&next) = self
            .members
            .iter()
            .find(|it| !rotation.acknowledged.contains(it))
        {
            if !self.synchronize(rotation.host, next).await {
                return;
            }
            rotation.acknowledged.insert(next);
        } else if let Some(step) = rotation.step {
            rotation.step = self.hosts[rotation.host].change(|state| {
                state.rotate(&step);
                state.registry.next_rotation_step()
            });
            rotation.acknowledged = [rotation.host].into();
        } else {
            return;
        }
        self.rotations.push(rotation);
    }

    fn check(&self) {
        for &at in &self.members {
            let host = &self.hosts[at];
            for other in self.members.iter().map(|it| &self.hosts[*it]) {
                assert!(
                    host.accepts_peer(&other.store.path(names::PEER_CERT)),
                    "members can always connect"
                );
                assert!(host.accepts_client(&other.store.path(names::ADMIN_CERT)));
                assert!(host.is_verified_by(&other.store.path(names::SERVER_CA)));
            }
            for application in &self.applications {
                let is_accepted = host.accepts_client(&application.cert);
                assert!(
                    is_accepted || application.is_revoked,
                    "a rotation does not lock out an application"
                );
                assert!(
                    !is_accepted || !application.revoked_at.contains(&at),
                    "a revocation holds"
                );
                assert!(
                    host.is_verified_by(&application.ca) && !host.accepts_peer(&application.cert)
                );
            }
        }
        for (host, generation) in &self.secrets {
            assert!(
                !self.hosts[*host]
                    .store
                    .state()
                    .unwrap()
                    .keys
                    .contains_key(generation),
                "a removed host has new keys"
            );
        }
    }
}

async fn run(seed: u64) {
    println!("seed {seed}");
    let mut world = World {
        random: StdRng::seed_from_u64(seed),
        hosts: vec![TestHost::initial_member(&generated(now()), now()).await],
        members: vec![0],
        tokens: Vec::new(),
        applications: Vec::new(),
        rotations: Vec::new(),
        secrets: Vec::new(),
        archive_keys: Vec::new(),
    };
    for _ in 0..EVENTS {
        match world.random.random_range(0..22) {
            0..=3 if world.hosts.len() < HOSTS_MAX => world.join().await,
            4 if world.applications.len() < 2 => world.issue(),
            5 => world.revoke(),
            6 => world.remove_member(),
            7 | 8 if world.rotations.len() < 2 => world.begin_rotation().await,
            9..=16 if !world.rotations.is_empty() => world.continue_rotation().await,
            20 | 21 => world.rotate_archive_key().await,
            _ => {
                let [from, to] = [(); 2].map(|()| world.random.random_range(0..world.hosts.len()));
                world.synchronize(from, to).await;
            }
        }
        world.check();
        world.check_archive_keys();
    }
    let members = world.members.clone();
    for (&from, &to) in members
        .iter()
        .flat_map(|from| members.iter().map(move |to| (from, to)))
    {
        world.synchronize(from, to).await;
    }
    let registry = |at: &usize| world.hosts[*at].store.state().unwrap().registry;
    assert!(
        members
            .iter()
            .all(|at| registry(at) == registry(&members[0])),
        "the members converge"
    );
}

pub(super) fn seeds(count: u64) -> std::ops::Range<u64> {
    let number = |name| {
        std::env::var(name)
            .ok()
            .map(|it| it.parse::<u64>().unwrap())
    };
    number("PKI_SEED").map_or(0..number("PKI_SEEDS").unwrap_or(count), |seed| {
        seed..seed + 1
    })
}

#[tokio::test]
async fn members_stay_connected_and_removed_hosts_stay_out() {
    for seed in seeds(SEEDS) {
        Box::pin(run(seed)).await;
    }
}
