//! Keep-alives for leases.
//!
//! A renewal is a hedged request: while a member does not respond, the next endpoint is asked too,
//! and the stream that responds first is kept. Earlier attempts go on, so a cluster that is merely
//! slow loses no work (ADR 25).

use super::call::{Method, Repeat, is_final, within};
use super::connection::{Connection, Peer};
use super::error::{Error, text};
use super::{Client, Deadline};
use etcd_base::pb::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use futures_util::stream::{FuturesUnordered, StreamExt};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};
use tonic::{Code, Status, Streaming};

/// Longest delay after a stream broke or all endpoints failed; also the hedging delay while the TTL
/// is unknown.
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// Delay after all endpoints failed a single renewal, whose caller waits.
const RETRY_PAUSE_ONCE: Duration = Duration::from_millis(10);

/// The TTL divided by the hedging delay. A renewal starts with two thirds of the TTL left, enough
/// for seven endpoints.
const HEDGES_PER_TTL: u32 = 10;
/// Hedging delays after which silent endpoints are asked again. A follower of etcd waits 7 seconds
/// for a frozen leader, even if there is a new one.
const HEDGES_PER_ROUND: u32 = 3;

/// The TTL divided by the interval between renewals.
const RENEWALS_PER_TTL: u32 = 3;
/// The same for a session. Its holder gives up one TTL after the last renewal, so each interval
/// shortens the outage that it survives.
const SESSION_RENEWALS_PER_TTL: u32 = 10;

/// Longest timer that is set; TTLs may be centuries.
const HORIZON: Duration = Duration::from_secs(3650 * 24 * 3600);

/// Responses buffered for the consumer.
const RESPONSES_MAX: usize = 16;

const KEEP_ALIVE: Method = Method {
    path: "/etcdserverpb.Lease/LeaseKeepAlive",
    repeat: Repeat::Safe,
};

/// Keep-alive responses; ends when the lease is gone or no response arrived within its TTL.
pub(crate) type KeepAlive = mpsc::Receiver<LeaseKeepAliveResponse>;

impl Client {
    /// Keeps a lease alive until the receiver is dropped: sends a request at once, then after every
    /// third of the TTL.
    pub fn keep_alive(&self, id: i64) -> KeepAlive {
        let (responses, receiver) = mpsc::channel(RESPONSES_MAX);
        let mut renewer = Renewer::new(self, id);
        tokio::spawn(async move {
            loop {
                let expires = renewer.expires;
                let response = tokio::select! {
                    biased;
                    () = responses.closed() => return,
                    response = renewer.next() => response,
                    () = sleep_until(expires) => None,
                };
                let Some(response) = response else { return };
                // A consumer that does not read misses responses, not renewals.
                let _ = responses.try_send(response);
            }
        });
        receiver
    }

    pub async fn keep_alive_once(
        &self,
        id: i64,
        deadline: Deadline,
    ) -> Result<LeaseKeepAliveResponse, Error> {
        if deadline.is_none() {
            self.connected().await?;
        }
        let mut renewer = Renewer {
            is_once: true,
            ..Renewer::new(self, id)
        };
        match within(deadline, renewer.renew()).await? {
            Ok((_, response)) if response.ttl > 0 => Ok(response),
            Ok(_) => Err(Error::from_reason(text::LEASE_NOT_FOUND)),
            Err(status) => Err(Error::from_status(&status, false)),
        }
    }
}

/// An open keep-alive call.
struct Stream {
    connection: Connection,
    requests: mpsc::Sender<LeaseKeepAliveRequest>,
    responses: Streaming<LeaseKeepAliveResponse>,
}

type Renewed = (Stream, LeaseKeepAliveResponse);

impl Stream {
    async fn response(mut self) -> Result<Renewed, Status> {
        let response = self.responses.message().await?;
        let response = response.ok_or_else(|| Status::unavailable("the stream ended"))?;
        Ok((self, response))
    }
}

/// Renews one lease, for as long as it is polled.
pub(super) struct Renewer {
    client: Client,
    id: i64,
    /// A single renewal waits for a leader, and fails if it is rejected.
    is_once: bool,
    /// The stream of the last response.
    stream: Option<Stream>,
    /// How long an attempt may take before the next endpoint is asked too.
    hedging_delay: Duration,
    renewals_per_ttl: u32,
    /// When the next renewal is due.
    due: Instant,
    /// When the lease has to be considered lost.
    pub(super) expires: Instant,
}

impl Renewer {
    pub(super) fn new(client: &Client, id: i64) -> Self {
        let first_response_timeout = match client.inner.config.dial_timeout {
            Duration::ZERO => Duration::from_secs(60),
            timeout => timeout + Duration::from_secs(1),
        };
        Self {
            client: client.clone(),
            id,
            is_once: false,
            stream: None,
            hedging_delay: RETRY_PAUSE,
            renewals_per_ttl: RENEWALS_PER_TTL,
            due: Instant::now(),
            expires: Instant::now() + first_response_timeout,
        }
    }

    /// For the lease of a session, which has just been granted.
    pub(super) fn granted(client: &Client, id: i64, ttl_seconds: i64) -> Self {
        let mut renewer = Self::new(client, id);
        renewer.renewals_per_ttl = SESSION_RENEWALS_PER_TTL;
        renewer.expires = renewer.expires.max(Instant::now() + duration(ttl_seconds));
        renewer
    }

    /// Renews the lease when that is due, however long it takes. `None`: the lease is gone.
    pub(super) async fn next(&mut self) -> Option<LeaseKeepAliveResponse> {
        if let Some(stream) = &mut self.stream {
            let ended = async { while let Ok(Some(_)) = stream.responses.message().await {} };
            if within(Some(self.due), ended).await.is_ok() {
                self.stream = None;
                sleep_until(self.due.min(Instant::now() + RETRY_PAUSE)).await;
            }
        }
        let (stream, response) = self.renew().await.ok()?;
        if response.ttl <= 0 {
            return None;
        }
        let (now, ttl) = (Instant::now(), duration(response.ttl));
        self.stream = Some(stream);
        self.hedging_delay = ttl / HEDGES_PER_TTL;
        (self.due, self.expires) = (now + ttl / self.renewals_per_ttl, now + ttl);
        Some(response)
    }

    /// Returns the first response of any endpoint, with one attempt per connection and round. No
    /// round begins after the lease has expired.
    async fn renew(&mut self) -> Result<Renewed, Status> {
        let (client, id, is_once) = (&self.client, self.id, self.is_once);
        let hedging_delay = self.hedging_delay;
        let balancer = &client.inner.balancer;
        let attempt = |connection: Connection, stream| async move {
            let peer = connection.peer.clone();
            (
                peer,
                client.renew_at(connection, stream, id, !is_once).await,
            )
        };
        let mut attempts = FuturesUnordered::new();
        let mut busy: Vec<Arc<Peer>> = Vec::new();
        let (mut delay, mut failures) = (Duration::ZERO, 0_usize);
        if let Some(stream) = self.stream.take() {
            busy.push(stream.connection.peer.clone());
            attempts.push(attempt(stream.connection.clone(), Some(stream)));
            delay = hedging_delay;
        }
        let round = hedging_delay * HEDGES_PER_ROUND;
        let (mut next_round, expires) = (Instant::now() + round, self.expires);
        loop {
            let next = async {
                sleep(delay).await;
                balancer.next_except(&busy).await
            };
            tokio::select! {
                biased;
                Some((peer, result)) = attempts.next() => {
                    let Err(status) = result else { return result };
                    if is_once && is_final(&status) && attempts.is_empty() {
                        return Err(status);
                    }
                    busy.retain(|other| !Arc::ptr_eq(other, &peer));
                    failures += 1;
                    let others = balancer.endpoints().len().saturating_sub(busy.len());
                    delay = if !failures.is_multiple_of(others.max(1)) {
                        Duration::ZERO
                    } else if is_once {
                        RETRY_PAUSE_ONCE
                    } else {
                        RETRY_PAUSE.min(hedging_delay)
                    };
                }
                () = sleep_until(next_round), if !is_once && next_round < expires => {
                    busy.clear();
                    (delay, next_round) = (Duration::ZERO, next_round + round);
                }
                connection = next => {
                    busy.push(connection.peer.clone());
                    attempts.push(attempt(connection, None));
                    delay = hedging_delay;
                }
            }
        }
    }
}

impl Client {
    /// One attempt at one member. It logs in only if the token is rejected, and at the same member:
    /// a login takes a write and a password hash, and a failover would make all holders log in at
    /// once.
    async fn renew_at(
        &self,
        connection: Connection,
        stream: Option<Stream>,
        id: i64,
        require_leader: bool,
    ) -> Result<Renewed, Status> {
        let request = LeaseKeepAliveRequest { id };
        let on_new_stream = || async {
            // The server may not respond before it has a request.
            let (requests, receiver) = mpsc::channel(1);
            let _ = requests.try_send(request);
            let opening = self.streams_at(&connection, KEEP_ALIVE, receiver, require_leader);
            let stream = Stream {
                responses: opening.await?,
                connection: connection.clone(),
                requests,
            };
            stream.response().await
        };
        let renewed = match stream {
            Some(stream) => {
                // A broken stream is noticed when it is read.
                let _ = stream.requests.try_send(request);
                stream.response().await
            }
            None => on_new_stream().await,
        };
        match renewed {
            Err(status) if self.needs_new_token(&Error::from_status(&status, false)) => {}
            renewed => return renewed,
        }
        if let Err(status) = self.log_in_at(&connection, require_leader).await {
            // Writing to standard error can block, so not while another attempt may succeed.
            if status.code() == Code::InvalidArgument {
                self.log_no_stream_token(&Error::from_status(&status, false));
            }
            return Err(status);
        }
        on_new_stream().await
    }
}

fn duration(ttl_seconds: i64) -> Duration {
    Duration::from_secs(ttl_seconds.unsigned_abs()).min(HORIZON)
}
