//! `lock`: holds a lock until a signal arrives, or while a command runs.

use super::child;
use etcd_admin::GlobalFlags;
use etcd_admin::signals;
use etcd_cli::exit::Failure;
use etcd_cli::{Command, Flag, Invocation};
use etcd_client::{Candidate, Session};

pub(super) static COMMAND: Command = Command {
    name: "lock",
    usage: "<lockname> [exec-command arg1 arg2 ...]",
    group: etcd_cli::groups::CONCURRENCY,
    short: "Acquires a lock and holds it",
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
    let needed = "lock takes a lock name argument and an optional command to execute";
    invocation.takes(1.., needed)?;
    let (client, display) = invocation.connect().await?;
    let session = Session::start(&client, invocation.flags.int("ttl")).await?;
    let ended = signals::ended_by_user()?;
    let mut lock = Candidate::new(&session, &invocation.args[0]);
    let revision = lock.campaign(None, &ended).await?;
    let command = &invocation.args[1..];
    if !command.is_empty() {
        let environment = [
            ("ETCD_LOCK_KEY", lock.key().to_vec()),
            ("ETCD_LOCK_REV", revision.to_string().into_bytes()),
        ];
        let environment = environment.into_iter();
        let unset = environment.filter(|(name, _)| std::env::var_os(name).is_none());
        let ran = child::run(command, unset).await;
        let unlocked = lock.resign().await;
        ran?;
        return Ok(unlocked?);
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
        () = ended.cancelled() => Ok(lock.resign().await?),
        () = session.lost() => Err(Failure::error("session expired")),
    }
}
