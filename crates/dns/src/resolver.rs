//! Decides where the answer to a query comes from, and follows ExternalName Services to their targets.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use hickory_proto::op::{Query, ResponseCode};
use hickory_proto::rr::{Name, RData, RecordType};
use rand::seq::SliceRandom;

use crate::custom::Hosts;
use crate::forward::Forwarder;
use crate::wire::{Item, Reply};
use crate::zone::{Zone, address_reply, pointer_reply};

/// The longest chain of ExternalName Services that point to each other. A longer one is taken for a loop.
const MAX_ALIASES: usize = 8;

/// All sources of answers.
pub(crate) struct Resolver {
    pub zone: Zone,
    pub hosts: Hosts,
    pub forwarder: Arc<Forwarder>,
}

/// The result of a lookup that does not wait for an upstream server.
pub(crate) enum Resolution {
    Done(Reply),
    Forward(Pending),
}

/// A query that needs an upstream server.
pub(crate) struct Pending {
    forwarder: Arc<Forwarder>,
    query: Query,
    /// The CNAME records that led to it.
    aliases: Vec<Item>,
}

impl Pending {
    pub async fn finish(self) -> Reply {
        after_aliases(self.aliases, self.forwarder.forward(&self.query).await)
    }
}

impl Resolver {
    pub fn resolve(&self, query: &Query) -> Resolution {
        let record_type = query.query_type;
        let (mut target, mut aliases) = (None, Vec::new());
        while aliases.len() <= MAX_ALIASES {
            let name: &Name = target.as_ref().unwrap_or(&query.name);
            let Some(mut reply) = self.lookup_local(name, record_type) else {
                let query = Query::query(name.clone(), record_type);
                return match self.forwarder.cached(&query, Instant::now()) {
                    Some(reply) => Resolution::Done(after_aliases(aliases, reply)),
                    None => Resolution::Forward(Pending { forwarder: self.forwarder.clone(), query, aliases }),
                };
            };
            let next = match reply.answers.first() {
                Some(Item::Data(RData::CNAME(next))) if !matches!(record_type, RecordType::CNAME | RecordType::ANY) => Some(next.0.clone()),
                _ => None,
            };
            // Many clients use the first address only.
            if reply.answers.len() > 1 {
                reply.answers.shuffle(&mut rand::rng());
            }
            if target.is_some() {
                reply.answers = reply.answers.into_iter().map(|item| with_owner(item, name)).collect();
            }
            if next.is_none() {
                return Resolution::Done(after_aliases(aliases, reply));
            }
            aliases.append(&mut reply.answers);
            target = next;
        }
        Resolution::Done(Reply::empty(ResponseCode::ServFail))
    }

    fn lookup_local(&self, name: &Name, record_type: RecordType) -> Option<Reply> {
        self.zone.lookup(name, record_type).or_else(|| match reverse_address(name) {
            Some(address) => {
                let host = self.hosts.names.get(&address).map(|host| pointer_reply([host.clone()], record_type));
                host.or_else(|| self.zone.reverse(address, record_type))
            }
            None => Some(address_reply(self.hosts.addresses.get(name)?.iter().copied(), record_type)),
        })
    }
}

/// The address that a name in `in-addr.arpa` or `ip6.arpa` stands for.
fn reverse_address(name: &Name) -> Option<IpAddr> {
    let network = name.parse_arpa_name().ok()?;
    (network.prefix_len() == network.max_prefix_len()).then(|| network.addr())
}

fn with_owner(item: Item, owner: &Name) -> Item {
    match item {
        Item::Data(data) => Item::named(owner.clone(), data),
        other => other,
    }
}

/// The response code is that of the last name in the chain (RFC 6604).
fn after_aliases(mut aliases: Vec<Item>, mut reply: Reply) -> Reply {
    if aliases.is_empty() {
        return reply;
    }
    aliases.append(&mut reply.answers);
    Reply { authoritative: true, answers: aliases, ..reply }
}
