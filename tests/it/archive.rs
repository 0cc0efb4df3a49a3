//! An archive restores the state of any moment, whatever failed while it was written.

mod changes;
mod encryption;
mod object_store;
mod providers;
mod timelines;
mod upstream;

use std::collections::BTreeMap;
use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use etcd_base::pb::KeyValueFields;
use etcd_base::pb::etcdserverpb as pb;
use etcd_harness::{Capture, Member, Running, until};
use etcd_storage::bbolt::File;
use jiff::Timestamp;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use pb::kv_client::KvClient;
use prost::Message as _;
use rand::seq::IteratorRandom;
use tonic::transport::Endpoint;

/// Keys that are written to again and again.
const KEYS: usize = 20;
/// Writes between two faults.
const WRITES: usize = 150;
/// Moments that are restored; `MOMENTS` sets another number.
const MOMENTS: usize = 3;
/// The archive trusts the timestamp of a change that commits faster than this.
const SLOW_COMMIT_MILLISECONDS: i64 = 250;
/// A restore to a time may lack uncertain changes that were made this shortly before it.
const TOLERANCE_MILLISECONDS: i64 = 1000;

/// An acknowledged change.
#[derive(Clone, Debug)]
struct Change {
    revision: i64,
    key: String,
    /// `None`: deleted.
    value: Option<String>,
    /// When it was requested, and when it was acknowledged, in milliseconds since 1970.
    begun: i64,
    done: i64,
}

type State = BTreeMap<String, String>;

/// Writes until told to stop, and returns what was acknowledged.
async fn write(
    endpoints: Vec<String>,
    stop: Arc<AtomicBool>,
    count: Arc<AtomicUsize>,
) -> Vec<Change> {
    let mut changes = Vec::new();
    let mut client = None;
    let mut first_attempt = None;
    for attempt in 0_usize.. {
        let number = changes.len();
        // A write without a response may or may not have been applied, so it is retried.
        if stop.load(Ordering::Relaxed) && first_attempt.is_none() {
            break;
        }
        if client.is_none() {
            let endpoint = format!("http://{}", endpoints[attempt % endpoints.len()]);
            let endpoint = Endpoint::from_shared(endpoint).expect("endpoint");
            client = endpoint.connect().await.ok().map(KvClient::new);
        }
        let Some(kv) = &mut client else {
            tokio::time::sleep(Duration::from_millis(20)).await;
            continue;
        };
        let key = format!("k{}", number * 7 % KEYS);
        let value = (number / KEYS % 4 != 3).then(|| format!("value {number}"));
        let begun = *first_attempt.get_or_insert_with(|| Timestamp::now().as_millisecond());
        let revision = match &value {
            Some(value) => {
                let put = pb::PutRequest {
                    key: key.clone().into(),
                    value: value.clone().into(),
                    ..pb::PutRequest::default()
                };
                kv.put(put)
                    .await
                    .map(|response| response.into_inner().header)
            }
            None => {
                let delete = pb::DeleteRangeRequest {
                    key: key.clone().into(),
                    ..pb::DeleteRangeRequest::default()
                };
                let response = kv.delete_range(delete).await;
                response.map(|response| response.into_inner().header)
            }
        };
        match revision {
            Ok(header) => {
                first_attempt = None;
                changes.push(Change {
                    revision: header.expect("header").revision,
                    key,
                    value,
                    begun,
                    done: Timestamp::now().as_millisecond(),
                });
                count.fetch_add(1, Ordering::Relaxed);
            }
            Err(_) => client = None,
        }
        tokio::time::sleep(Duration::from_millis(3)).await;
    }
    changes
}

/// Variables of processes.
type Variables<'a> = [(&'a str, &'a str)];

/// Inherits no settings of an object store, which could lead it to a real one.
fn command(program: &str, variables: &Variables<'_>) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os() {
        let has = |prefix| name.to_string_lossy().starts_with(prefix);
        if ["AWS_", "GOOGLE_", "AZURE_"].into_iter().any(has) {
            command.env_remove(name);
        }
    }
    command.envs(variables.iter().copied());
    command
}

fn archiver(variables: &Variables<'_>, endpoints: &[String], to: &str, scratch: &Path) -> Child {
    archiver_with(variables, endpoints, &[to], scratch)
}

fn archiver_with(
    variables: &Variables<'_>,
    endpoints: &[String],
    arguments: &[&str],
    scratch: &Path,
) -> Child {
    let log = fs::File::options()
        .append(true)
        .create(true)
        .open(scratch.join("log"));
    command(env!("CARGO_BIN_EXE_etcdctl"), variables)
        .args(["snapshot", "archive"])
        .args(arguments)
        .arg(format!("--endpoints={}", endpoints.join(",")))
        .env("STATE_DIRECTORY", scratch)
        .env("ETCD_BACKUP_ALLOW_UNENCRYPTED", "true")
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(log.expect("log"))
        .spawn()
        .expect("etcdctl")
}

fn stop(mut archiver: Child) {
    kill(Pid::from_raw(archiver.id() as i32), Signal::SIGTERM).expect("signal");
    assert!(archiver.wait().expect("wait").success());
}

pub fn files(directory: &Path, ending: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for chain in fs::read_dir(directory).into_iter().flatten().flatten() {
        let files = fs::read_dir(chain.path()).into_iter().flatten().flatten();
        found.extend(
            files
                .map(|file| file.path())
                .filter(|path| path.to_string_lossy().ends_with(ending)),
        );
    }
    found.sort();
    found
}

fn etcdutl(variables: &Variables<'_>, arguments: &[&str]) -> Result<String, String> {
    command(env!("CARGO_BIN_EXE_etcdutl"), variables)
        .args(arguments)
        .capture()
        .into_result()
}

/// The keys and values in a directory restored for etcd.
fn state(data_dir: &Path) -> State {
    let mut content = Vec::new();
    let mut file = fs::File::open(data_dir.join("member/snap/db")).expect("database");
    file.read_to_end(&mut content).expect("database");
    let file = File::from_bytes("db", content.into()).expect("database");
    let bucket = file.find_bucket("key").expect("database").expect("keys");
    let mut rows = file.rows(&bucket);
    let mut state = State::new();
    while let Some((revision, record)) = rows.next().expect("database") {
        let pair = KeyValueFields::decode(record).expect("record");
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).expect("text");
        if revision.last() == Some(&b't') {
            state.remove(&text(&pair.key))
        } else {
            state.insert(text(&pair.key), text(&pair.value))
        };
    }
    // The record that raises the revision has no key.
    state.remove("");
    state
}

/// Restores the state that the arguments name.
fn restored(variables: &Variables<'_>, archive: &str, arguments: &[&str]) -> Result<State, String> {
    let directory = tempfile::tempdir().expect("temporary directory");
    let data_dir = directory.path().join("data");
    let data_flag = format!("--data-dir={}", data_dir.display());
    let restore = [
        "snapshot",
        "restore",
        "--format=go",
        archive,
        data_flag.as_str(),
    ];
    etcdutl(variables, &[&restore[..], arguments].concat())?;
    Ok(state(&data_dir))
}

/// The state after the first changes.
fn model(changes: &[Change]) -> State {
    let mut state = State::new();
    for change in changes {
        match &change.value {
            Some(value) => state.insert(change.key.clone(), value.clone()),
            None => state.remove(&change.key),
        };
    }
    state
}

#[test]
fn an_archiver_survives_a_store_outage_before_its_first_upload() {
    let member = Member::start(&[]);
    let endpoints = [member.endpoint.clone()];
    let directory = tempfile::tempdir().expect("temporary directory");
    let (to, scratch) = (
        directory.path().join("archive"),
        directory.path().join("scratch"),
    );
    fs::create_dir(&scratch).expect("directory");
    let place_text = to.to_str().expect("path");
    let mut first = archiver(&[], &endpoints, place_text, &scratch);
    until("a first snapshot", || !files(&to, ".db").is_empty());
    first.kill().expect("kill");
    let _ = first.wait();
    fs::rename(&to, directory.path().join("away")).expect("rename");
    std::os::unix::fs::symlink(&to, &to).expect("link");
    let again = archiver(&[], &endpoints, place_text, &scratch);
    member.ctl_ok(&["put", "a", "b"]);
    until("a change that waits", || {
        !files(&scratch.join("queue"), ".log.gz").is_empty()
    });
    stop(again);
}

#[test]
fn every_moment_is_restored_as_it_was_acknowledged() {
    let mut members = Member::cluster(3, &[]);
    let endpoints: Vec<_> = members
        .iter()
        .map(|member| member.endpoint.clone())
        .collect();
    let directory = tempfile::tempdir().expect("temporary directory");
    let place = |name: &str| {
        let path = directory.path().join(name);
        fs::create_dir(&path).expect("directory");
        path
    };
    let (to, scratch, other_scratch) = (place("archive"), place("scratch"), place("other"));
    let place_text = to.to_str().expect("path");
    let mut first = archiver(&[], &endpoints[..1], place_text, &scratch);
    let second = archiver(&[], &endpoints, place_text, &other_scratch);
    // Of the same second and revision, they are one file.
    let has_saved = |scratch: &Path| {
        fs::read_to_string(scratch.join("log")).is_ok_and(|log| log.contains("\nsaved "))
    };
    // An archiver that starts late joins the other's timeline, and needs no snapshot of its own.
    let has_joined = |scratch: &Path| {
        let last_sent = fs::read_to_string(scratch.join("queue/last-sent")).unwrap_or_default();
        let timeline = last_sent.split_once('/').map(|it| to.join(it.0));
        let snapshots = files(&to, ".db");
        snapshots
            .iter()
            .any(|it| it.parent() == timeline.as_deref())
    };
    until("first snapshots", || {
        [&scratch, &other_scratch]
            .iter()
            .all(|it| has_saved(it) || has_joined(it))
    });
    // Their names have whole seconds, and none is earlier than what is in the snapshot.
    std::thread::sleep(Duration::from_secs(1));

    let runtime = tokio::runtime::Runtime::new().expect("runtime");
    let (stopped, count) = (
        Arc::new(AtomicBool::default()),
        Arc::new(AtomicUsize::default()),
    );
    let writer = runtime.spawn(write(endpoints.clone(), stopped.clone(), count.clone()));
    let more = || {
        let before = count.load(Ordering::Relaxed);
        until("writes", || {
            count.load(Ordering::Relaxed) >= before + WRITES
        });
    };
    more();
    // An archiver resumes where it stopped.
    first.kill().expect("kill");
    let _ = first.wait();
    more();
    let mut first = archiver(&[], &endpoints[..1], place_text, &scratch);
    // It also survives the member that it listens to.
    members[0].kill();
    more();
    members[0].restart();
    more();
    // The store is unavailable: its path does not exist.
    let away = directory.path().join("away");
    fs::rename(&to, &away).expect("rename");
    std::os::unix::fs::symlink(&to, &to).expect("link");
    more();
    until("changes that wait", || {
        !files(&scratch.join("queue"), ".log.gz").is_empty()
    });
    // They outlast the archiver, which resumes after them.
    first.kill().expect("kill");
    let _ = first.wait();
    let first = archiver(&[], &endpoints[..1], place_text, &scratch);
    let waiting = files(&scratch.join("queue"), ".log.gz").len();
    more();
    until("more that waits", || {
        files(&scratch.join("queue"), ".log.gz").len() > waiting
    });
    fs::remove_file(&to).expect("remove");
    fs::rename(&away, &to).expect("rename");
    kill(Pid::from_raw(first.id() as i32), Signal::SIGHUP).expect("signal");
    until("a snapshot to keep", || !files(&to, "-kept.db").is_empty());
    more();
    stopped.store(true, Ordering::Relaxed);
    let changes = runtime.block_on(writer).expect("writer");
    let archive = format!("--from={}", to.display());
    let last = changes.last().expect("changes");
    until("the last change", || {
        let log = etcdutl(&[], &["log", &archive, &format!("--key={}", last.key)]);
        log.is_ok_and(|log| log.contains(&format!("{}, 20", last.revision)))
    });
    stop(first);
    stop(second);

    let list = etcdutl(&[], &["backup", "list", &archive, "-w=json"]).expect("list");
    let list: serde_json::Value = serde_json::from_str(&list).expect("JSON");
    let windows = &list["histories"][0]["stretches"];
    assert_eq!(windows.as_array().map(Vec::len), Some(1), "{list}");
    let verified = etcdutl(&[], &["backup", "verify", &archive]).expect("verified");
    assert!(
        verified.contains("all equal") && !verified.contains("; 0 of"),
        "{verified}"
    );

    // Between two concurrent changes, there is no moment to compare.
    let is_clear =
        |pair: &[Change]| pair[1].revision == pair[0].revision + 1 && pair[1].begun > pair[0].done;
    let clear = (1..changes.len()).filter(|at| is_clear(&changes[at - 1..=*at]));
    let moments = std::env::var("MOMENTS")
        .ok()
        .and_then(|count| count.parse().ok());
    let moments = clear.sample(&mut rand::rng(), moments.unwrap_or(MOMENTS));
    assert!(!moments.is_empty());
    for at in moments {
        let change = &changes[at - 1];
        let time = Timestamp::from_millisecond(change.done).expect("time");
        let expected = model(&changes[..at]);
        let found = restored(&[], &archive, &[&format!("--at={time}")]).expect("restored");
        // The timestamp of a change that commits slowly is implausible. Its interval may then end
        // after the target, and the restore stops before it.
        let is_uncertain = |it: &Change| {
            it.done - it.begun >= SLOW_COMMIT_MILLISECONDS
                && change.done - it.done <= TOLERANCE_MILLISECONDS
        };
        let mut ends = (0..at).filter(|end| is_uncertain(&changes[*end]));
        if !ends.any(|end| found == model(&changes[..end])) {
            let recent = &changes[at.saturating_sub(5)..at];
            assert_eq!(found, expected, "at {time}, after {recent:?}");
        }
        let found = restored(&[], &archive, &[&format!("--revision={}", change.revision)]);
        assert_eq!(found.expect("restored"), expected, "after {change:?}");
    }
    assert_eq!(
        restored(&[], &archive, &[]).expect("restored"),
        model(&changes)
    );

    let early = restored(&[], &archive, &["--at=2020-01-01"]).expect_err("too early");
    assert!(
        early.contains("there is no snapshot before the recovery target; it has 20"),
        "{early}"
    );
    let late = restored(&[], &archive, &["--at=2999-01-01"]).expect_err("too late");
    assert!(late.contains("is in the future"), "{late}");
    let never = restored(&[], &archive, &["--revision=999999"]).expect_err("no such revision");
    assert!(
        never.contains("revision 999999 is not in the archive"),
        "{never}"
    );

    // The archive also records who changed a key.
    let log = etcdutl(&[], &["log", &archive, "--key=k0"]).expect("log");
    let revisions: Vec<_> = changes.iter().filter(|it| it.key == "k0").collect();
    let in_log = |change: &&&Change| log.contains(&format!("{}, 20", change.revision));
    assert_eq!(
        revisions.iter().filter(in_log).count(),
        revisions.len(),
        "{log}"
    );

    // A member's own log says the same, while it runs.
    let data_dir = format!("--data-dir={}", members[1].data_dir().display());
    let own = etcdutl(&[], &["log", &data_dir, "--key=k0"]).expect("log");
    assert_eq!(own, log);

    // A truncated file is skipped only if the other archiver has the same entries.
    let logs = files(&to, ".log.gz");
    let cut = logs.last().expect("log files");
    let content = fs::read(cut).expect("file");
    fs::write(cut, &content[..content.len() / 2]).expect("write");
    fs::write(to.join("notes.txt"), "mine").expect("write");
    match restored(&[], &archive, &[]) {
        Ok(found) => assert_eq!(found, model(&changes)),
        Err(rejected) => assert!(rejected.contains("lacks entry"), "{rejected}"),
    }
    let list = etcdutl(&[], &["backup", "list", &archive, "-w=json"]).expect("list");
    assert!(
        list.contains(r#"{"path":"notes.txt","reason":"is not a file of the archive"}"#),
        "{list}"
    );
}
