//! `lease grant`, `revoke`, `timetolive`, `list` and `keep-alive`.

use crate::global::GlobalFlags;
use crate::print::{Format, Remaining, header_fields, say};
use etcd_base::go::parse_int;
use etcd_base::pb::etcdserverpb as pb;
use etcd_cli::exit::{Failure, code};
use etcd_cli::{Command, Flag, Invocation};
use etcd_client::Error;

pub(super) static COMMAND: Command = Command {
    name: "lease",
    usage: "<subcommand>",
    group: etcd_cli::groups::KEY_VALUE,
    short: "Grants, renews and revokes leases. `etcdctl lease --help` lists the subcommands",
    long: "Grants, renews and revokes leases",
    children: &[&GRANT, &REVOKE, &TIME_TO_LIVE, &LIST, &KEEP_ALIVE],
    ..Command::NEW
};

static GRANT: Command = Command {
    name: "grant",
    usage: "<ttl>",
    short: "Grants a lease with a TTL in seconds",
    run: Some(|invocation| Box::pin(grant(invocation))),
    ..Command::NEW
};

static REVOKE: Command = Command {
    name: "revoke",
    usage: "<leaseID>",
    short: "Revokes a lease and deletes its keys",
    run: Some(|invocation| Box::pin(revoke(invocation))),
    ..Command::NEW
};

static TIME_TO_LIVE: Command = Command {
    name: "timetolive",
    usage: "<leaseID> [options]",
    short: "Shows the remaining TTL of a lease",
    flags: &[Flag::bool("keys", "show the keys attached to the lease")],
    run: Some(|invocation| Box::pin(time_to_live(invocation))),
    ..Command::NEW
};

static LIST: Command = Command {
    name: "list",
    short: "Lists all leases",
    run: Some(|invocation| Box::pin(list(invocation))),
    ..Command::NEW
};

static KEEP_ALIVE: Command = Command {
    name: "keep-alive",
    usage: "[options] <leaseID>",
    short: "Keeps a lease alive until it is revoked",
    flags: &[Flag::bool("once", "renew the lease once and exit")],
    run: Some(|invocation| Box::pin(keep_alive(invocation))),
    has_worker_thread: true,
    ..Command::NEW
};

async fn grant(mut invocation: Invocation) -> Result<(), Failure> {
    invocation.takes(1..=1, "lease grant command needs TTL argument")?;
    let ttl = parse_int(&invocation.text(0), 10)
        .map_err(|why| Failure::args(format!("bad TTL ({why})")))?;
    let deadline = invocation.deadline();
    let (client, display) = invocation.connect().await?;
    let request = pb::LeaseGrantRequest { ttl, id: 0 };
    let granted = client.lease_grant(request, deadline).await;
    display.show(&granted.map_err(|error| failed("grant", &error))?)
}

async fn revoke(mut invocation: Invocation) -> Result<(), Failure> {
    let id = lease_id(&invocation, "lease revoke command needs 1 argument")?;
    let deadline = invocation.deadline();
    let (client, display) = invocation.connect().await?;
    let request = pb::LeaseRevokeRequest { id };
    let revoked = client.lease_revoke(request, deadline).await;
    let header = revoked.map_err(|error| failed("revoke", &error))?.header;
    if display.format == Format::Protobuf {
        // Go's message for a type it cannot encode, including its dump of the struct.
        let fields = header_fields(header).into_iter();
        let fields: Vec<_> = fields
            .map(|(name, value)| format!("{name}:{value}"))
            .collect();
        let message = format!(
            "marshal unsupported for type *clientv3.LeaseRevokeResponse \
             (&{{{{{{}} [] [] 0xc000000000}} {} [] 0}})",
            fields.join(" ")
        );
        return Err(Failure::new(code::BAD_FEATURE, message));
    }
    display.done(format!("lease {id:016x} revoked"), header)
}

async fn time_to_live(mut invocation: Invocation) -> Result<(), Failure> {
    let needed = "lease timetolive command needs lease ID as argument";
    invocation.takes(1..=1, needed)?;
    let (client, display) = invocation.connect().await?;
    let (id, keys) = (
        lease_id(&invocation, needed)?,
        invocation.flags.bool("keys"),
    );
    let request = pb::LeaseTimeToLiveRequest { id, keys };
    let response = client.lease_time_to_live(request, None).await;
    let response = response.map_err(lost)?;
    display.show(&Remaining { response, keys })
}

async fn list(mut invocation: Invocation) -> Result<(), Failure> {
    let (client, display) = invocation.connect().await?;
    let response = client.lease_leases(pb::LeaseLeasesRequest {}, None).await;
    display.show(&response.map_err(lost)?)
}

async fn keep_alive(mut invocation: Invocation) -> Result<(), Failure> {
    let id = lease_id(
        &invocation,
        "lease keep-alive command needs lease ID as argument",
    )?;
    let (client, display) = invocation.connect().await?;
    if invocation.flags.bool("once") {
        return display.show(&client.keep_alive_once(id, None).await.map_err(lost)?);
    }
    // Otherwise the lease of a server that cannot be reached would seem to have expired.
    client.connected().await.map_err(lost)?;
    let mut responses = client.keep_alive(id);
    while let Some(response) = responses.recv().await {
        display.show(&response)?;
    }
    match display.format {
        Format::Simple => say(format_args!("lease {id:016x} expired or revoked.")),
        _ => Ok(()),
    }
}

/// The only argument; `needed` is the error if there is none, or more.
fn lease_id(invocation: &Invocation, needed: &str) -> Result<i64, Failure> {
    invocation.takes(1..=1, needed)?;
    parse_int(&invocation.text(0), 16)
        .map_err(|why| Failure::args(format!("bad lease ID arg ({why}), expecting ID in Hex")))
}

fn failed(what: &str, error: &Error) -> Failure {
    Failure::error(format!("failed to {what} lease ({error})"))
}

fn lost(error: Error) -> Failure {
    Failure::new(code::BAD_CONNECTION, error)
}
