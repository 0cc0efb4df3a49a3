//! Threads that relay bytes between clients and endpoints.
//!
//! Each runs its own event loop: tokio would account for a quarter of the gateway's time (ADR 30).
//! No connection can starve the others: I/O is non-blocking, and connections are served in turn.

use std::io;
use std::mem::take;
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};
use parking_lot::Mutex;
use slab::Slab;
use tokio::sync::OwnedSemaphorePermit;

use super::copy::{BUFFER_BYTES, Pair, Side, Turn};

/// Events taken at once.
const EVENTS_MAX: usize = 256;

/// The epoll events of a connection. Edge-triggered, so the registration never has to change.
const CHANGES: EpollFlags = EpollFlags::EPOLLIN
    .union(EpollFlags::EPOLLOUT)
    .union(EpollFlags::EPOLLRDHUP)
    .union(EpollFlags::EPOLLET);

/// The relay threads. There are half as many as processors, as the clients need some, too.
pub(super) struct Relay {
    threads: Vec<Arc<Thread>>,
    next: AtomicUsize,
}

impl Relay {
    pub(super) fn start() -> io::Result<Self> {
        let processors = etcd_base::threads::cpus();
        let start = |_| {
            let thread = Arc::new(Thread {
                epoll: Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?,
                pairs: Mutex::default(),
            });
            let running = thread.clone();
            let builder = thread::Builder::new().name("relay".to_owned());
            builder
                .spawn(move || running.run())
                .map_err(etcd_base::threads::cannot_start)?;
            Ok(thread)
        };
        Ok(Self {
            threads: (0..processors.div_ceil(2))
                .map(start)
                .collect::<io::Result<_>>()?,
            next: AtomicUsize::new(0),
        })
    }

    /// Passes on what each of two connections receives to the other, until both are done. Neither
    /// may block.
    pub(super) fn join(
        &self,
        client: TcpStream,
        endpoint: TcpStream,
        place: OwnedSemaphorePermit,
    ) -> io::Result<()> {
        let next = self.next.fetch_add(1, Ordering::Relaxed);
        self.threads[next % self.threads.len()].add(Pair::new(client, endpoint, place))
    }
}

struct Thread {
    epoll: Epoll,
    pairs: Mutex<Slab<Pair>>,
}

impl Thread {
    fn add(&self, pair: Pair) -> io::Result<()> {
        let mut pairs = self.pairs.lock();
        let entry = pairs.vacant_entry();
        for side in [Side::Client, Side::Endpoint] {
            let event = EpollEvent::new(CHANGES, token(entry.key(), side));
            self.epoll.add(pair.stream(side), event)?;
        }
        entry.insert(pair);
        Ok(())
    }

    fn run(&self) {
        let mut events = [EpollEvent::empty(); EVENTS_MAX];
        let mut buffer = vec![0; BUFFER_BYTES];
        // Connections that had more to do when their turn ended.
        let mut unfinished = Vec::new();
        loop {
            let timeout = if unfinished.is_empty() {
                EpollTimeout::NONE
            } else {
                EpollTimeout::ZERO
            };
            // The only error is a signal.
            let count = self.epoll.wait(&mut events, timeout).unwrap_or(0);
            let changed = events[..count].iter();
            let changed = changed.map(|event| (event.data(), event.events()));
            let again = take(&mut unfinished).into_iter();
            let again = again.map(|token| (token, EpollFlags::EPOLLIN));
            let mut pairs = self.pairs.lock();
            for (token, flags) in changed.chain(again) {
                let (key, side) = key_and_side(token);
                // An earlier event may have been its last.
                let Some(pair) = pairs.get_mut(key) else {
                    continue;
                };
                match pair.advance(side, flags, &mut buffer) {
                    Ok(Turn::Waits) => {}
                    Ok(Turn::IsUnfinished) => unfinished.push(token),
                    // Both sides learn of an error by the end of their connections.
                    Ok(Turn::IsOver) | Err(_) => drop(pairs.remove(key)),
                }
            }
        }
    }
}

/// What the kernel keeps with a connection, and returns with its events.
fn token(key: usize, side: Side) -> u64 {
    (key as u64) << 1 | u64::from(side == Side::Endpoint)
}

fn key_and_side(token: u64) -> (usize, Side) {
    let side = match token & 1 {
        0 => Side::Client,
        _ => Side::Endpoint,
    };
    ((token >> 1) as usize, side)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::LazyLock;
    use std::time::Duration;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};
    use tokio::sync::Semaphore;
    use tokio::time::timeout;

    static RELAY: LazyLock<Relay> = LazyLock::new(|| Relay::start().unwrap());

    async fn connection() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (near, far) = tokio::join!(TcpStream::connect(address), listener.accept());
        (near.unwrap(), far.unwrap().0)
    }

    /// A client and an endpoint with a gateway between them, which has one connection slot.
    async fn joined() -> (TcpStream, TcpStream, Arc<Semaphore>) {
        let ((client, near), (far, endpoint)) = (connection().await, connection().await);
        let places = Arc::new(Semaphore::new(1));
        let place = places.clone().try_acquire_owned().unwrap();
        let (near, far) = (near.into_std().unwrap(), far.into_std().unwrap());
        RELAY.join(near, far, place).unwrap();
        (client, endpoint, places)
    }

    async fn is_over(places: &Semaphore) {
        let place = timeout(Duration::from_secs(60), places.acquire()).await;
        drop(place.unwrap().unwrap());
    }

    async fn read_all(stream: &mut TcpStream) -> Vec<u8> {
        let mut read = Vec::new();
        let reading = stream.read_to_end(&mut read);
        timeout(Duration::from_secs(60), reading)
            .await
            .unwrap()
            .unwrap();
        read
    }

    #[tokio::test]
    async fn both_sides_may_end_at_different_times() {
        let (mut client, mut endpoint, places) = joined().await;
        client.write_all(b"request").await.unwrap();
        client.shutdown().await.unwrap();
        assert_eq!(read_all(&mut endpoint).await, b"request");
        endpoint.write_all(b"response").await.unwrap();
        endpoint.shutdown().await.unwrap();
        assert_eq!(read_all(&mut client).await, b"response");
        is_over(&places).await;
    }

    /// The end may come together with the last bytes, or on its own.
    #[tokio::test(flavor = "multi_thread")]
    async fn eof_is_always_forwarded() {
        for _ in 0..1_000 {
            let (mut client, mut endpoint, places) = joined().await;
            client.write_all(b"request").await.unwrap();
            drop(client);
            assert_eq!(read_all(&mut endpoint).await, b"request");
            drop(endpoint);
            is_over(&places).await;
        }
    }

    #[tokio::test]
    async fn a_stalled_reader_blocks_no_other_connection() {
        let mut stalled = Vec::new();
        for _ in 0..=RELAY.threads.len() {
            let (mut client, endpoint, _) = joined().await;
            let much = vec![0; 100 << 20];
            let sending = tokio::spawn(async move { client.write_all(&much).await });
            stalled.push((sending, endpoint));
        }
        for _ in 0..=RELAY.threads.len() {
            let (mut client, mut endpoint, _) = joined().await;
            client.write_all(b"request").await.unwrap();
            let mut read = [0; 7];
            let reading = timeout(Duration::from_secs(60), endpoint.read_exact(&mut read));
            reading.await.unwrap().unwrap();
            assert_eq!(read, *b"request");
        }
        assert!(stalled.iter().all(|(sending, _)| !sending.is_finished()));
    }

    /// Far more than buffers and pipes hold, both ways at once, to receivers that wait at first.
    #[tokio::test(flavor = "multi_thread")]
    async fn bulk_data_arrives_complete_and_in_order() {
        let (client, endpoint, places) = joined().await;
        let bytes: Vec<u8> = (0..20_000_000_u32)
            .map(|at| (at.wrapping_mul(at) >> 8) as u8)
            .collect();
        let exchange = async |stream: TcpStream, sent: Vec<u8>| {
            let (mut from, mut to) = stream.into_split();
            let sending = tokio::spawn(async move {
                for piece in sent.chunks(300_007) {
                    to.write_all(piece).await.unwrap();
                }
            });
            tokio::time::sleep(Duration::from_millis(50)).await;
            let mut read = Vec::new();
            from.read_to_end(&mut read).await.unwrap();
            sending.await.unwrap();
            read
        };
        let both = async {
            tokio::join!(
                exchange(client, bytes.clone()),
                exchange(endpoint, bytes.clone())
            )
        };
        let (at_client, at_endpoint) = timeout(Duration::from_secs(60), both).await.unwrap();
        assert!(at_client == bytes && at_endpoint == bytes);
        is_over(&places).await;
    }

    #[tokio::test]
    async fn a_failure_of_one_side_closes_the_other() {
        let (client, mut endpoint, places) = joined().await;
        client.set_zero_linger().unwrap();
        drop(client);
        is_over(&places).await;
        assert!(read_all(&mut endpoint).await.is_empty());
    }
    /// A watcher may be done with sending, and the endpoint may have nothing to say for days.
    #[tokio::test]
    async fn a_failure_after_a_half_close_is_detected() {
        let (mut client, mut endpoint, places) = joined().await;
        client.shutdown().await.unwrap();
        assert!(read_all(&mut endpoint).await.is_empty());
        client.set_zero_linger().unwrap();
        drop(client);
        is_over(&places).await;
    }
}
