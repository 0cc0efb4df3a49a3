//! `watch`: prints changes as they happen, runs a command for each, or reads watches from standard
//! input.

mod args;

use self::args::Misuse;
use super::get::range;
use super::{child, words};
use crate::global::GlobalFlags;
use crate::global::needs_fragments;
use crate::input::{InputLimit, Lines};
use crate::print::{Display, eprint, event_type, say};
use etcd_base::go::quote;
use etcd_base::pb::etcdserverpb::{WatchCreateRequest, WatchResponse};
use etcd_cli::exit::{Failure, code};
use etcd_cli::{Arg, Command, Flag, Flags, HELP, Invocation};
use etcd_client::{Error, Watcher};
use std::io;
use std::os::unix::ffi::OsStringExt;
use tokio::sync::mpsc;
use tokio::task::{LocalSet, spawn_local};

pub(super) static COMMAND: Command = Command {
    name: "watch",
    usage: "[options] [key or prefix] [range_end] [--] [exec-command arg1 arg2 ...]",
    group: etcd_cli::groups::KEY_VALUE,
    short: "Prints changes to keys as they happen",
    flags: &FLAGS,
    run: Some(|invocation| Box::pin(run(invocation))),
    has_worker_thread: true,
    ..Command::NEW
};

static FLAGS: [Flag; 5] = [
    Flag::bool("interactive", "read watches from standard input").short('i'),
    Flag::bool("prefix", "all keys that begin with the key"),
    Flag::int("rev", "start from this revision"),
    Flag::bool("prev-kv", "also print the previous key-value pair"),
    Flag::bool(
        "progress-notify",
        "periodically print the progress of the watch",
    ),
];

async fn run(mut invocation: Invocation) -> Result<(), Failure> {
    let variable = |name: &str| std::env::var_os(name).unwrap_or_default().into_vec();
    let environment = args::Environment {
        key: variable("ETCDCTL_WATCH_KEY"),
        range_end: variable("ETCDCTL_WATCH_RANGE_END"),
    };
    if environment.key.is_empty() && !environment.range_end.is_empty() {
        let range_end = quote(&environment.range_end);
        return Err(Failure::args(format!(
            "ETCDCTL_WATCH_KEY is empty but got ETCDCTL_WATCH_RANGE_END={range_end}"
        )));
    }
    if invocation.flags.bool("interactive") {
        // Printing can block, so it stays off the worker thread, which receives the events.
        return LocalSet::new()
            .run_until(interactive(invocation, &environment))
            .await;
    }
    let parsed = args::from_command_line(&invocation.argv, &invocation.args, &environment);
    let args::Parsed { keys, command } = parsed?;
    let (client, display) = invocation.connect().await?;
    let fragment = needs_fragments(&invocation.flags);
    let request = request(&keys, &invocation.flags, fragment)?;
    let watcher = client.watch_stream(true).watch(request).await;
    print_all(watcher, display, command).await?;
    let ended = "watch is canceled by the server";
    Err(Failure::new(code::INTERRUPTED, ended))
}

/// Builds the request for `key [range_end]`.
fn request(keys: &[Arg], flags: &Flags, fragment: bool) -> Result<WatchCreateRequest, Misuse> {
    let key = keys.first().ok_or(Misuse::NoKey)?;
    let prefix = flags.bool("prefix");
    // As in etcd, a range end is ignored if more arguments follow it.
    let range_end = keys.get(1).filter(|_| keys.len() == 2);
    if range_end.is_some() && prefix {
        return Err(Misuse::RangeEndWithPrefix);
    }
    let (key, range_end) = range(key, range_end, prefix, false);
    Ok(WatchCreateRequest {
        key: key.into(),
        range_end: range_end.into(),
        start_revision: flags.int("rev"),
        prev_kv: flags.bool("prev-kv"),
        progress_notify: flags.bool("progress-notify"),
        fragment,
        ..Default::default()
    })
}

/// Prints the responses of a watch and runs the command for each event, until the watch ends.
async fn print_all(
    mut watcher: Watcher,
    display: Display,
    command: Vec<Arg>,
) -> Result<(), Failure> {
    while let Some(response) = watcher.next().await {
        if response.canceled {
            let error = Error::of_watch(&response).map(|error| error.to_string());
            let error = error.unwrap_or_default();
            eprint(format_args!("watch was canceled ({error})"));
        }
        if response.is_progress() {
            let revision = response.header.unwrap_or_default().revision;
            say(format_args!("progress notify: {revision}"))?;
        }
        display.show(&response)?;
        if !command.is_empty() {
            run_for_each(&response, &command).await?;
        }
    }
    Ok(())
}

async fn run_for_each(response: &WatchResponse, command: &[Arg]) -> Result<(), Failure> {
    // As in etcd, the revision of the response, not of the event.
    let revision = response.header.unwrap_or_default().revision.to_string();
    for event in &response.events {
        let event = event.fields();
        let pair = event.kv.unwrap_or_default().into_fields();
        let kind = quote(event_type(event.r#type));
        let environment = [
            ("ETCD_WATCH_REVISION", revision.clone().into_bytes()),
            ("ETCD_WATCH_EVENT_TYPE", kind.into_bytes()),
            ("ETCD_WATCH_KEY", quote(&pair.key).into_bytes()),
            ("ETCD_WATCH_VALUE", quote(&pair.value).into_bytes()),
        ];
        if let Err(failure) = child::run(command, environment).await {
            let words = command.iter().map(quote).collect::<Vec<_>>().join(" ");
            let reason = failure.message.unwrap_or_default();
            eprint(format_args!("command [{words}] error ({reason})"));
            return Err(Failure::silent(code::ERROR));
        }
    }
    Ok(())
}

/// Reads `watch …` and `progress` lines from standard input. All watches share one stream, to which
/// `progress` refers.
async fn interactive(
    mut invocation: Invocation,
    environment: &args::Environment,
) -> Result<(), Failure> {
    let (client, display) = invocation.connect().await?;
    let stream = client.watch_stream(true);
    let mut lines = read_lines(InputLimit::of(&invocation.flags))?;
    // The program exits if the command of a watch fails.
    let (failed, mut failures) = mpsc::channel(1);
    loop {
        let line = tokio::select! {
            line = lines.recv() => line,
            failure = failures.recv() => match failure {
                Some(failure) => return Err(failure),
                None => continue,
            },
        };
        let line = line
            .unwrap_or_else(|| Err(io::Error::other("EOF")))
            .map_err(|error| {
                Failure::new(
                    code::INVALID_INPUT,
                    format!("error reading watch request line: {error}"),
                )
            })?;
        let words = words::split(&line)?;
        let text = String::from_utf8_lossy(&line).into_owned();
        let invalid = |why: &str| eprint(format_args!("Invalid command {text} ({why})"));
        match words.first().map(Vec::as_slice) {
            None => eprint(format_args!(
                "Invalid command: {text} (watch and progress supported)"
            )),
            Some(b"progress") => stream.request_progress().await,
            Some(b"watch") if words.len() < 2 && environment.key.is_empty() => {
                invalid("command type or key is not provided");
            }
            Some(b"watch") => {
                let mut flags = Flags::new(FLAGS.iter().chain([&HELP]));
                let parsed = args::from_line(&words[1..], &mut flags, environment);
                let args::Parsed { keys, command } = parsed?;
                match request(&keys, &flags, needs_fragments(&invocation.flags)) {
                    Ok(request) => {
                        let watcher = stream.watch(request).await;
                        let failed = failed.clone();
                        spawn_local(async move {
                            if let Err(failure) = print_all(watcher, display, command).await {
                                // Only the first failure counts.
                                let _ = failed.try_send(failure);
                            }
                        });
                    }
                    Err(why) => invalid(&why.to_string()),
                }
            }
            Some(_) => invalid("only support watch"),
        }
    }
}

/// Reads lines on a separate thread, since reading blocks and the watches must continue.
fn read_lines(limit: InputLimit) -> Result<mpsc::Receiver<io::Result<Vec<u8>>>, Failure> {
    let mut lines = Lines::open(limit)?;
    let (sender, receiver) = mpsc::channel(1);
    std::thread::spawn(move || {
        while let Some(line) = lines.next_line().transpose() {
            lines.limit = limit;
            // As in etcd, a line that may have been cut off is not run.
            let is_cut_off = lines.has_ended && line.is_ok();
            if is_cut_off || sender.blocking_send(line).is_err() {
                return;
            }
        }
    });
    Ok(receiver)
}
