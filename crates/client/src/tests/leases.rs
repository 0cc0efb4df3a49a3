//! Renewals at members that fail, and sessions.

use super::*;
use crate::lease::Renewer;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

/// Detects a hang.
const TIMEOUT: Duration = Duration::from_secs(60);

/// How a stub treats logins and renewals.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) enum Condition {
    #[default]
    Healthy,
    /// Rejects calls that require a leader; others wait.
    Leaderless,
    /// Frozen, or cut off without knowing it yet.
    Silent,
}

impl Script {
    pub(super) async fn admit(&self, requires_leader: bool) -> Result<(), Status> {
        let condition = *self.condition.lock();
        match condition {
            Condition::Healthy => Ok(()),
            Condition::Leaderless if requires_leader => Err(Status::unavailable(text::NO_LEADER)),
            _ => std::future::pending().await,
        }
    }

    pub(super) async fn keep_alive(self: Arc<Self>, request: Request<Incoming>) -> Response<Body> {
        let requires_leader = request.headers().contains_key("hasleader");
        let token = request.headers().get("token");
        let token = token.map(|token| token.to_str().unwrap()["token-".len()..].parse().unwrap());
        let service = tower::service_fn(
            move |request: tonic::Request<Streaming<pb::LeaseKeepAliveRequest>>| {
                let script = Arc::clone(&self);
                let renew = move |_| Arc::clone(&script).renew(requires_leader, token);
                let responses = request.into_inner().then(renew);
                async move { Ok(tonic::Response::new(responses)) }
            },
        );
        tonic::server::Grpc::new(ProstCodec::default())
            .streaming(service, request)
            .await
    }

    async fn renew(
        self: Arc<Self>,
        requires_leader: bool,
        token: Option<usize>,
    ) -> Result<pb::LeaseKeepAliveResponse, Status> {
        self.admit(requires_leader).await?;
        if token.is_some_and(|token| token <= self.expired_tokens.load(Relaxed)) {
            return Err(Status::unauthenticated(text::INVALID_AUTH_TOKEN));
        }
        self.renewals.fetch_add(1, Relaxed);
        Ok(pb::LeaseKeepAliveResponse {
            id: 7,
            ttl: i64::from(!self.is_lease_gone.load(Relaxed)),
            ..Default::default()
        })
    }
}

/// Stubs that share their tokens, and a client with a password.
async fn cluster(size: usize) -> (Vec<Arc<Script>>, Client) {
    let logins = Arc::<AtomicUsize>::default();
    let (mut members, mut endpoints) = (Vec::new(), Vec::new());
    for _ in 0..size {
        let member = Arc::new(Script {
            logins: logins.clone(),
            ..Script::default()
        });
        endpoints.push(member.serve().await);
        members.push(member);
    }
    let config = ClientConfig {
        endpoints,
        credentials: Credentials::Password {
            user: "root".to_owned(),
            password: "pw".to_owned(),
        },
        dial_timeout: TIMEOUT,
        ..config(&[])
    };
    (members, Client::connect(config).await.unwrap())
}

async fn soon<T>(what: &str, work: impl Future<Output = T>) -> T {
    let done = tokio::time::timeout(TIMEOUT, work).await;
    done.unwrap_or_else(|_| panic!("no {what}"))
}

#[tokio::test]
async fn a_lease_is_kept_alive_until_it_is_gone() {
    let (script, client) = one().await;
    let mut responses = client.keep_alive(7);
    assert_eq!(responses.recv().await.unwrap().id, 7);
    assert!(responses.recv().await.is_some());
    script.is_lease_gone.store(true, Relaxed);
    soon("end", async { while responses.recv().await.is_some() {} }).await;
}

/// The model: a renewal succeeds if any member is healthy, and logs in only if its token has
/// expired.
#[tokio::test]
async fn one_healthy_member_is_enough_for_a_renewal() {
    let (valid_rounds, needless_logins) = (AtomicUsize::new(0), AtomicUsize::new(0));
    let run = async |seed| {
        let mut random = SmallRng::seed_from_u64(seed);
        let (members, client) = cluster(random.random_range(1..=5)).await;
        let mut renewer = Renewer::new(&client, 7);
        let healthy = random.random_range(0..members.len());
        for round in 0..5 {
            let logins = members[0].logins.load(Relaxed);
            let has_expired = random.random_bool(0.5);
            for (at, member) in members.iter().enumerate() {
                *member.condition.lock() = match random.random_range(0..3) {
                    _ if at == (healthy + round) % members.len() => Condition::Healthy,
                    0 => Condition::Healthy,
                    1 => Condition::Leaderless,
                    _ => Condition::Silent,
                };
                if has_expired {
                    member.expired_tokens.store(logins, Relaxed);
                }
                if random.random_bool(0.2) {
                    member.connections.lock().abort_all();
                }
            }
            let what = format!("renewal in round {round} of seed {seed}");
            if random.random_bool(0.3) {
                soon(&what, client.keep_alive_once(7, None)).await.unwrap();
            } else {
                soon(&what, renewer.next()).await.unwrap();
            }
            let has_logged_in = members[0].logins.load(Relaxed) > logins;
            assert!(has_logged_in || !has_expired, "{what}");
            if !has_expired {
                valid_rounds.fetch_add(1, Relaxed);
                needless_logins.fetch_add(usize::from(has_logged_in), Relaxed);
            }
        }
    };
    futures_util::future::join_all((0..24).map(run)).await;
    // A hedged login of an earlier round may still arrive.
    assert!(needless_logins.into_inner() < valid_rounds.into_inner() / 2);
}

/// As a follower of etcd does while it waits for a frozen leader.
#[tokio::test]
async fn a_member_that_holds_one_renewal_is_asked_again() {
    let (script, client) = one().await;
    *script.condition.lock() = Condition::Silent;
    let mut renewer = Renewer::granted(&client, 7, 600);
    let recover = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        *script.condition.lock() = Condition::Healthy;
    };
    let (renewed, ()) = tokio::join!(soon("renewal", renewer.next()), recover);
    assert!(renewed.is_some());
}

#[tokio::test]
async fn a_single_renewal_ends_at_its_deadline() {
    let (script, client) = one().await;
    *script.condition.lock() = Condition::Silent;
    let deadline = tokio::time::Instant::now() + Duration::from_millis(50);
    let renewed = soon("end", client.keep_alive_once(7, Some(deadline))).await;
    assert_eq!(renewed, Err(Error::DeadlineExceeded));
}

#[tokio::test]
async fn a_session_is_renewed_after_an_outage_but_not_after_it_is_dropped() {
    let (script, client) = one().await;
    *script.condition.lock() = Condition::Leaderless;
    let config = ClientConfig {
        dial_timeout: Duration::from_millis(1),
        ..client.inner.config.clone()
    };
    let client = client.at_with(config).unwrap();
    let session = Session::start(&client, 1).await.unwrap();
    soon("loss", session.lost()).await;
    *script.condition.lock() = Condition::Healthy;
    let until = async |what, holds: &dyn Fn() -> bool| {
        let polling = async {
            while !holds() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        soon(what, polling).await;
    };
    until("renewal", &|| script.renewals.load(Relaxed) > 0).await;
    assert!(soon("confirmation", session.is_live()).await);
    drop(session);
    until("end of the task", &|| Arc::strong_count(&client.inner) == 1).await;
}
