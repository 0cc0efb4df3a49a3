//! A year of one cluster, whose hosts have different retention settings and keys, and join, leave
//! and lag.

use std::collections::BTreeMap;

use super::*;
use crate::tests::memory::sizes;
use crate::{Catalog, Name};

const DAY: u64 = 86_400;
const HOSTS_MAX: usize = 3;
/// What the host that starts with an earlier release keeps.
const EARLIER: Retention = Retention {
    hours: 2,
    days: 3,
    weeks: 20,
    window_hours: 0,
};

struct Year {
    world: World,
    /// What each host that has ever archived is entitled to.
    promised: BTreeMap<usize, Retention>,
    reached: BTreeMap<&'static str, u64>,
}

/// Panics if an invariant is violated. Returns how often each path was reached.
pub(in crate::tests) fn run(seed: u64, is_traced: bool) -> BTreeMap<&'static str, u64> {
    in_virtual_time(async {
        let mut world = World::new(seed, is_traced);
        (world.sites, world.lives, world.processes) = Default::default();
        world.add_site(Life::new(
            0xa,
            0,
            EMPTY,
            vec![ModelMember::default()],
            world.clock.now(),
        ));
        world.processes.truncate(1);
        let mut year = Year {
            world,
            promised: BTreeMap::new(),
            reached: BTreeMap::new(),
        };
        if seed.is_multiple_of(2) {
            (0..2).for_each(|_| year.world.keys.add_generation());
        }
        let ends = Instant::now() + Duration::from_secs(365 * DAY);
        if seed.is_multiple_of(3) {
            year.run_earlier_release().await;
        } else {
            year.configure(0).await;
        }
        while Instant::now() < ends {
            year.step().await;
        }
        year.conclude().await;
        year.reached
    })
}

impl Year {
    fn reach(&mut self, path: &'static str) {
        self.world.trace(path);
        *self.reached.entry(path).or_default() += 1;
    }

    fn running(&self) -> Vec<usize> {
        let processes = self.world.processes.iter().enumerate();
        Vec::from_iter(processes.filter(|it| it.1.running.is_some()).map(|it| it.0))
    }

    fn catalog(&self) -> Catalog {
        Catalog::new(sizes(&self.world.files()))
    }

    fn policy(&self) -> Retention {
        self.promised
            .values()
            .copied()
            .reduce(Retention::longest)
            .unwrap()
    }

    async fn pass_days(&mut self) {
        advance(Duration::from_secs(
            self.world.random.random_range(DAY / 2..6 * DAY),
        ))
        .await;
        self.world.happen(Event::Write).await;
        sleep(Duration::from_secs(12)).await;
    }

    /// Builds an archive without a retention record, like those of earlier releases, and then
    /// restarts its archiver with the defaults.
    async fn run_earlier_release(&mut self) {
        self.reach("earlier release");
        self.world.processes[0].retention = None;
        self.world.start(0);
        self.promised.insert(usize::MAX, EARLIER);
        let weeks = EARLIER.weeks as u64 + self.world.random.random_range(1..16);
        let ends = Instant::now() + Duration::from_secs(weeks * 7 * DAY);
        while Instant::now() < ends {
            self.pass_days().await;
            self.check_deletions();
            let catalog = self.catalog();
            let obsolete = EARLIER.obsolete(&catalog, catalog.timelines[0].id);
            let files = &mut self.world.store.shared.lock().files;
            files.retain(|name, _| !obsolete.contains(name));
        }
        self.start(0, [None; 3]).await;
    }

    /// Its member gets a snapshot, so its log begins after the archive's end.
    fn add_host(&mut self) -> usize {
        let world = &mut self.world;
        let (id, life) = (world.id(), world.lives[0].clone());
        let mut life = life.borrow_mut();
        let (member, released) = (life.members.len(), life.state().index);
        life.members.push(ModelMember {
            released,
            ..ModelMember::default()
        });
        life.restart(member, id, world.clock.now());
        world.add_host(0, Some(member));
        world.processes.len() - 1
    }

    async fn configure(&mut self, at: usize) {
        let random = &mut self.world.random;
        let settings = [30, 12, 40].map(|limit| {
            random
                .random_bool(0.5)
                .then(|| random.random_range(1..limit))
        });
        self.start(at, settings).await;
    }

    async fn start(&mut self, at: usize, [hours, days, weeks]: [Option<usize>; 3]) {
        self.world.stop(at).await;
        self.check_deletions();
        let switches = usize::from(self.world.random.random_bool(0.2));
        self.world.processes[at].keys = self.world.keys.using(at + switches);
        let owner = format!("host{at}");
        self.world.processes[at].retention = Some(RetentionSettings {
            owner,
            hours,
            days,
            weeks,
            window_hours: None,
        });
        let before = self.promised.get(&at).copied();
        let unset = before.map_or(Retention::DEFAULT, |it| it.longest(Retention::DEFAULT));
        let promised = Retention {
            hours: hours.unwrap_or(unset.hours),
            days: days.unwrap_or(unset.days),
            weeks: weeks.unwrap_or(unset.weeks),
            window_hours: 0,
        };
        // A longer setting counts once its archiver has reached the store.
        self.promised
            .insert(at, before.map_or(promised, |it| it.shortest(promised)));
        if before.is_none() && self.promised.len() > 1 {
            self.promised.remove(&at);
        }
        self.world.start(at);
        sleep(Duration::from_secs(45)).await;
        self.check_deletions();
        self.promised.insert(at, promised);
        if before.is_some_and(|it| it.longest(promised) != promised) {
            self.reach("shorter setting");
        }
    }

    async fn step(&mut self) {
        let running = self.running();
        let at = *running.choose(&mut self.world.random).unwrap();
        match self.world.random.random_range(0..15) {
            0 if running.len() < HOSTS_MAX => {
                self.reach("join");
                self.world.happen(Event::Write).await;
                let at = self.add_host();
                self.configure(at).await;
            }
            1 if running.len() > 1 => {
                self.reach("leave");
                self.world.stop(at).await;
            }
            2 => self.configure(at).await,
            3 => {
                self.reach("lag");
                self.world.store.shared.lock().fault = StoreFault::Unreachable;
                self.world.happen(Event::Write).await;
                sleep(Duration::from_secs(20)).await;
                self.world.store.shared.lock().fault = StoreFault::None;
                sleep(Duration::from_secs(20)).await;
            }
            4 | 5 if self.world.keys.is_encrypted() => self.check_keys().await,
            6 => self.expire_records().await,
            7 if self.world.random.random_bool(0.3) => self.fill_disk().await,
            8 if self.world.random.random_bool(0.3) => self.refuse_deletions().await,
            _ => self.pass_days().await,
        }
        self.check_deletions();
        let timelines = self.catalog().timelines.len();
        assert!(timelines == 1, "one history has {timelines} timelines");
    }

    /// A lifecycle rule. Those of hosts that have left are the oldest.
    async fn expire_records(&mut self) {
        for record in self.catalog().retention.iter().map(ToString::to_string) {
            if self.world.store.shared.lock().written[&record]
                .elapsed()
                .as_secs()
                > 30 * DAY
            {
                self.world.store.shared.lock().files.remove(&record);
                self.reach("expired record");
            }
        }
        self.pass_days().await;
    }

    fn reports_error(&self, text: &str) -> bool {
        self.running().iter().any(|at| {
            let report = self.world.processes[*at].host.report.borrow();
            report.as_ref().is_some_and(|it| it.0.error.contains(text))
        })
    }

    /// The member's data grows until the archive has three quarters of the disk. Later the operator
    /// enlarges it.
    async fn fill_disk(&mut self) {
        self.reach("full disk");
        let shared = self.world.store.shared.clone();
        let used = shared.lock().used_bytes();
        shared.lock().disk_bytes = Some(used * 4 / 3);
        // Uploads that have passed their check.
        sleep(Duration::from_secs(1)).await;
        let used = used.max(shared.lock().used_bytes());
        self.world.happen(Event::Write).await;
        sleep(Duration::from_secs(30)).await;
        assert!(
            shared.lock().used_bytes() <= used,
            "backups took the member's space above {used}"
        );
        assert!(self.reports_error("to the member") || shared.lock().used_bytes() < used);
        shared.lock().disk_bytes = None;
        sleep(Duration::from_secs(30)).await;
    }

    async fn refuse_deletions(&mut self) {
        self.world.store.shared.lock().fault = StoreFault::NoDeletes;
        for _ in 0..5 {
            self.pass_days().await;
        }
        if self.reports_error("keeps growing") {
            self.reach("refused deletions");
        }
        self.world.store.shared.lock().fault = StoreFault::None;
        for _ in 0..2 {
            self.pass_days().await;
        }
        assert!(!self.reports_error("keeps growing"));
    }

    /// Once the archivers have audited the archive, each key that a listing calls current restores
    /// the latest state alone.
    async fn check_keys(&mut self) {
        for _ in 0..2 {
            advance(AUDIT).await;
            self.world.happen(Event::Write).await;
            sleep(Duration::from_secs(20)).await;
        }
        let (catalog, files) = (self.catalog(), self.world.files());
        let mut periods = catalog.timelines[0].key_periods();
        periods.retain(|it| catalog.timelines[0].is_current(it));
        for period in &periods {
            let key = self.world.keys.recovery_key(period.keys.recovery_keys()[0]);
            let archive = open(&files, StoreFault::None, key).await.unwrap();
            let (latest, scratch) = (wanted(Target::Latest, None), self.world.scratch.path());
            let found = archive.recover::<Model>(&latest, scratch).await;
            let found =
                found.unwrap_or_else(|error| panic!("a current key restores nothing: {error}"));
            assert_eq!(
                found.state.content,
                self.world.lives[0].borrow().state().content
            );
            assert!(archive.coverage(&latest, scratch).await.is_ok());
        }
        if periods.len() > 1 {
            self.reach("different keys");
        }
    }

    fn check_deletions(&mut self) {
        let deletions = std::mem::take(&mut self.world.store.shared.lock().deletions);
        for (process, deleted, before) in deletions {
            let (policy, catalog) = (self.policy(), Catalog::new(sizes(&before)));
            let snapshots = &catalog.timelines[0].snapshots;
            let times = Vec::from_iter(snapshots.iter().map(|it| it.time));
            for at in policy.retained(&times) {
                let name = snapshots[at].to_string();
                assert!(
                    !deleted.contains(&name),
                    "archiver {process} deleted {name}, which {policy} keep"
                );
            }
            let window = self.world.clock.now() - (policy.hours as i64 - 1) * HOUR;
            invariants::check_retention(&before, &deleted, Some(window));
            if deleted
                .iter()
                .any(|it| matches!(Name::parse(it), Some(Name::Snapshot(_))))
            {
                self.reach("expired snapshot");
            }
        }
    }

    /// What is kept can be restored, and no more is kept than the hosts have asked for.
    async fn conclude(&mut self) {
        for _ in 0..3 {
            self.pass_days().await;
            self.check_deletions();
        }
        let catalog = self.catalog();
        let recorded = crate::policy_of(&catalog.retention).unwrap();
        let policy = self.policy();
        // A host that has left before its next snapshot keeps its longer record.
        assert_eq!(recorded.longest(policy), recorded);
        for at in self.running() {
            let settings = self.world.processes[at].retention.clone().unwrap();
            let record = catalog
                .retention
                .iter()
                .find(|it| it.owner == settings.owner)
                .unwrap();
            assert_eq!(*record, settings.record(Some(record.retention)));
        }
        // Each archiver may save one in the same hour.
        let count = catalog.timelines[0].snapshots.len();
        assert!(
            count
                <= HOSTS_MAX
                    + 1
                    + recorded.hours
                    + recorded.days
                    + recorded.weeks
                    + recorded.window_hours,
            "{count} snapshots"
        );
        let archive = self.world.open(&self.world.files()).await;
        for snapshot in &catalog.timelines[0].snapshots {
            let wanted = wanted(Target::Time(snapshot.time), None);
            let found = archive
                .recover::<Model>(&wanted, self.world.scratch.path())
                .await;
            invariants::check_exact(&self.world.lives(), &catalog, &wanted, &found.unwrap());
        }
        self.world.check(4).await;
    }
}
