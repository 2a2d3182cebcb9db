//! Checks that a peer connects from a host that its certificate names, as etcd does. The peer CA often signs client certificates too, and a
//! peer has full access to the store.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use hickory_resolver::TokioResolver;
use hickory_resolver::proto::rr::{Name, RData};
use tokio::sync::{Mutex, Semaphore};
use tricorn_store::CallerCheck;

/// Each call to the system resolver occupies a thread and cannot be cancelled.
const MAX_CONCURRENT_LOOKUPS: usize = 32;
/// How long a successful check is cached. Without the cache, reconnecting peers would use up all lookups while DNS is down.
const CACHE_TTL: Duration = Duration::from_secs(60);

/// The check that the store runs on each incoming peer connection.
pub fn verifier() -> CallerCheck {
    let verifier = Arc::new(SanVerifier::new());
    Arc::new(move |certificate, from| {
        let (names, verifier) = (tricorn_pki::names(certificate), verifier.clone());
        async move {
            let names = names.map_err(|error| error.to_string())?;
            let advice = "add it to the certificate, or use --peer-skip-client-san-verification";
            let matches = verifier.matches(&names, from).await;
            if matches {
                Ok(())
            } else {
                Err(format!("the certificate is for [{}], which does not match {from}: {advice}", names.join(", ")))
            }
        }
        .boxed()
    })
}

struct SanVerifier {
    permits: Arc<Semaphore>,
    /// When a certificate's host names last matched an address.
    cache: Mutex<HashMap<(Vec<String>, IpAddr), Instant>>,
}

impl SanVerifier {
    fn new() -> Self {
        Self { permits: Arc::new(Semaphore::new(MAX_CONCURRENT_LOOKUPS)), cache: Mutex::default() }
    }

    /// Whether a certificate with the subject alternative names `names` is valid for a connection from `from`.
    async fn matches(&self, names: &[String], from: IpAddr) -> bool {
        if names.is_empty() || names.iter().any(|name| name.parse().is_ok_and(|named: IpAddr| named.to_canonical() == from)) {
            return true;
        }
        let cache_key: (Vec<String>, _) = (names.iter().filter(|name| name.parse::<IpAddr>().is_err()).cloned().collect(), from);
        if self.cache.lock().await.get(&cache_key).is_some_and(|at| at.elapsed() < CACHE_TTL) {
            return true;
        }
        if cache_key.0.is_empty() || !self.look_up(&cache_key.0, from).await {
            return false;
        }
        let mut found = self.cache.lock().await;
        found.retain(|_, at| at.elapsed() < CACHE_TTL);
        found.insert(cache_key, Instant::now());
        true
    }

    /// Whether one of `hosts` resolves to `address`, or a reverse lookup of `address` gives one of them.
    async fn look_up(&self, hosts: &[String], address: IpAddr) -> bool {
        let is_covered = |found: &str| hosts.iter().any(|host| covers(host, found));
        let forward = hosts.iter().filter(|host| !host.starts_with('*')).cloned().map(|host| {
            let found = self.run_blocking(move || Some(dns_lookup::lookup_host(&host).ok()?.any(|found| found == address)));
            found.map(|found| found == Some(true)).boxed()
        });
        // The system resolver reads /etc/hosts but returns only one name, and a pod behind two Services has two. So query DNS as well.
        let first =
            self.run_blocking(move || dns_lookup::lookup_addr(&address).ok()).map(|found| found.is_some_and(|found| is_covered(&found)));
        let all = async { ptr_names(address).await.iter().any(|found| is_covered(found)) };
        // Concurrently, because one lookup that times out would outlast the handshake.
        let answers: FuturesUnordered<_> = [first.boxed(), all.boxed()].into_iter().chain(forward).collect();
        answers.any(std::future::ready).await
    }

    async fn run_blocking<T: Send + 'static>(&self, lookup: impl FnOnce() -> Option<T> + Send + 'static) -> Option<T> {
        let permit = self.permits.clone().acquire_owned().await;
        tokio::task::spawn_blocking(move || (lookup(), drop(permit)).0).await.ok()?
    }
}

/// The names in all PTR records of `address`; none if the lookup fails.
async fn ptr_names(address: IpAddr) -> Vec<String> {
    let Ok(resolver) = TokioResolver::builder_tokio().and_then(|builder| builder.build()) else { return Vec::new() };
    let Ok(lookup) = resolver.reverse_lookup(Name::from(address)).await else { return Vec::new() };
    lookup.answers().iter().filter_map(|record| if let RData::PTR(name) = &record.data { Some(name.0.to_ascii()) } else { None }).collect()
}

/// Matches a host against a certificate's name. In this check etcd lets `*` stand for any number of labels, unlike TLS.
fn covers(name: &str, host: &str) -> bool {
    let (name, host) = (name.to_ascii_lowercase(), host.trim_end_matches('.').to_ascii_lowercase());
    if name.starts_with("*.") { host.ends_with(&name[1..]) } else { name == host }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(text: &str) -> Vec<String> {
        text.split_whitespace().map(str::to_owned).collect()
    }

    #[tokio::test]
    async fn a_certificate_matches_its_addresses_and_those_of_its_names() {
        let verifier = SanVerifier::new();
        for (names, expected) in [("", true), ("::1 127.0.0.1", true), ("10.0.0.1", false), ("10.0.0.1 localhost", true)] {
            assert_eq!(verifier.matches(&words(names), [127, 0, 0, 1].into()).await, expected, "{names}");
        }
        let _all = verifier.permits.acquire_many(verifier.permits.available_permits().try_into().unwrap()).await;
        assert_eq!(verifier.matches(&words("localhost"), [127, 0, 0, 1].into()).now_or_never(), Some(true), "the result is cached");
    }

    #[test]
    fn a_wildcard_matches_whole_labels() {
        for (host, expected) in [("m1.etcd.svc", true), ("a.M1.etcd.svc.", true), ("etcd.svc", false), ("notetcd.svc", false)] {
            assert_eq!(covers("*.etcd.svc", host), expected, "{host}");
        }
        assert!(covers("M1", "m1.") && !covers("m1", "am1"));
    }
}
