//! The sink of the audit log: a bounded queue of JSON lines, and a thread that writes them to a
//! file or the journal.
//!
//! No request waits for it. Records that do not fit or cannot be written are counted, and the count
//! is the next record.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use parking_lot::{Condvar, Mutex, MutexGuard};

use super::journal::{Journal, NoJournal};
use super::rate_limit::RateLimit;
use crate::metrics;
use etcd_base::disk::open_or_create;
use etcd_base::go::os_error_text;

const QUEUE_BYTES_MAX: usize = 8 << 20;
/// The rest of the queue is reserved for records that matter most, so that a flood of others cannot
/// displace them.
const ORDINARY_BYTES_MAX: usize = 6 << 20;
/// Records are collected for this long, so that they share a write and a wake-up.
const BATCH_DELAY: Duration = Duration::from_millis(10);
/// The interval at which a failed sink is tried again.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long a shutdown waits for the sink.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The value of `SYSLOG_IDENTIFIER` in the journal.
const IDENTIFIER: &str = "etcd-audit";

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AuditOutput {
    Journal,
    File(PathBuf),
}

/// Why the output of `--audit-log` cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum AuditError {
    #[error(
        "--audit-log: cannot open {}: {}; choose a file that the server's user can write, under \
         systemd in /var/log/etcd",
        path.display(),
        os_error_text(source)
    )]
    Open { path: PathBuf, source: io::Error },
    #[error("--audit-log: {0}; name a file instead")]
    Journal(#[from] NoJournal),
    #[error(transparent)]
    Thread(io::Error),
}

/// See the module documentation.
pub struct AuditSink {
    shared: Arc<Shared>,
    thread: JoinHandle<()>,
}

#[derive(Default)]
struct Shared {
    queue: Mutex<Queue>,
    changed: Condvar,
}

#[derive(Default)]
struct Queue {
    lines: Vec<u8>,
    /// Not reported in the log yet.
    dropped: u64,
    is_closed: bool,
}

trait Output: Send + 'static {
    /// An error has the length of the whole lines that were written.
    fn write(&mut self, lines: &[u8]) -> Result<(), (usize, io::Error)>;
}

impl AuditSink {
    pub fn open(output: &AuditOutput) -> Result<Self, AuditError> {
        let started = match output {
            AuditOutput::Journal => Self::start(Journal::connect()?),
            AuditOutput::File(path) => {
                let failed = |source| AuditError::Open {
                    path: path.clone(),
                    source,
                };
                Self::start(LogFile::open(path).map_err(failed)?)
            }
        };
        started.map_err(|error| AuditError::Thread(etcd_base::threads::cannot_start(error)))
    }

    fn start(output: impl Output) -> io::Result<Self> {
        let shared = Arc::new(Shared::default());
        let writer = shared.clone();
        let thread = std::thread::Builder::new()
            .name("audit".to_owned())
            .spawn(move || writer.run(output))?;
        Ok(Self { shared, thread })
    }

    /// Queues a line, which ends in its only line feed.
    pub fn record(&self, line: &[u8], has_priority: bool) {
        let bytes_max = if has_priority {
            QUEUE_BYTES_MAX
        } else {
            ORDINARY_BYTES_MAX
        };
        let mut queue = self.shared.queue.lock();
        let was_idle = queue.lines.is_empty();
        if queue.lines.len() + line.len() <= bytes_max {
            queue.lines.extend_from_slice(line);
        } else {
            queue.dropped += 1;
            metrics::global().audit_dropped.inc();
        }
        if was_idle {
            self.shared.changed.notify_one();
        }
    }

    /// Writes what is queued. Later records are lost.
    pub fn close(&self) {
        self.shared.queue.lock().is_closed = true;
        self.shared.changed.notify_one();
        let began = Instant::now();
        while !self.thread.is_finished() && began.elapsed() < CLOSE_TIMEOUT {
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

impl Drop for AuditSink {
    fn drop(&mut self) {
        self.shared.queue.lock().is_closed = true;
        self.shared.changed.notify_one();
    }
}

impl Shared {
    fn run(&self, mut output: impl Output) {
        let (mut lines, failures) = (Vec::new(), RateLimit::default());
        let mut queue = self.queue.lock();
        loop {
            self.changed.wait_while(&mut queue, |queue| {
                queue.lines.is_empty() && queue.dropped == 0 && !queue.is_closed
            });
            self.changed
                .wait_while_for(&mut queue, |queue| !queue.is_closed, BATCH_DELAY);
            lines.clear();
            std::mem::swap(&mut lines, &mut queue.lines);
            let (dropped, is_last) = (std::mem::take(&mut queue.dropped), queue.is_closed);
            let written = MutexGuard::unlocked(&mut queue, || write(&mut output, &lines, dropped));
            if let Err((unreported, error)) = written {
                queue.dropped += unreported;
                if failures.allow((), Instant::now()).is_some() || is_last {
                    let error = os_error_text(&error);
                    tracing::warn!(
                        error,
                        "dropped-records" = queue.dropped,
                        "cannot write the audit log; records are being dropped"
                    );
                }
                self.changed
                    .wait_while_for(&mut queue, |queue| !queue.is_closed, RETRY_INTERVAL);
            }
            if is_last {
                return;
            }
        }
    }
}

/// Writes records and then the number of those that were `dropped`. An error has the number that is
/// still to be reported.
fn write(output: &mut impl Output, lines: &[u8], dropped: u64) -> Result<(), (u64, io::Error)> {
    output.write(lines).map_err(|(written, error)| {
        let lost = lines[written..]
            .iter()
            .filter(|byte| **byte == b'\n')
            .count() as u64;
        metrics::global().audit_dropped.add(lost);
        (dropped + lost, error)
    })?;
    if dropped == 0 {
        return Ok(());
    }
    let notice = format!(
        "{{\"time\":\"{:.6}\",\"operation\":\"AuditRecordsDropped\",\"dropped\":{dropped}}}\n",
        Timestamp::now()
    );
    output
        .write(notice.as_bytes())
        .map_err(|(_, error)| (dropped, error))
}

impl Output for Journal {
    fn write(&mut self, lines: &[u8]) -> Result<(), (usize, io::Error)> {
        let mut written = 0;
        for line in lines.split_inclusive(|byte| *byte == b'\n') {
            let message = String::from_utf8_lossy(line.trim_ascii_end());
            self.send_message(IDENTIFIER, &message)
                .map_err(|error| (written, error))?;
            written += line.len();
        }
        Ok(())
    }
}

/// A file that is reopened after it has been renamed or deleted, so that logrotate needs no signal.
struct LogFile {
    path: PathBuf,
    file: File,
    /// Whether the file ends within a line, after a crash or on a full disk.
    is_torn: bool,
}

impl LogFile {
    fn open(path: &Path) -> io::Result<Self> {
        let file = open_or_create(path, OpenOptions::new().read(true).append(true).mode(0o600))?;
        let mut last = *b"\n";
        if let Some(offset) = file.metadata()?.len().checked_sub(1) {
            file.read_at(&mut last, offset)?;
        }
        Ok(Self {
            path: path.to_owned(),
            file,
            is_torn: last != *b"\n",
        })
    }

    fn prepare(&mut self) -> io::Result<()> {
        let open = self.file.metadata()?;
        if !std::fs::metadata(&self.path)
            .is_ok_and(|named| (named.dev(), named.ino()) == (open.dev(), open.ino()))
        {
            *self = Self::open(&self.path)?;
        }
        if self.is_torn {
            self.file.write_all(b"\n")?;
            self.is_torn = false;
        }
        Ok(())
    }
}

impl Output for LogFile {
    fn write(&mut self, lines: &[u8]) -> Result<(), (usize, io::Error)> {
        self.prepare().map_err(|error| (0, error))?;
        let mut written = 0;
        while written < lines.len() {
            let error = match self.file.write(&lines[written..]) {
                Ok(0) => io::ErrorKind::WriteZero.into(),
                Ok(bytes) => {
                    written += bytes;
                    continue;
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => error,
            };
            // The torn line is counted as dropped, so it is removed if that is possible.
            let whole = lines[..written]
                .iter()
                .rposition(|byte| *byte == b'\n')
                .map_or(0, |at| at + 1);
            let torn = (written - whole) as u64;
            let remove = || {
                self.file
                    .set_len(self.file.metadata()?.len().saturating_sub(torn))
            };
            self.is_torn = torn > 0 && remove().is_err();
            return Err((whole, error));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    /// Blocks while its lock is held. A call that fails writes only its first line.
    struct Flaky {
        written: Arc<Mutex<Vec<u8>>>,
        failures: usize,
    }

    impl Output for Flaky {
        fn write(&mut self, lines: &[u8]) -> Result<(), (usize, io::Error)> {
            let first = lines
                .iter()
                .position(|byte| *byte == b'\n')
                .map_or(0, |at| at + 1);
            let fails = self.failures > 0 && first < lines.len();
            self.failures -= usize::from(fails);
            self.written
                .lock()
                .extend(if fails { &lines[..first] } else { lines });
            if fails {
                Err((first, io::ErrorKind::StorageFull.into()))
            } else {
                Ok(())
            }
        }
    }

    #[test]
    fn every_record_is_written_in_order_or_counted() {
        for seed in 0..4 {
            let (mut random, written) = (
                SmallRng::seed_from_u64(seed),
                Arc::new(Mutex::new(Vec::new())),
            );
            let failures = usize::from(seed == 0);
            let sink = AuditSink::start(Flaky {
                written: written.clone(),
                failures,
            })
            .unwrap();
            let stalled = written.lock();
            let records = 400;
            for number in 0..records {
                let padding = " ".repeat(random.random_range(0..100_000));
                sink.record(format!("{number}{padding}\n").as_bytes(), false);
            }
            sink.record(
                format!("{records}{}\n", " ".repeat(200_000)).as_bytes(),
                true,
            );
            drop(stalled);
            let has_notice = || written.lock().ends_with(b"}\n");
            while !has_notice() {
                std::thread::sleep(BATCH_DELAY);
            }
            sink.close();
            let text = String::from_utf8(written.lock().clone()).unwrap();
            let (mut numbers, mut dropped) = (Vec::new(), 0);
            for line in text.lines() {
                match line.split_once("\"AuditRecordsDropped\",\"dropped\":") {
                    Some((_, count)) => {
                        dropped += count.trim_end_matches('}').parse::<usize>().unwrap()
                    }
                    None => numbers.push(line.trim().parse::<usize>().unwrap()),
                }
            }
            assert!(numbers.is_sorted() && dropped > 0, "seed {seed}");
            assert_eq!(numbers.len() + dropped, records + 1, "seed {seed}");
            assert!(
                failures > 0 || numbers.last() == Some(&records),
                "seed {seed}: priority"
            );
        }
    }

    #[test]
    fn a_file_is_continued_after_a_torn_line_and_reopened_after_rotation() {
        let directory = tempfile::tempdir().unwrap();
        let [path, rotated] = ["audit.log", "audit.log.1"].map(|name| directory.path().join(name));
        std::fs::write(&path, "{\"torn").unwrap();
        let mut file = LogFile::open(&path).unwrap();
        Output::write(&mut file, b"1\n").unwrap();
        std::fs::rename(&path, &rotated).unwrap();
        Output::write(&mut file, b"2\n").unwrap();
        assert_eq!(
            [&rotated, &path].map(|path| std::fs::read_to_string(path).unwrap()),
            ["{\"torn\n1\n", "2\n"]
        );
        assert_eq!(std::fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
    }
}
