//! Runs the commands on files of etcd 3.7.1 (see `bbolt/testdata/README.md`). Hashes are from its
//! own etcdutl.

use std::fs::{self, Permissions};
use std::io::Read;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, chown, symlink};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use tempfile::TempDir;

use super::database::{self, Database};
use super::edited::{Edited, write_file};
use super::status::{SnapshotStatus, status_of_file, status_of_path};
use super::{PROGRAM, bootstrap, diagnosis, hashkv, restore};
use crate::progress::Shown;
use etcd_base::disk::{Disk, Fault, RealDisk, SimulatedDisk};
use etcd_base::types::{ClusterId, MemberId};
use etcd_cli::exit::Failure;
use etcd_core::membership::ConfigurationChange;
use etcd_member::node::{StartError, UnusableData};
use etcd_member::test_support::settings;
use etcd_storage::bbolt::File;
use etcd_storage::store::{Bucket, BucketWrite, Mark, PAGE_CACHE_BYTES, Store, Unfinished};
use etcd_storage::wal::{self, WalSnapshot};

mod archived;
mod combinations;
mod rejections;
mod rewrite;

const SNAPSHOT: &[u8] = include_bytes!("../../../storage/src/bbolt/testdata/snapshot.db.gz");
const STOPPED: &[u8] = include_bytes!("../../../storage/src/bbolt/testdata/stopped.db.gz");
/// HashKV of the snapshot at its last revision, 98.
const HASH: u32 = 1_363_779_293;
/// HashKV of the snapshot after a restore that raised the revision by 100.
const RAISED_HASH: u32 = 47_319_270;

fn unpack(packed: &[u8]) -> Vec<u8> {
    let mut content = Vec::new();
    flate2::read::GzDecoder::new(packed)
        .read_to_end(&mut content)
        .unwrap();
    content
}

fn directory_with(name: &str, content: &[u8]) -> TempDir {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join(name), content).unwrap();
    directory
}

/// Runs the program; `$` in an argument stands for the directory.
fn call(directory: &TempDir, line: &str) -> Result<(), Failure> {
    let root = directory.path().to_str().unwrap();
    let words = format!("etcdutl {line}").replace('$', root);
    PROGRAM.run(
        words
            .split(' ')
            .map(|word| word.as_bytes().to_vec())
            .collect(),
    )
}

fn error(directory: &TempDir, line: &str) -> (u8, String) {
    let failure = call(directory, line).unwrap_err();
    let root = directory.path().to_str().unwrap();
    (
        failure.code,
        failure.message.unwrap_or_default().replace(root, "$"),
    )
}

fn open(path: &Path) -> File {
    File::open(&RealDisk, path).unwrap()
}

fn hash(path: &Path) -> (u32, i64, i64) {
    let source = if database::is_native(path) {
        Database::Native(Box::new(Store::open_copy(&RealDisk, path).unwrap()))
    } else {
        database::open_upstream(path, None).unwrap()
    };
    let hash = hashkv::hash(source, 0).unwrap();
    (hash.hash, hash.revision, hash.compact_revision)
}

fn check_log(directory: &Path, cluster: u64, own: u64, members: usize) {
    let snapshots = wal::valid_snapshots(&RealDisk, directory).unwrap();
    let last = snapshots.last().unwrap();
    assert_eq!((last.index, last.term), (members as u64, 1));
    let log = wal::read(&RealDisk, directory, &WalSnapshot::default()).unwrap();
    assert_eq!(log.metadata.cluster_id, ClusterId(cluster));
    assert_eq!(log.metadata.node_id, MemberId(own));
    let voters: Vec<_> = log
        .entries
        .iter()
        .map(
            |entry| match ConfigurationChange::decode(&entry.data).unwrap() {
                (0, ConfigurationChange::Add(member)) => member.id,
                other => panic!("{other:?}"),
            },
        )
        .collect();
    assert_eq!(voters, last.conf_state.as_ref().unwrap().voters);
    assert_eq!(log.hard_state.vote, voters[0]);
    assert_eq!(
        (log.hard_state.commit, log.hard_state.term),
        (members as u64, 1)
    );
}

#[test]
fn snapshot_status_matches_upstream() {
    let directory = directory_with("snap.db", &unpack(SNAPSHOT));
    let status = status_of_file(&open(&directory.path().join("snap.db"))).unwrap();
    assert_eq!(
        status,
        SnapshotStatus {
            hash: 0xeeac_e22d,
            revision: 98,
            keys: 18,
            bytes: 61_440,
            version: "3.7.0".to_owned(),
        }
    );
    assert_eq!(hash(&directory.path().join("snap.db")), (HASH, 98, 40));
}

#[test]
fn invalid_snapshots_are_rejected_with_upstream_errors() {
    let directory = directory_with("junk", &b"junk".repeat(4096));
    fs::write(directory.path().join("empty"), b"").unwrap();
    fs::write(directory.path().join("short"), b"xxxxxxxxxx").unwrap();
    for (line, code, message) in [
        (
            "snapshot status",
            128,
            "snapshot status requires exactly one argument",
        ),
        (
            "snapshot status $/none",
            1,
            "stat $/none: no such file or directory",
        ),
        (
            "snapshot restore $/none --data-dir $/d",
            1,
            "open $/none: no such file or directory",
        ),
        (
            "snapshot restore $/short --data-dir $/d",
            1,
            "$/short is text, perhaps an error message that was saved instead of a snapshot",
        ),
        (
            "snapshot restore $/junk --data-dir $/d",
            1,
            "$/junk is text, perhaps an error message that was saved instead of a snapshot",
        ),
        (
            "snapshot restore $/junk --mark-compacted",
            128,
            "--mark-compacted required if --revision-bump > 0",
        ),
        (
            "snapshot restore $/junk --data-dir $",
            1,
            "data-dir \"$\" not empty or could not be read",
        ),
        (
            "snapshot restore $/junk --data-dir $/e --wal-dir $",
            1,
            "wal-dir \"$\" exists",
        ),
        ("hashkv $/none", 1, "stat $/none: no such file or directory"),
        (
            "defrag --data-dir $/none",
            1,
            "Failed to defragment etcd data[$/none] (stat $/none/member/snap/db: no such file or directory)",
        ),
    ] {
        assert_eq!(
            error(&directory, line),
            (code, message.to_owned()),
            "{line}"
        );
    }
    let (code, message) = error(&directory, "defrag");
    assert_eq!(code, 1);
    let again = "required flag(s) \"data-dir\" not set";
    assert!(message.starts_with(again) && message.ends_with(&format!("\n\nError: {again}")));
}

#[test]
fn a_snapshot_with_any_byte_changed_is_rejected() {
    // As small as possible: all its buckets are empty.
    let directory = directory_with("etcd.db", &unpack(SNAPSHOT));
    let etcds = open(&directory.path().join("etcd.db"));
    let mut edited = Edited::new(&etcds).unwrap();
    Bucket::ALL
        .into_iter()
        .for_each(|bucket| edited.empty(bucket));
    let path = directory.path().join("small.db");
    write_file(&edited, &path).unwrap();
    let mut content = fs::read(&path).unwrap();
    content.truncate(8192);
    content.extend(aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, &content).as_ref());
    fs::write(&path, &content).unwrap();
    restore::check_sha256(&path, false, &Shown::nothing()).unwrap();
    let file = fs::OpenOptions::new().write(true).open(&path).unwrap();
    for (at, byte) in content.iter().enumerate() {
        file.write_all_at(&[byte ^ (1 << (at % 8))], at as u64)
            .unwrap();
        let rejected = restore::check_sha256(&path, false, &Shown::nothing())
            .unwrap_err()
            .to_string();
        assert!(
            rejected.starts_with("expected sha256 ["),
            "byte {at}: {rejected}"
        );
        file.write_all_at(&[*byte], at as u64).unwrap();
    }
}

#[test]
fn a_snapshot_with_a_changed_byte_has_no_status() {
    let mut content = unpack(SNAPSHOT);
    let directory = directory_with("snap.db", &content);
    let path = directory.path().join("snap.db");
    let status = status_of_path(&path).unwrap();
    let file = fs::OpenOptions::new().write(true).open(&path).unwrap();
    // With a prime step, different positions in the pages and the checksum are covered.
    for (at, byte) in content.iter().enumerate().rev().step_by(97) {
        file.write_all_at(&[byte ^ (1 << (at % 8))], at as u64)
            .unwrap();
        assert!(status_of_path(&path).is_err(), "byte {at}");
        file.write_all_at(&[*byte], at as u64).unwrap();
    }
    // A copied database of a member has no checksum.
    content.truncate(status.bytes as usize);
    fs::write(&path, &content).unwrap();
    assert_eq!(status_of_path(&path).unwrap(), status);
    // One of the two meta pages is sufficient, so only the checksum shows that the other is
    // corrupt.
    let line = format!("snapshot status {}", path.display());
    content = unpack(SNAPSHOT);
    content[20] ^= 1;
    fs::write(&path, &content).unwrap();
    let (code, message) = error(&directory, &line);
    let head = "snapshot file integrity check failed. 1 errors found.\nexpected sha256 [";
    assert!(code == 1 && message.starts_with(head), "{message}");
}

/// Root runs the tool on the directory of a service that could not start with a database of root.
#[test]
fn a_rewritten_database_keeps_owner_mode_and_place() {
    let directory = directory_with("snap.db", &unpack(SNAPSHOT));
    let own = directory.path().metadata().unwrap();
    let uid = if own.uid() == 0 { 4711 } else { own.uid() };
    for format in ["native", "go"] {
        let restored =
            format!("snapshot restore $/snap.db --format={format} --data-dir $/{format}");
        call(&directory, &restored).unwrap();
        let link = directory.path().join(format).join("member/snap/db");
        let elsewhere = directory.path().join(format!("disk-{format}"));
        fs::create_dir(&elsewhere).unwrap();
        let database = elsewhere.join(link.file_name().unwrap());
        fs::rename(&link, &database).unwrap();
        symlink(&database, &link).unwrap();
        chown(&database, Some(uid), None).unwrap();
        fs::set_permissions(&database, Permissions::from_mode(0o640)).unwrap();
        let before = database.metadata().unwrap();
        call(&directory, &format!("defrag --data-dir $/{format}")).unwrap();
        let after = database.metadata().unwrap();
        assert_ne!(before.ino(), after.ino(), "{format}: not rewritten");
        assert_eq!(
            (after.uid(), after.mode() & 0o777),
            (uid, 0o640),
            "{format}"
        );
        assert!(link.is_symlink(), "{format}: the link was replaced");
    }
}

/// What people have in their backup directories besides snapshots.
#[test]
fn a_file_of_another_format_is_diagnosed_with_a_remedy() {
    let whole = unpack(SNAPSHOT);
    let directory = directory_with("whole", &whole);
    let put = |name: &str, content: &[u8]| fs::write(directory.path().join(name), content).unwrap();
    put("gz", SNAPSHOT);
    put("zst", b"\x28\xb5\x2f\xfd\x04\0");
    put("xz", b"\xfd7zXZ\0\0\x04");
    put("empty", b"");
    put("zeros", &[0; 10_000]);
    put("text", b"<html>404 not found</html>\n");
    put("other", b"\x7fELF\x02\x01");
    put("cut", &whole[..whole.len() / 2]);
    put("zip", &[b"PK\x03\x04", &whole[..]].concat());
    put("cut-early", &whole[..30]);
    put("cut-late", &whole[..whole.len() - 3]);
    put("no-checksum", &whole[..whole.len() - 32]);
    fs::create_dir(directory.path().join("dir")).unwrap();
    call(&directory, "snapshot restore $/whole --data-dir $/member").unwrap();
    let native = directory.path().join("member/member/snap/db");
    let rejection = diagnosis::check(&native, true).unwrap_err().to_string();
    assert!(rejection.contains("--skip-hash-check"), "{rejection}");
    for (name, what) in [
        (
            "gz",
            "is compressed with gzip: unpack it first (`gzip -dc FILE >snapshot.db`)",
        ),
        ("xz", "is compressed with xz"),
        (
            "zip",
            "is a zip archive: extract the snapshot first (`unzip FILE`)",
        ),
        ("empty", "is empty"),
        ("zeros", "begins with zeros"),
        ("text", "is text, perhaps an error message"),
        ("other", "is not an etcd snapshot"),
        ("cut", "is truncated or damaged"),
        ("cut-early", "is truncated or damaged"),
        ("dir", "is a directory: specify the snapshot file in it"),
    ] {
        let head = format!("invalid database: $/{name} {what}");
        for (command, expected) in [("snapshot status", 1), ("hashkv", 2)] {
            let (code, message) = error(&directory, &format!("{command} $/{name}"));
            assert!(code == expected && message.starts_with(&head), "{message}");
        }
    }
    for (command, what) in [
        ("snapshot status", "$/zst is truncated or damaged (zstd: "),
        ("hashkv", "$/zst is compressed with zstd: unpack it first"),
    ] {
        let (_, message) = error(&directory, &format!("{command} $/zst"));
        assert!(message.contains(what), "{message}");
    }
    for name in ["cut-late", "no-checksum"] {
        let path = directory.path().join(name);
        diagnosis::check(&path, false).unwrap();
        let missing = diagnosis::check(&path, true).unwrap_err().to_string();
        assert!(missing.contains("has no trailing checksum"), "{missing}");
    }
    diagnosis::check(&directory.path().join("whole"), true).unwrap();
}

/// The revision with which a member starts.
fn start(disk: &SimulatedDisk) -> Result<i64, StartError> {
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    let opened = etcd_member::node::open(&disk, &settings(Path::new("/data")))?;
    Ok(opened.state.machine.publish().mvcc.revision())
}

/// Runs the restore on a simulated disk. Also returns whether it got as far as marking the
/// directory.
fn restore_on(disk: &SimulatedDisk, file: &File) -> (Result<(), String>, bool) {
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    let member_dir = Path::new("/data/member");
    let new_cluster =
        bootstrap::new_cluster("default", DEFAULT_CLUSTER, "etcd-cluster", DEFAULT_URL);
    let _mark = match Unfinished::mark(disk.clone(), member_dir) {
        Ok(mark) => mark,
        Err(error) => return (Err(error.to_string()), false),
    };
    let restored = restore::remove_remains(&*disk, member_dir).and_then(|()| {
        let member = restore::NewMember {
            new_cluster: &new_cluster.unwrap(),
            bumped: &Default::default(),
            origin: None,
            member_dir,
            wal_dir: &member_dir.join("wal"),
            wal_options: SMALL_WAL,
            disable_auth: true,
        };
        member.write(file, || Ok(()), &disk)
    });
    if restored.is_err() {
        let _ = restore::remove_remains(&*disk, member_dir);
    } else {
        let _ = etcd_storage::store::move_into_place(&*disk, member_dir);
    }
    (restored.map_err(|error| error.to_string()), true)
}

/// A simulated disk holds and copies every reserved byte.
pub(crate) const SMALL_WAL: etcd_storage::wal::Options = etcd_storage::wal::Options {
    segment_bytes: 256 << 10,
    sync: true,
};
const DEFAULT_URL: &str = "http://localhost:2380";
const DEFAULT_CLUSTER: &str = "default=http://localhost:2380";

/// The process is killed, or the power, space or disk fails, at any call.
#[test]
fn no_interruption_of_a_restore_ends_in_an_empty_cluster() {
    let file = File::from_bytes("snap.db", unpack(SNAPSHOT).into()).unwrap();
    for fault in [Fault::PowerCut, Fault::NoSpace, Fault::InputOutput] {
        let mut calls = 0;
        loop {
            let disk = SimulatedDisk::new();
            disk.fail_after(calls, fault);
            let (restored, marked) = restore_on(&disk, &file);
            if disk.calls() <= calls {
                disk.fail_never();
                assert_eq!((restored, start(&disk).unwrap()), (Ok(()), 98));
                break;
            }
            // A fork of the disk has everything that was written, as after a kill.
            let mut after = vec![disk.fork()];
            if fault == Fault::PowerCut {
                disk.crash(calls);
                after.push(disk.fork());
            }
            for disk in after {
                match start(&disk.fork()) {
                    Ok(98) => {}
                    Ok(1) if !marked => {}
                    Err(StartError::Rejected(UnusableData::InterruptedRestore { .. })) => {}
                    other => panic!("{fault:?} at call {calls}: {other:?}, {restored:?}"),
                }
                // The command rejects the directory of a complete member.
                if Unfinished::find(&disk, Path::new("/data/member")).unwrap() == Mark::Native {
                    assert_eq!(start(&disk).unwrap(), 98, "call {calls}");
                    continue;
                }
                let (again, _) = restore_on(&disk, &file);
                assert_eq!((again, start(&disk).unwrap()), (Ok(()), 98), "call {calls}");
            }
            // An attempt ends in the same way whichever call fails.
            calls += if fault == Fault::PowerCut { 1 } else { 6 };
        }
        assert!(calls > 50, "{calls} calls");
    }
}

#[test]
fn an_interrupted_first_start_can_be_repeated() {
    let mut calls = 0;
    loop {
        let disk = SimulatedDisk::new();
        disk.fail_after(calls, Fault::PowerCut);
        let started = start(&disk);
        if disk.calls() <= calls {
            assert_eq!(started.unwrap(), 1);
            break;
        }
        disk.crash(calls);
        let again = start(&disk);
        assert!(matches!(again, Ok(1)), "call {calls}: {again:?}");
        calls += 1;
    }
    assert!(calls > 20, "{calls} calls");
}

/// If either is missing, the member must not start.
#[test]
fn a_member_without_its_log_or_its_database_is_not_a_new_one() {
    let file = File::from_bytes("snap.db", unpack(SNAPSHOT).into()).unwrap();
    let restored = SimulatedDisk::new();
    restore_on(&restored, &file).0.unwrap();
    let bootstrapped = SimulatedDisk::new();
    start(&bootstrapped).unwrap();
    for (disk, lost, text) in [
        (
            &restored,
            "wal",
            "the log directory /data/member/wal is missing",
        ),
        (
            &bootstrapped,
            "wal",
            "the log directory /data/member/wal is missing",
        ),
        (&restored, "snap/db", "/data/member/snap/db is missing"),
    ] {
        let disk = disk.fork();
        let path = Path::new("/data/member").join(lost);
        let _ = disk.remove_file(&path);
        let _ = disk.remove_dir_all(&path);
        let error = start(&disk).unwrap_err().to_string();
        assert!(error.contains(text), "{error}");
    }
}

#[test]
fn a_restore_that_fails_leaves_a_mark_and_can_be_repeated() {
    let mut content = unpack(SNAPSHOT);
    content[20_000] ^= 1;
    let directory = directory_with("snap.db", &content);
    let in_data = |data: &str| {
        let member = directory.path().join(data).join("member");
        let names = |path: &Path| RealDisk.names(path).unwrap();
        assert_eq!(names(&member), ["snap"]);
        assert_eq!(names(&member.join("snap")), ["db"]);
        let settings = settings(&directory.path().join(data));
        let disk: Arc<dyn Disk> = Arc::new(RealDisk);
        let rejected = etcd_member::node::open(&disk, &settings)
            .map(drop)
            .unwrap_err();
        assert!(matches!(
            &rejected,
            StartError::Rejected(UnusableData::InterruptedRestore { .. })
        ));
    };
    for format in ["go", "native"] {
        let flags = format!("--data-dir $/{format} --format {format} --disable-auth");
        let line = format!("snapshot restore $/snap.db {flags}");
        let (code, message) = error(&directory, &line);
        assert!(code == 1 && message.starts_with("expected sha256 ["));
        in_data(format);
        // The checksum matches the corrupt file, so the corruption must be detected in the pages.
        let root = u64::from_le_bytes(content[32..40].try_into().unwrap()) as usize;
        let mut worse = content.clone();
        worse[root * 4096 + 8] = 0xff;
        fs::write(directory.path().join("worse.db"), worse).unwrap();
        let line = format!("snapshot restore $/worse.db {flags} --skip-hash-check");
        assert_eq!(error(&directory, &line).0, 1);
        in_data(format);
        fs::write(directory.path().join("good.db"), unpack(SNAPSHOT)).unwrap();
        call(&directory, &format!("snapshot restore $/good.db {flags}")).unwrap();
    }
    // No attempt was made.
    error(&directory, "snapshot restore $/none.db --data-dir $/none");
    assert!(!directory.path().join("none").exists());
}

#[test]
fn a_restore_keeps_users_and_by_default_authentication() {
    let directory = directory_with("open.db", &unpack(SNAPSHOT));
    let file = open(&directory.path().join("open.db"));
    let mut edited = Edited::new(&file).unwrap();
    edited.write(BucketWrite {
        bucket: Bucket::Auth,
        key: "authEnabled".into(),
        value: Some(Bytes::from_static(&[1])),
    });
    write_file(&edited, &directory.path().join("snap.db")).unwrap();
    let restore = "snapshot restore $/snap.db --skip-hash-check --data-dir";
    for (flags, is_enabled) in [("$/d", true), ("$/open --disable-auth", false)] {
        call(&directory, &format!("{restore} {flags}")).unwrap();
        let data = flags.trim_start_matches("$/").split(' ').next().unwrap();
        let disk: Arc<dyn Disk> = Arc::new(RealDisk);
        let opened =
            etcd_member::node::open(&disk, &settings(&directory.path().join(data))).unwrap();
        let auth = opened.state.machine.publish().auth;
        assert_eq!(auth.is_enabled(), is_enabled, "{flags}");
        assert!(auth.users().next().is_some());
    }
    call(
        &directory,
        &format!("{restore} $/go --format=go --disable-auth"),
    )
    .unwrap();
    let file = open(&directory.path().join("go/member/snap/db"));
    let bucket = file.find_bucket(Bucket::Auth.name()).unwrap().unwrap();
    let mut rows = file.rows_from(&bucket, b"authEnabled");
    let (key, value) = rows.next().unwrap().unwrap();
    assert_eq!(key, b"authEnabled");
    assert_eq!(value, [0]);
}

#[test]
fn a_member_is_restored_in_the_upstream_format() {
    let directory = directory_with("snap.db", &unpack(SNAPSHOT));
    call(
        &directory,
        "snapshot restore $/snap.db --data-dir $/d --format=go",
    )
    .unwrap();
    let member = directory.path().join("d/member");
    let status = status_of_file(&open(&member.join("snap/db"))).unwrap();
    assert_eq!((status.revision, status.keys), (98, 18));
    assert_eq!(hash(&member.join("snap/db")), (HASH, 98, 40));
    check_log(
        &member.join("wal"),
        0xcdf8_1819_4e3a_8c32,
        0x8e9e_05c5_2164_694d,
        1,
    );
    let names = RealDisk.names(&member.join("snap")).unwrap();
    assert_eq!(names, ["0000000000000001-0000000000000001.snap", "db"]);
    let again = error(
        &directory,
        "snapshot restore $/snap.db --data-dir $/d --format=go",
    );
    assert_eq!(again.1, "data-dir \"$/d\" not empty or could not be read");
}

#[test]
fn a_member_is_restored_in_the_native_format() {
    let directory = directory_with("snap.db", &unpack(SNAPSHOT));
    let cluster = "m1=http://127.0.0.1:14380,m2=http://127.0.0.1:14480";
    call(
        &directory,
        &format!(
            "snapshot restore $/snap.db --data-dir $/d --wal-dir $/w --name m1 --initial-cluster {cluster} \
             --initial-advertise-peer-urls http://127.0.0.1:14380 --initial-cluster-token tok"
        ),
    )
    .unwrap();
    let member = directory.path().join("d/member");
    assert_eq!(hash(&member.join("state.redb")), (HASH, 98, 40));
    check_log(
        &directory.path().join("w"),
        0x1a2b_3721_fca2_5145,
        0xbc53_e075_30e1_ef02,
        2,
    );
    let (_, loaded) = Store::open(Arc::new(RealDisk), &member, PAGE_CACHE_BYTES).unwrap();
    assert_eq!((loaded.applied_index, loaded.applied_term), (2, 1));
    assert_eq!(
        loaded.conf_state.voters,
        [0xbc53_e075_30e1_ef02, 0xfdae_3988_0710_fef8]
    );
    let members = loaded
        .buckets
        .iter()
        .filter(|row| row.bucket == Bucket::Members);
    let ids: Vec<_> = members
        .map(|row| String::from_utf8_lossy(&row.key).into_owned())
        .collect();
    assert_eq!(ids, ["bc53e07530e1ef02", "fdae39880710fef8"]);
}

#[test]
fn a_raised_revision_hashes_as_in_etcd_in_either_format() {
    let directory = directory_with("snap.db", &unpack(SNAPSHOT));
    for (format, database) in [("go", "snap/db"), ("native", "state.redb")] {
        call(
            &directory,
            &format!(
                "snapshot restore $/snap.db --data-dir $/{format} --format {format} \
                 --bump-revision 100 --mark-compacted"
            ),
        )
        .unwrap();
        let database = directory.path().join(format).join("member").join(database);
        assert_eq!(hash(&database), (RAISED_HASH, 198, 198), "{format}");
    }
    let go = status_of_file(&open(&directory.path().join("go/member/snap/db"))).unwrap();
    assert_eq!((go.revision, go.keys), (198, 19));
}

#[test]
fn defragmentation_keeps_every_row_and_releases_space() {
    let directory = tempfile::tempdir().unwrap();
    let database = directory.path().join("d/member/snap/db");
    fs::create_dir_all(database.parent().unwrap()).unwrap();
    fs::write(&database, unpack(STOPPED)).unwrap();
    let before = status_of_file(&open(&database)).unwrap();
    call(&directory, "defrag --data-dir $/d").unwrap();
    let after = status_of_file(&open(&database)).unwrap();
    assert_eq!(after.hash, before.hash);
    assert!(after.bytes < before.bytes);
    assert_eq!(open(&database).pages_in_use().unwrap() * 4096, after.bytes);

    fs::write(directory.path().join("snap.db"), unpack(SNAPSHOT)).unwrap();
    call(&directory, "snapshot restore $/snap.db --data-dir $/ours").unwrap();
    let database = directory.path().join("ours/member/snap/db");
    call(&directory, "defrag --data-dir $/ours").unwrap();
    assert_eq!(hash(&database), (HASH, 98, 40));

    // It may be on another disk, under another name.
    let moved = directory.path().join("n1.redb");
    fs::rename(&database, &moved).unwrap();
    std::os::unix::fs::symlink(&moved, &database).unwrap();
    call(&directory, "defrag --data-dir $/ours").unwrap();
    assert!(database.is_symlink());
    assert_eq!(hash(&database), (HASH, 98, 40));
}

#[test]
fn migration_changes_the_version_and_nothing_else() {
    let directory = directory_with("snap.db", &unpack(SNAPSHOT));
    call(
        &directory,
        "snapshot restore $/snap.db --data-dir $/d --format=go",
    )
    .unwrap();
    let database = directory.path().join("d/member/snap/db");
    for (target, version) in [
        ("3.6", "3.6.0"),
        ("3.5", ""),
        ("3.7", "3.7.0"),
        ("3.7", "3.7.0"),
    ] {
        call(
            &directory,
            &format!("migrate --data-dir $/d --target-version {target}"),
        )
        .unwrap();
        assert_eq!(status_of_file(&open(&database)).unwrap().version, version);
        assert_eq!(hash(&database), (HASH, 98, 40));
    }
    let to_next = "migrate --data-dir $/d --target-version 3.8";
    let rejected = "cannot create migration plan: version \"3.8.0\" is not supported";
    assert_eq!(error(&directory, to_next), (1, rejected.to_owned()));
    call(&directory, &format!("{to_next} --force")).unwrap();
    assert_eq!(status_of_file(&open(&database)).unwrap().version, "3.8.0");
}

#[test]
fn migrating_native_data_fails_with_advice() {
    let directory = directory_with("snap.db", &unpack(SNAPSHOT));
    call(&directory, "snapshot restore $/snap.db --data-dir $/d").unwrap();
    call(&directory, "migrate --data-dir $/d --target-version 3.7").unwrap();
    let (code, message) = error(&directory, "migrate --data-dir $/d --target-version 3.6");
    assert_eq!(code, 1);
    assert!(message.ends_with("--to=3.6"), "{message}");
}

#[test]
fn an_invalid_cluster_is_rejected_with_upstream_errors() {
    let directory = tempfile::tempdir().unwrap();
    for (flags, message) in [
        (
            "--name m1",
            "couldn't find local name \"m1\" in the initial cluster configuration",
        ),
        (
            "--initial-cluster bad",
            "URL scheme must be http, https, unix, or unixs: ",
        ),
        (
            "--initial-advertise-peer-urls bad",
            "URL scheme must be http, https, unix, or unixs: bad",
        ),
        (
            "--initial-cluster default=http://127.0.0.1:1",
            "--initial-cluster has default=http://127.0.0.1:1 but missing from \
             --initial-advertise-peer-urls=http://localhost:2380 \
             (resolved urls: \"http://localhost:2380\" != \"http://127.0.0.1:1\")",
        ),
        (
            "--initial-cluster default=http://a:1,default=http://b:1",
            "--initial-cluster has default=http://a:1,default=http://b:1 but missing from \
             --initial-advertise-peer-urls=http://localhost:2380 \
             (len([\"http://localhost:2380\"]) != len([\"http://a:1\" \"http://b:1\"]))",
        ),
        (
            "--initial-cluster default=http://localhost:2380,b=http://localhost:2380",
            "initial cluster b=http://localhost:2380,default=http://localhost:2380 has duplicate url",
        ),
    ] {
        let line = format!("snapshot restore $/none --data-dir $/d {flags}");
        assert_eq!(error(&directory, &line), (1, message.to_owned()), "{flags}");
    }
}

#[test]
fn waiting_for_a_locked_database_times_out() {
    let directory = directory_with("db", &unpack(STOPPED));
    let held = database::open_upstream(&directory.path().join("db"), None);
    assert_eq!(
        error(&directory, "hashkv $/db --timeout 1ms"),
        (2, "$/db is in use: stop its etcd first".to_owned())
    );
    drop(held);
    call(&directory, "hashkv $/db --timeout 1ms").unwrap();
}
