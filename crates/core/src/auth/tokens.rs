//! Simple tokens, issued after a login and valid until they have not been used for a while.
//!
//! A token consists of random letters and the log position of the login, so all members know the same tokens. Each member
//! keeps track of their use separately.

use std::collections::VecDeque;
use std::sync::Arc;

use hashbrown::HashMap;

use super::Auth;
use etcd_base::fault::{Fault, is_planted};

/// Limit per user. The oldest token is dropped for a new one.
const TOKENS_PER_USER_MAX: usize = if cfg!(test) { 1_000 } else { 100_000 };
/// Expired tokens are not cleaned up below this number.
const SWEPT_FROM: usize = 1_000;

/// The tokens of all users. Times are milliseconds on the caller's clock.
#[derive(Debug)]
pub struct Tokens {
    ttl_milliseconds: u64,
    known: HashMap<Arc<str>, Token>,
    /// Each user's tokens, oldest first. Some may have expired.
    of_user: HashMap<String, VecDeque<Arc<str>>>,
    /// Number of tokens at which expired ones are cleaned up.
    swept_at: usize,
}

#[derive(Debug)]
struct Token {
    user: String,
    deadline: u64,
}

impl Tokens {
    /// Creates an empty table. Tokens expire after this time without use.
    pub fn new(ttl_milliseconds: u64) -> Self {
        Self {
            ttl_milliseconds,
            known: HashMap::new(),
            of_user: HashMap::new(),
            swept_at: SWEPT_FROM,
        }
    }

    /// Adds a token after a login.
    pub fn add(&mut self, token: &str, user: &str, now: u64) {
        if self.known.len() >= self.swept_at {
            self.sweep(now);
        }
        let token: Arc<str> = token.into();
        let deadline = now + self.ttl_milliseconds;
        let user = user.to_owned();
        let others = self.of_user.entry(user.clone()).or_default();
        if others.len() >= TOKENS_PER_USER_MAX {
            others.pop_front().map(|oldest| self.known.remove(&oldest));
        }
        others.push_back(token.clone());
        self.known.insert(token, Token { user, deadline });
    }

    /// The user of a token, if it is valid. Restarts its time to live.
    pub fn user(&mut self, token: &str, now: u64) -> Option<String> {
        let known = self.known.get_mut(token)?;
        if known.deadline <= now {
            return None;
        }
        known.deadline = now + self.ttl_milliseconds;
        Some(known.user.clone())
    }

    /// Removes the tokens of one user, or all.
    pub fn end(&mut self, user: Option<&str>) {
        match user {
            None => *self = Self::new(self.ttl_milliseconds),
            Some(user) => {
                for token in self.of_user.remove(user).into_iter().flatten() {
                    self.known.remove(&token);
                }
            }
        }
    }

    /// Follows a snapshot: removes the tokens of the users whose deletion or new password it shows, or all if it disables
    /// authentication.
    pub fn skip(&mut self, before: &Auth, after: &Auth) {
        for user in before.users() {
            if before.password_hash(user) != after.password_hash(user)
                || is_planted(Fault::SnapshotEndsTokens)
            {
                self.end(Some(user));
            }
        }
    }

    /// Removes expired tokens. The next cleanup is due when the number has doubled.
    fn sweep(&mut self, now: u64) {
        self.known.retain(|_, token| token.deadline > now);
        self.of_user.retain(|_, tokens| {
            tokens.retain(|token| self.known.contains_key(token));
            !tokens.is_empty()
        });
        self.swept_at = SWEPT_FROM.max(2 * self.known.len());
    }

    /// Index of the log entry before the login that created this token. `None` if it has no valid form.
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
    fn many_logins_leave_no_more_than_the_limit() {
        let mut tokens = Tokens::new(100);
        tokens.add("b.0", "bob", 0);
        for index in 1..=TOKENS_PER_USER_MAX + 1 {
            tokens.add(&format!("a.{index}"), "ann", 0);
        }
        assert_eq!(tokens.known.len(), TOKENS_PER_USER_MAX + 1);
        is_of(&mut tokens, "a.1", None, 0);
        is_of(&mut tokens, "a.2", Some("ann"), 0);
        is_of(&mut tokens, "b.0", Some("bob"), 0);
        // All of them have expired by now.
        for index in 0..TOKENS_PER_USER_MAX {
            tokens.add(&format!("c.{index}"), "cid", 1_000);
        }
        assert_eq!(tokens.known.len(), TOKENS_PER_USER_MAX);
        assert_eq!(tokens.of_user.len(), 1);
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
