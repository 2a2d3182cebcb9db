//! How long nobody can write after the leader is lost.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use bytes::Bytes;
use tokio::task::JoinSet;
use tricorn_proto::etcdserverpb::PutRequest;
use tricorn_proto::etcdserverpb::kv_client::KvClient;

use crate::etcd::EtcdCluster;

/// Between two tries. None waits for the one before: that may have been passed on to the dead leader, and is never answered then.
const PAUSE: Duration = Duration::from_millis(10);
/// A cluster that takes nothing for this long has failed.
const DEADLINE: Duration = Duration::from_secs(30);

/// How a leader is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// SIGKILL: its connections end, and new ones are refused.
    Process,
    /// SIGSTOP: it only says nothing any more, as when its machine is gone.
    Silence,
}

/// Loses the leader `rounds` times, and brings it back each time. Milliseconds from each loss until one of the others has acknowledged a write.
pub async fn first_writes(cluster: &mut EtcdCluster, loss: Loss, rounds: usize) -> Result<Vec<f64>> {
    let mut times = Vec::with_capacity(rounds);
    for _ in 0..rounds {
        cluster.ready().await?;
        let leader = cluster.leader().await?;
        let left = cluster.without(leader);
        let channels = left.connect(left.endpoints.len()).await?;
        let begun = Instant::now();
        match loss {
            Loss::Process => cluster.kill(leader)?,
            Loss::Silence => cluster.freeze(leader)?,
        }
        let write = async |mut kv: KvClient<_>| {
            let request =
                PutRequest { key: Bytes::from_static(b"bench-failover"), value: Bytes::from_static(b"x"), ..PutRequest::default() };
            kv.put(request).await.is_ok()
        };
        times.push(first_write(begun, || channels.iter().cloned().map(KvClient::new).map(write)).await?);
        cluster.restart(leader)?;
    }
    cluster.ready().await?;
    Ok(times)
}

/// Begins `writes` again and again, until one says that it has gone through. Milliseconds from `begun` until then.
pub async fn first_write<W>(begun: Instant, mut writes: impl FnMut() -> W) -> Result<f64>
where
    W: IntoIterator<Item: Future<Output = bool> + Send + 'static>,
{
    let (mut ticks, mut under_way) = (tokio::time::interval(PAUSE), JoinSet::new());
    loop {
        tokio::select! {
            _ = ticks.tick() => {
                ensure!(begun.elapsed() < DEADLINE, "no write went through within {DEADLINE:?} after the leader was lost");
                under_way.extend(writes());
            }
            Some(ended) = under_way.join_next() => if ended.unwrap_or(false) {
                return Ok(begun.elapsed().as_secs_f64() * 1000.0);
            },
        }
    }
}
