//! `member ok-to-stop`.

use std::time::{Duration, Instant};

use serde::Serialize;

use super::doctor::collect::collect;
use crate::global::GlobalFlags;
use crate::print::json::push_value;
use crate::print::{Display, Out, Printable, Printed, eprint};
use etcd_base::go::escape_controls;
use etcd_cli::exit::{Failure, reported};
use etcd_cli::{Command, Flag, Invocation};
use etcd_doctor::{Facts, StopVerdict, member_label};

const POLL: Duration = Duration::from_secs(1);

pub(super) static COMMAND: Command = Command {
    name: "ok-to-stop",
    usage: "[memberID|memberName]... [options]",
    short: "Checks that the cluster keeps its quorum without these members",
    long: "Checks that the cluster keeps its quorum without these members, by default the one at the endpoint.

The exit code is 0 if a majority of the voting members would remain healthy, and 1 otherwise.
Nothing is reserved: stop one member at a time. Supported output formats are simple and json.",
    flags: &[Flag::bool(
        "wait",
        "wait until enough members are healthy; limited only if --command-timeout is given",
    )],
    beyond: true,
    run: Some(|invocation| Box::pin(run(invocation))),
    ..Command::NEW
};

#[derive(Serialize)]
struct Verdict {
    ok: bool,
    members: Vec<String>,
    /// Why the member cannot be stopped; empty if `ok`.
    reason: String,
}

async fn run(mut invocation: Invocation) -> Result<(), Failure> {
    let (spec, display) = invocation.spec().await?;
    let timeout = invocation.duration("command-timeout");
    let named: Vec<_> = (0..invocation.args.len())
        .map(|index| invocation.text(index))
        .collect();
    let (began, mut shown) = (Instant::now(), String::new());
    loop {
        let (verdict, is_final) = judge(&collect(&spec, timeout).await?, &named)?;
        let is_late = invocation.flags.is_given("command-timeout") && began.elapsed() >= timeout;
        if is_final || is_late || !invocation.flags.bool("wait") {
            display.show(&verdict)?;
            return reported(verdict.ok);
        }
        if shown != verdict.reason {
            eprint(format_args!(
                "Waiting: {}",
                escape_controls(&verdict.reason)
            ));
            shown = verdict.reason;
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Also returns whether waiting is pointless.
fn judge(facts: &Facts, named: &[String]) -> Result<(Verdict, bool), Failure> {
    if facts.members.is_empty() {
        let mut errors = facts
            .endpoints
            .iter()
            .flat_map(|it| [&it.login_error, &it.error])
            .flatten();
        if let Some(error) = errors.find(|it| it.lacks_credentials()) {
            return Err(Failure::error(format!(
                "{error}: pass the credentials of a user with the root role"
            )));
        }
        let reason = "no voting member responds: see etcdctl doctor".to_owned();
        return Ok((
            Verdict {
                ok: false,
                members: named.to_vec(),
                reason,
            },
            false,
        ));
    }
    let stopped = stopped(facts, named)?;
    let (reason, is_final) = match facts.judge_stop(&stopped) {
        StopVerdict::Safe => (String::new(), true),
        StopVerdict::Waiting(names) => (
            format!(
                "a quorum would need {}: down, partitioned or not caught up",
                names.join(", ")
            ),
            false,
        ),
        StopVerdict::Impossible => (
            "the other voting members are too few for a quorum".to_owned(),
            true,
        ),
    };
    let members = facts.members.iter().filter(|it| stopped.contains(&it.id));
    let members = members.map(member_label).collect();
    Ok((
        Verdict {
            ok: reason.is_empty(),
            members,
            reason,
        },
        is_final,
    ))
}

fn stopped(facts: &Facts, named: &[String]) -> Result<Vec<u64>, Failure> {
    let find = |text: &String| {
        let members = facts.members.iter();
        let found = members.filter(|it| it.name == *text || format!("{:x}", it.id) == *text);
        match found.map(|it| it.id).collect::<Vec<_>>()[..] {
            [id] => Ok(id),
            [] => Err(Failure::args(format!(
                "there is no member {text}: see etcdctl member list"
            ))),
            _ => Err(Failure::args(format!(
                "several members are named {text}: specify an ID"
            ))),
        }
    };
    if !named.is_empty() {
        return named.iter().map(find).collect();
    }
    let given = facts.endpoints.iter().filter(|it| it.given);
    match given
        .map(|it| it.member_id().or(it.advertised_by))
        .collect::<Vec<_>>()[..]
    {
        [Some(id)] => Ok(vec![id]),
        _ => Err(Failure::args(
            "name the members to stop, or pass a single endpoint",
        )),
    }
}

impl Printable for Verdict {
    fn simple(&self, out: Out<'_>, _: &Display) -> Printed {
        let members = if self.members.is_empty() {
            "this member".to_owned()
        } else {
            self.members.join(", ")
        };
        let line = if self.ok {
            format!("It is safe to stop {members}")
        } else {
            format!("It is not safe to stop {members}: {}", self.reason)
        };
        Ok(writeln!(out, "{}", escape_controls(&line))?)
    }

    fn json(&self, out: &mut String, _: bool) -> Printed {
        push_value(out, self)
    }
}
