//! Corruption checks: compares the members' data before a member serves, periodically, and after
//! compactions. A difference raises the alarm CORRUPT, which blocks all writes until an operator
//! has cleared it.
//!
//! Members that are unreachable or lag behind are skipped. Only voters count: a learner's mismatch
//! is logged and exported.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::join_all;
use http::{Request, StatusCode};

use crate::node::error::{Failure, NodeError};
use crate::node::observer::Observer;
use crate::node::peer_client::PeerClient;
use crate::node::storage::Storage;
use crate::node::writes::proposals::Proposals;
use etcd_accounting::Meter;
use etcd_base::pb::etcdserverpb::AlarmType;
use etcd_base::pb::etcdserverpb::alarm_request::AlarmAction;
use etcd_base::types::MemberId;
use etcd_core::membership::Member;
use etcd_core::mvcc::KvHash;
use etcd_core::reaction::rejection::{self, Standing};
use etcd_platform::logging::GoDuration;
use etcd_platform::metrics;

/// Marks a request for a hash whose mismatch raises no alarm. A read replica responds to no other.
pub const LEARNER_HASH_QUERY: &str = "learner";

/// A hash shows no progress, so another member gets this many times as long as this one took,
/// besides the request timeout.
const HASH_TIME_FACTOR: u32 = 4;
const LEARNER_DELAY: Duration = Duration::from_secs(1);

/// A start must not wait for a hung member until the service manager gives up.
const INITIAL_HASH_TIME_MAX: Duration = Duration::from_secs(60);

/// Another member's response.
#[derive(Clone, Copy, Debug)]
struct PeerHash {
    hash: KvHash,
    /// Its current revision.
    revision: i64,
}

/// Why a member has returned no hash.
#[derive(Debug, thiserror::Error)]
enum NoHash {
    #[error(transparent)]
    Request(#[from] http::Error),
    #[error(transparent)]
    Unreachable(#[from] io::Error),
    #[error("{response}")]
    Rejected { response: String },
    #[error(transparent)]
    Malformed(#[from] serde_json::Error),
}

/// The other members, each with its response if there was one.
type PeerHashes = Vec<(MemberId, Option<PeerHash>)>;

#[derive(Clone)]
pub(crate) struct HashChecker {
    pub(crate) observer: Arc<Observer>,
    pub(crate) proposals: Arc<Proposals>,
    pub(crate) storage: Arc<Storage>,
    pub(crate) client: Arc<PeerClient>,
}

impl HashChecker {
    /// Compares this member's data with the other members'. If it differs, this member must not
    /// serve.
    pub(crate) async fn check_before_serving(&self) -> Result<(), Failure> {
        let own = self.observer.id();
        tracing::info!(
            "local-member-id" = %own,
            timeout = %GoDuration::from(self.observer.request_timeout),
            "starting initial corruption check"
        );
        let log = |reason: &str| tracing::error!(error = reason, "checkInitialHashKV failed");
        let began = Instant::now();
        let ours = self
            .storage
            .hash_kv(&Meter::default(), 0)
            .await
            .map_err(|error| {
                let reason = format!("{own} failed to fetch hash ({error})");
                log(&reason);
                Failure::new("start", reason)
            })?;
        let responses = self
            .ask_voters(&ours, began.elapsed().min(INITIAL_HASH_TIME_MAX))
            .await;
        let others = responses.len();
        let compared = comparable(&ours, &responses).count();
        let differs = |response: &PeerHash| {
            response.hash.compact_revision == ours.compact_revision
                && response.hash.hash != ours.hash
        };
        let mut objectors = BTreeSet::new();
        for (member, response) in responses {
            if let Some(response) = response.filter(differs) {
                objectors.insert(member);
                tracing::warn!(
                    "local-member-id" = %own,
                    "local-member-revision" = ours.revision,
                    "local-member-compact-revision" = ours.compact_revision,
                    "local-member-hash" = ours.hash,
                    "remote-peer-id" = %member,
                    "remote-peer-revision" = response.revision,
                    "remote-peer-compact-revision" = response.hash.compact_revision,
                    "remote-peer-hash" = response.hash.hash,
                    "found different hash values from remote peer"
                );
            }
        }
        if !objectors.is_empty() {
            let reason = format!("{own} found data inconsistency with peers");
            log(&reason);
            return Err(
                match rejection::judge(&self.observer.view().membership.voter_ids(), &objectors) {
                    Standing::Diverged => Failure::Inconsistent(own),
                    _ => Failure::new(
                        "start",
                        format!(
                            "{reason}: compare the others with etcdctl endpoint hashkv, and stop the member that differs from the majority"
                        ),
                    ),
                },
            );
        }
        // etcd starts as well, but reports that the check has passed.
        if compared == 0 && others > 0 {
            tracing::warn!(
                "local-member-id" = %own,
                fix = "compare the members with etcdctl endpoint hashkv --cluster",
                "skipped the initial corruption check: no other member has returned a comparable hash"
            );
        } else {
            tracing::info!(
                "local-member-id" = %own,
                "number-of-peers-checked" = compared,
                "initial corruption checking passed; no corruption"
            );
        }
        Ok(())
    }

    /// Compares all data periodically while this member leads. Never ends.
    pub(crate) async fn check_periodically(self, interval: Duration) {
        loop {
            tokio::time::sleep(interval).await;
            if self.observer.is_leader()
                && let Err(error) = self.check_all_data().await
            {
                tracing::warn!(%error, "failed to check hash kv");
            }
        }
    }

    async fn check_all_data(&self) -> Result<(), NodeError> {
        let began = Instant::now();
        let before = self.storage.hash_kv(&Meter::default(), 0).await?;
        let took = began.elapsed();
        let responses = self.ask_voters(&before, took).await;
        self.proposals.read_index().await?;
        let revision = self.observer.view().mvcc.revision();
        let after = self.storage.hash_kv(&Meter::default(), 0).await?;
        let own = self.observer.id();
        if let Some((member, reason)) = suspect(own, (before, after), revision, &responses) {
            tracing::warn!("member-id" = %member, reason, "found data inconsistency between members");
            self.proposals
                .set_alarm(AlarmAction::Activate, AlarmType::Corrupt, member)
                .await;
        }
        let checked = responses
            .iter()
            .filter(|(_, response)| response.is_some())
            .count();
        tracing::info!(
            "number-of-peers-checked" = checked,
            "finished peer corruption check"
        );
        self.check_learners(&after, took).await;
        Ok(())
    }

    /// Compares the members' compaction hashes periodically while this member leads. Never ends.
    pub(crate) async fn check_compactions(self, interval: Duration) {
        let mut checked = 0;
        loop {
            tokio::time::sleep(interval).await;
            if !self.observer.is_leader() {
                continue;
            }
            let mut hashes = self
                .observer
                .published
                .compaction_hashes()
                .iter()
                .collect::<Vec<_>>();
            hashes.retain(|hash| hash.revision > checked);
            let Some(latest) = hashes.last().copied() else {
                continue;
            };
            let mut count = 0;
            // The latest one that all members know is sufficient.
            for hash in hashes.into_iter().rev() {
                count += 1;
                let responses = self.ask_voters(&hash, Duration::ZERO).await;
                if responses.is_empty() {
                    break;
                }
                match judge(self.observer.id(), &hash, &responses) {
                    Verdict::Incomplete => continue,
                    Verdict::Equal => {
                        checked = hash.revision;
                        tracing::info!(
                            "number-of-peers-checked" = responses.len(),
                            revision = hash.revision,
                            compactRevision = hash.compact_revision,
                            "successfully checked hash on whole cluster"
                        );
                    }
                    Verdict::Corrupt(members) => {
                        for member in members {
                            tracing::error!(
                                "leader-revision" = hash.revision,
                                "leader-compact-revision" = hash.compact_revision,
                                "leader-hash" = hash.hash,
                                "member-id" = %member,
                                "Detected compaction hash mismatch"
                            );
                            self.proposals
                                .set_alarm(AlarmAction::Activate, AlarmType::Corrupt, member)
                                .await;
                        }
                    }
                }
                break;
            }
            tracing::info!(
                "number-of-hashes-checked" = count,
                "finished compaction hash check"
            );
            self.check_learners(&latest, Duration::ZERO).await;
        }
    }

    async fn check_learners(&self, ours: &KvHash, took: Duration) {
        if !self
            .observer
            .view()
            .membership
            .members()
            .any(|it| it.is_learner)
        {
            return;
        }
        // No commit waits for a learner, so it may not have that revision yet.
        tokio::time::sleep(LEARNER_DELAY).await;
        let responses = self.ask_members(ours, took, |it| it.is_learner).await;
        for (learner, hash) in comparable(ours, &responses) {
            let differs = hash != ours.hash;
            metrics::global()
                .learner_hash_mismatch
                .with(&[&learner.to_string()])
                .set(differs.into());
            if differs {
                tracing::error!(
                    "member-id" = %learner,
                    revision = ours.revision,
                    fix = "unless the voters differ too, run etcd cluster repair --replace on the learner",
                    "the data of a learner differs from the leader's"
                );
            }
        }
    }

    async fn ask_voters(&self, ours: &KvHash, took: Duration) -> PeerHashes {
        self.ask_members(ours, took, |it| !it.is_learner).await
    }

    async fn ask_members(
        &self,
        ours: &KvHash,
        took: Duration,
        is_asked: fn(&Member) -> bool,
    ) -> PeerHashes {
        let limit = self.observer.request_timeout + HASH_TIME_FACTOR * took;
        let revision = ours.revision;
        let membership = self.observer.view().membership.clone();
        let own = self.observer.id().0;
        let others = membership
            .members()
            .filter(|member| member.id != own && is_asked(member));
        join_all(others.map(async |member| {
            let response = self.ask(member, revision, limit).await;
            let response = response.inspect_err(|error| {
                tracing::warn!(
                                    "local-member-id" = %self.observer.id(),
                                    "requested-revision" = revision,
                                    "remote-peer-id" = %MemberId(member.id),
                %error,
                "failed hash kv request"
                                );
            });
            // A member that has yet to apply the compaction has another hash for the same data.
            let is_comparable = |it: &PeerHash| Some(it.hash.hash) != ours.legacy_hash;
            (MemberId(member.id), response.ok().filter(is_comparable))
        }))
        .await
    }

    async fn ask(
        &self,
        member: &Member,
        revision: i64,
        limit: Duration,
    ) -> Result<PeerHash, NoHash> {
        let question = serde_json::json!({ "revision": revision }).to_string();
        let query = member.is_learner.then(|| format!("?{LEARNER_HASH_QUERY}"));
        let request = Request::get(format!("/members/hashkv{}", query.unwrap_or_default()))
            .header("content-type", "application/json")
            .header(
                "x-etcd-cluster-id",
                self.observer.identity.cluster_id.to_string(),
            )
            .body(Bytes::from(question))?;
        let response = self.client.ask_slow(member, &request, limit).await?;
        if response.status() != StatusCode::OK {
            return Err(NoHash::Rejected {
                response: String::from_utf8_lossy(response.body()).trim().to_owned(),
            });
        }
        let response: HashResponse = serde_json::from_slice(response.body())?;
        Ok(PeerHash {
            hash: KvHash {
                hash: response.hash,
                legacy_hash: None,
                compact_revision: response.compact_revision,
                revision,
            },
            revision: response.header.revision,
        })
    }
}

/// The first member whose response contradicts the leader's data, and the reason. The leader
/// computed its own hash before and after it asked; its revision is now at least `revision`.
fn suspect(
    own: MemberId,
    (before, after): (KvHash, KvHash),
    revision: i64,
    responses: &PeerHashes,
) -> Option<(MemberId, &'static str)> {
    let is_same =
        (before.revision, before.compact_revision) == (after.revision, after.compact_revision);
    if is_same && before.hash != after.hash {
        return Some((own, "found hash mismatch"));
    }
    responses.iter().find_map(|(member, response)| {
        let PeerHash {
            hash,
            revision: theirs,
        } = response.as_ref()?;
        let reason = if *theirs > revision.max(after.revision) {
            "revision from follower must be less than or equal to leader's"
        } else if hash.compact_revision > after.compact_revision {
            "compact revision from follower must be less than or equal to leader's"
        } else if hash.compact_revision == before.compact_revision && hash.hash != before.hash {
            "same compact revision then hashes must match"
        } else {
            return None;
        };
        Some((*member, reason))
    })
}

/// The result of comparing the hashes of a compaction.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    /// All members have the same hash.
    Equal,
    /// No difference, but some members could not be compared.
    Incomplete,
    /// These members differ from the majority; member 0 if there is no majority.
    Corrupt(Vec<MemberId>),
}

/// The hashes that cover the same revisions as `ours`.
fn comparable(ours: &KvHash, responses: &PeerHashes) -> impl Iterator<Item = (MemberId, u32)> {
    responses.iter().filter_map(|(member, response)| {
        let hash = response.as_ref()?.hash;
        (hash.compact_revision == ours.compact_revision).then_some((*member, hash.hash))
    })
}

fn judge(own: MemberId, ours: &KvHash, responses: &PeerHashes) -> Verdict {
    let mut members: BTreeMap<u32, Vec<MemberId>> = BTreeMap::from([(ours.hash, vec![own])]);
    let mut count = 0;
    for (member, hash) in comparable(ours, responses) {
        members.entry(hash).or_default().push(member);
        count += 1;
    }
    if members.len() == 1 {
        return if count == responses.len() {
            Verdict::Equal
        } else {
            Verdict::Incomplete
        };
    }
    let quorum = responses.len().div_ceil(2) + 1;
    let groups = members.into_values();
    let (right, wrong): (Vec<_>, Vec<_>) = groups.partition(|group| group.len() >= quorum);
    Verdict::Corrupt(if right.is_empty() {
        vec![MemberId(0)]
    } else {
        wrong.concat()
    })
}

#[derive(Default, serde::Deserialize)]
#[serde(default)]
struct HashHeader {
    revision: i64,
}

/// Upstream etcd omits fields that are zero.
#[derive(Default, serde::Deserialize)]
#[serde(default)]
struct HashResponse {
    header: HashHeader,
    hash: u32,
    compact_revision: i64,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hash(hash: u32, compact_revision: i64) -> KvHash {
        KvHash {
            hash,
            compact_revision,
            revision: 50,
            legacy_hash: None,
        }
    }

    fn responses(all: &[Option<(u32, i64, i64)>]) -> PeerHashes {
        let response = |(value, compact_revision, revision)| PeerHash {
            hash: hash(value, compact_revision),
            revision,
        };
        (2..)
            .map(MemberId)
            .zip(all.iter().map(|one| one.map(response)))
            .collect()
    }

    #[test]
    fn a_follower_that_contradicts_the_leader_is_suspected() {
        let ours = (hash(7, 10), hash(8, 20));
        let suspected = |ours, all: &[_]| {
            suspect(MemberId(1), ours, 60, &responses(all)).map(|(member, _)| member.0)
        };
        for (response, is_suspected) in [
            (Some((7, 10, 60)), false),
            (Some((9, 10, 50)), true),
            // It has compacted less than the leader, or as much as the leader has by now.
            (Some((9, 5, 50)), false),
            (Some((9, 20, 50)), false),
            (Some((7, 21, 50)), true),
            (Some((7, 10, 61)), true),
            (None, false),
        ] {
            let suspect = suspected(ours, &[None, response]);
            assert_eq!(suspect, is_suspected.then_some(3), "{response:?}");
        }
        assert_eq!(
            suspected((hash(7, 10), hash(8, 10)), &[]),
            Some(1),
            "the leader itself"
        );
    }

    #[test]
    fn the_majority_hash_decides() {
        let judged = |all: &[_]| judge(MemberId(1), &hash(7, 10), &responses(all));
        let (same, other) = (Some((7, 10, 50)), Some((8, 10, 50)));
        let corrupt = |ids: &[u64]| Verdict::Corrupt(ids.iter().copied().map(MemberId).collect());
        assert_eq!(judged(&[same, same]), Verdict::Equal);
        assert_eq!(judged(&[same, None]), Verdict::Incomplete);
        assert_eq!(
            judged(&[same, Some((8, 9, 50))]),
            Verdict::Incomplete,
            "another compaction"
        );
        assert_eq!(judged(&[same, other]), corrupt(&[3]));
        assert_eq!(judged(&[other, other]), corrupt(&[1]));
        assert_eq!(judged(&[None, other]), corrupt(&[0]));
        assert_eq!(
            judged(&[other]),
            corrupt(&[0]),
            "of two, nobody knows which"
        );
    }
}
