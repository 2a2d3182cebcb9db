//! The server on loopback, with upstream servers that the tests start themselves.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};

use hickory_proto::op::{Edns, Message};
use hickory_proto::rr::RecordType::{self, A, AAAA, AXFR, PTR, SRV};
use hickory_proto::rr::rdata::SOA;
use hickory_proto::rr::{RData, Record};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::io::AsyncReadExt;
use tokio_util::task::AbortOnDropHandle;

use super::*;
use crate::custom::Custom;
use crate::forward::Forwarder;
use crate::testing::{name, query, resolver, summary};

const DEADLINE: Duration = Duration::from_secs(30);

/// Something that serves on loopback until it is dropped.
struct Running {
    address: SocketAddr,
    _task: AbortOnDropHandle<Infallible>,
}

/// Sockets on a port that is free for both protocols.
fn sockets() -> (SocketAddr, Sockets) {
    let mut attempts = (0..100).filter_map(|_| {
        let address = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        Some((address, Sockets::bind(address).ok()?))
    });
    attempts.next().unwrap()
}

fn server(resolver: Resolver, capacity: usize) -> Arc<Server> {
    Server::new(Arc::new(RwLock::new(resolver)), vec!["127.0.0.0/30".parse().unwrap()], capacity)
}

fn start_on((address, sockets): (SocketAddr, Sockets), server: Arc<Server>) -> Running {
    Running { address, _task: AbortOnDropHandle::new(tokio::spawn(async move { server.serve(sockets).await })) }
}

fn start(resolver: Resolver) -> Running {
    start_on(sockets(), server(resolver, 64))
}

/// An upstream server that answers `code`. With NOERROR, names that start with `www` have the address 192.0.2.`last`, and no others exist.
async fn upstream(code: ResponseCode, last: u8) -> (Running, Arc<AtomicUsize>) {
    let (socket, queries) = (UdpSocket::bind("127.0.0.1:0").await.unwrap(), Arc::new(AtomicUsize::new(0)));
    let (address, counter) = (socket.local_addr().unwrap(), queries.clone());
    let serve = async move {
        let mut packet = [0; 512];
        loop {
            let (length, client) = socket.recv_from(&mut packet).await.unwrap();
            counter.fetch_add(1, Ordering::Relaxed);
            let mut reply = Message::from_vec(&packet[..length]).unwrap().into_response();
            let asked = reply.queries[0].name.clone();
            reply.metadata.response_code = code;
            if code == ResponseCode::NoError && asked.to_ascii().starts_with("www") {
                reply.add_answer(Record::from_rdata(asked, 300, RData::A(std::net::Ipv4Addr::new(192, 0, 2, last).into())));
            } else if code == ResponseCode::NoError {
                reply.metadata.response_code = ResponseCode::NXDomain;
                let soa = SOA::new(name("ns.test."), name("admin.test."), 1, 1, 1, 1, 300);
                reply.add_authority(Record::from_rdata(name("test."), 300, RData::SOA(soa)));
            }
            socket.send_to(&reply.to_vec().unwrap(), client).await.unwrap();
        }
    };
    (Running { address, _task: AbortOnDropHandle::new(tokio::spawn(serve)) }, queries)
}

async fn receive(socket: &UdpSocket) -> Message {
    let mut packet = [0; 2048];
    let length = tokio::time::timeout(DEADLINE, socket.recv(&mut packet)).await.unwrap().unwrap();
    Message::from_vec(&packet[..length]).unwrap()
}

async fn send_from(source: &str, server: &Running, message: &Message) -> UdpSocket {
    let socket = UdpSocket::bind((source, 0)).await.unwrap();
    socket.send_to(&message.to_vec().unwrap(), server.address).await.unwrap();
    socket
}

async fn exchange(server: &Running, message: &Message) -> Message {
    receive(&send_from("127.0.0.1", server, message).await).await
}

async fn ask(server: &Running, name: &str, record_type: RecordType) -> String {
    summary(&exchange(server, &query(name, record_type)).await)
}

fn framed(name: &str) -> Vec<u8> {
    let packet = query(name, A).to_vec().unwrap();
    [&u16::try_from(packet.len()).unwrap().to_be_bytes(), packet.as_slice()].concat()
}

/// The next reply, or None if the server closed the connection.
async fn read_frame(stream: &mut TcpStream) -> Option<Message> {
    let length = tokio::time::timeout(DEADLINE, stream.read_u16()).await.unwrap().ok()?;
    let mut packet = vec![0; length.into()];
    stream.read_exact(&mut packet).await.unwrap();
    Some(Message::from_vec(&packet).unwrap())
}

#[tokio::test]
async fn a_truncated_answer_is_whole_over_tcp() {
    let server = start(resolver(&[]));
    assert!(exchange(&server, &query("big.ns.svc", A)).await.truncation);
    let mut stream = TcpStream::connect(server.address).await.unwrap();
    stream.write_all(&[framed("big.ns.svc"), framed("big.ns.svc")].concat()).await.unwrap();
    stream.shutdown().await.unwrap();
    let (first, second) = (read_frame(&mut stream).await.unwrap(), read_frame(&mut stream).await.unwrap());
    assert_eq!((first.truncation, first.answers.len(), summary(&first)), (false, 200, summary(&second)));
    assert_ne!(first.answers, second.answers, "the order is random");
    assert!(read_frame(&mut stream).await.is_none());
}

#[tokio::test]
async fn unsupported_queries_are_refused() {
    let server = start(resolver(&[]));
    assert_eq!(ask(&server, "cluster.local.", AXFR).await, "Refused");
    let mut newer = query("web.ns.svc", A);
    newer.edns.insert(Edns::new()).set_version(1);
    assert_eq!(u16::from(exchange(&server, &newer).await.response_code), u16::from(ResponseCode::BADVERS));
}

#[tokio::test]
async fn other_names_are_forwarded_and_cached() {
    let (upstream, queries) = upstream(ResponseCode::NoError, 1).await;
    let server = start(resolver(&[upstream.address]));
    let cases = [
        ("www.example.test.", "NoError 192.0.2.1"),
        ("missing.example.test.", "NXDomain [SOA]"),
        ("outside.ns.svc", "NoError 192.0.2.1, www.example.test."),
        ("broken.ns.svc", "NXDomain missing.example.test. [SOA]"),
    ];
    for (name, expected) in cases.iter().rev() {
        assert_eq!(ask(&server, name, A).await, *expected);
    }
    assert!(queries.load(Ordering::Relaxed) >= 2);
    drop(upstream);
    for (name, expected) in cases {
        assert_eq!(ask(&server, name, A).await, expected, "from the cache");
    }
    assert!(exchange(&server, &query("www.example.test.", A)).await.answers[0].ttl <= 30);
}

#[tokio::test]
async fn a_truncated_upstream_answer_is_fetched_over_tcp() {
    let upstream = start(resolver(&[]));
    let reply = Forwarder::new(&[], &[upstream.address]).unwrap().forward(&query("big.ns.svc", A).queries[0]).await;
    assert_eq!(reply.answers.len(), 200);
}

#[tokio::test]
async fn the_next_upstream_is_asked_when_one_is_silent_or_refuses() {
    let silent = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let ((refusing, _), (good, _)) = (upstream(ResponseCode::Refused, 0).await, upstream(ResponseCode::NoError, 3).await);
    let server = start(resolver(&[silent.local_addr().unwrap(), refusing.address, good.address]));
    assert_eq!(ask(&server, "www.test.", A).await, "NoError 192.0.2.3");
    for upstreams in [&[refusing.address][..], &[]] {
        assert_eq!(ask(&start(resolver(upstreams)), "www.test.", A).await, "ServFail");
    }
}

#[tokio::test]
async fn the_longest_stub_domain_and_extra_hosts_come_first() {
    let mut upstreams = Vec::new();
    for last in 0..3 {
        upstreams.push(upstream(ResponseCode::NoError, last).await.0);
    }
    let stubs = format!("corp.test: ['{}']\nlab.corp.test: ['{}']", upstreams[1].address, upstreams[2].address);
    let data = BTreeMap::from([("stubDomains".into(), stubs), ("hosts".into(), "192.0.2.9 www9.corp.test".into())]);
    let custom = Custom::parse(&data, &name("cluster.local."), "10.43.0.10:53".parse().unwrap()).unwrap();
    let forwarder = Arc::new(Forwarder::new(&custom.stub_domains, &[upstreams[0].address]).unwrap());
    let server = start(Resolver { hosts: custom.hosts, forwarder, ..resolver(&[]) });
    for (name, last) in [("www.notcorp.test.", 0), ("www.CORP.test.", 1), ("www.lab.corp.test.", 2), ("www9.corp.test.", 9)] {
        assert_eq!(ask(&server, name, A).await, format!("NoError 192.0.2.{last}"));
    }
    assert_eq!(ask(&server, "www9.corp.test.", AAAA).await, "NoError");
    assert_eq!(ask(&server, "9.2.0.192.in-addr.arpa.", PTR).await, "NoError www9.corp.test.");
}

#[tokio::test]
async fn a_forwarding_loop_ends_with_servfail() {
    let (first, second) = (sockets(), sockets());
    let servers = [second.0, first.0].map(|upstream| server(resolver(&[upstream]), 1000));
    let running = [start_on(first, servers[0].clone()), start_on(second, servers[1].clone())];
    assert_eq!(ask(&running[0], "www.test.", A).await, "ServFail");
    assert_eq!(servers[0].overload_log.admit(Instant::now()), Some(0), "the loop never reached the limit");
}

#[tokio::test]
async fn only_allowed_clients_are_answered() {
    let server = start(resolver(&[]));
    let outsider = send_from("127.0.0.9", &server, &query("web.ns.svc", A)).await;
    // Datagrams are handled in order, so the first would have been answered by now.
    assert_eq!(ask(&server, "web.ns.svc", A).await, "NoError 10.43.1.1");
    assert_eq!(outsider.into_std().unwrap().recv(&mut [0; 512]).unwrap_err().kind(), io::ErrorKind::WouldBlock);

    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.9:0".parse().unwrap()).unwrap();
    let mut stream = socket.connect(server.address).await.unwrap();
    _ = stream.write_all(&framed("web.ns.svc")).await;
    assert!(read_frame(&mut stream).await.is_none());
}

#[tokio::test]
async fn connections_and_forwarded_queries_are_bounded() {
    let limited = server(resolver(&[]), 2);
    let client = IpAddr::from([127, 0, 0, 1]);
    let handle = |name| limited.handle(&query(name, A).to_vec().unwrap(), client, Transport::Udp, &mut Vec::new());
    let in_flight = handle("www.test.");
    assert!(matches!((&in_flight, handle("www2.test.")), (Outcome::Forward(_), Outcome::Replied)));

    let running = start_on(sockets(), limited.clone());
    assert_eq!(ask(&running, "web.ns.svc", A).await, "NoError 10.43.1.1");
    let mut streams = Vec::new();
    for is_served in [true, false] {
        let mut stream = TcpStream::connect(running.address).await.unwrap();
        _ = stream.write_all(&framed("web.ns.svc")).await;
        assert_eq!(read_frame(&mut stream).await.is_some(), is_served);
        streams.push(stream);
    }
    drop(in_flight);
    assert!(matches!(handle("www2.test."), Outcome::Forward(_)));
}

#[tokio::test]
async fn a_forwarded_query_holds_its_permit_until_it_is_answered() {
    let silent = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let limited = server(resolver(&[silent.local_addr().unwrap()]), 2);
    let running = start_on(sockets(), limited.clone());
    let _client = send_from("127.0.0.1", &running, &query("www.test.", A)).await;
    receive(&silent).await;
    assert!(limited.forwards.try_acquire([127, 0, 0, 1].into()).is_none());
}

/// Changes, cuts and extends valid queries at random.
#[test]
fn any_packet_is_dropped_or_gets_a_valid_reply() {
    let server = server(resolver(&[]), 64);
    let names = ["web.ns.svc", "_sql._tcp.db.ns.svc", "big.ns.svc", "chain.ns.svc", "10-42-0-1.ns.pod", "5.0.42.10.in-addr.arpa."];
    let (mut rng, mut reply, mut codes) = (StdRng::seed_from_u64(53), Vec::new(), BTreeMap::<u16, usize>::new());
    for _ in 0..20_000 {
        let mut message = query(names[rng.random_range(..names.len())], [A, AAAA, SRV, PTR][rng.random_range(..4usize)]);
        message.metadata.id = rng.random();
        message.edns = rng.random_bool(0.5).then(Edns::new);
        let mut packet = message.to_vec().unwrap();
        for _ in 0..rng.random_range(1..4) {
            let at = rng.random_range(..=packet.len());
            match rng.random_range(0..8) {
                0 => packet.truncate(at),
                1 => _ = packet.splice(at..at, (0..rng.random_range(1..80)).map(|_| rng.random::<u8>())).count(),
                2 => _ = packet.splice(at..at, [0xc0, rng.random_range(0..40)]).count(),
                _ => packet.iter_mut().skip(at).take(1).for_each(|byte| *byte = rng.random()),
            }
        }
        if let Outcome::Replied = server.handle(&packet, [127, 0, 0, 1].into(), Transport::Udp, &mut reply) {
            let parsed = Message::from_vec(&reply).unwrap_or_else(|error| panic!("{packet:?}: {error}"));
            assert!(reply.len() <= 1232 && reply[..2] == packet[..2], "{packet:?}");
            *codes.entry(parsed.response_code.into()).or_default() += 1;
        }
    }
    for code in [ResponseCode::NoError, ResponseCode::FormErr, ResponseCode::NXDomain, ResponseCode::NotImp, ResponseCode::Refused] {
        assert!(codes.contains_key(&code.into()), "{code} never came: {codes:?}");
    }
}

/// Runs on a thread of its own, since that stays in the new network namespace.
#[test]
fn a_claimed_ipv6_address_is_served_and_is_no_source_address() {
    let ip = |arguments: &str| {
        let output = std::process::Command::new("ip").args(arguments.split(' ')).output().unwrap();
        assert!(output.status.success(), "ip {arguments}");
        String::from_utf8(output.stdout).unwrap()
    };
    let claim_and_ask = async move {
        ip("link set lo up");
        // A pod's link, whose address has less in common with the destination below than the DNS address has.
        ip("link add pod type veth peer name other");
        for arguments in
            ["link set pod up", "link set other up", "address add 2001:db8::1/64 dev other nodad", "route add fd00:42::/64 dev pod"]
        {
            ip(arguments);
        }
        let address: SocketAddr = "[fd00:43::a]:53".parse().unwrap();
        let server = Server::new(Arc::new(RwLock::new(resolver(&[]))), vec![address.ip().into()], 64);
        let _running = start_on((address, Sockets::bind(address).unwrap()), server);
        for _ in 0..2 {
            crate::address::add_address(address.ip()).await.unwrap();
        }
        // The kernel adds an IPv6 address's local route from a work queue, even without duplicate address detection.
        let routed = async {
            while !ip("-6 route show table local").contains("fd00:43::a") {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(DEADLINE, routed).await.unwrap();
        let client = UdpSocket::bind((address.ip(), 0)).await.unwrap();
        client.send_to(&query("dual.ns.svc", AAAA).to_vec().unwrap(), address).await.unwrap();
        assert_eq!(summary(&receive(&client).await), "NoError fd00::2");
        let route = ip("route get fd00:42::5");
        assert!(route.contains("src 2001:db8::1"), "{route}");
        for _ in 0..2 {
            crate::address::remove_address(address.ip()).await.unwrap();
        }
        assert!(!ip("address show lo").contains("fd00:43::a"));
    };
    let test = move || match nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET) {
        Ok(()) => tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(claim_and_ask),
        Err(error) => eprintln!("skipped: cannot create a network namespace: {error}"),
    };
    std::thread::spawn(test).join().unwrap();
}
