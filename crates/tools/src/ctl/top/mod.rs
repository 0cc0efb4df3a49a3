//! `top`: live activity of the members.
//!
//! At every interval each member is asked for its status and metrics; rates and latencies are
//! computed between two readings. On a terminal the table is redrawn continuously. Otherwise, and
//! as JSON, it is printed once after one interval.

mod clients;
mod prefixes;
mod reading;
mod table;

use crate::global::GlobalFlags;
use crate::print::{Display, Format, Out, Printable, Printed};
use crate::signals;
use etcd_base::pb::etcdserverpb as pb;
use etcd_base::pb::inspectpb::{Sample, SamplesRequest};
use etcd_cli::exit::Failure;
use etcd_cli::{Command, Flag, Invocation};
use etcd_client::{Client, Deadline, Endpoint};
use etcd_doctor::prometheus::{Metrics, page};
use etcd_platform::logging::Logger;
use futures_util::future::join_all;
use reading::{Reading, Watched};
use serde::Serialize;
use std::io::{IsTerminal, Write};
use std::time::{Duration, Instant};

pub(super) static COMMAND: Command = Command {
    name: "top",
    group: etcd_cli::groups::MAINTENANCE,
    short: "Shows live activity of the members",
    long: "Shows live activity of the members: leader, terms, database sizes, requests and their
latency, watchers, and replica lag. Press Ctrl-C to exit.

If the output is not a terminal, or is JSON, it is printed once. Supported output formats are
simple, table (the same as simple) and json.",
    flags: &[
        Flag::duration("interval", "refresh interval").or("2s"),
        Flag::bool(
            "clients",
            "also show which clients cause the load, and the most expensive requests; requires the root role",
        ),
        Flag::bool(
            "prefixes",
            "also show the key prefixes that are slowest to read",
        ),
    ],
    beyond: true,
    run: Some(|invocation| Box::pin(run(invocation))),
    ..Command::NEW
};

/// Timeout for the responses of one member.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Control sequences: alternative screen on and off, cursor to the top.
const SCREEN_ON: &str = "\x1b[?1049h\x1b[?25l";
const SCREEN_OFF: &str = "\x1b[?25h\x1b[?1049l";
const SCREEN_CLEAR: &str = "\x1b[H\x1b[2J";

/// Everything shown at one time.
#[derive(Serialize)]
struct Screen {
    members: Vec<table::Row>,
    #[serde(skip_serializing_if = "Option::is_none")]
    prefixes: Option<Vec<prefixes::Counted>>,
    #[serde(flatten)]
    load: Option<clients::Load>,
}

impl Screen {
    fn draw(&self) -> String {
        let prefixes = self.prefixes.as_deref().map(prefixes::draw);
        let load = self.load.as_ref().map(clients::Load::draw);
        table::draw(&self.members) + &load.unwrap_or_default() + &prefixes.unwrap_or_default()
    }
}

/// Prints text with control sequences.
fn control(text: &str) -> Result<(), Failure> {
    let mut out = std::io::stdout().lock();
    out.write_all(text.as_bytes())?;
    Ok(out.flush()?)
}

impl Printable for Screen {
    fn is_styled(&self) -> bool {
        true
    }

    fn simple(&self, out: Out<'_>, _: &Display) -> Printed {
        Ok(out.write_all(self.draw().as_bytes())?)
    }

    fn json(&self, out: &mut String, _hex: bool) -> Printed {
        let text = serde_json::to_string(self).map_err(std::io::Error::from)?;
        out.push_str(&text);
        Ok(())
    }
}

async fn run(mut invocation: Invocation) -> Result<(), Failure> {
    let (mut spec, mut display) = invocation.spec().await?;
    if display.format == Format::Table {
        display.format = Format::Simple;
    }
    spec.client.logger = Logger::client("client");
    let client = spec.connect().await?;
    let interval = invocation.duration("interval");
    let interval = interval.max(Duration::from_millis(200));
    let with_prefixes = invocation.flags.bool("prefixes");
    let with_clients = invocation.flags.bool("clients");
    let members = members(&spec, &client, invocation.deadline()).await?;
    let mut before = read_all(&members).await;
    let live = display.format == Format::Simple && std::io::stdout().is_terminal();
    let ended = signals::ended_by_user()?;
    if live {
        control(SCREEN_ON)?;
    }
    loop {
        tokio::select! {
            () = ended.cancelled() => break,
            () = tokio::time::sleep(interval) => {}
        }
        let now = read_all(&members).await;
        let load = if with_clients {
            clients::read(&members, RESPONSE_TIMEOUT).await.map(Some)
        } else {
            Ok(None)
        };
        if live && load.is_err() {
            control(SCREEN_OFF)?;
        }
        let screen = Screen {
            load: load?,
            members: table::rows(&members, &before, &now),
            prefixes: if with_prefixes {
                Some(prefixes::slowest(&client).await)
            } else {
                None
            },
        };
        if !live {
            return display.show(&screen);
        }
        control(&format!("{SCREEN_CLEAR}{}", screen.draw()))?;
        before = now;
    }
    if live { control(SCREEN_OFF) } else { Ok(()) }
}

/// All members with a client URL, each with its own client.
async fn members(
    spec: &crate::global::Spec,
    client: &Client,
    deadline: Deadline,
) -> Result<Vec<Watched>, Failure> {
    let request = pb::MemberListRequest {
        linearizable: false,
    };
    let mut watched = Vec::new();
    for member in client.member_list(request, deadline).await?.members {
        let Some(url) = member.client_ur_ls.first() else {
            continue;
        };
        let config = spec.at(url).quiet().config()?;
        let endpoint = Endpoint::parse(url);
        let tls = endpoint.tls(config.tls.clone())?;
        // Reuses the login of the first client: its token is valid for the whole cluster if it is
        // one that members share.
        let client = client.at_with(config)?;
        watched.push(Watched {
            is_peer_port: etcd_doctor::is_peer_port(&member, url),
            name: member.name,
            endpoint,
            client,
            tls,
        });
    }
    Ok(watched)
}

async fn read_all(members: &[Watched]) -> Vec<Reading> {
    join_all(members.iter().map(read)).await
}

async fn read(member: &Watched) -> Reading {
    let deadline = Some(tokio::time::Instant::now() + RESPONSE_TIMEOUT);
    let status = member.client.status(pb::StatusRequest {}, deadline).await;
    let page = page(&member.endpoint, member.tls.clone());
    let page = tokio::time::timeout(RESPONSE_TIMEOUT, page).await.ok();
    let page = page.and_then(Result::ok);
    let error = status.as_ref().err().map(ToString::to_string);
    let sample = match (&status, &page) {
        // Members may serve HTTP elsewhere.
        (Ok(_), None) => latest_sample(&member.client, deadline).await,
        _ => None,
    };
    Reading {
        status: status.ok(),
        metrics: page.map(|page| Metrics::new(page.into_body())),
        sample,
        at: Some(Instant::now()),
        error,
    }
}

/// What the console shows of a member; `None` from upstream etcd.
async fn latest_sample(client: &Client, deadline: Deadline) -> Option<Sample> {
    let asked = client.samples(SamplesRequest { after: 0 }, deadline).await;
    asked.ok()?.samples.pop()
}
