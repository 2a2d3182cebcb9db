//! The DNS resolver of the hosts, on the address of each bridge.
//!
//! Hosts have no route to the machine's network, so its resolvers would only time out. This one knows the hosts' names and answers
//! NXDOMAIN for every other name. It forwards nothing.

use std::collections::HashMap;
use std::net::IpAddr;

use hickory_proto::op::{Message, MessageType, ResponseCode};
use hickory_proto::rr::{RData, Record, RecordType};
use tokio::net::UdpSocket;
use tokio::task::JoinSet;

use crate::error::{Error, Result};
use crate::network::{GATEWAY, Network, in_netns};

/// Each host is known by its bare name and by its name in this domain.
const DOMAIN: &str = "tricorn.test";
const PORT: u16 = 53;
const TTL_SECONDS: u32 = 30;
const MAX_QUERY_BYTES: usize = 4096;

/// Answers over UDP until it is dropped. No answer is large enough to need TCP.
#[derive(Debug)]
pub(crate) struct Resolver {
    _tasks: JoinSet<()>,
}

/// The addresses of each host, by its name.
type HostAddresses = HashMap<String, Vec<IpAddr>>;

impl Resolver {
    /// Starts the resolver for `hosts`.
    pub(crate) fn start(network: &Network, hosts: &HostAddresses) -> Result<Self> {
        let mut tasks = JoinSet::new();
        for link in 0..network.layout.subnets {
            let (address, _) = network.addresses(link, GATEWAY);
            let socket = in_netns(Network::netns_path(&network.hub()), || std::net::UdpSocket::bind((address, PORT)));
            let socket = socket.and_then(|socket| socket.set_nonblocking(true).and_then(|()| UdpSocket::from_std(socket)));
            let socket = socket.map_err(|e| Error::io(format!("listen for DNS queries on {address}"), e))?;
            tasks.spawn(serve(socket, hosts.clone()));
        }
        Ok(Self { _tasks: tasks })
    }
}

async fn serve(socket: UdpSocket, hosts: HostAddresses) {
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
fn answer(packet: &[u8], hosts: &HostAddresses) -> Option<Vec<u8>> {
    let request = Message::from_vec(packet).ok().filter(|message| message.metadata.message_type == MessageType::Query)?;
    let query = request.queries.first()?;
    let mut reply = Message::response(request.metadata.id, request.metadata.op_code);
    reply.metadata.recursion_desired = request.metadata.recursion_desired;
    reply.metadata.recursion_available = true;
    reply.add_query(query.clone());
    let name = query.name.to_lowercase().to_ascii();
    let name = name.trim_end_matches('.');
    let addresses = hosts.get(name.strip_suffix(DOMAIN).and_then(|host| host.strip_suffix('.')).unwrap_or(name));
    if addresses.is_none() {
        reply.metadata.response_code = ResponseCode::NXDomain;
    }
    for address in addresses.into_iter().flatten() {
        let data = match (*address, query.query_type) {
            (IpAddr::V4(address), RecordType::A) => RData::A(address.into()),
            (IpAddr::V6(address), RecordType::AAAA) => RData::AAAA(address.into()),
            _ => continue,
        };
        reply.add_answer(Record::from_rdata(query.name.clone(), TTL_SECONDS, data));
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
        let hosts = HashMap::from(
            [("w1", "172.30.0.21"), ("w2", "fd00:30::22")].map(|(name, address)| (name.to_owned(), vec![address.parse().unwrap()])),
        );
        for (name, kind, code, records) in [
            ("w1.", RecordType::A, ResponseCode::NoError, 1),
            ("W1.tricorn.test.", RecordType::A, ResponseCode::NoError, 1),
            ("w1.", RecordType::AAAA, ResponseCode::NoError, 0),
            ("w2.", RecordType::AAAA, ResponseCode::NoError, 1),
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
