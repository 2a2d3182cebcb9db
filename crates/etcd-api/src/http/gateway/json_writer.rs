//! Converts a protobuf message to JSON in chunks, so that neither the whole JSON nor the whole decoded message is ever in memory. A short
//! key takes ten times its wire size once decoded.

use bytes::Bytes;
use prost::DecodeError;
use prost::encoding::{DecodeContext, bytes as content, decode_key, skip_field};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use tonic::Status;

use super::json;

/// The target size of a chunk. Scalar fields are not split.
pub(super) const CHUNK_BYTES: usize = 64 << 10;

/// Writes one message as JSON, incrementally.
pub(crate) struct JsonWriter {
    /// The message and the nested messages that are partly written, outermost first.
    open: Vec<PartialMessage>,
}

/// A message that is partly written.
struct PartialMessage {
    kind: MessageDescriptor,
    /// The encoded fields that have not been read yet.
    rest: Bytes,
    /// Encoded scalar fields, which are collected and converted in one call.
    scalars: Vec<u8>,
    /// The number of the repeated message field whose array is open.
    list: Option<u32>,
    started: bool,
}

impl JsonWriter {
    /// Starts writing `message`.
    pub fn new(kind: MessageDescriptor, message: Bytes) -> Self {
        Self { open: vec![PartialMessage::new(kind, message)] }
    }

    /// Supplies more encoded fields of the message. The elements of a repeated message field must be contiguous.
    pub fn push(&mut self, more: Bytes) {
        if let Some(whole) = self.open.first_mut() {
            whole.rest = more;
        }
    }

    /// Fills `out` to about `limit` bytes. Returns true when all input is written, except for what [`JsonWriter::end`] adds.
    pub fn write(&mut self, out: &mut Vec<u8>, limit: usize) -> Result<bool, Status> {
        while out.len() < limit {
            let depth = self.open.len();
            let Some(last) = self.open.last_mut() else { return Ok(true) };
            match last.inner().map_err(|error| Status::internal(format!("etcdserver: failed to decode the response: {error}")))? {
                Some((field, inner)) => {
                    last.begin(&field, out)?;
                    self.open.push(inner);
                }
                None if depth == 1 => return Ok(true),
                None => {
                    last.end(out)?;
                    self.open.pop();
                }
            }
        }
        Ok(false)
    }

    /// Appends the end of the message.
    pub fn end(&mut self, out: &mut Vec<u8>) -> Result<(), Status> {
        self.open.pop().map_or(Ok(()), |mut whole| whole.end(out))
    }
}

impl PartialMessage {
    fn new(kind: MessageDescriptor, rest: Bytes) -> Self {
        Self { kind, rest, scalars: Vec::new(), list: None, started: false }
    }

    /// Returns the next nested message and its field.
    fn inner(&mut self) -> Result<Option<(FieldDescriptor, Self)>, DecodeError> {
        while !self.rest.is_empty() {
            let before = self.rest.clone();
            let (number, wire) = decode_key(&mut self.rest)?;
            if let Some(field) = self.kind.get_field(number)
                && let Kind::Message(kind) = field.kind()
            {
                let mut inner = Bytes::new();
                content::merge(wire, &mut inner, &mut self.rest, DecodeContext::default())?;
                return Ok(Some((field, Self::new(kind, inner))));
            }
            skip_field(wire, number, &mut self.rest, DecodeContext::default())?;
            self.scalars.extend_from_slice(&before[..before.len() - self.rest.len()]);
        }
        Ok(None)
    }

    /// Writes what precedes a nested message: a separator, or the field name.
    fn begin(&mut self, field: &FieldDescriptor, out: &mut Vec<u8>) -> Result<(), Status> {
        if self.list == Some(field.number()) {
            out.push(b',');
            return Ok(());
        }
        self.flush(out)?;
        out.push(self.separator());
        out.extend_from_slice(format!("\"{}\":", field.name()).as_bytes());
        if field.is_list() {
            out.push(b'[');
            self.list = Some(field.number());
        }
        Ok(())
    }

    /// Closes the open array and writes the collected scalar fields.
    fn flush(&mut self, out: &mut Vec<u8>) -> Result<(), Status> {
        if self.list.take().is_some() {
            out.push(b']');
        }
        if self.scalars.is_empty() {
            return Ok(());
        }
        // The scalars are converted as an object of their own: drop its closing brace and turn its opening brace into a separator.
        let start = out.len();
        json::append(&self.kind, std::mem::take(&mut self.scalars).into(), out)?;
        out.pop();
        if out.len() == start + 1 {
            out.pop();
        } else {
            out[start] = self.separator();
        }
        Ok(())
    }

    fn separator(&mut self) -> u8 {
        if std::mem::replace(&mut self.started, true) { b',' } else { b'{' }
    }

    fn end(&mut self, out: &mut Vec<u8>) -> Result<(), Status> {
        self.flush(out)?;
        if !self.started {
            out.push(b'{');
        }
        out.push(b'}');
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use prost_reflect::DescriptorPool;
    use tricorn_proto::ETCD_DESCRIPTORS;
    use tricorn_proto::etcdserverpb::{RangeResponse, ResponseHeader};
    use tricorn_proto::mvccpb::KeyValue;

    use super::*;

    fn kind(name: &str) -> MessageDescriptor {
        DescriptorPool::decode(ETCD_DESCRIPTORS).unwrap().get_message_by_name(&format!("etcdserverpb.{name}")).unwrap()
    }

    /// The JSON chunks of a message that is supplied in parts.
    fn chunks(name: &str, parts: impl IntoIterator<Item = Bytes>) -> Vec<String> {
        let mut text = JsonWriter::new(kind(name), Bytes::new());
        let mut chunks = Vec::new();
        let mut write = |text: &mut JsonWriter, end: bool| {
            let mut chunk = Vec::new();
            let all = text.write(&mut chunk, CHUNK_BYTES).unwrap();
            if end {
                text.end(&mut chunk).unwrap();
            }
            chunks.push(String::from_utf8(chunk).unwrap());
            all
        };
        for part in parts {
            text.push(part);
            while !write(&mut text, false) {}
        }
        write(&mut text, true);
        chunks
    }

    #[test]
    fn chunks_concatenate_to_the_whole_json() {
        for (name, text) in [
            ("DefragmentResponse", "{}"),
            ("PutResponse", r#"{"header":{},"prev_kv":{}}"#),
            ("RangeResponse", r#"{"header":{"revision":"7"},"kvs":[{"key":"YQ=="},{}],"more":true,"count":"9"}"#),
            ("TxnResponse", r#"{"succeeded":true,"responses":[{"response_txn":{"responses":[{"response_range":{"kvs":[{}]}},{}]}}]}"#),
            ("WatchResponse", r#"{"watch_id":"-1","events":[{"kv":{"lease":"5"},"prev_kv":{}},{"type":"DELETE","kv":{}}]}"#),
            ("LeaseTimeToLiveResponse", r#"{"ID":"7","TTL":"-1","keys":["YQ==","","Yg=="]}"#),
            ("MemberListResponse", r#"{"members":[{"ID":"1","peerURLs":["a","b"]},{"isLearner":true}]}"#),
        ] {
            let message = json::to_message(&kind(name), text.as_bytes()).unwrap();
            assert_eq!(chunks(name, [message]).concat(), text);
        }
    }

    #[test]
    fn an_array_continues_across_parts_and_chunks_stay_small() {
        let kvs = |from: u32, count: u32| -> Vec<KeyValue> {
            (from..from + count).map(|n| KeyValue { key: n.to_be_bytes().to_vec().into(), ..KeyValue::default() }).collect()
        };
        let part = |kvs| Bytes::from(RangeResponse { kvs, ..RangeResponse::default() }.encode_to_vec());
        let rest = RangeResponse { header: Some(ResponseHeader::default()), count: 20_000, ..RangeResponse::default() };
        let parts = [part(kvs(0, 9000)), part(kvs(9000, 0)), part(kvs(9000, 11_000)), rest.encode_to_vec().into()];
        let chunks = chunks("RangeResponse", parts);
        assert!(chunks.len() > 5 && chunks.iter().all(|chunk| chunk.len() < CHUNK_BYTES + 100));
        let text = chunks.concat();
        assert!(text.starts_with(r#"{"kvs":[{"key":"AAAAAA=="},{"key":"#) && text.ends_with(r#"}],"header":{},"count":"20000"}"#));
        let whole = RangeResponse { kvs: kvs(0, 20_000), ..rest };
        assert_eq!(RangeResponse::decode(json::to_message(&kind("RangeResponse"), text.as_bytes()).unwrap()), Ok(whole));
    }

    #[test]
    fn a_malformed_message_is_rejected() {
        for damaged in [&b"\x12\x05\x01"[..], b"\x0B", b"\x18"] {
            let mut text = JsonWriter::new(kind("RangeResponse"), Bytes::from_static(damaged));
            assert!(text.write(&mut Vec::new(), CHUNK_BYTES).is_err(), "{damaged:?}");
        }
    }
}
