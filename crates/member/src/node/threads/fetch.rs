//! The `fetch` stage: reads old entries from the log files for members that lag behind.

use std::sync::Arc;
use std::time::Instant;

use crate::node::messages::RaftInput;
use crate::node::queue::{OrderedOutbox, Receiver, Sender};
use crate::node::repair::state::RepairTracker;
use crate::node::threads::stage::{Next, PipelineStage, Stepped};
use etcd_core::raft::Fetch;
use etcd_storage::wal::LogReader;

pub(crate) struct FetchStage {
    log: LogReader,
    pub(crate) inputs: Receiver<Fetch>,
    raft: OrderedOutbox<RaftInput>,
    tracker: Arc<RepairTracker>,
    fetch_bytes: usize,
}

impl FetchStage {
    pub(crate) fn new(
        log: LogReader,
        inputs: Receiver<Fetch>,
        raft: Sender<RaftInput>,
        tracker: Arc<RepairTracker>,
        fetch_bytes: usize,
    ) -> Self {
        Self {
            log,
            inputs,
            raft: OrderedOutbox::new(raft),
            tracker,
            fetch_bytes,
        }
    }
}

impl PipelineStage for FetchStage {
    fn step(&mut self) -> Stepped {
        if self.raft.has_ended() {
            return Ok(Next::Stopped);
        }
        if !self.raft.flush() {
            return Ok(Next::Retry);
        }
        let Some(fetch) = self.inputs.take() else {
            return Ok(Next::Input(None));
        };
        let Fetch { first, last, term } = fetch;
        let entries = self.log.read(first, last, term, self.fetch_bytes);
        // Without these entries the member gets a snapshot.
        let entries = entries.unwrap_or_else(|error| {
            tracing::warn!(%error, first, last, "failed to read entries for a lagging member");
            if error.is_corruption() {
                self.tracker.suspect_log(0);
            }
            Vec::new()
        });
        self.raft.send(RaftInput::Fetched(fetch, entries));
        Ok(Next::Now)
    }

    fn wait(&mut self, deadline: Option<Instant>) {
        self.inputs.wait(deadline);
    }
}
