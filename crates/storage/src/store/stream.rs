//! The native snapshot format, in which members of this server send each other a database (ADR 43).
//!
//! Rows and records travel as they are stored, so the receiver imports them while they arrive. The
//! format is never stored.
//!
//! ```text
//! magic | frame: index and term | frames of revisions … | frame: all other buckets
//! frame: kind (1 byte), size of the data (8), size of the index (8), data, index, CRC32C of all before it (4)
//! ```
//!
//! Numbers are little-endian. The index has the end offsets of the items in the data: revision, row
//! and record, or key and value.

use std::io::Read;

use super::batch::Batch;
use super::loaded::bucket_rows;
use super::revisions::{corrupt_record, row_of};
use super::schema::{REVISION_KEY_BYTES, RevisionKey, bucket_key, revision_of};
use super::steps::StepSizes;
use super::{Frozen, StoreError};

/// The first bytes of a stream; those of a bbolt file are zeros.
pub const STREAM_MAGIC: [u8; 8] = *b"etcdsn\x00\x01";

const POSITION: u8 = 1;
const REVISIONS: u8 = 2;
const BUCKETS: u8 = 3;
const HEAD_BYTES: usize = 17;
const OFFSET_BYTES: usize = 8;

/// A frame under construction.
struct Frame {
    bytes: Vec<u8>,
    index: Vec<u8>,
}

impl Frame {
    fn new(kind: u8, capacity: usize) -> Self {
        let mut bytes = Vec::with_capacity(HEAD_BYTES + capacity);
        bytes.resize(HEAD_BYTES, kind);
        let index = Vec::new();
        Self { bytes, index }
    }

    fn data_bytes(&self) -> usize {
        self.bytes.len() - HEAD_BYTES
    }

    fn push(&mut self, item: &[u8]) {
        self.bytes.extend_from_slice(item);
        self.index.extend((self.data_bytes() as u64).to_le_bytes());
    }

    fn finish(mut self) -> Vec<u8> {
        let sizes = [self.data_bytes(), self.index.len()].map(|it| (it as u64).to_le_bytes());
        self.bytes[1..HEAD_BYTES].copy_from_slice(sizes.as_flattened());
        self.bytes.append(&mut self.index);
        self.bytes.extend(crc32c::crc32c(&self.bytes).to_le_bytes());
        self.bytes
    }
}

/// Produces the stream of a state, in steps of a few milliseconds.
#[derive(Default)]
pub enum StreamWriter {
    #[default]
    Start,
    Revisions(RevisionKey),
    Buckets,
    End,
}

impl StreamWriter {
    /// The next part of the stream; empty at the end.
    pub fn write(&mut self, frozen: &Frozen) -> Result<Vec<u8>, StoreError> {
        let database = frozen.database();
        match *self {
            Self::Start => {
                let mut frame = Frame::new(POSITION, 0);
                frame.push(&frozen.applied_index().to_le_bytes());
                frame.push(&frozen.applied_term().to_le_bytes());
                *self = Self::Revisions(RevisionKey::default());
                Ok([&STREAM_MAGIC[..], &frame.finish()].concat())
            }
            Self::Revisions(from) => {
                let batch_bytes = database.steps.batch_bytes;
                let mut frame = Frame::new(REVISIONS, batch_bytes + batch_bytes / 4);
                let next = frozen
                    .tables()
                    .scan(database, from, batch_bytes, &mut |stored| {
                        let Some(record) = stored.stored_record else {
                            let row = row_of(database, revision_of(&stored.key), stored.row)?;
                            return Err(corrupt_record(&row));
                        };
                        frame.index.extend(stored.key);
                        frame.push(stored.row);
                        frame.push(record);
                        Ok(())
                    })?;
                *self = next.map_or(Self::Buckets, Self::Revisions);
                Ok(frame.finish())
            }
            Self::Buckets => {
                let mut frame = Frame::new(BUCKETS, 0);
                for row in bucket_rows(database, frozen.bucket_table())? {
                    frame.push(&bucket_key(row.bucket, &row.key));
                    frame.push(&row.value);
                }
                *self = Self::End;
                Ok(frame.finish())
            }
            Self::End => Ok(Vec::new()),
        }
    }
}

/// Full keys and values of the rows of all buckets except `key`.
pub(super) type BucketRows = Vec<(Vec<u8>, Option<Vec<u8>>)>;

/// Decodes a stream while it arrives.
pub struct StreamReader {
    input: Box<dyn Read + Send>,
    /// Index and term of the last entry that the state has applied.
    pub applied: (u64, u64),
    /// Filled when the revisions have ended.
    pub(super) buckets: BucketRows,
}

impl StreamReader {
    /// Reads the start of a stream.
    pub fn open(input: impl Read + Send + 'static) -> Result<Self, StoreError> {
        let mut this = Self {
            input: Box::new(input),
            applied: (0, 0),
            buckets: Vec::new(),
        };
        if this.read(STREAM_MAGIC.len() as u64)? != STREAM_MAGIC {
            return Err(invalid("unknown format"));
        }
        let (kind, data, _) = this.frame()?;
        let (POSITION, ([index, term], [])) = (kind, data.as_chunks()) else {
            return Err(invalid("no position"));
        };
        this.applied = (u64::from_le_bytes(*index), u64::from_le_bytes(*term));
        Ok(this)
    }

    /// The next revisions; `None` at the end of the stream.
    pub(super) fn next_batch(&mut self) -> Result<Option<Batch>, StoreError> {
        let (kind, data, index) = self.frame()?;
        let malformed = || invalid("malformed frame");
        if kind == REVISIONS {
            let entries = index
                .as_chunks::<{ REVISION_KEY_BYTES + 2 * OFFSET_BYTES }>()
                .0;
            let ends = entries.iter().filter_map(|entry| {
                let (key, ends) = entry.split_first_chunk()?;
                Some((
                    *key,
                    number(ends) as usize,
                    number(&ends[OFFSET_BYTES..]) as usize,
                ))
            });
            return Batch::of(data, ends.collect())
                .map(Some)
                .ok_or_else(malformed);
        }
        if kind != BUCKETS {
            return Err(malformed());
        }
        let mut begin = 0;
        for ends in index.as_chunks::<{ 2 * OFFSET_BYTES }>().0 {
            let (middle, end) = (
                number(ends) as usize,
                number(&ends[OFFSET_BYTES..]) as usize,
            );
            let row = data.get(begin..middle).zip(data.get(middle..end));
            let (key, value) = row.ok_or_else(malformed)?;
            self.buckets.push((key.to_vec(), Some(value.to_vec())));
            begin = end;
        }
        Ok(None)
    }

    /// The kind, data and index of the next frame.
    fn frame(&mut self) -> Result<(u8, Vec<u8>, Vec<u8>), StoreError> {
        let head = self.read(HEAD_BYTES as u64)?;
        let data = self.read(number(&head[1..]))?;
        let index = self.read(number(&head[1 + OFFSET_BYTES..]))?;
        let parts = [&head, &data, &index].into_iter();
        let crc = parts.fold(0, |crc, part| crc32c::crc32c_append(crc, part));
        if self.read(4)? == crc.to_le_bytes() {
            Ok((head[0], data, index))
        } else {
            Err(invalid("checksum mismatch"))
        }
    }

    /// Allocates no more than arrives, whatever size a frame claims.
    fn read(&mut self, bytes: u64) -> Result<Vec<u8>, StoreError> {
        let mut read =
            Vec::with_capacity(bytes.min(2 * StepSizes::PRODUCTION.batch_bytes as u64) as usize);
        let mut input = (&mut self.input).take(bytes);
        match input.read_to_end(&mut read) {
            Ok(count) if count as u64 == bytes => Ok(read),
            Ok(_) => Err(invalid("unexpected EOF")),
            Err(error) => Err(invalid(error)),
        }
    }
}

fn number(bytes: &[u8]) -> u64 {
    bytes.first_chunk().map_or(0, |it| u64::from_le_bytes(*it))
}

fn invalid(reason: impl ToString) -> StoreError {
    StoreError::Stream(reason.to_string())
}
