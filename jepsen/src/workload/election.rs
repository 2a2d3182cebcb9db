//! Workload for etcd's Election service. Candidates campaign, proclaim, make fenced writes, and resign or crash, while observers follow.

use super::{Worker, Workload, unexpected_response};
use crate::check::election::{FOLLOW, Followed, PROCLAIM, Proclaim, Seen};
use crate::check::lock::{ACQUIRE, Acquire, Acquired, GUARDED, Guarded, Held, OBSERVE, Observed, RELEASE, Released};
use crate::kv::{Compare, Op, Request, Response, Result as KvResult, Txn};
use crate::target::{Client, Failure};
use async_trait::async_trait;
use rand::RngExt;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;
use tricorn_proto::mvccpb::KeyValue;
use tricorn_proto::v3electionpb as pb;
use tricorn_proto::v3electionpb::election_client::ElectionClient;

const ELECTIONS: u32 = 2;
const TTL_SECONDS: i64 = 3;
/// The timeout for a campaign and for other requests.
const WAIT_TIMEOUT: Duration = Duration::from_secs(4);
/// How long an observer follows.
const OBSERVE_DURATION: Duration = Duration::from_secs(2);
/// etcd's errors for a caller that is not the leader, and for an election without one.
const NOT_LEADER: &str = "election: not leader";
const NO_LEADER: &str = "election: no leader";

static NEXT: AtomicI64 = AtomicI64::new(1);

/// The `election` workload.
pub struct Elections;

fn name(election: &str) -> String {
    format!("election/{election}")
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// The state of an elected candidate.
struct Leader {
    key: pb::LeaderKey,
    held: Held,
}

async fn campaign(client: &Client, acquire: &Acquire, lease: i64) -> Result<pb::LeaderKey, Failure> {
    client.execute(&Request::Grant { id: lease, ttl: TTL_SECONDS }).await?;
    let channel = client.channel().await?;
    let request = pb::CampaignRequest { name: name(&acquire.lock).into(), lease, value: acquire.value.clone().into() };
    let reply = client.call(WAIT_TIMEOUT, ElectionClient::new(channel).campaign(request)).await?;
    reply.leader.ok_or_else(|| unexpected_response(&"a campaign that was won without a key"))
}

async fn proclaim(client: &Client, leader: &pb::LeaderKey, value: &str) -> Result<Guarded, Failure> {
    let channel = client.channel().await?;
    let request = pb::ProclaimRequest { leader: Some(leader.clone()), value: value.to_owned().into() };
    match client.call(WAIT_TIMEOUT, ElectionClient::new(channel).proclaim(request)).await {
        Ok(reply) => Ok(Guarded { revision: reply.header.map_or(0, |header| header.revision), succeeded: true }),
        Err(failure) if failure.to_string().contains(NOT_LEADER) => Ok(Guarded { revision: 0, succeeded: false }),
        Err(failure) => Err(failure),
    }
}

async fn guarded(client: &Client, leader: &Leader) -> Result<Guarded, Failure> {
    let txn = Txn {
        compares: vec![Compare::CreateRevision(text(&leader.key.key), leader.key.rev)],
        then: vec![Op::Put { key: format!("led/{}", leader.held.lock), value: leader.held.token.to_string(), lease: 0 }],
        ..Default::default()
    };
    match client.execute(&Request::Txn(txn)).await? {
        Response { revision, result: KvResult::Txn { succeeded, .. } } => Ok(Guarded { revision, succeeded }),
        response => Err(unexpected_response(&response)),
    }
}

async fn resign(client: &Client, leader: &pb::LeaderKey) -> Result<Released, Failure> {
    let channel = client.channel().await?;
    let request = pb::ResignRequest { leader: Some(leader.clone()) };
    let reply = client.call(WAIT_TIMEOUT, ElectionClient::new(channel).resign(request)).await?;
    Ok(Released { revision: reply.header.map_or(0, |header| header.revision) })
}

async fn current_leader(client: &Client, election: &str) -> Result<Observed, Failure> {
    let channel = client.channel().await?;
    let request = pb::LeaderRequest { name: name(election).into() };
    match client.call(WAIT_TIMEOUT, ElectionClient::new(channel).leader(request)).await {
        Ok(pb::LeaderResponse { header, kv: Some(kv) }) => {
            Ok(Observed { token: kv.create_revision, revision: header.map_or(0, |header| header.revision) })
        }
        Ok(reply) => Err(unexpected_response(&reply)),
        Err(failure) if failure.to_string().contains(NO_LEADER) => Ok(Observed { token: 0, revision: 0 }),
        Err(failure) => Err(Failure::Definite(failure.to_string())),
    }
}

/// Observes an election for a while. Returns what was received even if the stream breaks.
async fn follow(client: &Client, election: &str) -> Result<Followed, Failure> {
    let channel = client.channel().await?;
    let request = pb::LeaderRequest { name: name(election).into() };
    let mut stream = client.call(WAIT_TIMEOUT, ElectionClient::new(channel).observe(request)).await?;
    let mut followed = Followed::default();
    let listen = async {
        while let Ok(Some(reply)) = stream.message().await {
            let KeyValue { create_revision, mod_revision, value, .. } = reply.kv.unwrap_or_default();
            followed.seen.push(Seen { token: create_revision, revision: mod_revision, value: text(&value) });
        }
    };
    let _over = tokio::time::timeout(OBSERVE_DURATION, listen).await;
    Ok(followed)
}

async fn lead(worker: &mut Worker, leader: &Leader, lease: i64) {
    for turn in 0..worker.rng.random_range(1..4) {
        let wrote = if worker.rng.random_bool(0.5) {
            worker.perform(GUARDED, &leader.held, async |client| guarded(client, leader).await).await
        } else {
            let Held { lock, token } = leader.held.clone();
            let request = Proclaim { lock, token, value: format!("{lease}-{turn}") };
            worker.perform(PROCLAIM, &request, async |client| proclaim(client, &leader.key, &request.value).await).await
        };
        if wrote.is_some_and(|wrote| !wrote.succeeded) {
            return;
        }
        tokio::time::sleep(Duration::from_millis(worker.rng.random_range(0..150))).await;
    }
    match worker.rng.random_range(0..10) {
        0..7 => _ = worker.perform(RELEASE, &leader.held, async |client| resign(client, &leader.key).await).await,
        7..9 => {
            let end = async |client: &Client| Ok(Released { revision: client.execute(&Request::Revoke { id: lease }).await?.revision });
            worker.perform(RELEASE, &leader.held, end).await;
        }
        // Simulate a crash: let the lease expire.
        _ => {}
    }
}

#[async_trait]
impl Workload for Elections {
    fn name(&self) -> &'static str {
        "election"
    }

    async fn step(&self, worker: &mut Worker) {
        let election = format!("{}", worker.rng.random_range(0..ELECTIONS));
        let acquire = Acquire { lock: election.clone(), ..Default::default() };
        match worker.rng.random_range(0..10) {
            0..2 => _ = worker.perform(OBSERVE, &acquire, async |client| current_leader(client, &election).await).await,
            2..4 => _ = worker.perform(FOLLOW, &acquire, async |client| follow(client, &election).await).await,
            _ => {
                let lease = 7000 + NEXT.fetch_add(1, Ordering::Relaxed);
                let acquire = Acquire { value: format!("{lease}-c"), ..acquire };
                let mut won = None;
                let run = async |client: &Client| {
                    let key = campaign(client, &acquire, lease).await?;
                    let acquired = Acquired { token: key.rev, revision: 0 };
                    won = Some(key);
                    Ok(acquired)
                };
                if worker.perform(ACQUIRE, &acquire, run).await.is_none() {
                    return;
                }
                if let Some(key) = won {
                    let held = Held { lock: election, token: key.rev };
                    lead(worker, &Leader { key, held }, lease).await;
                }
            }
        }
    }
}
