//! Entry points for the fuzzers in `fuzz/`: every decoder of untrusted bytes as a function of
//! bytes. None may panic.
//!
//! `make test` replays the corpus in `fuzz/corpus/`, which has a few seeds of each kind and every
//! input that once caused a failure. If there are several decoders or states, the first bytes of an
//! input select one.

use std::path::Path;

use bytes::Bytes;
use prost::Message;
use prost::encoding::encode_varint;

use etcd_api::rpc::verify_token;
use etcd_base::pb::etcdserverpb as pb;
use etcd_base::pb::text::Redacted;
use etcd_config::{self as config, Sources};
use etcd_core::auth::Tokens;
use etcd_core::mvcc::{check_delete, check_put, check_range, check_range_stream, check_txn};
use etcd_core::raft::eraftpb::{ConfChange, ConfState, Entry, EntryType, HardState};
use etcd_core::raft::{Config, Core, Restored};
use etcd_http::grpc::read_messages;
use etcd_http::json_api::{read_json, read_websocket};
use etcd_peer::read_stream;
use etcd_platform::tls;
use etcd_storage::bbolt;
use etcd_storage::wal;

/// A fuzz target with its name, which is also the name of its corpus.
pub type Target = (&'static str, fn(&[u8]));

pub const TARGETS: &[Target] = &[
    ("wal", wal_segment),
    ("raft", raft_messages),
    ("bbolt", bbolt_file),
    ("grpc", grpc_requests),
    ("config", configuration),
    ("peer", peer_stream),
    ("json", json_requests),
    ("websocket", websocket_frames),
    ("token", tokens),
    ("key", key_file),
    ("chain", certificate_chain),
];

/// A segment of the log. After a zero byte it is used as is, and read up to the first bad checksum.
/// After any other byte the input consists of records, each with one byte for its type and one for
/// its length, and their checksums are computed here.
pub fn wal_segment(input: &[u8]) {
    let segment = match input {
        [] => Vec::new(),
        [0, raw @ ..] => raw.to_vec(),
        [_, records @ ..] => sealed(records),
    };
    let _ = wal::decode_segment(&segment).map_err(|error| error.to_string());
}

fn sealed(mut records: &[u8]) -> Vec<u8> {
    let (mut segment, mut crc) = (Vec::new(), 0);
    while let Some((&[kind, length], behind)) = records.split_first_chunk::<2>() {
        let (payload, behind) = behind.split_at(behind.len().min(length.into()));
        records = behind;
        crc = crc32c::crc32c_append(crc, payload);
        let mut record = vec![0x08, kind & 0x7f, 0x10];
        encode_varint(crc.into(), &mut record);
        if !payload.is_empty() {
            record.push(0x1a);
            encode_varint(payload.len() as u64, &mut record);
            record.extend_from_slice(payload);
        }
        let bytes = record.len();
        let padding = bytes.wrapping_neg() % 8;
        let flag = if padding == 0 {
            0
        } else {
            0x80 | padding as u64
        };
        segment.extend_from_slice(&(bytes as u64 | flag << 56).to_le_bytes());
        segment.extend_from_slice(&record);
        segment.resize(segment.len() + padding, 0);
    }
    segment
}

/// A database or snapshot file.
pub fn bbolt_file(input: &[u8]) {
    let walk = || {
        let file = bbolt::File::from_bytes("input", Bytes::copy_from_slice(input))?;
        let _ = file.verify_sha256();
        let _ = file.pages_in_use();
        for (_, bucket) in file.buckets()? {
            let mut rows = file.rows(&bucket);
            while rows.next()?.is_some() {}
        }
        Ok::<(), bbolt::BboltError>(())
    };
    let _ = walk().map_err(|error| error.to_string());
}

/// Messages from peers, passed through the validation in front of `raft`. The first byte selects
/// the member's state. Each message is preceded by two bytes: its length, and what the member does
/// in the meantime.
pub fn raft_messages(input: &[u8]) {
    let Some((&situation, mut rest)) = input.split_first() else {
        return;
    };
    let Some(mut core) = core(situation) else {
        return;
    };
    while let Some((&[length, meanwhile], behind)) = rest.split_first_chunk::<2>() {
        let (message, behind) = behind.split_at(behind.len().min(length.into()));
        rest = behind;
        if let Ok(message) = Message::decode(message) {
            let _ = core.step(message).map_err(|error| error.to_string());
        }
        for _ in 0..meanwhile & 15 {
            core.tick();
        }
        if meanwhile & 16 != 0 {
            drive(&mut core);
        }
        if meanwhile & 32 != 0 {
            core.read_index(1);
        }
        if meanwhile & 64 != 0 {
            let _ = core.propose(vec![Bytes::from_static(b"x")]);
        }
    }
    drive(&mut core);
}

/// A follower or leader of a three-member cluster, or a single member.
fn core(situation: u8) -> Option<Core> {
    let entry = |index| Entry {
        index,
        term: 1,
        ..Entry::default()
    };
    let restored = Restored {
        hard_state: HardState {
            term: 1,
            vote: 0,
            commit: 6,
        },
        conf_state: ConfState {
            voters: match situation % 4 {
                0 => vec![1],
                1 => vec![2, 3],
                _ => vec![1, 2, 3],
            },
            learners: vec![4],
            ..ConfState::default()
        },
        applied: 5,
        snapshot: (4, 1),
        entries: (5..=8).map(entry).collect(),
    };
    let config = Config {
        pre_vote: situation & 4 != 0,
        ..Config::new(1, 1)
    };
    let mut core = Core::new(config, restored).ok()?;
    drive(&mut core);
    if situation & 8 != 0 {
        for _ in 0..25 {
            core.tick();
            drive(&mut core);
        }
    }
    Some(core)
}

/// Immediately performs what an output requests.
fn drive(core: &mut Core) {
    while core.has_output() {
        let output = core.take_output();
        if let Some(write) = output.write {
            if let Some(snapshot) = &write.snapshot {
                core.applied(snapshot.get_metadata().index);
            }
            core.persisted(write.number);
        }
        for entry in output.committed {
            if entry.entry_type == EntryType::EntryConfChange as i32
                && let Ok(change) = ConfChange::decode(entry.data)
            {
                let _ = core.apply_conf_change(&change);
            }
            core.applied(entry.index);
        }
        for to in output.snapshots_wanted {
            core.offer_snapshot(to, None);
        }
    }
}

/// The body of a call: framed messages, validated and formatted as by handler and log. The first
/// byte selects the method, the second how the body is split, with the top bit for compression.
pub fn grpc_requests(input: &[u8]) {
    let Some((&[method, cut], body)) = input.split_first_chunk::<2>() else {
        return;
    };
    let body = Bytes::copy_from_slice(body);
    let is_compressed = cut & 128 != 0;
    let piece = match usize::from(cut & 127) {
        0 => body.len().max(1),
        bytes => bytes,
    };
    /// Decodes all messages of a type and runs `$with` on each.
    macro_rules! requests {
        ($($number:literal $request:ident $(|$one:ident| $check:expr)?;)+) => {
            match method {
                $($number => for one in read_messages::<pb::$request>(&body, piece, is_compressed) {
                    let Ok(one) = one else { continue };
                    let _ = format!("{one:?}");
                    let _ = pb::$request::decode(one.encode_to_vec().as_slice());
                    $(let $one = &one; let _ = $check;)?
                })+
                _ => {}
            }
        };
    }
    requests! {
        0 RangeRequest |one| (check_range(one), check_range_stream(one), Redacted(one).to_string());
        1 PutRequest |one| (check_put(one), Redacted(one).to_string());
        2 DeleteRangeRequest |one| (check_delete(one), Redacted(one).to_string());
        3 TxnRequest |one| (check_txn(one, 128), Redacted(one).to_string());
        4 CompactionRequest;
        5 WatchRequest;
        6 LeaseGrantRequest;
        7 LeaseTimeToLiveRequest;
        8 MemberAddRequest;
        9 MemberUpdateRequest;
        10 AlarmRequest;
        11 HashKvRequest;
        12 DowngradeRequest;
        13 AuthenticateRequest;
        14 AuthUserAddRequest;
        15 AuthRoleGrantPermissionRequest;
        16 InternalRaftRequest |one| Redacted(one).to_string();
        17 RangeResponse;
        18 WatchResponse;
        19 TxnResponse;
    }
}

/// A stream from another member. The first byte selects the kind of stream, the second how it is
/// split, which must make no difference.
pub fn peer_stream(input: &[u8]) {
    let Some((&[kind, cut], stream)) = input.split_first_chunk::<2>() else {
        return;
    };
    let read = |piece_bytes| read_stream(stream, piece_bytes, kind == 0);
    let whole = read(stream.len());
    assert!(read(cut.into()) == whole, "it depends on how it is cut");
}

/// The body of a JSON request. The first byte selects the rpc, the second how the body is split,
/// which must make no difference.
pub fn json_requests(input: &[u8]) {
    let Some((&[rpc, cut], body)) = input.split_first_chunk::<2>() else {
        return;
    };
    let body = Bytes::copy_from_slice(body);
    let whole = read_json(rpc, &body, body.len().max(1));
    let in_pieces = read_json(rpc, &body, usize::from(cut).max(1));
    assert!(in_pieces == whole, "it depends on how it is cut");
}

/// What a client sends on a WebSocket.
pub fn websocket_frames(input: &[u8]) {
    let _ = read_websocket(input);
}

/// An authentication token. The first byte selects its type: simple, signed, or header and claims
/// to sign.
pub fn tokens(input: &[u8]) {
    let _ = etcd_pki::Token::parse(input);
    let Some((&kind, text)) = input.split_first() else {
        return;
    };
    let text = String::from_utf8_lossy(text);
    match kind {
        0 => {
            let _ = Tokens::login_index(&text);
        }
        kind => verify_token(&text, kind == 1),
    }
}

/// A file that should have a private key, a public key or a certificate.
pub fn key_file(input: &[u8]) {
    let defects = [
        tls::private_key(input).err(),
        tls::public_key(input).err(),
        tls::certificate(input).err(),
    ];
    for defect in defects.into_iter().flatten() {
        let _ = defect.at(Path::new("file"));
    }
}

/// DER certificates, each after its length in two bytes: the trusted ones, the peer's, and
/// intermediates. Bit 0 of the first byte selects a server instead of a client, bit 1 two trusted
/// certificates instead of one.
pub fn certificate_chain(input: &[u8]) {
    is_trusted(input);
}

fn is_trusted(input: &[u8]) -> bool {
    let Some((&flags, mut rest)) = input.split_first() else {
        return false;
    };
    let mut certificates = Vec::new();
    while let Some((length, after)) = rest.split_first_chunk::<2>() {
        let (der, after) = after.split_at(after.len().min(u16::from_be_bytes(*length).into()));
        certificates.push(der);
        rest = after;
    }
    let roots = certificates.len().min(1 + usize::from(flags >> 1 & 1));
    let (roots, sent) = certificates.split_at(roots);
    tls::verify_chain(roots, sent, flags & 1 == 1)
}

/// A configuration; the first byte selects its source.
pub fn configuration(input: &[u8]) {
    let Some((&source, text)) = input.split_first() else {
        return;
    };
    let text = String::from_utf8_lossy(text).into_owned();
    let lines = || text.lines().map(str::to_owned);
    let words = |words: &[&str]| words.iter().map(|word| (*word).to_owned()).collect();
    let mut sources = Sources {
        words: words(&["etcd"]),
        variables: Vec::new(),
        environment_files: Vec::new(),
        read_file: &|_: &Path| Ok(text.clone().into_bytes()),
        list_directory: &|_| Vec::new(),
        host_name: &|| "host".to_owned(),
        default_host: &|| None,
    };
    match source {
        0 => sources.words = words(&["etcd", "--config-file=file"]),
        1 => sources.words.extend(lines()),
        2 => {
            let variables = text.lines().filter_map(|line| line.split_once('='));
            sources.variables = variables
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
                .collect();
        }
        3 => {
            sources.words = words(&["etcd", "config", "show", "--origin", "--env-file", "file"]);
        }
        4 => sources.words = words(&["etcd", "config", "check", "--config-file=file"]),
        5 => {
            sources.words = words(&["etcd", "config", "check", "--"]);
            sources.words.extend(lines());
        }
        _ => return,
    }
    let _ = format!("{:?}", config::start(&sources));
}

#[cfg(test)]
mod tests {
    use std::fs;

    use rand::rngs::SmallRng;
    use rand::seq::IndexedMutRandom;
    use rand::{RngExt, SeedableRng};

    use super::*;

    /// Variants tested per input; a fuzzer runs millions.
    const VARIANTS: usize = 300;

    fn corpus(name: &str) -> Vec<Vec<u8>> {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/corpus");
        let files = fs::read_dir(root.join(name)).expect("a corpus per target");
        let mut paths: Vec<_> = files.map(|file| file.expect("a file").path()).collect();
        paths.sort();
        assert!(paths.len() > 1, "{name} has no corpus");
        let inputs = paths.iter().map(|path| fs::read(path).expect("an input"));
        inputs.collect()
    }

    #[test]
    fn the_corpus_causes_no_panic() {
        for (name, target) in TARGETS {
            for input in corpus(name) {
                target(&input);
            }
        }
    }

    /// Otherwise the fuzzer would not get past the parser.
    #[test]
    fn the_chains_of_the_corpus_are_valid() {
        for input in corpus("chain") {
            assert!(is_trusted(&input));
        }
    }

    #[test]
    fn mutations_of_the_corpus_cause_no_panic() {
        let mut random = SmallRng::seed_from_u64(1);
        for (name, target) in TARGETS {
            for input in corpus(name) {
                for variant in 0..VARIANTS {
                    println!("{name}: input of {} bytes, variant {variant}", input.len());
                    target(&changed(&input, &mut random));
                }
            }
        }
    }

    /// Changes some bytes and possibly truncates the input.
    fn changed(input: &[u8], random: &mut SmallRng) -> Vec<u8> {
        let mut changed = input.to_vec();
        if random.random_ratio(1, 4) {
            changed.truncate(random.random_range(0..input.len()));
        }
        for _ in 0..random.random_range(0..5) {
            if let Some(byte) = changed.choose_mut(random) {
                *byte = match random.random_range(0..4) {
                    0 => 0,
                    1 => u8::MAX,
                    2 => byte.wrapping_add(1),
                    _ => random.random(),
                };
            }
        }
        changed
    }

    #[test]
    fn short_inputs_cause_no_panic() {
        for (_, target) in TARGETS {
            target(&[]);
            for first in 0..=u8::MAX {
                target(&[first]);
                target(&[first, first.wrapping_mul(31)]);
            }
        }
    }
}
