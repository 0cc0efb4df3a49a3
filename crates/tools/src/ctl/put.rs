//! `put`.

use crate::global::GlobalFlags;
use crate::input::InputLimit;
use crate::print::eprint;
use etcd_base::go::parse_int;
use etcd_base::pb::etcdserverpb::PutRequest;
use etcd_cli::exit::Failure;
use etcd_cli::{Arg, Command, Flag, Flags, Invocation};
use std::io::{ErrorKind, Read};

pub(super) static COMMAND: Command = Command {
    name: "put",
    usage: "[options] <key> <value> (<value> can also be given from stdin)",
    group: etcd_cli::groups::KEY_VALUE,
    short: "Writes a key",
    long: "Writes a key.

If a value starts with a dash, put -- before it so that it is not treated as a flag:

$ put <key> -- <value>
$ put -- <key> <value>

Without <value> and --ignore-value, the value is read from standard input:

$ put <key> < file",
    flags: &[
        Flag::text("lease", "attach the key to this lease (hexadecimal)").or("0"),
        Flag::bool("prev-kv", "return the previous key-value pair"),
        Flag::bool(
            "ignore-value",
            "keep the current value and change only the lease",
        ),
        Flag::bool(
            "ignore-lease",
            "keep the current lease and change only the value",
        ),
    ],
    run: Some(|invocation| Box::pin(run(invocation))),
    ..Command::NEW
};

async fn run(mut invocation: Invocation) -> Result<(), Failure> {
    let request = request(
        &invocation.args,
        &invocation.flags,
        InputLimit::of(&invocation.flags),
    )?;
    if let Some(ignored) = invocation.args.get(2) {
        let ignored = String::from_utf8_lossy(ignored);
        eprint(format_args!(
            "warning: {ignored:?} is ignored, as are all arguments after it: quote a value that contains spaces"
        ));
    }
    let deadline = invocation.deadline();
    let (client, display) = invocation.connect().await?;
    display.show(&client.put(request, deadline).await?)
}

/// Builds the request from arguments and flags. Reads a missing value from standard input.
pub(super) fn request(
    args: &[Arg],
    flags: &Flags,
    mut limit: InputLimit,
) -> Result<PutRequest, Failure> {
    let missing =
        || Failure::args("put command needs 1 argument and input from stdin or 2 arguments");
    let key = args.first().ok_or_else(missing)?;
    let ignore_value = flags.bool("ignore-value");
    if ignore_value && args.len() > 1 {
        return Err(Failure::args(
            "put command needs only 1 argument when 'ignore-value' is set",
        ));
    }
    let value = match args.get(1) {
        _ if ignore_value => Vec::new(),
        Some(value) => value.clone(),
        None => {
            let mut input = Vec::new();
            match limit.read(std::io::stdin(), |it| it.read_to_end(&mut input)) {
                Ok(()) if !input.is_empty() => input,
                Err(error) if error.kind() == ErrorKind::FileTooLarge => return Err(error.into()),
                _ => return Err(missing()),
            }
        }
    };
    let lease = parse_int(&flags.text("lease"), 16)
        .map_err(|why| Failure::args(format!("bad lease ID ({why}), expecting ID in Hex")))?;
    Ok(PutRequest {
        key: key.clone().into(),
        value: value.into(),
        lease,
        prev_kv: flags.bool("prev-kv"),
        ignore_value,
        ignore_lease: flags.bool("ignore-lease"),
    })
}
