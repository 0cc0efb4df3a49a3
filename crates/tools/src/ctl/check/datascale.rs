//! `check datascale`: memory usage of a server for a given number of keys.

use super::load::{
    AUTO_COMPACT, AUTO_DEFRAG, Summary, compact_and_defragment, delete_all, load, prepare, puts,
    writers,
};
use crate::print::say;
use crate::progress::Bar;
use etcd_base::types::BoxError;
use etcd_cli::exit::{Failure, code, reported};
use etcd_cli::{Command, Flag, Invocation};
use etcd_client::{Client, Endpoint, TlsOptions};
use etcd_doctor::prometheus::page;

pub(super) static COMMAND: Command = Command {
    name: "datascale",
    usage: "[options]",
    short: "Checks the memory usage of a server for a given load",
    long: "Checks the memory usage of a server for a given load. If there are several endpoints, the first is checked.",
    flags: &[
        Flag::text(
            "load",
            "s(mall): 10000 keys, m(edium): 100000, l(arge): 1000000, xl (xLarge): 3000000",
        )
        .or("s"),
        Flag::text("prefix", "prefix for the test keys").or("/etcdctl-check-datascale/"),
        AUTO_COMPACT,
        AUTO_DEFRAG,
    ],
    run: Some(|invocation| Box::pin(run(invocation))),
    ..Command::NEW
};

const PAIRS: [u64; 4] = [10_000, 100_000, 1_000_000, 3_000_000];

const KEY_BYTES: usize = 512;
const VALUE_BYTES: usize = 512;
const MEMORY: &str = "process_resident_memory_bytes";

async fn run(mut invocation: Invocation) -> Result<(), Failure> {
    let (pairs, clients_count) = load(&invocation, PAIRS)?;
    let (spec, clients, prefix) = prepare(&mut invocation, clients_count, "").await?;
    let server = spec.client.endpoints.first().cloned().unwrap_or_default();
    let before = memory_bytes(&server, &spec.tls, "before").await?;
    let pair_bytes = KEY_BYTES + VALUE_BYTES;
    say(format_args!(
        "Start data scale check for work load [{pairs} key-value pairs, {pair_bytes} bytes per key-value, \
         {clients_count} concurrent clients]."
    ))?;
    let summary = write(&clients, pairs, &prefix).await;
    let after = memory_bytes(&server, &spec.tls, "after").await?;
    let revision = delete_all(&clients[0], &prefix, None).await?;
    compact_and_defragment(&invocation, &clients[0], Some(revision)).await?;
    reported(!summary.report_errors()?)?;
    let used = (after - before) / (1024.0 * 1024.0);
    say(format_args!(
        "PASS: Approximate system memory used : {used:.2} MB."
    ))
}

async fn write(clients: &[Client], pairs: u64, prefix: &[u8]) -> Summary {
    let (requests, mut made) = writers(clients);
    let put = puts(prefix, KEY_BYTES, VALUE_BYTES);
    tokio::spawn(async move {
        for _ in 0..pairs {
            if requests.send(put()).await.is_err() {
                return;
            }
        }
    });
    let bar = Bar::always(pairs, "keys");
    let mut summary = Summary::default();
    while let Some(put) = made.recv().await {
        summary.add(put);
        bar.add(1);
    }
    bar.finish();
    summary
}

/// The resident memory of the server. If it cannot be read, the check fails.
async fn memory_bytes(server: &str, tls: &TlsOptions, moment: &str) -> Result<f64, Failure> {
    match read_memory(server, tls).await {
        Ok(bytes) if bytes != 0.0 => return Ok(bytes),
        Ok(_) => {}
        Err(reason) => say(reason)?,
    }
    say(format_args!(
        "FAIL: Could not read {MEMORY} {moment} the put operations."
    ))?;
    Err(Failure::silent(code::ERROR))
}

/// Why a server's memory is unknown. The texts are etcd's.
#[derive(Debug, thiserror::Error)]
enum NoMeasurement {
    #[error(transparent)]
    Tls(#[from] etcd_client::Error),
    #[error("fetch error: Get \"{url}/metrics\": {source}")]
    Fetch { url: String, source: BoxError },
    #[error("could not find: {MEMORY}")]
    NoMetric,
    #[error("parse error: {0}")]
    NotANumber(#[from] std::num::ParseFloatError),
}

/// Uses the TLS flags as given, where etcd ignores `--cacert`.
async fn read_memory(server: &str, tls: &TlsOptions) -> Result<f64, NoMeasurement> {
    let url = if server.starts_with("http://") || server.starts_with("https://") {
        server.to_owned()
    } else {
        format!("http://{server}")
    };
    let endpoint = Endpoint::parse(&url);
    let page = page(&endpoint, endpoint.tls(tls.load()?)?).await;
    let page = page.map_err(|error| NoMeasurement::Fetch {
        url,
        source: error.into(),
    })?;
    let found = page
        .body()
        .lines()
        .find_map(|line| line.strip_prefix(MEMORY));
    match found.unwrap_or_default().trim() {
        "" => Err(NoMeasurement::NoMetric),
        number => Ok(number.parse()?),
    }
}
