//! Holds kube-controller-manager back, by taking the Lease with which it elects its leader.
//!
//! A leader that cannot renew its Lease exits before the Lease's duration has passed. Its
//! supervisor starts it again, with an empty memory, and it waits like every other candidate. If
//! this process dies, the Lease expires.

use std::time::Duration;

use bytes::Bytes;
use jiff::Timestamp;
use prost::Message;
use tokio::time::{Instant, sleep};

use super::super::apply::guarded_put;
use super::object::{Envelope, PROTOBUF};
use crate::past::{Registry, Writable, is_transient};

use etcd_base::pb::etcdserverpb::TxnRequest;
use etcd_client::{Error, text};

/// The beginning of the name under which a command holds the Lease.
const HOLDER: &str = "etcdctl-restore-";
/// The default duration of the Lease, and the longest that is believed.
const SECONDS_MIN: i32 = 15;
const SECONDS_MAX: i32 = 600;
/// As often as the controllers renew it by default.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Number of attempts at one change of the Lease.
const ATTEMPTS_MAX: u32 = 100;
/// How long a kubelet may back off before it starts the controllers again.
const RESTART_TIME_MAX: Duration = Duration::from_secs(330);

#[derive(Debug, thiserror::Error)]
pub(in crate::ctl::restore) enum HoldError {
    #[error(
        "kube-controller-manager cannot be held back, because {0}, and it would delete restored objects. Stop it on all control \
         plane nodes, repeat the command with --controllers-stopped, and start it again"
    )]
    Unavailable(&'static str),
    #[error("another restore holds kube-controller-manager back: wait until it has finished")]
    Busy,
    #[error(
        "kube-controller-manager has taken its Lease back too early, and may delete restored objects later: restart it on all control plane nodes"
    )]
    Lost,
    #[error(
        "the objects are restored, but kube-controller-manager has not started again: start it on the control plane nodes"
    )]
    NotRestarted,
    #[error("changing the Lease of kube-controller-manager: {0}")]
    Request(#[from] Error),
}

#[derive(Message)]
struct LeaseObject {
    #[prost(bytes = "vec", tag = "1")]
    metadata: Vec<u8>,
    #[prost(message, required, tag = "2")]
    spec: LeaseSpec,
}

#[derive(Message)]
struct LeaseSpec {
    #[prost(string, optional, tag = "1")]
    holder: Option<String>,
    #[prost(int32, optional, tag = "2")]
    seconds: Option<i32>,
    #[prost(message, optional, tag = "3")]
    acquired: Option<MicroTime>,
    #[prost(message, optional, tag = "4")]
    renewed: Option<MicroTime>,
    #[prost(int32, optional, tag = "5")]
    transitions: Option<i32>,
    #[prost(string, optional, tag = "6")]
    strategy: Option<String>,
    #[prost(string, optional, tag = "7")]
    preferred_holder: Option<String>,
}

#[derive(Clone, Copy, Message)]
struct MicroTime {
    #[prost(int64, tag = "1")]
    seconds: i64,
    #[prost(int32, tag = "2")]
    nanoseconds: i32,
}

/// The Lease as it was read.
struct StoredLease {
    revision: i64,
    envelope: Envelope,
    object: LeaseObject,
}

impl StoredLease {
    fn holder(&self) -> &str {
        self.object.spec.holder()
    }

    fn is_held_by_controllers(&self) -> bool {
        !self.holder().is_empty() && !self.holder().starts_with(HOLDER)
    }

    fn seconds(&self) -> i32 {
        self.object.spec.seconds().clamp(SECONDS_MIN, SECONDS_MAX)
    }

    fn duration(&self) -> Duration {
        Duration::from_secs(self.seconds().unsigned_abs().into())
    }
}

pub(super) fn lease_key(registry: &Registry) -> Bytes {
    registry.key("leases/kube-system/kube-controller-manager")
}

/// A Lease that running controllers use.
pub(in crate::ctl::restore) struct Hold<'a, C> {
    cluster: &'a C,
    key: Bytes,
    name: String,
}

impl<'a, C: Writable> Hold<'a, C> {
    /// Changes nothing. `None`: there is nothing to hold, and the user has said that the
    /// controllers are stopped.
    pub(in crate::ctl::restore) async fn find(
        cluster: &'a C,
        registry: &Registry,
        are_stopped: bool,
    ) -> Result<Option<Self>, HoldError> {
        let hold = Self {
            cluster,
            key: lease_key(registry),
            name: format!("{HOLDER}{:016x}", rand::random::<u64>()),
        };
        match hold.await_renewal(are_stopped).await {
            Ok(()) => Ok(Some(hold)),
            Err(HoldError::Unavailable(_)) if are_stopped => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// A Lease that nobody renews may be left from the time before leader election was disabled.
    async fn await_renewal(&self, is_unlikely: bool) -> Result<(), HoldError> {
        let first = self.read().await?;
        // After a command that died, the controllers wait for the Lease to expire.
        let patience = if is_unlikely {
            first.duration() / 3
        } else {
            first.duration() * 2
        };
        let (deadline, mut revision) = (Instant::now() + patience, first.revision);
        while Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
            let lease = self.read().await?;
            match std::mem::replace(&mut revision, lease.revision) != lease.revision {
                true if lease.is_held_by_controllers() => return Ok(()),
                true if !lease.holder().is_empty() => return Err(HoldError::Busy),
                _ => {}
            }
        }
        Err(HoldError::Unavailable("nobody renews its Lease"))
    }

    async fn read(&self) -> Result<StoredLease, HoldError> {
        let pair = match self.cluster.get(&self.key).await {
            Err(error) if error.is(text::PERMISSION_DENIED) => {
                return Err(HoldError::Unavailable("this user may not read its Lease"));
            }
            pair => pair?.ok_or(HoldError::Unavailable(
                "it has no Lease, as without leader election",
            ))?,
        };
        let envelope = pair.value.strip_prefix(PROTOBUF);
        let envelope = envelope.and_then(|it| Envelope::decode(it).ok());
        let decoded = envelope.and_then(|it| Some((LeaseObject::decode(&*it.object).ok()?, it)));
        let (object, envelope) = decoded.ok_or(HoldError::Unavailable(
            "its Lease is encrypted, or not stored as protobuf",
        ))?;
        Ok(StoredLease {
            revision: pair.mod_revision,
            envelope,
            object,
        })
    }

    /// Writes a holder into the Lease, once `check` has accepted its current state. Returns the
    /// Lease's duration.
    async fn write(
        &self,
        holder: &str,
        check: impl Fn(&StoredLease) -> Result<(), HoldError>,
    ) -> Result<Duration, HoldError> {
        let mut failure = HoldError::Busy;
        for _ in 0..ATTEMPTS_MAX {
            let attempt = async {
                let lease = self.read().await?;
                check(&lease)?;
                let duration = lease.duration();
                let response = self.cluster.txn(self.request(lease, holder)).await?;
                Ok(response.succeeded.then_some(duration))
            };
            match attempt.await {
                Ok(Some(duration)) => return Ok(duration),
                Ok(None) => continue,
                Err(HoldError::Request(error)) if is_transient(&error) => failure = error.into(),
                Err(error) => return Err(error),
            }
            sleep(POLL_INTERVAL).await;
        }
        Err(failure)
    }

    fn request(&self, mut lease: StoredLease, holder: &str) -> TxnRequest {
        let now = Timestamp::now();
        let now = Some(MicroTime {
            seconds: now.as_second(),
            nanoseconds: now.subsec_microsecond() * 1000,
        });
        let seconds = lease.seconds();
        let spec = &mut lease.object.spec;
        if spec.holder() != holder {
            spec.transitions = Some(spec.transitions().saturating_add(1));
            spec.acquired = now;
        }
        (spec.holder, spec.seconds, spec.renewed) = (Some(holder.to_owned()), Some(seconds), now);
        lease.envelope.object = lease.object.encode_to_vec();
        let value = [PROTOBUF, &lease.envelope.encode_to_vec()].concat();
        guarded_put(&self.key, lease.revision, value)
    }

    /// Fails if the Lease has had another holder since it was taken: nobody else writes this name.
    async fn renew(&self) -> Result<(), HoldError> {
        let is_ours = |lease: &StoredLease| (lease.holder() == self.name).ok_or(HoldError::Lost);
        self.write(&self.name, is_ours).await.map(drop)
    }

    /// Does the work once the leader has exited, and then lets the controllers go on.
    pub(in crate::ctl::restore) async fn during<T>(
        &self,
        work: impl Future<Output = T>,
    ) -> Result<T, HoldError> {
        let is_free = |lease: &StoredLease| {
            (!lease.holder().starts_with(HOLDER) || lease.holder() == self.name)
                .ok_or(HoldError::Busy)
        };
        let duration = self.write(&self.name, is_free).await?;
        let renewing = async {
            loop {
                sleep(RENEWAL_INTERVAL).await;
                if let Err(error) = self.renew().await {
                    return error;
                }
            }
        };
        let working = async {
            sleep(duration).await;
            let result = work.await;
            // All API servers must serve a restored definition before the collector asks them.
            sleep(RENEWAL_INTERVAL).await;
            result
        };
        let result = tokio::select! {
            biased;
            error = renewing => return Err(error),
            result = working => result,
        };
        self.renew().await?;
        // After a lost response, the controllers may have taken it already.
        let is_ours = |lease: &StoredLease| (lease.holder() == self.name).ok_or(HoldError::Lost);
        match self.write("", is_ours).await {
            Ok(_) | Err(HoldError::Lost) => Ok(result),
            Err(error) => Err(error),
        }
    }

    /// Waits until the controllers have elected a leader again.
    pub(in crate::ctl::restore) async fn await_leader(&self) -> Result<(), HoldError> {
        let deadline = Instant::now() + RESTART_TIME_MAX;
        while Instant::now() < deadline {
            match self.read().await {
                Ok(lease) if lease.is_held_by_controllers() => return Ok(()),
                Err(HoldError::Request(error)) if is_transient(&error) => {}
                read => drop(read?),
            }
            sleep(POLL_INTERVAL).await;
        }
        Err(HoldError::NotRestarted)
    }
}
