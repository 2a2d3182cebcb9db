//! How long nobody can write after the leader has been killed.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use bytes::Bytes;
use tokio::task::JoinSet;
use tonic::transport::Channel;
use tricorn_proto::etcdserverpb::PutRequest;
use tricorn_proto::etcdserverpb::kv_client::KvClient;

use crate::etcd::EtcdCluster;

/// Between two writes to a member. None waits for the one before: that may have been passed on to the dead leader, and is never answered then.
const PAUSE: Duration = Duration::from_millis(10);
/// A cluster that takes nothing for this long has failed.
const DEADLINE: Duration = Duration::from_secs(30);

/// Kills the leader `rounds` times with SIGKILL, and brings it back each time. Milliseconds from each kill until one of the others has
/// acknowledged a write.
pub async fn first_writes(cluster: &mut EtcdCluster, rounds: usize) -> Result<Vec<f64>> {
    let mut times = Vec::with_capacity(rounds);
    for _ in 0..rounds {
        cluster.ready().await?;
        let leader = cluster.leader().await?;
        let left = cluster.without(leader);
        let channels = left.connect(left.endpoints.len()).await?;
        let begun = Instant::now();
        cluster.kill(leader)?;
        let written = tokio::time::timeout(DEADLINE, first_write(&channels)).await;
        written.with_context(|| format!("no write went through within {DEADLINE:?} after the leader was killed"))?;
        times.push(begun.elapsed().as_secs_f64() * 1000.0);
        cluster.restart(leader)?;
    }
    cluster.ready().await?;
    Ok(times)
}

/// Writes again and again, until one goes through.
async fn first_write(channels: &[Channel]) {
    let (mut ticks, mut writes) = (tokio::time::interval(PAUSE), JoinSet::new());
    let write = async |mut kv: KvClient<Channel>| {
        let request = PutRequest { key: Bytes::from_static(b"bench-failover"), value: Bytes::from_static(b"x"), ..PutRequest::default() };
        kv.put(request).await.is_ok()
    };
    loop {
        tokio::select! {
            _ = ticks.tick() => writes.extend(channels.iter().cloned().map(KvClient::new).map(write)),
            Some(ended) = writes.join_next() => if ended.unwrap_or(false) {
                return;
            },
        }
    }
}
