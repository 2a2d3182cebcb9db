//! Lease workload: each lease has one key, is renewed for a while, and then expires or is revoked.

use super::{Worker, Workload, unexpected_response, watcher};
use crate::check::lease::{Remaining, TIME_TO_LIVE, TimeToLive};
use crate::history::Recorder;
use crate::kv::{Op, Range, Request, Txn};
use crate::target::System;
use async_trait::async_trait;
use rand::RngExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

static NEXT: AtomicI64 = AtomicI64::new(1);

/// The `lease` workload.
pub struct Leases;

#[async_trait]
impl Workload for Leases {
    fn name(&self) -> &'static str {
        "lease"
    }

    async fn step(&self, worker: &mut Worker) {
        let id = 5000 + NEXT.fetch_add(1, Ordering::Relaxed);
        let key = format!("l/{id}");
        let look = || Request::Range(Range { key: key.clone(), ..Default::default() });
        let ttl = worker.rng.random_range(2..5);
        if worker.kv(Request::Grant { id, ttl }).await.is_none() {
            return;
        }
        let put = Op::Put { key: key.clone(), value: "held".into(), lease: id };
        worker.kv(Request::Txn(Txn { then: vec![put], ..Default::default() })).await;
        for _ in 0..worker.rng.random_range(0..6) {
            tokio::time::sleep(Duration::from_millis(worker.rng.random_range(200..900))).await;
            match worker.rng.random_range(0..3) {
                0 => {
                    let request = TimeToLive { id };
                    let asked = worker.perform(TIME_TO_LIVE, &request, async |client| {
                        let reply = client.time_to_live(id).await?;
                        let keys = reply.keys.iter().map(|key| String::from_utf8_lossy(key).into_owned()).collect();
                        if reply.id == id {
                            Ok(Remaining { ttl: reply.ttl, granted: reply.granted_ttl, keys })
                        } else {
                            Err(unexpected_response(&reply))
                        }
                    });
                    asked.await;
                }
                1 => drop(worker.kv(look()).await),
                _ => drop(worker.kv(Request::KeepAlive { id }).await),
            }
        }
        if worker.rng.random_bool(0.2) {
            worker.kv(Request::Revoke { id }).await;
        }
        worker.kv(look()).await;
    }

    // Only a watch sees the time at which a lease expires.
    async fn background(&self, system: Arc<dyn System>, recorder: Recorder, stop: CancellationToken) {
        watcher::follow_from_each(system, recorder, ("l/", "l0"), stop).await;
    }

    async fn finish(&self, worker: &mut Worker) {
        // Twice the longest TTL: any key that remains has outlived its lease.
        tokio::time::sleep(Duration::from_secs(10)).await;
        worker.kv(Request::Range(Range { key: "l/".into(), end: Some("l0".into()), ..Default::default() })).await;
    }
}
