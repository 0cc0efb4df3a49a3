//! Queries on the log of a connected member.

use std::rc::Rc;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt};
use prost::Message;
use tokio::time::{Instant, timeout};

use super::collector::{Barrier, milliseconds};
use super::environment::{Entries, Environment, Source};
use super::error::{MemberError, UnusableWal};
use super::upstream_wal::{UpstreamWal, check_wal};
use crate::clock::Observed;
use crate::position::{Digest, DigestKey, LogPosition};
use etcd_base::pb::archivepb::{BarrierResponse, FollowResponse};
use etcd_base::pb::etcdserverpb::ResponseHeader;
use etcd_base::pb::raftpb::Entry;
use etcd_core::machine::{Request, redact};

/// Longest time without entries that a member is known to have.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(30);
/// How far back an anchor is searched for.
const ANCHOR_DISTANCE_MAX: u64 = 4096;

/// Whether a position is part of a member's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Overlap {
    /// With the digest that is not keyed.
    Proved(LogPosition),
    Diverged,
    /// The log does not go back that far.
    Unknown,
}

#[derive(Clone)]
pub(super) struct Upstream {
    pub(super) source: Rc<dyn Source>,
    /// Takes the place of the source's barriers and entries if the member is upstream etcd.
    pub(super) wal: Option<Rc<UpstreamWal>>,
    environment: Rc<dyn Environment>,
}

impl Upstream {
    pub(super) async fn open(
        source: Rc<dyn Source>,
        environment: Rc<dyn Environment>,
    ) -> Result<Self, MemberError> {
        let wal = match source.upstream() {
            Some(member) => Some(Rc::new(UpstreamWal::open(member).await?)),
            None => None,
        };
        Ok(Self {
            source,
            wal,
            environment,
        })
    }

    /// Why this connection yields only snapshots.
    pub(super) fn wal_error(&self) -> Option<&UnusableWal> {
        self.wal.as_ref()?.metadata.as_ref().err()
    }

    /// Whether a new connection would yield entries.
    pub(super) async fn is_wal_usable(&self) -> Result<bool, MemberError> {
        match &self.wal {
            Some(wal) => Ok(check_wal(&*wal.member).await?.is_ok()),
            None => Ok(true),
        }
    }

    pub(super) async fn barrier(&self) -> Result<Barrier, MemberError> {
        let time = self.environment.now().as_millisecond();
        let sent = Instant::now();
        let (response, known) = match &self.wal {
            None => (self.source.barrier().await?, None),
            Some(wal) => {
                let known = wal.barrier().await?;
                let response = BarrierResponse {
                    header: Some(ResponseHeader {
                        revision: known.max,
                        ..ResponseHeader::default()
                    }),
                    index: known.index,
                    ..BarrierResponse::default()
                };
                (response, Some(known))
            }
        };
        let responded = Instant::now();
        let readings = [time, self.environment.now().as_millisecond()];
        Ok(Barrier {
            index: response.index,
            revision: response.header.map_or(0, |header| header.revision),
            observed: Observed::of_barrier(readings, milliseconds(responded - sent), &response),
            known,
            sent,
            responded,
        })
    }

    /// The response that identifies the log, and the stream of entries from an index on.
    pub(super) async fn follow(
        &self,
        first_index: u64,
    ) -> Result<(FollowResponse, Entries), MemberError> {
        let entries = match self.wal.clone() {
            Some(wal) => wal.follow(first_index),
            None => self.source.follow(first_index).await?,
        };
        // The entries in an upstream member's WAL still have their secrets.
        let redacted = entries.map_ok(|mut response| {
            redact(&mut response);
            response
        });
        let mut entries = redacted.boxed_local();
        Ok((next(&mut entries).await?, entries))
    }

    /// The position after the entries `first..=last`, which the member must have applied. `None`
    /// without an anchor among them.
    ///
    /// The second position ignores redactions. Files from before 0.3.0 have that digest in their
    /// names, and their timelines can be continued.
    async fn read(&self, first: u64, last: u64) -> Result<Option<[LogPosition; 2]>, MemberError> {
        let (_, mut entries) = self.follow(first).await?;
        let mut position = LogPosition::default();
        let mut earlier = LogPosition::default();
        while position.index < last {
            let response = next(&mut entries).await?;
            for data in response.entries {
                let entry = Entry::decode(data)?;
                if entry.index <= last {
                    let request = Request::of_entry(&entry);
                    position = position.then(&entry, request.as_ref(), &response.redactions);
                    earlier = earlier.then(&entry, request.as_ref(), &[]);
                }
            }
        }
        Ok((position.anchor > 0).then_some([position, earlier]))
    }

    /// Whether the log has an entry that the member has applied. A WAL keeps the entries before a
    /// snapshot from the leader, so having the previous entry is not enough.
    pub(super) async fn has_entry(&self, index: u64) -> Result<bool, MemberError> {
        match self.read(index, index).await {
            Ok(_) => Ok(true),
            Err(MemberError::NotInLog) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// The position of an applied entry. If the log has no anchor, it gets a digest that matches
    /// nothing.
    pub(super) async fn position_of(&self, index: u64) -> Result<LogPosition, MemberError> {
        // Entry by entry at first, because the log may begin right before.
        let distances = (0..8).chain([16, 256, ANCHOR_DISTANCE_MAX]);
        for distance in distances.take_while(|distance| *distance < index) {
            match self.read(index - distance, index).await {
                Ok(Some([position, _])) => return Ok(position),
                Ok(None) => {}
                Err(MemberError::NotInLog) => break,
                Err(error) => return Err(error),
            }
        }
        Ok(LogPosition {
            index,
            anchor: 0,
            digest: Digest(self.environment.random()),
        })
    }

    /// Compares an archived position with the log. The barrier must be later than the archiving of
    /// that position.
    pub(super) async fn overlap(
        &self,
        (position, key): (LogPosition, DigestKey),
        barrier: &Barrier,
    ) -> Result<Overlap, MemberError> {
        if position.index > barrier.index {
            return Ok(Overlap::Diverged);
        }
        if !(1..=position.index).contains(&position.anchor) {
            return Ok(Overlap::Unknown);
        }
        match self.read(position.anchor, position.index).await {
            Ok(found) => {
                let same = found
                    .into_iter()
                    .flatten()
                    .find(|it| it.keyed(key) == position);
                Ok(same.map_or(Overlap::Diverged, Overlap::Proved))
            }
            Err(MemberError::NotInLog) => Ok(Overlap::Unknown),
            Err(error) => Err(error),
        }
    }
}

/// Receives a response that is due.
async fn next(entries: &mut Entries) -> Result<FollowResponse, MemberError> {
    match timeout(SILENCE_MAX, entries.next()).await {
        Ok(response) => response.unwrap_or(Err(MemberError::StreamEnded)),
        Err(_) => Err(MemberError::Silent),
    }
}
