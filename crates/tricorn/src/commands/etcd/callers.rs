//! Where members call from. As with etcd, a certificate that names hosts is taken from those alone: the peers' authority often signs for
//! clients too, and a member may do anything.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use domain::resolv::StubResolver;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::sync::{Mutex, Semaphore};
use tricorn_store::CallerCheck;

use crate::commands::etcd_tls::host;

/// Questions to the system's resolver at once. Each holds a thread, and none can be called off.
const LOOKUPS: usize = 32;
/// For so long a caller is not looked up again. While no name server answers, the questions of each new call would use up all turns.
const REMEMBERED: Duration = Duration::from_secs(60);

/// The check, with the names that the system knows.
pub fn check() -> CallerCheck {
    let callers = Arc::new(Callers::new());
    Arc::new(move |certificate, from| {
        let (names, callers) = (tricorn_pki::names(certificate), callers.clone());
        async move {
            let names = names.map_err(|error| error.to_string())?;
            let cure = "add that, or see --peer-skip-client-san-verification";
            let is_there = callers.is_at(&names, from).await;
            if is_there { Ok(()) } else { Err(format!("its certificate is for {names:?}, and {from} is none of them: {cure}")) }
        }
        .boxed()
    })
}

struct Callers {
    turns: Arc<Semaphore>,
    /// When the hosts of a certificate were found to be at an address.
    found: Mutex<HashMap<(Vec<String>, IpAddr), Instant>>,
}

impl Callers {
    fn new() -> Self {
        Self { turns: Arc::new(Semaphore::new(LOOKUPS)), found: Mutex::default() }
    }

    /// Whether a certificate with these names and addresses may be shown `from` one.
    async fn is_at(&self, names: &[String], from: IpAddr) -> bool {
        if names.is_empty() || names.iter().any(|name| name.parse().is_ok_and(|named: IpAddr| named.to_canonical() == from)) {
            return true;
        }
        let caller: (Vec<String>, _) = (names.iter().filter(|name| name.parse::<IpAddr>().is_err()).cloned().collect(), from);
        if self.found.lock().await.get(&caller).is_some_and(|at| at.elapsed() < REMEMBERED) {
            return true;
        }
        if caller.0.is_empty() || !self.look_up(&caller.0, from).await {
            return false;
        }
        let mut found = self.found.lock().await;
        found.retain(|_, at| at.elapsed() < REMEMBERED);
        found.insert(caller, Instant::now());
        true
    }

    /// Whether one of `hosts` leads to an address, or that leads back to one.
    async fn look_up(&self, hosts: &[String], address: IpAddr) -> bool {
        let is_covered = |found: &str| hosts.iter().any(|host| covers(host, found));
        let forward = hosts.iter().filter(|host| !host.starts_with('*')).cloned().map(|host| {
            let found = self.ask(move || Some(dns_lookup::lookup_host(&host).ok()?.any(|found| found == address)));
            found.map(|found| found == Some(true)).boxed()
        });
        // The system knows /etc/hosts, but tells one name; a pod behind two Services has two.
        let first = self.ask(move || dns_lookup::lookup_addr(&address).ok()).map(|found| found.is_some_and(|found| is_covered(&found)));
        let all = async {
            let resolver = StubResolver::new();
            resolver.lookup_addr(address).await.is_ok_and(|found| found.iter().any(|found| is_covered(&found.to_string())))
        };
        // All at once: a name that nobody answers for takes longer than a handshake may.
        let answers: FuturesUnordered<_> = [first.boxed(), all.boxed()].into_iter().chain(forward).collect();
        answers.any(std::future::ready).await
    }

    async fn ask<T: Send + 'static>(&self, question: impl FnOnce() -> Option<T> + Send + 'static) -> Option<T> {
        let turn = self.turns.clone().acquire_owned().await;
        tokio::task::spawn_blocking(move || (question(), drop(turn)).0).await.ok()?
    }
}

/// Here etcd lets `*` stand for any number of labels, unlike in TLS.
fn covers(name: &str, host: &str) -> bool {
    let (name, host) = (name.to_ascii_lowercase(), host.trim_end_matches('.').to_ascii_lowercase());
    if name.starts_with("*.") { host.ends_with(&name[1..]) } else { name == host }
}

/// The address to call from where etcd's feature `SetMemberLocalAddr` is on: the first among the member's own `urls` that others can reach.
pub fn source(urls: &[String]) -> Option<IpAddr> {
    let address = |url: &String| host(url)?.parse::<IpAddr>().ok();
    urls.iter().filter_map(address).find(|address| !address.is_loopback() && !address.is_unspecified())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn words(text: &str) -> Vec<String> {
        text.split_whitespace().map(str::to_owned).collect()
    }

    #[tokio::test]
    async fn a_certificate_is_good_at_its_addresses_and_at_those_of_its_names() {
        let callers = Callers::new();
        for (names, expected) in [("", true), ("::1 127.0.0.1", true), ("10.0.0.1", false), ("10.0.0.1 localhost", true)] {
            assert_eq!(callers.is_at(&words(names), [127, 0, 0, 1].into()).await, expected, "{names}");
        }
        let _all = callers.turns.acquire_many(callers.turns.available_permits().try_into().unwrap()).await;
        assert_eq!(callers.is_at(&words("localhost"), [127, 0, 0, 1].into()).now_or_never(), Some(true), "it is not looked up again");
    }

    #[test]
    fn a_star_stands_for_whole_labels() {
        for (host, expected) in [("m1.etcd.svc", true), ("a.M1.etcd.svc.", true), ("etcd.svc", false), ("notetcd.svc", false)] {
            assert_eq!(covers("*.etcd.svc", host), expected, "{host}");
        }
        assert!(covers("M1", "m1.") && !covers("m1", "am1"));
    }

    #[test]
    fn calls_come_from_an_address_that_others_can_reach() {
        let of = |urls| source(&words(urls)).map(|address| address.to_string());
        assert_eq!(of("http://m1:2380 http://127.0.0.1:2380 http://0.0.0.0:2380"), None);
        assert_eq!(of("http://m1:2380 https://[fd00::1]:2380 http://10.0.0.1:2380").as_deref(), Some("fd00::1"));
    }
}
