//! A message as JSON that is made piece by piece: neither its text nor what is parsed of it is ever there as a whole. Parsed, a short key
//! takes ten times its room.

use bytes::Bytes;
use prost::DecodeError;
use prost::encoding::{DecodeContext, bytes as content, decode_key, skip_field};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use tonic::Status;

use super::json;

/// Bytes of text after which a piece ends; a field that is no message is not cut.
pub(super) const PIECE: usize = 64 << 10;

/// A message on its way to text.
pub(crate) struct Text {
    /// The message, and those within it that have begun and not ended.
    open: Vec<Open>,
}

/// A message of which some is written.
struct Open {
    kind: MessageDescriptor,
    /// What has not been looked at.
    rest: Bytes,
    /// Fields that are no messages, as they came: they are written together.
    own: Vec<u8>,
    /// The list of messages that is being written.
    list: Option<u32>,
    begun: bool,
}

impl Text {
    /// Nothing written yet.
    pub fn new(kind: MessageDescriptor, message: Bytes) -> Self {
        Self { open: vec![Open::new(kind, message)] }
    }

    /// Adds what follows: fields of a message may follow each other as they are. Those of one list of messages must, here.
    pub fn push(&mut self, more: Bytes) {
        if let Some(whole) = self.open.first_mut() {
            whole.rest = more;
        }
    }

    /// Fills `out` to about `most` bytes. Returns whether everything that was given is written now, but for what [`Text::end`] adds.
    pub fn write(&mut self, out: &mut Vec<u8>, most: usize) -> Result<bool, Status> {
        while out.len() < most {
            let depth = self.open.len();
            let Some(last) = self.open.last_mut() else { return Ok(true) };
            match last.inner().map_err(|error| Status::internal(format!("etcdserver: an answer cannot be read: {error}")))? {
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

impl Open {
    fn new(kind: MessageDescriptor, rest: Bytes) -> Self {
        Self { kind, rest, own: Vec::new(), list: None, begun: false }
    }

    /// The next message within this one, and the field that it is.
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
            self.own.extend_from_slice(&before[..before.len() - self.rest.len()]);
        }
        Ok(None)
    }

    /// Writes what stands before a message within this one.
    fn begin(&mut self, field: &FieldDescriptor, out: &mut Vec<u8>) -> Result<(), Status> {
        if self.list == Some(field.number()) {
            out.push(b',');
            return Ok(());
        }
        self.settle(out)?;
        out.push(self.separator());
        out.extend_from_slice(format!("\"{}\":", field.name()).as_bytes());
        if field.is_list() {
            out.push(b'[');
            self.list = Some(field.number());
        }
        Ok(())
    }

    /// Ends a list, and writes the fields that are no messages.
    fn settle(&mut self, out: &mut Vec<u8>) -> Result<(), Status> {
        if self.list.take().is_some() {
            out.push(b']');
        }
        if self.own.is_empty() {
            return Ok(());
        }
        // They come as an object, and are a part of one: its first brace becomes what stands between fields.
        let start = out.len();
        json::append(&self.kind, std::mem::take(&mut self.own).into(), out)?;
        out.pop();
        if out.len() == start + 1 {
            out.pop();
        } else {
            out[start] = self.separator();
        }
        Ok(())
    }

    fn separator(&mut self) -> u8 {
        if std::mem::replace(&mut self.begun, true) { b',' } else { b'{' }
    }

    fn end(&mut self, out: &mut Vec<u8>) -> Result<(), Status> {
        self.settle(out)?;
        if !self.begun {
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

    /// The pieces of a message that comes in parts.
    fn pieces(name: &str, parts: impl IntoIterator<Item = Bytes>) -> Vec<String> {
        let mut text = Text::new(kind(name), Bytes::new());
        let mut pieces = Vec::new();
        let mut write = |text: &mut Text, end: bool| {
            let mut piece = Vec::new();
            let all = text.write(&mut piece, PIECE).unwrap();
            if end {
                text.end(&mut piece).unwrap();
            }
            pieces.push(String::from_utf8(piece).unwrap());
            all
        };
        for part in parts {
            text.push(part);
            while !write(&mut text, false) {}
        }
        write(&mut text, true);
        pieces
    }

    #[test]
    fn pieces_make_the_text_of_the_whole() {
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
            assert_eq!(pieces(name, [message]).concat(), text);
        }
    }

    #[test]
    fn a_list_goes_on_in_the_next_part_and_no_piece_holds_it() {
        let kvs = |from: u32, count: u32| -> Vec<KeyValue> {
            (from..from + count).map(|n| KeyValue { key: n.to_be_bytes().to_vec().into(), ..KeyValue::default() }).collect()
        };
        let part = |kvs| Bytes::from(RangeResponse { kvs, ..RangeResponse::default() }.encode_to_vec());
        let rest = RangeResponse { header: Some(ResponseHeader::default()), count: 20_000, ..RangeResponse::default() };
        let parts = [part(kvs(0, 9000)), part(kvs(9000, 0)), part(kvs(9000, 11_000)), rest.encode_to_vec().into()];
        let pieces = pieces("RangeResponse", parts);
        assert!(pieces.len() > 5 && pieces.iter().all(|piece| piece.len() < PIECE + 100));
        let text = pieces.concat();
        assert!(text.starts_with(r#"{"kvs":[{"key":"AAAAAA=="},{"key":"#) && text.ends_with(r#"}],"header":{},"count":"20000"}"#));
        let whole = RangeResponse { kvs: kvs(0, 20_000), ..rest };
        assert_eq!(RangeResponse::decode(json::to_message(&kind("RangeResponse"), text.as_bytes()).unwrap()), Ok(whole));
    }

    #[test]
    fn what_is_no_message_is_refused() {
        for damaged in [&b"\x12\x05\x01"[..], b"\x0B", b"\x18"] {
            let mut text = Text::new(kind("RangeResponse"), Bytes::from_static(damaged));
            assert!(text.write(&mut Vec::new(), PIECE).is_err(), "{damaged:?}");
        }
    }
}
