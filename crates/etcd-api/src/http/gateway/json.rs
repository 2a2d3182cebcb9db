//! Converts between JSON and protobuf by descriptor, using proto3's JSON mapping with the field names of the .proto files.

use bytes::{Bytes, BytesMut};
use prost::Message;
use prost_reflect::{DeserializeOptions, DynamicMessage, Kind, MessageDescriptor, SerializeOptions};
use serde_json::{Deserializer, Serializer};
use tonic::Status;

/// Encodes the first JSON value in `text` as a message. Empty input is an empty message. Unknown fields and enum names are ignored, as in
/// etcd 3.6.
pub(crate) fn to_message(kind: &MessageDescriptor, text: &[u8]) -> Result<Bytes, Status> {
    if matches!(text.trim_ascii(), b"" | b"null") {
        return Ok(Bytes::new());
    }
    let options = DeserializeOptions::new().deny_unknown_fields(false);
    let read = |text: &[u8]| DynamicMessage::deserialize_with_options(kind.clone(), &mut Deserializer::from_slice(text), &options);
    // Go ignores line breaks in base64, which Ruby and Perl emit by default. Messages with string fields are exempt: a line break in a name
    // or password is significant.
    let joined = || kind.fields().all(|field| field.kind() != Kind::String).then(|| strip_line_breaks(text)).flatten();
    let message = read(text).or_else(|error| joined().and_then(|joined| read(&joined).ok()).ok_or(error));
    message.map(|message| message.encode_to_vec().into()).map_err(|error| Status::invalid_argument(error.to_string()))
}

/// Removes the escaped line breaks from JSON strings. Returns `None` if there are none.
fn strip_line_breaks(text: &[u8]) -> Option<Vec<u8>> {
    let (mut joined, mut rest) = (Vec::with_capacity(text.len()), text.iter().copied());
    while let Some(byte) = rest.next() {
        match (byte == b'\\').then(|| rest.next()).flatten() {
            Some(b'n' | b'r') => {}
            escaped => joined.extend([byte].into_iter().chain(escaped)),
        }
    }
    (joined.len() < text.len()).then_some(joined)
}

/// Appends a message as JSON. Default values are omitted and 64-bit numbers are strings.
pub(crate) fn append(kind: &MessageDescriptor, message: Bytes, into: &mut Vec<u8>) -> Result<(), Status> {
    let failed = |error: &dyn std::fmt::Display| Status::internal(format!("etcdserver: failed to encode the response as JSON: {error}"));
    let message = DynamicMessage::decode(kind.clone(), message).map_err(|error| failed(&error))?;
    let options = SerializeOptions::new()
        .stringify_64_bit_integers(true)
        .use_enum_numbers(false)
        .use_proto_field_name(true)
        .skip_default_fields(true);
    message.serialize_with_options(&mut Serializer::new(into), &options).map_err(|error| failed(&error))
}

/// Splits a chunked stream of JSON into its top-level objects, scanning each byte once.
#[derive(Default)]
pub(crate) struct Splitter {
    buffer: BytesMut,
    scanned: usize,
    depth: usize,
    in_string: bool,
    escaped: bool,
}

impl Splitter {
    pub fn push(&mut self, chunk: &[u8]) {
        self.buffer.extend_from_slice(chunk);
    }

    /// The number of buffered bytes.
    pub fn len(&self) -> usize {
        self.buffer.len()
    }

    /// Whether only white space is buffered.
    pub fn is_empty(&self) -> bool {
        self.buffer.trim_ascii().is_empty()
    }

    /// Returns the next complete object.
    pub fn next(&mut self) -> Result<Option<BytesMut>, Status> {
        while let Some(byte) = self.buffer.get(self.scanned) {
            self.scanned += 1;
            if self.escaped {
                self.escaped = false;
                continue;
            }
            match byte {
                b'\\' if self.in_string => self.escaped = true,
                b'"' if self.depth > 0 => self.in_string = !self.in_string,
                _ if self.in_string => {}
                b'{' | b'[' if self.depth > 0 || *byte == b'{' => self.depth += 1,
                b'}' | b']' if self.depth > 0 => {
                    self.depth -= 1;
                    if self.depth == 0 {
                        return Ok(Some(self.buffer.split_to(std::mem::take(&mut self.scanned))));
                    }
                }
                byte if self.depth > 0 || byte.is_ascii_whitespace() => {}
                _ => return Err(Status::invalid_argument("a request stream must be a sequence of JSON objects")),
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use prost_reflect::{DescriptorPool, MessageDescriptor};
    use tonic::Code;
    use tricorn_proto::ETCD_DESCRIPTORS;

    use super::{Splitter, append, to_message};

    fn kind(name: &str) -> MessageDescriptor {
        DescriptorPool::decode(ETCD_DESCRIPTORS).unwrap().get_message_by_name(name).unwrap()
    }

    #[track_caller]
    fn check(name: &str, text: &str, expect: &str) {
        let kind = kind(name);
        let mut back = Vec::new();
        append(&kind, to_message(&kind, text.as_bytes()).unwrap(), &mut back).unwrap();
        assert_eq!(String::from_utf8(back).unwrap(), expect);
    }

    #[test]
    fn both_field_name_styles_are_parsed_and_proto_names_are_written() {
        let range = "etcdserverpb.RangeRequest";
        for text in ["", " ", "null", "{}", r#"{"limit":"0","keys_only":false,"unknown":[1,{"a":null}],"sort_order":"NEW"}"#] {
            check(range, text, "{}");
        }
        for text in [
            r#"{"key":"Zm9v","rangeEnd":"AA==","limit":5,"sortOrder":2,"sort_target":"MOD"}"#,
            r#"{"key":"Zm9v","range_end":"AA==","limit":"5","sort_order":"DESCEND","sortTarget":3} and more"#,
        ] {
            check(range, text, r#"{"key":"Zm9v","range_end":"AA==","limit":"5","sort_order":"DESCEND","sort_target":"MOD"}"#);
        }
        let txn = r#"{"compare":[{"key":"YQ==","version":"0"}],"success":[{"request_put":{"key":"YQ==","lease":"-1"}}]}"#;
        check("etcdserverpb.TxnRequest", txn, txn);
        check(
            "etcdserverpb.Member",
            r#"{"ID":"18446744073709551615","peerURLs":["x"],"isLearner":true}"#,
            r#"{"ID":"18446744073709551615","peerURLs":["x"],"isLearner":true}"#,
        );
        check("etcdserverpb.LeaseGrantRequest", r#"{"TTL":9,"ID":"7"}"#, r#"{"TTL":"9","ID":"7"}"#);
    }

    #[test]
    fn base64_may_contain_line_breaks() {
        let txn = |value: &str| format!(r#"{{"success":[{{"request_put":{{"key":"YQ==","value":"{value}"}}}}]}}"#);
        check("etcdserverpb.TxnRequest", &txn(r"Zm9v\r\nYm\/y\n"), &txn("Zm9vYm/y"));
        assert!(to_message(&kind("etcdserverpb.TxnRequest"), txn(r"Zm9v\\nYmFy").as_bytes()).is_err());
        let named = br#"{"role":"a\nb","key":"YQ==\n"}"#;
        assert!(to_message(&kind("etcdserverpb.AuthRoleRevokePermissionRequest"), named).is_err(), "it would be another role");
    }

    #[test]
    fn invalid_json_is_rejected() {
        let deep = format!("{}{}", r#"{"success":[{"requestTxn":"#.repeat(200), "{}");
        for text in ["[]", "1", "{", r#"{"key":"***"}"#, r#"{"limit":"x"}"#, r#"{"limit":5.5}"#, r#"{"limit":{}}"#, &deep] {
            let kind = kind(if text.starts_with(r#"{"success"#) { "etcdserverpb.TxnRequest" } else { "etcdserverpb.RangeRequest" });
            assert_eq!(to_message(&kind, text.as_bytes()).unwrap_err().code(), Code::InvalidArgument, "{text}");
        }
    }

    #[test]
    fn objects_are_split_for_any_chunking() {
        let objects = [r#"{"a":"}{\"\\"}"#, r#"{"b":[{},[[]]]}"#, "{}"];
        let text = format!(" {}{}\n{}\n ", objects[0], objects[1], objects[2]);
        for size in 1..text.len() {
            let mut splitter = Splitter::default();
            let mut found = Vec::new();
            for chunk in text.as_bytes().chunks(size) {
                splitter.push(chunk);
                while let Some(object) = splitter.next().unwrap() {
                    found.push(String::from_utf8(object.into()).unwrap().trim().to_owned());
                }
            }
            assert_eq!(found, objects);
            assert!(splitter.is_empty());
        }
        let mut splitter = Splitter::default();
        splitter.push(b" 1");
        assert_eq!(splitter.next().unwrap_err().code(), Code::InvalidArgument);
    }

    proptest::proptest! {
        #[test]
        fn chunking_never_changes_the_result(text in r#"[{}]?([{}\[\]"\\ :,1]){0,40}"#, chunk in 1..9_usize) {
            let split = |chunk: usize| {
                let (mut splitter, mut objects) = (Splitter::default(), Vec::new());
                for chunk in text.as_bytes().chunks(chunk) {
                    splitter.push(chunk);
                    loop {
                        match splitter.next() {
                            Ok(Some(object)) => objects.push(object),
                            Ok(None) => break,
                            Err(_) => return (objects, false),
                        }
                    }
                }
                (objects, true)
            };
            let whole = split(usize::MAX);
            assert_eq!(split(chunk), whole);
            assert!(text.as_bytes().starts_with(&whole.0.concat()));
        }
    }
}
