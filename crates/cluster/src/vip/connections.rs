//! Finds out from the kernel when the connections to the virtual IP have been closed.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The state of a connection that neither side has begun to close, in the kernel's tables.
const ESTABLISHED: &str = "01";

/// Returns once no TCP connection to the local `address` is established.
pub(super) async fn until_closed(address: SocketAddr) {
    while has_connections(address) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn has_connections(address: SocketAddr) -> bool {
    // The tables print each 32-bit word of an address in the host's byte order.
    let field = |octets: &[u8]| {
        let words: Vec<String> = octets.as_chunks::<4>().0.iter().map(|word| format!("{:08X}", u32::from_ne_bytes(*word))).collect();
        format!("{}:{:04X}", words.concat(), address.port())
    };
    let fields = match address.ip() {
        // A dual-stack listener's connections are in the IPv6 table.
        IpAddr::V4(ip) => vec![field(&ip.octets()), field(&ip.to_ipv6_mapped().octets())],
        IpAddr::V6(ip) => vec![field(&ip.octets())],
    };
    let is_open = |line: &str| {
        let mut columns = line.split_whitespace();
        columns.nth(1).is_some_and(|local| fields.iter().any(|field| field == local)) && columns.nth(1) == Some(ESTABLISHED)
    };
    ["/proc/net/tcp", "/proc/net/tcp6"].iter().any(|table| std::fs::read_to_string(table).unwrap_or_default().lines().any(is_open))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_connection_counts_until_the_server_closes_it() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let _client = tokio::net::TcpStream::connect(address).await.unwrap();
        let served = listener.accept().await.unwrap();
        // The kernel may skip an entry while other tests open and close theirs.
        assert!((0..10).any(|_| has_connections(address)));
        drop(served);
        tokio::time::timeout(Duration::from_secs(20), until_closed(address)).await.unwrap();
    }
}
