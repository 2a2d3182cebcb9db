//! A single-member reference etcd on which a run's writes are replayed. The members must end with the same contents.

use super::{Client, Failure, convert, watch_message};
use crate::check::contents::{Contents, Replayed};
use crate::check::hash::Hashed;
use crate::kv::{Op, Txn};
use anyhow::{Context, Result, bail};
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};
use tokio::process::{Child, Command};
use tonic::transport::{Channel, Endpoint};
use tricorn_bench::ReservedPort;
use tricorn_proto::etcdserverpb as pb;
use tricorn_proto::etcdserverpb::kv_client::KvClient;
use tricorn_proto::etcdserverpb::lease_client::LeaseClient;
use tricorn_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use tricorn_proto::etcdserverpb::watch_request::RequestUnion;

/// Where Debian puts it.
const PROGRAM: &str = "/usr/bin/etcd";
/// A tmpfs for its data, since its durability is not under test.
const MEMORY: &str = "/dev/shm";
const START_TIMEOUT: Duration = Duration::from_secs(20);
/// The timeout for reading all writes of a run through a watch.
const WATCH_TIMEOUT: Duration = Duration::from_secs(30);
/// Longer than any run: the replay deletes leased keys explicitly.
const TTL_SECONDS: i64 = 86_400;
/// Longer values are recorded as a prefix, a length and a hash.
const MAX_VALUE_BYTES: usize = 64;
const MAX_MESSAGE_BYTES: usize = 512 << 20;

/// Writes, each with the revision that it produced.
pub type Writes = Vec<(i64, Txn)>;

/// Reads all writes up to a revision by watching a member. `None` if early revisions were compacted.
pub async fn writes_from_watch(client: &Client, revision: i64) -> Result<Option<Writes>, Failure> {
    let create =
        pb::WatchCreateRequest { key: vec![0].into(), range_end: vec![0].into(), start_revision: 1, fragment: true, ..Default::default() };
    let (sender, requests) = tokio::sync::mpsc::channel(1);
    let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    sender.send(request).await.map_err(|error| Failure::Definite(error.to_string()))?;
    let mut replies = client.watch(tokio_stream::wrappers::ReceiverStream::new(requests)).await?;
    let mut writes: BTreeMap<i64, Txn> = BTreeMap::new();
    let all = async {
        while writes.last_key_value().map_or(1, |(last, _)| *last) < revision {
            let reply = replies.message().await.map_err(|status| Failure::Definite(status.message().to_owned()))?;
            let reply = reply.ok_or_else(|| Failure::Definite("the watch ended".into()))?;
            if reply.compact_revision > 0 {
                return Ok(false);
            }
            if reply.canceled {
                return Err(Failure::Definite(format!("the watch ended: {}", reply.cancel_reason)));
            }
            for event in watch_message(&reply, 0).events {
                let (revision, kv) = (event.kv.mod_revision, event.kv);
                let op = if event.deleted {
                    Op::Delete { key: kv.key, end: None }
                } else {
                    Op::Put { key: kv.key, value: kv.value, lease: kv.lease }
                };
                writes.entry(revision).or_default().then.push(op);
            }
        }
        Ok(true)
    };
    let whole = tokio::time::timeout(WATCH_TIMEOUT, all)
        .await
        .map_err(|_| Failure::Definite(format!("the watch did not deliver all writes within {WATCH_TIMEOUT:?}")))??;
    writes.retain(|at, _| *at <= revision);
    Ok(whole.then(|| writes.into_iter().collect()))
}

/// Everything that a store holds at a revision.
pub async fn contents(channel: Channel, revision: i64) -> Result<Contents, tonic::Status> {
    let request = pb::RangeRequest { key: vec![0].into(), range_end: vec![0].into(), revision, ..Default::default() };
    let found = KvClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES).range(request).await?.into_inner();
    let abbreviate = |kv: &tricorn_proto::mvccpb::KeyValue| {
        let kv = convert::key_value(kv);
        crate::kv::KeyValue { value: shortened(kv.value), ..kv }
    };
    Ok(Contents { revision, kvs: found.kvs.iter().map(abbreviate).collect() })
}

/// Abbreviates a long value for [`Contents`].
pub(super) fn shortened(value: String) -> String {
    if value.len() <= MAX_VALUE_BYTES {
        return value;
    }
    let mut hash = DefaultHasher::new();
    value.hash(&mut hash);
    let head: String = value.chars().take(MAX_VALUE_BYTES / 2).collect();
    format!("{head}… ({} bytes, {:016x})", value.len(), hash.finish())
}

/// A running etcd, which is killed when dropped.
pub struct ReferenceEtcd {
    _process: Child,
    _data: tempfile::TempDir,
    channel: Channel,
}

impl ReferenceEtcd {
    /// Whether etcd is installed.
    pub fn is_installed() -> bool {
        Path::new(PROGRAM).is_file()
    }

    /// Starts it, empty.
    pub async fn start() -> Result<Self> {
        let data = tempfile::Builder::new().prefix("jepsen-twin-").tempdir_in(MEMORY).or_else(|_| tempfile::tempdir())?;
        // Reserved, because concurrent runs each start their own etcd.
        let ports = [ReservedPort::reserve()?, ReservedPort::reserve()?];
        let ([clients, peers], log) = (ports.each_ref().map(ReservedPort::url), data.path().join("log"));
        let mut command = Command::new(PROGRAM);
        command.arg("--data-dir").arg(data.path().join("data")).args(["--name", "twin", "--max-txn-ops", "100000"]);
        command.args(["--listen-client-urls", &clients, "--advertise-client-urls", &clients]);
        command.args([
            "--listen-peer-urls",
            &peers,
            "--initial-advertise-peer-urls",
            &peers,
            "--initial-cluster",
            &format!("twin={peers}"),
        ]);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(std::fs::File::create(&log)?).kill_on_drop(true);
        let process = command.spawn().with_context(|| format!("start {PROGRAM}"))?;
        let endpoint = Endpoint::from_shared(clients)?;
        let deadline = Instant::now() + START_TIMEOUT;
        let channel = loop {
            match endpoint.connect().await {
                Ok(channel) => break channel,
                Err(error) if Instant::now() > deadline => {
                    let output = std::fs::read_to_string(&log).unwrap_or_default();
                    bail!(
                        "{PROGRAM} is unreachable after {START_TIMEOUT:?} ({error}); its last log line: {}",
                        output.lines().last().unwrap_or("nothing")
                    );
                }
                Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
            }
        };
        Ok(Self { _process: process, _data: data, channel })
    }

    /// Replays writes, and stops at the first that produces a different revision.
    pub async fn replay(&self, writes: &Writes) -> Result<Replayed> {
        let put_under = |op: &Op| if let Op::Put { lease, .. } = op { Some(*lease).filter(|lease| *lease != 0) } else { None };
        let leases: BTreeSet<i64> = writes.iter().flat_map(|(_, txn)| &txn.then).filter_map(put_under).collect();
        for id in leases {
            LeaseClient::new(self.channel.clone())
                .lease_grant(pb::LeaseGrantRequest { id, ttl: TTL_SECONDS })
                .await
                .context("grant a lease")?;
        }
        let mut client = KvClient::new(self.channel.clone());
        for (done, (expected, txn)) in writes.iter().enumerate() {
            let reply = client.txn(convert::txn(txn)).await.with_context(|| format!("replay the write of revision {expected}"))?;
            let came_to = reply.into_inner().header.map_or(0, |header| header.revision);
            if came_to != *expected {
                return Ok(Replayed { writes: done + 1, came_to, expected: *expected });
            }
        }
        Ok(Replayed { writes: writes.len(), ..Replayed::default() })
    }

    /// The hash at a revision, after compacting as far as the members did.
    pub async fn hash(&self, revision: i64, compact_revision: i64) -> Result<Hashed> {
        if compact_revision > 0 {
            let request = pb::CompactionRequest { revision: compact_revision, physical: true };
            KvClient::new(self.channel.clone()).compact(request).await.context("compact etcd")?;
        }
        // Debian's etcd rejects HashKV at the compacted revision even if it is the latest, so request revision 0.
        let asked_for = if revision == compact_revision { 0 } else { revision };
        let call = MaintenanceClient::new(self.channel.clone()).hash_kv(pb::HashKvRequest { revision: asked_for }).await;
        let hash = call.context("ask etcd for its hash")?.into_inner();
        Ok(Hashed { revision, compact_revision: hash.compact_revision, hash: hash.hash })
    }

    /// A connection to it.
    pub fn channel(&self) -> Channel {
        self.channel.clone()
    }
}

/// The writes that a history's `kv` operations and watches imply, if none is missing.
pub fn of_history(history: &crate::history::History, revision: i64) -> Option<Writes> {
    let timeline = crate::check::kv::timeline(history, crate::check::kv::Options::default()).ok()?;
    let mut writes = timeline.transactions()?;
    writes.retain(|(at, _)| *at <= revision);
    (writes.last().map_or(1, |(last, _)| *last) == revision).then_some(writes)
}
