//! Simple tokens. Every member learns of them from the log and expires them independently: a token expires when it has not been used on
//! this member for its TTL.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::time::Duration;
use tokio::time::Instant;
use tricorn_mvcc::TokenChange;

/// The most tokens. Beyond that, the tenth that expires first is evicted, which costs no more than finding one.
const MAX_TOKENS: usize = 100_000;
/// The minimum interval between scans for expired tokens.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(1);
/// Caps the TTL: users give the largest number for "never", which would overflow an `Instant`.
const MAX_TTL: Duration = Duration::from_secs(1 << 32);

struct TokenInfo {
    user: String,
    until: Instant,
}

struct Inner {
    known: HashMap<String, TokenInfo>,
    last_expiry: Instant,
}

/// All tokens that this member knows.
pub(crate) struct Tokens {
    inner: Mutex<Inner>,
    ttl: Duration,
}

impl Tokens {
    pub fn new(ttl: Duration) -> Self {
        Self { inner: Mutex::new(Inner { known: HashMap::new(), last_expiry: Instant::now() }), ttl: ttl.min(MAX_TTL) }
    }

    /// Takes the token changes of applied entries.
    pub fn changed(&self, changes: &[TokenChange]) {
        if !changes.is_empty() {
            self.changed_at(changes, Instant::now());
        }
    }

    fn changed_at(&self, changes: &[TokenChange], now: Instant) {
        let mut inner = self.inner.lock();
        for change in changes {
            match change {
                TokenChange::Issued { token, user } => {
                    inner.evict(now);
                    inner.known.insert(token.clone(), TokenInfo { user: user.clone(), until: now + self.ttl });
                }
                TokenChange::Revoked(user) => inner.known.retain(|_, known| known.user != *user),
                TokenChange::Cleared => inner.known.clear(),
            }
        }
    }

    /// Drops all tokens after a snapshot install, which hides which ones were revoked.
    pub fn clear(&self) {
        self.inner.lock().known.clear();
    }

    /// The token's user. Using a token renews it.
    pub fn user(&self, token: &str) -> Option<String> {
        self.user_at(token, Instant::now())
    }

    fn user_at(&self, token: &str, now: Instant) -> Option<String> {
        let mut inner = self.inner.lock();
        let known = inner.known.get_mut(token).filter(|known| known.until > now)?;
        known.until = now + self.ttl;
        Some(known.user.clone())
    }
}

impl Inner {
    fn evict(&mut self, now: Instant) {
        if now.duration_since(self.last_expiry) >= EXPIRY_INTERVAL {
            self.known.retain(|_, known| known.until > now);
            self.last_expiry = now;
        }
        if self.known.len() >= MAX_TOKENS {
            let mut ends: Vec<Instant> = self.known.values().map(|known| known.until).collect();
            let (_, last, _) = ends.select_nth_unstable(MAX_TOKENS / 10);
            self.known.retain(|_, known| known.until > *last);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn issued(token: &str, user: &str) -> TokenChange {
        TokenChange::Issued { token: token.into(), user: user.into() }
    }

    #[test]
    fn a_token_lives_as_long_as_it_is_used() {
        let tokens = Tokens::new(Duration::from_secs(300));
        let begin = Instant::now();
        let at = |seconds| begin + Duration::from_secs(seconds);
        tokens.changed_at(&[issued("a.1", "alice"), issued("b.2", "bob")], begin);
        for seconds in [200, 400, 600, 800, 1000] {
            assert_eq!(tokens.user_at("a.1", at(seconds)).as_deref(), Some("alice"));
        }
        assert_eq!(tokens.user_at("b.2", at(1000)), None, "it was unused for too long");
        tokens.changed_at(&[issued("c.3", "carol")], at(1000));
        assert_eq!(tokens.inner.lock().known.len(), 2, "what has ended is not kept");
    }

    #[test]
    fn tokens_without_expiry_are_revoked_by_user_or_all_at_once() {
        let tokens = Tokens::new(Duration::MAX);
        tokens.changed(&[issued("a.1", "alice"), issued("a.2", "alice"), issued("b.3", "bob")]);
        tokens.changed(&[TokenChange::Revoked("alice".into())]);
        assert_eq!((tokens.user("a.1"), tokens.user("a.2")), (None, None));
        assert_eq!(tokens.user("b.3").as_deref(), Some("bob"));
        tokens.changed(&[TokenChange::Cleared]);
        assert_eq!(tokens.user("b.3"), None);
    }

    #[test]
    fn the_tokens_that_expire_first_are_evicted() {
        let (tokens, begin) = (Tokens::new(Duration::from_secs(300)), Instant::now());
        let mut now = begin;
        for number in 0..=MAX_TOKENS {
            now += Duration::from_micros(1);
            tokens.changed_at(&[issued(&number.to_string(), "alice")], now);
        }
        assert_eq!(
            [0, MAX_TOKENS / 10, MAX_TOKENS / 10 + 1, MAX_TOKENS].map(|number| tokens.user_at(&number.to_string(), now).is_some()),
            [false, false, true, true]
        );
    }
}
