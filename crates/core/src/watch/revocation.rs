//! Ends the watchers that have lost their permission, or whose password has changed.
//!
//! The hub receives each new state of users and roles before the changes of keys that follow it, so
//! a watcher gets no event that was written after it lost its permission.

use std::sync::Arc;

use super::Outbox;
use super::delivery::Delivery;
use super::hub::{Hub, StreamId};
use super::permissions::Reader;
use crate::auth::Auth;

impl Hub {
    /// Adopts a new state of users and roles, and ends the watchers that it does not permit.
    pub fn set_auth(&mut self, auth: Arc<Auth>, outbox: &mut impl Outbox) {
        let former = std::mem::replace(&mut self.permissions.auth, auth);
        let concerned = self.permissions.take_concerned(&former);
        if !self.permissions.auth.is_enabled() || former.is_enabled() && concerned.is_empty() {
            return;
        }
        let is_concerned = |reader: &Reader| {
            !former.is_enabled() || reader.name().is_some_and(|name| concerned.contains(name))
        };
        let streams = self.streams.iter();
        let streams = streams.filter(|(_, it)| !it.watchers.is_empty() && is_concerned(&it.reader));
        for id in Vec::from_iter(streams.map(|(id, _)| StreamId(id as u32))) {
            self.check_stream(id, &former, outbox);
        }
    }

    fn check_stream(&mut self, id: StreamId, former: &Auth, outbox: &mut impl Outbox) {
        let stream = &self.streams[id.0 as usize];
        let has_stale_login = match &stream.reader {
            Reader::Token(name) => {
                !former.is_enabled() || self.permissions.auth.has_new_password(former, name)
            }
            Reader::Anonymous | Reader::Certificate(_) => false,
        };
        let mut denied = Vec::new();
        for (watch_id, at) in &stream.watchers {
            let range = &self.watchers[*at as usize].range;
            if has_stale_login || self.permissions.admit(&stream.reader, range).is_err() {
                denied.push(*watch_id);
            }
        }
        if denied.is_empty() {
            return;
        }
        // While authentication was disabled, a client with a password could not get a token.
        if has_stale_login || !former.is_enabled() {
            outbox.send(id, Delivery::LoginRequired);
            denied = stream.watchers.keys().copied().collect();
        } else if denied.len() == stream.watchers.len() {
            outbox.send(id, Delivery::AllDenied);
        } else {
            for &watch_id in &denied {
                outbox.send(id, Delivery::Denied { watch_id });
            }
        }
        for watch_id in denied {
            self.end(id, watch_id);
        }
    }
}
