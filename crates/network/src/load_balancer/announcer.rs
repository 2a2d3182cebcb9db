//! Holds addresses on this host's links, each while no other host does. It knows nothing of Services, and needs no server.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use tricorn_meta::IpFamily;

use super::election::{Action, Election, LIFETIME};
use super::frames::{self, Mac};
use super::links::{self, Link, Links, Marker};
use super::socket::LinkSocket;
use crate::{Error, Result};

/// How often [`Announcer::step`] must be called while there are addresses.
pub(super) const STEP_INTERVAL: Duration = Duration::from_millis(100);

/// What happened to an address.
#[derive(Debug)]
pub(super) enum Notice {
    /// This host has taken it.
    Claimed,
    /// This host has given it to another machine.
    Yielded,
    /// A machine outside the cluster has it.
    Foreign(Mac),
    /// It could not be added, renewed, announced or removed.
    Failed(Error),
}

/// The addresses that this host is a candidate for. They stay on their links when it is dropped, until their lifetime ends.
pub(super) struct Announcer {
    marker: Marker,
    links: Links,
    elections: BTreeMap<IpAddr, (Link, Election)>,
    sockets: BTreeMap<(u32, IpFamily), LinkSocket>,
}

impl Announcer {
    pub(super) fn new(marker: Marker) -> Self {
        Self { marker, links: Links::default(), elections: BTreeMap::new(), sockets: BTreeMap::new() }
    }

    /// The addresses that are on a link, or may be after the next step.
    pub(super) fn addresses(&self) -> BTreeSet<IpAddr> {
        self.elections.keys().copied().chain(self.links.held.iter().map(|(address, _)| *address)).collect()
    }

    /// Reads the host's links, becomes a candidate for those of `wanted` that are in their subnets, and releases all other addresses.
    /// While `wanted` is unknown, it keeps what an earlier process held. Call it every few seconds to follow changes of the links.
    pub(super) async fn refresh(&mut self, wanted: Option<&BTreeSet<IpAddr>>) -> Result<()> {
        self.links = Links::read(self.marker).await?;
        let wanted = wanted.cloned().unwrap_or_else(|| self.addresses());
        let (mut previous, now) = (std::mem::take(&mut self.elections), Instant::now());
        for (address, link) in wanted.into_iter().filter_map(|address| Some((address, self.links.link_for(address)?))) {
            let election = match previous.remove(&address) {
                Some((old, election)) if old == link => election,
                _ if self.links.held.contains(&(address, link.index)) => Election::holding(address, link.mac, now),
                _ => Election::standby(address, link.mac, now),
            };
            self.elections.insert(address, (link, election));
        }
        let in_use: BTreeSet<_> = self.elections.iter().map(|(address, (link, _))| (link.index, IpFamily::of(*address))).collect();
        self.sockets.retain(|key, _| in_use.contains(key));
        let mut result = Ok(());
        for (address, index) in self.links.held.clone() {
            if self.elections.get(&address).is_some_and(|(link, election)| link.index == index && election.is_holding()) {
                continue;
            }
            match links::release(address, index).await {
                Ok(()) => {
                    tracing::info!(%address, "released an address");
                    self.links.held.remove(&(address, index));
                }
                Err(error) => result = Err(error),
            }
        }
        for (index, family) in in_use {
            if let Entry::Vacant(entry) = self.sockets.entry((index, family)) {
                match LinkSocket::open(index, family) {
                    Ok(socket) => _ = entry.insert(socket),
                    Err(source) => result = Err(Error::Io { operation: format!("open a packet socket on link {index}"), source }),
                }
            }
        }
        result
    }

    /// Reads what the links have said and does what is due. A reluctant host claims an address only if no other does, and no host claims
    /// one that `may_claim` refuses.
    pub(super) async fn step(&mut self, is_reluctant: bool, may_claim: impl Fn(IpAddr) -> bool) -> Vec<(IpAddr, Notice)> {
        let (mut actions, now) = (Vec::new(), Instant::now());
        for (&(index, _), socket) in &self.sockets {
            for claim in socket.claims().into_iter().filter(|claim| !self.links.is_own(claim.mac)) {
                if let Some((link, election)) = self.elections.get_mut(&claim.address).filter(|(link, _)| link.index == index) {
                    actions.extend(election.hear(&claim, now).map(|action| (claim.address, *link, action)));
                }
            }
        }
        for (&address, (link, election)) in &mut self.elections {
            // Without a socket this host cannot know whether another has the address.
            if self.sockets.contains_key(&(link.index, IpFamily::of(address))) && (election.is_holding() || may_claim(address)) {
                actions.extend(election.tick(is_reluctant, now).into_iter().map(|action| (address, *link, action)));
            }
        }
        let mut notices = Vec::new();
        for (address, link, action) in actions {
            let notice = self.execute(address, link, action).await.unwrap_or_else(|error| Some(Notice::Failed(error)));
            notices.extend(notice.map(|notice| (address, notice)));
        }
        notices
    }

    async fn execute(&mut self, address: IpAddr, link: Link, action: Action) -> Result<Option<Notice>> {
        let Some((_, election)) = self.elections.get_mut(&address) else { return Ok(None) };
        let frame = match action {
            Action::Probe => frames::probe(link.mac, address),
            Action::Announce if election.is_holding() => frames::announcement(link.mac, address),
            Action::Announce => return Ok(None),
            Action::Claim | Action::Renew => {
                links::hold(address, link.index, self.marker, LIFETIME).await.inspect_err(|_| election.stand_by(Instant::now()))?;
                return Ok((action == Action::Claim).then_some(Notice::Claimed));
            }
            Action::Release => return links::release(address, link.index).await.map(|()| Some(Notice::Yielded)),
            Action::ReportForeign(mac) => return Ok(Some(Notice::Foreign(mac))),
        };
        let sent = self.sockets.get(&(link.index, IpFamily::of(address))).map_or(Ok(()), |socket| socket.send(&frame));
        sent.map(|()| None).map_err(|source| {
            // A probe that was not sent does not count as unanswered.
            if !election.is_holding() {
                election.stand_by(Instant::now());
            }
            Error::Io { operation: format!("send a frame on link {}", link.index), source }
        })
    }
}
