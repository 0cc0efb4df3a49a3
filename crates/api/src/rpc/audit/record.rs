//! The JSON line of a call.

use std::borrow::Cow;
use std::fmt::Display;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use serde::ser::{Serialize, SerializeMap, Serializer};
use tonic::Status;

use super::subject::{KeyAccess, Subject};
use etcd_member::node::Meter;
use etcd_platform::metrics::grpc_code_name;
use etcd_platform::net::address_text;

/// Longer keys and names are truncated.
const TEXT_BYTES_MAX: usize = 1024;
/// The operations listed for a transaction that failed, which may have any number.
const FAILED_OPERATIONS_MAX: usize = 512;

pub(super) enum Ending<'a> {
    Done {
        revision: i64,
        succeeded: Option<bool>,
    },
    Failed(&'a Status),
    /// The outcome is unknown.
    Abandoned,
}

pub(super) fn line(meter: &Meter, subject: &Subject, ending: &Ending<'_>) -> Vec<u8> {
    let mut line = Vec::with_capacity(256);
    // Writing to memory does not fail.
    let _ = write(
        &mut serde_json::Serializer::new(&mut line),
        meter,
        subject,
        ending,
    );
    line.push(b'\n');
    line
}

fn write<S: Serializer>(
    serializer: S,
    meter: &Meter,
    subject: &Subject,
    ending: &Ending<'_>,
) -> Result<S::Ok, S::Error> {
    let mut map = serializer.serialize_map(None)?;
    map.serialize_entry("time", &Text(format_args!("{:.6}", Timestamp::now())))?;
    text(
        &mut map,
        "user",
        meter.user().map_or("", |user| user).as_bytes(),
    )?;
    map.serialize_entry("address", &address_text(meter.address()))?;
    map.serialize_entry("operation", meter.operation())?;
    match &subject.accesses[..] {
        [] => {}
        [access] if access.operation.is_empty() => keys(&mut map, access)?,
        accesses => operations(&mut map, accesses, ending)?,
    }
    if !subject.branches.is_empty() {
        map.serialize_entry("branches", &subject.branches)?;
    }
    if subject.lease != 0 {
        map.serialize_entry("lease", &Text(format_args!("{:016x}", subject.lease)))?;
    }
    for (name, value) in &subject.details {
        text(&mut map, name, value.as_bytes())?;
    }
    match ending {
        Ending::Done {
            revision,
            succeeded,
        } => {
            map.serialize_entry("result", "OK")?;
            succeeded
                .iter()
                .try_for_each(|succeeded| map.serialize_entry("succeeded", succeeded))?;
            if *revision != 0 {
                map.serialize_entry("revision", revision)?;
            }
        }
        Ending::Failed(status) => {
            map.serialize_entry("result", grpc_code_name(status.code()))?;
            text(&mut map, "error", status.message().as_bytes())?;
        }
        Ending::Abandoned => map.serialize_entry("result", "Canceled")?,
    }
    map.end()
}

/// Leaves out the branches that are known not to have run.
fn operations<M: SerializeMap>(
    map: &mut M,
    accesses: &[KeyAccess],
    ending: &Ending<'_>,
) -> Result<(), M::Error> {
    let listed_max = match ending {
        Ending::Failed(_) => FAILED_OPERATIONS_MAX,
        Ending::Done { .. } | Ending::Abandoned => usize::MAX,
    };
    let listed = accesses.iter().filter(|access| access.has_run);
    map.serialize_entry("operations", &listed.take(listed_max).collect::<Vec<_>>())?;
    if accesses.len() > listed_max {
        map.serialize_entry("operations_truncated", &true)
    } else {
        Ok(())
    }
}

impl Serialize for KeyAccess {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("operation", self.operation)?;
        if !self.branch.is_empty() {
            map.serialize_entry("branch", &self.branch)?;
        }
        keys(&mut map, self)?;
        map.end()
    }
}

fn keys<M: SerializeMap>(map: &mut M, access: &KeyAccess) -> Result<(), M::Error> {
    text(map, "key", &access.key)?;
    if access.range_end.is_empty() {
        Ok(())
    } else {
        text(map, "range_end", &access.range_end)
    }
}

/// Writes bytes as text, and in addition as base64 if they are not UTF-8.
fn text<M: SerializeMap>(map: &mut M, name: &str, bytes: &[u8]) -> Result<(), M::Error> {
    let is_boundary = |at: &usize| bytes.get(*at).is_none_or(|byte| byte & 0xc0 != 0x80);
    let end = (TEXT_BYTES_MAX - 3..=TEXT_BYTES_MAX)
        .rfind(is_boundary)
        .unwrap_or(TEXT_BYTES_MAX);
    let kept = &bytes[..end.min(bytes.len())];
    let text = String::from_utf8_lossy(kept);
    map.serialize_entry(name, &text)?;
    if matches!(text, Cow::Owned(_)) {
        map.serialize_entry(&format!("{name}_base64"), &STANDARD.encode(kept))?;
    }
    if kept.len() < bytes.len() {
        map.serialize_entry(&format!("{name}_truncated"), &true)
    } else {
        Ok(())
    }
}

struct Text<T>(T);

impl<T: Display> Serialize for Text<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&self.0)
    }
}
