//! The netlink messages for IP sets.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::net::IpAddr;

use ipnet::IpNet;
use nix::libc;
use tricorn_meta::IpFamily;

use super::{Entry, SetKind};
use crate::error::{Error, Result};
use crate::kernel::nfnetlink::{self, Request, Value, family_number};

/// A set starts with the kernel's smallest hash table, which grows with it.
const INITIAL_BUCKETS: u32 = 64;
/// Only a limit: it reserves no memory. The kernel's default of 65,536 is less than the pods of a large cluster.
const MAX_ENTRIES: u32 = 1 << 22;
/// An entry takes at most 64 bytes, and a message should fit a batch.
const ENTRIES_PER_MESSAGE: usize = 256;

// From linux/netfilter/ipset/ip_set.h.
const SUBSYSTEM: u8 = 6;
const PROTOCOL_VERSION: u8 = 6;
const CMD_CREATE: u8 = 2;
const CMD_DESTROY: u8 = 3;
const CMD_LIST: u8 = 7;
const CMD_ADD: u8 = 9;
const CMD_DEL: u8 = 10;
const ATTR_PROTOCOL: u16 = 1;
const ATTR_SETNAME: u16 = 2;
const ATTR_TYPENAME: u16 = 3;
const ATTR_REVISION: u16 = 4;
const ATTR_FAMILY: u16 = 5;
const ATTR_FLAGS: u16 = 6;
const ATTR_DATA: u16 = 7;
const ATTR_ADT: u16 = 8;
const ATTR_LINENO: u16 = 9;
const ATTR_IP: u16 = 1;
const ATTR_CIDR: u16 = 3;
const ATTR_PORT: u16 = 4;
const ATTR_PROTO: u16 = 7;
const ATTR_HASHSIZE: u16 = 18;
const ATTR_MAXELEM: u16 = 19;
const ATTR_ELEMENTS: u16 = 24;
const ATTR_IPADDR_IPV4: u16 = 1;
const ATTR_IPADDR_IPV6: u16 = 2;
const FLAG_LIST_HEADER: u32 = 1 << 2;
const ERR_FIND_TYPE: i32 = 4098;
const ERR_MAX_SETS: i32 = 4099;
const ERR_BUSY: i32 = 4100;
const ERR_HASH_FULL: i32 = 4352;

const KINDS: [SetKind; 3] = [SetKind::Address, SetKind::Network, SetKind::AddressPort];

pub(super) fn type_name(kind: SetKind) -> &'static str {
    match kind {
        SetKind::Address => "hash:ip",
        SetKind::Network => "hash:net",
        SetKind::AddressPort => "hash:ip,port",
    }
}

fn request(command: u8) -> Request {
    Request::new(SUBSYSTEM, command, family_number(IpFamily::V4)).bytes(ATTR_PROTOCOL, &[PROTOCOL_VERSION])
}

/// A request that changes a set. Adding an entry that is there, or deleting one that is not, succeeds.
pub(super) struct Change {
    operation: String,
    request: Request,
}

impl Change {
    pub(super) fn create(name: &str, kind: SetKind, family: IpFamily) -> Self {
        // Revision 1 of each type has all that is needed here, including SCTP ports.
        let request = request(CMD_CREATE)
            .string(ATTR_SETNAME, name)
            .string(ATTR_TYPENAME, type_name(kind))
            .bytes(ATTR_REVISION, &[1])
            .bytes(ATTR_FAMILY, &[family_number(family)])
            .nested(ATTR_DATA, |data| {
                data.big_endian(ATTR_HASHSIZE, &INITIAL_BUCKETS.to_be_bytes()).big_endian(ATTR_MAXELEM, &MAX_ENTRIES.to_be_bytes())
            });
        Self { operation: format!("create the IP set {name} of type {}", type_name(kind)), request }
    }

    pub(super) fn destroy(name: &str) -> Self {
        Self { operation: format!("destroy the IP set {name}"), request: request(CMD_DESTROY).string(ATTR_SETNAME, name) }
    }

    pub(super) fn add(name: &str, entries: &[Entry]) -> Vec<Self> {
        Self::with_entries(CMD_ADD, "add entries to", name, entries)
    }

    pub(super) fn delete(name: &str, entries: &[Entry]) -> Vec<Self> {
        Self::with_entries(CMD_DEL, "delete entries from", name, entries)
    }

    fn with_entries(command: u8, verb: &str, name: &str, entries: &[Entry]) -> Vec<Self> {
        let message = |entries: &[Entry]| {
            // The kernel wants a line number with a list of entries.
            let request = request(command)
                .string(ATTR_SETNAME, name)
                .big_endian(ATTR_LINENO, &[0; 4])
                .nested(ATTR_ADT, |list| entries.iter().fold(list, |list, entry| list.nested(ATTR_DATA, |data| write_entry(data, entry))));
            Self { operation: format!("{verb} the IP set {name}"), request }
        };
        entries.chunks(ENTRIES_PER_MESSAGE).map(message).collect()
    }
}

fn write_entry(data: Request, entry: &Entry) -> Request {
    let data = data.nested(ATTR_IP, |ip| match entry.address() {
        IpAddr::V4(address) => ip.big_endian(ATTR_IPADDR_IPV4, &address.octets()),
        IpAddr::V6(address) => ip.big_endian(ATTR_IPADDR_IPV6, &address.octets()),
    });
    match entry {
        Entry::Address(_) => data,
        Entry::Network(network) => data.bytes(ATTR_CIDR, &[network.prefix_len()]),
        Entry::AddressPort(_, protocol, port) => data.big_endian(ATTR_PORT, &port.to_be_bytes()).bytes(ATTR_PROTO, &[*protocol]),
    }
}

fn parse_entry(data: Value<'_>) -> Option<Entry> {
    let address = data.get(ATTR_IP)?.attributes().next()?.1.address()?;
    if let Some(port) = data.get(ATTR_PORT) {
        return Some(Entry::AddressPort(address, data.get(ATTR_PROTO)?.u8()?, port.u16()?));
    }
    let Some(prefix_length) = data.get(ATTR_CIDR) else { return Some(Entry::Address(address)) };
    IpNet::new(address, prefix_length.u8()?).ok().map(Entry::Network)
}

/// Sends changes in order, and returns the result of each.
pub(super) async fn execute(changes: Vec<Change>) -> Result<Vec<Result<()>>> {
    if changes.is_empty() {
        return Ok(Vec::new());
    }
    let send = move |socket: &mut nfnetlink::Socket| {
        let results = socket.execute(changes.iter().map(|change| &change.request))?;
        Ok(changes.into_iter().zip(results).map(|(change, result)| result.map_err(|source| error(change.operation, source))).collect())
    };
    nfnetlink::with_socket(send).await.map_err(|source| error("change IP sets".into(), source))
}

/// A set in the kernel, without its entries.
pub(super) struct Header {
    /// `None` for a type that is not used here.
    pub(super) kind: Option<SetKind>,
    pub(super) family: Option<IpFamily>,
    /// The number of entries, which old kernels do not report.
    pub(super) count: Option<usize>,
}

/// `None` for a message that only continues the entries of a set.
fn parse_header(message: Value<'_>) -> Option<Header> {
    let (name, family) = (message.get(ATTR_TYPENAME)?.string()?, message.get(ATTR_FAMILY)?.u8()?);
    Some(Header {
        kind: KINDS.into_iter().find(|kind| type_name(*kind) == name),
        family: IpFamily::ALL.into_iter().find(|known| family_number(*known) == family),
        count: message.get(ATTR_DATA).and_then(|data| data.get(ATTR_ELEMENTS)?.u32()).map(|count| count as usize),
    })
}

/// The kernel's sets whose names start with `prefix`.
pub(super) async fn headers(prefix: &str) -> Result<BTreeMap<String, Header>> {
    let prefix = prefix.to_owned();
    let list = move |socket: &mut nfnetlink::Socket| {
        let mut sets = BTreeMap::new();
        socket.dump(&request(CMD_LIST).big_endian(ATTR_FLAGS, &FLAG_LIST_HEADER.to_be_bytes()), |message| {
            let name = message.get(ATTR_SETNAME).and_then(Value::string).filter(|name| name.starts_with(&prefix));
            sets.extend(name.map(str::to_owned).zip(parse_header(message)));
        })?;
        Ok(sets)
    };
    nfnetlink::with_socket(list).await.map_err(|source| match source.raw_os_error() {
        // That is how nfnetlink answers for a subsystem that it does not have.
        Some(libc::EINVAL | libc::EPROTONOSUPPORT) => error("list IP sets".into(), unsupported()),
        _ => error("list IP sets".into(), source),
    })
}

/// Those of the named sets that exist, with their entries.
pub(super) async fn contents(names: Vec<String>) -> Result<BTreeMap<String, (Header, BTreeSet<Entry>)>> {
    if names.is_empty() {
        return Ok(BTreeMap::new());
    }
    let list = move |socket: &mut nfnetlink::Socket| {
        let mut sets = BTreeMap::new();
        for name in names {
            let (mut header, mut entries) = (None, BTreeSet::new());
            let listed = socket.dump(&request(CMD_LIST).string(ATTR_SETNAME, &name), |message| {
                header = header.take().or_else(|| parse_header(message));
                entries.extend(message.get(ATTR_ADT).into_iter().flat_map(Value::attributes).filter_map(|(_, data)| parse_entry(data)));
            });
            match listed {
                Err(error) if error.kind() != ErrorKind::NotFound => return Err(io::Error::other(format!("{name}: {error}"))),
                _ => sets.extend(header.map(|header| (name, (header, entries)))),
            }
        }
        Ok(sets)
    };
    nfnetlink::with_socket(list).await.map_err(|source| error("list the entries of IP sets".into(), source))
}

pub(super) fn in_use() -> io::Error {
    io::Error::new(ErrorKind::ResourceBusy, "an iptables rule still uses it")
}

fn unsupported() -> io::Error {
    io::Error::new(ErrorKind::Unsupported, "the kernel lacks support; it needs the modules ip_set, ip_set_hash_* and xt_set")
}

/// IP sets have error numbers of their own, which the C library cannot describe.
fn error(operation: String, source: io::Error) -> Error {
    let source = match source.raw_os_error() {
        Some(ERR_FIND_TYPE) => unsupported(),
        Some(ERR_MAX_SETS) => io::Error::other("the kernel has its maximum number of sets"),
        Some(ERR_BUSY) => in_use(),
        Some(ERR_HASH_FULL) => io::Error::other("the set is full"),
        _ => source,
    };
    Error::Io { operation, source }
}
