//! Threads for long reads: as many as there are cores, whatever the load.
//!
//! Most reads take microseconds and run on the threads that serve connections. Longer ones run here in steps of a few
//! milliseconds. Between steps a read occupies no thread, whether it is waiting for its turn or for its client to
//! receive data. A read whose client does not receive therefore costs nothing, and a cancelled one ends with its
//! current step. New reads take precedence: listing a few thousand keys does not have to wait for hundreds of
//! snapshots.
//!
//! The number of concurrent reads per client is limited, and further ones wait: a client that requests too much or
//! receives too slowly only delays itself.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures_util::Stream;
use hashbrown::HashMap;
use parking_lot::{Condvar, Mutex, MutexGuard};
use slab::Slab;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use crate::node::error::NodeError;
use etcd_platform::net::address_text;

/// Maximum number of concurrent long reads per client, because each that is not received can keep 2 MiB in memory.
const READS_PER_CLIENT_MAX: usize = 128;
/// Maximum number of waiting long reads per client; further ones are rejected.
const READS_WAITING_MAX: usize = 5_000;
/// The first steps of a read take precedence over reads that have had more,
const FIRST_STEPS: usize = 2;
/// except at every turn with this number.
const LATER_TURN: usize = 4;
/// How long a compaction keeps records needed by current reads.
const PRUNING_HELD_UP_MAX: Duration = Duration::from_secs(60);

/// Identifies whose reads are counted together: a connection by its remote address, or all Unix sockets.
pub type ClientAddress = Option<SocketAddr>;

type Step = Box<dyn FnOnce() + Send>;

/// The pool of threads for long reads.
#[derive(Default)]
pub(crate) struct ReadPool {
    line: Mutex<Line>,
    /// Notified when a step is queued.
    ready: Condvar,
    clients: Mutex<HashMap<ClientAddress, Reads>>,
    /// Main revisions needed by current reads, and since when.
    needed: Mutex<Slab<(i64, Instant)>>,
}

/// Steps waiting for a thread. Each read has at most one, and the number of reads per client is limited.
#[derive(Default)]
struct Line {
    /// The first steps of reads, by client.
    first: HashMap<ClientAddress, VecDeque<Step>>,
    /// Those clients in turn: a sort is a single long step, and one client may have queued many.
    turns: VecDeque<ClientAddress>,
    later: VecDeque<Step>,
    turn: usize,
    ended: bool,
}

impl Line {
    fn next(&mut self) -> Option<Step> {
        self.turn = (self.turn + 1) % LATER_TURN;
        match self.turn {
            0 => self.later.pop_front().or_else(|| self.next_first()),
            _ => self.next_first().or_else(|| self.later.pop_front()),
        }
    }

    fn next_first(&mut self) -> Option<Step> {
        let client = self.turns.pop_front()?;
        let steps = self.first.get_mut(&client)?;
        let step = steps.pop_front();
        match steps.is_empty() {
            true => drop(self.first.remove(&client)),
            false => self.turns.push_back(client),
        }
        step
    }

    fn push_first(&mut self, client: ClientAddress, step: Step) {
        let steps = self.first.entry(client).or_default();
        if steps.is_empty() {
            self.turns.push_back(client);
        }
        steps.push_back(step);
    }
}

/// The long reads of a client.
struct Reads {
    under_way: Arc<Semaphore>,
    /// Including waiting ones.
    all: usize,
}

impl ReadPool {
    /// The body of each thread: runs steps until the pool is stopped.
    pub(crate) fn run(&self) {
        let mut line = self.line.lock();
        while !line.ended {
            match line.next() {
                Some(step) => MutexGuard::unlocked(&mut line, step),
                None => self.ready.wait(&mut line),
            }
        }
    }

    /// Ends the threads and drops waiting steps.
    pub(crate) fn stop(&self) {
        let left = std::mem::replace(
            &mut *self.line.lock(),
            Line {
                ended: true,
                ..Line::default()
            },
        );
        self.ready.notify_all();
        drop(left);
    }

    fn push(&self, client: ClientAddress, step: Step, is_first: bool) {
        let mut line = self.line.lock();
        if line.ended {
            return;
        }
        match is_first {
            true => line.push_first(client, step),
            false => line.later.push_back(step),
        }
        drop(line);
        self.ready.notify_one();
    }

    /// Starts a long read; waits while its client has too many.
    pub(crate) async fn begin(
        self: &Arc<Self>,
        client: ClientAddress,
    ) -> Result<LongRead, NodeError> {
        let under_way = {
            let mut clients = self.clients.lock();
            let reads = clients.entry(client).or_insert_with(|| Reads {
                under_way: Arc::new(Semaphore::new(READS_PER_CLIENT_MAX)),
                all: 0,
            });
            if reads.all >= READS_PER_CLIENT_MAX + READS_WAITING_MAX {
                tracing::warn!(
                    "remote-addr" = address_text(client),
                    "reads-max" = reads.all,
                    "rejected a long read because its client has too many in progress; the client must read its pending \
                     responses"
                );
                return Err(NodeError::TooManyRequests);
            }
            reads.all += 1;
            reads.under_way.clone()
        };
        let counted = Counted {
            pool: self.clone(),
            client,
            steps: AtomicUsize::new(0),
            needed: None,
        };
        let place = under_way.acquire_owned().await;
        Ok(LongRead {
            _place: place.map_err(|_| NodeError::Stopped)?,
            counted,
        })
    }

    /// Whether a compaction at `revision`, started at `began`, must keep its records for now because a read needs them.
    pub(crate) fn holds_up(&self, revision: i64, began: Instant) -> bool {
        let needs = |(needed, since): &(i64, Instant)| {
            *needed < revision && since.elapsed() < PRUNING_HELD_UP_MAX
        };
        began.elapsed() < PRUNING_HELD_UP_MAX
            && self.needed.lock().iter().any(|(_, read)| needs(read))
    }
}

/// A long read, from start to end.
pub struct LongRead {
    // Released before the read is removed from the count.
    _place: OwnedSemaphorePermit,
    counted: Counted,
}

/// A read included in its client's count.
struct Counted {
    pool: Arc<ReadPool>,
    client: ClientAddress,
    /// Number of steps so far.
    steps: AtomicUsize,
    needed: Option<usize>,
}

impl Drop for Counted {
    fn drop(&mut self) {
        if let Some(needed) = self.needed {
            self.pool.needed.lock().remove(needed);
        }
        let mut clients = self.pool.clients.lock();
        if let Some(reads) = clients.get_mut(&self.client) {
            reads.all -= 1;
            if reads.all == 0 {
                clients.remove(&self.client);
            }
        }
    }
}

impl LongRead {
    /// Asks compaction to keep the state at a main revision until the read ends.
    pub fn needs(&mut self, revision: i64) {
        let mut needed = self.counted.pool.needed.lock();
        if let Some(before) = self.counted.needed.take() {
            needed.remove(before);
        }
        self.counted.needed = Some(needed.insert((revision, Instant::now())));
    }

    /// Queues a step immediately and returns its result. The step can ask whether somebody is still waiting for it; if
    /// nobody is when its turn comes, it does not run.
    pub fn step<R, S>(
        &self,
        step: S,
    ) -> impl Future<Output = Result<R, NodeError>> + Send + use<R, S>
    where
        R: Send + 'static,
        S: FnOnce(&dyn Fn() -> bool) -> R + Send + 'static,
    {
        let (reply, answer) = oneshot::channel();
        let step = move || {
            if !reply.is_closed() {
                let result = step(&|| !reply.is_closed());
                let _ = reply.send(result);
            }
        };
        let steps = self.counted.steps.fetch_add(1, Ordering::Relaxed);
        let pool = &self.counted.pool;
        pool.push(self.counted.client, Box::new(step), steps < FIRST_STEPS);
        async move { answer.await.map_err(|_| NodeError::Stopped) }
    }

    /// A stream of the results of repeated steps, until one returns nothing more. The next result is computed while one
    /// is being sent to the client, but no further ones.
    pub fn results<R: Send + 'static>(
        self,
        step: impl FnMut() -> Option<R> + Send + 'static,
    ) -> impl Stream<Item = Result<R, NodeError>> + Send + 'static {
        let first = next(&self, step);
        futures_util::stream::unfold(Some((self, first)), async |state| {
            let (read, running) = state?;
            match running.await {
                Ok((Some(result), step)) => {
                    let running = next(&read, step);
                    Some((Ok(result), Some((read, running))))
                }
                Ok((None, _)) => None,
                Err(error) => Some((Err(error), None)),
            }
        })
    }
}

fn next<R: Send + 'static, F: FnMut() -> Option<R> + Send + 'static>(
    read: &LongRead,
    mut step: F,
) -> impl Future<Output = Result<(Option<R>, F), NodeError>> + Send + use<R, F> {
    read.step(move |_| (step(), step))
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use futures_util::{FutureExt, StreamExt};

    use super::*;

    fn pool(threads: usize) -> Arc<ReadPool> {
        let pool = Arc::new(ReadPool::default());
        for _ in 0..threads {
            let pool = pool.clone();
            std::thread::spawn(move || pool.run());
        }
        pool
    }

    fn client(port: u16) -> ClientAddress {
        Some(([127, 0, 0, 1], port).into())
    }

    #[tokio::test]
    async fn reads_that_nobody_takes_hold_no_thread() {
        let pool = pool(1);
        let mut unread = Vec::new();
        for port in 0..500 {
            let read = pool.begin(client(port)).await.unwrap();
            let mut results = Box::pin(read.results(|| Some(())));
            assert!(results.next().await.unwrap().is_ok());
            unread.push(results);
        }
        let read = pool.begin(client(500)).await.unwrap();
        assert_eq!(read.step(|_| 7).await.unwrap(), 7);
    }

    #[tokio::test]
    async fn a_client_with_too_many_reads_waits_alone() {
        let pool = pool(1);
        let mut reads = Vec::new();
        for _ in 0..READS_PER_CLIENT_MAX {
            reads.push(pool.begin(client(1)).await.unwrap());
        }
        let mut waiting: Vec<_> = (0..READS_WAITING_MAX)
            .map(|_| Box::pin(pool.begin(client(1))))
            .collect();
        for one in &mut waiting {
            assert!(one.now_or_never().is_none());
        }
        let refused = pool.begin(client(1)).await;
        assert!(matches!(refused, Err(NodeError::TooManyRequests)));
        drop(pool.begin(client(2)).await.unwrap());
        // Reads that end, and reads cancelled while waiting, make room immediately.
        drop(waiting.pop());
        reads.pop();
        drop(waiting.swap_remove(0).await.unwrap());
        drop((reads, waiting));
        assert!(pool.clients.lock().is_empty());
    }

    #[tokio::test]
    async fn a_cancelled_step_is_told_so_and_one_in_line_never_begins() {
        let pool = pool(1);
        let read = pool.begin(None).await.unwrap();
        let (began, begun) = mpsc::channel();
        let (ended, end) = mpsc::channel();
        let running = read.step(move |wanted| {
            began.send(()).unwrap();
            while wanted() {
                std::thread::yield_now();
            }
            ended.send("given up").unwrap();
        });
        begun.recv().unwrap();
        let (never, nothing) = mpsc::channel::<()>();
        drop(read.step(move |_| never.send(())));
        drop(running);
        assert_eq!(end.recv(), Ok("given up"));
        assert!(nothing.recv().is_err(), "dropped without being called");
    }

    #[tokio::test]
    async fn compaction_leaves_what_a_read_needs_for_a_while() {
        let pool = pool(1);
        let now = Instant::now();
        let mut read = pool.begin(None).await.unwrap();
        assert!(!pool.holds_up(8, now));
        read.needs(7);
        assert!(pool.holds_up(8, now));
        assert!(!pool.holds_up(7, now));
        if let Some(long_ago) = now.checked_sub(PRUNING_HELD_UP_MAX) {
            assert!(!pool.holds_up(8, long_ago));
        }
        drop(read);
        assert!(!pool.holds_up(8, now));
    }

    #[tokio::test]
    async fn whoever_waits_when_the_threads_end_is_let_go() {
        let pool = pool(0);
        let read = pool.begin(None).await.unwrap();
        let waiting = read.step(|_| ());
        pool.stop();
        pool.run();
        assert!(matches!(waiting.await, Err(NodeError::Stopped)));
        assert!(matches!(read.step(|_| ()).await, Err(NodeError::Stopped)));
    }

    #[tokio::test]
    async fn a_read_that_has_just_begun_goes_before_those_that_go_on_and_on() {
        let pool = pool(0);
        let (done, order) = mpsc::channel();
        let step = |read: &LongRead, name| {
            let done = done.clone();
            read.step(move |_| done.send(name).unwrap())
        };
        let (long, new) = (pool.begin(None).await, pool.begin(None).await);
        let (long, new) = (long.unwrap(), new.unwrap());
        let steps: Vec<_> = (0..10).map(|_| step(&long, "long")).collect();
        let first = step(&new, "new");
        for _ in 0..11 {
            let next = pool.line.lock().next().unwrap();
            next();
        }
        let order: Vec<_> = order.try_iter().collect();
        assert_eq!(order[..4], ["long", "long", "new", "long"]);
        drop((steps, first));
    }

    #[tokio::test]
    async fn clients_take_turns_with_new_reads() {
        let (pool, order) = (
            Arc::new(ReadPool::default()),
            Arc::new(Mutex::new(Vec::new())),
        );
        let mut reads = Vec::new();
        for port in [1, 1, 1, 2, 3, 2] {
            let (read, order) = (pool.begin(client(port)).await.unwrap(), order.clone());
            reads.push(read.step(move |_| order.lock().push(port)));
        }
        std::iter::from_fn(|| pool.line.lock().next()).for_each(|step| step());
        assert_eq!(*order.lock(), [1, 2, 3, 1, 2, 1]);
    }
}
