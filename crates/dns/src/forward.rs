//! Forwarding to upstream servers, with a cache.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hickory_proto::op::{DnsRequestOptions, DnsResponse, Message, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use hickory_resolver::config::{NameServerConfig, ResolverOpts};
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::net::xfer::{DnsHandle, FirstAnswer};
use hickory_resolver::net::{DnsError, NetError, NoRecords};
use hickory_resolver::{NameServerPool, PoolContext, ResponseCache, TlsConfig, TtlConfig};
use parking_lot::Mutex;

use crate::limits::LogLimiter;
use crate::wire::{Item, MAX_UDP_BYTES, Reply};
use crate::zone::depth_below;

pub(crate) const DNS_PORT: u16 = 53;
/// The most servers that are asked for one name, as in the C library.
pub(crate) const MAX_SERVERS: usize = 3;
/// How long one server has to answer. Two servers are tried within the five seconds that clients usually wait.
const SERVER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a server that did not answer is asked after the others.
const BACKOFF: Duration = Duration::from_secs(10);
const MAX_CACHE_TTL: Duration = Duration::from_secs(30);
const CACHE_ENTRIES: u64 = 4096;
/// Larger responses are not cached, so that the number of entries bounds the cache's memory.
const MAX_CACHED_RECORDS: usize = 32;
const MAX_CACHED_BYTES: usize = 2048;

/// One upstream server.
struct Upstream {
    address: SocketAddr,
    /// A pool of this server alone, because a pool of several spends its whole timeout on a silent one. It falls back to TCP, and joins
    /// equal queries in flight, which also ends a forwarding loop through another resolver after one round.
    pool: NameServerPool<TokioRuntimeProvider>,
    failed_at: Mutex<Option<Instant>>,
}

/// The upstream servers of each domain, and their cached answers. A change of configuration makes a new one.
pub(crate) struct Forwarder {
    /// Longer domains come first; the root is last.
    domains: Vec<(Name, Vec<Upstream>)>,
    cache: ResponseCache,
    log: LogLimiter,
}

impl Forwarder {
    /// Forwards each stub domain to its servers, and all other names to `default`.
    pub fn new(stub_domains: &[(Name, Vec<SocketAddr>)], default: &[SocketAddr]) -> Result<Self, NetError> {
        let mut options = ResolverOpts::default();
        options.timeout = SERVER_TIMEOUT;
        options.num_concurrent_reqs = 1;
        // A port chosen by the kernel is never one that a node port or a host port is about to use.
        options.os_port_selection = true;
        options.positive_max_ttl = Some(MAX_CACHE_TTL);
        options.negative_max_ttl = Some(MAX_CACHE_TTL);
        let cache = ResponseCache::new(CACHE_ENTRIES, TtlConfig::from_opts(&options));
        let context = Arc::new(PoolContext::new(options, TlsConfig::new()?));
        let upstream = |address: &SocketAddr| {
            let mut server = NameServerConfig::udp_and_tcp(address.ip());
            server.connections.iter_mut().for_each(|connection| connection.port = address.port());
            let pool = NameServerPool::from_config([server], context.clone(), TokioRuntimeProvider::default());
            Upstream { address: *address, pool, failed_at: Mutex::new(None) }
        };
        let all = stub_domains.iter().map(|(domain, servers)| (domain.clone(), servers.as_slice())).chain([(Name::root(), default)]);
        let mut domains: Vec<(Name, Vec<_>)> =
            all.map(|(domain, servers)| (domain, servers.iter().take(MAX_SERVERS).map(upstream).collect())).collect();
        domains.sort_by_key(|(domain, _)| std::cmp::Reverse(domain.iter().len()));
        Ok(Self { domains, cache, log: LogLimiter::default() })
    }

    /// The cached answer, with what is left of its time to live.
    pub fn cached(&self, query: &Query, now: Instant) -> Option<Reply> {
        self.cache.get(query, now).map(reply_of)
    }

    /// Asks the servers of the name's domain in turn. SERVFAIL if none of them knows.
    pub async fn forward(&self, query: &Query) -> Reply {
        let domain = self.domains.iter().find(|(domain, _)| depth_below(domain, &query.name).is_some());
        let mut servers: Vec<&Upstream> = domain.into_iter().flat_map(|(_, servers)| servers).collect();
        servers.sort_by_cached_key(|server| server.failed_at.lock().is_some_and(|at| at.elapsed() < BACKOFF));
        let mut options = DnsRequestOptions::default();
        options.use_edns = true;
        options.edns_payload_len = MAX_UDP_BYTES;
        for server in servers {
            match server.pool.lookup(query.clone(), options).first_answer().await {
                Ok(response) => return self.keep_answer(query, response),
                Err(NetError::Dns(DnsError::NoRecordsFound(negative))) => return self.keep_negative(query, negative),
                Err(NetError::Dns(error)) => tracing::debug!(server = %server.address, %query, %error, "upstream DNS server has no answer"),
                Err(error) => {
                    let now = Instant::now();
                    *server.failed_at.lock() = Some(now);
                    if let Some(unlogged) = self.log.admit(now) {
                        tracing::warn!(server = %server.address, %query, %error, unlogged, "failed to forward a DNS query");
                    }
                }
            }
        }
        Reply::empty(ResponseCode::ServFail)
    }

    fn keep_answer(&self, query: &Query, response: DnsResponse) -> Reply {
        let (mut message, packet) = response.into_parts();
        message.authorities.retain(|record| record.record_type() == RecordType::SOA);
        if message.all_sections().count() <= MAX_CACHED_RECORDS && packet.len() <= MAX_CACHED_BYTES {
            self.cache.insert(query.clone(), Ok(message.clone()), Instant::now());
        }
        reply_of(Ok(message))
    }

    fn keep_negative(&self, query: &Query, negative: NoRecords) -> Reply {
        let mut kept = NoRecords::new(query.clone(), negative.response_code);
        (kept.soa, kept.negative_ttl) = (negative.soa, negative.negative_ttl);
        self.cache.insert(query.clone(), Err(kept.clone().into()), Instant::now());
        reply_of(Err(kept.into()))
    }
}

fn reply_of(result: Result<Message, NetError>) -> Reply {
    match result {
        Ok(message) => Reply {
            code: message.metadata.response_code,
            authoritative: false,
            answers: message.answers.into_iter().map(Item::from).collect(),
            authority: message.authorities.into_iter().next().map(Item::from),
            additionals: message.additionals.into_iter().map(Item::from).collect(),
        },
        Err(NetError::Dns(DnsError::NoRecordsFound(negative))) => {
            Reply { authority: negative.soa.map(|soa| soa.into_record_of_rdata().into()), ..Reply::empty(negative.response_code) }
        }
        Err(_) => Reply::empty(ResponseCode::ServFail),
    }
}
