//! `alarm list` and `alarm disarm`.

use crate::global::GlobalFlags;
use etcd_base::pb::etcdserverpb::alarm_request::AlarmAction;
use etcd_base::pb::etcdserverpb::{AlarmRequest, AlarmResponse};
use etcd_cli::exit::Failure;
use etcd_cli::{Command, Invocation};
use etcd_client::{Client, Deadline, Error};

pub(super) static COMMAND: Command = Command {
    name: "alarm",
    usage: "<subcommand>",
    group: etcd_cli::groups::MAINTENANCE,
    short: "Shows and disarms alarms. `etcdctl alarm --help` lists the subcommands",
    long: "Shows and disarms alarms",
    children: &[&DISARM, &LIST],
    ..Command::NEW
};

static DISARM: Command = Command {
    name: "disarm",
    short: "Disarms all alarms",
    run: Some(|invocation| Box::pin(disarm(invocation))),
    ..Command::NEW
};

static LIST: Command = Command {
    name: "list",
    short: "Lists all alarms",
    run: Some(|invocation| Box::pin(list(invocation))),
    ..Command::NEW
};

/// Lists all raised alarms.
pub(super) async fn alarms(client: &Client, deadline: Deadline) -> Result<AlarmResponse, Error> {
    client.alarm(AlarmRequest::default(), deadline).await
}

async fn list(mut invocation: Invocation) -> Result<(), Failure> {
    invocation.takes(..=0, "alarm list command accepts no arguments")?;
    let deadline = invocation.deadline();
    let (client, display) = invocation.connect().await?;
    display.show(&alarms(&client, deadline).await?)
}

async fn disarm(mut invocation: Invocation) -> Result<(), Failure> {
    invocation.takes(..=0, "alarm disarm command accepts no arguments")?;
    let deadline = invocation.deadline();
    let (client, display) = invocation.connect().await?;
    // There is one response per alarm, so the combined output has no header.
    let mut disarmed = AlarmResponse::default();
    for alarm in alarms(&client, deadline).await?.alarms {
        let request = AlarmRequest {
            action: AlarmAction::Deactivate as i32,
            member_id: alarm.member_id,
            alarm: alarm.alarm,
        };
        let response = client.alarm(request, deadline).await?;
        disarmed.alarms.extend(response.alarms);
    }
    display.show(&disarmed)
}
