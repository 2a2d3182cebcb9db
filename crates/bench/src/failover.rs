//! Failover time: how long writes are unavailable after the leader is lost.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use bytes::Bytes;
use tokio::task::JoinSet;
use tricorn_proto::etcdserverpb::PutRequest;
use tricorn_proto::etcdserverpb::kv_client::KvClient;

use crate::etcd::EtcdCluster;

/// The interval between attempts. They overlap, because one that was forwarded to the dead leader never gets a response.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);
/// The benchmark fails if no write succeeds within this time.
const TIMEOUT: Duration = Duration::from_secs(30);

/// How the leader fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaderFailure {
    /// SIGKILL: its connections close, and new ones are refused.
    Killed,
    /// SIGSTOP: it stops responding, as if its machine had failed.
    Paused,
}

/// Fails and restarts the leader `rounds` times. Returns the milliseconds from each failure until another member acknowledged a write.
pub async fn first_writes(cluster: &mut EtcdCluster, loss: LeaderFailure, rounds: usize) -> Result<Vec<f64>> {
    let mut times = Vec::with_capacity(rounds);
    for _ in 0..rounds {
        cluster.ready().await?;
        let leader = cluster.leader().await?;
        let others = cluster.without(leader);
        let channels = others.connect(others.endpoints.len()).await?;
        let start = Instant::now();
        match loss {
            LeaderFailure::Killed => cluster.kill(leader)?,
            LeaderFailure::Paused => cluster.pause(leader)?,
        }
        let write = async |mut kv: KvClient<_>| {
            let request =
                PutRequest { key: Bytes::from_static(b"bench-failover"), value: Bytes::from_static(b"x"), ..PutRequest::default() };
            kv.put(request).await.is_ok()
        };
        times.push(first_write(start, || channels.iter().cloned().map(KvClient::new).map(write)).await?);
        cluster.restart(leader)?;
    }
    cluster.ready().await?;
    Ok(times)
}

/// Starts `writes` repeatedly until one succeeds. Returns the milliseconds since `start`.
pub async fn first_write<W>(start: Instant, mut writes: impl FnMut() -> W) -> Result<f64>
where
    W: IntoIterator<Item: Future<Output = bool> + Send + 'static>,
{
    let (mut ticks, mut in_flight) = (tokio::time::interval(RETRY_INTERVAL), JoinSet::new());
    loop {
        tokio::select! {
            _ = ticks.tick() => {
                ensure!(start.elapsed() < TIMEOUT, "no write succeeded within {} s of losing the leader", TIMEOUT.as_secs());
                in_flight.extend(writes());
            }
            Some(ended) = in_flight.join_next() => if ended.unwrap_or(false) {
                return Ok(start.elapsed().as_secs_f64() * 1000.0);
            },
        }
    }
}
