//! `del`.

use super::get::{self, CHOOSE_ONE, TOO_MANY_ARGUMENTS, range};
use crate::global::GlobalFlags;
use crate::print::eprint;
use etcd_base::go::quote;
use etcd_base::pb::etcdserverpb::DeleteRangeRequest;
use etcd_cli::exit::Failure;
use etcd_cli::{Arg, Command, Flag, Flags, Invocation};
use std::time::Duration;

/// Delay before a range is deleted, so that the user can interrupt.
const INTERRUPT_WINDOW: Duration = Duration::from_secs(2);

pub(super) static COMMAND: Command = Command {
    name: "del",
    usage: "[options] <key> [range_end]",
    group: etcd_cli::groups::KEY_VALUE,
    short: "Removes a key or a range of keys [key, range_end)",
    flags: &[
        get::PREFIX,
        Flag::bool("prev-kv", "return the deleted key-value pairs"),
        get::FROM_KEY,
        Flag::bool("range", "delete a range without the two-second delay"),
    ],
    run: Some(|invocation| Box::pin(run(invocation))),
    ..Command::NEW
};

async fn run(mut invocation: Invocation) -> Result<(), Failure> {
    let request = request(&invocation.args, &invocation.flags)?;
    let deadline = invocation.deadline();
    let (client, display) = invocation.connect().await?;
    display.show(&client.delete_range(request, deadline).await?)
}

/// Builds the request from arguments and flags. Waits first if a range is to be deleted without
/// confirmation.
pub(super) fn request(args: &[Arg], flags: &Flags) -> Result<DeleteRangeRequest, Failure> {
    let ([key] | [key, _]) = args else {
        return Err(Failure::args(
            "del command needs one argument as key and an optional argument as range_end",
        ));
    };
    let (prefix, from_key) = (flags.bool("prefix"), flags.bool("from-key"));
    if prefix && from_key {
        return Err(Failure::args(CHOOSE_ONE));
    }
    if let Some(range_end) = args.get(1) {
        if prefix || from_key {
            return Err(Failure::args(TOO_MANY_ARGUMENTS));
        }
        if !flags.bool("range") {
            let (from, to) = (quote(key), quote(range_end));
            eprint(format_args!(
                "Warning: Keys between {from} and {to} will be deleted. Please interrupt the command \
                 within next 2 seconds to cancel. You can provide `--range` flag to avoid the delay."
            ));
            std::thread::sleep(INTERRUPT_WINDOW);
        }
    }
    let (key, range_end) = range(key, args.get(1), prefix, from_key);
    Ok(DeleteRangeRequest {
        key: key.into(),
        range_end: range_end.into(),
        prev_kv: flags.bool("prev-kv"),
    })
}
