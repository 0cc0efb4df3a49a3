//! Fixed sequences of events that the random ones reach too rarely.

use super::*;
use crate::{Keyring, LogName};

async fn pass_seconds(seconds: u64) {
    sleep(Duration::from_secs(seconds)).await;
}

impl World {
    fn has_file(&self, part: &str) -> bool {
        self.files().keys().any(|name| name.contains(part))
    }

    /// Adds a log file with the entries up to `last` to the timeline of another cluster.
    fn add_foreign_log(&self, last: u64, extension: &str) {
        let name = format!(
            "c-0-t1.00000001/etcd-20261223T101530Z-entries1-{last}-rev1-anchor1-0000000000000000-00000000000000ab-1b{extension}"
        );
        self.store.shared.lock().files.insert(name, "x".into());
    }
}

#[test]
fn an_unreadable_log_file_is_reported_and_does_not_stop_snapshots() {
    in_virtual_time(async {
        let mut world = World::new(0, false);
        let host = world.processes[0].host.clone();
        let error = || host.report.borrow().clone().unwrap().0.error;
        world.add_foreign_log(5, ".log.gz");
        world.add_foreign_log(9, ".log.gz");
        world.store.shared.lock().fault = StoreFault::Busy;
        world.start(0);
        pass_seconds(30).await;
        assert!(world.has_file(".db"));
        assert!(error().contains("could not fetch"), "{}", error());
        world.store.shared.lock().fault = StoreFault::None;
        pass_seconds(30).await;
        assert_eq!(error(), "");
    });
}

#[test]
fn a_timeline_is_announced_with_the_one_that_it_replaces() {
    in_virtual_time(async {
        let mut world = World::new(0, false);
        world.start(0);
        pass_seconds(20).await;
        let members = fresh(&world.lives()[0].members);
        let recreated = Life::new(0xa, 0, EMPTY, members, world.clock.now());
        world.replace(0, recreated);
        let deadline = Instant::now() + Duration::from_secs(60);
        while !world.has_file("-t2.") {
            assert!(Instant::now() < deadline);
            sleep(Duration::from_millis(10)).await;
        }
        // The listing that looks for rivals fails.
        sleep(Duration::from_millis(200)).await;
        world.store.shared.lock().fault = StoreFault::Unreachable;
        pass_seconds(2).await;
        world.store.shared.lock().fault = StoreFault::None;
        pass_seconds(30).await;
        assert!(world.has_file("-replaces-") && !world.has_file("-t3."));
    });
}

#[test]
fn a_restarted_archiver_is_not_ready_at_a_location_that_it_must_not_write_to() {
    in_virtual_time(async {
        let mut world = World::new(0, false);
        let host = world.processes[0].host.clone();
        world.start(0);
        pass_seconds(20).await;
        assert!(world.stop_in_order(0).await && host.is_ready.take());
        world.store.shared.lock().files.clear();
        world.add_foreign_log(5, "-k0000000a.0000000b.log.gz.age");
        world.start(0);
        pass_seconds(20).await;
        assert!(!host.is_ready.get());
    });
}

#[test]
fn a_revision_excludes_later_entries_of_a_snapshot_while_the_log_leads_to_it() {
    in_virtual_time(async {
        let mut world = World::new(0, false);
        let life = world.lives[0].clone();
        world.start(0);
        pass_seconds(20).await;
        life.borrow_mut().put(Some(0), 1001, world.clock.now());
        let expected = life.borrow().state();
        for _ in 0..2 {
            life.borrow_mut().elect(world.clock.now());
            world.processes[0].host.keep.notify_one();
            pass_seconds(20).await;
        }
        let options = wanted(Target::Revision(expected.revision), None);
        let mut files = world.files();
        for index in [expected.index, expected.index + 1] {
            let archive = world.open(&files).await;
            let found = archive.recover::<Model>(&options, world.scratch.path());
            let found = found.await.unwrap();
            assert_eq!(found.state, Model { index, ..expected });
            assert_eq!(found.may_be_later, index > expected.index);
            files.retain(|name, _| name.ends_with(".db"));
        }
    });
}

#[test]
fn an_unreadable_log_file_fails_a_restore_only_if_no_other_has_its_entries() {
    in_virtual_time(async {
        let mut world = World::new(0, false);
        let life = world.lives[0].clone();
        world.start(0);
        pass_seconds(20).await;
        life.borrow_mut().put(Some(0), 1001, world.clock.now());
        pass_seconds(20).await;
        let expected = life.borrow().state();
        let store = Memory::of(world.files(), StoreFault::None);
        let opening = Archive::open(Arc::new(store.clone()), Keyring::default(), |_| {});
        let mut archive = opening.await.unwrap();
        let path = archive.catalog.timelines[0].path_after(expected.index - 1);
        let readable = path[0];
        // Of two files with the same entries, the later one is tried first.
        let unreadable = LogName {
            time: at_millisecond(world.clock.now() + HOUR),
            ..readable
        };
        store.shared.lock().unreadable = Some(unreadable.to_string());
        archive.catalog.timelines[0].logs.push(unreadable);
        archive.catalog.timelines[0].sort();
        let mut options = wanted(Target::Revision(expected.revision), None);
        let found = archive.recover::<Model>(&options, world.scratch.path());
        assert_eq!(found.await.unwrap().state, expected);

        let logs = &mut archive.catalog.timelines[0].logs;
        logs.retain(|log| *log != readable);
        options.accepts_earlier = true;
        let found = archive.recover::<Model>(&options, world.scratch.path());
        let error = found.await.err().unwrap().to_string();
        assert!(error.starts_with("could not fetch"), "{error}");
    });
}

#[test]
fn an_unreadable_log_file_that_may_show_a_conflict_fails_until_it_is_emptied() {
    in_virtual_time(async {
        let world = World::new(0, false);
        world.add_foreign_log(5, ".log.gz");
        world.add_foreign_log(9, ".log.gz");
        let mut files = world.files();
        let opened = open(&files, StoreFault::Busy, Keyring::default()).await;
        let (_, error) = opened.unwrap().catalog.timelines[0]
            .unreadable
            .clone()
            .unwrap();
        assert!(error.to_string().contains("leave an empty file"), "{error}");
        files.last_entry().unwrap().get_mut().clear();
        let opened = open(&files, StoreFault::Busy, Keyring::default()).await;
        let timeline = opened.unwrap().catalog.timelines.remove(0);
        assert!(timeline.last_index() == 9 && timeline.unreadable.is_none());
    });
}

#[test]
fn an_unreadable_log_file_fails_only_restores_after_the_conflict_that_it_may_show() {
    in_virtual_time(async {
        let mut world = World::new(0, false);
        let life = world.lives[0].clone();
        world.start(0);
        pass_seconds(20).await;
        let mut states = Vec::new();
        for value in [1001, 1003, 1005] {
            life.borrow_mut().put(Some(0), value, world.clock.now());
            pass_seconds(20).await;
            states.push(life.borrow().state());
        }
        let timeline = world.open(&world.files()).await.catalog.timelines.remove(0);
        let last = *timeline.logs.iter().rfind(|log| !log.is_idle()).unwrap();
        let adjoining = LogName {
            first_index: last.last_index + 1,
            last_index: last.last_index + 1,
            ..last
        };
        let restore = async |files: Files, unreadable: String, state: Model| {
            let store = Memory::of(files, StoreFault::None);
            store.shared.lock().unreadable = Some(unreadable);
            let opening = Archive::open(Arc::new(store), Keyring::default(), |_| {});
            let archive = opening.await.unwrap();
            assert!(
                archive
                    .catalog
                    .timelines
                    .iter()
                    .any(|it| it.unreadable.is_some())
            );
            let options = wanted(Target::Revision(state.revision), Some(timeline.id));
            let found = archive
                .recover::<Model>(&options, world.scratch.path())
                .await;
            assert_eq!(
                archive
                    .coverage(&options, world.scratch.path())
                    .await
                    .is_ok(),
                found.is_ok()
            );
            found.map(|found| found.state)
        };
        let mut files = world.files();
        files.insert(adjoining.to_string(), files[&last.to_string()].clone());
        let before = restore(files.clone(), adjoining.to_string(), states[0]).await;
        assert_eq!(before.unwrap(), states[0]);
        let after = restore(files, adjoining.to_string(), states[2]).await;
        let error = after.unwrap_err().to_string();
        assert!(error.contains("leave an empty file"), "{error}");

        world.add_foreign_log(5, ".log.gz");
        world.add_foreign_log(9, ".log.gz");
        let mut names = world.files().into_keys();
        let foreign = names
            .rfind(|name| name.starts_with("c-0-t1.00000001/"))
            .unwrap();
        assert_eq!(
            restore(world.files(), foreign, states[2]).await.unwrap(),
            states[2]
        );
    });
}

#[test]
fn a_shorter_retention_applies_at_once_on_a_disk_without_headroom() {
    in_virtual_time(async {
        let mut world = World::new(0, false);
        let snapshots = |world: &World| {
            let names = world.files().into_keys();
            names.filter(|name| name.contains(".db")).count()
        };
        let keeping = |hours| RetentionSettings {
            owner: "host".to_owned(),
            hours: Some(hours),
            days: Some(0),
            weeks: Some(0),
            window_hours: None,
        };
        world.processes[0].retention = Some(keeping(24));
        world.start(0);
        for _ in 0..5 {
            advance(Duration::from_secs(3600)).await;
            world.happen(Event::Write).await;
            pass_seconds(20).await;
        }
        assert!(world.stop_in_order(0).await);
        world.processes[0].retention = Some(keeping(1));
        world.start(0);
        pass_seconds(20).await;
        assert_eq!(snapshots(&world), 5, "it waits for the next snapshot");

        let used = world.store.shared.lock().used_bytes();
        world.store.shared.lock().disk_bytes = Some(used);
        let now = world.clock.now();
        world.lives[0].borrow_mut().put(Some(0), 1001, now);
        pass_seconds(5).await;
        assert_eq!(snapshots(&world), 5, "no audit has come by chance");
        world.processes[0].host.keep.notify_one();
        pass_seconds(5).await;
        assert!(snapshots(&world) < 5, "{:?}", world.files().keys());
    });
}

#[test]
fn a_missing_scratch_directory_is_not_reported_as_a_full_disk() {
    in_virtual_time(async {
        let mut world = World::new(0, false);
        let host = world.processes[0].host.clone();
        std::fs::remove_dir(world.scratch.path()).unwrap();
        world.start(0);
        pass_seconds(30).await;
        let error = host.report.borrow().clone().unwrap().0.error;
        assert!(error.contains("create a directory"), "{error}");
        assert!(!error.contains("enough space"), "{error}");
    });
}

#[test]
fn a_verification_lists_the_archive_again_if_a_file_is_deleted_meanwhile() {
    in_virtual_time(async {
        let mut world = World::new(0, false);
        world.start(0);
        pass_seconds(20).await;
        let store = Memory::of(world.files(), StoreFault::None);
        let opening = Archive::open(Arc::new(store.clone()), Keyring::default(), |_| {});
        let archive = opening.await.unwrap();
        let deleted = archive.catalog.timelines[0]
            .snapshots
            .last()
            .unwrap()
            .to_string();
        store.shared.lock().files.retain(|name, _| *name != deleted);
        let verified = crate::verify(&archive, None, world.scratch.path()).await;
        let error = verified.err().unwrap().to_string();
        assert!(error.starts_with("there is no snapshot"), "{error}");
    });
}

#[test]
fn a_clock_that_is_corrected_while_no_archiver_runs_omits_no_write() {
    in_virtual_time(async {
        let mut world = World::new(0, false);
        world.sites.truncate(1);
        world.processes.truncate(1);
        let life = world.sites[0].borrow().clone();
        let set_clocks = |world: &World, offset| {
            world.processes[0].host.clock_offset.set(offset);
            let members = &mut life.borrow_mut().members;
            members.iter_mut().for_each(|it| it.clock_offset = offset);
        };
        set_clocks(&world, 20_000);
        world.start(0);
        sleep(Duration::from_secs(20)).await;
        world.stop_in_order(0).await;
        sleep(Duration::from_secs(12)).await;
        life.borrow_mut().put(Some(0), 1001, world.clock.now());
        set_clocks(&world, 0);
        sleep(Duration::from_secs(14)).await;
        let time = at_millisecond(world.clock.now());
        sleep(Duration::from_secs(14)).await;
        world.start(0);
        sleep(Duration::from_secs(20)).await;
        let archive = world.open(&world.files()).await;
        let wanted = wanted(Target::Time(time), None);
        let found = archive.recover::<Model>(&wanted, world.scratch.path());
        let error = found.await.err().unwrap().to_string();
        assert!(error.contains("no archiver was running"), "{error}");
    });
}
