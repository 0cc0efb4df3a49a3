//! An operator makes random mistakes with three hosts, and then follows the advice.
//!
//! The hosts and their clusters are a model; the rules and the advice are the production code.
//! Every run has to end with one cluster that has the keys and no finding.

use std::collections::{BTreeMap, BTreeSet};

use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use super::peers::{Peer, Response};
use super::rules::Situation;
use super::{LeaderHistory, MemberState, joining};
use crate::startup::bootstrap::tests::config;
use etcd_base::types::{ClusterId, MemberId};
use etcd_config::diagnostics::contradictions::Expected;
use etcd_config::{Config, InitialCluster};
use etcd_core::membership::{Member, cluster_id};
use etcd_platform::diagnostic::Diagnostic;
use etcd_platform::net::{ConnectError, ConnectErrorKind};

const LIST: &str = "n0=http://h0:2380,n1=http://h1:2380,n2=http://h2:2380";
const SEEDS: u64 = 300;
const STEPS_MAX: usize = 20;

struct Cluster {
    id: ClusterId,
    members: Vec<Member>,
    has_keys: bool,
}

#[derive(Default)]
struct Host {
    settings: BTreeMap<String, String>,
    /// The index of its cluster, and its member ID.
    data: Option<(usize, u64)>,
}

#[derive(Default)]
struct World {
    hosts: [Host; 3],
    clusters: Vec<Cluster>,
    advice: Vec<String>,
}

fn url(host: usize) -> String {
    format!("http://h{host}:2380")
}

impl World {
    fn set(&mut self, host: usize, option: &str, value: &str) {
        self.hosts[host]
            .settings
            .insert(option.to_owned(), value.to_owned());
    }

    fn write_correct_settings(&mut self, host: usize) {
        self.set(host, "--initial-cluster", LIST);
        self.set(host, "--initial-cluster-token", "right");
        self.set(host, "--initial-advertise-peer-urls", &url(host));
        self.set(
            host,
            "--listen-client-urls",
            &format!("http://127.0.0.1:100{host}"),
        );
        self.set(
            host,
            "--advertise-client-urls",
            &format!("http://127.0.0.1:100{host}"),
        );
    }

    fn config(&self, host: usize) -> Config {
        let flags = self.hosts[host]
            .settings
            .iter()
            .map(|(name, value)| format!("{name}={value}"));
        config(&Vec::from_iter(flags.chain([format!("--name=n{host}")])))
    }

    fn first_start(&mut self, host: usize) {
        let config = self.config(host);
        let listed = InitialCluster::parse(&config.cluster.initial_cluster).unwrap();
        let members = listed.with_ids(&config.cluster.token).unwrap();
        let urls = |members: &[Member]| {
            BTreeSet::from_iter(members.iter().map(|member| member.peer_urls.clone()))
        };
        self.hosts[host].data = if config.cluster.join_existing {
            // As in a real start, the first listed member that responds counts.
            let mut others = members.iter().filter_map(|member| self.cluster_at(member));
            let index = others.next().expect("a running member");
            let running = &self.clusters[index].members;
            assert_eq!(urls(running), urls(&members), "{:#?}", self.advice);
            let entry = joining::reserved_entry(&config, running);
            Some((
                index,
                entry.unwrap_or_else(|| panic!("{:#?}", self.advice)).id,
            ))
        } else {
            let id = cluster_id(members.iter().map(|member| MemberId(member.id)));
            let own = members
                .iter()
                .find(|member| member.name == config.member.name)
                .unwrap()
                .id;
            let known = self
                .clusters
                .iter()
                .position(|cluster| cluster.id == id && members.len() > 1);
            self.clusters.push(Cluster {
                id,
                members,
                has_keys: false,
            });
            Some((known.unwrap_or(self.clusters.len() - 1), own))
        };
        self.elect();
    }

    /// Members that have a quorum publish their names and client URLs.
    fn elect(&mut self) {
        for (index, cluster) in self.clusters.iter_mut().enumerate() {
            let host_of = |id| {
                self.hosts
                    .iter()
                    .position(|host| host.data == Some((index, id)))
            };
            let running = cluster
                .members
                .iter()
                .filter_map(|member| host_of(member.id))
                .count();
            let has_quorum = running > cluster.members.len() / 2;
            for member in cluster.members.iter_mut().filter(|_| has_quorum) {
                if let Some(host) = host_of(member.id) {
                    member.name = format!("n{host}");
                    member.client_urls = vec![format!("http://127.0.0.1:100{host}")];
                }
            }
        }
    }

    fn cluster_at(&self, member: &Member) -> Option<usize> {
        let host = (0..3).find(|host| member.peer_urls == [url(*host)])?;
        (!self.is_refused(host)).then_some(self.hosts[host].data?.0)
    }

    /// Whether a host's member does not start, because it is alone by mistake.
    fn is_refused(&self, host: usize) -> bool {
        self.hosts[host].data.is_some_and(|(index, own)| {
            let cluster = &self.clusters[index];
            let members = cluster.members.iter().cloned().collect();
            cluster.members.len() == 1
                && !cluster.has_keys
                && Expected::of(&self.config(host))
                    .alone_by_mistake(MemberId(own), &members)
                    .is_some()
        })
    }

    fn cluster_of(&mut self, host: usize) -> &mut Cluster {
        &mut self.clusters[self.hosts[host].data.unwrap().0]
    }

    fn diagnose(&self, host: usize) -> Vec<Diagnostic> {
        let (index, own) = self.hosts[host].data.unwrap();
        let Cluster {
            id,
            members,
            has_keys,
        } = &self.clusters[index];
        let unconnected = members
            .iter()
            .filter(|member| member.id != own && self.cluster_at(member) != Some(index));
        let state = MemberState {
            cluster_id: *id,
            member_id: MemberId(own),
            membership: std::sync::Arc::new(members.iter().cloned().collect()),
            history: if members.iter().any(Member::is_published) {
                LeaderHistory::HadLeader
            } else {
                LeaderHistory::NeverHadLeader
            },
            unconnected: unconnected.map(|member| MemberId(member.id)).collect(),
        };
        let config = self.config(host);
        let situation = Situation::new(&config, &state);
        let peers = Vec::from_iter(situation.members_to_ask().into_iter().map(|member| Peer {
            response: match self.cluster_at(&member).map(|index| &self.clusters[index]) {
                Some(cluster) => Response::Cluster(cluster.id, cluster.members.clone()),
                None => Response::Failed(ConnectError::new(ConnectErrorKind::Refused, "refused")),
            },
            member,
        }));
        situation.problems(&peers, *has_keys || !situation.may_need_reset(&peers))
    }

    /// Runs what a host's first fix has between backticks. Returns whether there was anything.
    fn follow_advice(&mut self, host: usize) -> bool {
        let Some(problem) = self.diagnose(host).into_iter().next() else {
            return false;
        };
        self.advice.push(format!("n{host}: {problem}"));
        let fix = problem.fix.unwrap().to_string();
        // The keys are needed.
        let fix = fix.rsplit("is not needed instead").next().unwrap();
        // The other host does show a warning in this model.
        let fix = fix.split("if that shows no warning").next().unwrap();
        // The settings are right.
        let fix = fix.split("; otherwise set").next().unwrap();
        for command in fix
            .split('`')
            .skip(1)
            .step_by(2)
            .flat_map(|chain| chain.split(" && "))
        {
            self.run(host, command);
        }
        fix.contains('`')
    }

    fn run(&mut self, host: usize, command: &str) {
        match Vec::from_iter(command.split(' '))[..] {
            ["mv", ..] => {
                assert!(!self.cluster_of(host).has_keys, "{:#?}", self.advice);
                self.hosts[host].data = None;
                self.first_start(host);
            }
            ["env", endpoint, "etcdctl", "member", verb, target, .., urls] => {
                let peer_urls = vec![urls.strip_prefix("--peer-urls=").unwrap().to_owned()];
                let (id, advice) = (self.advice.len() as u64, self.advice.join("\n"));
                let server = endpoint[endpoint.len() - 1..].parse().unwrap();
                assert!(!self.is_refused(server), "{advice}");
                let members = &mut self.cluster_of(server).members;
                assert!(
                    members.iter().all(|member| member.peer_urls != peer_urls),
                    "{advice}"
                );
                if verb == "add" {
                    assert!(
                        members.iter().all(|member| !member.name.is_empty()),
                        "a second learner: {advice}"
                    );
                    members.push(Member {
                        id,
                        peer_urls,
                        ..Member::default()
                    });
                } else {
                    assert_eq!(verb, "update", "{advice}");
                    let member = members
                        .iter_mut()
                        .find(|member| format!("{:x}", member.id) == target);
                    member.unwrap().peer_urls = peer_urls;
                }
            }
            _ => {
                let (option, value) = command.split_once('=').unwrap();
                self.set(host, option, value);
            }
        }
    }
}

fn repair(seed: u64) -> Vec<String> {
    let (mut random, mut world) = (StdRng::seed_from_u64(seed), World::default());
    let typo = random.random_range(0..3);
    for host in 0..3 {
        let mistake = random.random_range(0..4);
        if mistake == 0 {
            // The package has started a member with the defaults.
            world.first_start(host);
        }
        world.write_correct_settings(host);
        match mistake {
            0 => continue,
            1 if host != typo => world.set(
                host,
                "--initial-cluster",
                &LIST.replace(&url(typo), "http://typo:2380"),
            ),
            2 => world.set(host, "--initial-cluster-token", "wrong"),
            _ => {}
        }
        world.first_start(host);
        world.write_correct_settings(host);
    }
    let writer = random.random_range(0..3);
    let cluster = world.cluster_of(writer);
    let has_keys = random.random() && cluster.members.iter().any(Member::is_published);
    cluster.has_keys = has_keys;
    for _ in 0..STEPS_MAX {
        let mut hosts = [0, 1, 2];
        hosts.shuffle(&mut random);
        // The advice is to begin on the host that has keys.
        hosts.sort_by_key(|host| !world.cluster_of(*host).has_keys);
        if !hosts.into_iter().any(|host| world.follow_advice(host)) {
            break;
        }
    }
    let indexes = BTreeSet::from_iter(world.hosts.iter().map(|host| host.data.unwrap().0));
    let is_quiet = (0..3).all(|host| world.diagnose(host).is_empty());
    let has_kept_keys = world.cluster_of(0).has_keys == has_keys;
    assert!(
        indexes.len() == 1 && is_quiet && has_kept_keys,
        "seed {seed}: {:#?}",
        world.advice
    );
    world.advice
}

#[test]
fn following_the_advice_ends_with_one_cluster_that_has_the_keys() {
    let advice = String::from_iter((0..SEEDS).flat_map(repair));
    for reached in [
        "this member has no keys",
        "keys and add",
        "is not needed instead",
        "first the member that was added",
        "--initial-cluster has changed",
        "--initial-cluster-token has changed",
        "another --initial-cluster-token",
        "the cluster expects",
        "that needs a quorum",
        "--initial-cluster-state=existing",
        "belongs to another cluster",
    ] {
        assert!(advice.contains(reached), "never reached: {reached}");
    }
}
