//! Hashing and verifying passwords.
//!
//! bcrypt is slow by design: it uses a core for tens of milliseconds. It runs on half of the
//! cores, one verification at a time per address, so that guessing passwords only delays the
//! attacker. Fair queuing applies among the users of an address, because applications may share
//! one.
//!
//! A verified password is remembered as a hash with a random key and the stored bcrypt hash in it.
//! It remains valid while that bcrypt hash is stored, so thousands of clients can log in at once
//! and only the first has to wait.

use std::hash::Hash;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::digest::{self, SHA256};
use bytes::Bytes;
use hashbrown::HashMap;
use nix::time::{ClockId, clock_gettime};
use parking_lot::Mutex;
use rand::RngExt;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use crate::node::error::NodeError;
use etcd_accounting::Meter;

/// Pending verifications per address and user; further ones are rejected.
const WAITING_PER_ADDRESS_MAX: usize = 10_000;
/// Users whose passwords are remembered. When the limit is reached, all are forgotten.
const REMEMBERED_MAX: usize = 100_000;
/// bcrypt ignores everything after this many bytes.
const PASSWORD_BYTES_MAX: usize = 72;

type Work = Box<dyn FnOnce() + Send>;
type Turns<K> = Mutex<HashMap<K, Arc<Semaphore>>>;

/// Waits until the earlier holders of a key have finished.
async fn take_turn<K: Eq + Hash>(
    turns: &Turns<K>,
    key: K,
) -> Result<OwnedSemaphorePermit, NodeError> {
    let turn = {
        let mut turns = turns.lock();
        turns.retain(|_, turn| Arc::strong_count(turn) > 1);
        turns
            .entry(key)
            .or_insert_with(|| Arc::new(Semaphore::new(1)))
            .clone()
    };
    // One reference belongs to the table.
    if Arc::strong_count(&turn) > WAITING_PER_ADDRESS_MAX + 1 {
        return Err(NodeError::TooManyRequests);
    }
    turn.acquire_owned().await.map_err(|_| NodeError::Stopped)
}

/// See the module documentation.
pub struct Passwords {
    cost: u32,
    threads: usize,
    /// Queue of the threads, which are started on first use.
    work: Mutex<Option<flume::Sender<Work>>>,
    /// One permit per thread.
    free: Arc<Semaphore>,
    /// Allow one task at a time per address; Unix sockets share one.
    turns: Turns<Option<IpAddr>>,
    /// Allow one verification per address and user to wait for the address's turn.
    user_turns: Turns<(Option<IpAddr>, String)>,
    key: [u8; 32],
    /// Verified passwords, by user.
    remembered: Mutex<HashMap<String, [u8; 32]>>,
}

/// bcrypt cannot hash the whole password.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("bcrypt: password length exceeds 72 bytes")]
pub struct PasswordTooLong;

impl Passwords {
    /// `cost` applies to new hashes; existing ones contain their own.
    pub(crate) fn new(cost: u32) -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let threads = (cores / 2).clamp(1, etcd_base::threads::cpus());
        Self {
            cost,
            threads,
            work: Mutex::default(),
            free: Arc::new(Semaphore::new(threads)),
            turns: Mutex::default(),
            user_turns: Mutex::default(),
            key: rand::rng().random(),
            remembered: Mutex::default(),
        }
    }

    /// Hashes a new password.
    pub async fn hash(
        &self,
        client: &Meter,
        password: String,
    ) -> Result<Result<String, PasswordTooLong>, NodeError> {
        if password.len() > PASSWORD_BYTES_MAX {
            return Ok(Err(PasswordTooLong));
        }
        let cost = self.cost;
        let hash = self.run(
            client,
            || false,
            move || {
                let hash = bcrypt::hash_with_result(password, cost);
                hash.map(|hash| hash.format_for_version(bcrypt::Version::TwoA))
            },
        );
        // Cannot fail: the cost was validated at startup.
        let hash = hash.await?.and_then(Result::ok);
        Ok(Ok(hash.ok_or(NodeError::Stopped)?))
    }

    /// Whether a password matches the hash stored for a user.
    pub async fn check(
        &self,
        client: &Meter,
        user: &str,
        hash: &Bytes,
        password: String,
    ) -> Result<bool, NodeError> {
        let length = (hash.len() as u64).to_be_bytes();
        let input = [&self.key[..], &length, hash, password.as_bytes()].concat();
        let mut proof = [0; 32];
        proof.copy_from_slice(digest::digest(&SHA256, &input).as_ref());
        let is_remembered = || self.remembered.lock().get(user) == Some(&proof);
        if is_remembered() {
            return Ok(true);
        }
        let _turn = take_turn(
            &self.user_turns,
            (client.address().map(|it| it.ip()), user.to_owned()),
        )
        .await?;
        let stored = hash.clone();
        let check = self.run(client, is_remembered, move || {
            let stored = std::str::from_utf8(&stored).unwrap_or_default();
            bcrypt::verify(password, stored).unwrap_or(false)
        });
        let Some(is_right) = check.await? else {
            return Ok(true);
        };
        if is_right {
            let mut remembered = self.remembered.lock();
            if remembered.len() >= REMEMBERED_MAX {
                remembered.clear();
            }
            remembered.insert(user.to_owned(), proof);
        }
        Ok(is_right)
    }

    /// Runs a task when it is the client's turn. Returns `None` if it is no longer needed by then.
    async fn run<R: Send + 'static>(
        &self,
        client: &Meter,
        is_settled: impl Fn() -> bool,
        work: impl FnOnce() -> R + Send + 'static,
    ) -> Result<Option<R>, NodeError> {
        let turn = take_turn(&self.turns, client.address().map(|client| client.ip())).await?;
        if is_settled() {
            return Ok(None);
        }
        let free = self.free.clone().acquire_owned().await;
        let free = free.map_err(|_| NodeError::Stopped)?;
        let (responder, response) = oneshot::channel();
        // The permits are kept until the task ends, even if the client has given up.
        let client = client.clone();
        let work = move || {
            // CPU time, because these threads may have to wait for a CPU.
            let now = || {
                clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID)
                    .map(Duration::from)
                    .unwrap_or_default()
            };
            let (began, result) = (now(), work());
            client.used(now().saturating_sub(began));
            drop((turn, free));
            let _ = responder.send(result);
        };
        let _ = self.queue()?.send(Box::new(work));
        let response = response.await.map_err(|_| NodeError::Stopped)?;
        Ok(Some(response))
    }

    /// If no thread can start, the next call tries again.
    fn queue(&self) -> Result<flume::Sender<Work>, NodeError> {
        let mut queue = self.work.lock();
        if queue.is_none() {
            *queue = start(self.threads);
        }
        queue.clone().ok_or(NodeError::TooManyRequests)
    }
}

/// Starts the threads. They end when the sender is dropped. `None`: not even one has started.
fn start(threads: usize) -> Option<flume::Sender<Work>> {
    let (sender, receiver) = flume::unbounded::<Work>();
    for started in 0..threads {
        let receiver = receiver.clone();
        let thread = std::thread::Builder::new().name("password".to_owned());
        if let Err(error) = thread.spawn(move || receiver.iter().for_each(|work| work())) {
            let error = etcd_base::threads::cannot_start(error);
            tracing::warn!(%error, started, "failed to start the threads for passwords");
            return (started > 0).then_some(sender);
        }
    }
    Some(sender)
}

#[cfg(test)]
mod tests {
    use std::task::Poll;

    use futures_util::future::join_all;

    use super::*;

    fn client(last: u8) -> &'static Meter {
        let address = Some(([127, 0, 0, last], 1).into());
        Box::leak(Box::new(Meter::new(
            &crate::node::Clients::new(0),
            "",
            false,
            crate::node::Connection::new(address),
            None,
        )))
    }

    async fn stored(passwords: &Passwords, password: &str) -> Bytes {
        let hash = passwords.hash(client(1), password.to_owned()).await;
        hash.unwrap().unwrap().into()
    }

    #[tokio::test]
    async fn hashes_are_compatible_with_upstream_and_match_only_their_password() {
        let passwords = Passwords::new(4);
        let hash = stored(&passwords, "secret").await;
        assert!(hash.starts_with(b"$2a$04$") && hash.len() == 60, "{hash:?}");
        for (password, is_right) in [
            ("secret", true),
            ("secret", true),
            ("other", false),
            ("", false),
        ] {
            let checked = passwords.check(client(1), "ann", &hash, password.to_owned());
            assert_eq!(checked.await.unwrap(), is_right, "{password:?}");
        }
        // A user without a password hash.
        let none = Bytes::new();
        let checked = passwords.check(client(1), "bob", &none, String::new());
        assert!(!checked.await.unwrap());
        let longest = passwords.hash(client(1), "x".repeat(72)).await.unwrap();
        assert!(longest.is_ok());
        let longer = passwords.hash(client(1), "x".repeat(73)).await.unwrap();
        assert_eq!(longer, Err(PasswordTooLong));
    }

    #[tokio::test]
    async fn a_password_is_remembered_until_another_is_stored() {
        let passwords = Passwords::new(4);
        let (old, new) = (
            stored(&passwords, "old").await,
            stored(&passwords, "new").await,
        );
        let check = async |hash: &Bytes, password: &str| {
            let checked = passwords.check(client(1), "ann", hash, password.to_owned());
            checked.await.unwrap()
        };
        assert!(check(&old, "old").await);
        assert!(!check(&new, "old").await);
        assert!(check(&new, "new").await);
    }

    /// Only the first of many logins runs bcrypt.
    #[tokio::test]
    async fn a_thousand_clients_of_one_user_wait_for_one_check() {
        let passwords = Passwords::new(4);
        let hash = stored(&passwords, "secret").await;
        // No login completes before all have begun.
        let busy = passwords.free.acquire_many(passwords.threads as u32);
        let busy = busy.await.unwrap();
        let mut logins = Vec::new();
        for _ in 0..1_000 {
            let mut login = Box::pin(passwords.check(client(2), "ann", &hash, "secret".to_owned()));
            assert!(futures_util::poll!(&mut login).is_pending());
            logins.push(login);
        }
        drop(busy);
        assert!(logins.remove(0).await.unwrap());
        // From here on, a login that needs a thread fails.
        passwords.free.close();
        for is_right in join_all(logins).await {
            assert!(is_right.unwrap());
        }
    }

    #[tokio::test]
    async fn password_guessing_delays_only_the_guesser() {
        let passwords = Passwords::new(4);
        let hash = stored(&passwords, "secret").await;
        let check = |address, user, password: &str| {
            passwords.check(client(address), user, &hash, password.to_owned())
        };
        let mut guesses = Vec::new();
        let rejected = loop {
            let mut guess = Box::pin(check(1, "ann", "wrong"));
            match futures_util::poll!(&mut guess) {
                Poll::Pending => guesses.push(guess),
                // It did not wait, and took less time than this thread.
                Poll::Ready(Ok(_)) => {}
                Poll::Ready(Err(rejected)) => break rejected,
            }
        };
        assert!(matches!(rejected, NodeError::TooManyRequests));
        // One more than the limit if the first has finished meanwhile.
        let expected = WAITING_PER_ADDRESS_MAX..=WAITING_PER_ADDRESS_MAX + 1;
        assert!(expected.contains(&guesses.len()), "{}", guesses.len());
        // The first guess completes; the others are never polled again.
        assert!(!guesses.swap_remove(0).await.unwrap());
        assert!(check(2, "bob", "secret").await.unwrap());
        assert!(
            check(1, "cid", "secret").await.unwrap(),
            "another user at the same address"
        );
        drop(guesses);
        assert!(check(1, "ann", "secret").await.unwrap());
        assert_eq!(passwords.turns.lock().len(), 1);
    }
}
