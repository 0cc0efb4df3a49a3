//! `etcdctl restore`: keys of a running member come back from its history or from a snapshot file.

use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use etcd_harness::{Capture, Member};
use jiff::Timestamp;
use serde_json::Value;

fn command(member: &Member, line: &str) -> Command {
    let mut command = member.etcdctl();
    command.args(line.split(' '));
    command
}

/// Whether it succeeded, its output and its errors.
pub fn run(member: &Member, line: &str) -> (bool, String, String) {
    let captured = command(member, line).capture();
    (captured.is_success, captured.stdout, captured.stderr)
}

#[track_caller]
pub fn ok(member: &Member, line: &str) -> String {
    let (succeeded, out, errors) = run(member, line);
    assert!(succeeded, "{line}: {out}{errors}");
    out
}

/// Returns the output.
#[track_caller]
pub fn fails(member: &Member, line: &str, expected: &str) -> String {
    let (succeeded, out, errors) = run(member, line);
    assert!(
        !succeeded && errors.contains(expected),
        "{line}: {out}{errors}"
    );
    out
}

pub fn json(text: &str) -> Value {
    text.parse().expect("JSON")
}

pub fn revision(member: &Member) -> i64 {
    let header = &json(&ok(member, "get x -w json"))["header"];
    header["revision"].as_i64().expect("revision")
}

/// A time that shares its millisecond with no change before or after this call.
pub fn now() -> Timestamp {
    std::thread::sleep(Duration::from_millis(2));
    let now = Timestamp::now();
    std::thread::sleep(Duration::from_millis(2));
    now
}

#[test]
fn a_deleted_prefix_is_restored_by_time_beside_other_writes_and_after_a_crash() {
    let mut member = Member::start(&[]);
    let is_over = AtomicBool::new(false);
    let (first, second) = std::thread::scope(|scope| {
        scope.spawn(|| {
            for _ in (0..1000).take_while(|_| !is_over.load(Ordering::Relaxed)) {
                ok(&member, "put /other x");
            }
        });
        ok(&member, "put /app/a 1");
        ok(&member, "put /app/b 1");
        let first = now();
        ok(&member, "put /app/a 2");
        let second = now();
        ok(&member, "del --prefix /app/");
        let restore = format!("restore --prefix /app/ --at {second}");
        let shown = fails(&member, &restore, "add --yes");
        assert!(
            shown.contains("2 keys to create:\n  + \"/app/a\"\n"),
            "{shown}"
        );
        assert_eq!(ok(&member, &format!("{restore} --dry-run --yes")), shown);
        assert_eq!(ok(&member, "get --prefix /app/"), "");
        ok(&member, &format!("{restore} --yes"));
        assert!(ok(&member, &restore).contains("Nothing to write"));
        is_over.store(true, Ordering::Relaxed);
        (first, second)
    });
    assert_eq!(ok(&member, "get --prefix /app/"), "/app/a\n2\n/app/b\n1\n");

    member.kill();
    member.restart();
    ok(
        &member,
        &format!("restore --prefix /app/ --at {first} --yes"),
    );
    assert_eq!(ok(&member, "get --prefix /app/"), "/app/a\n1\n/app/b\n1\n");

    ok(&member, &format!("compact {}", revision(&member)));
    let restore = format!("restore --prefix /app/ --at {second} --yes");
    fails(&member, &restore, "compacted: add --from");
    fails(
        &member,
        "restore --prefix /app/ --revision 2",
        "compacted: add --from",
    );
}

#[test]
fn a_change_with_an_uncertain_time_is_reported() {
    let member = Member::start(&[]);
    ok(&member, "put /a 1");
    ok(&member, "put /a 2");
    let time = now();
    // Rejected, but the log does not tell which of the two was.
    fails(&member, "put /a 2 --lease 1234", "lease not found");
    let restore = format!("restore --prefix /a --at {time}");
    let candidates = "--revision 2: the state before all of them\n  --revision 3: changed between";
    fails(&member, &restore, candidates);
}

#[test]
fn a_snapshot_is_restored_within_small_limits_and_leases_are_respected() {
    let member = Member::start(&["--max-txn-ops=3", "--max-request-bytes=5000"]);
    let grant = || {
        json(&ok(&member, "lease grant 3600 -w json"))["ID"]
            .as_i64()
            .expect("ID")
    };
    let (living, gone) = (grant(), grant());
    ok(&member, &format!("put /ns/a,b/living 1 --lease {living:x}"));
    ok(&member, &format!("put /ns/a,b/gone\x1b 1 --lease {gone:x}"));
    ok(&member, "put /team3 old");
    let early = revision(&member);
    for key in ["/team3", "/team30"] {
        ok(&member, &format!("put {key} 1"));
    }
    for number in 0..30 {
        ok(
            &member,
            &format!("put /ns/a,b/{number} {}", "v".repeat(number * 130 + 1)),
        );
    }
    let directory = tempfile::tempdir().expect("temporary directory");
    let file = directory.path().join("snapshot").display().to_string();
    ok(&member, &format!("snapshot save {file}"));
    let saved = ok(&member, "get --prefix /ns/");
    ok(&member, &format!("lease revoke {gone:x}"));
    ok(&member, "del --prefix /");
    ok(&member, "put /ns/a,b/newer 1");
    ok(&member, &format!("compact {}", revision(&member)));

    let restore = format!("restore --prefix /ns/a,b/ --exact-key=/team3 --from {file} --yes");
    let listed = json(&ok(&member, &format!("{restore} --dry-run -w json")));
    assert_eq!(listed["keys"].as_array().expect("keys").len(), 34);
    let shown = fails(&member, &restore, "1 key whose lease is gone");
    assert!(
        shown.contains("and 7 more") && shown.contains(r#"! "/ns/a,b/gone\x1b""#),
        "{shown}"
    );
    assert_eq!(ok(&member, "get --prefix /team"), "/team3\n1\n");
    assert_eq!(ok(&member, "get /ns/a,b/newer"), "/ns/a,b/newer\n1\n");
    assert!(ok(&member, &format!("lease timetolive {living:x} --keys")).contains("/living"));
    ok(&member, &format!("{restore} --expired-leases=skip"));
    ok(
        &member,
        &format!("{restore} --expired-leases=detach --delete-newer"),
    );
    assert_eq!(ok(&member, "get --prefix /ns/"), saved);

    let team = format!("restore --exact-key /team3 --snapshot {file} --yes");
    ok(&member, &format!("{team} --revision {early}"));
    assert_eq!(ok(&member, "get /team3"), "/team3\nold\n");
    fails(
        &member,
        &format!("{team} --revision 999"),
        "choose one from 1 to",
    );
    fails(&member, &format!("{team} --at now"), "no timestamps");
    let mut content = std::fs::read(&file).expect("snapshot");
    *content.last_mut().expect("checksum") ^= 1;
    std::fs::write(&file, content).expect("snapshot");
    fails(&member, &team, "sha256");
}

#[test]
fn a_change_during_the_confirmation_prompt_is_reported_and_kept() {
    let member = Member::start(&[]);
    ok(&member, "put /a 1");
    ok(&member, "put /b 1");
    ok(&member, "del --prefix /");
    for response in ["n", "y"] {
        let terminal = nix::pty::openpty(None, None).expect("terminal");
        let mut restore = command(&member, "restore --prefix / --revision 3");
        restore
            .stdin(terminal.slave)
            .stdout(Stdio::piped())
            .stderr(Stdio::null());
        let mut child = restore.spawn().expect("etcdctl starts");
        let mut out = BufReader::new(child.stdout.take().expect("output"));
        out.read_line(&mut String::new()).expect("difference");
        assert_eq!(ok(&member, "get /b"), "");
        ok(&member, "put /a concurrent");
        let mut keyboard = File::from(terminal.master);
        writeln!(keyboard, "{response}").expect("answer");
        let mut shown = String::new();
        out.read_to_string(&mut shown).expect("result");
        assert!(!child.wait().expect("exit").success());
        let is_reported = shown.contains("not restored:\n  ! \"/a\"\nRestored 1 of 2 keys");
        assert_eq!(is_reported, response == "y", "{shown}");
    }
    assert_eq!(ok(&member, "get --prefix /"), "/a\nconcurrent\n/b\n1\n");
}

#[test]
fn mistakes_write_nothing_and_permission_on_the_prefix_suffices() {
    let member = Member::start(&["--bcrypt-cost=4"]);
    ok(&member, "put /a/1 1");
    let time = now();
    ok(&member, "put /b/1 1");
    ok(&member, "put /a/1 2");
    for (flags, expected) in [
        ("--prefix= --prefix /a/ --revision 2", "--prefix is empty"),
        ("--prefix /a/ --at=", "--at is empty"),
        ("--prefix /a/ --revision=0", "revisions begin at 1"),
        ("--prefix /a/ --revision 2 --from=", "--from is empty"),
        ("--prefix /a/", "--at or --revision"),
        ("--revision 2", "--prefix or --exact-key"),
        ("--prefix /a/ --revision 2 --at now", "mutually exclusive"),
        ("--prefix /a/ --revision 2 --chain x", "an archive"),
        ("--prefix /a/ --revision 99", "has not reached revision 99"),
        ("--prefix /a/ --revision 2 -w table", "not supported"),
        ("--prefix /b/ --revision 2", "nothing to restore"),
        ("--prefix /a/ --undo 2", "both ends"),
        ("--prefix /a/ --undo 2..", "both ends"),
        ("--prefix /a/ --undo 4..2", "ends before it begins"),
        (
            "--prefix /a/ --undo 2..99",
            "does not cover the whole period",
        ),
        ("--prefix /a/ --undo 3..3", "nothing to undo"),
        ("--prefix /a/ --undo 2..2 --undo 4..4", "one period"),
        (
            "--prefix /a/ --undo 2..4 --revision 2",
            "cannot be combined",
        ),
        ("--undelete /a/1 --prefix /a/", "cannot be combined"),
        ("--undelete /a/1 --undelete /b/1", "one key"),
        ("--undelete /a/1", "has no deletion"),
        ("--undelete=", "--undelete is empty"),
        (
            "--prefix /a/ --prefix /b/ --revision 2 --delete-newer",
            "would delete all",
        ),
    ] {
        fails(&member, &format!("restore --yes {flags}"), expected);
    }
    assert_eq!(revision(&member), 4);

    for line in [
        "user add root:r",
        "user grant-role root root",
        "user add app:a",
        "role add app",
        "role grant-permission app readwrite /a/ --prefix",
        "user grant-role app app",
        "auth enable",
    ] {
        ok(&member, line);
    }
    for target in ["--revision 2".to_owned(), format!("--at {time}")] {
        let restore = format!("--user app:a restore --yes {target} --prefix");
        fails(&member, &format!("{restore} /"), "permission denied");
        ok(&member, &format!("{restore} /a/"));
        assert_eq!(ok(&member, "--user app:a get /a/1"), "/a/1\n1\n");
        ok(&member, "--user app:a del /a/1");
    }
}

#[test]
fn a_restore_whose_result_fits_its_quota_finishes() {
    let member = Member::start(&["--max-txn-ops=2"]);
    ok(&member, "quota set /q/ --keys=3");
    (0..3).for_each(|number| drop(ok(&member, &format!("put /q/a{number} v"))));
    let target = revision(&member);
    ok(&member, "del --prefix /q/");
    (0..3).for_each(|number| drop(ok(&member, &format!("put /q/z{number} v"))));
    let restore = format!("restore --prefix=/q/ --revision={target} --delete-newer --yes");
    ok(
        &member,
        "quota set /q/ --keys=3 --bytes=60 --history-bytes=60",
    );
    fails(
        &member,
        &restore,
        "nothing was written: the prefix \"/q/\" would need",
    );
    ok(&member, "quota set /q/ --keys=3");
    ok(&member, &restore);
    let keys = ok(&member, "get --prefix --keys-only /q/");
    assert!(
        keys.split_whitespace().eq(["/q/a0", "/q/a1", "/q/a2"]),
        "{keys}"
    );
}

#[test]
fn a_kubernetes_namespace_is_restored_without_its_neighbours() {
    let member = Member::start(&[]);
    for key in [
        "namespaces/a",
        "namespaces/ab",
        "pods/a/1",
        "pods/a/2",
        "pods/ab/1",
        "events/a/1",
    ] {
        ok(&member, &format!("put /registry/{key} 1"));
    }
    let restore = format!(
        "restore --yes --revision {} --kubernetes-namespace",
        revision(&member)
    );
    ok(&member, "del --prefix /");
    fails(&member, &format!("{restore} typo"), "has no namespace");
    for other in ["--prefix /x", "--exact-key /x"] {
        fails(
            &member,
            &format!("{restore} a {other}"),
            "cannot be combined",
        );
    }
    ok(&member, "put /registry/pods/a/newer 1");
    ok(&member, "put /registry/secrets/a/newer 1");
    ok(&member, &format!("{restore} a --delete-newer"));
    assert_eq!(
        ok(&member, "get --prefix /"),
        "/registry/namespaces/a\n1\n/registry/pods/a/1\n1\n/registry/pods/a/2\n1\n"
    );
}

#[test]
fn a_kubernetes_namespace_is_found_under_another_prefix() {
    let member = Member::start(&[]);
    ok(&member, "put /k8s/one/namespaces/a 1");
    ok(&member, "put /k8s/one2/pods/a/1 1");
    let restore = format!(
        "restore --dry-run --revision {} --kubernetes-namespace a",
        revision(&member)
    );
    ok(&member, "del --prefix /");
    fails(&member, &restore, "pass it as --kubernetes-prefix");
    for prefix in ["/k8s/one", "k8s/one/"] {
        let shown = ok(&member, &format!("{restore} --kubernetes-prefix {prefix}"));
        let expected = "1 key to create:\n  + \"/k8s/one/namespaces/a\"\n";
        assert!(shown.contains(expected), "{shown}");
    }
}

#[test]
fn a_newer_key_is_deleted_by_its_name() {
    let member = Member::start(&[]);
    ok(&member, "put /a 1");
    ok(&member, "put /b 1");
    let restore = "restore --revision 2 --exact-key /b --yes";
    fails(&member, restore, "nothing to restore");
    ok(&member, &format!("{restore} --delete-newer"));
    assert_eq!(ok(&member, "get --prefix /"), "/a\n1\n");
}
