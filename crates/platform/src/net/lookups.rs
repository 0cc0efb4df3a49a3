//! Lookups through the C library, and so through NSS (ADR 49).
//!
//! `getaddrinfo` blocks and cannot be cancelled. Each call therefore has a thread of its own, which
//! nothing joins: a name that hangs delays no other name, no other work and no exit. Callers that
//! ask for the same name share its calls.
//!
//! Deliberately absent: a cache, and a limit across names, which names that hang could use up.

use std::collections::HashMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::pin::Pin;
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, JoinHandle, Thread};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::hosts_file::HostsFile;

/// A call older than this may be waiting for a packet that was lost, so the next caller makes
/// another one.
const LOOKUP_SHARED_MAX: Duration = Duration::from_secs(1);
const LOOKUPS_PER_NAME_MAX: usize = 8;

/// Addresses with port 0. Only a `SocketAddr` has room for the zone of an IPv6 address.
type Found = io::Result<Vec<SocketAddr>>;

static SYSTEM: LazyLock<Arc<Lookups>> = LazyLock::new(|| Lookups::new(ask_system));

fn ask_system(host: &str) -> Found {
    let found = (host, 0).to_socket_addrs().map(Vec::from_iter);
    // Unlike Go, the C library does not find a name with a dot at its end in the file.
    found.or_else(|error| match &HostsFile::of_system().addresses(host)[..] {
        [] => Err(error),
        listed => Ok(listed.iter().map(|it| SocketAddr::new(*it, 0)).collect()),
    })
}

fn with_port(found: Result<Found, oneshot::error::RecvError>, port: u16) -> Found {
    let mut found = found.map_err(io::Error::other)??;
    found.iter_mut().for_each(|it| it.set_port(port));
    Ok(found)
}

/// Where to connect to for a host, in the system's order of preference. Callers set a timeout.
pub async fn resolve(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = host.parse() {
        return Ok(vec![SocketAddr::new(address, port)]);
    }
    let (answer, _) = SYSTEM.begin(host, Instant::now());
    with_port(answer.await, port)
}

/// [`resolve`] for a thread that may block.
pub fn resolve_blocking(host: &str, port: u16, deadline: Instant) -> io::Result<Vec<SocketAddr>> {
    struct Unpark(Thread);
    impl Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }
    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    // Inside a runtime, an exhausted budget would hide the answer.
    let mut found = Box::pin(tokio::task::unconstrained(resolve(host, port)));
    loop {
        if let Poll::Ready(found) = Pin::new(&mut found).poll(&mut Context::from_waker(&waker)) {
            return found;
        }
        match deadline.checked_duration_since(Instant::now()) {
            Some(left) => thread::park_timeout(left),
            None => return Err(io::Error::new(io::ErrorKind::TimedOut, "i/o timeout")),
        }
    }
}

struct Lookups {
    ask: Box<dyn Fn(&str) -> Found + Send + Sync>,
    /// Only names with a running call.
    names: Mutex<HashMap<String, PendingName>>,
}

#[derive(Default)]
struct PendingName {
    /// The calls so far, which numbers them.
    calls: u64,
    running: usize,
    /// When the last call began, while it runs.
    last_began: Option<Instant>,
    /// With the number of the last call when they asked.
    callers: Vec<(u64, oneshot::Sender<Found>)>,
}

impl Lookups {
    fn new(ask: impl Fn(&str) -> Found + Send + Sync + 'static) -> Arc<Self> {
        Arc::new(Self {
            ask: Box::new(ask),
            names: Mutex::default(),
        })
    }

    /// Returns where the answer arrives, and the thread if one was started.
    fn begin(
        self: &Arc<Self>,
        host: &str,
        now: Instant,
    ) -> (oneshot::Receiver<Found>, Option<JoinHandle<()>>) {
        let (caller, answer) = oneshot::channel();
        let call = {
            let mut names = self.names.lock();
            let name = names.entry(host.to_owned()).or_default();
            let is_recent = |began| now.saturating_duration_since(began) < LOOKUP_SHARED_MAX;
            let is_shared =
                name.last_began.is_some_and(is_recent) || name.running >= LOOKUPS_PER_NAME_MAX;
            if !is_shared {
                name.calls += 1;
                name.running += 1;
                name.last_began = Some(now);
            }
            name.callers.retain(|(_, caller)| !caller.is_closed());
            name.callers.push((name.calls, caller));
            if is_shared {
                return (answer, None);
            }
            name.calls
        };
        let (lookups, name) = (self.clone(), host.to_owned());
        let run = move || lookups.finish(&name, call, &(lookups.ask)(&name));
        match thread::Builder::new().name("lookup".to_owned()).spawn(run) {
            Ok(thread) => (answer, Some(thread)),
            Err(error) => {
                self.finish(host, call, &Err(etcd_base::threads::cannot_start(error)));
                (answer, None)
            }
        }
    }

    /// Addresses answer every caller. A failure does not answer those for whom a later call is
    /// running.
    fn finish(&self, host: &str, call: u64, found: &Found) {
        let mut names = self.names.lock();
        let Some(name) = names.get_mut(host) else {
            return;
        };
        name.running -= 1;
        if call == name.calls {
            name.last_began = None;
        }
        let is_answered = |(last, _): &mut (u64, _)| found.is_ok() || *last <= call;
        for (_, caller) in name.callers.extract_if(.., is_answered) {
            let _ = caller.send(found.as_ref().cloned().map_err(copy));
        }
        if name.running == 0 {
            names.remove(host);
        }
    }
}

fn copy(error: &io::Error) -> io::Error {
    match error.raw_os_error() {
        Some(number) => io::Error::from_raw_os_error(number),
        None => io::Error::other(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    const HANG: Duration = Duration::from_secs(60);

    #[tokio::test]
    async fn both_forms_resolve_what_the_system_does() {
        for host in ["localhost", "127.0.0.1", "fe80::1%1"] {
            let expected = Vec::from_iter((host, 7).to_socket_addrs().unwrap());
            assert_eq!(resolve(host, 7).await.unwrap(), expected);
            let found = resolve_blocking(host, 7, Instant::now() + HANG);
            assert_eq!(found.unwrap(), expected);
        }
    }

    /// A call that hangs until the test answers it.
    struct Call {
        host: String,
        /// The step in which it began.
        step: u16,
        began: Instant,
        reply: flume::Sender<Found>,
        thread: JoinHandle<()>,
    }

    struct Caller {
        host: String,
        /// The step of the newest call when it asked.
        step: u16,
        answer: oneshot::Receiver<Found>,
    }

    /// Callers come and give up, time passes, and calls end in any order. Those for `h0` only end
    /// with the run.
    fn run(seed: u64) {
        let mut random = StdRng::seed_from_u64(seed);
        let (arrived, arrivals) = flume::unbounded();
        let lookups = Lookups::new(move |host| {
            let (reply, replies) = flume::bounded(1);
            arrived.send((host.to_owned(), reply)).unwrap();
            replies.recv().unwrap()
        });
        let (mut calls, mut callers) = (Vec::<Call>::new(), Vec::<Caller>::new());
        let (mut now, mut newest) = (Instant::now(), HashMap::<String, u16>::new());
        for step in 0_u16.. {
            let is_ending = step >= 300;
            if is_ending && calls.is_empty() {
                break;
            }
            match random.random_range(if is_ending { 7..10 } else { 0..10 }) {
                0..4 => {
                    let host = format!("h{}", random.random_range(0..3));
                    let own: Vec<_> = calls.iter().filter(|it| it.host == host).collect();
                    let is_shared = own.len() == LOOKUPS_PER_NAME_MAX
                        || own.iter().any(|it| {
                            it.step == newest[&host] && now - it.began < LOOKUP_SHARED_MAX
                        });
                    let (answer, thread) = lookups.begin(&host, now);
                    assert_eq!(thread.is_none(), is_shared, "seed {seed}, step {step}");
                    if let Some(thread) = thread {
                        // However many calls hang, this one is made.
                        let (asked, reply) = arrivals.recv_timeout(HANG).unwrap();
                        assert_eq!(asked, host, "seed {seed}");
                        newest.insert(asked.clone(), step);
                        calls.push(Call {
                            host: asked,
                            step,
                            began: now,
                            reply,
                            thread,
                        });
                    }
                    let waiting = callers.iter().filter(|it| it.host == host).count();
                    let kept = lookups.names.lock()[&host].callers.len();
                    assert_eq!(kept, waiting + 1, "seed {seed}, step {step}");
                    callers.push(Caller {
                        step: newest[&host],
                        host,
                        answer,
                    });
                }
                4..6 => now += Duration::from_millis(random.random_range(0..1500)),
                6 if !callers.is_empty() => {
                    callers.swap_remove(random.random_range(0..callers.len()));
                }
                _ if !calls.is_empty() => {
                    let at = random.random_range(0..calls.len());
                    if calls[at].host == "h0" && !is_ending {
                        continue;
                    }
                    let call = calls.remove(at);
                    let result = match random.random_range(0..3) {
                        0 => Ok(vec![SocketAddr::from(([10, 0, 0, 1], step))]),
                        _ => Err(Some(i32::from(step))),
                    };
                    let failed = |_| io::Error::from_raw_os_error(step.into());
                    call.reply.send(result.clone().map_err(failed)).unwrap();
                    call.thread.join().unwrap();
                    callers.retain_mut(|caller| {
                        let is_due = caller.host == call.host
                            && (result.is_ok() || caller.step <= call.step);
                        let got = caller.answer.try_recv().ok();
                        let got = got.map(|it| it.map_err(|error| error.raw_os_error()));
                        assert_eq!(
                            got,
                            is_due.then(|| result.clone()),
                            "seed {seed}, step {step}"
                        );
                        !is_due
                    });
                }
                _ => {}
            }
        }
        assert!(callers.is_empty(), "seed {seed}: a caller has no answer");
        assert!(lookups.names.lock().is_empty(), "seed {seed}");
    }

    #[test]
    fn no_name_delays_another_and_every_caller_is_answered() {
        let seeds = std::env::var("LOOKUP_SEEDS").map_or(50, |it| it.parse().unwrap());
        (0..seeds).for_each(run);
    }
}
