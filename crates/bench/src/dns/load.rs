//! A DNS load over UDP that checks every reply. It does little per query, since it shares the machine with the server.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use hickory_proto::op::{Header, Message, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use hickory_proto::serialize::binary::BinDecodable;

use crate::measure::Tally;

/// Queries in flight.
const MAX_IN_FLIGHT: usize = 64;
/// After this silence, all queries in flight count as lost.
const TIMEOUT: Duration = Duration::from_secs(2);

/// A query for an A record and its expected address, or `None` for NXDOMAIN.
pub(super) struct Question {
    packet: Vec<u8>,
    address: Option<IpAddr>,
}

impl Question {
    pub fn new(name: &str, address: Option<IpAddr>) -> Result<Self> {
        let mut message = Message::query();
        message.metadata.recursion_desired = true;
        message.add_query(Query::query(Name::from_ascii(name)?, RecordType::A));
        Ok(Self { packet: message.to_vec()?, address })
    }

    fn check(&self, reply: &[u8]) -> Result<()> {
        let code = Header::from_bytes(reply)?.metadata.response_code;
        let expected = if self.address.is_some() { ResponseCode::NoError } else { ResponseCode::NXDomain };
        ensure!(code == expected, "the reply is \"{code}\" instead of \"{expected}\"");
        // The data of the only record ends the packet.
        let found = reply.last_chunk::<4>().map(|octets| IpAddr::from(*octets));
        if let Some(expected) = self.address {
            let found = found.context("the reply is too short to hold an address")?;
            ensure!(found == expected, "the reply has the address {found} instead of {expected}");
        }
        Ok(())
    }
}

/// Sends one query and checks the reply.
pub(super) async fn ask(server: SocketAddr, question: &Question) -> Result<()> {
    let (socket, mut reply) = (tokio::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await?, [0; 512]);
    socket.send_to(&question.packet, server).await?;
    let length = tokio::time::timeout(TIMEOUT, socket.recv(&mut reply)).await??;
    question.check(&reply[..length])
}

/// Sends the queries round-robin for `duration`. Blocks the thread.
pub(super) fn run(server: SocketAddr, questions: &[Question], duration: Duration) -> io::Result<Tally> {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
    socket.connect(server)?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    let mut sent: Vec<Option<(Instant, &Question)>> = vec![None; 1 << u16::BITS];
    let (mut questions, mut id, mut in_flight) = (questions.iter().cycle(), 0_u16, 0);
    let (mut tally, mut packet, mut reply) = (Tally::default(), Vec::new(), [0; 512]);
    let mut now = Instant::now();
    let end = now + duration;
    while now < end || in_flight > 0 {
        while now < end
            && in_flight < MAX_IN_FLIGHT
            && let Some(question) = questions.next()
        {
            id = id.wrapping_add(1);
            packet.clone_from(&question.packet);
            packet[..2].copy_from_slice(&id.to_be_bytes());
            socket.send(&packet)?;
            match sent[usize::from(id)].replace((now, question)) {
                Some(_) => tally.failure("a query got no reply"),
                None => in_flight += 1,
            }
        }
        let received = socket.recv(&mut reply);
        now = Instant::now();
        match received {
            Ok(length) => {
                let Some((at, question)) = sent[usize::from(u16::from_be_bytes([reply[0], reply[1]]))].take() else { continue };
                in_flight -= 1;
                match question.check(&reply[..length]) {
                    Ok(()) => tally.success(now - at),
                    Err(error) => tally.failure(error),
                }
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                sent.iter_mut().filter_map(Option::take).for_each(|_| tally.failure("a query got no reply"));
                in_flight = 0;
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(tally)
}

#[cfg(test)]
mod tests {
    use hickory_proto::rr::{RData, Record};

    use super::*;

    #[test]
    fn only_the_right_reply_counts() {
        let address = Ipv4Addr::new(10, 43, 0, 7);
        let [right, wrong, missing] =
            [Some(address.into()), Some([10, 43, 0, 8].into()), None].map(|address| Question::new("a.b.", address).unwrap());
        let mut reply = Message::from_vec(&right.packet).unwrap().into_response();
        reply.add_answer(Record::from_rdata(Name::from_ascii("a.b.").unwrap(), 5, RData::A(address.into())));
        let reply = reply.to_vec().unwrap();
        assert_eq!([right, wrong, missing].map(|question| question.check(&reply).is_ok()), [true, false, false]);
    }
}
