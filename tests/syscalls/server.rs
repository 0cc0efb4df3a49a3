//! A member with a client that remembers what was acknowledged.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use etcd_base::pb::etcdserverpb as pb;
use etcd_harness::{Bootstrap, TIMEOUT};
use pb::kv_client::KvClient;
use pb::maintenance_client::MaintenanceClient;
use tonic::transport::Channel;

use crate::program::{ETCD, Program, Run};

/// The value and the revision of each key.
pub(crate) type Acknowledged = BTreeMap<Bytes, (Bytes, i64)>;

pub(crate) struct Server<'a> {
    pub program: Program<'a>,
    pub client: Client<'a>,
}

pub(crate) struct Client<'a> {
    run: &'a Run,
    runtime: tokio::runtime::Runtime,
    pub url: String,
}

pub(crate) fn url(port: u16) -> String {
    format!("http://127.0.0.1:{port}")
}

impl<'a> Server<'a> {
    /// A member in the directory of its name. `spawn` gets its flags.
    pub(crate) fn spawn(
        run: &'a Run,
        name: &str,
        peer_port: u16,
        spawn: impl FnOnce(&str) -> Program<'a>,
    ) -> Self {
        let bootstrap = Bootstrap::alone(name, peer_port);
        let flags = bootstrap.flags(name.as_ref()).join(" ");
        let program = spawn(&format!(
            "{flags} --heartbeat-interval=20 --election-timeout=200"
        ));
        Self {
            program,
            client: Client::new(run, url(bootstrap.client_port)),
        }
    }

    /// The single member, with the fault.
    pub(crate) fn faulty(run: &'a Run, flags: &str) -> Self {
        Self::spawn(run, "m", run.peer_port, |own| {
            run.faulty(ETCD, &format!("{own} {flags}"))
        })
    }

    /// The single member, once it serves.
    pub(crate) fn sound(run: &'a Run, flags: &str) -> Result<Self> {
        Self::of_program(run, Path::new(ETCD), flags)
    }

    pub(crate) fn of_program(run: &'a Run, program: &Path, flags: &str) -> Result<Self> {
        let mut server = Self::spawn(run, "m", run.peer_port, |own| {
            run.sound(program, &format!("{own} {flags}"))
        });
        ensure!(
            server.is_ready()?,
            "a later start fails: {}",
            server.program.last_words()
        );
        Ok(server)
    }

    pub(crate) fn is_ready(&mut self) -> Result<bool> {
        self.program.until_logged("serving client traffic")
    }
}

impl<'a> Client<'a> {
    pub(crate) fn new(run: &'a Run, url: String) -> Self {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build();
        Self {
            run,
            runtime: runtime.unwrap(),
            url,
        }
    }

    /// `None` after an error, or if the fault stalls the call.
    pub(crate) fn call<T>(
        &self,
        call: impl AsyncFnOnce(Channel) -> tonic::Result<tonic::Response<T>>,
    ) -> Option<T> {
        self.try_call(call).ok()
    }

    fn try_call<T>(
        &self,
        call: impl AsyncFnOnce(Channel) -> tonic::Result<tonic::Response<T>>,
    ) -> Result<T> {
        let endpoint = Channel::from_shared(self.url.clone())
            .unwrap()
            .timeout(TIMEOUT);
        let stalled = async {
            tokio::time::sleep(Duration::from_secs(2)).await;
            while !self.run.is_stalled() {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        self.runtime.block_on(async {
            tokio::select! {
                response = call(endpoint.connect_lazy()) => Ok(response?.into_inner()),
                () = stalled => bail!("the fault stalls the call"),
            }
        })
    }

    /// Returns the revision.
    pub(crate) fn put(&self, key: Bytes, value: Bytes) -> Option<i64> {
        let put = pb::PutRequest {
            key,
            value,
            ..Default::default()
        };
        let response = self.call(async |channel| KvClient::new(channel).put(put).await)?;
        Some(response.header?.revision)
    }

    /// Writes new keys. Returns whether all were acknowledged.
    pub(crate) fn add(&self, acknowledged: &mut Acknowledged, count: usize, bytes: usize) -> bool {
        (0..count).all(|_| {
            let key = Bytes::from(format!("key/{}", rand::random::<u64>()));
            let value = Bytes::from(key.repeat(bytes.div_ceil(key.len())));
            let revision = self.put(key.clone(), value.clone());
            acknowledged.extend(revision.map(|revision| (key, (value, revision))));
            revision.is_some()
        })
    }

    /// Writes history, which a compaction removes.
    pub(crate) fn add_garbage(&self, count: usize, bytes: usize) -> bool {
        let value = Bytes::from(vec![b'x'; bytes]);
        (0..count).all(|_| self.put("garbage".into(), value.clone()).is_some())
    }

    pub(crate) fn compact(&self, physical: bool) -> bool {
        self.put("garbage".into(), Bytes::new())
            .is_some_and(|revision| {
                let request = pb::CompactionRequest { revision, physical };
                self.call(async |channel| KvClient::new(channel).compact(request).await)
                    .is_some()
            })
    }

    pub(crate) fn defragment(&self) -> bool {
        let request = pb::DefragmentRequest {};
        self.call(async |channel| MaintenanceClient::new(channel).defragment(request).await)
            .is_some()
    }

    /// A hash needs a checkpoint.
    pub(crate) fn checkpoint(&self) -> bool {
        self.call(async |channel| {
            MaintenanceClient::new(channel)
                .hash(pb::HashRequest {})
                .await
        })
        .is_some()
    }

    /// How many acknowledged keys are missing or different.
    pub(crate) fn missing(&self, acknowledged: &Acknowledged, serializable: bool) -> Result<usize> {
        let range = pb::RangeRequest {
            key: "key/".into(),
            range_end: "key0".into(),
            serializable,
            ..Default::default()
        };
        let read = async |channel| {
            KvClient::new(channel)
                .max_decoding_message_size(usize::MAX)
                .range(range)
                .await
        };
        let pairs = self.try_call(read).context("cannot read the keys")?.kvs;
        let pairs = pairs.iter().map(|it| it.fields());
        let is_acknowledged = pairs
            .filter(|it| acknowledged.get(&it.key) == Some(&(it.value.clone(), it.mod_revision)));
        Ok(acknowledged.len() - is_acknowledged.count())
    }

    pub(crate) fn require(&self, acknowledged: &Acknowledged) -> Result<()> {
        let missing = self.missing(acknowledged, false)?;
        ensure!(missing == 0, "{missing} acknowledged keys are missing");
        Ok(())
    }
}
