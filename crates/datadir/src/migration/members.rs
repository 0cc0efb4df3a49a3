//! Determines the cluster membership.
//!
//! etcd has two lists of members: the one of its v2 store, in `.snap` files and in the log after
//! them, and the `members` bucket of its database. Up to 3.5 the first is what etcd uses, and some
//! releases of 3.5 never updated the second. From 3.6 on it is the other way round. In both,
//! `--force-new-cluster` could leave removed members in the database. Raft's configuration is right
//! in all versions, so it decides who votes; the lists only supply names and addresses.

use std::collections::BTreeSet;

use prost::Message;

use super::snap_file::SnapFile;
use etcd_base::pb::raftpb::{ConfChange, ConfState, Entry, EntryType};
use etcd_base::types::MemberId;
use etcd_core::machine::{Command, Request};
use etcd_core::membership::{ConfigurationChange, Member, Membership};
use etcd_storage::store::{Bucket, BucketWrite};

/// The members and the cluster version according to the log.
#[derive(Debug)]
pub(super) struct History {
    pub(super) membership: Membership,
    pub(super) removed: BTreeSet<u64>,
    learners_max: usize,
}

impl History {
    /// Continues from a `.snap` file, or starts with the log.
    pub(super) fn new(file: Option<SnapFile>, learners_max: usize) -> Self {
        let file = file.unwrap_or_default();
        let mut membership = Membership::from_iter(file.members);
        if let Some(version) = file.cluster_version {
            membership.set_version(version);
        }
        Self {
            membership,
            removed: file.removed.into_iter().collect(),
            learners_max,
        }
    }

    /// Follows entries as etcd applies them.
    pub(super) fn follow<'a>(&mut self, entries: impl Iterator<Item = &'a Entry>) {
        for entry in entries {
            if entry.entry_type() == EntryType::EntryConfChange {
                self.change(entry);
                continue;
            }
            match Request::of_entry(entry).map(|request| request.command) {
                Some(Command::ClusterMemberAttrSet(set)) => {
                    let published = set.member_attributes.unwrap_or_default();
                    let id = MemberId(set.member_id);
                    self.membership
                        .set_attributes(id, &published.name, &published.client_urls);
                }
                Some(Command::ClusterVersionSet(set)) => {
                    self.membership.set_version(set.ver);
                }
                _ => {}
            }
        }
    }

    /// Follows all entries. Returns the membership at the commit index.
    pub(super) fn follow_past(&mut self, entries: &[Entry], commit: u64) -> Membership {
        self.follow(entries.iter().filter(|it| it.index <= commit));
        let committed = self.membership.clone();
        self.follow(entries.iter().filter(|it| it.index > commit));
        committed
    }

    fn change(&mut self, entry: &Entry) {
        let Ok((_, change)) = ConfigurationChange::decode(&entry.data) else {
            return;
        };
        let is_returning = matches!(&change, ConfigurationChange::Add(member) if self.removed.contains(&member.id));
        let learners_max =
            ConfigurationChange::learners_max(&entry.data).unwrap_or(self.learners_max);
        // etcd rejects the same ones.
        if !is_returning
            && self.membership.apply(&change, learners_max).is_ok()
            && let ConfigurationChange::Remove(id) = change
        {
            self.removed.insert(id.0);
        }
    }

    /// Voters and learners.
    pub(super) fn conf_state(&self) -> ConfState {
        let ids = |is_learner| {
            let members = self.membership.members();
            let some = members.filter(move |member| member.is_learner == is_learner);
            some.map(|member| member.id).collect()
        };
        ConfState {
            voters: ids(false),
            learners: ids(true),
            ..ConfState::default()
        }
    }
}

/// The members that entries add, and those that they remove, if the changes take effect.
pub(super) fn changed_by(entries: &[Entry]) -> (BTreeSet<u64>, BTreeSet<u64>) {
    let (mut added, mut removed) = (BTreeSet::new(), BTreeSet::new());
    for entry in entries {
        if entry.entry_type() != EntryType::EntryConfChange {
            continue;
        }
        match ConfigurationChange::decode(&entry.data) {
            Ok((_, ConfigurationChange::Add(member))) => added.insert(member.id),
            Ok((_, ConfigurationChange::Remove(id))) => removed.insert(id.0),
            _ => continue,
        };
    }
    (added, removed)
}

/// Raft's configuration after `applied`, the entries that follow a snapshot record with the
/// configuration `marked`.
///
/// It is the one `stored` in the database, unless those entries cannot have led there:
/// `etcdutl snapshot restore` leaves the previous cluster's in the database until the next change.
pub(super) fn configuration<'a>(
    stored: &'a ConfState,
    marked: Option<&'a ConfState>,
    applied: &[Entry],
) -> &'a ConfState {
    let changes = applied
        .iter()
        .filter(|entry| entry.entry_type() == EntryType::EntryConfChange);
    let changed: BTreeSet<_> = changes
        .filter_map(|entry| Some(ConfChange::decode(&*entry.data).ok()?.node_id))
        .collect();
    let unchanged = |state: &ConfState| {
        [&state.voters, &state.learners].map(|ids| {
            ids.iter()
                .copied()
                .filter(|id| !changed.contains(id))
                .collect::<BTreeSet<_>>()
        })
    };
    marked
        .filter(|marked| !marked.voters.is_empty() && unchanged(marked) != unchanged(stored))
        .unwrap_or(stored)
}

/// The two lists, and which of them etcd itself uses.
pub(super) struct Lists<'a> {
    pub(super) log: Option<&'a Membership>,
    pub(super) database: &'a Membership,
    pub(super) is_log_right: bool,
}

impl Lists<'_> {
    /// The members of a configuration. Fails with one that is in neither list.
    pub(super) fn members(&self, conf_state: &ConfState) -> Result<Vec<Member>, MemberId> {
        let (first, second) = if self.is_log_right {
            (self.log, Some(self.database))
        } else {
            (Some(self.database), self.log)
        };
        let voters = conf_state.voters.iter().map(|id| (*id, false));
        let learners = conf_state.learners.iter().map(|id| (*id, true));
        let member = |(id, is_learner)| {
            let id = MemberId(id);
            let known = first.and_then(|list| list.member(id));
            // The database may already lack one whose removal follows in the log.
            let known = known.or_else(|| second?.member(id)).ok_or(id)?;
            Ok(Member {
                is_learner,
                ..known.clone()
            })
        };
        voters.chain(learners).map(member).collect()
    }

    /// How the lists differ from the members found, in sentences.
    pub(super) fn differences(&self, members: &[Member]) -> Vec<String> {
        let mut differences = Vec::new();
        let named = |member: &Member| match member.name.as_str() {
            "" => MemberId(member.id).to_string(),
            name => format!("{} ({name})", MemberId(member.id)),
        };
        let kind = |member: &Member| {
            if member.is_learner {
                "learner"
            } else {
                "voter"
            }
        };
        let is_member = |other: &&Member| members.iter().any(|member| member.id == other.id);
        for gone in self.database.members().filter(|other| !is_member(other)) {
            differences.push(format!(
                "the database still lists member {}, which was removed from the cluster: ignoring it",
                named(gone)
            ));
        }
        for member in members {
            let id = MemberId(member.id);
            let mut outdated = Vec::new();
            let other = if self.is_log_right {
                Some(self.database)
            } else {
                self.log
            };
            match other.map(|list| list.member(id)) {
                None => continue,
                Some(None) => outdated.push("does not list it".to_owned()),
                Some(Some(other)) => {
                    if other.is_learner != member.is_learner {
                        outdated.push(format!("lists it as a {}", kind(other)));
                    }
                    if other.peer_urls != member.peer_urls {
                        outdated.push(format!("has peer URLs {}", other.peer_urls.join(",")));
                    }
                }
            }
            if !outdated.is_empty() {
                let list = if self.is_log_right {
                    "the database"
                } else {
                    "the v2 store"
                };
                differences.push(format!(
                    "member {} is a {} at {}, although {list} {}",
                    named(member),
                    kind(member),
                    member.peer_urls.join(","),
                    outdated.join(" and ")
                ));
            }
        }
        differences
    }
}

/// The rows of the members and of those removed.
pub(super) fn rows(members: &[Member], removed: &BTreeSet<u64>) -> Vec<BucketWrite> {
    let gone = |id: &u64| {
        let id = MemberId(*id).to_string();
        BucketWrite::put(Bucket::MembersRemoved, id, "removed")
    };
    let members = members.iter().map(Member::row);
    members.chain(removed.iter().map(gone)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_configuration_of_a_cluster_from_before_a_restore_is_ignored() {
        let state = |voters: &[u64]| ConfState {
            voters: voters.to_vec(),
            ..ConfState::default()
        };
        let removal = |id| Entry {
            entry_type: EntryType::EntryConfChange as i32,
            data: ConfigurationChange::Remove(MemberId(id)).encode(1),
            ..Entry::default()
        };
        for (stored, marked, applied, expected) in [
            // Restored with other URLs, and from one member to three.
            (&[1][..], &[2][..], vec![], &[2][..]),
            (&[1], &[1, 2, 3], vec![], &[1, 2, 3]),
            // The change was rejected, so it has not updated the database.
            (&[1], &[1, 2, 3], vec![removal(9)], &[1, 2, 3]),
            (&[1, 2], &[1, 2, 3], vec![removal(3)], &[1, 2]),
            (&[1], &[], vec![], &[1]),
        ] {
            assert_eq!(
                configuration(&state(stored), Some(&state(marked)), &applied).voters,
                expected
            );
        }
    }
}
