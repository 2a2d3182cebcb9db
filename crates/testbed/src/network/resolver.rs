//! The DNS resolver of the hosts, on the bridge's address.
//!
//! Hosts have no route to the machine's network, so its resolvers would only time out. This one knows the hosts' names and answers
//! NXDOMAIN for every other name. It forwards nothing.

use std::collections::HashMap;
use std::net::Ipv4Addr;

use hickory_proto::op::{Message, MessageType, ResponseCode};
use hickory_proto::rr::{RData, Record, RecordType};
use tokio::net::UdpSocket;
use tokio::task::JoinHandle;

use crate::error::{Error, Result};
use crate::network::Network;
use crate::network::dialer;

/// Each host is known by its bare name and by its name in this domain.
const DOMAIN: &str = "tricorn.test";
const PORT: u16 = 53;
const TTL_SECONDS: u32 = 30;
const MAX_QUERY_BYTES: usize = 4096;

/// Answers over UDP until it is dropped. No answer is large enough to need TCP.
#[derive(Debug)]
pub(crate) struct Resolver(JoinHandle<()>);

impl Resolver {
    /// Starts the resolver for `hosts`, which maps names to addresses.
    pub(crate) fn start(network: &Network, hosts: HashMap<String, Ipv4Addr>) -> Result<Self> {
        let (hub, address) = (Network::netns_path(&network.hub()), network.gateway());
        // A socket belongs to the network namespace of the thread that creates it.
        let bind = std::thread::spawn(move || {
            dialer::enter(Some(hub))?;
            let socket = std::net::UdpSocket::bind((address, PORT))?;
            socket.set_nonblocking(true).map(|()| socket)
        });
        let socket = bind.join().unwrap_or_else(|_| Err(std::io::Error::other("its thread panicked"))).and_then(UdpSocket::from_std);
        let socket = socket.map_err(|e| Error::io(format!("listen for DNS queries on {address}"), e))?;
        Ok(Self(tokio::spawn(serve(socket, hosts))))
    }
}

impl Drop for Resolver {
    fn drop(&mut self) {
        self.0.abort();
    }
}

async fn serve(socket: UdpSocket, hosts: HashMap<String, Ipv4Addr>) {
    let mut buffer = vec![0; MAX_QUERY_BYTES];
    loop {
        let (length, client) = match socket.recv_from(&mut buffer).await {
            Ok(received) => received,
            Err(error) => return tracing::warn!(%error, "the hosts' DNS resolver failed to receive and has stopped"),
        };
        if let Some(reply) = buffer.get(..length).and_then(|query| answer(query, &hosts)) {
            // A client that gets no answer asks again.
            let _ = socket.send_to(&reply, client).await;
        }
    }
}

/// The reply to a packet, if it is a query.
fn answer(packet: &[u8], hosts: &HashMap<String, Ipv4Addr>) -> Option<Vec<u8>> {
    let request = Message::from_vec(packet).ok().filter(|message| message.metadata.message_type == MessageType::Query)?;
    let query = request.queries.first()?;
    let mut reply = Message::response(request.metadata.id, request.metadata.op_code);
    reply.metadata.recursion_desired = request.metadata.recursion_desired;
    reply.metadata.recursion_available = true;
    reply.add_query(query.clone());
    let name = query.name.to_lowercase().to_ascii();
    let name = name.trim_end_matches('.');
    match hosts.get(name.strip_suffix(DOMAIN).and_then(|host| host.strip_suffix('.')).unwrap_or(name)) {
        None => reply.metadata.response_code = ResponseCode::NXDomain,
        Some(&address) if query.query_type == RecordType::A => {
            reply.add_answer(Record::from_rdata(query.name.clone(), TTL_SECONDS, RData::A(address.into())));
        }
        Some(_) => {}
    }
    reply.to_vec().ok()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use hickory_proto::op::Query;

    use super::*;

    #[test]
    fn only_the_hosts_names_exist() {
        let hosts = HashMap::from([("w1".to_owned(), Ipv4Addr::new(172, 30, 0, 21))]);
        for (name, kind, code, records) in [
            ("w1.", RecordType::A, ResponseCode::NoError, 1),
            ("W1.tricorn.test.", RecordType::A, ResponseCode::NoError, 1),
            ("w1.", RecordType::AAAA, ResponseCode::NoError, 0),
            ("w1.other.test.", RecordType::A, ResponseCode::NXDomain, 0),
        ] {
            let mut query = Message::query();
            query.add_query(Query::query(name.parse().unwrap(), kind));
            let reply = Message::from_vec(&answer(&query.to_vec().unwrap(), &hosts).unwrap()).unwrap();
            assert_eq!(
                (reply.metadata.id, reply.metadata.response_code, reply.answers.len()),
                (query.metadata.id, code, records),
                "{name}"
            );
        }
        assert_eq!(answer(b"not DNS", &hosts), None);
    }
}
