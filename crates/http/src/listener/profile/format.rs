//! pprof's `profile.proto`. The profiler's own encoder would add a second protobuf library and its
//! code generator to the build.

use std::collections::HashMap;
use std::io::{self, Write};
use std::time::UNIX_EPOCH;

use flate2::Compression;
use flate2::write::GzEncoder;
use prost::Message;

/// Texts are indices into `strings`.
#[derive(Clone, PartialEq, Message)]
struct Profile {
    #[prost(message, repeated, tag = "1")]
    sample_types: Vec<Pair>,
    #[prost(message, repeated, tag = "2")]
    samples: Vec<StackSample>,
    #[prost(message, repeated, tag = "4")]
    locations: Vec<CodeLocation>,
    #[prost(message, repeated, tag = "5")]
    functions: Vec<Function>,
    #[prost(string, repeated, tag = "6")]
    strings: Vec<String>,
    #[prost(uint64, tag = "9")]
    time_nanos: u64,
    #[prost(uint64, tag = "10")]
    duration_nanos: u64,
    #[prost(message, optional, tag = "11")]
    period_type: Option<Pair>,
    #[prost(uint64, tag = "12")]
    period: u64,
}

/// A type and its unit, a label and its value, or a function and a line in it.
#[derive(Clone, Copy, PartialEq, Message)]
struct Pair(
    #[prost(uint64, tag = "1")] u64,
    #[prost(uint64, tag = "2")] u64,
);

#[derive(Clone, PartialEq, Message)]
struct StackSample {
    /// Innermost first.
    #[prost(uint64, repeated, tag = "1")]
    location_ids: Vec<u64>,
    #[prost(uint64, repeated, tag = "2")]
    values: Vec<u64>,
    #[prost(message, repeated, tag = "3")]
    labels: Vec<Pair>,
}

#[derive(Clone, PartialEq, Message)]
struct CodeLocation {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(message, repeated, tag = "4")]
    lines: Vec<Pair>,
}

#[derive(Clone, PartialEq, Message)]
struct Function {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(uint64, tag = "2")]
    name: u64,
}

/// The compressed profile. A function and its only location have the index of its name as their ID.
pub(super) fn encode(report: &pprof::Report) -> io::Result<Vec<u8>> {
    let mut indices = HashMap::from([(String::new(), 0)]);
    let mut index_of = |text: &str| {
        let next = indices.len() as u64;
        *indices.entry(text.to_owned()).or_insert(next)
    };
    let timing = &report.timing;
    let period = 1_000_000_000 / u64::from(timing.frequency.unsigned_abs());
    let cpu = Pair(index_of("cpu"), index_of("nanoseconds"));
    let mut profile = Profile {
        sample_types: vec![Pair(index_of("samples"), index_of("count")), cpu],
        time_nanos: timing
            .start_time
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default()
            .as_nanos() as u64,
        duration_nanos: timing.duration.as_nanos() as u64,
        period_type: Some(cpu),
        period,
        ..Profile::default()
    };
    for (stack, count) in &report.data {
        let names = stack.frames.iter().flatten().map(pprof::Symbol::name);
        let count = count.unsigned_abs() as u64;
        profile.samples.push(StackSample {
            location_ids: names
                .filter(|name| !name.is_empty())
                .map(|name| index_of(&name))
                .collect(),
            values: vec![count, count * period],
            labels: vec![Pair(
                index_of("thread"),
                index_of(&stack.thread_name_or_id()),
            )],
        });
    }
    let mut ids: Vec<u64> = profile
        .samples
        .iter()
        .flat_map(|it| &it.location_ids)
        .copied()
        .collect();
    ids.sort_unstable();
    ids.dedup();
    for id in ids {
        profile.functions.push(Function { id, name: id });
        let lines = vec![Pair(id, 0)];
        profile.locations.push(CodeLocation { id, lines });
    }
    profile.strings = vec![String::new(); indices.len()];
    for (text, index) in indices {
        profile.strings[index as usize] = text;
    }
    let mut packed = GzEncoder::new(Vec::new(), Compression::fast());
    packed.write_all(&profile.encode_to_vec())?;
    packed.finish()
}
