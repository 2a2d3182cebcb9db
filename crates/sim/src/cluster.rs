//! The simulated cluster: starts, stops and crashes members, each with its own host, disk and network address.

use crate::checker::Checker;
use crate::disk::SimDisk;
use crate::event::Event;
use crate::link::SimTransport;
use crate::network::{Net, PeerEndpoint};
use crate::plan::Plan;
use crate::rng::Rng;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;
use tricorn_store::{Bootstrap, Host, InitialMember, PeerListen, StopReason, Store, StoreConfig};

/// How long a client waits for a response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(9);
/// How long a graceful shutdown may take before the member's power is cut.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(12);

/// The members' scrub interval.
const SCRUB_INTERVAL: Duration = Duration::from_secs(6);

/// A member's lifecycle state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberState {
    /// It is not running; it may be started.
    Off,
    /// It is starting or running.
    On,
    /// It was removed or its disk is lost. It never comes back.
    Gone,
}

struct MemberSlot {
    disk: SimDisk,
    host: Option<Host>,
    store: Option<Store>,
    state: MemberState,
    /// Whether it joins an existing cluster instead of bootstrapping one.
    joined: bool,
    id: Option<u64>,
}

/// The members of one run, and their network.
pub struct Cluster {
    /// The parameters derived from the seed.
    pub plan: Plan,
    /// The invariant checker.
    pub checker: Arc<Checker>,
    /// The network.
    pub net: Arc<Net>,
    slots: Mutex<Vec<MemberSlot>>,
    rng: Mutex<Rng>,
    disk_ms: Mutex<u32>,
    /// The member that is being replaced. No other member may lose data meanwhile.
    repairing: Mutex<Option<usize>>,
}

/// A member's peer URL.
#[must_use]
pub fn url(member: usize) -> String {
    format!("http://s{member}:2380")
}

impl Cluster {
    /// A cluster whose members are all off.
    #[must_use]
    pub fn new(plan: Plan, checker: Arc<Checker>) -> Arc<Self> {
        let net = Arc::new(Net::new(plan.seed, plan.conditions));
        let rng = Mutex::new(Rng::new(plan.seed, "world"));
        let disk_ms = Mutex::new(plan.disk_ms);
        let cluster = Self { slots: Mutex::default(), net, rng, disk_ms, repairing: Mutex::default(), checker, plan };
        for _ in 0..cluster.plan.members {
            cluster.add_slot(false);
        }
        Arc::new(cluster)
    }

    /// Adds a slot for a new member, which is off. Returns its number.
    pub fn add_slot(&self, joined: bool) -> usize {
        let mut slots = self.slots.lock();
        let disk = SimDisk::new(slots.len(), self.checker.clone());
        slots.push(MemberSlot { disk, host: None, store: None, state: MemberState::Off, joined, id: None });
        slots.len() - 1
    }

    /// The number of members, including former ones.
    #[must_use]
    pub fn len(&self) -> usize {
        self.slots.lock().len()
    }

    /// Whether there are none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Starts replacing a member. Returns false if another is being replaced.
    pub fn begin_repair(&self, member: usize) -> bool {
        let mut repairing = self.repairing.lock();
        let free = repairing.is_none();
        if free {
            *repairing = Some(member);
        }
        free
    }

    /// Ends a replacement, once the new member is a voter.
    pub fn end_repair(&self) {
        *self.repairing.lock() = None;
    }

    /// The member that is being replaced.
    #[must_use]
    pub fn repairing(&self) -> Option<usize> {
        *self.repairing.lock()
    }

    /// A current member whose state or log is corrupt.
    #[must_use]
    pub fn corrupt_member(&self) -> Option<usize> {
        (0..self.len()).find(|member| {
            self.state(*member) != MemberState::Gone && !self.has_left(*member) && self.disk(*member).is_some_and(|disk| disk.is_corrupt())
        })
    }

    /// A member's lifecycle state.
    #[must_use]
    pub fn state(&self, member: usize) -> MemberState {
        self.slots.lock().get(member).map_or(MemberState::Gone, |slot| slot.state)
    }

    /// The members in this state.
    #[must_use]
    pub fn members_in(&self, state: MemberState) -> Vec<usize> {
        (0..self.len()).filter(|member| self.state(*member) == state).collect()
    }

    /// The members that have started and take requests.
    #[must_use]
    pub fn ready(&self) -> Vec<usize> {
        let slots = self.slots.lock();
        slots.iter().enumerate().filter(|(_, slot)| slot.store.is_some()).map(|(member, _)| member).collect()
    }

    /// A member, when it runs.
    #[must_use]
    pub fn store(&self, member: usize) -> Option<Store> {
        self.slots.lock().get(member)?.store.clone()
    }

    /// Its host, when it is on.
    #[must_use]
    pub fn host(&self, member: usize) -> Option<Host> {
        self.slots.lock().get(member)?.host.clone()
    }

    /// Its disk.
    #[must_use]
    pub fn disk(&self, member: usize) -> Option<SimDisk> {
        Some(self.slots.lock().get(member)?.disk.clone())
    }

    /// Its id, once it is known.
    #[must_use]
    pub fn id(&self, member: usize) -> Option<u64> {
        self.slots.lock().get(member)?.id
    }

    /// Records its id.
    pub fn set_id(&self, member: usize, id: u64) {
        if let Some(slot) = self.slots.lock().get_mut(member) {
            slot.id = Some(id);
        }
    }

    /// The first member that considers itself the leader.
    #[must_use]
    pub fn leader(&self) -> Option<usize> {
        let leads = |member: &usize| self.store(*member).is_some_and(|store| store.leadership().borrow().is_leader);
        self.ready().into_iter().find(leads)
    }

    /// Crashes a member and marks it as gone for good.
    pub fn retire(&self, member: usize) {
        self.crash(member);
        if let Some(slot) = self.slots.lock().get_mut(member) {
            slot.state = MemberState::Gone;
        }
    }

    /// Sets the maximum latency of all disks.
    pub fn set_disk_ms(&self, max_ms: u32) {
        *self.disk_ms.lock() = max_ms;
        for slot in self.slots.lock().iter() {
            if let Some(host) = &slot.host {
                host.set_disk_ms(max_ms);
            }
        }
    }

    fn config(&self, member: usize) -> StoreConfig {
        let mut config = StoreConfig::new(format!("s{member}"), tricorn_store::MemoryDisk::default());
        let slots = self.slots.lock();
        if let Some(slot) = slots.get(member) {
            config.disk = Arc::new(slot.disk.clone());
            config.bootstrap = if slot.joined {
                Bootstrap::Join { peers: (0..slots.len()).map(url).collect() }
            } else {
                let founder = |member| InitialMember { name: format!("s{member}"), peer_urls: vec![url(member)] };
                Bootstrap::Group { members: (0..self.plan.members).map(founder).collect(), token: "sim".into() }
            };
        }
        config.peer_urls = vec![url(member)];
        config.client_urls = vec![format!("http://s{member}:2379")];
        config.peer_listen = PeerListen::Nowhere;
        config.timing = self.plan.timing;
        config.scrub_interval = SCRUB_INTERVAL;
        config
    }

    /// Starts a member that is off. Returns once it takes requests, or with the reason why it failed to start.
    pub async fn start(self: &Arc<Self>, member: usize) -> Result<(), String> {
        if self.state(member) != MemberState::Off {
            return Ok(());
        }
        let host = Host::new(self.rng.lock().next_u64());
        host.set_yield_rate(self.plan.yield_per_mille);
        host.set_disk_ms(*self.disk_ms.lock());
        if let Some(slot) = self.slots.lock().get_mut(member) {
            slot.host = Some(host.clone());
            slot.state = MemberState::On;
        }
        let log = self.disk(member).map(|disk| disk.log()).unwrap_or_default();
        self.checker.observe(&Event::Started { member, log });
        let config = self.config(member);
        let transport = Arc::new(SimTransport { net: self.net.clone(), me: url(member) });
        let watched = (self.clone(), host.clone());
        tokio::spawn(async move {
            let (cluster, host) = watched;
            host.died().await;
            cluster.power_off(member, &host);
        });
        let started = host.spawn(async move { Store::start_on(config, transport).await }).await;
        if host.is_dead() {
            return Err("crashed during startup".into());
        }
        match started {
            Ok(Ok(store)) => {
                host.spawn(self.clone().supervise(member, store.clone()));
                let endpoint = PeerEndpoint { handler: store.handler(), host };
                if let Some(slot) = self.slots.lock().get_mut(member) {
                    slot.id = Some(store.member_id());
                    slot.store = Some(store);
                }
                self.net.open(&url(member), endpoint);
                Ok(())
            }
            Ok(Err(error)) => {
                self.crash(member);
                Err(error.to_string())
            }
            Err(error) => Err(error.to_string()),
        }
    }

    /// Whether a member's removal is committed. The response to a removal can be lost, and an interrupted removal can complete later.
    #[must_use]
    pub fn has_left(&self, member: usize) -> bool {
        let Some(id) = self.id(member) else { return false };
        self.checker.model.lock().memberships.last().is_some_and(|(_, now)| now.members.iter().all(|member| member.id != id))
    }

    /// Handles a member's exit. A member that stops as removed must really be removed. One that finds corruption is restarted.
    fn supervise(self: Arc<Self>, member: usize, store: Store) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            match store.failure().await {
                StopReason::Removed => {
                    self.checker.trace.note(&format!("s{member} stopped: removed from the cluster"));
                    self.checker
                        .check(self.has_left(member), "only removed members stop as removed", || format!("s{member} is still a member"));
                    self.retire(member);
                }
                StopReason::Damaged(_) => {
                    self.checker.trace.note(&format!("s{member} stopped: corruption detected"));
                    self.crash(member);
                    let after = self.rng.lock().ms(0, 2000);
                    tokio::spawn(async move {
                        tokio::time::sleep(after).await;
                        bring_up(&self, member).await;
                    });
                }
                StopReason::Diverged(why) => {
                    self.checker.check(false, "no member with an intact disk diverges", || format!("s{member}: {why}"))
                }
                StopReason::Broken(_) | StopReason::Panicked => {}
            }
        })
    }

    /// Cuts a member's power now.
    pub fn crash(&self, member: usize) {
        if let Some(host) = self.host(member) {
            self.power_off(member, &host);
        }
    }

    /// Takes down a member that has lost power, and drops unsynced writes from its disk.
    fn power_off(&self, member: usize, host: &Host) {
        host.crash();
        let mut slots = self.slots.lock();
        let Some(slot) = slots.get_mut(member) else { return };
        // The member has been restarted since, or this host was already taken down.
        if slot.host.take_if(|now| now.is(host)).is_none() {
            return;
        }
        let mut rng = self.rng.lock();
        // Either all unsynced writes are lost, or a random prefix of them survives.
        let torn = rng.chance(500);
        let mut left = String::new();
        slot.disk = slot.disk.crash(|name, unsynced| {
            let kept = if torn { rng.index(unsynced + 1) } else { 0 };
            left.push_str(&format!(" {name} {kept} of {unsynced}"));
            kept
        });
        let store = slot.store.take();
        if slot.state == MemberState::On {
            slot.state = MemberState::Off;
        }
        drop(rng);
        drop(slots);
        self.net.close(&url(member));
        self.checker.trace.note(&format!("s{member} lost power; unsynced writes kept:{left}"));
        drop(store);
    }

    /// Shuts a member down gracefully. Anything that it has not synced by then is still lost.
    pub async fn stop(self: &Arc<Self>, member: usize) {
        let (Some(store), Some(host)) = (self.store(member), self.host(member)) else { return };
        let stopping = host.spawn(async move { store.shutdown().await });
        if tokio::time::timeout(SHUTDOWN_TIMEOUT, stopping).await.is_err() {
            self.checker.trace.note(&format!("s{member} timed out shutting down"));
        }
        self.power_off(member, &host);
    }

    /// Runs a request on a member's host. `None` if the member is off or the request times out.
    pub async fn request<T, F>(&self, member: usize, request: impl FnOnce(Store) -> F) -> Option<T>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        let (store, host) = (self.store(member)?, self.host(member)?);
        let response = host.spawn(request(store));
        tokio::time::timeout(REQUEST_TIMEOUT, response).await.ok()?.ok()
    }
}

/// Starts a member, with retries.
pub async fn bring_up(cluster: &Arc<Cluster>, member: usize) {
    for _ in 0..20 {
        if cluster.state(member) != MemberState::Off {
            return;
        }
        match cluster.start(member).await {
            Ok(()) => return,
            Err(error) => cluster.checker.trace.note(&format!("s{member} failed to start: {error}")),
        }
        tokio::time::sleep(Duration::from_millis(400)).await;
    }
}
