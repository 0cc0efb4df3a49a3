//! [`RangeStream`]: a range in chunks.

use super::MvccError;
use super::read::{ALWAYS, header};
use super::view::View;
use etcd_base::pb::etcdserverpb::{RangeRequest, RangeResponse};

/// A range request served in several messages, all at the same revision.
pub struct RangeStream {
    view: View,
    /// The store's revision when the stream began.
    revision: i64,
    /// The remaining request.
    request: RangeRequest,
    /// Number of keys in the messages so far.
    sent: i64,
    done: bool,
}

impl View {
    /// Starts serving a range request in chunks. It must have no sorting and no filters.
    pub fn range_stream(&self, request: &RangeRequest) -> Result<RangeStream, MvccError> {
        let at = self.reader().at(request.revision)?;
        Ok(RangeStream {
            view: self.clone(),
            revision: self.revision,
            request: RangeRequest {
                revision: at,
                ..request.clone()
            },
            sent: 0,
            done: false,
        })
    }
}

impl RangeStream {
    /// Whether the last message has been returned.
    pub fn is_done(&self) -> bool {
        self.done
    }

    /// Continues in a later view, at the same revision, so that the earlier view can be freed.
    pub fn move_to(&mut self, view: &View) {
        self.view = view.clone();
    }

    /// The next message with at most `keys_max` keys; `None` after the last one. As in etcd, only
    /// the last message has header, `more` and `count`.
    ///
    /// A message has fewer keys if it would exceed `bytes_max`, but at least one. With a negative
    /// limit there is only one message, so it fails with [`MvccError::TooLarge`] instead.
    ///
    /// Only the first message can fail with [`MvccError::Stale`]; start again with a new view then.
    pub fn next(
        &mut self,
        keys_max: usize,
        bytes_max: u64,
    ) -> Result<Option<RangeResponse>, MvccError> {
        if self.done {
            return Ok(None);
        }
        let limit = self.request.limit;
        let mut chunk = RangeRequest {
            // A negative limit disables all limits, including that of a chunk.
            limit: match limit {
                0 => keys_max.max(1) as i64,
                _ => limit.min(keys_max.max(1) as i64),
            },
            ..self.request.clone()
        };
        let mut response = loop {
            let bytes_max = if chunk.limit == 1 {
                u64::MAX
            } else {
                bytes_max
            };
            match self
                .view
                .limited_reader(bytes_max, ALWAYS)
                .range_part(&chunk)
            {
                Err(MvccError::TooLarge) if chunk.limit > 1 => chunk.limit /= 2,
                Err(MvccError::Stale) if self.sent > 0 => return Err(MvccError::Compacted),
                response => break response?,
            }
        };
        let keys = response.kvs.len() as i64;
        self.done = !response.more || keys == limit;
        self.advance(&response);
        if self.done {
            response.header = header(self.revision);
            response.count = if response.more {
                self.sent + keys + self.left()?
            } else {
                self.sent + response.count
            };
        } else {
            response.header = None;
            response.more = false;
            response.count = 0;
        }
        self.sent += keys;
        Ok(Some(response))
    }

    /// Number of keys after the last one sent. With a sort target each chunk is sorted separately,
    /// so these are not all unsent keys, but etcd counts them this way.
    fn left(&self) -> Result<i64, MvccError> {
        let rest = RangeRequest {
            count_only: true,
            limit: 0,
            ..self.request.clone()
        };
        Ok(self.view.range(&rest)?.count)
    }

    fn advance(&mut self, response: &RangeResponse) {
        if let Some(last) = response.kvs.last() {
            let key = last.fields().key;
            self.request.key = [&key[..], &[0]].concat().into();
        }
        if self.request.limit > 0 {
            self.request.limit -= response.kvs.len() as i64;
        }
    }
}
