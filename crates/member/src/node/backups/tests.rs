//! The table against a model, and its file.

use std::collections::BTreeMap;
use std::fs;

use jiff::{SignedDuration, Timestamp};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::{BackupTable, RejectedReport, file};
use etcd_base::disk::RealDisk;
use etcd_base::pb::archivepb::{BackupDetails, ReportRequest};
use etcd_base::types::MemberId;
use etcd_core::backups::{ENTRIES_MAX, ERROR_BYTES_MAX, TOLERANCE_MILLISECONDS};

const HOUR: u64 = 3_600_000;

fn report(archiver: &str, age: Option<u64>) -> ReportRequest {
    ReportRequest {
        archiver: archiver.to_owned(),
        recovery_point_age_milliseconds: age,
        snapshot_age_milliseconds: age,
        details: Some(BackupDetails {
            verification_age_milliseconds: age,
            ..BackupDetails::default()
        }),
        ..ReportRequest::default()
    }
}

#[test]
fn two_archivers_of_one_host_both_show_their_keys() {
    let mut table = BackupTable::default();
    for (location, keys, expected) in [
        ("a", "k1", "k1"),
        ("b", "k2", "k2 k1"),
        ("a", "k1", "k1 k2"),
        ("a", "k3", "k3"),
    ] {
        let details = BackupDetails {
            location: location.to_owned(),
            keys: keys.to_owned(),
            is_encrypted: true,
            ..BackupDetails::default()
        };
        table = after(
            &table,
            &ReportRequest {
                details: Some(details),
                ..report("host", None)
            },
        );
        assert_eq!(
            Vec::from_iter(table.all()[0].key_sets()).join(" "),
            expected
        );
    }
}

fn forget(archiver: &str) -> ReportRequest {
    ReportRequest {
        forget: true,
        ..report(archiver, None)
    }
}

fn after(table: &BackupTable, report: &ReportRequest) -> BackupTable {
    let mut table = table.clone();
    table.accept(report, MemberId(1), 0).unwrap();
    table
}

fn names(table: &BackupTable) -> Vec<&str> {
    table.active().map(|it| it.archiver.as_str()).collect()
}

/// Members with skewed clocks take reports, lose their copies, fall back to old ones, and restart
/// with a clock that has gone back. Once they have polled each other, each has the last report of
/// every archiver, with its true age.
#[test]
fn members_converge_on_the_last_reports() {
    for seed in 0..50 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut members = vec![BackupTable::default(); 4];
        // Copies in files, with the time that a restart would not notice.
        let mut files = members.clone();
        let skews: Vec<u64> = (0..4).map(|_| random.random_range(0..48 * HOUR)).collect();
        let mut model = BTreeMap::<(String, bool), Option<u64>>::new();
        let mut now = 0;
        for _ in 0..60 {
            let at = random.random_range(0..4);
            let name = format!("host{}", random.random_range(0..3));
            let accept = |table: &mut BackupTable, report| {
                table.accept(&report, MemberId(at as u64), now + skews[at])
            };
            match random.random_range(0..10) {
                0..=3 => {
                    let age = random
                        .random_bool(0.8)
                        .then(|| random.random_range(0..HOUR));
                    let is_snapshot_only = random.random_bool(0.3);
                    let report = ReportRequest {
                        is_snapshot_only,
                        ..report(&name, age)
                    };
                    accept(&mut members[at], report).unwrap();
                    model.insert((name, is_snapshot_only), age);
                }
                4 => {
                    let name = if random.random_bool(0.3) { "" } else { &name };
                    let _ = accept(&mut members[at], forget(name));
                    model.retain(|(known, _), _| !name.is_empty() && known != name);
                }
                5 => files[at] = members[at].clone(),
                6 => members[at] = files[at].clone(),
                7 => members[at] = BackupTable::default(),
                _ => {
                    let elapsed = random.random_range(TOLERANCE_MILLISECONDS + 1..HOUR);
                    now += elapsed;
                    members.iter_mut().for_each(|table| table.age(elapsed));
                    model.values_mut().flatten().for_each(|age| *age += elapsed);
                }
            }
            let mut polls: Vec<_> = (0..16).map(|pair| (pair / 4, pair % 4)).collect();
            while !polls.is_empty() {
                let (to, from) = polls.swap_remove(random.random_range(0..polls.len()));
                let sent = members[from].all().to_vec();
                members[to].merge(sent);
            }
            for table in &members {
                let known = table.active().map(|it| {
                    let key = (it.archiver.clone(), it.is_snapshot_only);
                    assert_eq!(
                        it.verification_age_milliseconds(),
                        it.recovery_point_age_milliseconds,
                        "seed {seed}"
                    );
                    (key, it.recovery_point_age_milliseconds)
                });
                assert_eq!(known.collect::<BTreeMap<_, _>>(), model, "seed {seed}");
            }
        }
    }
}

#[test]
fn the_best_archiver_counts_until_it_loses_its_recovery_point() {
    let table = after(&BackupTable::default(), &report("a", Some(1)));
    let table = after(&table, &report("b", Some(HOUR)));
    assert_eq!(table.best(false).unwrap().archiver, "a");
    assert_eq!(table.best(true), None);
    let table = after(&table, &report("a", None));
    assert_eq!(table.best(false).unwrap().archiver, "b");
}

#[test]
fn a_restored_member_expects_an_archiver_until_one_reports_or_it_is_forgotten() {
    let mut restored = BackupTable::default();
    restored.expect_archiver();
    assert_eq!(
        restored
            .best(false)
            .unwrap()
            .recovery_point_age_milliseconds,
        None
    );
    for (request, left) in [(report("a", Some(1)), &["a"][..]), (forget(""), &[])] {
        let mut table = after(&restored, &request);
        // From the next start, and from another member.
        table.expect_archiver();
        table.merge(restored.all().to_vec());
        assert_eq!(names(&table), left);
    }
}

#[test]
fn an_archiver_is_forgotten_once_its_member_is_gone_and_another_continues_its_archive() {
    let at = |archiver: &str, location: &str| {
        let mut request = report(archiver, Some(1));
        request.details.as_mut().unwrap().location = location.to_owned();
        request
    };
    let mut table = BackupTable::default();
    for (archiver, location, member) in [("left", "a", 2), ("down", "a", 1), ("other-site", "b", 2)]
    {
        table
            .accept(&at(archiver, location), MemberId(member), 0)
            .unwrap();
    }
    let failing = ReportRequest {
        error: "denied".to_owned(),
        ..at("successor", "a")
    };
    for (age, request, count) in [
        (0, at("successor", "a"), 3),
        (HOUR, failing, 3),
        (0, at("successor", "a"), 2),
    ] {
        table.age(age);
        table
            .forget_succeeded(&request, |id| id == MemberId(1), (MemberId(1), 0))
            .unwrap();
        assert_eq!(table.active().count(), count);
    }
    assert!(table.active().all(|it| it.archiver != "left"));
}

#[test]
fn reports_are_limited_and_a_full_table_fits_into_the_file() {
    let mut table = BackupTable::default();
    for name in ["", "a\nb", &"n".repeat(256)] {
        let result = table.accept(&report(name, None), MemberId(1), 0);
        assert_eq!(result, Err(RejectedReport::InvalidName));
    }
    let result = table.accept(&forget("typo"), MemberId(1), 0);
    assert_eq!(result, Err(RejectedReport::UnknownArchiver));
    for number in 0..100 {
        let report = ReportRequest {
            error: "€".repeat(2_000),
            details: Some(BackupDetails {
                location: "l".repeat(5_000),
                is_encrypted: true,
                verification_age_milliseconds: Some(u64::MAX),
                verification_error: "e".repeat(5_000),
                follows_retention: true,
                keys: "k".repeat(80),
                timeline: "t".repeat(255),
            }),
            ..report(&format!("{number:0255}"), Some(u64::MAX))
        };
        table = after(&table, &report);
        table.age(1);
    }
    assert_eq!(table.all().len(), ENTRIES_MAX);
    assert!(table.all()[0].archiver.ends_with("099"));
    assert_eq!(table.all()[0].error, "€".repeat(ERROR_BYTES_MAX / 3));
    let (directory, now) = (tempfile::tempdir().unwrap(), Timestamp::UNIX_EPOCH);
    file::save(&RealDisk, directory.path(), &table, now).unwrap();
    assert_eq!(file::load(&RealDisk, directory.path(), now).unwrap(), table);
}

#[test]
fn only_routine_updates_are_saved_lazily() {
    let mut saved = after(&BackupTable::default(), &report("a", Some(1_000)));
    saved.age(30_000);
    assert!(saved.has_same_reports(&saved));
    let snapshot = ReportRequest {
        is_snapshot_only: true,
        ..report("a", Some(0))
    };
    for (request, is_routine) in [
        (report("a", Some(1_000)), true),
        (report("a", Some(31_200)), true),
        (report("a", Some(HOUR)), false),
        (report("a", None), false),
        (report("b", Some(1_000)), false),
        (snapshot, false),
        (forget("a"), false),
    ] {
        let table = after(&saved, &request);
        assert!(!table.has_same_reports(&saved));
        assert_eq!(
            table.is_routine_update_of(&saved),
            is_routine,
            "{request:?}"
        );
    }
}

#[test]
fn saved_ages_advance_and_corruption_is_detected() {
    let directory = tempfile::tempdir().unwrap();
    let (dir, then) = (directory.path(), Timestamp::from_second(1_000_000).unwrap());
    let load = |hours| file::load(&RealDisk, dir, then + SignedDuration::from_hours(hours));
    let age = |hours| load(hours).unwrap().all()[0].recovery_point_age_milliseconds;
    assert_eq!(load(0).unwrap(), BackupTable::default());
    let table = after(&BackupTable::default(), &report("a", Some(7)));
    file::save(&RealDisk, dir, &table, then).unwrap();
    assert_eq!((age(2), age(-2)), (Some(2 * HOUR + 7), Some(7)));

    let path = dir.join(file::NAME);
    let whole = fs::read(&path).unwrap();
    for at in 0..whole.len() {
        let mut flipped = whole.clone();
        flipped[at] ^= 1;
        for corrupt in [&flipped[..], &whole[..at]] {
            fs::write(&path, corrupt).unwrap();
            assert!(load(0).is_err(), "{at}");
        }
    }
}
