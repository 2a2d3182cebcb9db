//! Queries from bytes and replies to bytes.

use std::iter;
use std::sync::Arc;

use hickory_proto::ProtoError;
use hickory_proto::op::{Edns, Header, Message, MessageType, Metadata, OpCode, Query, ResponseCode, emit_message_parts};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use hickory_proto::serialize::binary::{BinDecodable, BinDecoder, BinEncodable, BinEncoder};

/// The time to live of cluster records, and of their absence.
pub(crate) const TTL_SECONDS: u32 = 5;
/// The largest UDP reply, whatever the client offers: it needs no fragmentation on any usual link.
pub(crate) const MAX_UDP_BYTES: u16 = 1232;
/// The largest UDP reply to a client without EDNS.
const PLAIN_UDP_BYTES: u16 = 512;
const HEADER_BYTES: usize = 12;
/// A compression pointer to the name in the question.
const QUESTION_POINTER: u16 = 0xC000 | HEADER_BYTES as u16;

/// How a query arrived, which limits the size of its reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Transport {
    Udp,
    Tcp,
}

/// A well-formed query.
#[derive(Debug)]
pub(crate) struct Request {
    pub query: Query,
    metadata: Metadata,
    edns: Option<Edns>,
}

/// Why a packet is not answered as a query.
#[derive(Debug)]
pub(crate) struct Malformed {
    pub cause: String,
    /// The header of the error reply. None if the packet is dropped.
    reply: Option<Metadata>,
}

impl Malformed {
    /// The error reply, unless the packet gets none.
    pub fn reply(&self) -> Option<Vec<u8>> {
        Header { metadata: self.reply?, counts: Default::default() }.to_bytes().ok()
    }
}

/// A record of a reply.
#[derive(Clone, Debug)]
pub(crate) enum Item {
    /// A record of the name that was asked for, which is written as a pointer to the question.
    Data(RData),
    /// Any record.
    Record(Box<Record>),
    /// A record that was encoded in advance, without pointers.
    Encoded(Arc<[u8]>),
}

impl Item {
    /// A cluster record of another name than the one that was asked for.
    pub fn named(name: Name, data: RData) -> Self {
        Record::from_rdata(name, TTL_SECONDS, data).into()
    }
}

impl From<Record> for Item {
    fn from(record: Record) -> Self {
        Self::Record(Box::new(record))
    }
}

impl BinEncodable for Item {
    fn emit(&self, encoder: &mut BinEncoder<'_>) -> Result<(), ProtoError> {
        match self {
            Self::Data(data) => {
                encoder.emit_u16(QUESTION_POINTER)?;
                data.record_type().emit(encoder)?;
                DNSClass::IN.emit(encoder)?;
                encoder.emit_u32(TTL_SECONDS)?;
                let length = encoder.place::<u16>()?;
                data.emit(encoder)?;
                let bytes = u16::try_from(encoder.len_since_place(&length)).map_err(|_| ProtoError::from("a record is too long"))?;
                length.replace(encoder, bytes)
            }
            Self::Record(record) => record.emit(encoder),
            Self::Encoded(bytes) => encoder.emit_vec(bytes),
        }
    }
}

/// The content of a reply.
#[derive(Clone, Debug)]
pub(crate) struct Reply {
    pub code: ResponseCode,
    pub authoritative: bool,
    pub answers: Vec<Item>,
    /// The SOA record that says how long a negative answer may be cached.
    pub authority: Option<Item>,
    pub additionals: Vec<Item>,
}

impl Reply {
    /// A reply without records.
    pub fn empty(code: ResponseCode) -> Self {
        Self { code, authoritative: false, answers: Vec::new(), authority: None, additionals: Vec::new() }
    }

    /// An authoritative reply with these records of the name that was asked for.
    pub fn with(data: impl IntoIterator<Item = RData>) -> Self {
        Self { authoritative: true, answers: data.into_iter().map(Item::Data).collect(), ..Self::empty(ResponseCode::NoError) }
    }
}

/// The question, written without the bookkeeping that name compression needs.
struct Question<'a>(&'a Query);

impl BinEncodable for Question<'_> {
    fn emit(&self, encoder: &mut BinEncoder<'_>) -> Result<(), ProtoError> {
        self.0.name.iter().try_for_each(|label| encoder.emit_character_data(label))?;
        encoder.emit(0)?;
        self.0.query_type.emit(encoder)?;
        self.0.query_class.emit(encoder)
    }
}

impl Request {
    /// Parses a packet.
    pub fn parse(packet: &[u8]) -> Result<Self, Malformed> {
        let mut decoder = BinDecoder::new(packet);
        let dropped = |cause: String| Malformed { cause, reply: None };
        let Header { metadata, counts } = Header::read(&mut decoder)
            .map_err(|error| dropped(format!("invalid header in a packet of {} bytes: {error}", packet.len())))?;
        // Two servers that answered responses would do so forever.
        if metadata.message_type == MessageType::Response {
            return Err(dropped("the packet is a response, not a query".into()));
        }
        let refused = |code, cause: String| Malformed { cause, reply: Some(reply_header(&metadata, code)) };
        let malformed = |cause: String| refused(ResponseCode::FormErr, cause);
        if metadata.op_code != OpCode::Query {
            return Err(refused(ResponseCode::NotImp, format!("opcode {} is not supported", metadata.op_code)));
        }
        if counts.queries != 1 {
            return Err(malformed(format!("the packet has {} questions instead of one", counts.queries)));
        }
        // An IXFR query has one authority record; a signed query has a signature after its EDNS record.
        if counts.answers > 0 || counts.authorities > 1 || counts.additionals > 2 {
            return Err(malformed("the packet has more records than a query can have".into()));
        }
        let query = Query::read(&mut decoder).map_err(|error| malformed(format!("invalid question: {error}")))?;
        let mut records = |count: u16, additional| {
            let section = Message::read_records(&mut decoder, count.into(), additional, OpCode::Query);
            section.map_err(|error| malformed(format!("invalid record after the question: {error}")))
        };
        records(counts.authorities, false)?;
        let (_, edns, _) = records(counts.additionals, true)?;
        Ok(Self { query, metadata, edns })
    }

    /// The error for a query that is well-formed but of a kind that this server does not answer.
    pub fn refusal(&self) -> Option<ResponseCode> {
        if self.edns.as_ref().is_some_and(|edns| edns.version() > 0) {
            return Some(ResponseCode::BADVERS);
        }
        let is_transfer = matches!(self.query.query_type, RecordType::AXFR | RecordType::IXFR);
        (is_transfer || self.query.query_class != DNSClass::IN).then_some(ResponseCode::Refused)
    }

    /// Replaces `packet` with the reply, truncated to what the transport and the client allow.
    pub fn encode(&self, reply: &Reply, transport: Transport, packet: &mut Vec<u8>) -> Result<(), ProtoError> {
        let max_bytes = match (transport, &self.edns) {
            (Transport::Tcp, _) => u16::MAX,
            (Transport::Udp, Some(edns)) => edns.max_payload().clamp(PLAIN_UDP_BYTES, MAX_UDP_BYTES),
            (Transport::Udp, None) => PLAIN_UDP_BYTES,
        };
        let mut metadata = reply_header(&self.metadata, reply.code);
        metadata.authoritative = reply.authoritative;
        let edns = self.edns.as_ref().map(|asked| {
            let mut edns = Edns::new();
            edns.set_max_payload(MAX_UDP_BYTES).set_dnssec_ok(asked.flags().dnssec_ok);
            edns
        });
        let mut emit = |additionals: &[Item]| {
            packet.clear();
            let mut encoder = BinEncoder::new(packet);
            encoder.set_max_size(max_bytes);
            emit_message_parts(
                &metadata,
                &mut iter::once(&Question(&self.query)),
                &mut reply.answers.iter(),
                &mut reply.authority.iter(),
                &mut additionals.iter(),
                edns.as_ref(),
                None,
                &mut encoder,
            )
        };
        // Additional records are optional, and no reason to send the client to TCP (RFC 2181, section 9).
        if emit(&reply.additionals)?.metadata.truncation && !reply.additionals.is_empty() {
            emit(&[])?;
        }
        Ok(())
    }
}

fn reply_header(request: &Metadata, response_code: ResponseCode) -> Metadata {
    let mut metadata = Metadata::response_from_request(request);
    metadata.response_code = response_code;
    metadata.recursion_available = true;
    metadata
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use crate::testing::{name, query};

    fn addresses(count: u32) -> impl Iterator<Item = RData> {
        (0..count).map(|number| RData::A(Ipv4Addr::from_bits(number).into()))
    }

    fn encoded(reply: &Reply, edns_bytes: Option<u16>, transport: Transport) -> (usize, Message) {
        let mut asked = query("MiXed.Case.", RecordType::A);
        if let Some(bytes) = edns_bytes {
            asked.edns.insert(Edns::new()).set_max_payload(bytes);
        }
        let mut packet = vec![1; 9];
        Request::parse(&asked.to_vec().unwrap()).unwrap().encode(reply, transport, &mut packet).unwrap();
        let message = Message::from_vec(&packet).unwrap();
        assert_eq!((message.id, message.edns.is_some()), (asked.id, edns_bytes.is_some()));
        assert!(message.queries[0].name.eq_case(&asked.queries[0].name));
        (packet.len(), message)
    }

    #[test]
    fn a_reply_is_truncated_to_what_the_client_takes() {
        for (records, edns_bytes, transport, max_bytes, truncated) in [
            (20, None, Transport::Udp, 512, false),
            (60, None, Transport::Udp, 512, true),
            (20, Some(1), Transport::Udp, 512, false),
            (60, Some(4096), Transport::Udp, 1232, false),
            (100, Some(4096), Transport::Udp, 1232, true),
            (4000, None, Transport::Tcp, 65535, false),
            (5000, Some(512), Transport::Tcp, 65535, true),
        ] {
            let (bytes, message) = encoded(&Reply::with(addresses(records)), edns_bytes, transport);
            assert!(bytes <= max_bytes, "{records} records in {bytes} bytes");
            assert_eq!((message.truncation, message.answers.len() < records as usize), (truncated, truncated), "{records} records");
            assert_eq!(message.answers[0].name, name("mixed.case."));
        }
    }

    #[test]
    fn additional_records_are_left_out_before_a_reply_is_truncated() {
        let additionals = addresses(100).map(|data| Item::named(name("other."), data)).collect();
        let (_, message) = encoded(&Reply { additionals, ..Reply::with(addresses(2)) }, None, Transport::Udp);
        assert_eq!((message.truncation, message.answers.len(), message.additionals.len()), (false, 2, 0));
    }

    #[test]
    fn a_malformed_packet_is_refused_with_its_cause() {
        let good = query("a.b.", RecordType::A).to_vec().unwrap();
        let changed = |index: usize, bytes: &[u8]| [&good[..index], bytes, &good[index + bytes.len()..]].concat();
        for (packet, code, cause) in [
            (good[..5].to_vec(), None, "a packet of 5 bytes"),
            (changed(2, &[0x80]), None, "is a response"),
            (changed(2, &[5 << 3]), Some(ResponseCode::NotImp), "opcode UPDATE"),
            (changed(5, &[2]), Some(ResponseCode::FormErr), "2 questions"),
            (changed(6, &[0xff]), Some(ResponseCode::FormErr), "more records"),
            (changed(11, &[1]), Some(ResponseCode::FormErr), "invalid record"),
            (changed(12, &[0xc0, 12]), Some(ResponseCode::FormErr), "invalid question"),
            (good[..15].to_vec(), Some(ResponseCode::FormErr), "invalid question"),
        ] {
            let malformed = Request::parse(&packet).unwrap_err();
            assert!(malformed.cause.contains(cause), "{cause}: {}", malformed.cause);
            assert_eq!(malformed.reply().map(|reply| Message::from_vec(&reply).unwrap().response_code), code, "{cause}");
        }
    }
}
