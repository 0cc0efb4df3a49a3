//! Threads for long reads: a fixed number per core, whatever the load.
//!
//! Most reads take microseconds and run on the threads that serve connections. Longer ones run here
//! in steps of a few milliseconds. Between steps a read occupies no thread, whether it is waiting
//! for its turn or for its client to receive data. A read whose client does not receive therefore
//! costs nothing, and a cancelled one ends with its current step. New reads take precedence:
//! listing a few thousand keys does not have to wait for hundreds of snapshots.
//!
//! The memory budget limits ranges. Other reads have a number of places per connection and
//! [`ReadKind`], and further ones wait: streams that a client does not receive delay no other kind
//! of read.
//!
//! Long reads do not use tokio's blocking pool: there, every unread response would occupy a thread,
//! and each thread would keep the memory that it had allocated.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures_util::Stream;
use hashbrown::HashMap;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use crate::node::error::NodeError;
use crate::node::reads::needs::{Need, Needs};
use crate::node::reads::run_queue::RunQueue;
use crate::node::writes::admission::Admission;
use etcd_accounting::{CALL_BYTES, CallStage, Connection, Limit, Meter, Tenant};
use etcd_storage::store::Values;

/// Maximum number of concurrent long reads per client and [`ReadKind`], because a snapshot that is
/// not received can keep 2 MiB in memory.
const READS_PER_CLIENT_MAX: usize = 128;
/// Maximum number of waiting long reads per client and [`ReadKind`]; the backlog usually limits
/// them first.
const READS_WAITING_MAX: usize = 65_536;
/// How long a long read waits while its connection is not served.
const WAITING_TIMEOUT: Duration = Duration::from_secs(60);
/// The first steps of a read take precedence over reads that have had more.
const FIRST_STEPS: usize = 2;
/// Number of waiting steps above which cold reads are not added to them.
const QUEUED_STEPS_MAX: usize = 4096;
/// After this many steps, a stream yields to writes that are not keeping up.
const UNPACED_STEPS: usize = 32;
/// Number of threads that take steps in place of those that wait for the disk.
pub(crate) const SPARE_THREADS: usize = 16;

/// Planning a response with more work than this, in keys visited, takes too long for a step.
const STEP_WORK_MAX: u64 = 20_000;

/// The threads that a piece of work is for.
#[derive(Clone, Copy)]
pub(crate) enum Lane {
    Steps,
    /// Work that cannot be divided, such as a sort. The kernel preempts it, and one client can
    /// occupy only half of these threads.
    Scans,
}

/// The reads that share a connection's places.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum ReadKind {
    /// Ends without waiting for its client, such as a hash.
    Call,
    /// Keeps its place until its client has received it, such as a snapshot.
    Stream,
}

type PlaceOwner = (Option<Connection>, ReadKind);

/// The pool of threads for long reads.
pub(crate) struct ReadPool {
    /// The run queues, by [`Lane`].
    lanes: [Arc<RunQueue>; 2],
    clients: Mutex<HashMap<PlaceOwner, Reads>>,
    pub(crate) needs: Needs,
    admission: Arc<Admission>,
}

/// The long reads of a client.
struct Reads {
    under_way: Arc<Semaphore>,
    /// The number of reads, including waiting ones.
    all: usize,
}

impl ReadPool {
    /// Creates a pool with `cores` threads of [`Lane::Steps`] and twice as many of [`Lane::Scans`].
    pub(crate) fn new(cores: usize, admission: Arc<Admission>) -> Self {
        Self {
            lanes: [cores + SPARE_THREADS / 2, cores].map(|it| Arc::new(RunQueue::new(it))),
            clients: Mutex::default(),
            needs: Needs::default(),
            admission,
        }
    }

    /// The body of each thread: runs steps until the pool is stopped.
    pub(crate) fn run(&self, lane: Lane) {
        self.lanes[lane as usize].run(false);
    }

    /// The body of each of the [`SPARE_THREADS`].
    pub(crate) fn run_spare(&self) {
        self.lanes[Lane::Steps as usize].run(true);
    }

    /// Ends the threads and drops waiting steps.
    pub(crate) fn stop(&self) {
        self.lanes.iter().for_each(|lane| lane.stop());
    }

    /// Runs a read that may wait for the disk, in a client's turn.
    pub(crate) fn spawn(&self, client: &Meter, read: impl FnOnce() + Send + 'static) {
        self.lanes[Lane::Steps as usize].push(client.tenant(), Box::new(read), true);
    }

    /// Repeats a step in a client's turns, behind new reads, until it returns false.
    pub(crate) fn spawn_steps(&self, client: &Meter, step: impl FnMut() -> bool + Send + 'static) {
        repeat(
            self.lanes[Lane::Steps as usize].clone(),
            client.tenant(),
            step,
        );
    }

    /// Whether reads of records that are not in memory should be left to this pool. Not while it is
    /// far behind: a read in place slows its caller down, as nothing else would.
    pub(crate) fn takes_cold_reads(&self, values: &Values) -> bool {
        values.is_cold() && self.has_room()
    }

    pub(crate) fn has_room(&self) -> bool {
        self.lanes[Lane::Steps as usize].queued() < QUEUED_STEPS_MAX
    }

    #[cfg(any(test, feature = "test-support"))]
    pub(crate) fn has_steps(&self) -> bool {
        self.lanes[Lane::Steps as usize].queued() > 0
    }

    #[cfg(any(test, feature = "test-support"))]
    pub(crate) fn run_step(&self) -> bool {
        self.lanes[Lane::Steps as usize].run_one()
    }

    /// Starts a long read that takes no place, because its caller reserves its memory.
    pub(crate) fn begin_range(self: &Arc<Self>, meter: &Meter) -> LongRead {
        LongRead {
            pool: self.clone(),
            meter: meter.clone(),
            steps: AtomicUsize::new(0),
            needed: None,
            place: None,
        }
    }

    /// Starts a long read; waits while its client has too many of this kind.
    pub(crate) async fn begin(
        self: &Arc<Self>,
        meter: &Meter,
        kind: ReadKind,
    ) -> Result<LongRead, NodeError> {
        let client = (meter.connection().cloned(), kind);
        let under_way = {
            let mut clients = self.clients.lock();
            let reads = clients.entry(client.clone()).or_insert_with(|| Reads {
                under_way: Arc::new(Semaphore::new(READS_PER_CLIENT_MAX)),
                all: 0,
            });
            if reads.all >= READS_PER_CLIENT_MAX + READS_WAITING_MAX {
                return Err(meter.rejected(Limit::Reads).into());
            }
            reads.all += 1;
            reads.under_way.clone()
        };
        let counted = Counted {
            pool: self.clone(),
            client,
        };
        let place = match under_way.clone().try_acquire_owned() {
            Ok(place) => Ok(place),
            Err(_) => {
                let _waiting = meter.hold_backlog(CALL_BYTES)?;
                meter.set_request_aside();
                let place = meter
                    .wait(Limit::Reads, WAITING_TIMEOUT, under_way.acquire_owned())
                    .await;
                place
                    .ok_or_else(|| meter.rejected(Limit::Reads))?
                    .inspect(|_| meter.served())
            }
        };
        let mut read = self.begin_range(meter);
        read.place = Some((place.map_err(|_| NodeError::Stopped)?, counted));
        Ok(read)
    }
}

fn repeat(queue: Arc<RunQueue>, client: Tenant, mut step: impl FnMut() -> bool + Send + 'static) {
    let (again, same) = (queue.clone(), client.clone());
    let run = move || {
        if step() {
            repeat(again, same, step);
        }
    };
    queue.push(client, Box::new(run), false);
}

/// A long read, from start to end.
pub struct LongRead {
    pool: Arc<ReadPool>,
    meter: Meter,
    /// Number of steps so far.
    steps: AtomicUsize,
    needed: Option<usize>,
    /// The permit is released before the read is removed from the count.
    place: Option<(OwnedSemaphorePermit, Counted)>,
}

impl Drop for LongRead {
    fn drop(&mut self) {
        if let Some(needed) = self.needed {
            self.pool.needs.remove(needed);
        }
    }
}

/// A read included in its client's count.
struct Counted {
    pool: Arc<ReadPool>,
    client: PlaceOwner,
}

impl Drop for Counted {
    fn drop(&mut self) {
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
    /// Keeps the records of the states from a main revision on readable until the read ends, as
    /// long as the disk has room.
    pub fn needs(&mut self, oldest: i64) {
        let newest = i64::MAX;
        self.pool
            .needs
            .set(&mut self.needed, Need::Records { oldest, newest });
    }

    /// States that the read needs no state after a main revision.
    pub fn needs_up_to(&self, newest: i64) {
        self.needed
            .inspect(|key| self.pool.needs.limit(*key, newest));
    }

    /// Makes the purges of later compactions wait until the read ends, which must not depend on a
    /// client.
    pub(crate) fn needs_rows(&mut self, compact_revision: i64) {
        self.pool
            .needs
            .set(&mut self.needed, Need::Rows(compact_revision));
    }

    /// Queues a step immediately and returns its result. The step can ask whether it has been
    /// cancelled; if it is before its turn, it does not run.
    pub fn step<R, S>(
        &self,
        step: S,
    ) -> impl Future<Output = Result<R, NodeError>> + Send + use<R, S>
    where
        R: Send + 'static,
        S: FnOnce(&dyn Fn() -> bool) -> R + Send + 'static,
    {
        self.step_of(0, step)
    }

    /// Like [`LongRead::step`], for a step that may take long; `work` is its estimate, in keys
    /// visited.
    pub fn step_of<R, S>(
        &self,
        work: u64,
        step: S,
    ) -> impl Future<Output = Result<R, NodeError>> + Send + use<R, S>
    where
        R: Send + 'static,
        S: FnOnce(&dyn Fn() -> bool) -> R + Send + 'static,
    {
        let (responder, response) = oneshot::channel();
        let meter = self.meter.clone();
        let before = meter.enter(CallStage::ColdRead);
        let step = move || {
            if !responder.is_closed() {
                let result = meter.timed(|| step(&|| !responder.is_closed()));
                meter.enter(before);
                let _ = responder.send(result);
            }
        };
        let steps = self.steps.fetch_add(1, Ordering::Relaxed);
        let lane = if work > STEP_WORK_MAX {
            Lane::Scans
        } else {
            Lane::Steps
        };
        let queue = &self.pool.lanes[lane as usize];
        queue.push(self.meter.tenant(), Box::new(step), steps < FIRST_STEPS);
        async move { response.await.map_err(|_| NodeError::Stopped) }
    }

    /// A stream of the results of repeated steps, until one returns nothing more. The next result
    /// is computed while one is being sent to the client, but no further ones.
    pub fn results<R: Send + 'static>(
        self,
        step: impl FnMut() -> Option<R> + Send + 'static,
    ) -> impl Stream<Item = Result<R, NodeError>> + Send + 'static {
        let first = next(&self, step);
        futures_util::stream::unfold(Some((self, first)), async |state| {
            let (read, running) = state?;
            match running.await {
                Ok((Some(result), step, took)) => {
                    let rest = read.pool.admission.rest_after(took);
                    if !rest.is_zero() && read.steps.load(Ordering::Relaxed) > UNPACED_STEPS {
                        tokio::time::sleep(rest).await;
                    }
                    let running = next(&read, step);
                    Some((Ok(result), Some((read, running))))
                }
                Ok((None, ..)) => None,
                Err(error) => Some((Err(error), None)),
            }
        })
    }
}

fn next<R: Send + 'static, F: FnMut() -> Option<R> + Send + 'static>(
    read: &LongRead,
    mut step: F,
) -> impl Future<Output = Result<(Option<R>, F, Duration), NodeError>> + Send + use<R, F> {
    read.step(move |_| {
        let began = Instant::now();
        (step(), step, began.elapsed())
    })
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use futures_util::{FutureExt, StreamExt};

    use super::*;

    fn pool(threads: usize) -> Arc<ReadPool> {
        let pool = Arc::new(ReadPool::new(1, Arc::default()));
        for _ in 0..threads {
            let pool = pool.clone();
            std::thread::spawn(move || pool.run(Lane::Steps));
        }
        pool
    }

    fn client(port: u16) -> &'static Meter {
        let address = Some(([127, 0, 0, 1], port).into());
        Box::leak(Box::new(Meter::new(
            &crate::node::Clients::new(1 << 30),
            "",
            false,
            crate::node::Connection::new(address),
            None,
        )))
    }

    #[tokio::test]
    async fn unconsumed_reads_hold_no_thread() {
        let pool = pool(1);
        let mut unread = Vec::new();
        for port in 0..500 {
            let read = pool.begin(client(port), ReadKind::Call).await.unwrap();
            let mut results = Box::pin(read.results(|| Some(())));
            assert!(results.next().await.unwrap().is_ok());
            unread.push(results);
        }
        let read = pool.begin(client(500), ReadKind::Call).await.unwrap();
        assert_eq!(read.step(|_| 7).await.unwrap(), 7);
    }

    #[tokio::test]
    async fn the_read_limit_delays_only_its_own_client() {
        let greedy = client(1);
        let pool = pool(1);
        let mut reads = Vec::new();
        for _ in 0..READS_PER_CLIENT_MAX {
            reads.push(pool.begin(greedy, ReadKind::Call).await.unwrap());
        }
        let mut waiting: Vec<_> = std::iter::repeat_n(greedy, READS_WAITING_MAX)
            .map(|client| Box::pin(pool.begin(client, ReadKind::Call)))
            .collect();
        for one in &mut waiting {
            assert!(one.now_or_never().is_none());
        }
        let rejected = pool.begin(greedy, ReadKind::Call).await;
        assert!(matches!(rejected, Err(NodeError::TooManyRequests)));
        drop(pool.begin(client(2), ReadKind::Call).await.unwrap());
        // Reads that end, and reads cancelled while waiting, make room immediately.
        drop(waiting.pop());
        reads.pop();
        drop(waiting.swap_remove(0).await.unwrap());
        drop((reads, waiting));
        assert!(pool.clients.lock().is_empty());
    }

    #[tokio::test]
    async fn a_running_step_sees_its_cancellation_and_a_queued_one_never_starts() {
        let pool = pool(1);
        let read = pool.begin(client(0), ReadKind::Call).await.unwrap();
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

    #[tokio::test(start_paused = true)]
    async fn a_long_stream_rests_only_while_many_writes_are_in_flight() {
        let pool = pool(0);
        let has_rested = async || {
            let began = tokio::time::Instant::now();
            let mut results = Box::pin(pool.begin_range(client(0)).results(|| Some(())));
            for _ in 0..2 * UNPACED_STEPS {
                assert!(pool.run_step());
                results.next().await.unwrap().unwrap();
            }
            drop(results);
            pool.run_step();
            tokio::time::Instant::now() > began
        };
        assert!(!has_rested().await);
        let writes = std::iter::from_fn(|| pool.admission.try_acquire(client(1), 1));
        let _writes = Vec::from_iter(writes);
        assert!(has_rested().await);
    }

    #[test]
    fn a_read_states_its_need_until_it_ends() {
        let pool = pool(0);
        let mut read = pool.begin_range(client(0));
        read.needs(7);
        read.needs_up_to(9);
        let (oldest, newest) = (7, 9);
        assert_eq!(pool.needs.all(), [Need::Records { oldest, newest }]);
        drop(read);
        assert_eq!(pool.needs.all(), []);
    }

    #[tokio::test]
    async fn steps_that_wait_for_the_disk_delay_no_other() {
        let pool = pool(1);
        for _ in 0..2 {
            let pool = pool.clone();
            std::thread::spawn(move || pool.run_spare());
        }
        let read = pool.begin_range(client(0));
        let (release, released) = flume::unbounded::<()>();
        let cold = [(); 2].map(|()| {
            let released = released.clone();
            read.step(move |_| etcd_base::disk::wait_for_disk(|| released.recv().is_err()))
        });
        let warm = tokio::time::timeout(Duration::from_secs(30), read.step(|_| 7));
        assert_eq!(warm.await.unwrap().unwrap(), 7);
        drop(release);
        for step in cold {
            assert!(step.await.unwrap());
        }
    }

    #[tokio::test]
    async fn stopping_the_pool_releases_waiting_reads() {
        let pool = pool(0);
        let read = pool.begin(client(0), ReadKind::Call).await.unwrap();
        let waiting = read.step(|_| ());
        pool.stop();
        pool.run(Lane::Steps);
        assert!(matches!(waiting.await, Err(NodeError::Stopped)));
        assert!(matches!(read.step(|_| ()).await, Err(NodeError::Stopped)));
    }

    #[tokio::test]
    async fn new_reads_take_precedence_over_long_running_ones() {
        let pool = pool(0);
        let (done, order) = mpsc::channel();
        let step = |read: &LongRead, name| {
            let done = done.clone();
            read.step(move |_| done.send(name).unwrap())
        };
        let (long, new) = (
            pool.begin(client(0), ReadKind::Call).await,
            pool.begin(client(0), ReadKind::Call).await,
        );
        let (long, new) = (long.unwrap(), new.unwrap());
        let steps: Vec<_> = (0..10).map(|_| step(&long, "long")).collect();
        let first = step(&new, "new");
        for _ in 0..11 {
            assert!(pool.lanes[0].run_one());
        }
        let order: Vec<_> = order.try_iter().collect();
        assert_eq!(order[..4], ["long", "long", "new", "long"]);
        drop((steps, first));
    }

    #[tokio::test]
    async fn new_reads_are_queued_fairly_among_clients() {
        let (pool, order) = (
            Arc::new(ReadPool::new(1, Arc::default())),
            Arc::new(Mutex::new(Vec::new())),
        );
        let mut reads = Vec::new();
        for port in [1, 1, 1, 2, 3, 2] {
            let (read, order) = (
                pool.begin(client(port), ReadKind::Call).await.unwrap(),
                order.clone(),
            );
            reads.push(read.step(move |_| order.lock().push(port)));
        }
        while pool.lanes[0].run_one() {}
        assert_eq!(*order.lock(), [1, 2, 3, 1, 2, 1]);
    }

    #[tokio::test]
    async fn one_clients_scans_leave_threads_for_steps_and_other_scans() {
        let pool = pool(1);
        for _ in 0..2 {
            let pool = pool.clone();
            std::thread::spawn(move || pool.run(Lane::Scans));
        }
        let (greedy, other) = (
            pool.begin(client(1), ReadKind::Call).await.unwrap(),
            pool.begin(client(2), ReadKind::Call).await.unwrap(),
        );
        let (release, released) = flume::unbounded::<()>();
        let sorts = [(); 3].map(|()| {
            let released = released.clone();
            greedy.step_of(u64::MAX, move |_| released.recv().is_err())
        });
        let others = async {
            (
                other.step(|_| 1).await.unwrap(),
                other.step_of(u64::MAX, |_| 2).await.unwrap(),
            )
        };
        assert_eq!(
            tokio::time::timeout(Duration::from_secs(30), others).await,
            Ok((1, 2))
        );
        drop(release);
        for sort in sorts {
            assert!(sort.await.unwrap());
        }
    }
}
