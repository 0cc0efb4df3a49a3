//! Runs a command that writes a plan: signals, output, the prompt and the exit status.

use std::cell::Cell;
use std::io::{IsTerminal, Write};

use super::apply::REPEAT;
use super::execution::{Dialog, carry_out, failed};
use super::options::WriteOptions;
use super::plan::RestorePlan;
use super::report;
use crate::global::GlobalFlags;
use crate::past::Connected;
use crate::print::{Format, emit, eprint};
use crate::{prompt, signals};
use etcd_cli::Invocation;
use etcd_cli::exit::Failure;

struct Terminal<'a> {
    options: &'a WriteOptions,
    is_json: bool,
    has_shown: Cell<bool>,
    has_asked: Cell<bool>,
}

impl Dialog for Terminal<'_> {
    fn show(&self, plan: &RestorePlan) -> Result<(), Failure> {
        let asks = !self.options.is_confirmed && !self.options.is_dry_run && plan.writes() > 0;
        if self.is_json && !(asks && std::io::stdin().is_terminal()) {
            return Ok(());
        }
        let mut text = report::difference(plan, self.options);
        if self.has_shown.replace(true) {
            let paused = if plan.pauses_controllers {
                ", and the controllers are now paused"
            } else {
                ""
            };
            text.insert_str(
                0,
                &format!("Objects have changed meanwhile{paused}. This is the new plan.\n"),
            );
        }
        if self.is_json {
            Ok(eprint(text.trim_end()))
        } else {
            emit(&text)
        }
    }

    async fn confirm(&self, plan: &RestorePlan) -> Result<(), Failure> {
        if self.options.is_confirmed {
            return Ok(());
        }
        if !std::io::stdin().is_terminal() {
            return Err(Failure::error(
                "nothing was written: add --yes to confirm without a terminal",
            ));
        }
        let is_first = !self.has_asked.replace(true);
        let action = if plan.pauses_controllers && is_first {
            "Pause the controllers, and write"
        } else {
            "Write"
        };
        write!(std::io::stderr(), "{action} these changes? [y/N] ")?;
        let response = tokio::task::spawn_blocking(prompt::read_line).await;
        let response = response.map_err(Failure::error)??;
        match response.trim_ascii().to_ascii_lowercase().as_slice() {
            b"y" | b"yes" => Ok(()),
            _ => Err(Failure::error("not confirmed: nothing was written")),
        }
    }
}

pub(super) async fn run(
    mut invocation: Invocation,
    options: &WriteOptions,
    plan: impl AsyncFnOnce(&Invocation, &Connected) -> Result<RestorePlan, Failure>,
) -> Result<(), Failure> {
    let (spec, display) = invocation.spec().await?;
    let is_json = match display.format {
        Format::Simple => false,
        Format::Json => true,
        _ => return Err(display.unsupported()),
    };
    let cluster = Connected::to(spec, &invocation).await?;
    // So that the scratch database is removed, and the user learns how far it got.
    let interrupted = signals::ended_by_user()?;
    let planned = interrupted.run_until_cancelled(Box::pin(plan(&invocation, &cluster)));
    let mut plan = planned
        .await
        .unwrap_or_else(|| Err(Failure::error("interrupted")))?;
    for selector in plan.empty.iter().filter(|it| plan.find(&it.key).is_none()) {
        eprint(format_args!("Warning: the source has no {selector}"));
    }
    let terminal = Terminal {
        options,
        is_json,
        has_shown: Cell::new(false),
        has_asked: Cell::new(false),
    };
    let writing = Box::pin(carry_out(&cluster, &mut plan, options, &terminal));
    let written = interrupted.run_until_cancelled(writing).await;
    if is_json {
        report::json(&plan, options)?
    } else {
        emit(&report::result(&plan))?
    }
    written.unwrap_or_else(|| Err(failed(&plan, &"interrupted", REPEAT)))?;
    // Success means that every key is as the source has it, except where the user has chosen
    // otherwise.
    report::shortfall(&plan, options).map_or(Ok(()), |shortfall| Err(Failure::error(shortfall)))
}
