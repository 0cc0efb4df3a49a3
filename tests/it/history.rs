//! `etcdctl history`, `get --at`, `restore --undo` and `--undelete`, `export` and `import`, on the
//! history of running members.

use etcd_harness::{Capture, Member, input};
use jiff::Timestamp;

use crate::restore_prefix::{fails, json, now, ok, revision, run};

/// The lines of a history without their times.
fn untimed(history: &str) -> String {
    let lines = history
        .lines()
        .map(|line| match Vec::from_iter(line.splitn(3, "  "))[..] {
            [revision, _, rest] if !revision.is_empty() => format!("{revision} {rest}\n"),
            _ => format!("{line}\n"),
        });
    lines.collect()
}

#[test]
fn a_follower_lists_changes_with_their_times_values_and_users() {
    let members = Member::cluster(3, &["--bcrypt-cost=4"]);
    let [first, _, last] = &members[..] else {
        unreachable!()
    };
    for line in [
        "user add root:r",
        "user grant-role root root",
        "user add app:a",
        "role add app",
        "role grant-permission app readwrite /a/ --prefix",
        "user grant-role app app",
        "auth enable",
    ] {
        ok(first, line);
    }
    ok(first, "--user app:a put /a/1 one");
    let begun = now();
    ok(first, "--user root:r put /a/1 two\x1b");
    let ended = now();
    ok(first, "--user root:r put /b other");
    ok(first, "--user app:a del /a/1");

    let all = "2 app  create  \"/a/1\"\n    one\n3 root  put  \"/a/1\"\n    \"two\\x1b\"\n5 app  delete  \"/a/1\"\n";
    let (_, history, covered) = run(last, "--user root:r history /a/ --prefix");
    assert_eq!(untimed(&history), all);
    assert!(
        covered.contains("This covers revisions 2 to 5, from 20"),
        "{covered}"
    );
    let own = untimed(&ok(last, "--user app:a history /a/1"));
    assert_eq!(own, all.replace("app", "-").replace("root", "-"));
    fails(last, "--user app:a history / --prefix", "permission denied");

    let period = format!("--user app:a history /a/1 --since {begun} --until {ended}");
    let compared = "3 -  put  \"/a/1\"\n    - one\n    + \"two\\x1b\"\n";
    assert_eq!(untimed(&ok(last, &format!("{period} --diff"))), compared);
    let change = &json(&ok(last, &format!("{period} --diff -w json")))["changes"][0];
    let time: Timestamp = change["time"].as_str().unwrap().parse().unwrap();
    assert!(
        begun < time && time < ended && change["previous_value"] == "b25l",
        "{change}"
    );
    let deleted = ok(last, "--user app:a history /a/1 --deleted");
    assert_eq!(untimed(&deleted), "5 -  delete  \"/a/1\"\n");

    assert_eq!(
        ok(last, &format!("--user app:a get /a/1 --at {begun}")),
        "/a/1\none\n"
    );
    let txn = format!("\nget /a/1 --at {begun}\n\n\n");
    let mut in_txn = last.etcdctl();
    let refused = in_txn
        .args(["--user=app:a", "txn"])
        .stdin(input(txn.as_bytes()))
        .capture();
    assert!(refused.stderr.contains("do not work in a transaction"));

    ok(last, "--user app:a restore --undelete /a/1 --yes");
    assert_eq!(ok(last, "--user app:a get /a/1"), "/a/1\ntwo\x1b\n");
    let undo = format!("--user app:a restore --prefix /a/ --yes --undo {begun}..");
    assert!(ok(last, &format!("{undo}{ended}")).contains("1 key to spare"));
    assert!(ok(last, &format!("{undo}now --diff")).contains("\n      + one\n"));
    assert_eq!(ok(last, "--user app:a get /a/1"), "/a/1\none\n");
    fails(
        last,
        "--user app:a restore --undelete /a/1 --yes",
        "created again",
    );

    // The leader revokes an expired lease as root.
    let lease = json(&ok(first, "--user app:a lease grant 3600 -w json"))["ID"]
        .as_i64()
        .unwrap();
    ok(first, &format!("--user app:a put /a/2 x --lease {lease:x}"));
    ok(first, &format!("--user root:r lease revoke {lease:x}"));
    let ended = ok(last, "--user root:r history /a/2 --deleted");
    assert!(
        ended.ends_with(&format!(
            "  -  delete  \"/a/2\" (lease {lease:016x} ended)\n"
        )),
        "{ended}"
    );
}

#[test]
fn an_undo_by_times_spares_a_key_that_came_and_went_again() {
    let member = Member::start(&[]);
    ok(&member, "put /a 1");
    ok(&member, "put /b 1");
    let begun = now();
    ok(&member, "del --prefix /");
    let ended = now();
    ok(&member, "put /a 1");
    ok(&member, "del /a");
    ok(
        &member,
        &format!("restore --prefix /a --prefix /b --yes --undo {begun}..{ended}"),
    );
    assert_eq!(ok(&member, "get --prefix /"), "/b\n1\n");

    ok(&member, &format!("compact {}", revision(&member)));
    ok(&member, "put /other 1");
    fails(
        &member,
        &format!("history /a --since {begun} --until {ended}"),
        "nothing of this period",
    );
}

#[test]
fn a_history_says_what_it_lacks() {
    let member = Member::start(&[]);
    for key in ["pods/a/1", "pods/a/2", "leases/a/1", "pods/a/3"] {
        ok(&member, &format!("put /registry/{key} 1"));
    }
    ok(&member, "compact 3");
    let (succeeded, history, notes) = run(&member, "history /registry/ --prefix --keys-only");
    assert!(succeeded);
    assert_eq!(untimed(&history), "5 -  create  \"/registry/pods/a/3\"\n");
    for expected in [
        "revisions 4 to 5",
        "have been compacted: add --from",
        "allocations are left out",
    ] {
        assert!(notes.contains(expected), "{notes}");
    }
    assert_eq!(
        ok(&member, "history /registry/leases/ --prefix --keys-only")
            .lines()
            .count(),
        1
    );
    assert!(
        run(&member, "history /typo")
            .2
            .contains("Found no change of a key \"/typo\"")
    );
    fails(
        &member,
        "restore --prefix /registry/ --undo 3..5",
        "add --from",
    );
    fails(
        &member,
        "history /registry/ --prefix --until 3",
        "nothing of this period",
    );
}

#[test]
fn an_edited_export_is_imported_and_leased_keys_stay_leased() {
    let (source, target) = (Member::start(&[]), Member::start(&[]));
    let lease = json(&ok(&source, "lease grant 3600 -w json"))["ID"]
        .as_i64()
        .unwrap();
    ok(&source, &format!("put /app/owner n1 --lease {lease:x}"));
    ok(&source, "put /app/color blue");
    let mut put = source.etcdctl();
    put.args(["put", "/app/logo"])
        .stdin(input(b"\x89PNG\0"))
        .capture()
        .expect_success();
    ok(&target, "put /app/extra 1");
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("app.json");
    let import = |content: &str, flags: &str| {
        std::fs::write(&path, content).unwrap();
        run(&target, &format!("import {} {flags}", path.display()))
    };

    let exported = ok(&source, "export /app/");
    let (succeeded, _, error) = import(&exported.replace("\"blue\"", "red"), "--yes");
    assert!(
        !succeeded && error.contains("line 4: expected value"),
        "{error}"
    );
    assert!(import(&exported, "--diff").2.contains("add --yes"));
    let empty = ok(&source, "export /app/ --revision 1");
    assert!(
        import(&empty, "--delete-missing --yes")
            .2
            .contains("would delete all")
    );
    assert_eq!(revision(&target), 2);

    let edited = exported.replace("blue", "red");
    let (succeeded, shown, error) = import(&edited, "--yes");
    assert!(
        !succeeded && error.contains("1 key whose lease is gone"),
        "{shown}{error}"
    );
    assert_eq!(
        ok(&target, "get --prefix /app/ --keys-only"),
        "/app/color\n\n/app/extra\n\n/app/logo\n\n"
    );
    assert!(import(&edited, "--yes --expired-leases=detach --delete-missing").0);
    let permanent = edited.replace(&format!(", \"lease\": \"{lease:016x}\""), "");
    assert_eq!(ok(&target, "export /app/"), permanent);

    let read = ok(&source, "get --prefix /app/c -w json");
    assert!(
        import(&read, "--yes --delete-missing")
            .2
            .contains("add --prefix")
    );
    assert!(import(&read, "--yes").0);
    assert_eq!(ok(&target, "get /app/color"), "/app/color\nblue\n");

    std::fs::write(&path, permanent).unwrap();
    let shown = ok(&source, &format!("import {} --dry-run", path.display()));
    assert!(
        shown.contains("as permanent, because the source has no lease:\n  ~ \"/app/owner\""),
        "{shown}"
    );
}

#[test]
fn the_file_in_the_guide_is_what_export_prints() {
    let guide = include_str!("../../docs/export.md");
    let block = guide
        .split("```json\n")
        .nth(1)
        .unwrap()
        .split("```")
        .next()
        .unwrap();
    let file = String::from_iter(
        block
            .trim_end()
            .lines()
            .map(|line| format!("{}\n", &line[3..])),
    );
    let member = Member::start(&[]);
    let mut import = member.etcdctl();
    import
        .args(["import", "-", "--yes"])
        .stdin(input(file.as_bytes()))
        .capture()
        .expect_success();
    assert_eq!(ok(&member, "export /app/"), file);
}
