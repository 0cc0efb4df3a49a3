//! Random clients use a proxy while members restart, tokens expire, history is compacted and the
//! cluster is restored. What they observe is compared with the members' own history.
//!
//! `PROXY_SEEDS=0..1000` selects the seeds, `PROXY_RUNS=8` how many run at a time, `PROXY=path`
//! another program as the proxy. A seed fixes the scenario and each client's choices, not the
//! timing of the processes.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use etcd_base::pb::etcdserverpb::*;
use etcd_harness::{Member, Proxy};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::runtime::{Builder, Runtime};
use tonic::Status;

use super::clients::{Caller, Run, Situation, Watcher};
use super::connection::{Connection, TIMEOUT, range};
use super::history::{Change, History, Phase};
use super::metric;
use crate::restore::{restore, run};

const ETCD: &str = env!("CARGO_BIN_EXE_etcd");
/// Runs at a time: they mostly wait.
const PARALLEL: usize = 4;
const READ_WRITE: i32 = 2;
const NAMESPACE: &str = "--namespace=team";
const ORDERING: &str = "--experimental-serializable-ordering";
const LEASING: &str = "--experimental-leasing-prefix=notes";
const MODES: [(&str, &[&str]); 5] = [
    ("grpc-proxy", &[]),
    ("grpc-proxy", &[NAMESPACE]),
    ("grpc-proxy", &[ORDERING]),
    ("grpc-proxy", &[LEASING, NAMESPACE, ORDERING]),
    ("gateway", &[]),
];
const MEMBER_FLAGS: [&str; 3] = [
    "--bcrypt-cost=4",
    "--auth-token-ttl=1",
    "--watch-progress-notify-interval=200ms",
];

/// The members, and what happens to them.
struct Cluster {
    members: Vec<Member>,
    namespace: &'static str,
    runtime: Runtime,
    run: Arc<Run>,
    history: History,
    /// The revision up to which the history is known.
    recorded: i64,
    snapshot: Option<(tempfile::TempDir, i64)>,
}

impl Cluster {
    /// Repeats direct calls to a member, as root, until they succeed.
    fn direct<R>(&self, member: usize, calls: impl AsyncFn(&Connection) -> Result<R, Status>) -> R {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let attempt = self.runtime.block_on(async {
                let mut connection = Connection::to(&self.members[member].endpoint);
                if self.run.now().may_have_users {
                    connection.log_in("root").await?;
                }
                calls(&connection).await
            });
            match attempt {
                Ok(result) => return result,
                Err(error) => assert!(
                    Instant::now() < deadline,
                    "{error}\n{}",
                    self.members[member].log()
                ),
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// The latest revision, once every member has it.
    fn revision(&self) -> i64 {
        let read = async |connection: &Connection| {
            let request = RangeRequest {
                key: "-".into(),
                ..Default::default()
            };
            connection
                .call::<_, RangeResponse>("KV/Range", request)
                .await
        };
        let responses = (0..self.members.len()).map(|member| self.direct(member, read));
        responses
            .map(|it| it.header.unwrap().revision)
            .min()
            .unwrap()
    }

    /// Extends the history to the latest revision.
    fn record(&mut self, phase: Phase) {
        let (first, last) = (self.recorded + 1, self.revision());
        if last < first {
            return;
        }
        let changes = self.direct(0, async |connection| {
            let (key, range_end) = range("");
            let create = WatchCreateRequest {
                key,
                range_end,
                start_revision: first,
                ..Default::default()
            };
            let request = WatchRequest {
                request_union: Some(watch_request::RequestUnion::CreateRequest(create)),
            };
            let (_requests, mut responses) = connection
                .stream::<_, WatchResponse>("Watch/Watch", request)
                .await?;
            let mut changes: Vec<Change> = Vec::new();
            while changes.last().is_none_or(|change| change.revision < last) {
                let response = responses.message().await?.filter(|it| !it.canceled);
                changes.extend(
                    response
                        .ok_or(Status::aborted("ended"))?
                        .events
                        .iter()
                        .map(Change::of),
                );
            }
            Ok(changes)
        });
        self.recorded = changes.last().unwrap().revision;
        for change in changes {
            let Some(key) = change.key.strip_prefix(self.namespace) else {
                assert_eq!(
                    change.value.as_deref(),
                    Some("outside"),
                    "namespace crossed: {change:?}"
                );
                continue;
            };
            let change = Change {
                key: key.to_owned(),
                ..change
            };
            match phase {
                Phase::Original => self.history.original.push(change),
                _ => self.history.restored.push(change),
            }
        }
    }

    /// Writes past the proxy: outside the namespace if there is one, under a name that its clients
    /// use.
    fn write_outside(&self) {
        self.direct(0, async |connection| {
            let put = PutRequest {
                key: "/a/1".into(),
                value: "outside".into(),
                ..Default::default()
            };
            connection.call::<_, PutResponse>("KV/Put", put).await
        });
    }

    /// Makes a call of the Auth service. If an attempt times out but is applied, the next one is
    /// rejected.
    fn configure<Q: prost::Message + Clone + 'static>(&self, method: &str, request: &Q) {
        let deadline = Instant::now() + TIMEOUT;
        let _context = self.runtime.enter();
        let (connection, method) = (
            Connection::to(&self.members[0].endpoint),
            format!("Auth/{method}"),
        );
        while let Err(error) = self
            .runtime
            .block_on(connection.call::<Q, ()>(&method, request.clone()))
        {
            if error.code() != tonic::Code::Unavailable {
                return assert!(self.members.len() > 1, "{method}: {error}");
            }
            assert!(Instant::now() < deadline, "{method}: {error}");
        }
    }

    fn enable_authentication(&mut self) {
        for user in ["root", "a", "b"] {
            let (name, role) = (user.to_owned(), user.to_owned());
            let add = AuthUserAddRequest {
                name: name.clone(),
                password: name.clone(),
                ..Default::default()
            };
            self.configure("UserAdd", &add);
            self.configure("RoleAdd", &AuthRoleAddRequest { name: role.clone() });
            self.configure(
                "UserGrantRole",
                &AuthUserGrantRoleRequest { user: name, role },
            );
        }
        for (user, notes) in [("a", ""), ("a", "notes"), ("b", ""), ("b", "notes")] {
            let (key, range_end) = range(&format!("{}{notes}/{user}/", self.namespace));
            let mut grant = AuthRoleGrantPermissionRequest {
                name: user.to_owned(),
                perm: Some(Default::default()),
            };
            let permission = grant.perm.as_mut().unwrap();
            (permission.perm_type, permission.key, permission.range_end) =
                (READ_WRITE, key, range_end);
            self.configure("RoleGrantPermission", &grant);
        }
        self.run.situation.lock().may_have_users = true;
        self.configure("AuthEnable", &AuthEnableRequest {});
        self.revision();
        self.run.situation.lock().has_users = true;
        self.snapshot = None;
    }

    fn compact(&mut self, random: &mut StdRng) {
        self.record(self.run.now().phase);
        let revision = random.random_range(1..=self.recorded);
        self.history.compacted = self.history.compacted.max(revision);
        self.run.situation.lock().compacted = self.history.compacted;
        self.direct(0, async |connection| {
            let request = CompactionRequest {
                revision,
                physical: false,
            };
            let result = connection
                .call::<_, CompactionResponse>("KV/Compact", request)
                .await;
            result
                .err()
                .filter(|it| it.code() != tonic::Code::OutOfRange)
                .map_or(Ok(()), Err)
        });
    }

    fn restart(&mut self, random: &mut StdRng) {
        self.run.situation.lock().is_disturbed = true;
        let at = random.random_range(0..self.members.len());
        if random.random() {
            self.members[at].kill()
        } else {
            _ = self.members[at].terminate()
        }
        self.members[at].start_again();
        self.revision();
    }

    fn save(&mut self) {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("db");
        let content = self.direct(0, async |connection| {
            let opened = connection
                .stream::<_, SnapshotResponse>("Maintenance/Snapshot", SnapshotRequest {});
            let (mut responses, mut content) = (opened.await?.1, Vec::new());
            while let Some(response) = responses.message().await? {
                content.extend_from_slice(&response.blob);
            }
            Ok(content)
        });
        std::fs::write(&path, content).unwrap();
        let status = run(
            env!("CARGO_BIN_EXE_etcdutl"),
            &["snapshot", "status", "-w=json", path.to_str().unwrap()],
        );
        let status: serde_json::Value = serde_json::from_str(&status).unwrap();
        self.snapshot = Some((directory, status["revision"].as_i64().unwrap().max(1)));
    }

    fn restore(&mut self, directory: &Path, revision: i64) {
        let mut now = self.run.situation.lock();
        (now.phase, now.is_disturbed, now.seen) = (Phase::Restoring, true, 0);
        drop(now);
        self.record(Phase::Original);
        self.members.iter_mut().for_each(Member::kill);
        for number in 0..self.members.len() {
            std::fs::remove_dir_all(self.members[number].data_dir()).unwrap();
            restore(
                &self.members,
                number,
                directory.join("db").to_str().unwrap(),
            );
        }
        self.members.iter_mut().for_each(Member::start_again);
        self.revision();
        let kept = self
            .history
            .original
            .iter()
            .filter(|it| it.revision <= revision);
        (self.history.restored, self.recorded) = (kept.cloned().collect(), revision);
        self.run.situation.lock().phase = Phase::Restored;
    }

    fn disturb(&mut self, random: &mut StdRng) {
        let is_original = self.run.now().phase == Phase::Original;
        match random.random_range(0..8) {
            0 | 1 => self.compact(random),
            2 => self.restart(random),
            3..6 if is_original => match self.snapshot.take() {
                Some((directory, revision)) => self.restore(directory.path(), revision),
                None => self.save(),
            },
            _ => self.write_outside(),
        }
    }

    /// Waits until no member has a watch or a watch stream.
    fn is_left_alone(&self) -> bool {
        let gauges = [
            "etcd_debugging_mvcc_watcher_total ",
            "etcd_debugging_mvcc_watch_stream_total ",
        ];
        let is_idle = |member: &Member| gauges.iter().all(|it| metric(&member.endpoint, it) == "0");
        let deadline = Instant::now() + TIMEOUT;
        while !self.members.iter().all(is_idle) && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(50));
        }
        Instant::now() < deadline
    }
}

/// Returns the violations, and the number of events that were compared.
fn simulate(seed: u64) -> (Vec<String>, usize) {
    let mut random = StdRng::seed_from_u64(seed);
    let (command, flags) = MODES[seed as usize % MODES.len()];
    // Coprime cycles, so that few seeds cover the combinations.
    let users_from_step = [None, Some(0), Some(3)][seed as usize % 3];
    let size = if seed % 8 == 7 { 3 } else { 1 };
    let members = Member::cluster(size, &MEMBER_FLAGS);
    let endpoints: Vec<_> = members.iter().map(|it| it.endpoint.as_str()).collect();
    let program = PathBuf::from(std::env::var_os("PROXY").unwrap_or(ETCD.into()));
    let proxy = Proxy::start_binary(&program, command, &endpoints.join(","), flags);
    let run = Arc::new(Run {
        address: proxy.address,
        is_ordered: flags.contains(&ORDERING),
        is_single_member: size == 1,
        padding_bytes: if seed % 23 == 1 { 300 << 10 } else { 0 },
        situation: Mutex::new(Situation {
            is_disturbed: size > 1,
            ..Situation::default()
        }),
        observed: Mutex::default(),
    });
    let mut cluster = Cluster {
        members,
        namespace: if flags.contains(&NAMESPACE) {
            "team"
        } else {
            ""
        },
        runtime: Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap(),
        run: run.clone(),
        history: History::default(),
        recorded: 1,
        snapshot: None,
    };
    if users_from_step == Some(0) {
        cluster.enable_authentication();
    }
    let (mut callers, mut watchers) = (Vec::new(), Vec::new());
    for (at, user) in ["a", "b", "a", "b"].into_iter().enumerate() {
        callers.push(
            cluster
                .runtime
                .spawn(Caller::run(run.clone(), user, random.random())),
        );
        watchers.push(cluster.runtime.spawn(Watcher::run(
            run.clone(),
            user,
            random.random(),
            at == 0,
        )));
    }
    for step in 1..=6 {
        std::thread::sleep(Duration::from_millis(random.random_range(30..300)));
        if users_from_step == Some(step) {
            cluster.enable_authentication()
        } else {
            cluster.disturb(&mut random)
        }
    }
    std::thread::sleep(Duration::from_millis(300));
    run.situation.lock().is_stopping = true;
    (cluster
        .runtime
        .block_on(futures_util::future::try_join_all(callers)))
    .unwrap();
    let last = cluster.revision();
    run.situation.lock().last_revision = Some(last);
    (cluster
        .runtime
        .block_on(futures_util::future::try_join_all(watchers)))
    .unwrap();
    cluster.record(run.now().phase);

    let mut observed = std::mem::take(&mut *run.observed.lock());
    let mut violations = std::mem::take(&mut observed.violations);
    violations.extend(cluster.history.violations(&observed));
    violations.extend((!cluster.is_left_alone()).then(|| "watches remain upstream".to_owned()));
    (
        violations,
        observed.watches.iter().map(|it| it.events.len()).sum(),
    )
}

#[test]
fn proxy_responses_match_a_direct_connection() {
    let seeds = std::env::var("PROXY_SEEDS").unwrap_or("0..8".to_owned());
    let (first, end) = seeds.split_once("..").expect("PROXY_SEEDS=FIRST..END");
    let seeds = Mutex::new(first.parse::<u64>().unwrap()..end.parse().unwrap());
    let (failed, events) = (Mutex::new(Vec::new()), AtomicUsize::new(0));
    let parallel = std::env::var("PROXY_RUNS").map_or(PARALLEL, |it| it.parse().unwrap());
    let next = || seeds.lock().next();
    let work = || {
        while let Some(seed) = next() {
            let outcome = std::panic::catch_unwind(|| simulate(seed));
            let (violations, compared) = outcome.unwrap_or_else(|_| (vec!["panic".to_owned()], 0));
            events.fetch_add(compared, Ordering::Relaxed);
            let mut kinds = HashSet::new();
            for violation in violations
                .iter()
                .filter(|it| kinds.insert(it.split(':').next()))
            {
                println!("seed {seed}: {violation}");
            }
            failed.lock().extend(violations.first().map(|_| seed));
        }
    };
    std::thread::scope(|scope| (0..parallel).for_each(|_| _ = scope.spawn(work)));
    println!("{events:?} events compared");
    assert!(failed.lock().is_empty(), "seeds {:?} failed", failed.lock());
    assert!(events.into_inner() > 0);
}
