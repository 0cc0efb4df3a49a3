//! Generates random events for clusters, archivers, clocks and the store, in virtual time.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use jiff::Timestamp;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, IteratorRandom};
use rand::{Rng, SeedableRng};
use tempfile::TempDir;
use tokio::sync::{Notify, watch};
use tokio::task::{JoinHandle, LocalSet, spawn_local};
use tokio::time::{Instant, advance, sleep};
use tokio_util::sync::CancellationToken;

use super::cluster::{Life, Model, ModelMember, ModelSource, TrueClock, hash};
use super::invariants::{self, Counts, check_exact, open, wanted};
use super::memory::{Files, Memory, StoreFault};
use crate::selection::RecoveryError;
use crate::{
    Archive, Archiver, ArchiverEvent, Environment, RecoveryOptions, Retention, Source, Spool,
    Target, TimelineId, at_millisecond,
};
use etcd_base::pb::archivepb::{Origin, ReportRequest};

const STEPS: usize = 70;
const RETENTION: Retention = Retention {
    hours: 3,
    days: 1,
    weeks: 1,
};
const HOUR: i64 = 3_600_000;
/// Time in which an archiver notices what others did to the store.
const AUDIT: Duration = Duration::from_secs(330);
const EMPTY: Model = Model {
    index: 0,
    revision: 1,
    content: 0,
};

/// The cluster that some endpoints lead to.
type Site = Rc<RefCell<Rc<RefCell<Life>>>>;

/// The machine of an archiver.
struct Host {
    number: usize,
    site: Site,
    clock: TrueClock,
    clock_offset: Cell<i64>,
    random: RefCell<StdRng>,
    report: Rc<RefCell<Option<(ReportRequest, i64)>>>,
    spool: Memory,
    keep: Notify,
    is_traced: bool,
}

#[async_trait(?Send)]
impl Environment for Host {
    fn endpoints(&self) -> usize {
        self.site.borrow().borrow().members.len()
    }

    async fn connect(&self, member: usize) -> Result<Rc<dyn Source>, String> {
        let latency = Duration::from_millis(self.random.borrow_mut().random_range(1..30));
        sleep(latency).await;
        let life = self.site.borrow().clone();
        let run = life.borrow().members[member].run;
        Ok(Rc::new(ModelSource {
            life,
            member,
            run,
            clock: self.clock,
            latency,
            report: self.report.clone(),
        }))
    }

    fn now(&self) -> Timestamp {
        at_millisecond(self.clock.now() + self.clock_offset.get())
    }

    fn random(&self) -> u64 {
        self.random.borrow_mut().random()
    }

    fn notify(&self, event: ArchiverEvent<'_>) {
        if self.is_traced
            && !matches!(
                event,
                ArchiverEvent::Ready | ArchiverEvent::Status(_) | ArchiverEvent::Archived(_)
            )
        {
            let event = match event {
                ArchiverEvent::Saved(name) => format!("saved {name}"),
                _ => format!("{event:?}"),
            };
            println!(
                "{}   archiver {}: {event}",
                at_millisecond(self.clock.now()),
                self.number
            );
        }
    }
}

struct Process {
    host: Rc<Host>,
    site: usize,
    running: Option<(JoinHandle<()>, CancellationToken)>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Event {
    Write,
    WriteThroughUpstream,
    Restart,
    Partition,
    ReleaseLog,
    RollBack,
    Restore,
    Recreate,
    Clone,
    StopArchiver,
    StartArchiver,
    Reload,
    StoreFault,
    LoseFile,
    FlipBit,
    EmptyStore,
    ClockJump,
    HoursPass,
}

/// The events, with their weights. Each seed omits some, so that others can accumulate.
const EVENTS: [(Event, u32); 18] = [
    (Event::Write, 30),
    (Event::WriteThroughUpstream, 6),
    (Event::Restart, 4),
    (Event::Partition, 2),
    (Event::ReleaseLog, 2),
    (Event::RollBack, 3),
    (Event::Restore, 4),
    (Event::Recreate, 1),
    (Event::Clone, 1),
    (Event::StopArchiver, 4),
    (Event::StartArchiver, 10),
    (Event::Reload, 1),
    (Event::StoreFault, 5),
    (Event::LoseFile, 2),
    (Event::FlipBit, 1),
    (Event::EmptyStore, 1),
    (Event::ClockJump, 3),
    (Event::HoursPass, 6),
];

struct World {
    random: StdRng,
    clock: TrueClock,
    store: Memory,
    scratch: TempDir,
    sites: Vec<Site>,
    lives: Vec<Rc<RefCell<Life>>>,
    processes: Vec<Process>,
    last_id: u64,
    /// The target of the last restore, which operators like to repeat.
    last_restore: Option<(Model, Origin)>,
    /// When something last happened that only an audit shows.
    disturbed: i64,
    has_flipped_bit: bool,
    has_wrong_clock: bool,
    has_clone: bool,
    counts: Counts,
    is_traced: bool,
}

/// Panics if an invariant is violated.
pub(super) fn run(seed: u64, is_traced: bool) -> Counts {
    in_virtual_time(async {
        let mut world = World::new(seed, is_traced);
        let mut events = EVENTS.to_vec();
        events.retain(|(_, weight)| *weight >= 10 || world.random.random_bool(0.6));
        (0..world.processes.len()).for_each(|at| world.start(at));
        for step in 0..STEPS {
            let (event, _) = *events
                .choose_weighted(&mut world.random, |it| it.1)
                .unwrap();
            world.happen(event).await;
            let pause = *[3, 300, 2_000, 12_000].choose(&mut world.random).unwrap();
            sleep(Duration::from_millis(world.random.random_range(1..=pause))).await;
            world.check_retention().await;
            if step % 7 == 6 {
                world.check(4).await;
            }
        }
        world.heal().await;
        world.check_retention().await;
        world.check(20).await;
        world.check_recovered().await;
        world.counts
    })
}

/// All clocks are wrong for a while, as when member and archiver share a machine. Only a running archiver can notice that.
pub(super) fn run_with_clock_steps(seed: u64, offset: i64) -> Counts {
    in_virtual_time(async {
        let mut world = World::new(seed, false);
        (0..world.processes.len()).for_each(|at| world.start(at));
        for offset in [0, offset, 0] {
            world
                .processes
                .iter()
                .for_each(|it| it.host.clock_offset.set(offset));
            for life in &world.lives {
                life.borrow_mut()
                    .members
                    .iter_mut()
                    .for_each(|it| it.clock_offset = offset);
            }
            for _ in 0..3 {
                world.happen(Event::Write).await;
                sleep(Duration::from_secs(10)).await;
            }
        }
        advance(Duration::from_millis(offset.unsigned_abs())).await;
        world.heal().await;
        world.check(40).await;
        world.check_recovered().await;
        world.counts
    })
}

/// The clock of an archiver is more than a year ahead for a while. Returns how often a time shortly after that was
/// rejected.
pub(super) fn run_with_archiver_ahead(seed: u64) -> Counts {
    in_virtual_time(async {
        let mut world = World::new(seed, false);
        (0..world.processes.len()).for_each(|at| world.start(at));
        for offset in [10_000 * HOUR, 0] {
            world.processes[0].host.clock_offset.set(offset);
            world.happen(Event::WriteThroughUpstream).await;
            sleep(Duration::from_secs(40)).await;
        }
        let time = at_millisecond(world.clock.now());
        world.happen(Event::Write).await;
        sleep(Duration::from_secs(10)).await;
        let archive = open(&world.files(), StoreFault::None).await.unwrap();
        for (id, _, _) in invariants::offered(&archive.catalog) {
            let wanted = wanted(Target::Time(time), Some(id));
            match archive
                .recover::<Model>(&wanted, world.scratch.path())
                .await
            {
                Ok(_) => world.counts.restored += 1,
                Err(_) => world.counts.rejected += 1,
            }
        }
        world.counts
    })
}

fn in_virtual_time(run: impl Future<Output = Counts>) -> Counts {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_time().start_paused(true).build().unwrap();
    LocalSet::new().block_on(&runtime, run)
}

impl World {
    fn new(seed: u64, is_traced: bool) -> Self {
        let mut world = Self {
            random: StdRng::seed_from_u64(seed),
            clock: TrueClock(Instant::now()),
            store: Memory::with_latency(seed),
            scratch: tempfile::tempdir().unwrap(),
            sites: Vec::new(),
            lives: Vec::new(),
            processes: Vec::new(),
            last_id: 0,
            last_restore: None,
            disturbed: 0,
            has_flipped_bit: false,
            has_wrong_clock: false,
            has_clone: false,
            counts: Counts::default(),
            is_traced,
        };
        // Clusters with default settings all have the same ID.
        let clusters = [&[0xa][..], &[0xa], &[0xa], &[0xa, 0xb], &[0xa, 0xa]];
        for cluster_id in *clusters.choose(&mut world.random).unwrap() {
            let members = vec![ModelMember::default(); *[1, 3].choose(&mut world.random).unwrap()];
            let life = Life::new(*cluster_id, 0, EMPTY, members, world.clock.now());
            world.add_site(life);
        }
        world
    }

    fn trace(&self, text: impl std::fmt::Display) {
        if self.is_traced {
            println!("{} {text}", at_millisecond(self.clock.now()));
        }
    }

    fn id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn begin(&mut self, mut life: Life) -> Rc<RefCell<Life>> {
        let last = life.state().index;
        for member in 0..life.members.len() {
            life.members[member].released = life.members[member].released.min(last);
            life.restart(member, self.id(), self.clock.now());
        }
        let life = Rc::new(RefCell::new(life));
        self.lives.push(life.clone());
        life
    }

    fn add_site(&mut self, life: Life) {
        let site = Rc::new(RefCell::new(self.begin(life)));
        for _ in 0..self.random.random_range(1..=2) {
            let host = Host {
                number: self.processes.len(),
                site: site.clone(),
                clock: self.clock,
                clock_offset: Cell::new(0),
                random: RefCell::new(StdRng::seed_from_u64(self.random.random())),
                report: Rc::default(),
                spool: Memory::default(),
                keep: Notify::new(),
                is_traced: self.is_traced,
            };
            self.processes.push(Process {
                host: Rc::new(host),
                site: self.sites.len(),
                running: None,
            });
        }
        self.sites.push(site);
    }

    fn replace(&mut self, site: usize, life: Life) {
        self.trace(format!(
            "  {:x}-{:x} goes on from {:?}",
            life.cluster_id,
            life.restore_id,
            life.state()
        ));
        let life = self.begin(life);
        self.sites[site].replace(life).borrow_mut().ended = Some(self.clock.now());
    }

    fn start(&mut self, at: usize) {
        let process = &mut self.processes[at];
        let (host, stop) = (process.host.clone(), CancellationToken::new());
        let archiver = Archiver {
            environment: host.clone(),
            store: Arc::new(Memory {
                client: at,
                ..self.store.clone()
            }),
            retries: watch::channel(String::new()).1,
            spool: Spool {
                storage: Arc::new(host.spool.clone()),
                free_bytes: Box::new(|| Ok(4_000)),
                is_durable: true,
            },
            scratch: self.scratch.path().to_owned(),
            retention: Some(RETENTION),
        };
        let stopped = stop.clone();
        let running = async move { Box::pin(archiver.run(stopped, &host.keep)).await.unwrap() };
        process.running = Some((spawn_local(running), stop));
    }

    async fn happen(&mut self, event: Event) {
        let site = self.random.random_range(0..self.sites.len());
        let life = self.sites[site].borrow().clone();
        let member = self.random.random_range(0..life.borrow().members.len());
        let process = self.random.random_range(0..self.processes.len());
        let (id, now) = (self.id(), self.clock.now());
        let copy = life.borrow().clone();
        self.trace(format!(
            "{event:?}: site {site} at {:?}, member {member}, archiver {process}",
            copy.state()
        ));
        match event {
            Event::Write | Event::WriteThroughUpstream => {
                for _ in 0..self.random.random_range(1..10) {
                    let (id, proposer) = (self.id(), (event == Event::Write).then_some(member));
                    life.borrow_mut().put(proposer, id, self.clock.now());
                    sleep(Duration::from_millis(self.random.random_range(0..400))).await;
                }
            }
            Event::Restart => life.borrow_mut().restart(member, id, now),
            Event::Partition
                if copy.members.len() > 1
                    && copy.members.iter().all(|it| it.stuck_at.is_none()) =>
            {
                life.borrow_mut().members[member].stuck_at = Some(copy.state().index);
                life.borrow_mut().elect(now);
            }
            Event::Partition => life
                .borrow_mut()
                .members
                .iter_mut()
                .for_each(|it| it.stuck_at = None),
            Event::ReleaseLog => {
                let released = copy
                    .state()
                    .index
                    .saturating_sub(self.random.random_range(0..5));
                let member = &mut life.borrow_mut().members[member];
                member.released = member.released.max(released);
            }
            // An older copy of the disks, or a forced new cluster on a member that lagged.
            Event::RollBack => {
                let mut older = copy;
                let lost_max = *[3, 40].choose(&mut self.random).unwrap();
                let lost = self.random.random_range(0..lost_max);
                older
                    .log
                    .truncate(older.log.len().saturating_sub(lost).max(1));
                self.replace(site, older);
                // One may resume while the other is still sending what was rolled back.
                if self.processes.iter().filter(|it| it.site == site).count() > 1 {
                    self.disturbed = now;
                }
            }
            Event::Restore => self.restore(site, &copy).await,
            Event::Recreate => {
                let members = fresh(&copy.members);
                self.replace(site, Life::new(copy.cluster_id, 0, EMPTY, members, now));
            }
            Event::Clone if self.sites.len() < 3 && !self.has_wrong_clock => {
                let first = self.processes.len();
                self.add_site(copy);
                (first..self.processes.len()).for_each(|at| self.start(at));
                self.has_clone = true;
            }
            Event::StopArchiver => self.stop(process).await,
            Event::StartArchiver if self.processes[process].running.is_none() => {
                self.start(process)
            }
            Event::Clone | Event::StartArchiver => {}
            Event::Reload => self.processes[process].host.keep.notify_one(),
            Event::StoreFault => {
                use StoreFault::{Busy, Flaky, Full, NoDeletes, None, Unreachable};
                let troubles = [
                    None,
                    None,
                    None,
                    None,
                    Unreachable,
                    Full,
                    Flaky,
                    NoDeletes,
                    Busy,
                ];
                let fault = *troubles.choose(&mut self.random).unwrap();
                self.trace(format!("  {fault:?}"));
                self.store.shared.lock().fault = fault;
            }
            Event::LoseFile | Event::FlipBit | Event::EmptyStore => self.corruption(event),
            Event::ClockJump => self.jump(&life, member, process),
            Event::HoursPass => {
                advance(Duration::from_secs(self.random.random_range(1_800..9_000))).await
            }
        }
    }

    async fn stop(&mut self, at: usize) {
        let Some((task, stop)) = self.processes[at].running.take() else {
            return;
        };
        if self.random.random_bool(0.5) {
            stop.cancel()
        } else {
            task.abort()
        }
        let began = Instant::now();
        assert!(!task.await.is_err_and(|error| error.is_panic()));
        assert!(
            began.elapsed() < Duration::from_secs(20),
            "a stop took {:?}",
            began.elapsed()
        );
        let host = &self.processes[at].host;
        host.report.take();
        // It moves to another machine.
        if self.random.random_bool(0.3) {
            host.spool.shared.lock().files.clear();
        }
    }

    async fn restore(&mut self, site: usize, life: &Life) {
        if self.last_restore.is_none() || self.random.random_bool(0.6) {
            let archive = open(&self.files(), StoreFault::None).await.unwrap();
            let mut wanted = self.draw_wanted(&archive);
            wanted.accepts_earlier = true;
            let Ok(found) = archive.recover::<Model>(&wanted, self.scratch.path()).await else {
                return;
            };
            let id = found.snapshot.timeline;
            let origin = Origin {
                cluster_id: id.cluster_id.0,
                restore_id: id.restore_id.0,
                timeline: id.number(),
                index: found.state.index,
                revision: found.state.revision,
            };
            self.last_restore = Some((found.state, origin));
        }
        let (mut state, origin) = self.last_restore.unwrap();
        state.revision += *[0, 1_000].choose(&mut self.random).unwrap();
        let is_renamed = self.random.random_bool(0.15);
        let cluster_id = if is_renamed {
            0x100 + self.id()
        } else {
            life.cluster_id
        };
        let restore_id = hash((state.content, state.revision));
        let mut restored = Life::new(
            cluster_id,
            restore_id,
            state,
            fresh(&life.members),
            self.clock.now(),
        );
        // Otherwise from a snapshot file.
        restored.origin = self.random.random_bool(0.8).then_some(origin);
        self.replace(site, restored);
    }

    fn corruption(&mut self, event: Event) {
        self.disturbed = self.clock.now();
        let files = &mut self.store.shared.lock().files;
        let Some(name) = files.keys().choose(&mut self.random).cloned() else {
            return;
        };
        self.trace(format!("  {name}"));
        let mut content = files[&name].to_vec();
        let at = self.random.random_range(0..content.len().max(1));
        match event {
            Event::EmptyStore => return files.clear(),
            Event::FlipBit if !content.is_empty() => {
                content[at] ^= 4;
                self.has_flipped_bit = true;
            }
            _ if self.random.random_bool(0.5) => return drop(files.remove(&name)),
            _ => content.truncate(at),
        }
        files.insert(name, content.into());
    }

    /// Sets one clock wrong, and all others right.
    fn jump(&mut self, life: &RefCell<Life>, member: usize, process: usize) {
        self.has_wrong_clock = true;
        self.processes
            .iter()
            .for_each(|it| it.host.clock_offset.set(0));
        for site in &self.sites {
            let site = site.borrow();
            let mut life = site.borrow_mut();
            let (last, is_wrong) = (
                life.state().index,
                life.members.iter().any(|it| it.clock_offset != 0),
            );
            // Nothing can tell that a clock was wrong only while no archiver was there, so these entries are out of reach.
            for member in life.members.iter_mut().filter(|_| is_wrong) {
                (member.clock_offset, member.released) = (0, last);
            }
        }
        let offset = *[0, 0, 5_000, -5_000, 70_000, -70_000, 2 * HOUR, -2 * HOUR]
            .choose(&mut self.random)
            .unwrap();
        let is_member = self.random.random_bool(0.5);
        self.trace(format!("  by {offset}, the member's: {is_member}"));
        if is_member {
            life.borrow_mut().members[member].clock_offset = offset
        } else {
            self.processes[process].host.clock_offset.set(offset)
        }
    }

    async fn heal(&mut self) {
        self.trace("everything works from now on");
        self.store.shared.lock().fault = StoreFault::None;
        for site in &self.sites {
            site.borrow()
                .borrow_mut()
                .members
                .iter_mut()
                .for_each(|it| it.stuck_at = None);
        }
        for at in 0..self.processes.len() {
            if self.processes[at].running.is_none() {
                self.start(at);
            }
        }
        // Until the files that waited are sent, the next audit, and the longest pause between attempts at a snapshot.
        for skipped in [Duration::ZERO, AUDIT, 2 * AUDIT] {
            advance(skipped).await;
            self.happen(Event::Write).await;
            sleep(Duration::from_secs(40)).await;
        }
    }

    fn files(&self) -> Files {
        self.store.shared.lock().files.clone()
    }

    fn lives(&self) -> Vec<Life> {
        self.lives
            .iter()
            .map(|life| life.borrow().clone())
            .collect()
    }

    /// Mostly close to a change.
    fn draw_wanted(&mut self, archive: &Archive) -> RecoveryOptions {
        let life = self.lives.choose(&mut self.random).unwrap().borrow();
        let near = life.log.choose(&mut self.random).unwrap();
        let distance = *[2, 1_500, 20_000].choose(&mut self.random).unwrap();
        let time = near.time + self.random.random_range(-distance..distance);
        let target = match self.random.random_range(0..8) {
            0 => Target::Latest,
            1 | 2 => Target::Revision(near.state.revision),
            3 => Target::Index(near.state.index),
            _ => Target::Time(at_millisecond(time.min(self.clock.now()))),
        };
        let timeline = archive.catalog.timelines.choose(&mut self.random);
        let mut wanted = wanted(
            target,
            timeline
                .map(|it| it.id)
                .filter(|_| self.random.random_bool(0.3)),
        );
        wanted.accepts_earlier = self.random.random_bool(0.1);
        wanted
    }

    async fn check(&mut self, samples: usize) {
        let (files, lives) = (self.files(), self.lives());
        let archive = open(&files, StoreFault::None).await.unwrap();
        let scratch = self.scratch.path().to_owned();
        if self.is_traced {
            files.keys().for_each(|name| println!("      {name}"));
        }
        for _ in 0..samples {
            let wanted = self.draw_wanted(&archive);
            let found = archive.recover::<Model>(&wanted, &scratch).await;
            match &found {
                Ok(found) => {
                    check_exact(&lives, &archive.catalog, &wanted, found);
                    self.counts.restored += 1;
                }
                Err(RecoveryError::Failed(cause)) => panic!("{wanted:?}: {cause}"),
                Err(_) => self.counts.rejected += 1,
            }
            let expected = found.ok().map(|found| found.state);
            invariants::check_store_errors(&files, &wanted, expected, &scratch).await;
        }
        // Only reading a file shows a flipped bit.
        if self.has_flipped_bit {
            return;
        }
        let offered = invariants::offered(&archive.catalog);
        for &(id, from, to) in offered.choose_multiple(&mut self.random, samples) {
            let between = self
                .random
                .random_range(from.as_millisecond()..=to.as_millisecond());
            for time in [from, at_millisecond(between), to] {
                let wanted = wanted(Target::Time(time), Some(id));
                match archive.recover::<Model>(&wanted, &scratch).await {
                    Ok(found) => check_exact(&lives, &archive.catalog, &wanted, &found),
                    Err(error) => panic!("{time} of {id} is listed, but: {error}"),
                }
                self.counts.offered += 1;
            }
        }
        self.check_health(&archive).await;
    }

    /// Whether any timeline restores a state that a life had at a time, or later.
    async fn has_state_since(&self, archive: &Archive, life: &Life, time: i64) -> bool {
        let then = life.log.partition_point(|it| it.time < time);
        let states = &life.log[then.saturating_sub(1)..];
        for timeline in archive.catalog.timelines.iter().rev() {
            let wanted = wanted(Target::Latest, Some(timeline.id));
            if let Ok(found) = archive.recover::<Model>(&wanted, self.scratch.path()).await
                && states
                    .iter()
                    .any(|it| it.state.content == found.state.content)
            {
                return true;
            }
        }
        false
    }

    /// A healthy report means that the recovery point is current.
    async fn check_health(&mut self, archive: &Archive) {
        for at in 0..self.processes.len() {
            let report = self.processes[at].host.report.borrow().clone();
            let Some((report, time)) = report else {
                continue;
            };
            let Some(age) = report
                .recovery_point_age_milliseconds
                .filter(|age| *age < 30_000)
            else {
                continue;
            };
            // An archiver that lags may collide with a clone's at any time, and finds out with its next audit.
            let is_settled =
                !self.has_clone && time > self.disturbed + 2 * AUDIT.as_millis() as i64;
            if !report.error.is_empty() || !is_settled {
                continue;
            }
            let point = time - age as i64;
            let mut is_current = false;
            for life in self
                .lives()
                .iter()
                .filter(|it| it.ended.is_none_or(|ended| ended >= point))
            {
                is_current = is_current || self.has_state_since(archive, life, point).await;
            }
            assert!(
                is_current,
                "archiver {at} reports {report:?} at {time}, but that cannot be restored"
            );
            self.counts.healthy += 1;
        }
    }

    /// Once everything works, each archiver is healthy and each cluster's state is in the archive.
    async fn check_recovered(&mut self) {
        let archive = open(&self.files(), StoreFault::None).await.unwrap();
        let timelines = &archive.catalog.timelines;
        self.counts.timelines += timelines.len() as u64;
        self.counts.conflicts += timelines.iter().filter(|it| it.conflict.is_some()).count() as u64;
        for process in &self.processes {
            let (report, _) = process.host.report.borrow().clone().unwrap();
            let is_current = report
                .recovery_point_age_milliseconds
                .is_some_and(|age| age < 10_000);
            let is_well = report.error.is_empty() || report.error.contains("clocks");
            assert!(
                is_current && is_well,
                "archiver {} reports {report:?}",
                process.host.number
            );
        }
        if self.has_flipped_bit {
            return;
        }
        for site in 0..self.sites.len() {
            let life = self.sites[site].borrow().borrow().clone();
            let is_archived = self
                .has_state_since(&archive, &life, self.clock.now())
                .await;
            assert!(
                is_archived,
                "the state of site {site} is not in the archive"
            );
        }
        // Without `--timeline`, the latest state is that of the only cluster, or the target is ambiguous.
        let latest = archive
            .recover::<Model>(&wanted(Target::Latest, None), self.scratch.path())
            .await;
        match (latest, &self.sites[..]) {
            (Ok(found), [site]) => {
                assert_eq!(found.state.content, site.borrow().borrow().state().content)
            }
            (Ok(found), _) => assert!(
                self.has_wrong_clock,
                "{} was chosen among clusters",
                found.snapshot
            ),
            (Err(error), _) => assert!(matches!(error, RecoveryError::Ambiguous(_)), "{error}"),
        }
    }

    async fn check_retention(&mut self) {
        let deletions = std::mem::take(&mut self.store.shared.lock().deletions);
        for (process, deleted, before) in deletions {
            self.trace(format!("  archiver {process} deleted {deleted:#?}"));
            let window = self.clock.now() - (RETENTION.hours as i64 - 1) * HOUR;
            invariants::check_retention(
                &before,
                &deleted,
                Some(window).filter(|_| !self.has_wrong_clock),
            );
            self.counts.pruned += 1;
            // Nothing of a cluster that this archiver's site has never been, or been restored from.
            let site = self.processes[process].site;
            if self.sites.len() > 1 && !self.has_clone && self.last_restore.is_none() {
                let foreign = self
                    .timelines_written_by(|other| other != site, &before)
                    .await;
                let touched = invariants::timelines_of(&deleted);
                assert!(
                    touched.is_disjoint(&foreign),
                    "retention deleted files of {foreign:?}"
                );
            }
        }
    }

    /// The timelines whose latest state is one with changes that a site has now.
    async fn timelines_written_by(
        &self,
        is_site: impl Fn(usize) -> bool,
        files: &Files,
    ) -> BTreeSet<TimelineId> {
        let archive = open(files, StoreFault::None).await.unwrap();
        let mut written = BTreeSet::new();
        for timeline in &archive.catalog.timelines {
            let wanted = wanted(Target::Latest, Some(timeline.id));
            let Ok(found) = archive.recover::<Model>(&wanted, self.scratch.path()).await else {
                continue;
            };
            let has_it = |site: &Site| {
                site.borrow()
                    .borrow()
                    .log
                    .iter()
                    .any(|it| it.state == found.state)
            };
            let mut sites = self.sites.iter().enumerate();
            if found.state.content != EMPTY.content
                && sites.any(|(at, site)| is_site(at) && has_it(site))
            {
                written.insert(timeline.id);
            }
        }
        written
    }
}

/// A copy of these machines with new logs.
fn fresh(members: &[ModelMember]) -> Vec<ModelMember> {
    let fresh = |member: &ModelMember| ModelMember {
        clock_offset: member.clock_offset,
        ..ModelMember::default()
    };
    members.iter().map(fresh).collect()
}
