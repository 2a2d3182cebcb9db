//! Kubernetes' functions for IP addresses and CIDRs. They refuse the forms that programs read differently: leading zeros, zones and
//! IPv4-mapped IPv6 addresses.

use std::net::{IpAddr, Ipv4Addr};

use ipnet::IpNet;
use tricorn_meta::field::quote;

use super::cost::{self, costing};
use crate::estimate::{TRAVERSAL_COST, scale};
use crate::formats::address::{parse_address, parse_prefix};
use crate::{Error, Estimate, Opaque, Overload, Run, Type, Value};

pub(super) const IP_TYPE: &str = "net.IP";
pub(super) const CIDR_TYPE: &str = "net.CIDR";
const IP: Type = Type::Opaque(IP_TYPE);
const CIDR: Type = Type::Opaque(CIDR_TYPE);

/// The estimated costs of `containsIP` and `containsCIDR`, apart from parsing, for the shortest and the longest address.
const CONTAINS_IP: Estimate = Estimate::new(1, 4);
const CONTAINS_CIDR: Estimate = Estimate::new(3, 7);

impl Opaque for IpAddr {
    fn type_name(&self) -> &'static str {
        IP_TYPE
    }

    fn equals(&self, other: &Value<'_>) -> Result<bool, Error> {
        Ok(self == other.downcast::<Self>()?)
    }

    fn size(&self) -> u64 {
        if self.is_ipv4() { 4 } else { 16 }
    }
}

impl Opaque for IpNet {
    fn type_name(&self) -> &'static str {
        CIDR_TYPE
    }

    fn equals(&self, other: &Value<'_>) -> Result<bool, Error> {
        Ok(self == other.downcast::<Self>()?)
    }

    fn size(&self) -> u64 {
        self.prefix_len().div_ceil(8).into()
    }
}

pub(super) fn overloads() -> Vec<Overload> {
    let parser = |name, result, run: Run| cost::parses_argument(Overload::global(name, [Type::String], result, run));
    let test = |name, run: Run| Overload::member(name, [IP], Type::Bool, run);
    let contains_ip =
        |param, run: Run| Overload::member("containsIP", [CIDR, param], Type::Bool, run).cost(|args, _| contains_ip_cost(args));
    let contains_cidr =
        |param, run: Run| Overload::member("containsCIDR", [CIDR, param], Type::Bool, run).cost(|args, _| contains_cidr_cost(args));
    vec![
        parser("ip", IP, |args| Ok(Value::opaque(parse_ip(&args[0])?))),
        parser("isIP", Type::Bool, |args| Ok(parse_ip(&args[0]).is_ok().into())),
        Overload::global("ip.isCanonical", [Type::String], Type::Bool, |args| {
            Ok((parse_ip(&args[0])?.to_string() == args[0].as_str()?).into())
        })
        .estimate(|call| costing(cost::first_size(call)?.scale(2.0 * TRAVERSAL_COST)))
        .cost(cost::two_passes),
        Overload::member("family", [IP], Type::Int, |args| Ok(Value::Int(if ip(&args[0])?.is_ipv4() { 4 } else { 6 }))),
        test("isUnspecified", |args| Ok(ip(&args[0])?.is_unspecified().into())),
        test("isLoopback", |args| Ok(ip(&args[0])?.is_loopback().into())),
        test("isLinkLocalMulticast", |args| Ok(is_link_local_multicast(ip(&args[0])?).into())),
        test("isLinkLocalUnicast", |args| Ok(is_link_local_unicast(ip(&args[0])?).into())),
        test("isGlobalUnicast", |args| Ok(is_global_unicast(ip(&args[0])?).into())),
        Overload::global("string", [IP], Type::String, |args| Ok(ip(&args[0])?.to_string().into())),
        parser("cidr", CIDR, |args| Ok(Value::opaque(parse_cidr(&args[0])?))),
        parser("isCIDR", Type::Bool, |args| Ok(parse_cidr(&args[0]).is_ok().into())),
        // Upstream loses the parse error here.
        contains_ip(Type::String, |args| Ok(cidr(&args[0])?.contains(&parse_ip(&args[1]).map_err(|_| Error::no_such_overload())?).into()))
            .estimate(|call| costing(CONTAINS_IP + call.args.first()?.size().scale(TRAVERSAL_COST)))
            .cost_if_resolved(|args, _| contains_ip_cost(args) + scale(args[1].size(), TRAVERSAL_COST)),
        contains_ip(IP, |args| Ok(cidr(&args[0])?.contains(&ip(&args[1])?).into())).estimate(|_| costing(CONTAINS_IP)),
        contains_cidr(Type::String, |args| Ok(cidr(&args[0])?.contains(&parse_cidr(&args[1])?).into()))
            .estimate(|call| costing(CONTAINS_CIDR + call.args.first()?.size().scale(TRAVERSAL_COST)))
            .cost_if_resolved(|args, _| contains_cidr_cost(args) + scale(args[1].size(), TRAVERSAL_COST)),
        contains_cidr(CIDR, |args| Ok(cidr(&args[0])?.contains(&cidr(&args[1])?).into())).estimate(|_| costing(CONTAINS_CIDR)),
        Overload::member("ip", [CIDR], IP, |args| Ok(Value::opaque(cidr(&args[0])?.addr()))),
        Overload::member("prefixLength", [CIDR], Type::Int, |args| Ok(Value::Int(cidr(&args[0])?.prefix_len().into()))),
        Overload::member("masked", [CIDR], CIDR, |args| Ok(Value::opaque(cidr(&args[0])?.trunc()))),
        Overload::global("string", [CIDR], Type::String, |args| Ok(cidr(&args[0])?.to_string().into())),
    ]
}

fn ip(value: &Value<'_>) -> Result<IpAddr, Error> {
    value.downcast().copied()
}

fn cidr(value: &Value<'_>) -> Result<IpNet, Error> {
    value.downcast().copied()
}

fn contains_ip_cost(args: &[Value<'_>]) -> u64 {
    scale(2 * args[0].size(), TRAVERSAL_COST)
}

fn contains_cidr_cost(args: &[Value<'_>]) -> u64 {
    contains_ip_cost(args) + scale(args[0].size(), TRAVERSAL_COST) + 1
}

fn refuse_mapped(ip: IpAddr, text: &str) -> Result<(), String> {
    if ip.to_canonical() == ip { Ok(()) } else { Err(format!("IPv4-mapped IPv6 address {} is not allowed", quote(text))) }
}

fn parse_ip(text: &Value<'_>) -> Result<IpAddr, Error> {
    let text = text.as_str()?;
    let ip = match parse_address(text) {
        Err(problem) => Err(format!("IP Address {} parse error during conversion from string: {problem}", quote(text))),
        Ok(address) if address.has_zone => Err(format!("IP address {} with zone value is not allowed", quote(text))),
        Ok(address) => refuse_mapped(address.ip, text).map(|()| address.ip),
    };
    ip.map_err(Error::new)
}

/// A syntax error has its preamble twice, as upstream's does.
fn parse_cidr(text: &Value<'_>) -> Result<IpNet, Error> {
    let failure = |problem: String| format!("network address parse error during conversion from string: {problem}");
    let text = text.as_str()?;
    let cidr = parse_prefix(text).map_err(failure).and_then(|cidr| refuse_mapped(cidr.addr(), text).map(|()| cidr));
    cidr.map_err(|problem| Error::new(failure(problem)))
}

fn is_link_local_multicast(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => matches!(ip.octets(), [224, 0, 0, _]),
        IpAddr::V6(ip) => ip.segments()[0] & 0xff0f == 0xff02,
    }
}

fn is_link_local_unicast(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    }
}

/// Private addresses count as global.
fn is_global_unicast(ip: IpAddr) -> bool {
    !(ip.is_unspecified() || ip.is_loopback() || ip.is_multicast() || is_link_local_unicast(ip) || ip == Ipv4Addr::BROADCAST)
}
