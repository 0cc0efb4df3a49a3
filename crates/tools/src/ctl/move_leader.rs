//! `move-leader`.

use super::member_name::resolve;
use crate::global::GlobalFlags;
use crate::print::Format;
use etcd_base::pb::etcdserverpb::{MoveLeaderRequest, StatusRequest};
use etcd_cli::exit::Failure;
use etcd_cli::{Command, Invocation};

pub(super) static COMMAND: Command = Command {
    name: "move-leader",
    usage: "<transferee-member-id|name>",
    group: etcd_cli::groups::MAINTENANCE,
    short: "Transfers leadership to another member",
    run: Some(|invocation| Box::pin(run(invocation))),
    ..Command::NEW
};

async fn run(mut invocation: Invocation) -> Result<(), Failure> {
    invocation.takes(1..=1, "move-leader command needs 1 argument")?;
    let (spec, display) = invocation.spec().await?;
    let client = spec.connect().await?;
    let target_id = resolve(
        &client,
        &invocation.text(0),
        invocation.deadline(),
        str::to_owned,
    )
    .await?;
    let (endpoints, deadline) = (client.endpoints().to_vec(), invocation.deadline());
    for endpoint in &endpoints {
        let client = spec.at(endpoint).connect().await?;
        let status = client.status(StatusRequest {}, deadline).await?;
        let from = status.leader;
        if status.header.unwrap_or_default().member_id == from {
            let request = MoveLeaderRequest { target_id };
            let response = client.move_leader(request, deadline).await?;
            // As in etcd, there are no fields of this response.
            if display.format == Format::Fields {
                return Err(display.unsupported());
            }
            let sentence = format!("Leadership transferred from {from:x} to {target_id:x}");
            return display.done(sentence, response.header);
        }
    }
    let endpoints = endpoints.join(" ");
    Err(Failure::args(format!(
        "no leader endpoint given at [{endpoints}]"
    )))
}
