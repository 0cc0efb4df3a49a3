//! Data directories of upstream etcd, in the states that they were left in, together with their
//! last responses.
//!
//! `tests/data/upstream-data` has a few of each kind.
//! `ETCD_DIRECTORIES=path cargo test -p etcd-member migration` also runs all below `path`:
//! directories with an `expected.json` and the data of members `m1`, `m2`, ….

mod downgrade;
mod earlier_releases;
mod placed_snapshot;
mod summary;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use super::{FORMER_FILES, Rejection, set_aside};
use crate::node::startup::open::{Opened, open};
use crate::node::{Settings, StartError};
use crate::test_support::settings;
use etcd_base::disk::{Disk, Fault, RealDisk, SimulatedDisk};
use etcd_base::pb::etcdserverpb::RangeRequest;
use etcd_core::machine::Request;
use etcd_datadir::migration::{self, Found};

/// The length without trailing zeros. Compares whole pages first, because files have megabytes of
/// them.
fn used_bytes(content: &[u8]) -> usize {
    let is_used = |page: &[u8]| *page != [0; 4096][..page.len()];
    let pages = content
        .chunks(4096)
        .rposition(is_used)
        .map_or(0, |at| at + 1);
    let content = &content[..content.len().min(pages * 4096)];
    content
        .iter()
        .rposition(|byte| *byte != 0)
        .map_or(0, |at| at + 1)
}

/// Copies a directory, leaving out what is only reserved.
fn copy(from: &Path, to: &Path) {
    let copied = Command::new("cp")
        .args(["-a", "--sparse=always"])
        .args([from, to])
        .status();
    assert!(copied.unwrap().success());
}

fn unpack(packed: &Path, to: &Path) {
    let unpacked = Command::new("tar")
        .arg("-xzf")
        .arg(packed)
        .arg("-C")
        .arg(to)
        .status();
    assert!(unpacked.unwrap().success());
}

fn member_settings(directory: &Path, name: &str) -> Settings {
    let wal_dir = directory.join(format!("{name}.wal"));
    let own = settings(&directory.join(name));
    Settings {
        wal_dir: if wal_dir.exists() {
            wal_dir
        } else {
            own.wal_dir.clone()
        },
        bootstrap: None,
        drops_v2_keys: true,
        wal_segment_bytes: 64_000_000,
        ..own
    }
}

/// Starts a member without threads and applies its whole log.
fn start(settings: &Settings) -> Result<Opened, StartError> {
    loop {
        match start_on(Arc::new(RealDisk), settings) {
            // Processes that other tests start have copies of all locks until they run their
            // program.
            Err(error)
                if ["in use by another", "another etcd is running"]
                    .iter()
                    .any(|text| error.to_string().contains(text)) =>
            {
                std::thread::sleep(Duration::from_millis(10));
            }
            started => return started,
        }
    }
}

fn start_on(disk: Arc<dyn Disk>, settings: &Settings) -> Result<Opened, StartError> {
    let mut opened = open(&disk, settings)?;
    crate::node::messages::RaftDriver::new(
        etcd_core::raft::Config::new(opened.identity.member_id.0, 1),
        opened.restored.clone(),
    )
    .map_err(|error| crate::node::Failure::new("after the start", error))?;
    let applied = opened.state.machine.applied_index();
    let entries = std::mem::take(&mut opened.restored.entries);
    for entry in entries.iter().filter(|entry| entry.index > applied) {
        let request = Request::of_entry(entry);
        opened.state.machine.apply(entry, request).unwrap();
    }
    opened.restored.entries = entries;
    Ok(opened)
}

fn number(value: &Value) -> i64 {
    match value {
        Value::String(text) => text.parse().unwrap(),
        Value::Number(number) => number.as_i64().unwrap(),
        _ => 0,
    }
}

fn texts(value: &Value) -> Vec<String> {
    let texts = value.as_array().into_iter().flatten();
    texts
        .map(|text| text.as_str().unwrap().to_owned())
        .collect()
}

fn base64(bytes: &[u8]) -> String {
    base64::engine::general_purpose::STANDARD.encode(bytes)
}

/// The member's responses about everything but itself, in the form of the recording.
fn responses(opened: &Opened, at_revision: i64) -> Value {
    let machine = &opened.state.machine;
    let state = machine.publish();
    let hash = state.mvcc.hash_kv(at_revision).unwrap().finish().unwrap();
    let range = RangeRequest {
        key: vec![0].into(),
        range_end: vec![0].into(),
        revision: at_revision,
        ..RangeRequest::default()
    };
    let keys = state.mvcc.range(&range).unwrap().kvs;
    let keys = keys.iter().map(|kv| {
        let kv = kv.fields();
        json!([
            base64(&kv.key),
            kv.create_revision,
            kv.mod_revision,
            kv.version
        ])
    });
    let leases = machine.leases().iter().map(|(id, lease)| {
        let keys: BTreeSet<_> = lease.keys.iter().map(|key| base64(key)).collect();
        (format!("{id}"), json!([lease.ttl_seconds, keys]))
    });
    let alarms = state.alarms.list(0).into_iter();
    json!({
        "hash": [hash.hash, hash.compact_revision],
        "keys": keys.collect::<Vec<_>>(),
        "leases": leases.collect::<BTreeMap<_, _>>(),
        "alarms": alarms.map(|alarm| json!([alarm.member_id.to_string(), alarm.alarm])).collect::<Vec<_>>(),
        "users": state.auth.users().map(|user| state.auth.user(user).unwrap().to_vec()).collect::<Vec<_>>(),
        "roles": state.auth.roles().count(),
        "cluster": opened.identity.cluster_id.0.to_string(),
        "version": state.membership.version(),
    })
}

/// The recorded responses, in the form that `responses` returns.
fn recorded(said: &Value) -> Value {
    let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
    let has_keys = said["keys"]["header"].is_object();
    let keys = list(&said["keys"]["kvs"]).into_iter().map(|kv| {
        let [created, modified, version] =
            ["create_revision", "mod_revision", "version"].map(|name| number(&kv[name]));
        json!([kv["key"], created, modified, version])
    });
    let leases = list(&said["leases"]).into_iter().map(|lease| {
        let keys: BTreeSet<_> = texts(&lease["keys"]).into_iter().collect();
        let id = format!("{:x}", number(&lease["ID"]));
        (id, json!([number(&lease["grantedTTL"]), keys]))
    });
    let alarms = list(&said["alarms"]["alarms"]).into_iter().map(|alarm| {
        let kind = ["NONE", "NOSPACE", "CORRUPT"]
            .iter()
            .position(|kind| alarm["alarm"] == **kind);
        json!([alarm["memberID"], kind])
    });
    json!({
        "hash": [said["hashkv"]["hash"], said["hashkv"]["compact_revision"]],
        "keys": has_keys.then(|| keys.collect::<Vec<_>>()),
        "leases": leases.collect::<BTreeMap<_, _>>(),
        "alarms": alarms.collect::<Vec<_>>(),
        "users": list(&said["users"]).iter().map(|user| texts(&user["roles"])).collect::<Vec<_>>(),
        "roles": list(&said["roles"]).len(),
        "cluster": said["status"]["header"]["cluster_id"],
        "version": said["version"]["etcdcluster"],
    })
}

fn members(opened: &Opened) -> Value {
    let membership = &opened.state.machine.publish().membership;
    let member = |member: &etcd_core::membership::Member| {
        json!([
            member.id.to_string(),
            member.name,
            member.peer_urls,
            member.client_urls,
            member.is_learner
        ])
    };
    membership.members().map(member).collect()
}

/// The recorded members, except for those that were removed and not deleted. What a new one
/// publishes may have come later.
fn recorded_members(said: &Value, note: &str) -> Value {
    let members = said["members"]["members"].as_array().unwrap().iter();
    let mut members: Vec<_> = members
        .filter(|member| !note.contains("still in the db") || member["name"] == "m1")
        .collect();
    members.sort_by_key(|member| member["ID"].as_str().unwrap().parse::<u64>().unwrap());
    let member = |member: &&Value| {
        json!([
            member["ID"],
            member["name"].as_str().unwrap_or_default(),
            texts(&member["peerURLs"]),
            texts(&member["clientURLs"]),
            member["isLearner"].as_bool().unwrap_or_default()
        ])
    };
    members.iter().map(member).collect()
}

/// Migrates all members in a directory; returns what is wrong, and how many there were.
fn differences(directory: &Path) -> (Vec<String>, usize) {
    let expected = fs::read(directory.join("expected.json")).unwrap();
    let expected: Value = serde_json::from_slice(&expected).unwrap();
    let mut wrong = Vec::new();
    let names: Vec<_> = ["m1", "m2", "m3"]
        .into_iter()
        .filter(|name| directory.join(name).exists())
        .collect();
    for (place, name) in names.iter().enumerate() {
        let before = expected["before"].as_array().unwrap();
        let has_responded = |said: &&Value| !said["hashkv"]["hash"].is_null();
        let last = before
            .get(place)
            .filter(has_responded)
            .unwrap_or(&before[0]);
        let said = match &expected["again"] {
            Value::Null => last,
            again => again,
        };
        let settings = member_settings(directory, name);
        let mut say = |what: String| wrong.push(format!("{} {name}: {what}", directory.display()));
        let mut opened = match start(&settings) {
            Ok(opened) => opened,
            Err(error) => {
                say(error.to_string());
                continue;
            }
        };
        let revision = number(&said["status"]["header"]["revision"]);
        let found = opened.state.machine.publish().mvcc.revision();
        if found < revision {
            say(format!("revision {found} instead of {revision}"));
            continue;
        }
        let (found, mut recorded) = (responses(&opened, revision), recorded(said));
        for (field, found) in found.as_object().unwrap() {
            let recorded = recorded[field].take();
            // Without a quorum, some requests got no response.
            let has_response = !recorded.is_null() && recorded.get("0").is_none();
            if has_response && *found != recorded {
                say(format!("{field}: {found} instead of {recorded}"));
            }
        }
        let note = expected["note"].as_str().unwrap();
        let (mut found, recorded) = (members(&opened), recorded_members(last, note));
        for (found, recorded) in found
            .as_array_mut()
            .unwrap()
            .iter_mut()
            .zip(recorded.as_array().unwrap())
        {
            if recorded[1] == "" {
                (found[1], found[3]) = (json!(""), json!([]));
            }
        }
        if found != recorded {
            say(format!("members: {found} instead of {recorded}"));
        }
        // The next start finds the same, and etcd's files where they were left.
        let checkpoint = opened.state.machine.take_checkpoint();
        opened.store.write(&checkpoint).unwrap();
        let applied = opened.state.machine.applied_index();
        drop(opened);
        match start(&settings) {
            Ok(again) if again.state.machine.applied_index() == applied => {}
            Ok(_) => say("applied another number of entries after a restart".to_owned()),
            Err(error) => say(format!("restart: {error}")),
        }
        if !settings.member_dir.join(FORMER_FILES).join("db").exists() {
            say("etcd's database is gone".to_owned());
        }
    }
    (wrong, names.len())
}

/// The directories that come with the tests, unpacked.
fn own_directories(to: &Path) -> Vec<PathBuf> {
    let packed = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/data/upstream-data");
    let mut directories = Vec::new();
    for entry in fs::read_dir(packed).unwrap() {
        let path = entry.unwrap().path();
        if let Some(name) = path.to_str().unwrap().strip_suffix(".tar.gz") {
            let directory = to.join(Path::new(name).file_name().unwrap());
            fs::create_dir(&directory).unwrap();
            unpack(&path, &directory);
            directories.push(directory);
        }
    }
    directories.sort();
    directories
}

#[test]
fn a_migrated_member_keeps_its_identity_and_data() {
    let directory = tempfile::tempdir().unwrap();
    let (mut wrong, mut count) = (Vec::new(), 0);
    let mut run = |directory: &Path| {
        let (found, members) = differences(directory);
        wrong.extend(found);
        count += members;
    };
    for own in own_directories(directory.path()) {
        run(&own);
    }
    if let Some(given) = std::env::var_os("ETCD_DIRECTORIES") {
        let found = Command::new("find")
            .arg(given)
            .args(["-name", "expected.json"])
            .output();
        let found = String::from_utf8(found.unwrap().stdout).unwrap();
        for expected in found.lines() {
            let copied = tempfile::tempdir().unwrap();
            copy(
                Path::new(expected).parent().unwrap(),
                &copied.path().join("state"),
            );
            run(&copied.path().join("state"));
        }
    }
    println!("{count} members");
    assert!(
        wrong.is_empty() && count >= 10,
        "{count}: {}",
        wrong.join("\n")
    );
}

/// After a power failure, the end of the log can be missing. etcd 3.5 then loses the next writes.
#[test]
fn a_single_member_migrates_with_a_truncated_wal() {
    for (state, is_alone) in [("etcd-3.5.36-plain", true), ("etcd-3.6.17-upgraded", false)] {
        let directory = tempfile::tempdir().unwrap();
        let packed = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/data/upstream-data");
        unpack(&packed.join(format!("{state}.tar.gz")), directory.path());
        let settings = member_settings(directory.path(), "m1");
        let wal_dir = &settings.wal_dir;
        let start_mark = etcd_storage::wal::valid_snapshots(&RealDisk, wal_dir).unwrap();
        let start_mark = start_mark.iter().max_by_key(|mark| mark.index).unwrap();
        let last = wal_dir.join(RealDisk.names(wal_dir).unwrap().pop().unwrap());
        let whole = fs::read(&last).unwrap();
        let last_entry = || {
            let read = etcd_storage::wal::read(&RealDisk, wal_dir, start_mark).ok()?;
            read.entries.last().map(|entry| entry.index)
        };
        // Cuts off whole records, until some entries are missing.
        let complete = last_entry().unwrap();
        let mut used = (used_bytes(&whole) - 1) / 8 * 8;
        while last_entry().is_none_or(|last| last > complete - 5) {
            used -= 8;
            let mut cut = whole[..used].to_vec();
            cut.resize(used + 4096, 0);
            fs::write(&last, cut).unwrap();
        }
        if is_alone {
            interruptions_leave_a_snap_file(&simulated(directory.path()));
        }
        let started = start(&settings);
        if !is_alone {
            let error = started.err().unwrap().to_string();
            assert!(error.contains("log files are missing"), "{error}");
            continue;
        }
        let hash = |opened: Opened| {
            let view = opened.state.machine.publish().mvcc;
            view.hash_kv(49).unwrap().finish().unwrap().hash
        };
        assert_eq!(hash(started.unwrap()), 344_836_743);
        assert_eq!(hash(start(&settings).unwrap()), 344_836_743);
    }
}

fn interruptions_leave_a_snap_file(member: &SimulatedDisk) {
    let settings = simulated_settings();
    let mut calls = 0;
    loop {
        let disk = member.fork();
        disk.fail_after(calls, Fault::PowerCut);
        drop(start_on(Arc::new(disk.clone()), &settings));
        if disk.calls() <= calls {
            break;
        }
        let killed = disk.fork();
        drop(start_on(Arc::new(killed.clone()), &settings).unwrap());
        let members = migration::snap_file::newest_members(&killed, Path::new("/data/member/snap"));
        assert_eq!(members.len(), 1, "at call {calls}");
        // `make samples` tries each.
        calls += std::env::var_os("ALL_CALLS").map_or(11, |_| 1);
    }
}

/// Names, sizes and times of change of everything in a directory.
fn listing(directory: &Path) -> String {
    let listed = Command::new("find")
        .arg(directory)
        .args(["-printf", "%P %s %T@\n"])
        .output();
    let listed = String::from_utf8(listed.unwrap().stdout).unwrap();
    let mut lines: Vec<_> = listed.lines().filter(|line| !line.is_empty()).collect();
    lines.sort_unstable();
    lines.join("\n")
}

/// Corrupts one file in a way that disks, people and half-finished copies do; returns what was
/// done.
fn corruption(directory: &Path, random: &mut SmallRng) -> String {
    let files = Command::new("find")
        .arg(directory.join("m1"))
        .args(["-type", "f"])
        .output();
    let files = String::from_utf8(files.unwrap().stdout).unwrap();
    let mut files: Vec<_> = files.lines().collect();
    files.sort_unstable();
    let path = Path::new(files[random.random_range(0..files.len())]);
    let name = path.display();
    let content = fs::read(path).unwrap();
    let used = used_bytes(&content).max(1);
    // Pages of etcd's database have no checksums, except for the first two.
    let is_database = path.to_str().unwrap().ends_with("db");
    let checked = if is_database { used.min(8192) } else { used };
    match random.random_range(0..4) {
        0 => {
            fs::remove_file(path).unwrap();
            format!("removed {name}")
        }
        1 => {
            let size = random.random_range(0..=used);
            let file = fs::OpenOptions::new().write(true).open(path).unwrap();
            file.set_len(size as u64).unwrap();
            format!("cut {name} to {size} bytes")
        }
        2 => {
            let at = random.random_range(0..checked);
            let mut content = content;
            content[at] ^= 1 << random.random_range(0..8);
            fs::write(path, content).unwrap();
            format!("flipped a bit at {at} of {name}")
        }
        _ => {
            let to = path.with_extension("bak");
            fs::rename(path, &to).unwrap();
            format!("renamed {name}")
        }
    }
}

#[test]
fn corrupt_data_is_migrated_correctly_or_rejected_unchanged() {
    let seeds: u64 = std::env::var("DAMAGES").map_or(20, |count| count.parse().unwrap());
    let directory = tempfile::tempdir().unwrap();
    let own = own_directories(directory.path());
    let (mut taken, mut rejected) = (0, 0);
    for seed in 0..seeds {
        let mut random = SmallRng::seed_from_u64(seed);
        let from = &own[random.random_range(0..own.len())];
        let copied = tempfile::tempdir().unwrap();
        let state = copied.path().join("state");
        copy(from, &state);
        let what = format!("seed {seed}: {}", corruption(&state, &mut random));
        let settings = member_settings(&state, "m1");
        fs::create_dir_all(settings.member_dir.join("snap")).unwrap();
        let before = listing(&state);
        match start(&settings) {
            Err(error) => {
                assert!(
                    listing(&state) == before,
                    "{what}: {error}\n{before}\n{}",
                    listing(&state)
                );
                rejected += 1;
            }
            Ok(opened) => {
                drop(opened);
                let expected = fs::read(state.join("expected.json")).unwrap();
                let expected: Value = serde_json::from_slice(&expected).unwrap();
                let said = match &expected["again"] {
                    Value::Null => &expected["before"][0],
                    again => again,
                };
                let opened = start(&settings).unwrap();
                let revision = number(&said["hashkv"]["revision"]);
                let mvcc = opened.state.machine.publish().mvcc;
                // Without the end of the log, the last writes are missing as they are in etcd.
                if mvcc.revision() >= revision {
                    let hash = mvcc.hash_kv(revision).unwrap().finish().unwrap().hash;
                    assert_eq!(json!(hash), said["hashkv"]["hash"], "{what}");
                }
                taken += 1;
            }
        }
    }
    println!("{taken} taken over, {rejected} refused");
    assert!(taken > 0 && rejected > 0);
}

/// A member's files on a simulated disk, without the reserved end of its log.
fn simulated(directory: &Path) -> SimulatedDisk {
    let disk = SimulatedDisk::new();
    for path in ["snap/db", "wal/0000000000000000-0000000000000000.wal"] {
        let mut content = fs::read(directory.join("m1/member").join(path)).unwrap();
        // The files are copied for each fault, and most of both is preallocated space.
        let unit = if path.starts_with("wal") {
            512
        } else {
            64 << 10
        };
        content.truncate(used_bytes(&content).next_multiple_of(unit));
        disk.put(&Path::new("/data/member").join(path), &content)
            .unwrap();
    }
    disk
}

/// An etcd that is still stopping, or a full disk, are no reason for a service manager to give up.
#[test]
fn only_permanent_errors_exit_with_status_78() {
    let rejected =
        |rejection: Rejection| matches!(StartError::from(rejection), StartError::Rejected(_));
    let directory = PathBuf::from("/data/member");
    assert!(!rejected(Rejection::InUse(directory.clone())));
    assert!(!rejected(Rejection::Space {
        directory: directory.clone(),
        needed_bytes: 2,
        free_bytes: 1,
    }));
    assert!(rejected(Rejection::IndexMissing(directory)));
}

#[test]
fn an_interrupted_migration_completes_at_the_next_start() {
    let directory = tempfile::tempdir().unwrap();
    unpack(
        &Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("../../tests/data/upstream-data/etcd-3.5.36-plain.tar.gz"),
        directory.path(),
    );
    let member = simulated(directory.path());
    let settings = simulated_settings();
    let hash = |disk: &SimulatedDisk| {
        let opened = start_on(Arc::new(disk.clone()), &settings)?;
        let mvcc = opened.state.machine.publish().mvcc;
        // The fault may also hit the reads of the hash.
        Ok::<_, Box<dyn std::error::Error>>(mvcc.hash_kv(49)?.finish()?.hash)
    };
    for fault in [Fault::PowerCut, Fault::NoSpace] {
        let mut calls = 0;
        loop {
            let disk = member.fork();
            disk.fail_after(calls, fault);
            let first = hash(&disk);
            if disk.calls() <= calls {
                assert_eq!(first.unwrap(), 344_836_743);
                break;
            }
            let killed = disk.fork();
            disk.crash(calls);
            for disk in [killed, disk] {
                assert_eq!(
                    hash(&disk).unwrap(),
                    344_836_743,
                    "{fault:?} at call {calls}"
                );
                let names = disk.names(Path::new("/data/member")).unwrap();
                assert!(
                    names.contains(&FORMER_FILES.to_owned()),
                    "{fault:?} at call {calls}: {names:?}"
                );
            }
            calls += 1;
        }
        assert!(calls > 20, "{calls} calls");
    }
}

#[test]
fn repeated_migrations_keep_the_first_files_and_the_last() {
    let disk = SimulatedDisk::new();
    let member_dir = Path::new("/data/member");
    let take_aside = |content: &[u8]| {
        disk.put(&member_dir.join("snap/db"), content).unwrap();
        set_aside(&disk, member_dir).unwrap();
    };
    for content in [b"first", b"other", b"third"] {
        take_aside(content);
    }
    let names = ["snap", "snap.before-take-over", "snap.before-take-over.2"];
    assert_eq!(disk.names(member_dir).unwrap(), names);
    let content = |name: &str| disk.content(&member_dir.join(name).join("db"));
    assert_eq!(content(names[1]).unwrap(), b"first");
    assert_eq!(content(names[2]).unwrap(), b"third");
}

#[test]
fn only_data_with_v2_keys_needs_the_operators_consent() {
    let directory = tempfile::tempdir().unwrap();
    let mut rejected = Vec::new();
    for state in own_directories(directory.path()) {
        let settings = member_settings(&state, "m1");
        let Ok(Found::Member(member)) =
            migration::read(&RealDisk, &settings.member_dir, &settings.wal_dir)
        else {
            continue;
        };
        if member.check_v2_keys(false).is_err() {
            let before = listing(&state);
            let error = start(&Settings {
                drops_v2_keys: false,
                ..settings
            })
            .err()
            .unwrap();
            assert!(
                matches!(&error, StartError::Rejected(data) if data.to_string().contains("--drop-v2-keys")),
                "{error}"
            );
            assert_eq!(listing(&state), before);
            rejected.push(state.file_name().unwrap().to_owned());
        }
    }
    assert_eq!(rejected, ["etcd-3.4.13-v2"]);
}

fn simulated_settings() -> Settings {
    Settings {
        bootstrap: None,
        drops_v2_keys: true,

        ..settings(Path::new("/data"))
    }
}
