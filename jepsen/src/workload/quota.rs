//! Backend quota workload: writes large values until the NOSPACE alarm. One process then recovers as an operator would: delete, compact,
//! defragment each member, disarm.

use super::{Worker, Workload};
use crate::check::quota::{ALARM, Alarm, CLEAR, Clear, DISARM, Done, FILL, Fill, LIST_KEYS, StoredKeys};
use crate::kv;
use crate::target::{Client, Failure, System};
use async_trait::async_trait;
use rand::distr::{Alphanumeric, SampleString};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tricorn_proto::etcdserverpb as pb;
use tricorn_proto::etcdserverpb::alarm_request::AlarmAction;
use tricorn_proto::etcdserverpb::kv_client::KvClient;
use tricorn_proto::etcdserverpb::maintenance_client::MaintenanceClient;

const QUOTA_BYTES: u64 = 24 << 20;
const VALUE_BYTES: usize = 64 << 10;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the alarm stays active before the recovery starts.
const ALARM_DURATION: Duration = Duration::from_millis(1500);
const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// The number of recent keys that a recovery keeps.
const RETAINED_KEYS: u64 = 20;

static NEXT: AtomicU64 = AtomicU64::new(1);
/// The highest acknowledged key. Rejected writes use up numbers too.
static WRITTEN: AtomicU64 = AtomicU64::new(0);

/// The `quota` workload.
pub struct Quota;

fn key(number: u64) -> String {
    format!("q/{number:010}")
}

/// An incompressible value, because the quota counts bytes on disk.
fn value(number: u64) -> String {
    Alphanumeric.sample_string(&mut StdRng::seed_from_u64(number), VALUE_BYTES)
}

async fn fill(client: &Client, number: u64) -> Result<Done, Failure> {
    let channel = client.channel().await?;
    let request = pb::PutRequest { key: key(number).into(), value: value(number).into(), ..Default::default() };
    let reply = client.call(REQUEST_TIMEOUT, KvClient::new(channel).put(request)).await?;
    Ok(Done { revision: reply.header.map_or(0, |header| header.revision) })
}

async fn alarm(client: &Client, request: pb::AlarmRequest) -> Result<Vec<pb::AlarmMember>, Failure> {
    let channel = client.channel().await?;
    Ok(client.call(REQUEST_TIMEOUT, MaintenanceClient::new(channel).alarm(request)).await?.alarms)
}

async fn clear(client: &Client, below: u64) -> Result<Done, Failure> {
    let channel = client.channel().await?;
    let request = pb::DeleteRangeRequest { key: key(0).into(), range_end: key(below).into(), ..Default::default() };
    let reply = client.call(REQUEST_TIMEOUT, KvClient::new(channel).delete_range(request)).await?;
    Ok(Done { revision: reply.header.map_or(0, |header| header.revision) })
}

async fn disarm(client: &Client) -> Result<(), Failure> {
    for armed in alarm(client, pb::AlarmRequest::default()).await? {
        let action = AlarmAction::Deactivate.into();
        alarm(client, pb::AlarmRequest { action, member_id: armed.member_id, alarm: armed.alarm }).await?;
    }
    Ok(())
}

async fn stored_keys(client: &Client) -> Result<StoredKeys, Failure> {
    let channel = client.channel().await?;
    let request = pb::RangeRequest { key: "q/".into(), range_end: "q0".into(), keys_only: true, ..Default::default() };
    let found = client
        .call(REQUEST_TIMEOUT, KvClient::new(channel).range(request))
        .await
        .map_err(|failure| Failure::Definite(failure.to_string()))?;
    let number = |kv: &tricorn_proto::mvccpb::KeyValue| String::from_utf8_lossy(&kv.key).strip_prefix("q/")?.parse().ok();
    Ok(StoredKeys { keys: found.kvs.iter().filter_map(number).collect() })
}

/// Frees space and disarms the alarm, if it is active.
async fn recover(worker: &mut Worker) {
    let look = async |client: &Client| {
        let alarms = alarm(client, pb::AlarmRequest::default()).await?;
        Ok(Alarm { on: alarms.iter().any(|alarm| alarm.alarm() == pb::AlarmType::Nospace) })
    };
    let Some(Alarm { on: true }) = worker.perform(ALARM, &json!({}), look).await else {
        return tokio::time::sleep(POLL_INTERVAL).await;
    };
    tokio::time::sleep(ALARM_DURATION).await;
    list_keys(worker).await;
    let below = WRITTEN.load(Ordering::Relaxed).saturating_sub(RETAINED_KEYS).max(1);
    let Some(done) = worker.perform(CLEAR, &Clear { below }, async |client| clear(client, below).await).await else { return };
    let Some(cluster) = worker.system.store() else { return };
    let (mut revision, mut freed) = (done.revision, true);
    for name in cluster.names() {
        let client = cluster.client(&name);
        if revision > 0 {
            // One compaction is enough: a stopped member gets it from the Raft log.
            let compacted = client.execute(&kv::Request::Compact { revision }).await;
            revision = if compacted.is_ok() { 0 } else { revision };
        }
        freed &= client.execute(&kv::Request::Defragment).await.is_ok() && revision == 0;
    }
    worker.perform(DISARM, &json!({ "tidied": freed }), async |client| disarm(client).await.map(|()| json!({}))).await;
    list_keys(worker).await;
}

async fn list_keys(worker: &mut Worker) {
    worker.perform(LIST_KEYS, &json!({}), async |client| stored_keys(client).await).await;
}

#[async_trait]
impl Workload for Quota {
    fn name(&self) -> &'static str {
        "quota"
    }

    fn flags(&self) -> Vec<String> {
        vec![format!("--quota-backend-bytes={QUOTA_BYTES}")]
    }

    async fn step(&self, worker: &mut Worker) {
        if worker.number == 0 {
            return recover(worker).await;
        }
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        if worker.perform(FILL, &Fill { key: number }, async |client| fill(client, number).await).await.is_some() {
            WRITTEN.fetch_max(number, Ordering::Relaxed);
        }
        tokio::time::sleep(Duration::from_millis(worker.rng.random_range(0..60))).await;
    }

    async fn finish(&self, worker: &mut Worker) {
        for node in worker.system.names() {
            worker.switch_to(&node);
            list_keys(worker).await;
        }
    }
}
