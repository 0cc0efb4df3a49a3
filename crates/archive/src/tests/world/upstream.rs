//! The life cycle of an archive whose archivers read the WALs of upstream members, one each.

use std::collections::BTreeMap;

use super::*;
use crate::recovery_error::RecoveryError;
use crate::tests::upstream::{Unusable, UpstreamHost};
use etcd_base::pb::archivepb::LogFile;

impl World {
    pub(super) fn of_upstream(seed: u64, is_traced: bool) -> Self {
        let mut world = Self::new(seed, is_traced);
        world.is_upstream = true;
        world.processes.clear();
        (0..world.sites.len()).for_each(|site| world.add_hosts(site));
        world
    }

    pub(super) fn upstream_host(
        &mut self,
        site: usize,
        member: usize,
    ) -> Rc<RefCell<UpstreamHost>> {
        let random = rand::rngs::SmallRng::seed_from_u64(self.random.random());
        let mut host = UpstreamHost::new(self.sites[site].clone(), member, self.clock, random);
        host.elections = *[0.0, 0.005, 0.05].choose(&mut self.random).unwrap();
        Rc::new(RefCell::new(host))
    }

    pub(super) fn upstream(&self, process: usize) -> std::cell::RefMut<'_, UpstreamHost> {
        self.processes[process]
            .host
            .upstream
            .as_ref()
            .unwrap()
            .borrow_mut()
    }

    /// Makes a WAL unusable, or usable again. Only a directory changes under a running member.
    pub(super) fn toggle_wal(&mut self, process: usize, id: u64) {
        use Unusable::{NewerVersion, OtherMember, SetAside};
        let drawn = *[SetAside, OtherMember, NewerVersion]
            .choose(&mut self.random)
            .unwrap();
        let before = self.upstream(process).unusable;
        self.set_unusable(process, before.is_none().then_some(drawn), id);
    }

    pub(super) fn set_unusable(&self, process: usize, unusable: Option<Unusable>, id: u64) {
        self.trace(format!("  {unusable:?}"));
        let before = std::mem::replace(&mut self.upstream(process).unusable, unusable);
        if before
            .or(unusable)
            .is_some_and(|it| it != Unusable::SetAside)
        {
            let host = &self.processes[process].host;
            let life = host.site.borrow().clone();
            life.borrow_mut()
                .restart(host.member.unwrap(), id, self.clock.now());
        }
    }

    async fn restore_latest(&self) -> Result<Model, RecoveryError> {
        let (archive, latest) = (self.open(&self.files()).await, wanted(Target::Latest, None));
        let found = archive.recover::<Model>(&latest, self.scratch.path()).await;
        Ok(found?.state)
    }

    fn error(&self, process: usize) -> String {
        let report = self.processes[process].host.report.borrow();
        report.as_ref().unwrap().0.error.clone()
    }
}

/// Panics if an invariant is violated. Returns how often each rare path was taken.
pub(crate) fn run(seed: u64, is_traced: bool) -> BTreeMap<&'static str, u64> {
    in_virtual_time(async {
        let mut world = World::of_upstream(seed, is_traced);
        // Upstream etcd does not tell its time, so a wrong clock cannot be noticed.
        let events = EVENTS.iter().filter_map(|&(event, weight)| match event {
            Event::Write => Some((Event::WriteThroughUpstream, weight)),
            Event::ClockJump => Some((Event::ToggleWal, 10)),
            Event::RotateKey => None,
            _ => Some((event, weight)),
        });
        world.live(events.collect()).await;
        let timelines = world.open(&world.files()).await.catalog.timelines;
        let bare = timelines
            .iter()
            .filter(|it| it.is_snapshot_only() && !it.snapshots.is_empty());
        let mut reached = BTreeMap::from([
            ("restores", world.counts.restored),
            ("timelines with only snapshots", bare.count() as u64),
        ]);
        for process in 0..world.processes.len() {
            for (path, count) in &world.upstream(process).reached {
                *reached.entry(path).or_default() += count;
            }
        }
        reached
    })
}

/// One cluster of three members without elections, with this many archivers that have started.
async fn archived_cluster(archivers: usize) -> World {
    seeded_cluster(0, archivers).await
}

async fn seeded_cluster(seed: u64, archivers: usize) -> World {
    let mut world = World::of_upstream(seed, false);
    world.sites.truncate(1);
    world.processes.clear();
    let members = vec![ModelMember::default(); 3];
    world.replace(0, Life::new(0xa, 0, EMPTY, members, world.clock.now()));
    for member in 0..archivers {
        world.add_host(0, Some(member));
        world.upstream(member).elections = 0.0;
        world.start(member);
    }
    write_and_wait(&mut world, 20).await;
    world
}

/// Returns the state after the writes.
async fn write_and_wait(world: &mut World, seconds: u64) -> Model {
    world.happen(Event::WriteThroughUpstream).await;
    let state = world.sites[0].borrow().borrow().state();
    sleep(Duration::from_secs(seconds)).await;
    state
}

#[test]
fn snapshots_continue_while_the_wal_is_unusable() {
    for (unusable, cause) in [
        (Unusable::SetAside, "no process has locked it"),
        (Unusable::OtherMember, "it belongs to member 0"),
        (Unusable::NewerVersion, "the member runs 3.8.0"),
    ] {
        in_virtual_time(async {
            let mut world = archived_cluster(1).await;
            world.set_unusable(0, Some(unusable), 1 << 40);
            for _ in 0..3 {
                let state = write_and_wait(&mut world, 3700).await;
                assert!(world.error(0).contains(cause), "{}", world.error(0));
                assert_eq!(world.restore_latest().await.unwrap(), state);
            }
            world.set_unusable(0, None, 1 << 41);
            let state = write_and_wait(&mut world, 80).await;
            assert_eq!(world.restore_latest().await.unwrap().content, state.content);
            assert_eq!(world.error(0), "");
            let timelines = world.open(&world.files()).await.catalog.timelines;
            assert!(timelines.len() <= 3, "{timelines:?}");
        });
    }
}

#[test]
fn a_host_with_an_unusable_wal_does_not_spoil_the_archive_of_the_others() {
    in_virtual_time(async {
        let mut world = archived_cluster(2).await;
        world.set_unusable(1, Some(Unusable::SetAside), 0);
        write_and_wait(&mut world, 600).await;
        let state = write_and_wait(&mut world, 20).await;
        let archive = world.open(&world.files()).await;
        assert!(archive.catalog.timelines[1].is_snapshot_only());
        let time = at_millisecond(world.clock.now() - 15_000);
        for target in [
            Target::Latest,
            Target::Time(time),
            Target::Revision(state.revision),
        ] {
            let wanted = wanted(target, None);
            let found = archive
                .recover::<Model>(&wanted, world.scratch.path())
                .await;
            assert_eq!(found.unwrap().state.content, state.content, "{target:?}");
        }
        // The link lets retention prune those snapshots.
        world.set_unusable(1, None, 0);
        write_and_wait(&mut world, 80).await;
        let timelines = world.open(&world.files()).await.catalog.timelines;
        let replaced = timelines[0].links.iter().map(|it| it.to);
        assert_eq!(Vec::from_iter(replaced), [timelines[1].id]);
    });
}

#[test]
fn archivers_that_start_together_share_a_timeline() {
    for seed in 0..8 {
        in_virtual_time(async {
            let world = seeded_cluster(seed, 3).await;
            let timelines = world.open(&world.files()).await.catalog.timelines;
            assert_eq!(timelines.len(), 1, "{seed}");
        });
    }
}

#[test]
fn a_new_cluster_does_not_take_the_place_of_the_archived_one() {
    in_virtual_time(async {
        let mut world = archived_cluster(1).await;
        let members = vec![ModelMember::default(); 3];
        world.replace(0, Life::new(0xb, 0, EMPTY, members, world.clock.now()));
        write_and_wait(&mut world, 80).await;
        let error = world.restore_latest().await.unwrap_err().to_string();
        assert!(error.contains("several clusters"), "{error}");
    });
}

#[test]
fn archivers_with_skewed_clocks_share_a_timeline() {
    for offset in [-10_000, -3_000, 3_000, 60_000] {
        in_virtual_time(async {
            let mut world = archived_cluster(1).await;
            world.add_host(0, Some(1));
            world.upstream(1).elections = 0.0;
            world.processes[1].host.clock_offset.set(offset);
            world.start(1);
            for seconds in [3, 11, 5, 3590, 2, 3, 9, 4, 2, 70] {
                write_and_wait(&mut world, seconds).await;
            }
            let state = write_and_wait(&mut world, 20).await;
            let restored = world.restore_latest().await.map(|it| it.content);
            assert_eq!(restored.unwrap(), state.content, "{offset}");
            let timelines = world.open(&world.files()).await.catalog.timelines;
            assert_eq!(timelines.len(), 1, "{offset}");
        });
    }
}

#[test]
fn a_restore_names_the_last_revision_that_agrees_with_the_member() {
    in_virtual_time(async {
        let mut world = archived_cluster(1).await;
        let agreed = write_and_wait(&mut world, 2).await;
        world.upstream(0).diverges_at = agreed.index + 1;
        write_and_wait(&mut world, 20).await;
        let error = world.restore_latest().await.unwrap_err().to_string();
        assert!(
            error.contains(&format!("--revision={},", agreed.revision)),
            "{error}"
        );
        let archive = world.open(&world.files()).await;
        let wanted = wanted(Target::Revision(agreed.revision), None);
        let found = archive
            .recover::<Model>(&wanted, world.scratch.path())
            .await;
        assert_eq!(found.unwrap().state.content, agreed.content);

        world.processes[0].host.keep.notify_one();
        sleep(Duration::from_secs(20)).await;
        let archive = world.open(&world.files()).await;
        let next = archive.catalog.timelines[0].snapshots[1];
        let wanted = super::wanted(Target::Revision(next.revision), None);
        let found = archive.recover::<Model>(&wanted, world.scratch.path());
        assert_eq!(found.await.unwrap().snapshot, next);
    });
}

#[test]
fn an_unknown_entry_is_a_failure_until_the_next_snapshot() {
    in_virtual_time(async {
        let mut world = archived_cluster(1).await;
        let before = world.sites[0].borrow().borrow().state();
        // A request with nothing but a field that no release has.
        let unknown = b"\xfa\x7f\x00"[..].into();
        world.sites[0]
            .borrow()
            .borrow_mut()
            .append_data(unknown, None, world.clock.now());
        sleep(Duration::from_secs(200)).await;
        assert!(
            world.error(0).contains("cannot replay"),
            "{}",
            world.error(0)
        );
        let report = world.processes[0].host.report.borrow().clone().unwrap().0;
        assert!(report.recovery_point_age_milliseconds > Some(120_000));
        let error = world.restore_latest().await.unwrap_err().to_string();
        assert!(
            error.contains(&format!("--revision={},", before.revision)),
            "{error}"
        );
        let state = write_and_wait(&mut world, 3600).await;
        assert_eq!(world.restore_latest().await.unwrap(), state);
        assert_eq!(world.error(0), "");
    });
}

#[test]
fn a_point_in_an_outage_is_restored_only_if_a_later_revision_confirms_it() {
    for diverges in [false, true] {
        in_virtual_time(async {
            let mut world = archived_cluster(1).await;
            let agreed = write_and_wait(&mut world, 20).await;
            world.stop_in_order(0).await;
            if diverges {
                world.upstream(0).diverges_at = agreed.index + 1;
            }
            let target = write_and_wait(&mut world, 5).await;
            write_and_wait(&mut world, 5).await;
            world.start(0);
            sleep(Duration::from_secs(20)).await;
            let archive = world.open(&world.files()).await;
            let wanted = wanted(Target::Revision(target.revision), None);
            let scratch = world.scratch.path();
            match archive.recover::<Model>(&wanted, scratch).await {
                Ok(found) => assert!(!diverges && found.state.content == target.content),
                Err(error) => {
                    let advice = format!("--revision={},", agreed.revision);
                    assert!(diverges && error.to_string().contains(&advice), "{error}");
                }
            }

            // The archiver has died after the first file of a long catch-up.
            let mut files = world.files();
            let logs = &archive.catalog.timelines[0].logs;
            let catch_up = *logs.iter().find(|it| it.may_catch_up()).unwrap();
            let mut bytes = Vec::new();
            let packed = &files[&catch_up.to_string()][..];
            std::io::copy(&mut flate2::read::GzDecoder::new(packed), &mut bytes).unwrap();
            let mut file: LogFile = prost::Message::decode(&bytes[..]).unwrap();
            file.revisions.clear();
            for log in logs
                .iter()
                .filter(|it| it.last_index >= catch_up.last_index)
            {
                files.remove(&log.to_string());
            }
            let content = crate::pack(&file).unwrap();
            files.insert(
                catch_up.with_size(content.len() as u64).to_string(),
                content,
            );
            let archive = world.open(&files).await;
            let error = archive
                .recover::<Model>(&wanted, scratch)
                .await
                .err()
                .unwrap();
            assert!(error.to_string().contains("confirm"), "{error}");
        });
    }
}

#[test]
fn a_time_is_known_if_any_archiver_was_running() {
    for (seed, seconds) in (0..).zip([2, 4, 12, 40]) {
        in_virtual_time(async {
            let mut world = seeded_cluster(seed, 2).await;
            world.stop_in_order(1).await;
            // Like a paused archiver, it will go on from its own last file.
            let hidden = world.files();
            let mut points = Vec::new();
            for _ in 0..3 {
                let state = write_and_wait(&mut world, seconds).await;
                points.push((at_millisecond(world.clock.now() - 500), state));
            }
            world.stop_in_order(0).await;
            let complete = std::mem::replace(&mut world.store.shared.lock().files, hidden);
            world.start(1);
            sleep(Duration::from_secs(20)).await;

            let alone = world.open(&world.files()).await;
            let both = world.files().into_iter().chain(complete).collect();
            let both = world.open(&both).await;
            let (time, _) = points[1];
            let scratch = world.scratch.path();
            let unknown = wanted(Target::Time(time), None);
            assert!(alone.recover::<Model>(&unknown, scratch).await.is_err());
            for &(time, state) in &points[..2] {
                let wanted = wanted(Target::Time(time), None);
                let found = both.recover::<Model>(&wanted, scratch).await;
                assert_eq!(found.unwrap().state.content, state.content, "{seconds}");
                assert!(both.coverage(&wanted, scratch).await.is_ok());
                let offered = invariants::offered(&both.catalog);
                assert!(offered.iter().any(|it| (it.1..=it.2).contains(&time)));
            }
        });
    }
}
