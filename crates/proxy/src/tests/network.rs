//! Network namespaces for a node, two pods on its bridge and a client outside, with servers and clients in them.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream, UdpSocket};
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;
use tricorn_network::kernel::iptables::Backend;
use tricorn_network::testing::Netns;

/// The deadline for what must happen.
pub(super) const DEADLINE: Duration = Duration::from_secs(30);
/// How long a connection that should be dropped gets no answer.
const SILENCE: Duration = Duration::from_millis(200);

pub(super) struct Network {
    pub(super) node: Netns,
    pub(super) pods: [Netns; 2],
    pub(super) outside: Netns,
}

impl Network {
    pub(super) fn new(backend: Backend) -> Option<Self> {
        let network = Self { node: Netns::with_backend(backend)?, pods: [Netns::new()?, Netns::new()?], outside: Netns::new()? };
        let Self { node, pods, outside } = &network;
        let configure = |host: &Netns, addresses: [String; 2], routers: [&str; 2]| {
            host.sh(&format!("ip addr add {}/24 dev eth0; ip addr add {}/64 dev eth0 nodad", addresses[0], addresses[1]));
            host.sh(&format!("ip route add default via {}; ip -6 route add default via {}", routers[0], routers[1]));
        };
        node.sh("ip link add cni0 type bridge mcast_snooping 0; ip link set cni0 up promisc on
                 ip addr add 10.42.0.1/24 dev cni0; ip addr add fd42::1/64 dev cni0 nodad");
        for (pod, n) in pods.iter().zip([2, 3]) {
            node.connect(&format!("pod{n}"), pod, "eth0");
            node.sh(&format!("ip link set dev pod{n} master cni0; bridge link set dev pod{n} hairpin on"));
            configure(pod, [format!("10.42.0.{n}"), format!("fd42::{n}")], ["10.42.0.1", "fd42::1"]);
        }
        node.connect("eth0", outside, "eth0");
        configure(node, ["192.0.2.1".to_owned(), "2001:db8::1".to_owned()], ["192.0.2.2", "2001:db8::2"]);
        configure(outside, ["192.0.2.2".to_owned(), "2001:db8::2".to_owned()], ["192.0.2.1", "2001:db8::1"]);
        Some(network)
    }
}

/// Answers TCP and UDP of both families on `port` with `name` and the client's address. Call it on a runtime.
pub(super) fn serve(host: &Netns, port: u16, name: &'static str) -> AbortOnDropHandle<()> {
    let address = SocketAddr::from(([0_u8; 16], port));
    let (tcp, udp) = (host.enter(TcpSocket::new_v6).unwrap(), udp_socket(host, address));
    tcp.bind(address).unwrap();
    let tcp = tcp.listen(64).unwrap();
    AbortOnDropHandle::new(tokio::spawn(async move {
        let (answer, mut datagram) = (|client: SocketAddr| format!("{name} {}", client.ip().to_canonical()), [0; 16]);
        loop {
            tokio::select! {
                Ok((mut stream, client)) = tcp.accept() => drop(stream.write_all(answer(client).as_bytes()).await),
                Ok((_, client)) = udp.recv_from(&mut datagram) => drop(udp.send_to(answer(client).as_bytes(), client).await),
            }
        }
    }))
}

fn udp_socket(host: &Netns, address: SocketAddr) -> UdpSocket {
    let socket = host.enter(|| std::net::UdpSocket::bind(address)).unwrap();
    socket.set_nonblocking(true).unwrap();
    UdpSocket::from_std(socket).unwrap()
}

async fn connect(host: &Netns, address: &str, port: u16) -> std::io::Result<TcpStream> {
    let address = SocketAddr::new(address.parse().unwrap(), port);
    host.enter(|| if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() })?.connect(address).await
}

/// Sends `request` over a new connection, and returns the answer, or `refused`.
pub(super) async fn exchange(host: &Netns, address: &str, port: u16, request: &str) -> String {
    let mut stream = match timeout(DEADLINE, connect(host, address, port)).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => return "refused".to_owned(),
        other => panic!("connect to {address} port {port}: {other:?}"),
    };
    let mut answer = String::new();
    stream.write_all(request.as_bytes()).await.unwrap();
    timeout(DEADLINE, stream.read_to_string(&mut answer)).await.unwrap().unwrap();
    answer
}

pub(super) async fn ask(host: &Netns, address: &str, port: u16) -> String {
    exchange(host, address, port, "").await
}

/// The names of the servers that answer 30 connections.
pub(super) async fn servers(host: &Netns, address: &str, port: u16) -> String {
    let mut names = BTreeSet::new();
    for _ in 0..30 {
        names.insert(ask(host, address, port).await.split(' ').next().unwrap().to_owned());
    }
    Vec::from_iter(names).join(" ")
}

pub(super) async fn is_dropped(host: &Netns, address: &str, port: u16) -> bool {
    timeout(SILENCE, connect(host, address, port)).await.is_err()
}

/// One UDP flow.
pub(super) struct Flow(UdpSocket, SocketAddr);

impl Flow {
    pub(super) fn new(host: &Netns, address: &str, port: u16) -> Self {
        let address = SocketAddr::new(address.parse().unwrap(), port);
        let any = if address.is_ipv4() { IpAddr::from([0_u8; 4]) } else { IpAddr::from([0_u8; 16]) };
        Self(udp_socket(host, SocketAddr::new(any, 0)), address)
    }

    pub(super) async fn send(&self) {
        self.0.send_to(b"?", self.1).await.unwrap();
    }

    /// The name of the server that answers.
    pub(super) async fn server(&self) -> String {
        let mut answer = Vec::with_capacity(64);
        self.send().await;
        timeout(DEADLINE, self.0.recv_buf(&mut answer)).await.unwrap_or_else(|_| panic!("no answer from {}", self.1)).unwrap();
        String::from_utf8(answer).unwrap().split(' ').next().unwrap().to_owned()
    }
}
