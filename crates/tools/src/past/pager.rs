//! Reads a range of keys page by page.

use std::collections::VecDeque;

use super::cluster::{Readable, is_too_large};
use super::selection::Selector;
use etcd_base::pb::etcdserverpb::RangeRequest;
use etcd_base::pb::{KeyValue, KeyValueFields};
use etcd_client::Error;

/// Number of keys in the first page. Pages grow from there, since the size of the values is not
/// known yet.
const FIRST_PAGE_KEYS: i64 = 2;
/// Upstream etcd counts the rest of the range for every page, so small pages would take quadratic
/// time.
const PAGE_KEYS_MAX: i64 = 8192;
/// Size of a page above which the next one is smaller.
const PAGE_BYTES: usize = 8 << 20;

/// The keys of a selector in order.
pub(crate) struct Pager<'a, R> {
    keys: &'a R,
    page: VecDeque<KeyValueFields>,
    /// The request for the next page, if there is one.
    next: Option<RangeRequest>,
}

impl<'a, R: Readable> Pager<'a, R> {
    pub(crate) fn new(keys: &'a R, selector: &Selector) -> Self {
        let first = RangeRequest {
            limit: FIRST_PAGE_KEYS,
            ..selector.request()
        };
        Self {
            keys,
            page: VecDeque::new(),
            next: Some(first),
        }
    }

    /// Reads no values.
    pub(crate) fn of_keys(keys: &'a R, selector: &Selector) -> Self {
        let mut pager = Self::new(keys, selector);
        pager.next = pager.next.map(|first| RangeRequest {
            keys_only: true,
            ..first
        });
        pager
    }

    pub(crate) async fn next(&mut self) -> Result<Option<KeyValueFields>, Error> {
        self.peek().await?;
        Ok(self.page.pop_front())
    }

    pub(crate) async fn peek(&mut self) -> Result<Option<&KeyValueFields>, Error> {
        while self.page.is_empty()
            && let Some(mut request) = self.next.take()
        {
            match self.keys.range(request.clone()).await {
                Ok(response) => {
                    self.page = response
                        .kvs
                        .into_iter()
                        .map(KeyValue::into_fields)
                        .collect();
                    let Some(last) = self.page.back().filter(|_| response.more) else {
                        break;
                    };
                    request.key = [&last.key[..], &[0]].concat().into();
                    let sizes = self.page.iter().map(|it| it.key.len() + it.value.len());
                    request.limit = if sizes.sum::<usize>() > PAGE_BYTES {
                        (request.limit / 2).max(1)
                    } else {
                        (request.limit * 2).min(PAGE_KEYS_MAX)
                    };
                }
                // Large values after many small ones also show as a timeout.
                Err(error)
                    if request.limit > 1
                        && (is_too_large(&error) || error == Error::DeadlineExceeded) =>
                {
                    request.limit = (request.limit / 16).max(1);
                }
                Err(error) => return Err(error),
            }
            self.next = Some(request);
        }
        Ok(self.page.front())
    }
}
