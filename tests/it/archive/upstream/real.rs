//! What only upstream etcd itself does: `make upstream-archive`.

use etcd_harness::wait_for;

use super::*;

fn programs() -> Vec<PathBuf> {
    let programs = upstream_programs();
    assert!(!programs.is_empty(), "set UPSTREAM_ETCDS");
    programs
}

fn minor_version(etcd: &Path) -> u32 {
    let output = Command::new(etcd)
        .arg("--version")
        .capture()
        .expect_success();
    output.split('.').nth(1).unwrap().parse().unwrap()
}

/// Moves the leader to the front.
fn leader_first(members: &mut [Member]) {
    let leads = |member: &Member| {
        let status = status(member);
        status["leader"] == status["header"]["member_id"]
    };
    members.swap(0, wait_for("a leader", || members.iter().position(leads)));
}

#[test]
fn the_entry_of_a_deposed_leader_is_never_archived() {
    with_each(programs(), |etcd| {
        let mut members = Member::start_cluster(&[etcd; 3], &[]);
        leader_first(&mut members);
        let directory = tempfile::tempdir().unwrap();
        let archiver = Beside::archiving(&members[0], directory.path());
        members[1..].iter_mut().for_each(Member::kill);
        members[0]
            .ctl("put uncommitted value --command-timeout=500ms")
            .into_result()
            .unwrap_err();
        let segment = &files(&members[0].data_dir().join("member"), ".wal")[0];
        let has_entry = |it: &[u8]| it == b"uncommitted";
        assert!(fs::read(segment).unwrap().windows(11).any(has_entry));
        // From now on, each write to its WAL takes 3 s.
        let mut strace = Command::new("strace");
        strace.args([
            "-f",
            "-o",
            "/dev/null",
            "-e",
            "trace=write",
            "-e",
            "inject=write:delay_enter=3s",
            "-P",
        ]);
        strace.arg(segment).arg(format!("-p{}", members[0].pid()));
        let mut strace = Running(strace.stderr(Stdio::piped()).spawn().unwrap());
        strace
            .0
            .stderr
            .as_mut()
            .unwrap()
            .read_exact(&mut [0])
            .unwrap();
        members[0].signal(Signal::SIGSTOP);
        members[1..].iter_mut().for_each(Member::start_again);
        members[1..].iter_mut().for_each(Member::wait_ready);
        members[1].ctl_ok(&["put", "committed", "value"]);
        members[0].signal(Signal::SIGCONT);
        let expected = keys(&members[1]);
        archiver.until("committed put", || {
            archiver.restore(&[]).as_ref() == Ok(&expected)
        });
        assert_eq!(archiver.timelines(), 1);
    });
}

/// A member's archiver misses some entries, of which another archiver at the location has a copy.
fn check_gap(etcd: &Path, flags: &[&str], miss: impl Fn(&mut [Member], &mut [&mut Beside])) {
    let mut members = Member::start_cluster(&[etcd; 3], flags);
    leader_first(&mut members);
    let (lone, shared) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let mut alone = Beside::archiving(&members[2], lone.path());
    let mut covered = Beside::archiving(&members[2], shared.path());
    let _covering = Beside::archiving(&members[0], shared.path());
    let target = format!("--revision={}", revision(&members[0]) + 5);
    miss(&mut members, &mut [&mut alone, &mut covered]);
    alone.wait_for_line("the time in between cannot be restored");
    alone.wait_for_failure(true);
    alone.wait_for_snapshots(2);
    let error = alone.restore(&[&target]).unwrap_err();
    assert!(error.contains("is not in the archive"), "{error}");
    members[0].ctl_ok(&["put", "after", "the gap"]);
    for archiver in [&alone, &covered] {
        archiver.until("put", || archiver.restore(&[]) == Ok(keys(&members[0])));
    }
    assert!(covered.restore(&[&target]).unwrap().contains_key("filler"));
    covered.wait_for_failure(false);
    assert_eq!((alone.timelines(), covered.timelines()), (2, 1));
}

#[test]
fn a_snapshot_from_the_leader_leaves_a_gap_unless_another_archiver_runs() {
    with_each(programs(), |etcd| {
        check_gap(etcd, &["--snapshot-count=100"], |members, _| {
            members[2].terminate();
            // The leader keeps 5,000 entries.
            fill(&members[0], 5500, 10);
            members[2].restart();
            members[2].wait_for_line("applied snapshot");
        });
    });
}

#[test]
fn a_purge_leaves_a_gap_unless_another_archiver_runs() {
    with_each(programs(), |etcd| {
        let flags = ["--snapshot-count=10", "--max-wals=1"];
        check_gap(etcd, &flags, |members, archivers| {
            archivers.iter_mut().for_each(|it| it.stop());
            fill(&members[0], 16, 10);
            let segments = || files(&members[2].data_dir().join("member"), ".wal");
            let first = segments().remove(0);
            fill(&members[0], 700, 100_000);
            // A member releases segments when it takes a snapshot of its log.
            fill(&members[0], 64, 10);
            members[0].ctl_ok(&["compact", &revision(&members[0]).to_string()]);
            until("a purge", || !segments().contains(&first));
            archivers.iter_mut().for_each(|it| it.start());
        });
    });
}

/// In etcd 3.5 and 3.6, only the proposer evaluates the ranges of a transaction.
#[test]
fn a_restore_reports_that_a_follower_has_applied_a_failed_transaction() {
    let mut programs = programs();
    programs.retain(|etcd| minor_version(etcd) < 7);
    with_each(programs, |etcd| {
        let mut members = Member::start_cluster(&[etcd; 3], &[]);
        leader_first(&mut members);
        let directory = tempfile::tempdir().unwrap();
        let mut archiver = Beside::archiving(&members[1], directory.path());
        members[0].ctl_ok(&["put", "a", "1"]);
        let (agreed, expected) = (revision(&members[0]), keys(&members[0]));
        archiver.until("put", || archiver.restore(&[]).as_ref() == Ok(&expected));
        let transaction = etcd_harness::input(b"\nput b 2\nget a --rev=1000\n\n\n");
        let failed = members[0].etcdctl().arg("txn").stdin(transaction).capture();
        failed.into_result().unwrap_err();
        members[0].ctl_ok(&["put", "c", "3"]);
        let advice = format!("restore it with --revision={agreed},");
        archiver.until("mismatch", || {
            archiver.restore(&[]).is_err_and(|it| it.contains(&advice))
        });
        assert!(archiver.verify().unwrap_err().contains(&advice));
        for count in [2, 3] {
            members[0].ctl_ok(&["put", "d", "4"]);
            archiver.process.as_ref().unwrap().signal(Signal::SIGHUP);
            archiver.wait_for_snapshots(count);
        }
        archiver.stop();
        let after = format!("--revision={}", agreed + 2);
        assert!(archiver.restore(&[&after]).unwrap_err().contains(&advice));
        assert_eq!(
            archiver.restore(&[&format!("--revision={agreed}")]),
            Ok(expected)
        );
        assert_eq!(archiver.restore(&[]), Ok(keys(&members[1])));
    });
}

#[test]
fn a_write_to_the_v2_store_is_reported() {
    let mut programs = programs();
    programs.retain(|etcd| minor_version(etcd) == 5);
    with_each(programs, |etcd| {
        let member = Member::start_binary(etcd, &["--enable-v2"]);
        let directory = tempfile::tempdir().unwrap();
        let archiver = Beside::archiving(&member, directory.path());
        let mut socket = TcpStream::connect(&member.endpoint).unwrap();
        let request =
            b"PUT /v2/keys/a?value=1 HTTP/1.1\r\nHost: member\r\nContent-Length: 0\r\n\r\n";
        socket.write_all(request).unwrap();
        archiver.wait_for_line("a client writes keys with etcd's v2 API");
    });
}

#[test]
fn one_timeline_spans_upgrades_and_the_migration_to_this_server() {
    let mut programs = programs();
    // etcd 3.7 cannot replay the first entries of 3.5, so a snapshot must cover them.
    let (oldest, flags) = (&programs[0], ["--snapshot-count=1"]);
    let (mut member, directory) = (
        Member::start_binary(oldest, &flags),
        tempfile::tempdir().unwrap(),
    );
    let archiver = Beside::archiving(&member, directory.path());
    programs.push(PathBuf::from(env!("CARGO_BIN_EXE_etcd")));
    for (number, etcd) in programs.iter().enumerate() {
        member.terminate();
        member.set_binary(etcd);
        member.restart();
        member.ctl_ok(&["put", &format!("key{number}"), "value"]);
        archiver.until("put", || archiver.restore(&[]) == Ok(keys(&member)));
    }
    archiver.verify().unwrap();
    assert_eq!(archiver.timelines(), 1, "{}", archiver.log());
}
