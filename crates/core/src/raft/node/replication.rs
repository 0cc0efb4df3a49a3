//! Corrections to how a leader of the `raft` crate handles its followers' responses.
//!
//! The crate limits a follower's window by messages instead of bytes, repeats a whole append for
//! every heartbeat response, leaves an idle follower in `Probe`, and probes below the match index
//! after a delayed rejection. Each is corrected around the crate's own step. The corrections change
//! what is sent and when; only the crate advances a match index.

use etcd_witness::is_witness;
use raft_proto::eraftpb::{Entry, Message, MessageType};

use super::{Progress, RaftAdapter};
use crate::raft::output::{ProgressState, Role};

/// A probe is repeated with this much of its entries: whole copies would fill a slow link.
const REPEATED_ENTRY_BYTES_MAX: usize = 1 << 10;
/// Size of unacknowledged entries at which a follower is paused. `raft` only counts messages, and
/// would overflow the transport's queue, after which it sends everything again.
const WINDOW_BYTES: u64 = 32 << 20;

impl RaftAdapter {
    pub(super) fn step_corrected(&mut self, message: Message) -> ::raft::Result<()> {
        let is_current = self.role() == Role::Leader && message.term == self.term();
        let Some(progress) = self.progress(message.from).filter(|_| is_current) else {
            return self.raw.step(message);
        };
        if message.get_msg_type() == MessageType::MsgAppendResponse && !message.reject {
            let matched = progress.matched.max(message.index);
            self.limit_window(
                message.from,
                Progress {
                    matched,
                    ..progress
                },
            );
        }
        // `raft` only leaves this state with the next entry. Until then the follower would count as
        // disconnected.
        let is_idle_probe =
            progress.state == ProgressState::Probe && progress.matched == self.last_index();
        match message.get_msg_type() {
            MessageType::MsgHeartbeatResponse if is_idle_probe => {
                let from = message.from;
                self.raw.step(message)?;
                self.send_append(from);
                Ok(())
            }
            MessageType::MsgAppendResponse
                if is_idle_probe && !message.reject && message.index == progress.matched =>
            {
                self.update(message.from, ::raft::Progress::become_replicate);
                self.raw.step(message)
            }
            // The response to a repeated probe, whose entries were lost.
            MessageType::MsgAppendResponse
                if progress.state == ProgressState::Probe
                    && !message.reject
                    && message.index == progress.matched =>
            {
                let from = message.from;
                self.update(from, ::raft::Progress::become_replicate);
                self.raw.step(message)?;
                self.send_append(from);
                Ok(())
            }
            MessageType::MsgHeartbeatResponse if progress.is_paused => {
                self.retry_once_per_tick(message, progress)
            }
            MessageType::MsgAppendResponse if message.reject => {
                self.step_rejection(message, progress.matched)
            }
            _ => self.raw.step(message),
        }
    }

    /// Pauses the followers whose window is full, and resumes the others.
    pub(in crate::raft) fn limit_windows(&mut self) {
        if self.role() == Role::Leader {
            let is_full = |(id, it): &(u64, Progress)| self.is_window_full(*id, *it);
            let changed = self.members().filter(|it| is_full(it) != it.1.is_paused);
            let changed = changed.filter(|(_, it)| it.state == ProgressState::Replicate);
            for (id, progress) in changed.collect::<Vec<_>>() {
                self.limit_window(id, progress);
            }
        }
    }

    fn limit_window(&mut self, id: u64, progress: Progress) {
        let messages_max = if self.is_window_full(id, progress) {
            1
        } else {
            self.inflight_messages_max
        };
        self.raw.raft.adjust_max_inflight_msgs(id, messages_max);
    }

    fn is_window_full(&self, id: u64, progress: Progress) -> bool {
        progress.state == ProgressState::Replicate
            && self.can_append(id, progress)
            && self
                .log()
                .bytes_between(progress.matched, progress.next - 1)
                >= WINDOW_BYTES
    }

    /// Whether the member gets entries next, and not a snapshot.
    fn can_append(&self, id: u64, progress: Progress) -> bool {
        progress.next >= self.first_index() && !is_witness(id)
    }

    /// The response shows whether earlier appends or their responses were lost.
    fn send_empty_append(&mut self, to: u64, progress: Progress) {
        let index = progress.next - 1;
        self.send([Message {
            msg_type: MessageType::MsgAppend as i32,
            from: self.id(),
            to,
            term: self.term(),
            index,
            log_term: self.term_at(index),
            commit: self.committed(),
            ..Message::default()
        }]);
    }

    fn update(&mut self, id: u64, change: impl FnOnce(&mut ::raft::Progress)) {
        if let Some(progress) = self.raw.raft.mut_prs().get_mut(id) {
            change(progress);
        }
    }

    /// After a delayed rejection `raft` probes below the match index, which can cost a snapshot.
    fn step_rejection(&mut self, mut rejection: Message, matched: u64) -> ::raft::Result<()> {
        if rejection.index <= matched {
            self.update(rejection.from, |it| it.recent_active = true);
            return Ok(());
        }
        if rejection.reject_hint < matched {
            (rejection.reject_hint, rejection.log_term) = (matched, 0);
        }
        self.raw.step(rejection)
    }

    /// `raft` sends a paused follower a full append for every heartbeat response, and each read
    /// round causes one.
    fn retry_once_per_tick(&mut self, response: Message, before: Progress) -> ::raft::Result<()> {
        let from = response.from;
        if before.state == ProgressState::Snapshot {
            return self.raw.step(response);
        }
        if !self.retried.contains(&from) {
            self.retried.push(from);
            if before.state == ProgressState::Probe {
                return self.repeat_probe(response, before);
            }
            if !self.is_window_full(from, before) {
                return self.raw.step(response);
            }
            self.send_empty_append(from, before);
        }
        // The only state that a heartbeat response does not resume.
        self.update(from, |it| it.state = ProgressState::Snapshot);
        let result = self.raw.step(response);
        self.update(from, |it| {
            it.state = before.state;
            it.paused = before.state == ProgressState::Probe;
        });
        result
    }

    fn repeat_probe(&mut self, response: Message, before: Progress) -> ::raft::Result<()> {
        let (from, queued) = (response.from, self.raw.raft.msgs.len());
        self.raw.step(response)?;
        for probe in &mut self.raw.raft.msgs[queued..] {
            // The first entry of a term is small, and shows the follower whether the logs have
            // diverged.
            let mut bytes = 0;
            let fits = |entry: &&Entry| {
                bytes += entry.data.len();
                bytes <= REPEATED_ENTRY_BYTES_MAX
            };
            let kept = probe.entries.iter().take_while(fits).count();
            probe.entries.truncate(kept);
        }
        // Its entries would be read from disk, and then sent whole.
        if self.can_append(from, before) && self.log().fetch(before.next).is_some() {
            self.update(from, ::raft::Progress::pause);
            self.send_empty_append(from, before);
        }
        Ok(())
    }
}
