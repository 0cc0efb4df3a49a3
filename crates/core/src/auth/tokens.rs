//! Simple tokens, issued after a login and valid until they have not been used for a while.
//!
//! A token consists of random letters and the log position of the login, so all members know the
//! same tokens. Each member keeps track of their use separately.

use hashbrown::HashMap;

use super::Auth;
use etcd_base::mutation::{Mutation, is_mutated};

/// How often expired tokens are removed during one time to live.
const SWEEPS_PER_TTL: u64 = 4;

/// The tokens of all users. As in etcd, only their expiry limits their number. Times are
/// milliseconds on the caller's clock.
#[derive(Debug)]
pub struct Tokens {
    ttl_milliseconds: u64,
    known: HashMap<Box<str>, Token>,
    /// When expired tokens were last removed.
    swept_at: u64,
}

#[derive(Debug)]
struct Token {
    user: Box<str>,
    deadline: u64,
}

impl Tokens {
    /// Creates an empty table. Tokens expire after this time without use.
    pub fn new(ttl_milliseconds: u64) -> Self {
        Self {
            ttl_milliseconds,
            known: HashMap::new(),
            swept_at: 0,
        }
    }

    /// Adds a token after a login.
    pub fn add(&mut self, token: &str, user: &str, now: u64) {
        self.sweep(now);
        let (user, deadline) = (user.into(), now.saturating_add(self.ttl_milliseconds));
        self.known.insert(token.into(), Token { user, deadline });
    }

    /// The user of a token, if it is valid. Restarts its time to live.
    pub fn user(&mut self, token: &str, now: u64) -> Option<String> {
        self.sweep(now);
        let known = self.known.get_mut(token)?;
        if known.deadline <= now {
            return None;
        }
        known.deadline = now.saturating_add(self.ttl_milliseconds);
        Some(String::from(&*known.user))
    }

    pub fn remove(&mut self, token: &str) {
        self.known.remove(token);
    }

    /// Removes the tokens of one user, or all.
    pub fn end(&mut self, user: Option<&str>) {
        self.retain(|token| user.is_some_and(|user| *token.user != *user));
    }

    /// Follows a snapshot: removes the tokens of the users whose deletion or new password it shows,
    /// or all if it disables authentication.
    pub fn skip(&mut self, before: &Auth, after: &Auth) {
        self.retain(|Token { user, .. }| {
            before.password_hash(user) == after.password_hash(user)
                && !is_mutated(Mutation::SnapshotEndsTokens)
        });
    }

    /// Removes expired tokens if that is due.
    fn sweep(&mut self, now: u64) {
        if now.saturating_sub(self.swept_at) > self.ttl_milliseconds / SWEEPS_PER_TTL {
            self.swept_at = now;
            self.retain(|token| token.deadline > now);
        }
    }

    fn retain(&mut self, is_kept: impl Fn(&Token) -> bool) {
        self.known.retain(|_, token| is_kept(token));
        self.known.shrink_to(2 * self.known.len());
    }

    /// Index of the log entry before the login that created this token. `None` if it has no valid
    /// form.
    pub fn login_index(token: &str) -> Option<u64> {
        let (_, index) = token.split_once('.')?;
        index
            .bytes()
            .all(|byte| byte.is_ascii_digit())
            .then(|| index.parse().ok())?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_of(tokens: &mut Tokens, token: &str, user: Option<&str>, now: u64) {
        assert_eq!(tokens.user(token, now).as_deref(), user, "{token} at {now}");
    }

    #[test]
    fn a_token_lives_as_long_as_it_is_used() {
        let mut tokens = Tokens::new(100);
        tokens.add("a.1", "ann", 0);
        is_of(&mut tokens, "a.1", Some("ann"), 99);
        is_of(&mut tokens, "a.1", Some("ann"), 198);
        is_of(&mut tokens, "a.1", None, 298);
        is_of(&mut tokens, "b.1", None, 0);
    }

    #[test]
    fn revoking_tokens_affects_only_that_user() {
        let mut tokens = Tokens::new(100);
        for (token, user) in [("a.1", "ann"), ("a.2", "ann"), ("b.3", "bob")] {
            tokens.add(token, user, 0);
        }
        tokens.end(Some("ann"));
        is_of(&mut tokens, "a.1", None, 0);
        is_of(&mut tokens, "a.2", None, 0);
        is_of(&mut tokens, "b.3", Some("bob"), 0);
        tokens.end(None);
        is_of(&mut tokens, "b.3", None, 0);
    }

    #[test]
    fn logins_displace_no_token_and_expired_ones_free_their_memory() {
        let mut tokens = Tokens::new(100);
        for index in 0..=110_000 {
            tokens.add(&format!("a.{index}"), "ann", 0);
        }
        is_of(&mut tokens, "a.0", Some("ann"), 90);
        is_of(&mut tokens, "a.0", Some("ann"), 180);
        assert!(tokens.known.capacity() < 10);
    }

    #[test]
    fn a_token_contains_the_log_index_of_its_login() {
        assert_eq!(Tokens::login_index("abc.24"), Some(24));
        for other in [
            "",
            "abc",
            "abc.",
            "abc.x",
            "abc.+1",
            "a.b.1",
            "a.99999999999999999999",
        ] {
            assert_eq!(Tokens::login_index(other), None, "{other}");
        }
    }
}
