//! The few protobuf fields that the load generator reads. All others are skipped, which keeps it cheap.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use bytes::{Buf, Bytes, BytesMut};
use prost::Message;

/// The prefix of every protobuf body.
const MAGIC: &[u8] = b"k8s\0";

/// The message inside a body's envelope.
pub(super) fn unwrap_envelope(body: &Bytes) -> Result<Bytes> {
    let envelope = body.strip_prefix(MAGIC).context("the response is not in protobuf")?;
    Ok(Envelope::decode(body.slice_ref(envelope))?.raw)
}

/// Decodes the message inside a body's envelope.
pub(super) fn decode<M: Message + Default>(body: &Bytes) -> Result<M> {
    Ok(M::decode(unwrap_envelope(body)?)?)
}

/// Takes the first frame out of a watch's buffer, if it is complete.
pub(super) fn take_frame(buffer: &mut BytesMut) -> Option<Bytes> {
    let length = usize::try_from(u32::from_be_bytes(*buffer.first_chunk()?)).ok()?;
    (buffer.len() >= 4 + length).then(|| {
        buffer.advance(4);
        buffer.split_to(length).freeze()
    })
}

#[derive(Message)]
struct Envelope {
    #[prost(bytes = "bytes", tag = "2")]
    raw: Bytes,
}

#[derive(Message)]
pub(super) struct WatchEvent {
    #[prost(string, tag = "1")]
    pub change: String,
    #[prost(message, required, tag = "2")]
    pub object: RawExtension,
}

#[derive(Message)]
pub(super) struct RawExtension {
    #[prost(bytes = "bytes", tag = "1")]
    pub body: Bytes,
}

#[derive(Message)]
pub(super) struct Status {
    #[prost(string, tag = "3")]
    pub message: String,
}

#[derive(Message)]
pub(super) struct List {
    #[prost(message, required, tag = "1")]
    pub metadata: ListMeta,
    #[prost(bytes = "bytes", repeated, tag = "2")]
    pub items: Vec<Bytes>,
}

#[derive(Message)]
pub(super) struct ListMeta {
    #[prost(string, tag = "2")]
    pub resource_version: String,
    #[prost(string, tag = "3")]
    pub continue_token: String,
}

/// An object of any kind.
#[derive(Message)]
pub(super) struct Object {
    #[prost(message, required, tag = "1")]
    pub metadata: ObjectMeta,
}

#[derive(Message)]
pub(super) struct ObjectMeta {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(string, tag = "3")]
    pub namespace: String,
    #[prost(string, tag = "5")]
    pub uid: String,
    #[prost(string, tag = "6")]
    pub resource_version: String,
    #[prost(message, optional, tag = "9")]
    pub deletion_timestamp: Option<Time>,
    #[prost(int64, optional, tag = "10")]
    pub deletion_grace_period_seconds: Option<i64>,
    #[prost(btree_map = "string, string", tag = "11")]
    pub labels: BTreeMap<String, String>,
    #[prost(btree_map = "string, string", tag = "12")]
    pub annotations: BTreeMap<String, String>,
}

#[derive(Message)]
pub(super) struct Time {
    #[prost(int64, tag = "1")]
    pub seconds: i64,
}

#[derive(Message)]
pub(super) struct Pod {
    #[prost(message, required, tag = "1")]
    pub metadata: ObjectMeta,
    #[prost(message, required, tag = "2")]
    pub spec: PodSpec,
    #[prost(message, required, tag = "3")]
    pub status: PodStatus,
}

impl Pod {
    pub fn is_ready(&self) -> bool {
        self.status.conditions.iter().any(|condition| condition.kind == "Ready" && condition.status == "True")
    }

    pub fn has_finished(&self) -> bool {
        matches!(self.status.phase.as_str(), "Succeeded" | "Failed")
    }
}

#[derive(Message)]
pub(super) struct PodSpec {
    #[prost(message, repeated, tag = "2")]
    pub containers: Vec<Container>,
    #[prost(string, tag = "3")]
    pub restart_policy: String,
    #[prost(string, tag = "10")]
    pub node_name: String,
}

#[derive(Message)]
pub(super) struct Container {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(string, tag = "2")]
    pub image: String,
    #[prost(message, required, tag = "8")]
    pub resources: Resources,
}

#[derive(Message)]
pub(super) struct Resources {
    #[prost(btree_map = "string, message", tag = "2")]
    pub requests: BTreeMap<String, Quantity>,
}

#[derive(PartialEq, Message)]
pub(super) struct Quantity {
    #[prost(string, tag = "1")]
    pub text: String,
}

#[derive(Message)]
pub(super) struct PodStatus {
    #[prost(string, tag = "1")]
    pub phase: String,
    #[prost(message, repeated, tag = "2")]
    pub conditions: Vec<Condition>,
    #[prost(string, tag = "6")]
    pub pod_ip: String,
    #[prost(message, optional, tag = "7")]
    pub start_time: Option<Time>,
}

#[derive(Message)]
pub(super) struct Condition {
    #[prost(string, tag = "1")]
    pub kind: String,
    #[prost(string, tag = "2")]
    pub status: String,
}

/// Encodes a pod as a server would, and decodes it.
#[cfg(test)]
#[allow(clippy::unwrap_used)]
pub(super) fn test_pod(mut pod: serde_json::Value) -> Pod {
    (pod["apiVersion"], pod["kind"]) = ("v1".into(), "Pod".into());
    decode(&tricorn_schema::protobuf::encode(&pod).unwrap().into()).unwrap()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_is_taken_only_when_it_is_complete() {
        let mut buffer = BytesMut::from(&[0, 0, 0, 2, 7][..]);
        assert_eq!(take_frame(&mut buffer), None);
        buffer.extend_from_slice(&[8, 0]);
        assert_eq!(take_frame(&mut buffer).as_deref(), Some(&[7, 8][..]));
        assert_eq!((take_frame(&mut buffer), buffer.len()), (None, 1));
    }
}
