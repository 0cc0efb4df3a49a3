//! A write-behind file underneath the database engine: another thread writes while the caller prepares the next rows.
//!
//! Checksums are computed there as well. Everything else waits until all writes are done. An error of a write is therefore returned
//! by a later call, at the latest by the next durable sync, and then by all others.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::{self, JoinHandle};

use parking_lot::Mutex;
use redb::StorageBackend;

use super::blocks::BlockFile;

/// Size of a batch for the writer thread, not counting its last write.
const BATCH_BYTES: usize = 1 << 20;
/// Number of batches that wait.
const BATCHES_MAX: usize = 8;

/// See the module documentation.
#[derive(Debug)]
pub(super) struct WriteBehind {
    file: Arc<BlockFile>,
    is_draft: Arc<AtomicBool>,
    queue: Mutex<Queue>,
    writer: Option<JoinHandle<()>>,
}

#[derive(Debug)]
struct Queue {
    /// `None` after an error.
    tasks: Option<SyncSender<Task>>,
    /// Writes not yet sent to the writer thread.
    batch: Batch,
    /// Whether the writer thread has completed everything sent to it.
    is_settled: bool,
}

/// Several writes.
#[derive(Debug, Default)]
struct Batch {
    /// The offset and size of each write.
    places: Vec<(u64, usize)>,
    bytes: Vec<u8>,
}

enum Task {
    Write(Batch),
    /// Syncs a file that need not survive a crash.
    Sync,
    /// Asks whether everything before it has succeeded.
    Report(SyncSender<io::Result<()>>),
}

impl WriteBehind {
    pub(super) fn new(file: BlockFile) -> io::Result<Self> {
        let (is_draft, file) = (file.is_draft(), Arc::new(file));
        let (tasks, received) = sync_channel(BATCHES_MAX);
        let written = file.clone();
        let writer = thread::Builder::new().name("write".to_owned());
        let writer = writer.spawn(move || write(&written, &received))?;
        Ok(Self {
            file,
            is_draft,
            queue: Mutex::new(Queue {
                tasks: Some(tasks),
                batch: Batch::default(),
                is_settled: true,
            }),
            writer: Some(writer),
        })
    }

    /// The file, once all writes are done.
    fn settled(&self) -> io::Result<&BlockFile> {
        self.queue.lock().settle()?;
        Ok(&self.file)
    }
}

impl Drop for WriteBehind {
    /// A caller that needs errors has already synced.
    fn drop(&mut self) {
        self.queue.get_mut().tasks = None;
        if let Some(writer) = self.writer.take() {
            let _ = writer.join();
        }
    }
}

impl Queue {
    fn add(&mut self, task: Task) -> io::Result<()> {
        self.is_settled = false;
        let tasks = self.tasks.as_ref().ok_or_else(failed_before)?;
        tasks.send(task).map_err(|_| failed_before())
    }

    fn submit(&mut self) -> io::Result<()> {
        if self.batch.places.is_empty() {
            return Ok(());
        }
        let next = Batch {
            places: Vec::with_capacity(self.batch.places.len()),
            bytes: Vec::with_capacity(self.batch.bytes.len()),
        };
        let batch = std::mem::replace(&mut self.batch, next);
        self.add(Task::Write(batch))
    }

    fn settle(&mut self) -> io::Result<()> {
        self.submit()?;
        if self.is_settled {
            return Ok(());
        }
        let (to, report) = sync_channel(1);
        self.add(Task::Report(to))?;
        let done = report.recv().map_err(|_| failed_before())?;
        match done {
            Ok(()) => self.is_settled = true,
            Err(_) => self.tasks = None,
        }
        done
    }
}

/// Writes until the sender is gone. After an error, nothing more.
fn write(file: &BlockFile, tasks: &Receiver<Task>) {
    let mut done = Ok(());
    for task in tasks {
        match task {
            Task::Report(to) => {
                // The caller waits for the result, and sends nothing more after an error.
                let _ = to.send(std::mem::replace(&mut done, Ok(())));
            }
            _ if done.is_err() => {}
            Task::Write(batch) => done = batch.write(file),
            Task::Sync => done = file.sync_data(),
        }
    }
}

impl Batch {
    fn write(&self, file: &BlockFile) -> io::Result<()> {
        let mut rest = &self.bytes[..];
        self.places.iter().try_for_each(|(offset, bytes)| {
            let (data, others) = rest.split_at(*bytes);
            rest = others;
            file.write(*offset, data)
        })
    }
}

fn failed_before() -> io::Error {
    io::Error::other("an earlier write has failed")
}

impl StorageBackend for WriteBehind {
    fn len(&self) -> io::Result<u64> {
        self.settled()?.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.settled()?.read(offset, out)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.settled()?.set_len(len)
    }

    fn sync_data(&self) -> io::Result<()> {
        if !self.is_draft.load(Ordering::Relaxed) {
            return self.settled()?.sync_data();
        }
        let mut queue = self.queue.lock();
        queue.submit()?;
        queue.add(Task::Sync)
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let mut queue = self.queue.lock();
        queue.batch.places.push((offset, data.len()));
        queue.batch.bytes.extend_from_slice(data);
        if queue.batch.bytes.len() >= BATCH_BYTES {
            queue.submit()
        } else {
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::super::write_buffer::BLOCK_BYTES;
    use super::*;
    use etcd_base::disk::{Access, Disk, Fault, SimulatedDisk};

    fn open(disk: &SimulatedDisk) -> BlockFile {
        let file = disk.open(Path::new("/file"), Access::Create).unwrap();
        BlockFile::open(file).unwrap()
    }

    fn behind(disk: &SimulatedDisk, blocks: u64) -> WriteBehind {
        let file = WriteBehind::new(open(disk)).unwrap();
        file.set_len((1 + blocks) * BLOCK_BYTES as u64).unwrap();
        file
    }

    #[test]
    fn everything_is_written_in_order() {
        let disk = SimulatedDisk::new();
        let file = behind(&disk, 600);
        file.is_draft.store(true, Ordering::Relaxed);
        for number in 0..1200_u64 {
            let offset = (1 + number % 600) * BLOCK_BYTES as u64;
            let block = [(number / 600) as u8 + 1; BLOCK_BYTES];
            file.write(offset, &block).unwrap();
            if number % 100 == 0 {
                file.sync_data().unwrap();
            }
        }
        file.write(0, b"header").unwrap();
        file.is_draft.store(false, Ordering::Relaxed);
        file.sync_data().unwrap();
        drop(file);
        let file = open(&disk);
        assert_eq!(file.len().unwrap(), 601 * BLOCK_BYTES as u64);
        let mut read = vec![0; 600 * BLOCK_BYTES];
        file.read(BLOCK_BYTES as u64, &mut read).unwrap();
        assert!(read.iter().all(|byte| *byte == 2));
        file.read(0, &mut read[..6]).unwrap();
        assert_eq!(&read[..6], b"header");
    }

    #[test]
    fn an_error_is_reported_by_the_next_sync_and_all_later_calls() {
        let disk = SimulatedDisk::new();
        let file = behind(&disk, 10);
        let write = || file.write(BLOCK_BYTES as u64, &[1; BLOCK_BYTES]);
        disk.fail_after(0, Fault::NoSpace);
        write().unwrap();
        let error = file.sync_data().unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        write().unwrap();
        for done in [file.sync_data(), file.set_len(0), file.len().map(drop)] {
            assert_eq!(done.unwrap_err().to_string(), failed_before().to_string());
        }
    }
}
