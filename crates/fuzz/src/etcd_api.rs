//! Fuzz targets for request bodies of the etcd API: the gateway's JSON, and gRPC frames with and without gzip.

use std::io::Write;
use std::sync::LazyLock;

use anyhow::Result;
use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use prost::Message;
use serde_json::json;
use tokio::runtime::{Builder, Runtime};
use tricorn_etcd_api::{inspect_grpc, inspect_json};
use tricorn_proto::etcdserverpb::{TxnRequest, WatchRequest};

use crate::seeds;

/// Seeds: a transaction that uses every feature, and a stream of watch requests.
pub fn jsons() -> Result<Vec<Vec<u8>>> {
    let put = json!({"request_put": {"key": "a2V5", "value": "dmFs\ndWU=", "lease": "7", "prev_kv": true}});
    let range = json!({"requestRange": {"key": "AA==", "range_end": "AA==", "limit": 3, "sort_order": "DESCEND", "sort_target": 4}});
    let compare = json!({"key": "a2V5", "target": "MOD", "result": "LESS", "mod_revision": "9"});
    let txn = json!({"compare": [compare], "success": [put, range, {"request_txn": {"failure": [put]}}], "unknown": {"a": ["}\""]}});
    let create = json!({"create_request": {"key": "a2V5", "start_revision": "2", "filters": ["NOPUT", 1], "fragment": true}});
    let watches = format!("{create}\n{} {}", json!({"cancel_request": {"watch_id": 0}}), json!({"progress_request": {}}));
    Ok([txn.to_string(), watches].map(String::into_bytes).to_vec())
}

pub fn json(bytes: &[u8]) -> bool {
    [is_read_as::<TxnRequest>("etcdserverpb.TxnRequest", bytes), is_read_as::<WatchRequest>("etcdserverpb.WatchRequest", bytes)]
        == [true; 2]
}

/// Whether the gateway accepts the JSON and the service can decode the messages that it produces.
fn is_read_as<M: Message + Default>(kind: &str, bytes: &[u8]) -> bool {
    inspect_json(kind, bytes).is_ok_and(|messages| messages.into_iter().all(|message| M::decode(message).is_ok()))
}

/// Seeds: each request alone, and twice in a row with the first compressed.
pub fn bodies() -> Result<Vec<Vec<u8>>> {
    let framed = |flag: u8, message: &[u8]| anyhow::Ok([&[flag][..], &u32::try_from(message.len())?.to_be_bytes(), message].concat());
    let mut bodies = Vec::new();
    for request in seeds::requests()? {
        let mut packed = GzEncoder::new(Vec::new(), Compression::default());
        packed.write_all(&request)?;
        let (plain, packed) = (framed(0, &request)?, framed(1, &packed.finish()?)?);
        bodies.extend([[&packed[..], &plain].concat(), plain]);
    }
    Ok(bodies)
}

pub fn frames(bytes: &[u8]) -> bool {
    static RUNTIME: LazyLock<Option<Runtime>> = LazyLock::new(|| Builder::new_current_thread().build().ok());
    let read = |is_gzip| -> Option<Vec<Bytes>> { RUNTIME.as_ref()?.block_on(inspect_grpc(bytes, is_gzip)).ok() };
    let (plain, inflated) = (read(false), read(true));
    assert!(plain.is_none() || plain == inflated, "uncompressed frames must not depend on the encoding header");
    inflated.is_some()
}
