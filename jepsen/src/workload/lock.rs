//! Lock workload, using the recipe of etcd's clients: each waiter puts a leased key, and the oldest key holds the lock. Writes compare the
//! holder's key in the same transaction, which fences a holder whose lease has expired.

use super::{Worker, Workload, unexpected_response};
use crate::check::lock::{ACQUIRE, Acquire, Acquired, GUARDED, Guarded, Held, OBSERVE, Observed, RELEASE, Released};
use crate::kv::{Compare, KeyValue, Op, OpResult, Range, Request, Response, Result as KvResult, Txn};
use crate::target::{Client, Failure};
use async_trait::async_trait;
use rand::RngExt;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

const LOCKS: u32 = 2;
const TTL_SECONDS: i64 = 3;
/// The timeout for acquiring a lock.
const WAIT_TIMEOUT: Duration = Duration::from_secs(4);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

static NEXT: AtomicI64 = AtomicI64::new(1);

/// The `lock` workload.
pub struct Locks;

fn prefix(lock: &str) -> Range {
    Range { key: format!("lock/{lock}/"), end: Some(format!("lock/{lock}0")), ..Default::default() }
}

async fn waiting(client: &Client, lock: &str) -> Result<(i64, Vec<KeyValue>), Failure> {
    let Response { revision, result } = client.execute(&Request::Range(prefix(lock))).await?;
    match result {
        KvResult::Range(found) => Ok((revision, found.kvs)),
        result => Err(unexpected_response(&result)),
    }
}

fn first(waiting: &[KeyValue]) -> i64 {
    waiting.iter().map(|kv| kv.create_revision).min().unwrap_or(0)
}

async fn acquire(client: &Client, lock: &str, lease: i64) -> Result<Acquired, Failure> {
    client.execute(&Request::Grant { id: lease, ttl: TTL_SECONDS }).await?;
    let key = format!("lock/{lock}/{lease}");
    let enter = Txn {
        compares: vec![Compare::CreateRevision(key.clone(), 0)],
        then: vec![Op::Put { key: key.clone(), value: "waits".into(), lease }],
        ..Default::default()
    };
    let token = match client.execute(&Request::Txn(enter)).await? {
        Response { revision, result: KvResult::Txn { succeeded: true, .. } } => revision,
        response => return Err(unexpected_response(&response)),
    };
    let deadline = tokio::time::Instant::now() + WAIT_TIMEOUT;
    loop {
        let (revision, all) = waiting(client, lock).await.map_err(|failure| Failure::Unknown(failure.to_string()))?;
        if first(&all) == token {
            return Ok(Acquired { token, revision });
        }
        if !all.iter().any(|kv| kv.create_revision == token) || tokio::time::Instant::now() > deadline {
            // A waiter whose key is gone, or is revoked now, never held the lock.
            let leave = Request::Revoke { id: lease };
            return match client.execute(&leave).await {
                Ok(_) => Err(Failure::Definite("the lock was not acquired".into())),
                Err(failure) => Err(Failure::Unknown(failure.to_string())),
            };
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn guarded(client: &Client, held: &Held, lease: i64) -> Result<Guarded, Failure> {
    let txn = Txn {
        compares: vec![Compare::CreateRevision(format!("lock/{}/{lease}", held.lock), held.token)],
        then: vec![Op::Put { key: format!("guarded/{}", held.lock), value: held.token.to_string(), lease: 0 }],
        ..Default::default()
    };
    match client.execute(&Request::Txn(txn)).await? {
        Response { revision, result: KvResult::Txn { succeeded, results } } if !succeeded || results == [OpResult::Put] => {
            Ok(Guarded { revision, succeeded })
        }
        response => Err(unexpected_response(&response)),
    }
}

#[async_trait]
impl Workload for Locks {
    fn name(&self) -> &'static str {
        "lock"
    }

    async fn step(&self, worker: &mut Worker) {
        let lock = format!("{}", worker.rng.random_range(0..LOCKS));
        let lease = 9000 + NEXT.fetch_add(1, Ordering::Relaxed);
        let target = Acquire { lock: lock.clone(), ..Default::default() };
        if worker.rng.random_bool(0.2) {
            let look = worker.perform(OBSERVE, &target, async |client| {
                let (revision, all) = waiting(client, &lock).await?;
                Ok(Observed { token: first(&all), revision })
            });
            look.await;
            return;
        }
        let Some(Acquired { token, .. }) = worker.perform(ACQUIRE, &target, async |client| acquire(client, &lock, lease).await).await
        else {
            return;
        };
        let held = Held { lock, token };
        for _ in 0..worker.rng.random_range(1..4) {
            let wrote = worker.perform(GUARDED, &held, async |client| guarded(client, &held, lease).await).await;
            if wrote.is_some_and(|wrote| !wrote.succeeded) {
                break;
            }
            tokio::time::sleep(Duration::from_millis(worker.rng.random_range(0..150))).await;
        }
        let give = worker.perform(RELEASE, &held, async |client| {
            let response = client.execute(&Request::Revoke { id: lease }).await?;
            Ok(Released { revision: response.revision })
        });
        give.await;
    }
}
