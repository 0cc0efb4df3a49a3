//! The certificates that clients have presented, which shows whether a reissued one has been
//! deployed.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;

/// How long a certificate without a connection is remembered. It covers daily jobs.
const RETENTION_SECONDS: i64 = 25 * 3600;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Presentation {
    /// The Unix time of the last handshake.
    pub time: i64,
    pub is_connected: bool,
}

/// By serial number, in hexadecimal. Each connection holds a clone of the `Arc`.
#[derive(Default)]
pub(super) struct Presented(Mutex<HashMap<String, (i64, Arc<()>)>>);

fn presentation((time, connections): &(i64, Arc<()>), now: i64) -> Option<Presentation> {
    let is_connected = Arc::strong_count(connections) > 1;
    (is_connected || now - time < RETENTION_SECONDS).then_some(Presentation {
        time: *time,
        is_connected,
    })
}

impl Presented {
    /// The certificate counts as connected until the result is dropped.
    pub(super) fn record(&self, serial: &[u8], now: i64) -> Arc<()> {
        let (mut all, serial) = (self.0.lock(), hex::encode(serial));
        if all.len() == all.capacity() && !all.contains_key(&serial) {
            all.retain(|_, it| presentation(it, now).is_some());
        }
        let entry = all.entry(serial).or_default();
        entry.0 = now;
        entry.1.clone()
    }

    pub(super) fn get(&self, serial: &str, now: i64) -> Option<Presentation> {
        presentation(self.0.lock().get(serial)?, now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_is_remembered_while_it_is_connected_and_for_a_day() {
        let presented = Presented::default();
        let connection = presented.record(&[1], 0);
        for day in 0..1000_i64 {
            presented.record(&day.to_be_bytes(), day * 86_400);
        }
        assert!(presented.0.lock().len() < 20);
        assert!(presented.get("01", 1 << 30).unwrap().is_connected);
        drop(connection);
        assert!(!presented.get("01", 86_400).unwrap().is_connected);
        assert_eq!(presented.get("01", RETENTION_SECONDS), None);
    }
}
