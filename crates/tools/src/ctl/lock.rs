//! `lock`: holds a lock until a signal arrives, or while a command runs.

use std::time::Duration;

use super::child;
use super::lock_guard::{self, KEY_VARIABLE, LockGuard};
use super::process_tree::ProcessTree;
use crate::global::GlobalFlags;
use crate::signals;
use etcd_cli::exit::{Failure, code};
use etcd_cli::{Arg, Command, Flag, Invocation};
use etcd_client::{Candidate, Session};

/// Timeout for releasing a lost lock, in case its lease has survived.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) static COMMAND: Command = Command {
    name: "lock",
    usage: "<lockname> [exec-command arg1 arg2 ...]",
    group: etcd_cli::groups::CONCURRENCY,
    short: "Acquires a lock and holds it",
    long: "Acquires a lock, and holds it until the command ends, or without one until it is interrupted.

The lock is lost if its key is deleted, or if its lease ends or cannot be renewed within the TTL.
The command and all processes that it has started then get SIGTERM, and SIGKILL 5 seconds later,
and the exit status is 5. Otherwise the exit status is that of the command.",
    flags: &[Flag::int(
        "ttl",
        "session TTL in seconds, after which the lock of a failed holder is released",
    )
    .or("10")],
    run: Some(|invocation| Box::pin(run(invocation))),
    has_worker_thread: true,
    ..Command::NEW
};

async fn run(mut invocation: Invocation) -> Result<(), Failure> {
    if invocation.argv.first().map(Vec::as_slice) == Some(lock_guard::NAME.as_bytes()) {
        return lock_guard::run().await;
    }
    let needed = "lock takes a lock name argument and an optional command to execute";
    invocation.takes(1.., needed)?;
    let (client, display) = invocation.connect().await?;
    let session = Session::start(&client, invocation.flags.int("ttl")).await?;
    let ended = signals::ended_by_user()?;
    let mut lock = Candidate::new(&session, &invocation.args[0]);
    let revision = lock.campaign(None, &ended).await?;
    let command = &invocation.args[1..];
    if !command.is_empty() {
        return run_command(&lock, revision, command).await;
    }
    let held = tokio::select! {
        () = ended.cancelled() => {
            lock.resign().await?;
            return Err(Failure::error("context canceled"));
        }
        held = client.get(lock.key().to_vec(), None) => held?,
    };
    if held.kvs.is_empty() {
        return Err(Failure::error("lock lost on init"));
    }
    display.show(&held)?;
    tokio::select! {
        () = ended.cancelled() => Ok(lock.resign().await.map(drop)?),
        () = lock.lost(revision) => Err(Failure::error("session expired")),
    }
}

/// Runs a command for as long as the lock, which was acquired at `revision`, is held.
async fn run_command(lock: &Candidate<'_>, revision: i64, command: &[Arg]) -> Result<(), Failure> {
    let environment = [
        (KEY_VARIABLE, lock.key().to_vec()),
        ("ETCD_LOCK_REV", revision.to_string().into_bytes()),
    ];
    let environment = environment.into_iter();
    let unset = environment.filter(|(name, _)| std::env::var_os(name).is_none());
    let lost = |what: &str| Failure::new(code::INTERRUPTED, format!("the lock was lost{what}"));
    let running = async {
        // The guard starts first, so that it is no part of the tree.
        let mut guard = LockGuard::start(lock.key());
        // This is the main thread. Without this process, the lease runs out.
        let mut tree = ProcessTree::start(|| child::spawn(command, unset, |it| guard.prepare(it)))?;
        guard.set_command(tree.command_id());
        tokio::select! {
            status = tree.wait() => child::outcome(status?).map(|()| None),
            () = lock.lost(revision) => Ok(Some((tree, guard))),
        }
    };
    let (tree, _guard) = match running.await {
        Ok(Some(both)) => both,
        ran => {
            let was_held = lock.resign().await;
            ran?;
            let lost = || lost(" before the command ended");
            return was_held?.then_some(()).ok_or_else(lost);
        }
    };
    match &tree.terminate().await[..] {
        [] => {
            let _ = tokio::time::timeout(RELEASE_TIMEOUT, lock.resign()).await;
            Err(lost(", so the command was terminated"))
        }
        left => {
            let left = Vec::from_iter(left.iter().map(ToString::to_string)).join(" ");
            Err(lost(&format!(
                ", and these processes of the command cannot be terminated: end them with kill {left}"
            )))
        }
    }
}
