//! Tests `etcdctl lock`: holders never overlap, even if some are killed while they hold the lock or
//! wait for it.
//!
//! The command run by a holder appends its start and end to a shared journal. An end must directly
//! follow its start, unless the holder was killed. A watch of the lock's keys verifies fencing:
//! when a holder starts, the key of the previous one must have been deleted at or before the
//! revision at which the new one got the lock.
//!
//! A holder is killed together with its command, as if its machine had failed. Other holders lose
//! the lock while their command runs. Every process of that command must then be terminated, before
//! it writes to the journal again.

use std::collections::HashMap;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use etcd_base::pb::etcdserverpb as pb;
use etcd_harness::Member;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::{Options, ensure, words};

/// Number of processes competing for the lock.
const WORKERS: u64 = 6;
/// Time until the lock of a dead holder is released. A living holder loses the lock if a busy
/// machine delays a renewal by two thirds of this time.
const TTL_SECONDS: u64 = 4;
/// One in this many holders kills itself, and one in this many processes is killed at a random
/// time.
const HOLDER_KILL_RATE: u32 = 20;
const ANY_KILL_RATE: u32 = 40;
/// Milliseconds after the start of a process at which it may be killed, whether or not it holds the
/// lock.
const ANY_KILL_MS: std::ops::Range<u64> = 1..200;
/// One in this many holders loses the lock.
const LOSS_RATE: u32 = 15;
/// How a command makes its holder lose the lock: a deletion, a revocation, and a freeze that
/// outlasts the lease.
const LOSSES: [&str; 3] = [
    "$CTL del $ETCD_LOCK_KEY",
    "$CTL lease revoke ${ETCD_LOCK_KEY#*/}",
    "kill -STOP $PPID; while $CTL get $ETCD_LOCK_KEY | grep -q .; do sleep 0.2; done; kill -CONT $PPID",
];
/// How it runs its work: as a child, as an orphan in another session, and deaf to SIGTERM.
const WORK: [&str; 3] = [
    r#"sh -c "$WORK" &"#,
    r#"(setsid sh -c "$WORK" &)"#,
    r#"trap "" TERM; sh -c "$WORK" &"#,
];
const LOST_STATUS: i32 = 5;
/// Maximum time without a change of lock holder.
const STALL_MAX: Duration = Duration::from_secs(60);

/// Runs until there have been enough changes of lock holder.
pub fn check(options: &Options) -> Result<String, String> {
    let began = Instant::now();
    let member = Member::start_binary(&options.server, &[]);
    let directory = tempfile::tempdir().map_err(words)?;
    let journal = directory.path().join("journal");
    std::fs::write(&journal, "").map_err(words)?;
    let runtime = tokio::runtime::Runtime::new().map_err(words)?;
    let keys = runtime.block_on(Keys::watch(&member.endpoint))?;
    let site = Arc::new(Site {
        etcdctl: options.etcdctl.clone(),
        endpoint: member.endpoint.clone(),
        journal: journal.display().to_string(),
        stop: AtomicBool::new(false),
        runs: AtomicU64::new(0),
    });
    let workers: Vec<_> = (0..WORKERS)
        .map(|seed| {
            let site = site.clone();
            std::thread::spawn(move || site.work(SmallRng::seed_from_u64(seed)))
        })
        .collect();
    let waited = wait_for(&journal, options.hand_overs + 1);
    site.stop.store(true, Ordering::Release);
    let mut killed = Vec::new();
    for worker in workers {
        killed.extend(worker.join().map_err(|_| "a worker panicked")??);
    }
    waited?;
    let begins = check_journal(&read(&journal)?, &killed)?;
    runtime.block_on(keys.check(&begins))?;
    let holders_killed = begins
        .iter()
        .filter(|begin| killed.contains(&begin.run))
        .count();
    ensure(holders_killed > 0, || "no holder was killed".to_owned())?;
    Ok(format!(
        "{} hand-overs, {} kills and losses ({holders_killed} of holders), 0 overlaps, in {} s",
        begins.len() - 1,
        killed.len(),
        began.elapsed().as_secs()
    ))
}

fn read(journal: &Path) -> Result<String, String> {
    std::fs::read_to_string(journal).map_err(words)
}

fn wait_for(journal: &Path, begins: usize) -> Result<(), String> {
    let (mut last, mut since) = (0, Instant::now());
    loop {
        let now = read(journal)?.matches("begin ").count();
        if now >= begins {
            return Ok(());
        }
        if now > last {
            (last, since) = (now, Instant::now());
        }
        ensure(since.elapsed() < STALL_MAX, || {
            format!("nobody got the lock for {STALL_MAX:?}, after {now} holders")
        })?;
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// State shared by the workers.
struct Site {
    etcdctl: std::path::PathBuf,
    endpoint: String,
    journal: String,
    stop: AtomicBool,
    runs: AtomicU64,
}

impl Site {
    /// Takes the lock repeatedly. Returns the runs that were killed, or lost the lock.
    fn work(&self, mut random: SmallRng) -> Result<Vec<u64>, String> {
        let mut killed = Vec::new();
        while !self.stop.load(Ordering::Acquire) {
            let run = self.runs.fetch_add(1, Ordering::Relaxed);
            // So that short tests include them, the first runs have a kill, and every kind of loss
            // and of work.
            let fixed = (run as usize)
                .checked_sub(2)
                .filter(|at| *at < LOSSES.len());
            let drawn = random.random_ratio(1, LOSS_RATE) && run != 1;
            let drawn =
                drawn.then(|| [LOSSES.len(), WORK.len()].map(|it| random.random_range(0..it)));
            let loss = fixed.map(|at| [at, at]).or(drawn);
            let holder = run == 1 || loss.is_none() && random.random_ratio(1, HOLDER_KILL_RATE);
            let any = loss.is_none() && random.random_ratio(1, ANY_KILL_RATE);
            let deed = match loss {
                Some([loss, work]) => format!("{}\n{}\neval \"$WORK\"", WORK[work], LOSSES[loss]),
                None if holder => "kill -9 0".to_owned(),
                None => "echo end $RUN >>$JOURNAL".to_owned(),
            };
            let script =
                format!("echo begin $RUN $ETCD_LOCK_KEY $ETCD_LOCK_REV >>$JOURNAL\n{deed}");
            let mut child = Command::new(&self.etcdctl)
                .args([
                    "--endpoints",
                    &self.endpoint,
                    "lock",
                    "--ttl",
                    &TTL_SECONDS.to_string(),
                ])
                .args(["proof", "--", "sh", "-c", &script])
                .env("RUN", run.to_string())
                .env("JOURNAL", &self.journal)
                .env("WORK", "sleep 40; echo outlived $RUN >>$JOURNAL")
                .env(
                    "CTL",
                    format!("{} --endpoints {}", self.etcdctl.display(), self.endpoint),
                )
                .stdin(Stdio::null())
                .stdout(Stdio::null())
                .stderr(Stdio::piped())
                // So that a kill also reaches its command.
                .process_group(0)
                .spawn()
                .map_err(words)?;
            if any {
                std::thread::sleep(Duration::from_millis(random.random_range(ANY_KILL_MS)));
                // It may have ended, but has not been waited for, so the process ID is still valid.
                let _ = killpg(Pid::from_raw(child.id() as i32), Signal::SIGKILL);
            }
            let mut said = String::new();
            if let Some(mut stderr) = child.stderr.take() {
                let _ = std::io::Read::read_to_string(&mut stderr, &mut said);
            }
            let status = child.wait().map_err(words)?;
            match (status.code(), loss) {
                (Some(0), None) => {}
                (_, None) if holder || any => killed.push(run),
                (Some(LOST_STATUS), Some(_)) => killed.push(run),
                _ => return Err(format!("etcdctl lock -- {deed:?}: {status}: {said}")),
            }
        }
        Ok(killed)
    }
}

/// The first line written by a holder.
#[derive(Debug)]
struct Begin {
    run: u64,
    key: String,
    /// The revision at which it got the lock.
    revision: i64,
}

fn check_journal(journal: &str, killed: &[u64]) -> Result<Vec<Begin>, String> {
    let mut begins: Vec<Begin> = Vec::new();
    let mut inside: Option<u64> = None;
    for line in journal.lines() {
        let words: Vec<&str> = line.split(' ').collect();
        match words.as_slice() {
            ["begin", run, key, revision] => {
                let run = run.parse().map_err(crate::words)?;
                if let Some(other) = inside.filter(|other| !killed.contains(other)) {
                    return Err(format!(
                        "overlap: run {run} began while run {other} held the lock"
                    ));
                }
                inside = Some(run);
                begins.push(Begin {
                    run,
                    key: (*key).to_owned(),
                    revision: revision.parse().map_err(crate::words)?,
                });
            }
            ["end", run] => {
                let run: u64 = run.parse().map_err(crate::words)?;
                if inside != Some(run) {
                    return Err(format!(
                        "overlap: run {run} ended while {inside:?} held the lock"
                    ));
                }
                inside = None;
            }
            ["outlived", run] => return Err(format!("run {run} went on without the lock")),
            _ => return Err(format!("the journal has {line:?}")),
        }
    }
    Ok(begins)
}

/// The creation and deletion of the lock's keys according to the server.
struct Keys {
    stream: tonic::Streaming<pb::WatchResponse>,
    // Dropping this ends the watch.
    _requests: tokio::sync::mpsc::Sender<pb::WatchRequest>,
}

impl Keys {
    async fn watch(endpoint: &str) -> Result<Self, String> {
        let connected = WatchClient::connect(format!("http://{endpoint}")).await;
        let mut client = connected.map_err(words)?;
        let (sender, requests) = tokio::sync::mpsc::channel(1);
        let create = pb::WatchCreateRequest {
            key: "proof/".into(),
            range_end: "proof0".into(),
            ..Default::default()
        };
        let request_union = Some(RequestUnion::CreateRequest(create));
        sender
            .send(pb::WatchRequest { request_union })
            .await
            .map_err(words)?;
        let requests = tokio_stream::wrappers::ReceiverStream::new(requests);
        let stream = client.watch(requests).await.map_err(words)?.into_inner();
        Ok(Self {
            stream,
            _requests: sender,
        })
    }

    /// When a holder has the lock, the previous holder's key must be gone, and must have been older
    /// than its own.
    async fn check(mut self, begins: &[Begin]) -> Result<(), String> {
        let (mut created, mut deleted) = (HashMap::new(), HashMap::new());
        let last = begins.last().map_or(0, |begin| begin.revision);
        let mut seen = 0;
        while seen < last {
            let next = tokio::time::timeout(STALL_MAX, self.stream.message()).await;
            let response = next
                .map_err(words)?
                .map_err(words)?
                .ok_or("the watch ended")?;
            for event in response.events {
                let event = event.into_fields();
                let pair = event.kv.unwrap_or_default().into_fields();
                let key = String::from_utf8_lossy(&pair.key).into_owned();
                seen = seen.max(pair.mod_revision);
                match pair.create_revision {
                    0 => deleted.insert(key, pair.mod_revision),
                    revision => created.insert(key, revision),
                };
            }
            seen = seen.max(response.header.map_or(0, |header| header.revision));
        }
        for pair in begins.windows(2) {
            let [before, after] = pair else { continue };
            let gone = deleted.get(&before.key).copied().unwrap_or(i64::MAX);
            ensure(gone <= after.revision, || {
                format!("overlap: {after:?} has the lock, the key of {before:?} went at {gone}")
            })?;
            let (older, newer) = (created.get(&before.key), created.get(&after.key));
            ensure(older.is_some() && older < newer, || {
                format!("out of turn: {before:?} queued at {older:?}, {after:?} at {newer:?}")
            })?;
        }
        Ok(())
    }
}
