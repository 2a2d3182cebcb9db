//! One address that moves between hosts when its caller says so. It shares the announcer's links and frames, but has no election.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use tricorn_meta::IpFamily;

use super::frames;
use super::links::{self, Link, Links, Marker};
use super::socket::LinkSocket;
use crate::{Error, Result};

/// Differs from the announcer's, so that neither removes the other's addresses.
const MARKER: Marker = Marker(6443);

/// An address that this host holds for a limited time. The kernel never chooses it as the source of a connection to another host.
#[derive(Clone, Copy, Debug)]
pub struct FloatingAddress(pub IpAddr);

/// The link of a [`FloatingAddress`], as it was when it was opened.
pub struct FloatingLink {
    address: IpAddr,
    link: Link,
    links: Links,
    socket: LinkSocket,
}

impl FloatingAddress {
    /// Why this host can never hold the address, as a clause for an error message.
    pub async fn objection(self) -> Result<Option<&'static str>> {
        Ok(Links::read(MARKER).await?.objection(self.0))
    }

    /// Whether the kernel has the address now.
    pub async fn is_held(self) -> Result<bool> {
        Ok(Links::read(MARKER).await?.held.iter().any(|(address, _)| *address == self.0))
    }

    /// Opens the link whose subnet has the address. Returns `None` if there is none with a carrier.
    pub async fn open(self) -> Result<Option<FloatingLink>> {
        let links = Links::read(MARKER).await?;
        let Some(link) = links.link_for(self.0) else { return Ok(None) };
        let socket = LinkSocket::open(link.index, IpFamily::of(self.0));
        let socket = socket.map_err(|source| link_error("open a packet socket", link, source))?;
        Ok(Some(FloatingLink { address: self.0, link, links, socket }))
    }

    /// Takes the address off all links, whichever process put it there.
    pub async fn release(self) -> Result<()> {
        for (address, index) in Links::read(MARKER).await?.held.into_iter().filter(|(address, _)| *address == self.0) {
            links::release(address, index).await?;
        }
        Ok(())
    }
}

impl FloatingLink {
    /// Reads the host's links again, and returns whether this is still the address's link.
    pub async fn refresh(&mut self) -> Result<bool> {
        self.links = Links::read(MARKER).await?;
        Ok(self.links.link_for(self.address) == Some(self.link))
    }

    /// Adds the address or renews it. `lifetime` counts in whole seconds, and the kernel may take one more to remove the address.
    pub async fn hold(&self, lifetime: Duration) -> Result<()> {
        links::hold(self.address, self.link.index, MARKER, lifetime).await
    }

    /// Takes the address off this link, if it is there.
    pub async fn release(&self) -> Result<()> {
        links::release(self.address, self.link.index).await
    }

    /// Points the caches of all neighbors at this host.
    pub fn announce(&self) -> Result<()> {
        self.send(&frames::announcement(self.link.mac, self.address))
    }

    /// Asks who has the address. Answers show in [`Self::rival`].
    pub fn probe(&self) -> Result<()> {
        self.send(&frames::probe(self.link.mac, self.address))
    }

    /// The MAC address of another machine that has claimed the address since the last call.
    pub fn rival(&self) -> Option<String> {
        let claims = self.socket.claims();
        claims.iter().find(|claim| claim.address == self.address && !self.links.is_own(claim.mac)).map(|claim| claim.mac.to_string())
    }

    fn send(&self, frame: &[u8]) -> Result<()> {
        self.socket.send(frame).map_err(|source| link_error("send a frame", self.link, source))
    }
}

fn link_error(operation: &str, link: Link, source: io::Error) -> Error {
    Error::Io { operation: format!("{operation} on link {}", link.index), source }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::net::UdpSocket;

    use super::*;
    use crate::testing::Netns;

    const LIFETIME: Duration = Duration::from_secs(60);

    fn two_hosts() -> Option<[Netns; 2]> {
        let hosts = [Netns::new()?, Netns::new()?];
        hosts[0].connect("eth0", &hosts[1], "eth0");
        for (host, number) in hosts.iter().zip([11, 12]) {
            host.sh(&format!("ip address add 10.0.0.{number}/24 dev eth0; ip address add fd00::{number}/64 dev eth0"));
        }
        Some(hosts)
    }

    #[test]
    fn only_a_free_address_of_a_local_subnet_is_accepted() {
        let Some([host, peer]) = two_hosts() else { return };
        // A missing carrier is no objection, since it may return.
        peer.sh("ip link set eth0 down");
        for (address, expected) in [
            ("10.0.0.200", None),
            ("fd00::200", None),
            ("10.0.0.11", Some("address of this host")),
            ("10.0.0.255", Some("broadcast")),
            ("10.0.1.200", Some("none of this host's")),
            ("127.0.0.2", Some("none of this host's")),
        ] {
            let objection = host.block_on(FloatingAddress(address.parse().unwrap()).objection()).unwrap();
            assert_eq!(objection.is_some(), expected.is_some(), "{address}: {objection:?}");
            assert!(objection.unwrap_or_default().contains(expected.unwrap_or_default()), "{address}: {objection:?}");
        }
    }

    #[test]
    fn a_held_address_answers_probes_and_is_not_a_source_address() {
        let Some([holder, other]) = two_hosts() else { return };
        holder.sh("ip route add default via 10.0.0.12; ip -6 route add default via fd00::12");
        for (address, own, destinations) in
            [("10.0.0.200", "10.0.0.11", ["10.0.0.201", "192.0.2.1"]), ("fd00::200", "fd00::11", ["fd00::201", "2001:db8::1"])]
        {
            let (address, own) = (FloatingAddress(address.parse().unwrap()), own.parse::<IpAddr>().unwrap());
            holder.block_on(async {
                address.open().await.unwrap().unwrap().hold(LIFETIME).await.unwrap();
                assert!(address.is_held().await.unwrap());
                for destination in destinations {
                    let socket = UdpSocket::bind((if own.is_ipv4() { "0.0.0.0" } else { "::" }, 0)).unwrap();
                    socket.connect((destination, 9)).unwrap();
                    assert_eq!(socket.local_addr().unwrap().ip(), own);
                }
            });
            other.block_on(async {
                let link = address.open().await.unwrap().unwrap();
                let answered = async {
                    while link.rival().is_none() {
                        link.probe().unwrap();
                        tokio::time::sleep(Duration::from_millis(10)).await;
                    }
                };
                tokio::time::timeout(LIFETIME, answered).await.unwrap();
            });
            holder.block_on(async {
                address.release().await.unwrap();
                assert!(!address.is_held().await.unwrap());
            });
        }
    }
}
