//! The `fetch` thread: reads old entries from the log files for members that lag behind.

use crate::node::messages::RaftInput;
use crate::node::queue::{Receiver, Sender};
use crate::node::repair::state::Repairs;
use etcd_core::raft::{FETCH_BYTES_MAX, Fetch};
use etcd_storage::wal::LogReader;

/// Runs until the raft thread ends.
pub(crate) fn run(
    mut log: LogReader,
    fetches: &Receiver<Fetch>,
    raft: &Sender<RaftInput>,
    repairs: &Repairs,
) {
    while let Ok(fetch) = fetches.recv() {
        let Fetch { first, last, term } = fetch;
        let entries = log.read(first, last, term, FETCH_BYTES_MAX);
        // Without these entries the member gets a snapshot.
        let entries = entries.unwrap_or_else(|error| {
            tracing::warn!(%error, first, last, "failed to read entries for a lagging member");
            if error.is_corruption() {
                repairs.suspect_log(0);
            }
            Vec::new()
        });
        if raft.send(RaftInput::Fetched(fetch, entries)).is_err() {
            return;
        }
    }
}
