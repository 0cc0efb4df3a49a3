//! `elect`: campaigns in an election, or observes it.

use crate::global::GlobalFlags;
use crate::print::Display;
use crate::signals;
use etcd_base::locks::Observer;
use etcd_base::pb::etcdserverpb::RangeResponse;
use etcd_cli::exit::Failure;
use etcd_cli::{Command, Flag, Invocation};
use etcd_client::{Candidate, Client, Session, TTL_SECONDS_DEFAULT};

pub(super) static COMMAND: Command = Command {
    name: "elect",
    usage: "<election-name> [proposal]",
    group: etcd_cli::groups::CONCURRENCY,
    short: "Campaigns in an election, or observes it",
    flags: &[Flag::bool("listen", "only observe the election").short('l')],
    run: Some(|invocation| Box::pin(run(invocation))),
    has_worker_thread: true,
    ..Command::NEW
};

async fn run(mut invocation: Invocation) -> Result<(), Failure> {
    let needed = "elect takes one election name argument and an optional proposal argument";
    invocation.takes(1..=2, needed)?;
    let (client, display) = invocation.connect().await?;
    let name = &invocation.args[0];
    match (invocation.args.get(1), invocation.flags.bool("listen")) {
        (None, false) => Err(Failure::args("no proposal argument but -l not set")),
        (None, true) => observe(&client, &display, name).await,
        (Some(_), true) => Err(Failure::args("proposal given but -l is set")),
        (Some(proposal), false) => campaign(&client, &display, name, proposal).await,
    }
}

async fn observe(client: &Client, display: &Display, name: &[u8]) -> Result<(), Failure> {
    let _session = Session::start(client, TTL_SECONDS_DEFAULT).await?;
    let ended = signals::ended_by_user()?;
    let mut leaders = Observer::new(client.clone(), name);
    loop {
        tokio::select! {
            () = ended.cancelled() => return Ok(()),
            leader = leaders.next() => {
                let lost = |error| Failure::error(format!("elect: observer lost: {error}"));
                let leader = leader.map_err(lost)?;
                display.show(&RangeResponse {
                    header: leader.header,
                    kvs: leader.kv.into_iter().collect(),
                    ..RangeResponse::default()
                })?;
            }
        }
    }
}

async fn campaign(
    client: &Client,
    display: &Display,
    name: &[u8],
    proposal: &[u8],
) -> Result<(), Failure> {
    let session = Session::start(client, TTL_SECONDS_DEFAULT).await?;
    let ended = signals::ended_by_user()?;
    let mut election = Candidate::new(&session, name);
    let revision = election.campaign(Some(proposal), &ended).await?;
    display.show(&client.get(election.key().to_vec(), None).await?)?;
    tokio::select! {
        () = ended.cancelled() => Ok(election.resign().await.map(drop)?),
        () = election.lost(revision) => Err(Failure::error("elect: session expired")),
    }
}
