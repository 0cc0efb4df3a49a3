//! `make-mirror`: copies a prefix to another cluster, then replicates its changes until a signal
//! arrives.

use super::get;
use crate::global::GlobalFlags;
use crate::global::{self, Spec};
use crate::{print, progress};
use etcd_base::pb::etcdserverpb as pb;
use etcd_base::pb::{EventFields, EventType, KeyValue, KeyValueFields};
use etcd_cli::exit::Failure;
use etcd_cli::{Command, Flag, Invocation};
use etcd_client::{Client, Error, TlsOptions, Watcher, read_ahead};
use pb::request_op::Request;
use prost::Message;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

const BATCH_KEYS: i64 = 1000;

/// Interval at which the number of copied keys is printed.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);

pub(super) static COMMAND: Command = Command {
    name: "make-mirror",
    usage: "[options] <destination>",
    group: etcd_cli::groups::UTILITY,
    short: "Mirrors keys to another cluster",
    flags: &[
        Flag::text("prefix", "mirror only keys with this prefix"),
        Flag::int("rev", "mirror only changes from this revision onwards"),
        Flag::uint("max-txn-ops", "maximum number of changes per transaction").or("128"),
        Flag::text("dest-prefix", "prefix of the keys in the destination"),
        Flag::bool("no-dest-prefix", "remove the prefix in the destination"),
        Flag::text("dest-cert", "client certificate file for the destination"),
        Flag::text(
            "dest-key",
            "key file of the client certificate for the destination",
        ),
        Flag::text(
            "dest-cacert",
            "CA bundle for verifying the destination's certificate",
        ),
        Flag::bool(
            "dest-insecure-transport",
            "do not use TLS for the destination",
        )
        .or("true"),
        Flag::text(
            "dest-user",
            "user[:password] for the destination; prompts for a missing password",
        ),
        Flag::text("dest-password", "password of --dest-user"),
    ],
    run: Some(|invocation| Box::pin(run(invocation))),
    ..Command::NEW
};

async fn run(mut invocation: Invocation) -> Result<(), Failure> {
    invocation.takes(1..=1, "make-mirror takes one destination argument")?;
    let destination = destination(&invocation)?.connect().await?;
    let (source, _) = invocation.connect().await?;
    // Even if there is nothing to copy yet.
    destination.connected().await?;
    source.connected().await?;
    let flags = &invocation.flags;
    let (prefix, given) = (flags.bytes("prefix"), flags.bytes("dest-prefix"));
    let bare = flags.bool("no-dest-prefix");
    if bare && !given.is_empty() {
        return Err(Failure::args(
            "`--dest-prefix` and `--no-dest-prefix` cannot be set at the same time, choose one",
        ));
    }
    let first_revision = flags.int("rev");
    // As in etcd, the prefix is only kept if existing keys are copied.
    let copies = first_revision < 2;
    let destination_prefix = if given.is_empty() && !bare && copies {
        prefix.clone()
    } else {
        given
    };
    let mirror = Mirror {
        source,
        destination,
        prefix,
        destination_prefix,
        operations_max: usize::try_from(flags.uint("max-txn-ops")).unwrap_or(usize::MAX),
        total: AtomicU64::default(),
    };
    let total = &mirror.total;
    let report = async {
        loop {
            tokio::time::sleep(REPORT_INTERVAL).await;
            print::say(total.load(Ordering::Relaxed))?;
        }
    };
    let shown = async {
        let spinner = progress::spinner("");
        loop {
            spinner.say(|| format!("{} keys mirrored", total.load(Ordering::Relaxed)));
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    };
    let work = async {
        let revision = if copies {
            mirror.current_revision().await?
        } else {
            first_revision - 1
        };
        // Before the copy, during which the source may be compacted.
        let watcher = mirror
            .watch(revision + 1, global::needs_fragments(flags))
            .await;
        if copies {
            mirror.copy(revision).await?;
        }
        mirror.follow(watcher).await.map_err(Failure::from)
    };
    tokio::select! {
        ended = report => ended,
        ended = shown => ended,
        ended = work => ended,
    }
}

fn destination(invocation: &Invocation) -> Result<Spec, Failure> {
    let flags = &invocation.flags;
    let tls = TlsOptions {
        cert: flags.text("dest-cert"),
        key: flags.text("dest-key"),
        cacert: flags.text("dest-cacert"),
        insecure_transport: flags.bool("dest-insecure-transport"),
        ..TlsOptions::default()
    };
    let (user, password) = (flags.text("dest-user"), flags.text("dest-password"));
    let credentials = global::user_and_password(user, password, "Destination Password: ")?;
    Ok(invocation.spec_for(vec![invocation.text(0)], tls, credentials))
}

struct Mirror {
    source: Client,
    destination: Client,
    prefix: Vec<u8>,
    destination_prefix: Vec<u8>,
    operations_max: usize,
    total: AtomicU64,
}

impl Mirror {
    /// Start and end of the range to mirror.
    fn range(&self) -> (Vec<u8>, Vec<u8>) {
        get::range(&self.prefix, None, true, false)
    }

    async fn current_revision(&self) -> Result<i64, Error> {
        // Any permitted read returns the revision.
        let probe = if self.prefix.is_empty() {
            b"foo".to_vec()
        } else {
            self.prefix.clone()
        };
        let now = self.source.get(probe, None).await?.header;
        Ok(now.unwrap_or_default().revision)
    }

    /// Copies all keys of this revision. Reads ahead of the destination, since the revision may
    /// soon be compacted.
    async fn copy(&self, revision: i64) -> Result<(), Error> {
        let (sender, mut pairs) = read_ahead::channel::<KeyValue>();
        let write = async {
            while let Some(pair) = pairs.recv().await {
                let KeyValueFields { key, value, .. } = pair.into_fields();
                let put = pb::PutRequest {
                    key: self.rename(&key).into(),
                    value,
                    ..Default::default()
                };
                self.destination.put(put, None).await?;
                self.total.fetch_add(1, Ordering::Relaxed);
            }
            Ok(())
        };
        tokio::try_join!(self.read(revision, sender), write).map(drop)
    }

    async fn read(&self, revision: i64, pairs: read_ahead::Sender<KeyValue>) -> Result<(), Error> {
        let (mut key, range_end) = self.range();
        loop {
            let request = pb::RangeRequest {
                key: key.into(),
                range_end: range_end.clone().into(),
                limit: BATCH_KEYS,
                revision,
                ..Default::default()
            };
            let batch = self.source.range(request, None).await?;
            let last = batch.kvs.last().map(|pair| pair.fields().key);
            key = [&last.unwrap_or_default()[..], b"\0"].concat();
            for pair in batch.kvs {
                let bytes = pair.encoded_len() + size_of::<KeyValueFields>();
                pairs.send(pair, bytes).await;
            }
            if !batch.more {
                return Ok(());
            }
        }
    }

    async fn watch(&self, from: i64, fragment: bool) -> Watcher {
        let (key, range_end) = self.range();
        let request = pb::WatchCreateRequest {
            key: key.into(),
            range_end: range_end.into(),
            start_revision: from,
            fragment,
            ..Default::default()
        };
        self.source.watch(request).await
    }

    /// Replicates all changes; returns only with an error.
    async fn follow(&self, mut watcher: Watcher) -> Result<(), Error> {
        while let Some(response) = watcher.next().await {
            if let Some(error) = Error::of_watch(&response) {
                return Err(error);
            }
            self.repeat(response.events).await?;
        }
        Err(Error::Local("the watch of the source ended".to_owned()))
    }

    /// Writes changes, grouping those of one revision into one transaction as far as possible.
    async fn repeat(&self, events: Vec<etcd_base::pb::Event>) -> Result<(), Error> {
        let mut operations: Vec<pb::RequestOp> = Vec::new();
        let mut revision = 0;
        for event in events {
            let EventFields { r#type, kv, .. } = event.into_fields();
            let pair = kv.map(KeyValue::into_fields).unwrap_or_default();
            let full = operations.len() == self.operations_max;
            if !operations.is_empty() && (pair.mod_revision > revision || full) {
                self.commit(std::mem::take(&mut operations)).await?;
            }
            revision = pair.mod_revision;
            let key = self.rename(&pair.key).into();
            let request = match EventType::try_from(r#type) {
                Ok(EventType::Delete) => Request::RequestDeleteRange(pb::DeleteRangeRequest {
                    key,
                    ..Default::default()
                }),
                _ => Request::RequestPut(pb::PutRequest {
                    key,
                    value: pair.value,
                    ..Default::default()
                }),
            };
            let request = Some(request);
            operations.push(pb::RequestOp { request });
            self.total.fetch_add(1, Ordering::Relaxed);
        }
        if operations.is_empty() {
            Ok(())
        } else {
            self.commit(operations).await
        }
    }

    async fn commit(&self, success: Vec<pb::RequestOp>) -> Result<(), Error> {
        let request = pb::TxnRequest {
            success,
            ..Default::default()
        };
        self.destination.txn(request, None).await.map(drop)
    }

    /// Replaces the first occurrence of the prefix.
    fn rename(&self, key: &[u8]) -> Vec<u8> {
        let width = self.prefix.len();
        let at = match width {
            0 => Some(0),
            _ => key.windows(width).position(|window| window == self.prefix),
        };
        let Some(at) = at else {
            return key.to_vec();
        };
        [&key[..at], &self.destination_prefix, &key[at + width..]].concat()
    }
}
