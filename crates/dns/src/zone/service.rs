//! The records at and below the name of one Service.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use hickory_proto::ProtoError;
use hickory_proto::rr::rdata::{CNAME, SRV};
use hickory_proto::rr::{Name, RData, RecordType};
use k8s_openapi::api::core::v1::{Service, ServiceSpec};
use k8s_openapi::api::discovery::v1::EndpointSlice;

use super::{address_data, address_reply, parse_dashed, wants};
use crate::wire::{Item, Reply};

/// More SRV records than fit into any reply. A Service could have millions: its ports times its endpoints.
const MAX_SRV_RECORDS: usize = 2048;

/// A Service and its EndpointSlices. Either may arrive first.
#[derive(Default)]
pub(super) struct ServiceEntry {
    pub service: Option<Arc<Service>>,
    pub slices: Vec<Arc<EndpointSlice>>,
}

/// A ready endpoint.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Endpoint<'a> {
    pub address: IpAddr,
    pub hostname: Option<&'a str>,
}

impl Endpoint<'_> {
    /// Its name below that of its Service: its hostname, or else its address with dashes.
    pub fn name(&self, service: &Name) -> Result<Name, ProtoError> {
        let label = self.hostname.map_or_else(|| self.address.to_string().replace(['.', ':'], "-"), str::to_owned);
        service.prepend_label(label.as_bytes())
    }
}

/// Which ports an SRV query asks for.
#[derive(Clone, Copy, Default)]
struct PortFilter<'a> {
    name: Option<&'a str>,
    protocol: Option<&'a str>,
}

impl PortFilter<'_> {
    fn number(&self, name: Option<&str>, protocol: Option<&str>, number: Option<i32>) -> Option<u16> {
        let matches = self.name.is_none_or(|wanted| name.is_some_and(|name| !name.is_empty() && name == wanted))
            && self.protocol.is_none_or(|wanted| wanted.eq_ignore_ascii_case(protocol.unwrap_or("TCP")));
        number.filter(|_| matches)?.try_into().ok()
    }
}

pub(super) fn cluster_ips(service: &Service) -> impl Iterator<Item = IpAddr> {
    let all = service.spec.iter().flat_map(|spec| spec.cluster_ips.as_deref().unwrap_or(spec.cluster_ip.as_slice()));
    all.filter_map(|address| address.parse().ok())
}

/// For a Service that publishes addresses which are not ready, the EndpointSlice controller marks all endpoints as ready.
pub(super) fn ready_endpoints(slice: &EndpointSlice) -> impl Iterator<Item = Endpoint<'_>> {
    let ready = slice.endpoints.iter().flatten().filter(|endpoint| endpoint.conditions.as_ref().and_then(|c| c.ready).unwrap_or(true));
    ready.filter_map(|endpoint| {
        let hostname = endpoint.hostname.as_deref().filter(|hostname| !hostname.is_empty());
        Some(Endpoint { address: endpoint.addresses.first()?.parse().ok()?, hostname })
    })
}

impl ServiceEntry {
    fn spec(&self) -> Option<&ServiceSpec> {
        self.service.as_ref()?.spec.as_ref()
    }

    pub fn is_headless(&self) -> bool {
        self.spec().is_some_and(|spec| spec.cluster_ip.as_deref() == Some("None"))
    }

    fn cluster_ips(&self) -> impl Iterator<Item = IpAddr> {
        self.service.iter().flat_map(|service| cluster_ips(service))
    }

    pub fn has_cluster_ip(&self, address: IpAddr) -> bool {
        self.cluster_ips().any(|own| own == address)
    }

    /// An endpoint comes twice while it moves between slices.
    pub fn endpoints(&self) -> impl Iterator<Item = Endpoint<'_>> {
        self.slices.iter().flat_map(|slice| ready_endpoints(slice))
    }

    /// The records of the name that has the labels `prefix` before the Service's. None if there is no such name.
    pub fn find(
        &self,
        prefix: &[&str],
        record_type: RecordType,
        own_name: impl FnOnce() -> Result<Name, ProtoError>,
    ) -> Result<Option<Reply>, ProtoError> {
        let Some(spec) = self.spec() else { return Ok(None) };
        if spec.type_.as_deref() == Some("ExternalName") {
            let ([], Some(target)) = (prefix, &spec.external_name) else { return Ok(None) };
            let target = Name::from_labels(target.split_terminator('.').map(str::as_bytes))?;
            return Ok(Some(Reply::with([RData::CNAME(CNAME(target))])));
        }
        let exists = |reply: Reply, keep: bool| (!reply.answers.is_empty()).then(|| if keep { reply } else { Reply::with([]) });
        Ok(match *prefix {
            [] if self.is_headless() && self.endpoints().next().is_none() => None,
            [] if record_type == RecordType::SRV => Some(self.srv(spec, PortFilter::default(), &own_name()?)),
            [] if self.is_headless() => self.endpoint_addresses(|_| true, record_type),
            [] => Some(address_reply(self.cluster_ips(), record_type)),
            [protocol] if let Some(protocol) = protocol.strip_prefix('_') => {
                exists(self.srv(spec, PortFilter { name: None, protocol: Some(protocol) }, &own_name()?), false)
            }
            [host] => {
                let address = parse_dashed(host);
                self.endpoint_addresses(|endpoint| endpoint.hostname == Some(host) || Some(endpoint.address) == address, record_type)
            }
            [port, protocol]
                if let Some(port) = port.strip_prefix('_')
                    && let Some(protocol) = protocol.strip_prefix('_') =>
            {
                let filter = PortFilter { name: Some(port), protocol: Some(protocol) };
                exists(self.srv(spec, filter, &own_name()?), wants(record_type, RecordType::SRV))
            }
            _ => None,
        })
    }

    fn endpoint_addresses(&self, select: impl Fn(&Endpoint<'_>) -> bool, record_type: RecordType) -> Option<Reply> {
        let mut addresses: Vec<IpAddr> = self.endpoints().filter(select).map(|endpoint| endpoint.address).collect();
        addresses.sort_unstable();
        addresses.dedup();
        (!addresses.is_empty()).then(|| address_reply(addresses, record_type))
    }

    /// SRV records, with the addresses of their targets.
    fn srv(&self, spec: &ServiceSpec, filter: PortFilter<'_>, own_name: &Name) -> Reply {
        let (mut records, mut addresses) = (BTreeSet::new(), BTreeSet::new());
        if self.is_headless() {
            let pairs = self.slices.iter().flat_map(|slice| {
                let ports = slice.ports.as_deref().unwrap_or_default();
                let mut numbers: Vec<u16> =
                    ports.iter().filter_map(|port| filter.number(port.name.as_deref(), port.protocol.as_deref(), port.port)).collect();
                // StatefulSets find their peers by this query, also through a Service without ports.
                if ports.is_empty() && filter.protocol.is_none() {
                    numbers.push(0);
                }
                numbers.into_iter().flat_map(|number| ready_endpoints(slice).map(move |endpoint| (endpoint, number)))
            });
            for (endpoint, number) in pairs.take(MAX_SRV_RECORDS) {
                let Ok(target) = endpoint.name(own_name) else { continue };
                records.insert((target.clone(), number));
                addresses.insert((target, endpoint.address));
            }
        } else {
            let ports = spec.ports.iter().flatten();
            let numbers = ports.filter_map(|port| filter.number(port.name.as_deref(), port.protocol.as_deref(), Some(port.port)));
            records.extend(numbers.take(MAX_SRV_RECORDS).map(|number| (own_name.clone(), number)));
            addresses.extend(self.cluster_ips().filter(|_| !records.is_empty()).map(|address| (own_name.clone(), address)));
        }
        let additionals = addresses.into_iter().map(|(target, address)| Item::named(target, address_data(address))).collect();
        Reply { additionals, ..Reply::with(records.into_iter().map(|(target, number)| RData::SRV(SRV::new(0, 100, number, target)))) }
    }
}
