//! One operation at a time for each key. An operation runs as a task that keeps its lock, because a call to a driver or a program goes on
//! when its caller is dropped, and the next operation must wait for it.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use tokio::sync::{Mutex, OwnedMutexGuard};

/// Locks by name. One exists only while it is held or awaited.
#[derive(Debug, Default)]
pub(crate) struct Locks(parking_lot::Mutex<HashMap<String, Weak<Mutex<()>>>>);

impl Locks {
    fn get(&self, key: &str) -> Arc<Mutex<()>> {
        let mut locks = self.0.lock();
        locks.get(key).and_then(Weak::upgrade).unwrap_or_else(|| {
            locks.retain(|_, lock| lock.strong_count() > 0);
            let lock = Arc::default();
            locks.insert(key.to_owned(), Arc::downgrade(&lock));
            lock
        })
    }

    /// Waits for the earlier operations on `key`.
    pub async fn lock(&self, key: &str) -> OwnedMutexGuard<()> {
        self.get(key).lock_owned().await
    }

    /// Runs `operation` after the earlier ones on `key`. Once it has begun, it runs to its end.
    pub async fn run(&self, key: &str, operation: impl Future<Output = Result<(), String>> + Send + 'static) -> Result<(), String> {
        let guard = self.lock(key).await;
        tokio::spawn(holding(guard, operation)).await.map_err(|error| error.to_string())?
    }

    /// Starts `operation` in the background, unless another on `key` is running.
    pub fn start_if_free(&self, key: &str, operation: impl Future<Output = ()> + Send + 'static) {
        if let Ok(guard) = self.get(key).try_lock_owned() {
            tokio::spawn(holding(guard, operation));
        }
    }
}

async fn holding<T>(_guard: OwnedMutexGuard<()>, operation: impl Future<Output = T>) -> T {
    operation.await
}
