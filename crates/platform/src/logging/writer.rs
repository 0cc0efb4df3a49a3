//! The log thread. All other threads only put lines into its bounded queue.
//!
//! Logging never waits for an output. If the queue is full because a pipe, disk or the journal is
//! stuck, lines are dropped and counted; the count is logged once there is space again.

use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use flume::{Receiver, Sender, bounded};

use super::encode::Encoder;
use super::error::LogError;
use super::journal::Journal;
use super::level::Level;
use super::line::Line;
use super::sample::Sampler;

/// Maximum number of queued lines; further ones are dropped.
const QUEUE_LINES_MAX: usize = 8192;
/// Timeout of [`Writer::flush`].
const FLUSH_MAX: Duration = Duration::from_secs(2);
/// Minimum interval between reports of dropped lines.
const DROPPED_INTERVAL: Duration = Duration::from_secs(1);

pub(super) type Opener = Box<dyn Fn() -> Result<Box<dyn Write + Send>, LogError> + Send>;

pub(super) enum Sink {
    /// Text, with one write per line.
    Text(Encoder, Box<dyn Write + Send>),
    /// Like `Text`, with a way to open the file again.
    File(Encoder, Box<dyn Write + Send>, Opener),
    /// Structured fields for the journal.
    Journal(Journal),
    /// The journal of a service that logs elsewhere, or without priorities. It gets only the lines
    /// after which the process ends.
    ExitReasons(Journal),
}

impl Sink {
    fn write(&mut self, line: &Line, text: &mut String) -> std::io::Result<()> {
        match self {
            Self::Text(encoder, out) | Self::File(encoder, out, _) => {
                encoder.encode(line, text);
                out.write_all(text.as_bytes())
            }
            Self::Journal(journal) => journal.send(line),
            Self::ExitReasons(journal) if line.level > Level::Error => journal.send(line),
            Self::ExitReasons(_) => Ok(()),
        }
    }
}

/// Writes a line on the calling thread, before the log thread exists.
pub(super) fn write_directly(sinks: &mut [Sink], line: &Line) {
    let mut text = String::new();
    for sink in sinks {
        let _ = sink.write(line, &mut text); // There is nowhere to report it.
    }
}

enum WriterTask {
    Line(Box<Line>),
    Flushed(Sender<()>),
    Reopen,
}

/// The sending side of the log thread.
pub(super) struct Writer {
    level: Level,
    sampler: Sampler,
    queue: Sender<WriterTask>,
    dropped: Arc<AtomicU64>,
}

impl Writer {
    /// Starts the log thread. It ends with the process, or in tests with the last handle.
    pub(super) fn start(level: Level, sinks: Vec<Sink>) -> std::io::Result<Arc<Self>> {
        Self::with_queue(level, sinks, QUEUE_LINES_MAX)
    }

    fn with_queue(level: Level, sinks: Vec<Sink>, lines_max: usize) -> std::io::Result<Arc<Self>> {
        let (queue, lines) = bounded(lines_max);
        let dropped = Arc::new(AtomicU64::new(0));
        let counter = Arc::clone(&dropped);
        std::thread::Builder::new()
            .name("log".to_owned())
            .spawn(move || run(&lines, sinks, &counter))
            .map_err(etcd_base::threads::cannot_start)?;
        Ok(Arc::new(Self {
            level,
            sampler: Sampler::new(),
            queue,
            dropped,
        }))
    }

    pub(super) fn level(&self) -> Level {
        self.level
    }

    pub(super) fn enabled(&self, level: Level) -> bool {
        level >= self.level
    }

    /// Number of lines dropped so far.
    pub(super) fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }

    /// Queues a line if its level and sampling permit. Never blocks, except for lines above level
    /// error: the process ends after them, so they are written when this returns.
    pub(super) fn emit(&self, line: Line) {
        if !self.enabled(line.level) {
            return;
        }
        if line.level > Level::Error {
            let _ = self
                .queue
                .send_timeout(WriterTask::Line(Box::new(line)), FLUSH_MAX);
            self.flush();
        } else if self.sampler.passes(line.level, &line.message, line.time)
            && self
                .queue
                .try_send(WriterTask::Line(Box::new(line)))
                .is_err()
        {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Has the files opened again after the queued lines. Never blocks for longer than a flush.
    pub(super) fn reopen(&self) {
        let _ = self.queue.send_timeout(WriterTask::Reopen, FLUSH_MAX);
    }

    /// Waits until everything queued is written, or until [`FLUSH_MAX`] has passed.
    pub(super) fn flush(&self) {
        let (flushed, done) = bounded(1);
        let start = Instant::now();
        if self
            .queue
            .send_timeout(WriterTask::Flushed(flushed), FLUSH_MAX)
            .is_ok()
        {
            let _ = done.recv_timeout(FLUSH_MAX.saturating_sub(start.elapsed()));
        }
    }
}

fn run(lines: &Receiver<WriterTask>, mut sinks: Vec<Sink>, dropped: &AtomicU64) {
    let mut text = String::new();
    let mut reported = 0;
    let mut reported_at: Option<Instant> = None;
    while let Ok(message) = lines.recv() {
        match message {
            WriterTask::Line(line) => write(&mut sinks, &line, &mut text, dropped),
            WriterTask::Flushed(done) => {
                let _ = done.try_send(());
            }
            WriterTask::Reopen => {
                for error in reopen(&mut sinks) {
                    let line =
                        Line::warn("failed to reopen the log; the previous file remains in use");
                    write(
                        &mut sinks,
                        &line.display("error", error),
                        &mut text,
                        dropped,
                    );
                }
            }
        }
        let count = dropped.load(Ordering::Relaxed);
        let due = reported_at.is_none_or(|at| at.elapsed() >= DROPPED_INTERVAL);
        if count > reported && due {
            let line = Line::warn("log lines were dropped because an output is too slow")
                .with("dropped", count - reported)
                .with("dropped-total", count);
            write(&mut sinks, &line, &mut text, dropped);
            (reported, reported_at) = (count, Some(Instant::now()));
        }
    }
}

fn reopen(sinks: &mut [Sink]) -> Vec<LogError> {
    let reopen = |sink: &mut Sink| match sink {
        Sink::File(_, out, open) => open().map(|file| *out = file).err(),
        _ => None,
    };
    sinks.iter_mut().filter_map(reopen).collect()
}

fn write(sinks: &mut [Sink], line: &Line, text: &mut String, dropped: &AtomicU64) {
    for sink in sinks {
        if sink.write(line, text).is_err() {
            dropped.fetch_add(1, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixDatagram;
    use std::sync::Mutex;

    use super::super::options::Format;
    use super::*;

    #[derive(Clone, Default)]
    struct Memory(Arc<Mutex<Vec<u8>>>);

    impl Write for Memory {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.0.lock().unwrap().write(bytes)
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    impl Memory {
        fn sink(&self) -> Sink {
            Sink::Text(Encoder::new(Format::Json), Box::new(self.clone()))
        }

        fn messages(&self) -> Vec<String> {
            let bytes = self.0.lock().unwrap().clone();
            let text = String::from_utf8(bytes).unwrap();
            let message = |line: &str| {
                let line: serde_json::Value = serde_json::from_str(line).unwrap();
                line["msg"].as_str().unwrap().to_owned()
            };
            text.lines().map(message).collect()
        }
    }

    #[test]
    fn level_flush_and_fatal() {
        let memory = Memory::default();
        let writer = Writer::start(Level::Info, vec![memory.sink()]).unwrap();
        writer.emit(Line::new(Level::Debug, "hidden"));
        writer.emit(Line::info("one"));
        writer.flush();
        assert_eq!(memory.messages(), ["one"]);
        writer.emit(Line::fatal("two"));
        assert_eq!(
            memory.messages(),
            ["one", "two"],
            "fatal lines are written immediately"
        );
    }

    /// A stalled journal: its socket fills up, then the queue, and callers continue. If they waited
    /// for the journal, each of these lines would take a second.
    #[test]
    fn a_blocked_journal_blocks_no_caller() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("socket");
        let stopped = UnixDatagram::bind(&path).unwrap();
        let sinks = vec![Sink::Journal(Journal::connect_to(&path).unwrap())];
        let (queue_lines, socket_lines_max, lines) = (16, 1_000, 10_000);
        let writer = Writer::with_queue(Level::Info, sinks, queue_lines).unwrap();
        for number in 0..lines {
            writer.emit(Line::info(format!("line {number}")));
        }
        assert!(writer.dropped() >= lines - queue_lines as u64 - socket_lines_max);
        let mut buffer = [0; 1024];
        let length = stopped.recv(&mut buffer).unwrap();
        assert!(
            buffer[..length].starts_with(b"MESSAGE=line 0\n"),
            "sent lines have arrived"
        );
    }

    #[test]
    fn dropped_lines_are_reported() {
        let memory = Memory::default();
        let held = memory.0.lock().unwrap();
        let writer = Writer::with_queue(Level::Info, vec![memory.sink()], 2).unwrap();
        for number in 0..10 {
            writer.emit(Line::info(format!("{number}")));
        }
        drop(held);
        writer.flush();
        writer.flush(); // The report follows the first line.
        assert!(writer.dropped() >= 7);
        assert!(
            memory
                .messages()
                .iter()
                .any(|m| m.starts_with("log lines were dropped"))
        );
    }
}
