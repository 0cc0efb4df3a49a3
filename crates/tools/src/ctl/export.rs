//! `export`: prints the keys of one revision as a file for `import`.

use std::io::{BufWriter, Write};

use super::key_file::KeyFileWriter;
use crate::archive_keys::{ALLOW_UNENCRYPTED, IDENTITY};
use crate::global::GlobalFlags;
use crate::past::{
    self, Connected, Interruption, Location, Pager, PastSource, Readable, SNAPSHOT, Selector,
};
use crate::print::{Format, eprint};
use crate::recovery_flags::{ACCEPT_EARLIER, AT, FROM, REVISION, TIMELINE};
use etcd_cli::exit::Failure;
use etcd_cli::{Command, Invocation, counted};

pub(super) static COMMAND: Command = Command {
    name: "export",
    usage: "<prefix> [options]",
    group: etcd_cli::groups::KEY_VALUE,
    short: "Prints the keys with a prefix as a file for `import`",
    long: "Prints the keys with a prefix, all from one revision, as sorted JSON that can be edited and imported.
Only binary keys and values are in Base64. An empty prefix selects all keys.",
    examples: "  etcdctl export /app/ > app.json
  etcdctl export /app/ --at \"2026-12-23 10:15:30\" --from s3://backups/etcd > app.json",
    flags: &[AT, REVISION, FROM, TIMELINE, ACCEPT_EARLIER, IDENTITY, ALLOW_UNENCRYPTED, SNAPSHOT],
    beyond: true,
    run: Some(|invocation| Box::pin(run(invocation))),
    ..Command::NEW
};

async fn run(mut invocation: Invocation) -> Result<(), Failure> {
    invocation.takes(1..=1, "export needs one prefix, which is '' for all keys")?;
    let flags = &invocation.flags;
    let location = Location::of(flags)?;
    let revision = i64::try_from(flags.uint(REVISION.name)).unwrap_or(0);
    let target = past::point(flags, (REVISION.name, revision))?;
    let (spec, display) = invocation.spec().await?;
    if !matches!(display.format, Format::Simple | Format::Json) {
        return Err(display.unsupported());
    }
    let connect = async || Connected::to(spec, &invocation).await;
    let source =
        PastSource::open(&invocation, &location, Interruption::EndsProcess, connect).await?;
    let selector = Selector::prefix(invocation.args[0].clone());
    let state = source
        .state(target, &[selector.request()], REVISION.name)
        .await?;
    let out = BufWriter::with_capacity(1 << 16, std::io::stdout().lock());
    let (keys, leased) = write(&state, &selector, out).await?;
    eprint(format_args!(
        "Exported {} from {}",
        counted(keys, "key"),
        state.origin()
    ));
    if leased > 0 {
        eprint(format_args!(
            "Of these, {leased} are attached to a lease, and are imported only while it exists"
        ));
    }
    Ok(())
}

/// Returns the number of keys, and that of those with a lease.
pub(super) async fn write(
    state: &impl Readable,
    selector: &Selector,
    out: impl Write,
) -> Result<(u64, u64), Failure> {
    let mut pairs = Pager::new(state, selector);
    // A read that is refused leaves no beginning of a file.
    pairs.peek().await?;
    let (mut file, mut keys, mut leased) = (KeyFileWriter::begin(out, &selector.key)?, 0, 0);
    while let Some(pair) = pairs.next().await? {
        file.add(&pair)?;
        keys += 1;
        leased += u64::from(pair.lease != 0);
    }
    file.finish()?;
    Ok((keys, leased))
}
