//! The cluster's names, by the Kubernetes DNS specification.
//!
//! The zone holds the informers' own objects and indexes them, so it takes little memory of its own, and a change to a Service or an
//! EndpointSlice touches only that object's entries. Records are made when they are asked for.

mod service;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use ahash::AHashMap;
use hickory_proto::ProtoError;
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::rdata::{NS, PTR, SOA, TXT};
use hickory_proto::rr::{Name, RData, Record, RecordType};
use hickory_proto::serialize::binary::{BinEncodable, BinEncoder, NameEncoding};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::ObjectMeta;

use crate::wire::{Item, Reply, TTL_SECONDS};
use service::{ServiceEntry, cluster_ips, ready_endpoints};

/// The version of the specification that is implemented.
const SPECIFICATION_VERSION: &str = "1.1.0";
const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";
/// The most labels that a name has before the cluster domain: `_port._protocol.service.namespace.svc`.
const MAX_LABELS: usize = 5;

/// `service.namespace`.
type Key = Arc<str>;

/// The Services and EndpointSlices of the cluster, indexed by name and by address.
pub(crate) struct Zone {
    origin: Name,
    soa: SOA,
    /// The SOA record as it ends every negative answer. Most answers are negative, because of search paths.
    encoded_soa: Item,
    own_address: IpAddr,
    /// The pod and Service ranges, whose reverse names are never forwarded.
    ranges: Vec<IpNet>,
    synced: bool,
    services: AHashMap<Key, ServiceEntry>,
    /// How many Services each namespace has.
    namespaces: BTreeMap<Box<str>, usize>,
    /// How often a Service and its slices mention an address.
    addresses: BTreeMap<(IpAddr, Key), usize>,
}

impl Zone {
    /// An empty zone, which answers SERVFAIL until [`Zone::set_synced`].
    pub fn new(origin: Name, own_address: IpAddr, ranges: Vec<IpNet>) -> Result<Self, ProtoError> {
        let soa = SOA::new(below(&origin, &["ns", "dns"])?, below(&origin, &["hostmaster"])?, 1, 7200, 1800, 86400, TTL_SECONDS);
        // Records could not be encoded in advance if they pointed into their own packet.
        let mut bytes = Vec::new();
        let mut encoder = BinEncoder::new(&mut bytes);
        encoder.set_name_encoding(NameEncoding::Uncompressed);
        Record::from_rdata(origin.clone(), TTL_SECONDS, RData::SOA(soa.clone())).emit(&mut encoder)?;
        Ok(Self {
            origin,
            soa,
            encoded_soa: Item::Encoded(bytes.into()),
            own_address,
            ranges,
            synced: false,
            services: AHashMap::new(),
            namespaces: BTreeMap::new(),
            addresses: BTreeMap::new(),
        })
    }

    /// Says that the zone has every object now.
    pub fn set_synced(&mut self) {
        self.synced = true;
    }

    /// The Service that has `address` as its cluster IP, as `service.namespace`.
    pub fn service_at(&self, address: IpAddr) -> Option<Key> {
        self.mentions(address).find(|(_, entry)| entry.has_cluster_ip(address)).map(|(key, _)| key.clone())
    }

    /// Adds or replaces a Service, or with `present` false removes it.
    pub fn set_service(&mut self, service: &Arc<Service>, present: bool) {
        let Some(key) = self.key(&service.metadata, service.metadata.name.as_ref()) else { return };
        let new = present.then(|| service.clone());
        let old = self.change(&key, |entry| std::mem::replace(&mut entry.service, new.clone()));
        let namespace = service.metadata.namespace.as_deref().unwrap_or_default();
        for (version, added) in [(new, true), (old, false)] {
            let Some(version) = version else { continue };
            self.index(&key, cluster_ips(&version), added);
            count(&mut self.namespaces, namespace.into(), added);
        }
    }

    /// The same for an EndpointSlice, among those of the Service that its label names.
    pub fn set_slice(&mut self, slice: &Arc<EndpointSlice>, present: bool) {
        let service = slice.metadata.labels.as_ref().and_then(|labels| labels.get(SERVICE_NAME_LABEL));
        let Some(key) = self.key(&slice.metadata, service) else { return };
        let new = present.then(|| slice.clone());
        let old = self.change(&key, |entry| {
            let old = entry.slices.extract_if(.., |known| known.metadata.name == slice.metadata.name).next();
            // Most Services have one slice.
            entry.slices.reserve_exact(present.into());
            entry.slices.extend(new.clone());
            old
        });
        for (version, added) in [(new, true), (old, false)] {
            self.index(&key, version.iter().flat_map(|slice| ready_endpoints(slice)).map(|endpoint| endpoint.address), added);
        }
    }

    /// The key of a Service, sharing the memory of the one that is stored.
    fn key(&self, metadata: &ObjectMeta, service: Option<&String>) -> Option<Key> {
        let key = format!("{}.{}", service?, metadata.namespace.as_ref()?);
        Some(self.services.get_key_value(key.as_str()).map_or_else(|| key.as_str().into(), |(known, _)| known.clone()))
    }

    fn change<T>(&mut self, key: &Key, change: impl FnOnce(&mut ServiceEntry) -> T) -> T {
        let entry = self.services.entry(key.clone()).or_default();
        let result = change(entry);
        if entry.service.is_none() && entry.slices.is_empty() {
            self.services.remove(key);
        }
        result
    }

    fn index(&mut self, key: &Key, addresses: impl Iterator<Item = IpAddr>, added: bool) {
        addresses.for_each(|address| count(&mut self.addresses, (address, key.clone()), added));
    }

    fn mentions(&self, address: IpAddr) -> impl Iterator<Item = (&Key, &ServiceEntry)> {
        let keys = self.addresses.range((address, Key::default())..).take_while(move |((known, _), _)| *known == address);
        keys.filter_map(|((_, key), _)| self.services.get_key_value(key))
    }

    /// The answer for a name in the cluster domain, and None for any other name. An ExternalName Service gives only its CNAME record.
    pub fn lookup(&self, name: &Name, record_type: RecordType) -> Option<Reply> {
        let depth = depth_below(&self.origin, name)?;
        if !self.synced {
            return Some(Reply::empty(ResponseCode::ServFail));
        }
        let mut text = [0; Name::MAX_LENGTH];
        let found = relative_name(name, depth, &mut text).map_or(Ok(None), |relative| self.find(relative, record_type));
        let mut reply = match found {
            Ok(Some(reply)) => reply,
            Ok(None) => Reply { code: ResponseCode::NXDomain, ..Reply::with([]) },
            // A name in the answer is too long for DNS.
            Err(_) => return Some(Reply::empty(ResponseCode::ServFail)),
        };
        if reply.answers.is_empty() {
            reply.authority = Some(self.encoded_soa.clone());
        }
        Some(reply)
    }

    /// The records of a name without the cluster domain. None if the name does not exist; a name with others below it does (RFC 8020).
    fn find(&self, relative: &str, record_type: RecordType) -> Result<Option<Reply>, ProtoError> {
        let mut labels = [""; MAX_LABELS];
        let depth = labels.iter_mut().zip(relative.split_terminator('.')).map(|(slot, label)| *slot = label).count();
        let only = |data: RData| Some(Reply::with([data].into_iter().filter(|data| wants(record_type, data.record_type()))));
        Ok(match labels[..depth] {
            [] if record_type == RecordType::NS => only(RData::NS(NS(self.soa.mname.clone()))),
            [] => only(RData::SOA(self.soa.clone())),
            ["dns-version"] => only(RData::TXT(TXT::try_from(SPECIFICATION_VERSION.to_owned()).map_err(|error| error.to_string())?)),
            ["ns", "dns"] => only(address_data(self.own_address)),
            ["svc" | "pod" | "dns"] | [_, "pod"] => Some(Reply::with([])),
            [address, _, "pod"] => parse_dashed(address).and_then(|address| only(address_data(address))),
            [namespace, "svc"] => self.namespaces.contains_key(namespace).then(|| Reply::with([])),
            [ref prefix @ .., service, namespace, "svc"] => {
                let end = relative.len() - ".svc".len();
                let key = &relative[end - namespace.len() - 1 - service.len()..end];
                let Some(entry) = self.services.get(key) else { return Ok(None) };
                entry.find(prefix, record_type, || self.service_name(key))?
            }
            _ => None,
        })
    }

    fn service_name(&self, key: &str) -> Result<Name, ProtoError> {
        Name::from_labels(key.split('.').chain(["svc"]).map(str::as_bytes))?.append_name(&self.origin)
    }

    /// The answer for the reverse name of `address`, and None if that is no address of the cluster.
    pub fn reverse(&self, address: IpAddr, record_type: RecordType) -> Option<Reply> {
        let in_range = self.ranges.iter().any(|range| range.contains(&address));
        if !self.synced {
            return in_range.then(|| Reply::empty(ResponseCode::ServFail));
        }
        let names = self.reverse_names(address);
        if names.is_empty() {
            return in_range.then(|| Reply { code: ResponseCode::NXDomain, ..Reply::with([]) });
        }
        Some(pointer_reply(names, record_type))
    }

    /// A Service's name for its cluster IP. For a pod, its names in headless Services: only those with its hostname if there are any,
    /// since programs take the first name for their own.
    fn reverse_names(&self, address: IpAddr) -> Vec<Name> {
        if let Some(key) = self.service_at(address) {
            return self.service_name(&key).into_iter().collect();
        }
        let headless = self.mentions(address).filter(|(_, entry)| entry.is_headless());
        let mut found: Vec<_> =
            headless.filter_map(|(key, entry)| Some((key, entry.endpoints().find(|endpoint| endpoint.address == address)?))).collect();
        if found.iter().any(|(_, endpoint)| endpoint.hostname.is_some()) {
            found.retain(|(_, endpoint)| endpoint.hostname.is_some());
        }
        if found.is_empty() && address == self.own_address {
            return vec![self.soa.mname.clone()];
        }
        found.into_iter().filter_map(|(key, endpoint)| endpoint.name(&self.service_name(key).ok()?).ok()).collect()
    }
}

/// Counts up or down. A key whose count is zero is removed.
fn count<K: Ord>(counts: &mut BTreeMap<K, usize>, key: K, up: bool) {
    match counts.remove(&key).unwrap_or(0) {
        count if up => _ = counts.insert(key, count + 1),
        count @ 2.. => _ = counts.insert(key, count - 1),
        _ => {}
    }
}

/// How many labels `name` has before `origin`. None if it is not at or below `origin`. Unlike [`Name::zone_of`], this does not allocate.
pub(crate) fn depth_below(origin: &Name, name: &Name) -> Option<usize> {
    let depth = name.iter().len().checked_sub(origin.iter().len())?;
    name.iter().rev().zip(origin.iter().rev()).all(|(label, wanted)| label.eq_ignore_ascii_case(wanted)).then_some(depth)
}

/// The first `depth` labels in lower case with dots between them, written into `text`. None if no cluster name can look like that.
fn relative_name<'a>(name: &Name, depth: usize, text: &'a mut [u8]) -> Option<&'a str> {
    if depth > MAX_LABELS {
        return None;
    }
    let mut length = 0;
    for label in name.iter().take(depth) {
        if label.contains(&b'.') {
            return None;
        }
        text.get_mut(length..length + label.len())?.copy_from_slice(label);
        *text.get_mut(length + label.len())? = b'.';
        length += label.len() + 1;
    }
    let relative = &mut text[..length.saturating_sub(1)];
    relative.make_ascii_lowercase();
    str::from_utf8(relative).ok()
}

fn below(origin: &Name, labels: &[&str]) -> Result<Name, ProtoError> {
    Name::from_labels(labels.iter().map(|label| label.as_bytes()))?.append_name(origin)
}

/// An address with dashes for its dots or colons.
fn parse_dashed(label: &str) -> Option<IpAddr> {
    let v4 = label.replace('-', ".").parse::<Ipv4Addr>().map(IpAddr::V4);
    v4.or_else(|_| label.replace('-', ":").parse::<Ipv6Addr>().map(IpAddr::V6)).ok()
}

fn wants(asked: RecordType, present: RecordType) -> bool {
    asked == present || asked == RecordType::ANY
}

fn address_data(address: IpAddr) -> RData {
    match address {
        IpAddr::V4(address) => RData::A(address.into()),
        IpAddr::V6(address) => RData::AAAA(address.into()),
    }
}

/// The reply for a name that has these addresses.
pub(crate) fn address_reply(addresses: impl IntoIterator<Item = IpAddr>, record_type: RecordType) -> Reply {
    Reply::with(addresses.into_iter().map(address_data).filter(|data| wants(record_type, data.record_type())))
}

/// The reply for a reverse name that points to these names.
pub(crate) fn pointer_reply(names: impl IntoIterator<Item = Name>, record_type: RecordType) -> Reply {
    Reply::with(names.into_iter().filter(|_| wants(record_type, RecordType::PTR)).map(|name| RData::PTR(PTR(name))))
}
