//! Restores recovery points of an archive of format 1 that begins with a snapshot of etcd.

use std::sync::atomic::{AtomicBool, Ordering};

use prost::Message;

use super::*;
use etcd_archive::{Archive, Keyring, LogName, SnapshotName, TimelineId, index_and_revision, pack};
use etcd_base::pb::archivepb::{Batch, KnownHash, LogFile};
use etcd_base::pb::etcdserverpb::{LeaseGrantRequest, PutRequest, RequestHeader};
use etcd_base::pb::raftpb::Entry;
use etcd_base::types::RestoreId;
use etcd_core::machine::{Command, Request};

const TIMELINE: TimelineId = TimelineId {
    generation: 0,
    nonce: 0,
    cluster_id: ClusterId(0xa),
    restore_id: RestoreId(0),
};

/// A time within an hour.
fn at(minute: i64) -> jiff::Timestamp {
    let hour: jiff::Timestamp = "2020-02-02T10:00:00Z".parse().unwrap();
    hour + jiff::SignedDuration::from_mins(minute)
}

fn put(key: &str, lease: i64) -> Command {
    Command::Put(PutRequest {
        key: key.to_owned().into(),
        value: "value".into(),
        lease,
        ..PutRequest::default()
    })
}

/// An archive in `$/archive`, written by hand.
struct Written {
    directory: TempDir,
    /// Last entry in the snapshot.
    index: u64,
    /// What log files record of the cluster.
    hashes: Vec<KnownHash>,
}

impl Written {
    fn new() -> Self {
        let directory = directory_with("snap.db", &unpack(SNAPSHOT));
        let (index, revision) = index_and_revision(&directory.path().join("snap.db")).unwrap();
        assert_eq!(revision, 98);
        let this = Self {
            directory,
            index,
            hashes: Vec::new(),
        };
        this.snapshot(0, 0, &unpack(SNAPSHOT));
        this
    }

    fn write(&self, name: &str, content: &[u8]) {
        let path = self.directory.path().join("archive").join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }

    /// `offset`: number of entries behind the first snapshot.
    fn snapshot(&self, minute: i64, offset: u64, content: &[u8]) {
        let name = SnapshotName {
            timeline: TIMELINE,
            proof: None,
            keys: None,
            time: at(minute),
            revision: 98 + offset as i64,
            index: self.index + offset,
            is_kept: false,
        };
        self.write(&name.to_string(), content);
    }

    /// Requests of one minute each.
    fn log(&self, offset: u64, minute: i64, requests: Vec<Command>) {
        let first_index = self.index + 1 + offset;
        let entries = (first_index..).zip(minute..).zip(requests);
        let entries = entries.map(|((index, minute), command)| {
            let header = RequestHeader {
                time_milliseconds: at(minute).as_millisecond() as u64,
                ..RequestHeader::default()
            };
            let data = Request { header, command }.to_data();
            let entry = Entry {
                term: 9,
                index,
                data,
                ..Entry::default()
            };
            entry.encode_to_vec().into()
        });
        let entries: Vec<Bytes> = entries.collect();
        let name = LogName {
            timeline: TIMELINE,
            proof: None,
            keys: None,
            time: at(minute + entries.len() as i64 - 1),
            first_index,
            last_index: first_index + entries.len() as u64 - 1,
        };
        let file = LogFile {
            cluster_id: TIMELINE.cluster_id.0,
            first_index,
            batches: vec![Batch {
                received_milliseconds: at(60).as_millisecond() as u64,
                entries,
                ..Batch::default()
            }],
            hashes: self.hashes.clone(),
            ..LogFile::default()
        };
        self.write(&name.to_string(), &pack(&file).unwrap());
    }

    /// Revision and number of keys after a restore.
    fn restore(&self, flags: &str) -> Result<(i64, usize), String> {
        let target = self.directory.path().join("restored");
        let _ = fs::remove_dir_all(&target);
        let bump = if flags.contains("--bump-revision") {
            ""
        } else {
            "--bump-revision=0"
        };
        let line = format!(
            "snapshot restore --format=go --from=$/archive --data-dir=$/restored {flags} {bump}"
        );
        let line = Vec::from_iter(line.split_whitespace()).join(" ");
        let restored = call(&self.directory, &line);
        restored.map_err(|failure| failure.message.unwrap_or_default())?;
        assert_eq!(
            RealDisk.names(&target.join("member")).unwrap(),
            ["snap", "wal"]
        );
        let status = status_of_file(&open(&target.join("member/snap/db"))).unwrap();
        Ok((status.revision, status.keys))
    }
}

#[test]
fn a_recovery_point_is_restored_from_an_upstream_snapshot_and_the_log() {
    let archive = Written::new();
    let grant = Command::LeaseGrant(LeaseGrantRequest { id: 7, ttl: 5 });
    archive.log(
        0,
        1,
        vec![grant, put("new/a", 7), put("new/b", 0), put("new/a", 7)],
    );
    assert_eq!(archive.restore("--at=2020-02-02T10:00:30Z"), Ok((98, 18)));
    assert_eq!(archive.restore("--at=2020-02-02T10:02:00Z"), Ok((99, 19)));
    assert_eq!(archive.restore("--revision=100"), Ok((100, 20)));
    // Minutes after the lease was granted for seconds.
    assert_eq!(archive.restore(""), Ok((101, 20)));
    let bumped = archive.restore("--revision=99 --bump-revision=100 --mark-compacted");
    assert_eq!(bumped.map(|(revision, _)| revision), Ok(199));

    // A snapshot that is truncated or empty is skipped.
    archive.snapshot(3, 3, &unpack(SNAPSHOT)[..40_000]);
    archive.snapshot(3, 4, b"");
    assert_eq!(archive.restore(""), Ok((101, 20)));
    assert_eq!(archive.restore("--at=2020-02-02T10:03:30Z"), Ok((100, 20)));

    let early = archive.restore("--at=2020-02-02T09:59:59Z").unwrap_err();
    assert!(
        early.starts_with("there is no snapshot before the recovery target; it has 2020-02-0"),
        "{early}"
    );
    let late = archive.restore("--at=2020-02-02T10:05:00Z").unwrap_err();
    assert!(late.contains("its timeline ends earlier"), "{late}");
    for empty in ["--at=", "--revision=0"] {
        let rejected = archive.restore(empty).unwrap_err();
        assert!(rejected.contains("leave it out"), "{rejected}");
    }
    let both = archive.restore("--at=now --revision=5").unwrap_err();
    assert!(both.contains("mutually exclusive"), "{both}");
}

#[test]
fn a_replayed_database_is_equivalent_to_a_restored_snapshot() {
    let archive = Written::new();
    archive.log(0, 1, vec![put("new/a", 0), put("new/b", 0)]);
    assert_eq!(archive.restore(""), Ok((100, 20)));
    let restore_id = |directory: &str| {
        let log = archive.directory.path().join(directory).join("member/wal");
        etcd_storage::wal::metadata(&RealDisk, &log)
            .unwrap()
            .restore_id
    };
    let replayed = restore_id("restored");
    assert_eq!(archive.restore("--index=111"), Ok((98, 18)));
    assert_ne!(restore_id("restored"), replayed);
    assert_eq!(archive.restore(""), Ok((100, 20)));
    let line = "snapshot restore --from=$/archive --data-dir=$/native --name=new \
                --initial-cluster=new=http://new:2380 --initial-advertise-peer-urls=http://new:2380";
    let line = line.split_whitespace().collect::<Vec<_>>().join(" ");
    for (flags, revision) in [
        (" --bump-revision=0", 100),
        (" --bump-revision=50 --mark-compacted", 150),
        ("", 2_000_000_000),
    ] {
        call(&archive.directory, &format!("{line}{flags}")).unwrap();
        // Members that were restored in either way form one cluster.
        assert_eq!(
            restore_id("native") == restore_id("restored"),
            revision == 100
        );
        let data = archive.directory.path().join("native");
        let member = data.join("member");
        let mut names = RealDisk.names(&member).unwrap();
        names.sort();
        assert_eq!(names, ["snap", "state.redb", "wal"]);
        let disk: Arc<dyn Disk> = Arc::new(RealDisk);
        let opened = etcd_member::node::open(&disk, &settings(&data)).unwrap();
        let view = opened.state.machine.publish();
        let members: Vec<_> = view.membership.members().collect();
        assert_eq!(
            (members.len(), &members[0].peer_urls[0][..]),
            (1, "http://new:2380")
        );
        assert_eq!(view.mvcc.revision(), revision);
        drop((opened, view));
        fs::remove_dir_all(&data).unwrap();
    }
}

#[test]
fn a_restore_across_a_gap_fails() {
    let archive = Written::new();
    archive.log(0, 1, vec![put("a1", 0), put("a2", 0)]);
    archive.log(3, 4, vec![put("a4", 0)]);
    assert_eq!(archive.restore("--at=2020-02-02T10:01:30Z"), Ok((99, 19)));
    for flags in ["--at=2020-02-02T10:04:00Z", "--revision=102", ""] {
        let rejected = archive.restore(flags).unwrap_err();
        let missing = format!("lacks entry {}", archive.index + 3);
        let names_nearest = rejected.contains("is revision 100 at 2020-02-0");
        assert!(rejected.contains(&missing) && names_nearest, "{rejected}");
        let accepted = archive.restore(format!("{flags} --accept-earlier").trim());
        assert_eq!(accepted, Ok((100, 20)));
    }
    // The file of another archiver closes it.
    archive.log(1, 2, vec![put("a2", 0), put("a3", 0), put("a4", 0)]);
    assert_eq!(archive.restore("--revision=102"), Ok((102, 22)));
}

#[test]
fn a_truncated_last_file_fails_the_restore_and_the_verification() {
    let archive = Written::new();
    archive.log(0, 1, vec![put("a1", 0)]);
    let verify = || call(&archive.directory, "backup verify --from=$/archive");
    let rejected = verify().unwrap_err().message.unwrap();
    assert!(rejected.contains("no cluster hash"), "{rejected}");

    let (first, last) = (archive.index + 2, archive.index + 3);
    let name = format!("a-0/etcd-20200202T100300Z-entries{first}-{last}.log.gz");
    archive.write(&name, b"\x1f\x8b");
    for flags in ["", "--at=2020-02-02T10:02:00Z"] {
        let rejected = archive.restore(flags).unwrap_err();
        assert!(rejected.contains("lacks entry"), "{rejected}");
    }
    let rejected = verify().unwrap_err().message.unwrap();
    assert!(rejected.contains("is truncated or damaged"), "{rejected}");
}

#[test]
fn a_verification_starts_over_and_succeeds_if_retention_deletes_a_snapshot() {
    static HAS_RESTARTED: AtomicBool = AtomicBool::new(false);
    let mut written = Written::new();
    let root = written.directory.path().join("archive");
    let mut files = fs::read_dir(root.join(TIMELINE.to_string())).unwrap();
    let expired = files.next().unwrap().unwrap().path();
    written.snapshot(1, 0, &unpack(SNAPSHOT));
    written.hashes.push(KnownHash {
        hash: HASH,
        revision: 98,
        compact_revision: 40,
    });
    written.log(0, 2, vec![put("a1", 0)]);
    etcd_member::test_support::runtime().block_on(async {
        let notice = Arc::new(|_: &str| {});
        let storage = etcd_archive::storage::open(root.to_str().unwrap(), &[], notice).unwrap();
        let warn = |text: &str| {
            let is_restart = text.ends_with("verifying the remaining files");
            HAS_RESTARTED.fetch_or(is_restart, Ordering::Relaxed);
        };
        let archive = Archive::open(storage, Keyring::default(), warn)
            .await
            .unwrap();
        fs::remove_file(&expired).unwrap();
        let verified = etcd_archive::verify(&archive, None, written.directory.path());
        let verified = verified.await.unwrap();
        assert_eq!((verified.revision, verified.hashes), (99, 1));
    });
    assert!(HAS_RESTARTED.load(Ordering::Relaxed));
}

#[test]
fn two_histories_in_one_directory_of_format_1_are_rejected() {
    let archive = Written::new();
    archive.snapshot(-30, 40, &unpack(SNAPSHOT));
    let rejected = archive.restore("").unwrap_err();
    assert!(rejected.contains("files of two timelines"), "{rejected}");
}

#[test]
fn the_revision_exceeds_the_archive_or_the_bump_is_rejected() {
    let archive = Written::new();
    archive.log(0, 1, vec![put("a1", 0), put("a2", 0), put("a3", 0)]);
    let revision = |bump: &str| {
        let restored = archive.restore(&format!("--revision=99 --bump-revision={bump}"));
        restored.map(|(revision, _)| revision)
    };
    assert_eq!(revision("auto"), Ok(2_000_000_000));
    assert_eq!(revision("3 --mark-compacted"), Ok(102));
    let rejected = revision("2 --mark-compacted").unwrap_err();
    assert!(
        rejected.contains("may have seen revision 101"),
        "{rejected}"
    );
}
