//! Random clients, with every representation of HPACK and every framing, against the real `h2`.

use std::collections::VecDeque;
use std::time::Duration;

use proptest::prelude::*;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::hpack::push_integer;
use super::*;
use crate::listener::frames::frame;

const DATA: u8 = 0;
const SETTINGS: u8 = 4;
const END_STREAM: u8 = 1;

/// What clients send, and what the server sees.
const AUTHORITIES: [(&[u8], &str); 9] = [
    (b"127.0.0.1:2379", "127.0.0.1:2379"),
    (b"[::1]:2379", "[::1]:2379"),
    (b"#initially=[a:1;b:2]", "-initially--a-1-b-2-"),
    (b"10.0.0.1:1,10.0.0.2:1", "10.0.0.1-1-10.0.0.2-1"),
    (b"http://a:2379", "http---a-2379"),
    (b"run%2Fetcd.sock", "run-2Fetcd.sock"),
    (b"/run/etcd.sock", "-run-etcd.sock"),
    (b"caf\xe9 1", "caf--1"),
    (b"", "-"),
];

/// An HPACK encoder that chooses among all valid representations.
struct Encoder {
    random: StdRng,
    /// Newest first.
    table: VecDeque<(&'static str, Vec<u8>)>,
}

impl Encoder {
    fn string(&mut self, out: &mut Vec<u8>, text: &[u8]) {
        if self.random.random() {
            let mut coded = Vec::new();
            httlib_huffman::encode(text, &mut coded).unwrap();
            push_integer(out, 0x80, 7, coded.len());
            out.extend(coded);
        } else {
            push_integer(out, 0, 7, text.len());
            out.extend(text);
        }
    }

    fn field(&mut self, out: &mut Vec<u8>, name: &'static str, value: &[u8]) {
        let entries = || (62..).zip(&self.table);
        let same = entries().find(|(_, entry)| (entry.0, &*entry.1) == (name, value));
        let same = same
            .map(|(index, _)| index)
            .or(value.is_empty().then_some(1));
        if let Some(index) = same.filter(|_| self.random.random_ratio(3, 4)) {
            return push_integer(out, 0x80, 7, index);
        }
        let named = entries().filter(|(_, entry)| entry.0 == name);
        let mut names: Vec<usize> = named.map(|(index, _)| index).collect();
        names.extend([0, usize::from(name == ":authority")]);
        let index = *names.choose(&mut self.random).unwrap();
        // An empty value is in the static table, so no encoder inserts it.
        let kinds = &[(0x40, 6), (0x40, 6), (0, 4), (0x10, 4)][2 * usize::from(value.is_empty())..];
        let (flags, prefix_bits) = *kinds.choose(&mut self.random).unwrap();
        push_integer(out, flags, prefix_bits, index);
        if index == 0 {
            self.string(out, name.as_bytes());
        }
        self.string(out, value);
        if flags == 0x40 {
            self.table.push_front((name, value.to_vec()));
            let size = |(name, value): &(&str, Vec<u8>)| name.len() + value.len() + 32;
            while self.table.iter().map(size).sum::<usize>() > 4096 {
                self.table.pop_back();
            }
        }
    }

    fn frames(&mut self, stream: u32, block: &[u8]) -> Vec<u8> {
        let random = &mut self.random;
        let (mut rest, mut out) = (block, Vec::new());
        while !rest.is_empty() {
            let length = if random.random_ratio(1, 3) {
                random.random_range(0..=rest.len())
            } else {
                rest.len()
            };
            let mut payload = rest.split_off(..length.min(16_000)).unwrap().to_vec();
            let mut flags = if rest.is_empty() { END_HEADERS } else { 0 };
            if out.is_empty() && random.random() {
                flags |= PRIORITY;
                payload = [&[0; PRIORITY_BYTES], &*payload].concat();
            }
            if out.is_empty() && random.random() {
                flags |= PADDED;
                payload = [&[3], &*payload, &[0; 3]].concat();
            }
            let kind = if out.is_empty() {
                HEADERS
            } else {
                CONTINUATION
            };
            out.extend(frame(kind, flags, stream, &payload));
        }
        out
    }
}

/// What the adapter makes of bytes that arrive in pieces of a size.
async fn through(sent: Vec<u8>, piece_bytes: usize) -> Vec<u8> {
    let (mut near, far) = tokio::io::duplex(piece_bytes);
    tokio::spawn(async move { near.write_all(&sent).await });
    let mut read = Vec::new();
    Sanitized::new(far).read_to_end(&mut read).await.unwrap();
    read
}

#[tokio::test]
async fn every_request_arrives_with_a_valid_authority_and_is_otherwise_unchanged() {
    for seed in 0..60 {
        let mut encoder = Encoder {
            random: StdRng::seed_from_u64(seed),
            table: VecDeque::new(),
        };
        let mut sent = [PREFACE, &frame(SETTINGS, 0, 0, b"")].concat();
        let mut expected = Vec::new();
        let choices = if seed % 5 == 0 { 2 } else { AUTHORITIES.len() };
        for stream in (1..80).step_by(2) {
            let (authority, seen) = *AUTHORITIES[..choices].choose(&mut encoder.random).unwrap();
            let length = if encoder.random.random_ratio(1, 100) {
                20_000
            } else {
                *[1, 126, 127, 128, 900].choose(&mut encoder.random).unwrap()
            };
            let token = "t".repeat(length);
            let mut block = b"\x83\x86\x84".to_vec();
            encoder.field(&mut block, ":authority", authority);
            encoder.field(&mut block, "token", token.as_bytes());
            sent.extend(encoder.frames(stream, &block));
            // A body that looks like a frame.
            let body = frame(HEADERS, END_HEADERS, stream, b"\x81");
            sent.extend(frame(DATA, END_STREAM, stream, &body));
            expected.push((seen, token, body));
        }
        let piece_bytes = [5, 64, 1 << 20][seed as usize % 3];
        let read = through(sent.clone(), piece_bytes).await;
        assert_eq!(read == sent, choices == 2, "seed {seed}");

        let (mut near, far) = tokio::io::duplex(1 << 20);
        near.write_all(&read).await.unwrap();
        let mut connection = h2::server::handshake(far).await.unwrap();
        for (authority, token, body) in expected {
            let accepted = tokio::time::timeout(Duration::from_secs(30), connection.accept());
            let (mut request, _) = accepted.await.unwrap().expect("a request").unwrap();
            assert_eq!(request.uri().authority().unwrap(), authority, "seed {seed}");
            assert_eq!(request.headers()["token"], token, "seed {seed}");
            assert_eq!(request.body_mut().data().await.unwrap().unwrap(), body);
        }
    }
}

#[tokio::test]
async fn framing_errors_are_left_to_the_library() {
    let endless = frame(CONTINUATION, 0, 1, b"").repeat(BLOCK_FRAMES_MAX + 1);
    for frames in [
        frame(HEADERS, END_HEADERS | PADDED, 1, b"\x09\x81"),
        frame(HEADERS, END_HEADERS | PRIORITY, 1, b"\x81"),
        frame(HEADERS, END_HEADERS, 1, &[0x81; PAYLOAD_BYTES_MAX + 1]),
        [frame(HEADERS, 0, 1, b"\x81"), frame(DATA, 0, 1, b"")].concat(),
        [frame(HEADERS, 0, 1, b"\x81"), endless].concat(),
    ] {
        let sent = [PREFACE, &frames].concat();
        assert!(through(sent.clone(), 100).await == sent);
    }
}

proptest! {
    #[test]
    fn a_sanitized_block_needs_no_further_change(
        prefix in prop::sample::select(vec![vec![], vec![0x41], vec![0x41, 0x88], vec![0x01, 0x84]]),
        noise in prop::collection::vec(any::<u8>(), 0..12),
    ) {
        if let Some(sanitized) = Authorities::default().sanitize(&[prefix, noise].concat()) {
            prop_assert_eq!(Authorities::default().sanitize(&sanitized), None);
        }
    }
}
