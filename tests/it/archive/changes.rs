//! The changes in an archive: listed, read and undone, also around damaged and expired files.

use super::timelines::archiving;
use super::*;
use crate::restore_prefix::{fails, now, ok, revision, run};

#[test]
fn changes_are_listed_and_undone_around_a_damaged_and_an_expired_log() {
    let (directory, member) = (tempfile::tempdir().unwrap(), Member::start(&[]));
    let to = directory.path().join("archive");
    let from = format!("--from={}", to.display());
    archiving(&member, directory.path(), || {
        drop(ok(&member, "put /old 1"))
    });
    let old_logs = files(&to, ".log.gz");
    ok(
        &member,
        &format!("snapshot archive {} --once", to.display()),
    );
    let state = directory.path().join("state");
    let running = archiver(
        &[],
        std::slice::from_ref(&member.endpoint),
        to.to_str().unwrap(),
        &state,
    );
    for line in [
        "put /a/1 one",
        "put /a/2 two",
        "del --prefix /a/",
        "put /a/2 new",
    ] {
        ok(&member, line);
    }
    let history = format!("history / --prefix --keys-only {from}");
    until("the changes", || {
        run(&member, &history).1.lines().count() == 6
    });
    stop(running);
    ok(&member, &format!("compact {}", revision(&member)));

    assert_eq!(
        ok(&member, &format!("get /a/2 --rev 4 {from}")),
        "/a/2\ntwo\n"
    );
    assert!(ok(&member, &format!("export /a/ --revision 3 {from}")).contains("\"one\"}\n  ]"));
    let compared = ok(
        &member,
        &format!("history /a/2 --since 5 --until 5 --diff {from}"),
    );
    assert!(compared.ends_with("delete  \"/a/2\"\n    - two\n") && compared.lines().count() == 2);
    fails(
        &member,
        &format!("history /a/2 --since 7 {from}"),
        "nothing of this period",
    );
    let undo = format!("restore --prefix / --yes {from} --undo");
    fails(
        &member,
        &format!("{undo} 5..{}", now()),
        "does not cover the whole period",
    );

    let damaged = old_logs.iter().map(|path| (path, fs::read(path).unwrap()));
    for (path, mut content) in damaged {
        *content.last_mut().unwrap() ^= 1;
        fs::write(path, content).unwrap();
    }
    let listed = fails(&member, &history, "further changes may be missing");
    assert_eq!(listed.lines().count(), 5, "{listed}");
    fails(&member, &format!("{undo} 2..5"), "may be missing");
    assert!(ok(&member, &format!("{undo} 5..5")).contains("1 key to spare"));
    assert_eq!(ok(&member, "get --prefix /a/"), "/a/1\none\n/a/2\nnew\n");
    ok(&member, "del /a/2");
    let undelete = format!("restore --undelete /a/2 --yes {from}");
    fails(&member, &undelete, "ends before the last deletion");

    ok(&member, &format!("{undelete} --revision 5"));
    assert_eq!(ok(&member, "get /a/2"), "/a/2\ntwo\n");

    // The archive does not know that this key was created and deleted again.
    ok(&member, "del /a/1");
    assert!(ok(&member, &format!("{undo} 5..5")).contains("since:\n  ! \"/a/1\""));

    old_logs
        .iter()
        .for_each(|path| fs::remove_file(path).unwrap());
    let (succeeded, listed, notes) = run(&member, &format!("history /old {from}"));
    assert!(succeeded && listed.is_empty(), "{listed}{notes}");
    for expected in ["This covers revisions 3 to 6", "No log follows 1 snapshot"] {
        assert!(notes.contains(expected), "{notes}");
    }

    fails(
        &member,
        &format!("restore --undelete /never {from}"),
        "--exact-key and --revision=1",
    );
    ok(&member, &format!("compact {}", revision(&member)));
    fails(
        &member,
        &undelete,
        "perhaps again later, because the changes after revision 6",
    );
}
