//! Loads the replicated state from a database: at startup, after a restore, and when a snapshot
//! arrives while the member is serving.
//!
//! A received snapshot replaces the state in three steps. A crash leaves either the old state or
//! the new one:
//! 1. [`Received::import`] builds a database beside the current one. A restart removes it.
//! 2. Raft accepts the message, and the log records the snapshot. From now on a restart completes
//!    step 3.
//! 3. [`Received::install`] replaces the current database.
//!
//! [`Values`] live as long as the member. Views of the old state remain valid: the new database has
//! the same history, so it also has their records, except for those that were compacted.

use std::sync::Arc;

use super::configuration;
use crate::node::error::{StartError, failed};
use crate::node::settings::Settings;
use etcd_base::disk::Disk;
use etcd_base::pb::raftpb::{ConfState, Snapshot};
use etcd_core::machine;
use etcd_datadir::migration::member_corrections;
use etcd_datadir::state::{LoadError, State};
use etcd_platform::metrics;
use etcd_storage::store::{
    Bucket, Checkpoint, Edit, ImportSource, Imported, Importer, Loaded, Reader, Store, StoreError,
    Values,
};
use etcd_storage::wal;

/// Loads the state of a member with these settings.
pub(crate) fn load_state(
    settings: &Settings,
    (reader, loaded): (&Reader, &Loaded),
    values: &Arc<Values>,
) -> Result<State, LoadError> {
    let config = machine::Config {
        learners_max: settings.learners_max,
        quota_bytes: settings.quota_bytes,
    };
    let lease_ttl_seconds_min = settings.lease_ttl_seconds_min();
    let mut state = State::load((config, lease_ttl_seconds_min), (reader, loaded), values)?;
    if loaded.buckets.iter().all(|row| row.bucket != Bucket::Auth) {
        state.machine.store_auth_revision();
    }
    Ok(state)
}

/// A snapshot from the leader that is not installed yet.
pub struct Received {
    imported: Imported,
    state: State,
}

impl Received {
    /// Builds a database from a snapshot and loads its state. Fails if the snapshot does not match
    /// the message. This may take minutes, during which the member keeps serving.
    pub fn import<'a>(
        importer: &Importer,
        source: impl Into<ImportSource<'a>>,
        snapshot: &Snapshot,
        settings: &Settings,
        values: &Arc<Values>,
    ) -> Result<Self, StartError> {
        let metadata = snapshot.get_metadata();
        let source = source.into();
        let found = source.applied_index().map_err(failed)?;
        if found != metadata.index {
            return Err(failed(format!(
                "the database ends at entry {found}, but the message says {}",
                metadata.index
            )));
        }
        let buckets = match &source {
            ImportSource::File(file) => member_corrections(file, snapshot).map_err(failed)?,
            ImportSource::Stream(_) => Vec::new(),
        };
        let edit = Edit {
            then: Some(Checkpoint {
                applied_index: metadata.index,
                applied_term: metadata.term,
                conf_state: metadata.get_conf_state().clone(),
                buckets,
                ..Checkpoint::default()
            }),
            ..Edit::default()
        };
        let imported = importer.import(source, &edit).map_err(failed)?;
        metrics::global()
            .snap_db_fsync
            .observe_duration(imported.disk_use().sync);
        let loaded = (&imported.reader(), imported.loaded());
        let load = || {
            let mut state = load_state(settings, loaded, values)?;
            configuration::check_voters(&state.machine, metadata.get_conf_state())?;
            configuration::reconcile(&mut state.machine, metadata.get_conf_state());
            Ok(state)
        };
        match load() {
            Ok(state) => Ok(Self { imported, state }),
            Err(error) => {
                imported.discard();
                Err(error)
            }
        }
    }

    /// Index and term of the last entry it covers.
    pub fn applied(&self) -> (u64, u64) {
        let loaded = self.imported.loaded();
        (loaded.applied_index, loaded.applied_term)
    }

    /// Raft's configuration as of that entry.
    pub fn conf_state(&self) -> ConfState {
        self.membership().conf_state()
    }

    pub(crate) fn membership(&self) -> Arc<etcd_core::membership::Membership> {
        self.state.machine.publish().membership
    }

    pub(crate) fn compact_revision(&self) -> i64 {
        self.state.machine.publish().mvcc.compact_revision()
    }

    /// Removes it, if raft does not need it.
    pub fn discard(self) {
        self.imported.discard();
    }

    /// Replaces the contents of `store`. The log must have recorded the snapshot: otherwise a crash
    /// would leave a log that ends before the state.
    pub fn install(self, store: &mut Store, values: &Values) -> Result<State, StoreError> {
        let view = self.state.machine.publish().mvcc;
        // Before any rows disappear, because a scan through an older view checks this at its end.
        values.prune(view.compact_revision());
        store.install(self.imported)?;
        values.durable(view.revision());
        Ok(self.state)
    }
}

/// Installs a snapshot that the log has recorded, or removes one that it has not.
pub(crate) fn finish_install(
    disk: &Arc<dyn Disk>,
    settings: &Settings,
    (store, loaded): &mut (Store, Loaded),
) -> Result<(), StartError> {
    let importer = store.importer();
    if !importer.has_imported().map_err(failed)? {
        return Ok(());
    }
    let wal_dir = &settings.wal_dir;
    let mark = if wal::exists(&**disk, wal_dir)? {
        wal::last_snapshot(&**disk, wal_dir)?
    } else {
        None
    };
    let newest_index = mark.map_or(0, |mark| mark.index);
    if newest_index <= loaded.applied_index {
        importer.discard();
        return Ok(());
    }
    tracing::info!(
        "consistent-index" = loaded.applied_index,
        "snapshot-index" = newest_index,
        "Recovering from snapshot backend"
    );
    let imported = importer.reopen()?;
    // A rebuilt database may be behind the log's snapshot records, so the file may be incomplete.
    if imported.loaded().applied_index != newest_index {
        imported.discard();
        return Ok(());
    }
    *loaded = store.install(imported).map_err(failed)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::{self, Read as _};
    use std::path::Path;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::time::Duration;

    use futures_util::{StreamExt, stream};

    use super::*;
    use crate::node::messages::RaftDriver;
    use crate::node::startup::open::Opened;
    use crate::node::{Bootstrap, Running, WatchStream, open, start};
    use crate::test_support::{put, runtime, settings};
    use etcd_base::disk::{Fault, RealDisk, SimulatedDisk};
    use etcd_base::pb::etcdserverpb::{
        CompactionRequest, LeaseGrantRequest, RangeRequest, WatchCreateRequest,
    };
    use etcd_base::pb::raftpb::{HardState, Message, MessageType, SnapshotMetadata};
    use etcd_base::types::{LeaseId, MemberId};
    use etcd_core::auth::Caller;
    use etcd_core::machine::{Command, Response};
    use etcd_core::membership::{ConfigurationChange, Member, member_id};
    use etcd_core::mvcc::{MvccError, View};
    use etcd_core::raft::Config;
    use etcd_core::watch::Delivery;
    use etcd_peer::{SnapshotBody, SnapshotRejected};
    use etcd_storage::bbolt;
    use etcd_storage::store::applied_index;

    fn snapshot(index: u64, term: u64, voters: Vec<u64>) -> Snapshot {
        let conf_state = ConfState {
            voters,
            ..ConfState::default()
        };
        let metadata = SnapshotMetadata {
            conf_state: Some(conf_state),
            index,
            term,
        };
        Snapshot {
            metadata: Some(metadata),
            ..Snapshot::default()
        }
    }

    /// The message for the state of `leader`, as the leader of the cluster of `follower` would send
    /// it.
    async fn prepare(leader: &Running, follower: &Running) -> (Message, SnapshotBody) {
        // Both formats in turn.
        static IS_NATIVE: AtomicBool = AtomicBool::new(false);
        let is_native = IS_NATIVE.fetch_not(Ordering::Relaxed);
        let prepared = leader.parts.snapshot_source.prepare(is_native);
        let prepared = prepared.await.unwrap();
        let observer = &follower.handle.observer;
        let (from, to) = (
            leader.handle.identity().member_id.0,
            observer.identity.member_id.0,
        );
        observer.raft_status.pretend_leader(from);
        let metadata = prepared.snapshot.get_metadata();
        let message = Message {
            msg_type: MessageType::MsgSnapshot as i32,
            to,
            from,
            term: 100,
            // A wrong configuration: the membership counts.
            snapshot: Some(snapshot(metadata.index, metadata.term, vec![from])),
            ..Message::default()
        };
        (message, Box::pin(prepared.into_stream()))
    }

    async fn receive(
        follower: &Running,
        (message, database): (Message, SnapshotBody),
    ) -> Result<(), SnapshotRejected> {
        follower
            .parts
            .snapshot_receiver
            .receive(message, database)
            .await
    }

    /// Sends the state of one member to another, and waits until it is installed.
    async fn send(leader: &Running, follower: &Running) {
        let (message, database) = prepare(leader, follower).await;
        let index = message.get_snapshot().get_metadata().index;
        // Tools can read the log before the snapshot is installed.
        let (release, held) = std::sync::mpsc::channel::<()>();
        let mut paused = Box::pin(follower.handle.storage.ask(move |_| held.recv()));
        assert!(futures_util::FutureExt::now_or_never(&mut paused).is_none());
        receive(follower, (message, database)).await.unwrap();
        let snap_dir = follower.handle.settings.member_dir.join("snap");
        let names = RealDisk.names(&snap_dir).unwrap();
        let ending = format!("-{index:016x}.snap");
        assert!(names.iter().any(|it| it.ends_with(&ending)), "{names:?}");
        drop(release);
        while follower.handle.status().applied_index < index {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }

    fn value(view: &View, key: &str) -> Result<Option<String>, MvccError> {
        let request = RangeRequest {
            key: key.to_owned().into(),
            ..RangeRequest::default()
        };
        let responder = view.range(&request)?;
        let value = |kv: &etcd_base::pb::KeyValue| String::from_utf8(kv.fields().value.to_vec());
        Ok(responder.kvs.first().map(|kv| value(kv).unwrap()))
    }

    async fn next(stream: &mut WatchStream) -> Delivery {
        let next = std::future::poll_fn(|cx| stream.poll_next(cx));
        let next = tokio::time::timeout(Duration::from_secs(20), next).await;
        next.expect("a delivery in time")
            .expect("a member that goes on")
    }

    fn watch(stream: &WatchStream, key: &str, start_revision: i64) {
        stream.create(
            Default::default(),
            WatchCreateRequest {
                key: key.to_owned().into(),
                start_revision,
                ..WatchCreateRequest::default()
            },
        );
    }

    async fn write(leader: &Running, key: &str, value: &str) -> i64 {
        match leader
            .handle
            .propose(Caller::Anonymous, put(key, value))
            .await
            .unwrap()
        {
            Response::Put(responder) => responder.header.unwrap().revision,
            other => panic!("{other:?}"),
        }
    }

    /// None of them leaves anything behind.
    async fn rejects_bad_snapshots(leader: &Running, follower: &Running) {
        let is_unchanged = || {
            let snap_dir = follower.handle.settings.member_dir.join("snap");
            let is_clean = RealDisk.names(&snap_dir).unwrap() == ["db"];
            is_clean
                && !follower
                    .parts
                    .snapshot_receiver
                    .importer
                    .has_imported()
                    .unwrap()
        };
        let unread = || stream::once(async { panic!("it is read") });
        let (stranger, _) = prepare(leader, follower).await;
        follower.handle.observer.raft_status.pretend_leader(7);
        let rejected = receive(follower, (stranger, Box::pin(unread()))).await;
        assert!(matches!(rejected, Err(SnapshotRejected::Rejected(_))));

        let (mut old, _) = prepare(leader, follower).await;
        let metadata = old.snapshot.as_mut().and_then(|old| old.metadata.as_mut());
        metadata.unwrap().index = 1;
        receive(follower, (old, Box::pin(unread()))).await.unwrap();

        let (message, database) = prepare(leader, follower).await;
        let cut = database
            .take(1)
            .chain(stream::once(async { Err(io::ErrorKind::TimedOut.into()) }));
        let rejected = receive(follower, (message, Box::pin(cut))).await;
        assert!(matches!(rejected, Err(SnapshotRejected::NotSaved(_))));

        let (mut other, database) = prepare(leader, follower).await;
        let metadata = other
            .snapshot
            .as_mut()
            .and_then(|other| other.metadata.as_mut());
        metadata.unwrap().index += 1;
        let rejected = receive(follower, (other, database)).await.unwrap_err();
        let is_told = |text: &str| text.contains("but the message says");
        assert!(
            matches!(&rejected, SnapshotRejected::NotSaved(text) if is_told(text)),
            "{rejected:?}"
        );
        assert!(is_unchanged());
    }

    #[test]
    fn a_snapshot_replaces_the_state_while_the_member_serves() {
        let directories = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
        let member = |name: &str| {
            let peer_urls = vec![format!("http://127.0.0.1:{}", name.len())];
            Member {
                id: member_id(&peer_urls, "etcd-cluster").0,
                name: name.to_owned(),
                peer_urls,
                ..Member::default()
            }
        };
        // Without the other member it never leads.
        let (two, three) = (member("two"), member("three"));
        let learner = Member {
            is_learner: true,
            ..two.clone()
        };
        let follower_settings = Settings {
            name: "two".to_owned(),
            bootstrap: Some(Bootstrap::new_cluster(MemberId(two.id), vec![two, three])),
            value_cache_bytes_max: 0,
            ..settings(directories[1].path())
        };
        let expected = runtime().block_on(async {
            let mut leader = start(settings(directories[0].path())).unwrap();
            leader.spawn_tasks();
            leader.ready().await.unwrap();
            let added = leader.handle.members.change(ConfigurationChange::Add(learner));
 added.await.unwrap();
            let mut follower = start(follower_settings.clone()).unwrap();
            follower.spawn_tasks();

            let first = write(&leader, "key", "1").await;
            write(&leader, "other", "1").await;
            let grant = Command::LeaseGrant(LeaseGrantRequest { id: 7, ttl: 60 });
            let granted = leader.handle.propose(Caller::Anonymous, grant);
            granted.await.unwrap();
            rejects_bad_snapshots(&leader, &follower).await;
            send(&leader, &follower).await;
            let old = follower.handle.view();
            let old_frozen = follower.handle.storage.freeze(None).await.unwrap();
            let old_hash = old_frozen.get().unwrap().hash().unwrap();
            assert_eq!(value(&old.mvcc, "key").unwrap().as_deref(), Some("1"));
            assert_eq!(follower.handle.leases.by_expiry().collect::<Vec<_>>(), [LeaseId(7)]);
            assert_eq!(old.membership.members().count(), 2);

            // Watchers receive the events between two snapshots.
            let mut stream = follower.handle.watches().open(&Default::default());
            watch(&stream, "key", 0);
            watch(&stream, "key", first + 3);
            for _ in 0..2 {
                let created = next(&mut stream).await;
                assert!(matches!(created, Delivery::Created { .. }), "{created:?}");
            }
            write(&leader, "key", "2").await;
            write(&leader, "key", "3").await;
            send(&leader, &follower).await;
            let mut told = [0, 0];
            while told != [2, 1] {
                let Delivery::Events(events) = next(&mut stream).await else {
                    panic!("{told:?}, then something else");
                };
                for part in &events.parts {
                    told[part.watch_id as usize] += part.events;
                }
            }
            assert_eq!(value(&old.mvcc, "key").unwrap().as_deref(), Some("1"));

            // Compacted events end them. Old views miss compacted records, frozen ones have
            // everything.
            let last = write(&leader, "key", "4").await;
            let compaction = CompactionRequest {
                revision: write(&leader, "key", "5").await,
                physical: true,
            };
            let compaction = Command::Compaction(compaction);
            let compacted = leader.handle.propose(Caller::Anonymous, compaction);
            compacted.await.unwrap();
            send(&leader, &follower).await;
            for _ in 0..2 {
                let ended = next(&mut stream).await;
                let compact_revision = last + 1;
                assert!(
                    matches!(ended, Delivery::Compacted { compact_revision: at, .. } if at == compact_revision),
                    "{ended:?}"
                );
            }
            stream.cancel(1);
            let canceled = next(&mut stream).await;
            assert!(matches!(canceled, Delivery::Canceled { watch_id: 1, .. }));
            let stale = value(&old.mvcc, "key");
            assert!(matches!(stale, Err(MvccError::Stale)), "{stale:?}");
            assert_eq!(value(&old.mvcc, "other").unwrap().as_deref(), Some("1"));
            assert_eq!(old_frozen.get().unwrap().hash().unwrap(), old_hash);

            assert_eq!(follower.handle.status().role, crate::node::Role::Learner);
            let expected = follower.handle.view();
            for running in [leader, follower] {
                tokio::task::spawn_blocking(move || running.stop())
                    .await
                    .unwrap();
            }
            (expected.applied_index, expected.mvcc.revision())
        });
        // The first runtime's tasks are gone, and with them all that held the database.
        let runtime = runtime();
        let _entered = runtime.enter();
        let restarted = start(follower_settings).unwrap();
        let found = restarted.handle.view();
        assert_eq!(restarted.handle.status().role, crate::node::Role::Learner);
        assert_eq!((found.applied_index, found.mvcc.revision()), expected);
        assert_eq!(value(&found.mvcc, "key").unwrap().as_deref(), Some("5"));
        restarted.stop();
    }

    /// A single member whose checkpoint was edited.
    fn stored(edit: fn(&mut Checkpoint, Member)) -> impl Fn() -> Result<Opened, StartError> {
        let disk: Arc<dyn Disk> = Arc::new(SimulatedDisk::new());
        let reopen = move || open(&disk, &settings(Path::new("/data")));
        let mut opened = reopen().unwrap();
        let machine = &mut opened.state.machine;
        machine.apply(&opened.restored.entries[0], None).unwrap();
        let mut checkpoint = machine.take_checkpoint();
        edit(
            &mut checkpoint,
            Member {
                id: 7,
                ..Member::default()
            },
        );
        opened.store.write(&checkpoint).unwrap();
        reopen
    }

    #[test]
    fn a_stale_configuration_or_membership_is_corrected_once() {
        let stale_configuration = stored(|it, voter| it.buckets.push(voter.row()));
        let stale_membership = stored(|it, mut voter| {
            voter.is_learner = true;
            it.buckets.push(voter.row());
            it.conf_state.voters.push(voter.id);
        });
        for reopen in [stale_configuration, stale_membership] {
            for is_corrected in [true, false] {
                let opened = reopen().unwrap();
                assert_eq!(opened.is_corrected, is_corrected);
                assert_eq!(
                    opened.restored.conf_state.voters,
                    [7, opened.identity.member_id.0]
                );
            }
        }
    }

    #[test]
    fn a_voter_without_a_row_does_not_shrink_the_quorum() {
        let reopen = stored(|it, voter| it.conf_state.voters.push(voter.id));
        let error = reopen().err().unwrap().to_string();
        assert!(error.contains("member 7 is a voter"), "{error}");
    }

    /// Receives and installs a snapshot of etcd. Sets `is_marked` once the log has recorded it.
    fn replace(
        disk: &SimulatedDisk,
        file: &bbolt::File,
        is_marked: &mut bool,
    ) -> Result<(), StartError> {
        let disk: Arc<dyn Disk> = Arc::new(disk.clone());
        let settings = settings(Path::new("/data"));
        let mut opened = open(&disk, &settings)?;
        let importer = opened.store.importer();
        let snapshot = snapshot(applied_index(file).unwrap(), 5, Vec::new());
        let received = Received::import(&importer, file, &snapshot, &settings, &opened.values)?;
        let metadata = snapshot.get_metadata();
        let state = HardState {
            term: 5,
            vote: 0,
            commit: metadata.index,
        };
        let conf_state = metadata.get_conf_state();
        let marked = opened
            .wal
            .append_snapshot(metadata.index, metadata.term, conf_state)
            .and_then(|_| opened.wal.append(Some(&state), &[]))
            .and_then(|_| opened.wal.sync());
        marked.map_err(failed)?;
        *is_marked = true;
        let installed = received.install(&mut opened.store, &opened.values);
        let revision = installed.map_err(failed)?.machine.publish().mvcc.revision();
        assert_eq!(revision, 98);
        Ok(())
    }

    #[test]
    fn the_first_checkpoint_has_the_auth_revision() {
        let disk: Arc<dyn Disk> = Arc::new(SimulatedDisk::new());
        let mut opened = open(&disk, &settings(Path::new("/data"))).unwrap();
        let row = opened.state.machine.take_checkpoint().buckets.remove(0);
        assert_eq!(row.key, "authRevision");
        assert_eq!(row.value.unwrap()[..], 1_u64.to_be_bytes());
    }

    /// The revision after a restart. The state must match the log.
    fn revision(disk: &SimulatedDisk) -> i64 {
        let disk: Arc<dyn Disk> = Arc::new(disk.clone());
        let opened = open(&disk, &settings(Path::new("/data"))).unwrap();
        RaftDriver::new(Config::new(1, 1), opened.restored).unwrap();
        assert!(!opened.store.importer().has_imported().unwrap());
        opened.state.machine.publish().mvcc.revision()
    }

    #[test]
    fn no_power_cut_leaves_a_mixture_of_two_states() {
        let packed: &[u8] = include_bytes!("../../../../storage/src/bbolt/testdata/snapshot.db.gz");
        let mut content = Vec::new();
        flate2::read::GzDecoder::new(packed)
            .read_to_end(&mut content)
            .unwrap();
        let file = bbolt::File::from_bytes("snapshot.db", content.into()).unwrap();
        let member = SimulatedDisk::new();
        assert_eq!(revision(&member), 1);
        let mut found = [0, 0];
        for calls in 0.. {
            let disk = member.fork();
            disk.fail_after(calls, Fault::PowerCut);
            let mut is_marked = false;
            let replaced = replace(&disk, &file, &mut is_marked);
            if disk.calls() <= calls {
                replaced.unwrap();
                disk.fail_never();
                assert_eq!(revision(&disk), 98);
                break;
            }
            // As after a kill, and after a power cut.
            let killed = disk.fork();
            disk.crash(calls);
            for disk in [killed, disk] {
                match revision(&disk) {
                    98 => found[1] += 1,
                    1 if !is_marked => found[0] += 1,
                    other => panic!("call {calls}: revision {other}, marked: {is_marked}"),
                }
            }
        }
        assert!(found[0] > 20 && found[1] > 4, "{found:?}");
    }
}
