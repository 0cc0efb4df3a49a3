//! Generates random events for clusters, archivers, clocks and the store, in virtual time.

mod checks;
mod month;
mod scenarios;
pub(super) mod upstream;
pub(super) mod year;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use jiff::Timestamp;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, IteratorRandom};
use rand::{RngExt, SeedableRng};
use tempfile::TempDir;
use tokio::sync::{Notify, watch};
use tokio::task::{JoinHandle, LocalSet, spawn_local};
use tokio::time::{Instant, advance, sleep};
use tokio_util::sync::CancellationToken;

use super::cluster::{Life, Model, ModelMember, ModelSource, TrueClock, hash};
use super::invariants::{self, Counts, open, wanted};
use super::keys::{HostKeys, Keys};
use super::memory::{Files, Memory, StoreFault};
use super::upstream::UpstreamHost;
use crate::{
    Archive, Archiver, ArchiverEvent, Environment, Retention, RetentionSettings, Source, Spool,
    Target, at_millisecond,
};
use etcd_base::pb::archivepb::{Origin, ReportRequest};
use etcd_base::types::BoxError;

const STEPS: usize = 70;
const RETENTION: Retention = Retention {
    hours: 3,
    days: 1,
    weeks: 1,
    window_hours: 0,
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
    /// The only member that it can reach; `None`: all.
    member: Option<usize>,
    /// That member, if it is upstream etcd.
    upstream: Option<Rc<RefCell<UpstreamHost>>>,
    clock: TrueClock,
    clock_offset: Cell<i64>,
    random: RefCell<StdRng>,
    report: Rc<RefCell<Option<(ReportRequest, i64)>>>,
    store: Memory,
    spool: Memory,
    keep: Notify,
    is_ready: Cell<bool>,
    is_traced: bool,
}

#[async_trait(?Send)]
impl Environment for Host {
    fn endpoints(&self) -> usize {
        self.member
            .map_or(self.site.borrow().borrow().members.len(), |_| 1)
    }

    async fn connect(&self, member: usize) -> Result<Rc<dyn Source>, BoxError> {
        let latency = Duration::from_millis(self.random.borrow_mut().random_range(1..30));
        sleep(latency).await;
        let (life, member) = (self.site.borrow().clone(), self.member.unwrap_or(member));
        let run = life.borrow().members[member].run;
        Ok(Rc::new(ModelSource {
            life,
            member,
            run,
            clock: self.clock,
            latency,
            report: self.report.clone(),
            upstream: self.upstream.clone(),
        }))
    }

    async fn shared_disk(&self) -> Option<etcd_base::disk::DiskCapacity> {
        self.store.shared.lock().disk()
    }

    fn now(&self) -> Timestamp {
        at_millisecond(self.clock.now() + self.clock_offset.get())
    }

    fn random(&self) -> u64 {
        self.random.borrow_mut().random()
    }

    fn report(&self, _: &ReportRequest) {}

    fn notify(&self, event: ArchiverEvent<'_>) {
        if event == ArchiverEvent::Ready {
            self.is_ready.set(true);
        }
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
    running: Option<(JoinHandle<bool>, CancellationToken)>,
    keys: HostKeys,
    retention: Option<RetentionSettings>,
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
    RotateKey,
    ToggleWal,
}

/// The events, with their weights. Each seed omits some, so that others can accumulate.
const EVENTS: [(Event, u32); 19] = [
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
    (Event::RotateKey, 12),
];

struct World {
    random: StdRng,
    clock: TrueClock,
    store: Memory,
    keys: Keys,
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
    allows_plaintext: bool,
    is_upstream: bool,
    counts: Counts,
    is_traced: bool,
}

/// Panics if an invariant is violated.
pub(super) fn run(seed: u64, is_encrypted: bool, is_traced: bool) -> Counts {
    in_virtual_time(async {
        let mut world = World::new(seed, is_traced);
        let mut events = EVENTS.to_vec();
        if is_encrypted {
            world.keys.add_generation();
        } else {
            events.retain(|(event, _)| *event != Event::RotateKey);
        }
        world.live(events).await;
        world.counts
    })
}

/// All clocks are wrong for a while, as when member and archiver share a machine. Only a running
/// archiver can notice that.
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

/// The clock of an archiver is more than a year ahead for a while. Returns how often a time shortly
/// after that was rejected.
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
        let archive = world.open(&world.files()).await;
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

/// Whether an archiver that is stopped during an outage of the store reports that nothing is lost.
pub(super) fn stops_without_loss(spool_fault: StoreFault) -> bool {
    in_virtual_time(async {
        let mut world = World::new(0, false);
        world.start(0);
        sleep(Duration::from_secs(20)).await;
        world.store.shared.lock().fault = StoreFault::Unreachable;
        world.processes[0].host.spool.shared.lock().fault = spool_fault;
        sleep(Duration::from_secs(20)).await;
        world.stop_in_order(0).await
    })
}

/// Restarts an archiver at an empty location that is full at first. Returns whether it is ready
/// then, and once there is room.
pub(super) fn readiness_at_a_new_location() -> [bool; 2] {
    in_virtual_time(async {
        let mut world = World::new(0, false);
        let host = world.processes[0].host.clone();
        world.start(0);
        sleep(Duration::from_secs(20)).await;
        assert!(world.stop_in_order(0).await && host.is_ready.take());
        world.store.shared.lock().files.clear();
        world.store.shared.lock().fault = StoreFault::Full;
        world.start(0);
        sleep(Duration::from_secs(20)).await;
        let is_ready_early = host.is_ready.get();
        world.store.shared.lock().fault = StoreFault::None;
        sleep(Duration::from_secs(60)).await;
        [is_ready_early, host.is_ready.get()]
    })
}

fn in_virtual_time<T>(run: impl Future<Output = T>) -> T {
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
            keys: Keys::default(),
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
            allows_plaintext: true,
            is_upstream: false,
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

    /// Lets random events happen, and then everything heal.
    async fn live(&mut self, mut events: Vec<(Event, u32)>) {
        events.retain(|(_, weight)| *weight >= 10 || self.random.random_bool(0.6));
        (0..self.processes.len()).for_each(|at| self.start(at));
        for step in 0..STEPS {
            let (event, _) = *events.choose_weighted(&mut self.random, |it| it.1).unwrap();
            self.happen(event).await;
            let pause = *[3, 300, 2_000, 12_000].choose(&mut self.random).unwrap();
            sleep(Duration::from_millis(self.random.random_range(1..=pause))).await;
            self.check_retention().await;
            if step % 7 == 6 {
                self.check(4).await;
            }
        }
        self.heal().await;
        self.check_retention().await;
        self.check(20).await;
        self.check_recovered().await;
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
        self.sites.push(site);
        self.add_hosts(self.sites.len() - 1);
    }

    fn add_hosts(&mut self, site: usize) {
        let members = self.sites[site].borrow().borrow().members.len();
        for number in 0..self.random.random_range(1..=2) {
            self.add_host(site, self.is_upstream.then_some(number % members));
        }
    }

    fn add_host(&mut self, site: usize, member: Option<usize>) {
        let local = member.filter(|_| self.is_upstream);
        let host = Host {
            upstream: local.map(|member| self.upstream_host(site, member)),
            number: self.processes.len(),
            site: self.sites[site].clone(),
            member,
            clock: self.clock,
            clock_offset: Cell::new(0),
            random: RefCell::new(StdRng::seed_from_u64(self.random.random())),
            report: Rc::default(),
            store: self.store.clone(),
            spool: Memory::default(),
            keep: Notify::new(),
            is_ready: Cell::new(false),
            is_traced: self.is_traced,
        };
        self.processes.push(Process {
            retention: Some(RetentionSettings {
                owner: format!("host{}", host.number),
                hours: Some(RETENTION.hours),
                days: Some(RETENTION.days),
                weeks: Some(RETENTION.weeks),
                window_hours: None,
            }),
            host: Rc::new(host),
            site,
            running: None,
            keys: self.processes.first().map(|it| it.keys).unwrap_or_default(),
        });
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
        // Room for about as many files, despite their headers.
        let spool_bytes = if self.keys.is_encrypted() {
            16_000
        } else {
            4_000
        };
        let archiver = Archiver {
            environment: host.clone(),
            store: Arc::new(Memory {
                client: at,
                ..self.store.clone()
            }),
            retries: watch::channel(String::new()).1,
            spool: Spool {
                storage: Arc::new(host.spool.clone()),
                free_bytes: Box::new(move || Ok(spool_bytes)),
                is_durable: true,
            },
            scratch: self.scratch.path().to_owned(),
            retention: process.retention.clone(),
            encryption: self.keys.encryption(process.keys),
            allows_plaintext: self.allows_plaintext,
            // Differs between archivers, and between the runs of one.
            compresses_snapshots: hash((at, self.last_id)).is_multiple_of(2),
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
                use StoreFault::{Busy, Flaky, Full, NoDeletes, None, Unreachable, Vanished};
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
                    Vanished,
                ];
                let fault = *troubles.choose(&mut self.random).unwrap();
                self.trace(format!("  {fault:?}"));
                self.store.shared.lock().fault = fault;
            }
            Event::LoseFile | Event::FlipBit | Event::EmptyStore => self.corruption(event),
            Event::ClockJump => self.jump(&life, member, process),
            Event::RotateKey => {
                let hosts: Vec<_> = self.processes.iter().map(|it| it.keys).collect();
                self.processes[process].keys = self.keys.step(&hosts, process);
                // Otherwise the archiver goes on with the keys that it was started with.
                if self.random.random_bool(0.7) {
                    self.stop(process).await;
                    self.start(process);
                }
            }
            Event::ToggleWal => self.toggle_wal(process, id),
            Event::HoursPass => {
                advance(Duration::from_secs(self.random.random_range(1_800..9_000))).await
            }
        }
    }

    async fn stop_in_order(&mut self, at: usize) -> bool {
        let (task, stop) = self.processes[at].running.take().unwrap();
        stop.cancel();
        task.await.unwrap()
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
            let archive = self.open(&self.files()).await;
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
            // Nothing can tell that a clock was wrong only while no archiver was there, so these
            // entries are out of reach.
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
            if self.is_upstream {
                let id = self.id();
                self.set_unusable(at, None, id);
                self.upstream(at).elections = 0.0;
            }
            if self.keys.is_encrypted() {
                self.processes[at].keys = self.keys.finished();
                self.stop(at).await;
            }
            if self.processes[at].running.is_none() {
                self.start(at);
            }
        }
        // Until the files that waited are sent, the next audit, and the longest pause between
        // attempts at a snapshot.
        for skipped in [Duration::ZERO, AUDIT, 2 * AUDIT] {
            advance(skipped).await;
            self.happen(Event::Write).await;
            sleep(Duration::from_secs(40)).await;
        }
    }

    fn files(&self) -> Files {
        self.store.shared.lock().files.clone()
    }

    /// With the recovery keys alone.
    async fn open(&self, files: &Files) -> Archive {
        let keyring = self.keys.recovery(usize::MAX);
        open(files, StoreFault::None, keyring).await.unwrap()
    }

    fn lives(&self) -> Vec<Life> {
        self.lives
            .iter()
            .map(|life| life.borrow().clone())
            .collect()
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
