//! `get`.

mod tree;

use super::decode;
use crate::archive_keys::{ALLOW_UNENCRYPTED, IDENTITY};
use crate::global::GlobalFlags;
use crate::past::{self, Connected, Interruption, Location, PastSource, Readable};
use crate::print::{Display, Format, emit};
use crate::recovery_flags::{ACCEPT_EARLIER, AT, FROM, TIMELINE};
use etcd_base::go::quote;
use etcd_base::pb::etcdserverpb::RangeRequest;
use etcd_base::pb::etcdserverpb::range_request::{SortOrder, SortTarget};
use etcd_base::pb::{EncodedRangeResponse, KeyValue};
use etcd_cli::exit::{Failure, code};
use etcd_cli::{Arg, Command, Flag, Flags, Invocation};
use etcd_client::{ALL_KEYS, prefix_end};

pub(super) const PREFIX: Flag = Flag::bool("prefix", "all keys with the prefix <key>");
pub(super) const FROM_KEY: Flag = Flag::bool(
    "from-key",
    "all keys greater than or equal to <key>, in byte order",
);

pub(super) static COMMAND: Command = Command {
    name: "get",
    usage: "[options] <key> [range_end]",
    group: etcd_cli::groups::KEY_VALUE,
    short: "Reads a key or a range of keys",
    flags: &[
        Flag::text(
            "consistency",
            "l: linearizable, s: serializable (from one member, may be stale)",
        )
        .or("l")
        .offering(&["l", "s"]),
        Flag::text("order", "sort order: ASCEND or DESCEND").offering(&["ASCEND", "DESCEND"]),
        Flag::text(
            "sort-by",
            "field to sort by: CREATE, KEY, MODIFY, VALUE or VERSION",
        )
        .offering(&["CREATE", "KEY", "MODIFY", "VALUE", "VERSION"]),
        Flag::int("limit", "maximum number of results"),
        PREFIX,
        FROM_KEY,
        Flag::int("rev", "read the state at this revision"),
        Flag::bool("keys-only", "return only keys, no values"),
        Flag::bool("count-only", "return only the number of keys"),
        Flag::bool("print-value-only", "print only values (simple format)"),
        Flag::int("min-create-rev", "omit keys created before this revision"),
        Flag::int("max-create-rev", "omit keys created after this revision"),
        Flag::int(
            "min-mod-rev",
            "omit keys last modified before this revision",
        ),
        Flag::int("max-mod-rev", "omit keys last modified after this revision"),
        Flag::bool("stream", "stream the result from the server in chunks"),
        Flag::bool(
            "tree",
            "show all keys, or those that begin with <key>, as a tree with sizes",
        )
        .beyond()
        .excluding(&[
            "decode",
            "count-only",
            "print-value-only",
            "write-out",
            "hex",
        ]),
        Flag::bool("decode", "decode JSON and Kubernetes values")
            .beyond()
            .excluding(&[
                "keys-only",
                "count-only",
                "print-value-only",
                "write-out",
                "hex",
            ]),
        Flag {
            help: "read the state at this time, such as \"2026-12-23 10:15:30\" or \"10 minutes ago\"",
            ..AT.excluding(&["stream"])
        },
        Flag {
            help: "read from this archive or snapshot file instead of the cluster",
            ..FROM.excluding(&["stream", "consistency"])
        },
        TIMELINE,
        ACCEPT_EARLIER,
        IDENTITY,
        ALLOW_UNENCRYPTED,
    ],
    run: Some(|invocation| Box::pin(run(invocation))),
    ..Command::NEW
};

async fn run(mut invocation: Invocation) -> Result<(), Failure> {
    let request = request(&invocation.args, &invocation.flags)?;
    if invocation.flags.bool("tree")
        && request.limit == 0
        && (request.sort_order, request.sort_target) != (0, 0)
    {
        etcd_cli::eprint(
            "Warning: --tree sorts by key: --order and --sort-by only select the keys for --limit",
        );
    }
    let location = Location::of(&invocation.flags)?;
    if location != Location::Cluster || invocation.flags.is_given(AT.name) {
        return Box::pin(read_past(invocation, &location, request)).await;
    }
    let deadline = invocation.deadline();
    let (client, display) = invocation.connect().await?;
    let flags = &invocation.flags;
    if flags.bool("tree")
        && let Some(tree) = tree::without_values(&client, &request, || invocation.deadline()).await
    {
        return emit(&tree);
    }
    let response = if flags.bool("stream") {
        client.range_stream(request, deadline).await?.into()
    } else {
        client.range_encoded(request, deadline).await?
    };
    show(&response, flags, display)
}

async fn read_past(
    mut invocation: Invocation,
    location: &Location,
    request: RangeRequest,
) -> Result<(), Failure> {
    if request.key.is_empty() {
        return Err(Failure::args(
            "the key is empty: add --prefix to read all keys",
        ));
    }
    let target = past::point(&invocation.flags, ("rev", request.revision))?;
    let (spec, display) = invocation.spec().await?;
    let connect = async || Connected::to(spec, &invocation).await;
    let source =
        PastSource::open(&invocation, location, Interruption::EndsProcess, connect).await?;
    let state = source
        .state(target, std::slice::from_ref(&request), "rev")
        .await?;
    show(
        &state.range(request).await?.into(),
        &invocation.flags,
        display,
    )
}

fn show(
    response: &EncodedRangeResponse,
    flags: &Flags,
    mut display: Display,
) -> Result<(), Failure> {
    if flags.bool("tree") {
        return emit(&tree::draw(&pairs(response)?));
    }
    if flags.bool("decode") {
        return emit(&decode::show(&pairs(response)?));
    }
    if flags.bool("count-only") && display.format != Format::Fields {
        return Err(Failure::args(
            "--count-only is only for `--write-out=fields`",
        ));
    }
    if flags.bool("print-value-only") {
        if display.format != Format::Simple {
            return Err(Failure::args(
                "print-value-only is only for `--write-out=simple`",
            ));
        }
        display.value_only = true;
    }
    display.show(response)
}

fn pairs(response: &EncodedRangeResponse) -> Result<Vec<KeyValue>, Failure> {
    let decoded = response.decoded().map_err(Failure::error)?;
    Ok(decoded.kvs)
}

/// Stands for all keys.
const NO_KEY: &Arg = &Arg::new();

/// Builds the request from arguments and flags.
pub(super) fn request(args: &[Arg], flags: &Flags) -> Result<RangeRequest, Failure> {
    let is_tree = flags.bool("tree");
    let Some(key) = args.first().or(is_tree.then_some(NO_KEY)) else {
        return Err(Failure::args(
            "get command needs one argument as key and an optional argument as range_end",
        ));
    };
    let from_key = flags.bool("from-key");
    let is_branch = is_tree && args.len() < 2 && !from_key;
    let prefix = flags.bool("prefix") || is_branch;
    let (keys_only, count_only) = (flags.bool("keys-only"), flags.bool("count-only"));
    if prefix && from_key {
        return Err(Failure::args(CHOOSE_ONE));
    }
    if keys_only && count_only {
        return Err(Failure::args(
            "`--keys-only` and `--count-only` cannot be set at the same time, choose one",
        ));
    }
    let consistency = flags.text("consistency");
    let serializable = is_serializable(&consistency, &consistency)?;
    if args.len() > 1 && (prefix || from_key) {
        return Err(Failure::args(TOO_MANY_ARGUMENTS));
    }
    let (sort_order, sort_target) = sorting(&flags.text("order"), &flags.text("sort-by"))?;
    let (key, range_end) = range(key, args.get(1), prefix, from_key);
    let mut request = RangeRequest {
        key: key.into(),
        range_end: range_end.into(),
        limit: flags.int("limit"),
        revision: flags.int("rev").max(0),
        sort_order: sort_order as i32,
        sort_target: sort_target as i32,
        serializable,
        keys_only,
        count_only,
        ..Default::default()
    };
    (request.min_create_revision, request.max_create_revision) = bounds(flags, "Create")?;
    (request.min_mod_revision, request.max_mod_revision) = bounds(flags, "Mod")?;
    Ok(request)
}

/// The error for `--prefix` with `--from-key`.
pub(super) const CHOOSE_ONE: &str =
    "`--prefix` and `--from-key` cannot be set at the same time, choose one";

/// The error for a range end that conflicts with a flag.
pub(super) const TOO_MANY_ARGUMENTS: &str =
    "too many arguments, only accept one argument when `--prefix` or `--from-key` is set";

/// Key and range end. With a range flag, an empty key stands for all keys.
pub(super) fn range(
    key: &[u8],
    range_end: Option<&Arg>,
    prefix: bool,
    from_key: bool,
) -> (Vec<u8>, Vec<u8>) {
    match (prefix || from_key, key.is_empty()) {
        (true, true) => (b"\0".to_vec(), ALL_KEYS.to_vec()),
        (true, false) if prefix => (key.to_vec(), prefix_end(key)),
        (true, false) => (key.to_vec(), ALL_KEYS.to_vec()),
        (false, _) => (key.to_vec(), range_end.cloned().unwrap_or_default()),
    }
}

/// Parses `--consistency`; `shown` is the text quoted in the error.
pub(super) fn is_serializable(consistency: &str, shown: &str) -> Result<bool, Failure> {
    match consistency {
        "l" => Ok(false),
        "s" => Ok(true),
        _ => {
            let message = format!("unknown consistency flag {}", quote(shown));
            Err(Failure::new(code::BAD_FEATURE, message))
        }
    }
}

fn sorting(order: &str, target: &str) -> Result<(SortOrder, SortTarget), Failure> {
    let bad = |what: &str, given: &str| {
        Failure::new(code::BAD_FEATURE, format!("bad sort {what} {given}"))
    };
    let sort_order = match order.to_uppercase().as_str() {
        "" => SortOrder::None,
        "ASCEND" => SortOrder::Ascend,
        "DESCEND" => SortOrder::Descend,
        _ => return Err(bad("order", order)),
    };
    let sort_target = match target.to_uppercase().as_str() {
        "" | "KEY" => SortTarget::Key,
        "CREATE" => SortTarget::Create,
        "MODIFY" => SortTarget::Mod,
        "VALUE" => SortTarget::Value,
        "VERSION" => SortTarget::Version,
        _ => return Err(bad("target", target)),
    };
    // The server returns keys in ascending order anyway; requesting it would make the server sort
    // them.
    Ok(match (sort_order, sort_target) {
        (SortOrder::Ascend, SortTarget::Key) => (SortOrder::None, SortTarget::Key),
        sorting => sorting,
    })
}

/// The revisions given by `--min-KIND-rev` and `--max-KIND-rev`.
fn bounds(flags: &Flags, kind: &str) -> Result<(i64, i64), Failure> {
    let flag = |end| format!("{end}-{}-rev", kind.to_lowercase());
    let [min, max] = ["min", "max"].map(|end| flags.int(&flag(end)));
    if max > 0 && min > max {
        let message = format!("getMin{kind}Rev(={min}) > getMax{kind}Rev(={max})");
        return Err(Failure::new(code::BAD_FEATURE, message));
    }
    Ok((min.max(0), max.max(0)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tree_has_everything_below_its_key() {
        let asked = |line: &[&str]| {
            let words: Vec<Arg> = line.iter().map(|word| word.as_bytes().to_vec()).collect();
            let mut flags = Flags::new(COMMAND.flags);
            let args = flags.parse(&words).unwrap();
            let request = request(&args, &flags).unwrap();
            (request.key.to_vec(), request.range_end.to_vec())
        };
        let keys = |from: &str, to: &str| (from.into(), to.into());
        assert_eq!(asked(&["--tree"]), keys("\0", "\0"));
        assert_eq!(asked(&["--tree", "/a/"]), keys("/a/", "/a0"));
        assert_eq!(asked(&["--tree", "a", "c"]), keys("a", "c"));
        assert_eq!(asked(&["--tree", "--from-key", "a"]), keys("a", "\0"));
        assert_eq!(asked(&["a"]), keys("a", ""));
    }
}
