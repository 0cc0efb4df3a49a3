//! Keep-alives for leases, over a stream that is reopened when it breaks.

use super::call::{Method, Repeat, has_passed, is_final};
use super::error::{Error, text};
use super::{Client, Deadline};
use etcd_base::pb::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use std::ops::ControlFlow::{self, Break, Continue};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tonic::{Status, Streaming};

/// Delay before a broken stream is reopened, and between requests without a response.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// Longest timer that is set; TTLs may be centuries.
const HORIZON: Duration = Duration::from_secs(3650 * 24 * 3600);

/// Responses buffered for the consumer.
const RESPONSES_MAX: usize = 16;

const KEEP_ALIVE: Method = Method {
    path: "/etcdserverpb.Lease/LeaseKeepAlive",
    repeat: Repeat::Safe,
};

/// Keep-alive responses; ends when the lease is gone or no response arrived within its TTL.
pub type KeepAlive = mpsc::Receiver<LeaseKeepAliveResponse>;

impl Client {
    /// Keeps a lease alive until the receiver is dropped: sends a request at once, then after every third of the TTL.
    pub fn keep_alive(&self, id: i64) -> KeepAlive {
        let (responses, receiver) = mpsc::channel(RESPONSES_MAX);
        let first_response_timeout = match self.inner.config.dial_timeout {
            Duration::ZERO => Duration::from_secs(60),
            timeout => timeout + Duration::from_secs(1),
        };
        let task = Task {
            client: self.clone(),
            id,
            responses,
            expires: Instant::now() + first_response_timeout,
            next: Instant::now(),
        };
        tokio::spawn(task.run());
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
        loop {
            match self.renew(id).await {
                Ok(response) if response.ttl <= 0 => {
                    return Err(Error::from_reason(text::LEASE_NOT_FOUND));
                }
                Ok(response) => return Ok(response),
                Err(status) if is_final(&status) => {
                    return Err(Error::from_status(&status, false));
                }
                Err(_) if has_passed(deadline) => return Err(Error::DeadlineExceeded),
                Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
            }
        }
    }

    async fn renew(&self, id: i64) -> Result<LeaseKeepAliveResponse, Status> {
        let (_requests, mut stream) = self.open_keep_alive(id, false).await?;
        stream
            .message()
            .await?
            .ok_or_else(|| Status::unavailable("the stream ended"))
    }

    /// Opens a stream with its first request already queued.
    async fn open_keep_alive(
        &self,
        id: i64,
        require_leader: bool,
    ) -> Result<
        (
            mpsc::Sender<LeaseKeepAliveRequest>,
            Streaming<LeaseKeepAliveResponse>,
        ),
        Status,
    > {
        let (requests, receiver) = mpsc::channel(1);
        let _ = requests.try_send(LeaseKeepAliveRequest { id });
        let stream = self.streams(KEEP_ALIVE, receiver, require_leader).await?;
        Ok((requests, stream))
    }
}

struct Task {
    client: Client,
    id: i64,
    responses: mpsc::Sender<LeaseKeepAliveResponse>,
    /// When the lease is considered lost.
    expires: Instant,
    /// When the next request is due.
    next: Instant,
}

impl Task {
    async fn run(mut self) {
        loop {
            let opened = tokio::select! {
                () = self.responses.closed() => return,
                () = tokio::time::sleep_until(self.expires) => return,
                opened = self.client.open_keep_alive(self.id, true) => opened,
            };
            if let Ok((requests, stream)) = opened {
                self.next = Instant::now() + RETRY_PAUSE;
                if self.serve(requests, stream).await.is_break() {
                    return;
                }
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// `Break`: the lease is gone, or the receiver was dropped.
    async fn serve(
        &mut self,
        requests: mpsc::Sender<LeaseKeepAliveRequest>,
        mut stream: Streaming<LeaseKeepAliveResponse>,
    ) -> ControlFlow<()> {
        loop {
            tokio::select! {
                () = tokio::time::sleep_until(self.next) => {
                    self.next = Instant::now() + RETRY_PAUSE;
                    if requests.send(LeaseKeepAliveRequest { id: self.id }).await.is_err() {
                        return Continue(());
                    }
                }
                () = self.responses.closed() => return Break(()),
                () = tokio::time::sleep_until(self.expires) => return Break(()),
                response = stream.message() => match response {
                    Ok(Some(response)) if response.ttl <= 0 => return Break(()),
                    Ok(Some(response)) => {
                        let ttl = Duration::from_secs(response.ttl.unsigned_abs()).min(HORIZON);
                        self.next = Instant::now() + ttl / 3;
                        self.expires = Instant::now() + ttl;
                        // A consumer that does not read misses responses, not renewals.
                        let _ = self.responses.try_send(response);
                    }
                    Ok(None) | Err(_) => return Continue(()),
                },
            }
        }
    }
}
