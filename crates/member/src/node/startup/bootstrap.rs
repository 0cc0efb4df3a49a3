//! Bootstraps a member without data: it creates a new cluster or joins an existing one. Also
//! recovers from quorum loss by restarting a member as a single-member cluster
//! (`--force-new-cluster`).

use crate::node::error::{Exclusion, StartError, failed};
use etcd_base::pb::raftpb::{Entry, EntryType, HardState};
use etcd_base::types::{ClusterId, MemberId, RestoreId};
use etcd_core::membership::{ConfigurationChange, Member, Membership, cluster_id};
use etcd_storage::wal::{Metadata, Recovered, Wal};

/// The term of the entries that bootstrap a cluster.
pub(crate) const BOOTSTRAP_TERM: u64 = 1;
/// The peer URL etcd uses for members of which only the ID is known.
const UNKNOWN_PEER_URL: &str = "http://localhost:2380";

/// The cluster that a member without data bootstraps or joins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bootstrap {
    pub cluster_id: ClusterId,
    /// The ID of this member.
    pub member_id: MemberId,
    /// The snapshot from which the cluster was restored, if its members know.
    pub restore_id: Option<RestoreId>,
    /// All members, including this one.
    pub members: Vec<Member>,
    /// Whether the members are bootstrapping the cluster. If not, it is already running, and this
    /// member gets its state from the others.
    pub is_new_cluster: bool,
}

impl Bootstrap {
    /// A new cluster with these members.
    pub fn new_cluster(member_id: MemberId, mut members: Vec<Member>) -> Self {
        members.sort_by_key(|member| member.id);
        Self {
            cluster_id: cluster_id(members.iter().map(|member| MemberId(member.id))),
            member_id,
            restore_id: Some(RestoreId::default()),
            members,
            is_new_cluster: true,
        }
    }

    /// The metadata of the log.
    pub(crate) fn metadata(&self) -> Metadata {
        Metadata {
            node_id: self.member_id,
            cluster_id: self.cluster_id,
            restore_id: self.restore_id,
            origin: None,
        }
    }

    /// Writes the start of an initial member's log: one committed entry per member, sorted by ID.
    pub(crate) fn write(&self, wal: &mut Wal) -> Result<(HardState, Vec<Entry>), StartError> {
        let changes = self.members.iter().cloned().map(ConfigurationChange::Add);
        let hard_state = HardState {
            term: BOOTSTRAP_TERM,
            ..HardState::default()
        };
        append_committed(wal, hard_state, 1, changes)
    }
}

/// Appends membership changes from `index` on, which count as committed.
fn append_committed(
    wal: &mut Wal,
    mut hard_state: HardState,
    index: u64,
    changes: impl Iterator<Item = ConfigurationChange>,
) -> Result<(HardState, Vec<Entry>), StartError> {
    let entry = |(index, change): (u64, ConfigurationChange)| Entry {
        entry_type: EntryType::EntryConfChange as i32,
        term: hard_state.term,
        index,
        data: change.encode(0),
        ..Entry::default()
    };
    let entries: Vec<_> = (index..).zip(changes).map(entry).collect();
    hard_state.commit = index + entries.len() as u64 - 1;
    wal.append(Some(&hard_state), &entries).map_err(failed)?;
    wal.sync().map_err(failed)?;
    Ok((hard_state, entries))
}

/// The initial members, according to the first entries of the log.
pub(crate) fn initial_members(entries: &[Entry]) -> Membership {
    let is_new_cluster = |entry: &&Entry| {
        entry.entry_type() == EntryType::EntryConfChange && entry.term == BOOTSTRAP_TERM
    };
    let changes = entries.iter().take_while(is_new_cluster);
    let initial_member = |entry: &Entry| match ConfigurationChange::decode(&entry.data) {
        Ok((_, ConfigurationChange::Add(member))) => Some(member),
        _ => None,
    };
    changes.filter_map(initial_member).collect()
}

/// The error for the data of a removed member. Its ID cannot be used again, not even with
/// `--force-new-cluster`.
pub(crate) fn removed(own: MemberId) -> StartError {
    Exclusion::Removed(own).into()
}

/// Removes all other members from the cluster (`--force-new-cluster`), for when they are lost.
/// `membership` is the state after the entry `applied`, `recovered` the contents of the log.
///
/// All entries in the log count as committed. etcd drops those not known to be committed, but the
/// commit index in the log lags behind what the other members had acknowledged.
pub(crate) fn force_new_cluster(
    wal: &mut Wal,
    recovered: &mut Recovered,
    (applied, mut membership): (u64, Membership),
    learners_max: usize,
) -> Result<(), StartError> {
    let own = recovered.metadata.node_id;
    for entry in recovered
        .entries
        .iter()
        .filter(|entry| entry.index > applied)
    {
        if entry.entry_type() == EntryType::EntryConfChange
            && let Ok((_, change)) = ConfigurationChange::decode(&entry.data)
        {
            // The state machine rejects the same ones.
            let recorded = ConfigurationChange::learners_max(&entry.data);
            let _ = membership.apply(&change, recorded.unwrap_or(learners_max));
        }
    }
    if membership.is_removed(own) {
        return Err(removed(own));
    }
    let itself = match membership.member(own) {
        None => Some(ConfigurationChange::Add(Member {
            id: own.0,
            peer_urls: vec![UNKNOWN_PEER_URL.to_owned()],
            ..Member::default()
        })),
        Some(member) if member.is_learner => Some(ConfigurationChange::Promote(own)),
        Some(_) => None,
    };
    let members = membership.members().map(|member| MemberId(member.id));
    let others = members.filter(|id| *id != own);
    // First, because the witness limits the number of voters.
    let witness = membership
        .witness()
        .map(|it| ConfigurationChange::Remove(MemberId(it.id)));
    let changes = witness
        .into_iter()
        .chain(itself)
        .chain(others.map(ConfigurationChange::Remove));
    let mut hard_state = recovered.hard_state.clone();
    let last_term = recovered.entries.last().map_or(0, |entry| entry.term);
    hard_state.term = hard_state.term.max(last_term).max(BOOTSTRAP_TERM);
    let (hard_state, appended) = append_committed(wal, hard_state, wal.last_index() + 1, changes)?;
    tracing::info!(
        "cluster-id" = %recovered.metadata.cluster_id,
        "local-member-id" = %own,
        "wal-commit-index" = recovered.hard_state.commit,
        "commit-index" = hard_state.commit,
        "forcing restart member"
    );
    tracing::warn!(
        fix = "restart all clients that watch or cache; etcd cluster recover avoids this",
        "--force-new-cluster keeps the revision: if this member has missed writes, their revisions are used again"
    );
    recovered.hard_state = hard_state;
    recovered.entries.extend(appended);
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use super::*;
    use crate::node::Settings;
    use crate::node::startup::open::{Opened, has_begun, open};
    use crate::test_support::settings;
    use etcd_base::disk::{Disk, SimulatedDisk};

    fn members(count: u64) -> Vec<Member> {
        let member = |id| Member {
            id,
            name: format!("m{id}"),
            peer_urls: vec![format!("http://m{id}:2380")],
            ..Member::default()
        };
        (1..=count).map(member).collect()
    }

    fn begin(disk: &Arc<dyn Disk>, bootstrap: Option<Bootstrap>) -> Result<Opened, StartError> {
        let settings = Settings {
            bootstrap,
            ..settings(Path::new("/data"))
        };
        open(disk, &settings)
    }

    fn is_begun(disk: &Arc<dyn Disk>) -> bool {
        has_begun(
            &**disk,
            Path::new("/data/member"),
            Path::new("/data/member/wal"),
        )
        .unwrap()
    }

    #[test]
    fn initial_members_bootstrap_with_the_same_committed_entries() {
        let disk: Arc<dyn Disk> = Arc::new(SimulatedDisk::new());
        assert!(!is_begun(&disk));
        let mut all = members(3);
        all.reverse();
        let opened = begin(&disk, Some(Bootstrap::new_cluster(MemberId(2), all))).unwrap();
        assert_eq!(opened.identity.member_id, MemberId(2));
        let restored = &opened.restored;
        let state = HardState {
            term: 1,
            vote: 0,
            commit: 3,
        };
        assert_eq!(restored.hard_state, state);
        let everybody: Membership = members(3).into_iter().collect();
        assert_eq!(initial_members(&restored.entries), everybody);
        assert_eq!(opened.known_members, everybody);
        drop(opened);
        assert!(is_begun(&disk));
        let again = begin(&disk, None).unwrap();
        assert_eq!(again.known_members, everybody);
    }

    #[test]
    fn a_member_that_joins_knows_the_others_and_has_nothing_else() {
        let disk: Arc<dyn Disk> = Arc::new(SimulatedDisk::new());
        let joining = Bootstrap {
            cluster_id: ClusterId(77),
            restore_id: Some(RestoreId(7)),
            is_new_cluster: false,
            ..Bootstrap::new_cluster(MemberId(3), members(3))
        };
        let opened = begin(&disk, Some(joining)).unwrap();
        assert_eq!(opened.identity.cluster_id, ClusterId(77));
        assert_eq!(opened.known_members, members(3).into_iter().collect());
        let restored = &opened.restored;
        assert_eq!(
            (restored.entries.len(), &restored.hard_state),
            (0, &HardState::default())
        );
        assert_eq!(restored.conf_state, Default::default());
        drop(opened);
        // The process may be stopped before it receives anything.
        assert!(is_begun(&disk));
        assert_eq!(
            begin(&disk, None).unwrap().identity.cluster_id,
            ClusterId(77)
        );
    }

    /// Only this member of three is left. Its log contains entries not known to be committed.
    #[test]
    fn force_new_cluster_keeps_the_whole_log() {
        let disk: Arc<dyn Disk> = Arc::new(SimulatedDisk::new());
        let mut opened =
            begin(&disk, Some(Bootstrap::new_cluster(MemberId(2), members(3)))).unwrap();
        let learner = Member {
            id: 4,
            peer_urls: vec!["http://m4:2380".to_owned()],
            is_learner: true,
            ..Member::default()
        };
        let tail = [
            ConfigurationChange::Add(learner),
            ConfigurationChange::Remove(MemberId(3)),
        ];
        let entry = |(index, change): (u64, &ConfigurationChange)| Entry {
            entry_type: EntryType::EntryConfChange as i32,
            term: 5,
            index,
            data: change.encode(0),
            ..Entry::default()
        };
        let tail: Vec<_> = (4..).zip(&tail).map(entry).collect();
        opened.wal.append(None, &tail).unwrap();
        opened.wal.sync().unwrap();
        drop(opened);
        let forced = Settings {
            bootstrap: None,
            force_new_cluster: true,
            ..settings(Path::new("/data"))
        };
        let opened = open(&disk, &forced).unwrap();
        let changes = |opened: &Opened| {
            let decode = |entry: &Entry| ConfigurationChange::decode(&entry.data).unwrap().1;
            let entries = opened.restored.entries.iter().skip(5);
            entries.map(decode).collect::<Vec<_>>()
        };
        let removed = [1, 4].map(|id| ConfigurationChange::Remove(MemberId(id)));
        assert_eq!(changes(&opened), removed);
        let state = HardState {
            term: 5,
            vote: 0,
            commit: 7,
        };
        assert_eq!(opened.restored.hard_state, state);
        assert_eq!(opened.identity.member_id, MemberId(2));
        drop(opened);
        // Repeating it changes nothing.
        assert_eq!(changes(&open(&disk, &forced).unwrap()), removed);
    }

    #[test]
    fn the_data_of_a_removed_member_starts_no_member() {
        let forced = Settings {
            bootstrap: None,
            force_new_cluster: true,
            ..settings(Path::new("/data"))
        };
        for is_applied in [false, true] {
            let disk: Arc<dyn Disk> = Arc::new(SimulatedDisk::new());
            let new_cluster = Bootstrap::new_cluster(MemberId(2), members(3));
            let mut opened = begin(&disk, Some(new_cluster)).unwrap();
            let change = ConfigurationChange::Remove(MemberId(2));
            let removal = Entry {
                entry_type: EntryType::EntryConfChange as i32,
                term: 2,
                index: 4,
                data: change.encode(0),
                ..Entry::default()
            };
            opened
                .wal
                .append(None, std::slice::from_ref(&removal))
                .unwrap();
            opened.wal.sync().unwrap();
            if is_applied {
                let new_cluster = opened.restored.entries.iter();
                for entry in new_cluster.chain([&removal]) {
                    opened.state.machine.apply(entry, None).unwrap();
                }
                let checkpoint = opened.state.machine.take_checkpoint();
                opened.store.write(&checkpoint).unwrap();
            }
            drop(opened);
            let rejected = open(&disk, &forced).map(drop).unwrap_err();
            assert!(
                matches!(rejected, StartError::Excluded(Exclusion::Removed(_))),
                "{rejected}"
            );
            // Without the option, the log is applied first.
            assert_eq!(begin(&disk, None).is_err(), is_applied);
        }
    }

    /// A snapshot restored on one of several members would bootstrap a second cluster.
    #[test]
    fn a_member_that_lacks_files_is_replaced() {
        for lost in ["/data/member/wal", "/data/member/snap/db"] {
            let disk: Arc<dyn Disk> = Arc::new(SimulatedDisk::new());
            let new_cluster = Bootstrap::new_cluster(MemberId(2), members(3));
            let mut opened = begin(&disk, Some(new_cluster)).unwrap();
            for entry in &opened.restored.entries {
                opened.state.machine.apply(entry, None).unwrap();
            }
            let checkpoint = opened.state.machine.take_checkpoint();
            opened.store.write(&checkpoint).unwrap();
            let voters = &checkpoint.conf_state;
            opened.wal.append_snapshot(3, 1, voters).unwrap();
            drop(opened);
            if lost.ends_with("db") {
                disk.remove_file(Path::new(lost)).unwrap()
            } else {
                disk.remove_dir_all(Path::new(lost)).unwrap()
            }
            let rejected = begin(&disk, None).map(drop).unwrap_err().to_string();
            assert!(rejected.contains("etcdctl member replace"), "{rejected}");
        }
    }
}
