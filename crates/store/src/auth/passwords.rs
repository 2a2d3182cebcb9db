//! Hashes and verifies passwords with bcrypt. That is slow by design, so it runs on blocking threads with limited concurrency.

use crate::config::DEFAULT_BCRYPT_COST;
use crate::error::{Error, Result};
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// bcrypt ignores bytes beyond this.
const MAX_PASSWORD_BYTES: usize = 72;
/// Passwords that may wait before more are refused. After a restart all clients log in at once, and etcd's Go client does not retry.
const MAX_WAITING: usize = 8192;
/// How long a password may wait for its turn.
pub(crate) const PASSWORD_TIMEOUT: Duration = Duration::from_secs(60);
/// The valid bcrypt costs.
const COSTS: std::ops::RangeInclusive<u32> = 4..=31;

/// A password, truncated to what bcrypt uses, so that a queued one holds no more memory.
#[derive(Clone)]
pub(crate) struct Password(Vec<u8>);

impl From<String> for Password {
    fn from(password: String) -> Self {
        Self(password.bytes().take(MAX_PASSWORD_BYTES).collect())
    }
}

pub(crate) struct Passwords {
    cost: u32,
    waiting: Arc<Semaphore>,
    running: Arc<Semaphore>,
}

impl Passwords {
    pub fn new(cost: u32) -> Self {
        let cost = if COSTS.contains(&cost) {
            cost
        } else {
            tracing::warn!(
                cost,
                min = COSTS.start(),
                max = COSTS.end(),
                used = DEFAULT_BCRYPT_COST,
                "bcrypt cost is out of range; using the default"
            );
            DEFAULT_BCRYPT_COST
        };
        // At most half of the CPUs, so that a flood of logins cannot stall the store.
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        Self { cost, waiting: Arc::new(Semaphore::new(MAX_WAITING)), running: Arc::new(Semaphore::new(processors.div_ceil(2))) }
    }

    async fn run_blocking<T: Send + 'static>(&self, deadline: Instant, work: impl FnOnce() -> T + Send + 'static) -> Result<T> {
        let _queued = self.waiting.try_acquire().map_err(|_| Error::TooManyRequests)?;
        let permit = tokio::time::timeout_at(deadline, self.running.clone().acquire_owned()).await;
        let permit = permit.map_err(|_| Error::Timeout)?.map_err(|_| Error::Stopped)?;
        let work = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            work()
        });
        work.await.map_err(|_| Error::Stopped)
    }

    /// The hash of a password.
    pub async fn hash(&self, password: String, deadline: Instant) -> Result<String> {
        if password.len() > MAX_PASSWORD_BYTES {
            return Err(tricorn_mvcc::Error::PasswordTooLong.into());
        }
        let cost = self.cost;
        let hashed = self.run_blocking(deadline, move || bcrypt::hash(password, cost)).await?;
        hashed.map_err(|error| Error::Raft(format!("hash a password: {error}")))
    }

    /// Whether the password matches the hash.
    pub async fn matches(&self, password: Password, hash: Bytes, deadline: Instant) -> Result<bool> {
        // An invalid hash, as older etcd versions store for an empty password, matches nothing.
        let Ok(hash) = String::from_utf8(hash.to_vec()) else { return Ok(false) };
        self.run_blocking(deadline, move || bcrypt::verify(password.0, &hash).unwrap_or(false)).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_password_matches_its_hash_and_no_other() {
        let passwords = Passwords::new(4);
        let soon = || Instant::now() + Duration::from_secs(20);
        let hash = Bytes::from(passwords.hash("secret".into(), soon()).await.unwrap());
        assert!(passwords.matches("secret".to_owned().into(), hash.clone(), soon()).await.unwrap());
        assert!(!passwords.matches("Secret".to_owned().into(), hash, soon()).await.unwrap());
        assert!(!passwords.matches(String::new().into(), Bytes::new(), soon()).await.unwrap());
        let longest = Bytes::from(passwords.hash("x".repeat(72), soon()).await.unwrap());
        assert!(passwords.matches("x".repeat(100).into(), longest.clone(), soon()).await.unwrap());
        assert!(!passwords.matches("x".repeat(71).into(), longest, soon()).await.unwrap());
        assert!(passwords.hash("x".repeat(73), soon()).await.is_err());
        assert_eq!(Passwords::new(3).cost, DEFAULT_BCRYPT_COST);
    }
}
