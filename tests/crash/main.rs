//! Kills a member repeatedly under load. After each restart, it must still have everything it has
//! acknowledged.
//!
//! ```text
//! cargo test --test crash                                                 short version
//! cargo test --test crash -- --kills 300 --writers 64 [--binary PATH]     long version
//! ```
//!
//! Writers put ascending numbers, each into its own key; other clients grant, use and revoke
//! leases; watchers of all keys continue where they stopped. The member is killed while it works,
//! and sometimes while it starts. After each kill:
//!
//! - Watchers receive every revision since the first exactly once, in order and with identical
//!   events (`history.rs`): there are no gaps or duplicates, and no revision is reused.
//! - Every acknowledged put is in that history, with its revision and value.
//! - The contents of the store match the history, including revisions and leases.
//! - Granted leases exist, and revoked ones are gone with their keys. None has expired early, and
//!   at the end all that should have expired have.

#![allow(unreachable_pub)] // Modules of one test binary.

mod history;
mod leases;
mod writers;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::Parser;
use etcd_base::pb::etcdserverpb as pb;
use etcd_harness::Member;
use pb::kv_client::KvClient;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tonic::transport::{Channel, Endpoint};

use history::{History, Shared};
use leases::Leases;
use writers::Put;

/// Number of connections shared by the clients.
const CONNECTIONS: usize = 8;
/// Number of watchers of all keys.
const WATCHERS: usize = 4;
/// Milliseconds of work before a kill.
const WORK_MS: std::ops::Range<u64> = 20..400;
/// Milliseconds between a start and a kill during startup.
const START_MS: std::ops::Range<u64> = 0..60;
/// One kill in this many happens during startup.
const START_KILL_RATE: u32 = 6;
/// One round in this many starts with a compaction.
const COMPACTION_RATE: u32 = 4;
/// A watcher that has not caught up by then has a gap.
const CATCH_UP_MAX: Duration = Duration::from_secs(60);
/// Makes checkpoints and snapshots frequent.
const FLAGS: &[&str] = &["--snapshot-count=500"];

/// Kills a member under load and verifies that nothing is lost.
#[derive(Parser)]
struct Options {
    /// The server to test
    #[arg(long, default_value = env!("CARGO_BIN_EXE_etcd"))]
    binary: PathBuf,
    #[arg(long, default_value_t = 8)]
    kills: u64,
    #[arg(long, default_value_t = 16)]
    writers: usize,
    #[arg(long, default_value_t = 1)]
    seed: u64,
    #[command(flatten)]
    harness: libtest_mimic::Arguments,
}

fn main() -> ExitCode {
    let options = Options::parse();
    let harness = options.harness.clone();
    let trial = libtest_mimic::Trial::test("kills", move || kills(&options));
    libtest_mimic::run(&harness, vec![trial]).exit_code()
}

fn kills(options: &Options) -> Result<(), libtest_mimic::Failed> {
    let mut trial = Trial::new(options);
    for kill in 1..=options.kills {
        let outcome = trial.round(options.writers);
        outcome.map_err(|loss| format!("kill {kill}: {loss}\n{}", trial.member.log()))?;
    }
    let outcome = trial.finish();
    outcome.map_err(|loss| format!("at the end: {loss}\n{}", trial.member.log()))?;
    println!("{}", trial.summary(options.kills));
    if trial.acknowledged > options.kills * options.writers as u64 {
        Ok(())
    } else {
        Err("too few writes were acknowledged to test anything".into())
    }
}

/// The member under test, and what it has acknowledged.
struct Trial {
    member: Member,
    random: SmallRng,
    history: Shared,
    leases: Leases,
    /// Puts acknowledged since the last check.
    puts: Vec<Put>,
    acknowledged: u64,
    compactions: u64,
    kills_at_start: u64,
    started: Instant,
}

/// The clients of one run of the process; its runtime and connections end with it.
pub struct Clients {
    channels: Vec<Channel>,
}

impl Clients {
    async fn connect(endpoint: &str) -> Self {
        let endpoint = Endpoint::from_shared(format!("http://{endpoint}")).expect("endpoint");
        let mut channels = Vec::new();
        for _ in 0..CONNECTIONS {
            channels.push(endpoint.connect().await.expect("connect"));
        }
        Self { channels }
    }

    /// The connection for a client; clients are distributed by number.
    pub fn channel(&self, number: usize) -> Channel {
        self.channels[number % CONNECTIONS].clone()
    }
}

impl Trial {
    fn new(options: &Options) -> Self {
        Self {
            member: Member::start_binary(&options.binary, FLAGS),
            random: SmallRng::seed_from_u64(options.seed),
            history: Shared::default(),
            leases: Leases::default(),
            puts: Vec::new(),
            acknowledged: 0,
            compactions: 0,
            kills_at_start: 0,
            started: Instant::now(),
        }
    }

    /// Checks the state after the last kill, puts load on the member, and kills it.
    fn round(&mut self, writers: usize) -> Result<(), String> {
        let runtime = tokio::runtime::Runtime::new().expect("runtime");
        runtime.block_on(async {
            let clients = Clients::connect(&self.member.endpoint).await;
            let watchers = self.watch(&clients);
            self.check(&clients).await?;
            self.work(&clients, writers).await;
            for watcher in watchers.join_all().await {
                watcher?;
            }
            Ok::<(), String>(())
        })?;
        drop(runtime);
        if self.random.random_ratio(1, START_KILL_RATE) {
            self.member.start_again();
            std::thread::sleep(Duration::from_millis(self.random.random_range(START_MS)));
            self.member.kill();
            self.kills_at_start += 1;
        }
        self.member.restart();
        if self.member.log().contains("failed to publish") {
            Err("the start gave up too early on its first request".to_owned())
        } else {
            Ok(())
        }
    }

    fn watch(&self, clients: &Clients) -> JoinSet<Result<(), String>> {
        let mut watchers = JoinSet::new();
        for number in 0..WATCHERS {
            let channel = clients.channel(number);
            watchers.spawn(history::watch_until_gone(
                channel,
                number,
                self.history.clone(),
            ));
        }
        watchers
    }

    async fn work(&mut self, clients: &Clients, writers: usize) {
        let mut writing = JoinSet::new();
        for number in 0..writers {
            let key = Bytes::from(format!("writer/{number}"));
            let from = self.history.lock().number(&key);
            writing.spawn(writers::write_until_gone(
                clients.channel(number),
                key,
                from,
            ));
        }
        let leasing = self.leases.work(clients);
        // On a busy machine, the time for work could pass before the first write.
        let (began, busy) = (
            Instant::now(),
            self.history.lock().revision() + 3 * writers as i64,
        );
        while self.history.lock().revision() < busy && began.elapsed() < CATCH_UP_MAX {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        let work = Duration::from_millis(self.random.random_range(WORK_MS));
        tokio::time::sleep(work).await;
        self.member.kill();
        self.puts = writing.join_all().await.into_iter().flatten().collect();
        self.acknowledged += self.puts.len() as u64;
        self.leases.learn(leasing.join_all().await);
    }

    /// Compares the member's state with what it has acknowledged.
    async fn check(&mut self, clients: &Clients) -> Result<(), String> {
        let mut kv = KvClient::new(clients.channel(0)).max_decoding_message_size(1 << 30);
        let revision = self.check_store(&mut kv).await?;
        for put in self.puts.drain(..) {
            self.history.lock().check_put(&put)?;
        }
        self.leases.check(clients).await?;
        if self.random.random_ratio(1, COMPACTION_RATE) {
            let physical = self.random.random();
            let request = pb::CompactionRequest { revision, physical };
            // Fails if nothing has happened since the last one.
            let compacted = kv.compact(request).await;
            self.compactions += u64::from(compacted.is_ok());
        }
        Ok(())
    }

    /// Reads the whole store at a moment without changes and compares it with the history. Returns
    /// the revision.
    async fn check_store(&self, kv: &mut KvClient<Channel>) -> Result<i64, String> {
        loop {
            let everything = pb::RangeRequest {
                key: Bytes::from_static(b"\0"),
                range_end: Bytes::from_static(b"\0"),
                ..pb::RangeRequest::default()
            };
            let response = kv.range(everything).await.map_err(|e| e.to_string())?;
            let response = response.into_inner();
            let revision = response.header.map_or(0, |header| header.revision);
            if let Some(put) = self.puts.iter().max_by_key(|put| put.revision)
                && put.revision > revision
            {
                return Err(format!(
                    "lost: {put:?} was acknowledged, the store is at {revision}"
                ));
            }
            self.caught_up(revision).await?;
            let history = self.history.lock();
            // If a lease has expired in the meantime, the two cannot be compared.
            if history.revision() == revision {
                history.check_state(&response.kvs)?;
                return Ok(revision);
            }
        }
    }

    /// Waits until every watcher has seen a revision.
    async fn caught_up(&self, revision: i64) -> Result<(), String> {
        let deadline = Instant::now() + CATCH_UP_MAX;
        loop {
            let seen = self.history.lock().seen_by_all();
            if seen >= revision {
                return Ok(());
            }
            if Instant::now() > deadline {
                return Err(format!(
                    "a watcher is at {seen}, the store at {revision}: gap"
                ));
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// The final check of all leases, after waiting for those that should expire.
    fn finish(&mut self) -> Result<(), String> {
        let runtime = tokio::runtime::Runtime::new().expect("runtime");
        runtime.block_on(async {
            let clients = Clients::connect(&self.member.endpoint).await;
            let watchers = self.watch(&clients);
            self.check(&clients).await?;
            self.leases.check_all(&clients).await?;
            let mut kv = KvClient::new(clients.channel(0)).max_decoding_message_size(1 << 30);
            self.check_store(&mut kv).await?;
            self.member.kill();
            for watcher in watchers.join_all().await {
                watcher?;
            }
            Ok(())
        })
    }

    fn summary(&self, kills: u64) -> String {
        format!(
            "{} kills, {} of them during a start; {} puts acknowledged, {} revisions seen by {WATCHERS} watchers, \
             {} leases, {} compactions: nothing lost, in {} s",
            kills + self.kills_at_start,
            self.kills_at_start,
            self.acknowledged,
            self.history.lock().revision() - History::FIRST + 1,
            self.leases.count(),
            self.compactions,
            self.started.elapsed().as_secs()
        )
    }
}
