//! Archives of clusters that are restored, and those of an earlier release.

use std::os::unix::fs::{MetadataExt, chown};

use etcd_base::disk::RealDisk;

use super::*;

fn put(member: &Member, key: &str) {
    member.ctl_ok(&["put", key, "value"]);
}

fn keys(archive: &str, arguments: &[&str]) -> String {
    let state = restored(&[], archive, arguments).expect("restored");
    state.into_keys().collect::<Vec<_>>().join(" ")
}

/// Runs an archiver until it has saved a snapshot and `work` is done.
pub(super) fn archiving(member: &Member, directory: &Path, work: impl FnOnce()) {
    let (to, state) = (directory.join("archive"), directory.join("state"));
    fs::create_dir_all(&state).expect("directory");
    let _ = fs::remove_file(state.join("log"));
    let endpoints = [member.endpoint.clone()];
    let running = archiver(&[], &endpoints, to.to_str().expect("path"), &state);
    let log = || fs::read_to_string(state.join("log")).unwrap_or_default();
    until("a snapshot", || log().contains("\nsaved "));
    work();
    stop(running);
}

fn histories(archive: &str) -> Vec<serde_json::Value> {
    let list = etcdutl(&[], &["backup", "list", archive, "-w=json"]).expect("list");
    let list: serde_json::Value = serde_json::from_str(&list).expect("JSON");
    list["histories"].as_array().expect("histories").clone()
}

/// `tests/data/archive/format-1.tar.gz` has what b865dbd wrote: the archive, the archiver's state,
/// and the member's data with one more change.
#[test]
fn an_archive_of_format_1_is_restored_and_continued() {
    let directory = tempfile::tempdir().expect("temporary directory");
    let packed = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/tests/data/archive/format-1.tar.gz"
    );
    let mut tar = Command::new("tar");
    let unpacked = tar
        .args(["-xzf", packed, "-C"])
        .arg(directory.path())
        .status();
    assert!(unpacked.expect("tar").success());
    let archive = format!("--from={}/archive", directory.path().display());
    let has_old_points = || {
        assert_eq!(
            keys(&archive, &["--at=2026-12-25T18:32:35.514Z"]),
            "a/0 a/1 a/2 a/3"
        );
        assert_eq!(keys(&archive, &["--revision=3"]), "a/0 a/1");
        assert_eq!(
            keys(&archive, &["--revision=6", "--timeline=cdf818194e3a8c32-0"]),
            "a/0 a/2 a/3"
        );
    };
    has_old_points();
    assert_eq!(keys(&archive, &[]), "a/0 a/2 a/3 b/1");
    let verified = etcdutl(&[], &["backup", "verify", &archive]).expect("verified");
    assert!(verified.starts_with("restored revision 7 "), "{verified}");
    let stale = etcdutl(&[], &["backup", "verify", &archive, "--max-age=1m"]).expect_err("stale");
    assert!(stale.contains("is the archiver running?"), "{stale}");

    let mut member = Member::start(&[]);
    member.terminate();
    fs::remove_dir_all(member.data_dir()).expect("remove");
    fs::rename(directory.path().join("data"), member.data_dir()).expect("rename");
    member.restart();
    archiving(&member, directory.path(), || put(&member, "new"));
    has_old_points();
    assert_eq!(histories(&archive).len(), 1);
    let error = restored(&[], &archive, &["--at=2026-12-25T18:32:49.112Z"]).expect_err("unknown");
    assert!(error.contains("no archiver was running"), "{error}");
    assert_eq!(
        keys(&archive, &["--revision=8"]),
        "a/0 a/2 a/3 b/1 unarchived"
    );
    assert_eq!(keys(&archive, &[]), "a/0 a/2 a/3 b/1 new unarchived");
    etcdutl(&[], &["backup", "verify", &archive, "--max-age=1h"]).expect("verified");
}

#[test]
fn a_revision_is_not_restored_with_later_roles() {
    let (member, directory) = (Member::start(&[]), tempfile::tempdir().expect("directory"));
    put(&member, "a");
    member.ctl_ok(&["role", "add", "mistake"]);
    archiving(&member, directory.path(), || put(&member, "b"));
    let archive = format!("--from={}/archive", directory.path().display());
    let error = restored(&[], &archive, &["--revision=2"]).expect_err("a later role");
    let (_, advice) = error.split_once("replace --revision with ").expect(&error);
    let (flags, _) = advice.split_once(". ").expect(&error);
    assert_eq!(keys(&archive, &Vec::from_iter(flags.split(' '))), "a");
    assert_eq!(keys(&archive, &["--revision=3"]), "a b");
    // The snapshot's keys are those of its revision.
    member.ctl_ok(&["export", "a", "--revision=2", &archive]);
}

#[test]
fn each_restore_of_the_same_point_starts_a_timeline() {
    let directory = tempfile::tempdir().expect("temporary directory");
    let archive = format!("--from={}/archive", directory.path().display());
    let mut member = Member::start(&[]);
    archiving(&member, directory.path(), || {
        put(&member, "good/1");
        member.ctl_ok(&["del", "good/1"]);
    });
    for (key, bump) in [("abandoned", "0"), ("real", "0"), ("bumped", "auto")] {
        member.terminate();
        fs::remove_dir_all(member.data_dir()).expect("remove");
        let flags = [
            format!("--data-dir={}", member.data_dir().display()),
            format!("--initial-cluster=default=http://{}", member.peer_endpoint),
            format!(
                "--initial-advertise-peer-urls=http://{}",
                member.peer_endpoint
            ),
            format!("--bump-revision={bump}"),
        ];
        let restore = ["snapshot", "restore", &archive, "--revision=2"];
        etcdutl(
            &[],
            &[&restore[..], &flags.each_ref().map(String::as_str)].concat(),
        )
        .expect("restored");
        member.restart();
        archiving(&member, directory.path(), || put(&member, key));
        assert_eq!(keys(&archive, &[]).replace(key, "").trim(), "good/1");
        assert!(keys(&archive, &[]).contains(key));
    }
    let histories = histories(&archive);
    assert_eq!(histories.len(), 4, "{histories:?}");
    for restored in &histories[1..] {
        assert_eq!(restored["parent"]["id"], histories[0]["id"]);
        assert_eq!(restored["parent"]["forkRevision"], 2);
    }
    assert_eq!(histories[3]["highestRevision"], 2_000_000_001);

    // A further member of a cluster that already runs would get another revision than the others.
    let further = |token: &str, flags: &[&str]| {
        let data = tempfile::tempdir().expect("temporary directory");
        let data_dir = format!("--data-dir={}", data.path().display());
        let token = format!("--initial-cluster-token={token}");
        let cluster = "--initial-cluster=default=http://localhost:2380,b=http://localhost:2480";
        let restore = [
            "snapshot",
            "restore",
            &archive,
            "--revision=2",
            &data_dir,
            &token,
            cluster,
        ];
        let printed = etcdutl(&[], &[&restore[..], flags].concat())?;
        let metadata = etcd_storage::wal::metadata(&RealDisk, &data.path().join("member/wal"));
        Ok::<_, String>((printed, metadata.expect("log").cluster_id))
    };
    let (printed, cluster_id) = further("a", &["--bump-revision=0"]).expect("restored");
    assert!(printed.contains(" --bump-revision=0 "), "{printed}");
    let parent = histories[0]["id"].as_str().expect("ID");
    let link = files(&directory.path().join("archive"), ".txt").remove(0);
    assert!(
        link.to_string_lossy()
            .contains(&format!("-parent-{parent}-"))
    );
    let running = directory
        .path()
        .join(format!("archive/{cluster_id}-1-t1.00000001"));
    fs::create_dir(&running).expect("directory");
    fs::copy(&link, running.join(link.file_name().expect("name"))).expect("copy");
    let refused = further("a", &[]).expect_err("a further member");
    assert!(refused.contains("already restored"), "{refused}");
    further("a", &["--bump-revision=auto"]).expect("a replacement");
    further("b", &[]).expect("another cluster");
    fs::remove_dir_all(running).expect("remove");

    let asked = restored(&[], &archive, &["--revision=3"]).expect_err("ambiguous");
    assert_eq!(asked.matches("--timeline=").count(), 3, "{asked}");
    let chain = format!("--chain={}", histories[1]["id"].as_str().expect("ID"));
    assert_eq!(
        keys(&archive, &["--revision=3", &chain]),
        "abandoned good/1"
    );
    let log = etcdutl(&[], &["log", &archive, "--key=", "--prefix"]).expect("log");
    assert_eq!(log.lines().count(), 5, "{log}");
    let history = member.ctl_ok(&["history", "", "--prefix", "--keys-only", &archive]);
    let is_discarded = |line: &&str| line.ends_with("(discarded by a restore of the cluster)");
    let keys = history
        .lines()
        .filter(is_discarded)
        .filter_map(|line| line.split('"').nth(1));
    assert_eq!(
        Vec::from_iter(keys),
        ["good/1", "abandoned", "real"],
        "{history}"
    );

    // A key of an abandoned timeline comes back into the running cluster.
    let online = [
        "restore",
        "--prefix=aband",
        &archive,
        &chain,
        "--revision=3",
        "--yes",
    ];
    member.ctl_ok(&online);
    assert_eq!(member.ctl_ok(&["get", "abandoned"]), "abandoned\nvalue\n");
}

#[test]
fn the_commands_printed_for_other_members_restore_the_same_state() {
    let directory = tempfile::tempdir().expect("temporary directory");
    let member = Member::start(&[]);
    put(&member, "a\x1b[31m\nb");
    let to = format!("{}/my archive", directory.path().display());
    member.ctl_ok(&["snapshot", "archive", &to, "--once"]);
    assert_eq!(files(Path::new(&to), "-kept.db").len(), 1);

    let data = directory.path().join("data");
    fs::create_dir(&data).expect("directory");
    // Only root can change its owner, and only root could leave files there that the service cannot
    // open.
    let _ = chown(&data, Some(2379), Some(2379));
    let cluster = "--initial-cluster=a=http://127.0.0.1:1,b=http://127.0.0.1:2";
    let (from, data_dir) = (
        format!("--from={to}"),
        format!("--data-dir={}", data.display()),
    );
    let own = [
        "--name=a",
        "--initial-advertise-peer-urls=http://127.0.0.1:1",
    ];
    let restore = ["snapshot", "restore", &from, &data_dir, cluster];
    let printed = etcdutl(&[], &[&restore[..], &own].concat()).expect("restored");
    let owner = |path: &Path| path.metadata().expect("metadata").uid();
    assert_eq!(owner(&data.join("member/state.redb")), owner(&data));
    let hash = || {
        etcdutl(
            &[],
            &["hashkv", &format!("{}/member/state.redb", data.display())],
        )
        .expect("hash")
    };
    let first = hash();

    fs::remove_dir_all(&data).expect("remove");
    let command = printed.strip_prefix("# On b:\netcdutl").expect("a command");
    assert!(
        command.contains("--bump-revision=1999999998 ") && command.contains("--name=b "),
        "{command}"
    );
    assert!(command.contains(" --chain="), "{command}");
    let mut shell = Command::new("sh");
    let output = shell
        .args([
            "-c",
            &format!("\"$0\"{command}"),
            env!("CARGO_BIN_EXE_etcdutl"),
        ])
        .output();
    assert!(output.expect("sh").status.success());
    assert_eq!(hash(), first);

    let own_log = [
        "log",
        &format!("--data-dir={}", member.data_dir().display()),
        "--key=a",
        "--prefix",
    ];
    let log = etcdutl(&[], &own_log).expect("log");
    assert!(log.ends_with(", create, a\\x1b[31m\\nb\n"), "{log}");
}

#[test]
fn one_snapshot_fails_with_the_cause() {
    let directory = tempfile::tempdir().expect("temporary directory");
    let mut member = Member::start(&[]);
    member.terminate();
    let to = directory.path().to_str().expect("path");
    let rejected = member
        .etcdctl()
        // The member is stopped, so long timeouts could only delay the failure.
        .args(["--dial-timeout=2s", "--command-timeout=5s"])
        .args(["snapshot", "archive", to, "--once"])
        .capture()
        .into_result()
        .expect_err("no member");
    assert!(rejected.contains("connection refused"), "{rejected}");
}

#[test]
fn an_encrypted_archive_of_d6e76ab_is_restored() {
    let stored = crate::released::d6e76ab();
    let archive = format!("--from={}/archive", stored.path().display());
    let identity = format!("--identity={}/recovery.key", stored.path().display());
    assert_eq!(keys(&archive, &[&identity]), "b c");
    assert_eq!(keys(&archive, &[&identity, "--revision=23"]), "a b c");
}

#[test]
fn a_compressed_archive_of_0_3_0_is_restored() {
    let stored = crate::released::v0_3_0();
    let archive = format!("--from={}/archive", stored.path().display());
    assert_eq!(keys(&archive, &[]), "b c");
    assert_eq!(keys(&archive, &["--revision=4"]), "a b c");
}

#[test]
fn the_archives_of_recorded_releases_are_restored() {
    let own = crate::released::RECORDED.map(|commit| (commit, "archive"));
    for (commit, name) in own.into_iter().chain([("e7c3399c", "upstream-archive")]) {
        let stored = crate::released::unpack(commit);
        let archive = format!("--from={}/{name}", stored.path().display());
        assert_eq!(keys(&archive, &[]), "b c leased", "{commit}");
        assert_eq!(keys(&archive, &["--revision=4"]), "a b c", "{commit}");
        etcdutl(&[], &["backup", "verify", &archive, "--all"]).expect(commit);
    }
}

/// As in an archive of 0.3.0: a host has begun a parallel timeline and is lost, and retention has
/// deleted the other one's log of that time.
#[test]
fn a_parallel_timeline_needs_no_choice_if_a_later_snapshot_has_its_revisions() {
    for is_same_history in [true, false] {
        let [main, fork] = [(); 2].map(|()| tempfile::tempdir().expect("temporary directory"));
        let (member, stranger) = (Member::start(&[]), Member::start(&[]));
        let forked = if is_same_history { &member } else { &stranger };
        archiving(&member, main.path(), || {
            archiving(forked, fork.path(), || put(forked, "early"));
            put(&member, "a");
            put(&member, "b");
        });
        let timeline = |directory: &Path| {
            let snapshot = files(&directory.join("archive"), ".db").remove(0);
            snapshot.parent().expect("timeline").to_owned()
        };
        let (longer, shorter) = (timeline(main.path()), timeline(fork.path()));
        let path = main.path().join("archive");
        let early_files = [".db", ".log.gz"]
            .map(|ending| files(&path, ending))
            .concat();
        let name = longer.file_name().expect("name").to_str().expect("UTF-8");
        let name = format!(
            "{}-t2.00000001",
            name.split_once("-t").expect("generation").0
        );
        // Names have whole seconds, and the timelines must overlap in time.
        std::thread::sleep(std::time::Duration::from_secs(2));
        put(&member, "late");
        fs::remove_file(&early_files[0]).expect("remove");
        archiving(&member, main.path(), || {});
        let last = files(&path, ".log.gz").into_iter().max();
        for log in early_files[1..]
            .iter()
            .filter(|it| Some(*it) != last.as_ref())
        {
            let _ = fs::remove_file(log);
        }
        fs::rename(shorter, longer.with_file_name(name)).expect("rename");

        let archive = format!("--from={}/archive", main.path().display());
        let verified = etcdutl(&[], &["backup", "verify", &archive]);
        if is_same_history {
            verified.expect("verified");
            assert_eq!(keys(&archive, &[]), "a b early late");
        } else {
            assert!(verified.expect_err("ambiguous").contains("choose with"));
        }
    }
}

#[test]
fn the_retention_is_shortened_only_on_request() {
    let (directory, member) = (
        tempfile::tempdir().expect("temporary directory"),
        Member::start(&[]),
    );
    archiving(&member, directory.path(), || {});
    let path = directory.path().join("archive");
    let snapshot = files(&path, ".db").remove(0);
    let name = snapshot.file_name().expect("name").to_str().expect("UTF-8");
    let old = |year: u32| snapshot.with_file_name(format!("etcd-{year}0101{}", &name[13..]));
    for year in 2001..2004 {
        fs::copy(&snapshot, old(year)).expect("copy");
    }
    let from = format!("--from={}", path.display());
    let retention =
        |flags: &[&str]| etcdutl(&[], &[&["backup", "retention", &from], flags].concat());
    let shorten = [
        "--keep-hourly=1",
        "--keep-daily=0",
        "--keep-weekly=3",
        "--dry-run",
    ];
    let preview = retention(&shorten).expect("dry run");
    assert!(
        preview.contains("etcd-2001") && !preview.contains("etcd-2002"),
        "{preview}"
    );
    assert!(
        retention(&[])
            .expect("shown")
            .contains("keeps 24 hourly, 7 daily and 5 weekly")
    );
    assert!(
        retention(&["--keep-weekly=6"])
            .expect_err("longer")
            .contains("only shortens")
    );
    retention(&shorten[..3]).expect("shortened");
    assert!(!old(2001).exists() && old(2002).exists());
    assert!(
        retention(&[])
            .expect("shown")
            .contains("keeps 1 hourly, 0 daily and 3 weekly")
    );
}

#[test]
fn a_later_snapshot_of_the_same_entry_gives_the_same_restore_id() {
    let directory = tempfile::tempdir().expect("temporary directory");
    let location = directory.path().join("archive");
    let member = Member::start(&[]);
    archiving(&member, directory.path(), || put(&member, "key"));
    let restore_id = |name: &str| {
        let data = directory.path().join(name);
        let [from, data_dir] = [("from", &location), ("data-dir", &data)]
            .map(|(flag, path)| format!("--{flag}={}", path.display()));
        etcdutl(&[], &["snapshot", "restore", &from, &data_dir]).expect("restored");
        let metadata = etcd_storage::wal::metadata(&RealDisk, &data.join("member/wal"));
        metadata.expect("log").restore_id
    };
    let replayed = restore_id("first");
    member.ctl_ok(&[
        "snapshot",
        "archive",
        location.to_str().expect("path"),
        "--once",
    ]);
    assert_eq!(restore_id("second"), replayed);
}
