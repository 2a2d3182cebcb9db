//! Tokens of clients that have logged in. Every member learns of them from the log and keeps their time itself: a token ends
//! when it has not been shown here for a while.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::time::Duration;
use tokio::time::Instant;
use tricorn_mvcc::TokenChange;

/// Tokens kept at once; past that the tenth that would end first goes, since to find one takes as long.
const MOST: usize = 100_000;
/// Between two looks for tokens whose time is up.
const SWEEP: Duration = Duration::from_secs(1);
/// Who means "never" says the largest number, which no clock can count to.
const EVER: Duration = Duration::from_secs(1 << 32);

struct Known {
    user: String,
    until: Instant,
}

struct Inner {
    known: HashMap<String, Known>,
    swept: Instant,
}

/// All tokens that this member knows.
pub(crate) struct Tokens {
    inner: Mutex<Inner>,
    ttl: Duration,
}

impl Tokens {
    pub fn new(ttl: Duration) -> Self {
        Self { inner: Mutex::new(Inner { known: HashMap::new(), swept: Instant::now() }), ttl: ttl.min(EVER) }
    }

    /// What apply has done.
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
                    inner.make_room(now);
                    inner.known.insert(token.clone(), Known { user: user.clone(), until: now + self.ttl });
                }
                TokenChange::Revoked(user) => inner.known.retain(|_, known| known.user != *user),
                TokenChange::Cleared => inner.known.clear(),
            }
        }
    }

    /// Forgets everything: what has been revoked meanwhile is not known.
    pub fn clear(&self) {
        self.inner.lock().known.clear();
    }

    /// Whose token this is; to show it renews it.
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
    fn make_room(&mut self, now: Instant) {
        if now.duration_since(self.swept) >= SWEEP {
            self.known.retain(|_, known| known.until > now);
            self.swept = now;
        }
        if self.known.len() >= MOST {
            let mut ends: Vec<Instant> = self.known.values().map(|known| known.until).collect();
            let (_, last, _) = ends.select_nth_unstable(MOST / 10);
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
        assert_eq!(tokens.user_at("b.2", at(1000)), None, "it was not shown for too long");
        tokens.changed_at(&[issued("c.3", "carol")], at(1000));
        assert_eq!(tokens.inner.lock().known.len(), 2, "what has ended is not kept");
    }

    #[test]
    fn tokens_go_with_their_user_or_all_at_once_though_they_are_for_ever() {
        let tokens = Tokens::new(Duration::MAX);
        tokens.changed(&[issued("a.1", "alice"), issued("a.2", "alice"), issued("b.3", "bob")]);
        tokens.changed(&[TokenChange::Revoked("alice".into())]);
        assert_eq!((tokens.user("a.1"), tokens.user("a.2")), (None, None));
        assert_eq!(tokens.user("b.3").as_deref(), Some("bob"));
        tokens.changed(&[TokenChange::Cleared]);
        assert_eq!(tokens.user("b.3"), None);
    }

    #[test]
    fn of_too_many_those_go_that_would_end_first() {
        let (tokens, begin) = (Tokens::new(Duration::from_secs(300)), Instant::now());
        let mut now = begin;
        for number in 0..=MOST {
            now += Duration::from_micros(1);
            tokens.changed_at(&[issued(&number.to_string(), "alice")], now);
        }
        assert_eq!(
            [0, MOST / 10, MOST / 10 + 1, MOST].map(|number| tokens.user_at(&number.to_string(), now).is_some()),
            [false, false, true, true]
        );
    }
}
