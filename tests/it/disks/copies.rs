//! Files that operators copy, delete and put back.

use super::*;

fn segment(member: &Member) -> PathBuf {
    member_dir(member).join("wal/0000000000000000-0000000000000000.wal")
}

/// The records of a member's log.
fn records(member: &Member) -> Vec<u8> {
    let mut content = fs::read(segment(member)).unwrap();
    let end = etcd_storage::wal::decode_segment(&content).unwrap().end;
    content.truncate(end as usize);
    content
}

/// Stops a member after more writes, and leaves its files as a copy would that has read the log
/// before them. `is_overtaken`: it has only read the beginning by then.
fn copy_while_running(member: &mut Member, is_overtaken: bool) {
    member.terminate();
    member.restart();
    let mut copy = records(member);
    // Otherwise it looks like a lost sector.
    while copy.len().is_multiple_of(512) {
        ctl(member, "put zz 1").unwrap();
        copy = records(member);
    }
    for _ in 0..3 {
        ctl(member, &format!("put zz {}", "z".repeat(5_000))).unwrap();
    }
    member.terminate();
    if is_overtaken {
        copy.resize(copy.len().next_multiple_of(4096), 0);
        copy.extend_from_slice(&records(member)[copy.len()..]);
    }
    fs::write(segment(member), copy).unwrap();
}

/// Runs the rescue that a member names when it refuses to start, and starts it with the result.
fn follow_advice(member: &mut Member) {
    let (_, log) = fails_to_start(member);
    let (_, advice) = log.rsplit_once("etcdutl snapshot save FILE").expect(&log);
    let (flags, _) = advice.split_once(" and restore").expect(advice);
    let file = member.data_dir().join("rescued").display().to_string();
    utl(&format!("snapshot save {file}{flags}")).unwrap();
    start_restored(member, &file, &[]);
    assert_intact(member);
}

#[test]
fn a_copy_of_a_running_single_member_starts() {
    for is_overtaken in [false, true] {
        let mut member = Member::start(&[]);
        fill(&member);
        copy_while_running(&mut member, is_overtaken);
        member.add_flag("--auto-repair=off");
        assert_eq!(fails_to_start(&mut member).0, Some(1));
        member.add_flag("--auto-repair=data");
        member.restart();
        assert!(member.log().contains("as in a copy of a running member"));
        ctl(&member, "put zzz 1").unwrap();
        member.kill();
        member.restart();
        assert_intact(&member);
        assert_eq!(
            ctl(&member, "get zz --prefix --keys-only").unwrap(),
            "zz\n\nzzz\n\n"
        );
    }
}

#[test]
fn a_copy_of_a_running_voter_only_founds_a_new_cluster() {
    for is_overtaken in [false, true] {
        let mut members = filled_cluster(&[]);
        copy_while_running(&mut members[0], is_overtaken);
        members.truncate(1);
        let (_, log) = fails_to_start(&mut members[0]);
        assert!(log.contains("must not vote again"), "{log}");
        if is_overtaken {
            follow_advice(&mut members[0]);
        } else {
            members[0].add_flag("--force-new-cluster");
            members[0].restart();
            assert_intact(&members[0]);
        }
    }
}

#[test]
fn a_flipped_bit_in_a_synced_record_names_the_rescue() {
    let mut member = Member::start(&[]);
    let sparse = [&[0; 1_000][..], &[4], &[0; 1_000]].concat();
    ctl_with(&member, "put zz", &sparse).unwrap();
    fill(&member);
    member.terminate();
    let mut content = records(&member);
    let at = content.windows(sparse.len()).position(|it| it == sparse);
    content[at.unwrap() + 1_000] = 0;
    fs::write(segment(&member), content).unwrap();
    follow_advice(&mut member);
}

#[test]
fn a_deleted_database_is_replayed_from_a_complete_log_but_not_from_a_restored_one() {
    let mut member = Member::start(&["--snapshot-count=2"]);
    fill(&member);
    wait_for("snapshot", || member.log().find("saved snapshot to disk"));
    member.terminate();
    fs::remove_file(database(&member)).unwrap();
    member.restart();
    assert_intact(&member);

    let file = member.data_dir().join("saved").display().to_string();
    ctl(&member, &format!("snapshot save {file}")).unwrap();
    member.terminate();
    start_restored(&mut member, &file, &[]);
    member.terminate();
    fs::remove_file(member.data_dir().join("restored/member/snap/db")).unwrap();
    let (_, log) = fails_to_start(&mut member);
    assert!(log.contains("no other member: restore a backup\""), "{log}");
}

#[test]
fn a_database_of_another_member_or_a_snapshot_keeps_the_id() {
    let mut members = filled_cluster(&["--snapshot-count=2", "--auto-repair=off"]);
    let (own, target) = (id(&members[0]), database(&members[0]));
    let save = |member: &Member, name: &str| {
        let file = member.data_dir().join(name);
        ctl(member, "get zz").unwrap();
        ctl(member, &format!("snapshot save {}", file.display())).unwrap();
        file
    };
    let old = save(&members[1], "old");
    for source in ["old", "member", "snapshot"] {
        for _ in 0..5 {
            ctl(&members[0], "put zz 1").unwrap();
        }
        members[0].terminate();
        ctl(&members[1], &format!("put zz {source}")).unwrap();
        let file = match source {
            "old" => old.clone(),
            "snapshot" => save(&members[1], "new"),
            _ => {
                // Its successor must name the owner, too.
                ctl(&members[1], "defrag").unwrap();
                members[1].terminate();
                database(&members[1])
            }
        };
        fs::copy(file, &target).unwrap();
        members[0].restart();
        if source == "member" {
            members[1].restart();
        }
        assert_eq!(id(&members[0]), own);
        assert_intact(&members[0]);
        assert_eq!(
            ctl(&members[0], "get zz").unwrap(),
            format!("zz\n{source}\n")
        );
        let directory = member_dir(&members[0]);
        summarize(&RealDisk, &directory, &directory.join("wal"), 1).unwrap();
    }
}

#[test]
fn a_copy_whose_gap_begins_at_a_sector_names_the_rescue() {
    let mut member = Member::start(&[]);
    fill(&member);
    let (mut gap, mut overhead) = (records(&member).len(), 0);
    let is_aligned = (0..100).any(|_| {
        let bytes = 1024 - (gap + overhead) % 512;
        ctl(&member, &format!("put zz {}", "z".repeat(bytes))).unwrap();
        let end = records(&member).len();
        (gap, overhead) = (end, end - gap - bytes);
        gap.is_multiple_of(512)
    });
    assert!(is_aligned);
    for _ in 0..3 {
        ctl(&member, &format!("put zz {}", "z".repeat(5_000))).unwrap();
    }
    member.kill();
    let mut copy = records(&member);
    copy[gap..][..4096].fill(0);
    fs::write(segment(&member), copy).unwrap();
    follow_advice(&mut member);
}

#[test]
fn an_offline_snapshot_replaces_a_database_only_if_it_is_complete_and_committed() {
    let mut members = filled_cluster(&["--snapshot-count=2"]);
    members[0].terminate();
    ctl(&members[1], "put zz 1").unwrap();
    members[1].terminate();
    let (source, target) = (members[1].data_dir(), database(&members[0]));
    let save = |name: &str| {
        let file = source.join(name);
        let (to, from) = (file.display(), source.display());
        utl(&format!(
            "snapshot save {to} --data-dir={from} --omit-damaged"
        ))
        .unwrap();
        file
    };
    let replayed = save("replayed");
    corrupt_value(&database(&members[1]));
    let member = &mut members[0];
    for (file, reason) in [
        (&replayed, "uncommitted writes"),
        (&save("rescued"), "may lack data"),
    ] {
        fs::copy(file, &target).unwrap();
        let (_, log) = fails_to_start(member);
        assert!(log.contains(reason) && log.contains("remove it"), "{log}");
    }
    fs::remove_file(&target).unwrap();
    member.restart();
    // Its own log now shows that the snapshot's last entry is committed.
    ctl(member, "put zz 2").unwrap();
    member.terminate();
    fs::copy(replayed, &target).unwrap();
    member.restart();
    assert_intact(member);
}

#[test]
fn a_deleted_segment_is_reported_and_replaced_without_a_scrub() {
    let mut member = Member::start(&["--scrub-interval=0"]);
    fill(&member);
    fs::remove_file(segment(&member)).unwrap();
    wait_for("the finding", || {
        member.ctl("doctor").text().find("[disk-repaired]")
    });
    member.kill();
    member.restart();
    assert_intact(&member);
}

#[test]
fn a_member_whose_wal_directory_is_deleted_says_so_and_keeps_serving() {
    let member = Member::start(&["--scrub-interval=0"]);
    fill(&member);
    fs::remove_dir_all(member_dir(&member).join("wal")).unwrap();
    wait_for("the finding", || {
        member.ctl("doctor").text().find("[disk-damaged]")
    });
    assert!(ctl(&member, "scrub").unwrap_err().contains("is missing"));
    assert_intact(&member);
}
