//! An archive with a long window, hour by hour: retention, damage and verification.

use super::*;
use crate::tests::invariants::{check_exact, offered};
use crate::tests::memory::sizes;
use crate::{Catalog, Name, RetentionRecord, VerificationScope, verify_files};

const DAY: i64 = 24 * HOUR;

/// One member with one archiver, whose retention has only this setting.
fn archived_member(seed: u64, window_hours: Option<usize>) -> World {
    let mut world = World::new(seed, false);
    (world.sites, world.lives, world.processes) = Default::default();
    let members = vec![ModelMember::default()];
    world.add_site(Life::new(0xa, 0, EMPTY, members, world.clock.now()));
    world.processes.truncate(1);
    world.processes[0].retention = Some(RetentionSettings {
        owner: "host".to_owned(),
        hours: None,
        days: None,
        weeks: None,
        window_hours,
    });
    world
}

impl World {
    async fn pass_hours(&mut self, hours: i64) {
        for _ in 0..hours {
            let began = Instant::now();
            self.happen(Event::Write).await;
            sleep(Duration::from_secs(12)).await;
            // The snapshot is due an hour after the end of the previous one's download.
            advance(Duration::from_secs(3600) - began.elapsed()).await;
            self.store.shared.lock().deletions.clear();
        }
        sleep(Duration::from_secs(20)).await;
    }

    fn listed(&self) -> Catalog {
        Catalog::new(sizes(&self.files()))
    }

    async fn problems(&self, files: &Files, scope: VerificationScope) -> Vec<String> {
        let archive = self.open(files).await;
        let checked = verify_files::<Model>(&archive, scope, self.scratch.path()).await;
        Vec::from_iter(checked.unwrap().problems.iter().map(ToString::to_string))
    }

    /// Random times since `from` are restored exactly if they are listed, and refused otherwise.
    /// Returns how many were listed.
    async fn check_times(&mut self, from: i64, samples: usize) -> usize {
        let (archive, lives) = (self.open(&self.files()).await, self.lives());
        let (offered, mut restored) = (offered(&archive.catalog), 0);
        for _ in 0..samples {
            let time = at_millisecond(self.random.random_range(from..self.clock.now() - HOUR));
            let wanted = wanted(Target::Time(time), None);
            let is_listed = offered.iter().any(|it| (it.1..=it.2).contains(&time));
            match archive.recover::<Model>(&wanted, self.scratch.path()).await {
                Ok(found) => check_exact(&lives, &archive.catalog, &wanted, &found),
                Err(error) => assert!(!is_listed, "{time} is listed, but: {error}"),
            }
            restored += usize::from(is_listed);
        }
        restored
    }
}

/// `ARCHIVE_DAYS=40` keeps a window of 30 days.
#[test]
fn the_life_cycle_of_a_long_window_keeps_every_change_with_few_snapshots() {
    let days = std::env::var("ARCHIVE_DAYS").map_or(7, |it| it.parse().unwrap());
    let window_days: i64 = days * 3 / 4;
    in_virtual_time(async {
        let mut world = archived_member(0, Some(24 * window_days as usize));
        let began = world.clock.now();
        world.start(0);
        // The share is away for a few hours of every fifth day.
        for day in 0..days {
            world.pass_hours(21).await;
            if day % 5 == 3 {
                world.store.shared.lock().fault = StoreFault::Vanished;
                let files = world.files();
                world.pass_hours(2).await;
                let (report, _) = world.processes[0].host.report.borrow().clone().unwrap();
                assert!(report.error.contains("anished"), "{report:?}");
                assert_eq!(world.files(), files);
                world.store.shared.lock().fault = StoreFault::None;
            }
            world.pass_hours(if day % 5 == 3 { 1 } else { 3 }).await;
        }
        let (now, files) = (world.clock.now(), world.files());
        let timeline = &world.listed().timelines[0];
        let snapshots = timeline.snapshots.len() as i64;
        println!("{snapshots} snapshots after {days} days");
        assert!(snapshots <= 24 + window_days.max(7) + 6, "{snapshots}");
        let oldest = timeline.logs[0].time.as_millisecond();
        assert!(oldest > now - (window_days + 1) * DAY - 2 * HOUR);
        let overview = world.listed().overview(timeline.id).unwrap();
        assert!(overview.from.as_millisecond() <= now - window_days * DAY);
        assert_eq!(overview.gaps, []);
        assert_eq!(world.check_times(now - window_days * DAY, 20).await, 20);
        assert_eq!(
            world.problems(&files, VerificationScope::All).await,
            [""; 0]
        );

        // Retention deletes files of every listing.
        let store = Arc::new(Memory::of(files.clone(), StoreFault::None));
        let listed = Archive::open(store.clone(), crate::Keyring::default(), |_| {})
            .await
            .unwrap();
        store.shared.lock().thins_after_listing = true;
        let thinned = timeline.snapshots[timeline.snapshots.len() - 9].to_string();
        store.shared.lock().files.remove(&thinned);
        let checked = verify_files::<Model>(&listed, VerificationScope::All, world.scratch.path());
        let checked = checked.await.unwrap();
        assert!(checked.problems.is_empty(), "{checked:?}");
        assert_eq!(checked.log_files, timeline.logs.len());

        // A week of daily runs finds each damaged file, and so does one full verification.
        let names = files.keys().filter(|it| Name::parse(it).is_some());
        for name in names.sample(&mut world.random, 4) {
            let mut damaged = files.clone();
            let mut content = files[name].to_vec();
            *content.last_mut().unwrap() ^= 4;
            damaged.insert(name.clone(), content.into());
            let found = world.problems(&damaged, VerificationScope::All).await;
            assert!(
                found.iter().any(|it| it.contains(name)),
                "{name}: {found:?}"
            );
            let mut finding_days = 0;
            for day in 0..7 {
                let [since, now] = [day, day + 1].map(|it| at_millisecond(now + it * DAY));
                let found = world.problems(&damaged, VerificationScope::Due { since, now });
                finding_days += i32::from(found.await.iter().any(|it| it.contains(name)));
            }
            assert_eq!(finding_days, 1, "{name}");
        }

        let mut logs = timeline.logs.iter().filter(|it| !it.is_idle());
        let lost = logs.nth(30).unwrap().to_string();
        world.store.shared.lock().files.remove(&lost);
        world.pass_hours(3).await;
        world.check_times(began, 40).await;

        let mut logs = timeline.logs.iter().filter(|it| !it.is_idle());
        let lost = logs.nth_back(30).unwrap();
        world.store.shared.lock().files.remove(&lost.to_string());
        let gaps = world.listed().overview(timeline.id).unwrap().gaps;
        let is_loss =
            |it: &crate::WindowGap| !it.has_revisions && (it.from..=it.to).contains(&lost.time);
        assert!(gaps.iter().any(is_loss), "{lost}: {gaps:?}");
    });
}

#[test]
fn only_a_new_archive_gets_the_default_window() {
    for (is_new, name) in [
        (true, "retention-host.24hourly-96h-7d-5w.txt"),
        (false, "retention-host-24h-7d-5w.txt"),
    ] {
        in_virtual_time(async {
            let mut world = archived_member(0, None);
            if !is_new {
                world
                    .store
                    .shared
                    .lock()
                    .files
                    .insert(name.to_owned(), "".into());
            }
            for _ in 0..2 {
                world.start(0);
                world.pass_hours(1).await;
                world.stop_in_order(0).await;
                assert_eq!(
                    world.listed().retention,
                    [RetentionRecord::parse(name).unwrap()]
                );
            }
        });
    }
}

#[test]
fn only_a_timeline_with_a_proved_successor_expires() {
    // The new cluster's ID, whether it was restored, and whether it knows from where. The old one
    // outlives the start of the new one if their IDs differ.
    for (cluster_id, is_restored, has_origin) in [
        (0xa, true, true),
        (0xb, true, true),
        (0xa, true, false),
        (0xa, false, false),
    ] {
        in_virtual_time(async {
            let mut world = archived_member(0, Some(30));
            let settings = world.processes[0].retention.as_mut().unwrap();
            (settings.hours, settings.days, settings.weeks) = (Some(2), Some(1), Some(0));
            world.start(0);
            world.pass_hours(1).await;
            world.processes[0].host.keep.notify_one();
            world.pass_hours(2).await;
            let old = world.listed().timelines[0].id;
            let state = world.sites[0].borrow().borrow().state();
            let members = vec![ModelMember::default()];
            let (restore_id, first) = if is_restored { (7, state) } else { (0, EMPTY) };
            let mut life = Life::new(cluster_id, restore_id, first, members, world.clock.now());
            life.origin = has_origin.then_some(Origin {
                cluster_id: 0xa,
                restore_id: 0,
                timeline: old.number(),
                index: state.index,
                revision: state.revision,
            });
            if cluster_id == 0xa {
                world.replace(0, life);
            } else {
                world.add_site(life);
                world.processes.truncate(2);
                world.processes[1].retention = world.processes[0].retention.clone();
                world.start(1);
                sleep(Duration::from_secs(30)).await;
                world.stop_in_order(0).await;
                world.sites.remove(0);
            }
            let periodic = |world: &World| {
                let timeline = world.listed().timeline(old).unwrap().clone();
                assert!(timeline.snapshots.iter().any(|it| it.is_kept));
                timeline.logs.len() + timeline.snapshots.iter().filter(|it| !it.is_kept).count()
            };
            world.pass_hours(1).await;
            if cluster_id == 0xa {
                let (archive, latest) = (
                    world.open(&world.files()).await,
                    wanted(Target::Latest, None),
                );
                let found = archive
                    .recover::<Model>(&latest, world.scratch.path())
                    .await;
                let is_asked = found.is_err_and(|it| it.to_string().contains("lost its data"));
                assert_eq!(is_asked, !is_restored);
            }
            world.pass_hours(28).await;
            assert!(periodic(&world) > 2, "it has expired within the window");
            world.pass_hours(5).await;
            assert_eq!(
                periodic(&world) == 0,
                is_restored,
                "{:#?}",
                world.files().keys()
            );
            let archive = world.open(&world.files()).await;
            let latest = wanted(
                Target::Latest,
                archive.catalog.timelines.last().map(|it| it.id),
            );
            let found = archive.recover::<Model>(&latest, world.scratch.path());
            assert_eq!(
                found.await.unwrap().state,
                world.sites[0].borrow().borrow().state()
            );
            let problems = world.problems(&world.files(), VerificationScope::All).await;
            assert_eq!(problems, [""; 0]);
        });
    }
}

#[test]
fn an_archive_is_started_without_encryption_only_if_that_is_allowed() {
    in_virtual_time(async {
        let mut world = archived_member(0, None);
        for (allows_plaintext, is_written) in [(false, false), (true, true), (false, true)] {
            let before = world.files().len();
            world.allows_plaintext = allows_plaintext;
            world.start(0);
            world.pass_hours(1).await;
            world.stop_in_order(0).await;
            assert_eq!(world.files().len() > before, is_written);
        }
    });
}

#[test]
fn an_outage_that_is_longer_than_the_window_is_a_gap() {
    in_virtual_time(async {
        let mut world = archived_member(0, Some(30));
        world.start(0);
        world.pass_hours(2).await;
        world.stop_in_order(0).await;
        world.happen(Event::Write).await;
        let life = world.sites[0].borrow().clone();
        let last = life.borrow().state().index;
        life.borrow_mut().members[0].released = last;
        advance(Duration::from_secs(40 * 3600)).await;
        world.start(0);
        world.pass_hours(2).await;
        let catalog = world.listed();
        let overview = catalog.overview(catalog.timelines[1].id).unwrap();
        let is_outage = |it: &crate::WindowGap| {
            !it.has_revisions && it.to.duration_since(it.from).as_hours() >= 39
        };
        assert!(overview.gaps.iter().any(is_outage), "{overview:?}");
    });
}

#[test]
fn a_time_in_a_short_restart_is_exact_or_refused() {
    in_virtual_time(async {
        let mut world = archived_member(0, None);
        world.start(0);
        sleep(Duration::from_secs(20)).await;
        world.stop_in_order(0).await;
        let life = world.sites[0].borrow().clone();
        life.borrow_mut().put(Some(0), 1, world.clock.now());
        sleep(Duration::from_millis(50)).await;
        let wanted = wanted(Target::Time(at_millisecond(world.clock.now())), None);
        sleep(Duration::from_millis(50)).await;
        world.start(0);
        sleep(Duration::from_secs(20)).await;
        let archive = world.open(&world.files()).await;
        let found = archive
            .recover::<Model>(&wanted, world.scratch.path())
            .await;
        let content = life.borrow().state().content;
        assert!(found.ok().is_none_or(|it| it.state.content == content));
    });
}

#[test]
fn the_latest_state_after_a_loss_is_asked_for_across_a_restore() {
    let snapshot = |timeline: &str, day: u8, revision: i64| {
        let name =
            format!("etcd-2027010{day}T000000Z-rev{revision}-entry90-00000000000000ab-9b.db");
        (format!("{timeline}/{name}"), 9)
    };
    // The first timeline has expired, and the member's flags still give its cluster ID.
    let catalog = Catalog::new([
        (
            "b-7-t2.00000002/etcd-20270102T000000Z-parent-a-0-t1.00000001-entry5-rev5.txt"
                .to_owned(),
            1,
        ),
        snapshot("b-7-t2.00000002", 2, 2_000_000_000),
        snapshot("a-0-t3.00000003", 3, 1),
        snapshot("a-0-t4.00000004", 4, 1),
        (
            "a-0-t4.00000004/etcd-20270104T000000Z-parent-a-0-t3.00000003-entry5-rev1.txt"
                .to_owned(),
            1,
        ),
    ]);
    let newest = catalog.timelines.last();
    let check = |selector: Option<&str>| {
        let mut latest = wanted(Target::Latest, None);
        latest.selector = selector.map(str::to_owned);
        catalog
            .require_no_loss(&latest, newest)
            .map_err(|it| it.to_string())
    };
    for selector in [None, Some("a")] {
        assert!(
            check(selector)
                .unwrap_err()
                .contains("--timeline=b-7-t2.00000002")
        );
    }
    check(Some("a-0-t4.00000004")).unwrap();
}
