//! The netlink protocol of netfilter, which IP sets, conntrack and nftables share: messages, attributes and a blocking socket.
//! The listing of sockets uses the same framing.

use std::io::{self, Read};
use std::net::IpAddr;
use std::time::Duration;

use nix::libc;
use socket2::{Domain, Protocol, Type};
use tricorn_meta::IpFamily;

const TIMEOUT: Duration = Duration::from_secs(30);
/// The kernel puts at most 32 KiB of a dump into one datagram.
const RECEIVE_BUFFER_BYTES: usize = 64 * 1024;
/// A batch must fit the socket's send buffer. Its replies, which repeat each failed request, must fit the receive buffer.
const BATCH_BYTES: usize = 32 * 1024;
const BATCH_MESSAGES: usize = 64;

/// `struct nlmsghdr`.
const HEADER_BYTES: usize = 16;
/// `struct nfgenmsg`, which follows it.
const FAMILY_HEADER_BYTES: usize = 4;
const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
const NLM_F_REQUEST: u16 = 0x1;
const NLM_F_ACK: u16 = 0x4;
const NLM_F_DUMP_INTR: u16 = 0x10;
const NLM_F_DUMP: u16 = 0x300;
const NLA_F_NESTED: u16 = 0x8000;
const NLA_F_NET_BYTEORDER: u16 = 0x4000;

/// The number of a family in netfilter: `NFPROTO_IPV4` or `NFPROTO_IPV6`.
pub(super) fn family_number(family: IpFamily) -> u8 {
    match family {
        IpFamily::V4 => 2,
        IpFamily::V6 => 10,
    }
}

/// A message to the kernel. The socket fills in its length and flags.
#[derive(Clone, Debug)]
pub(super) struct Request(Vec<u8>);

impl Request {
    pub(super) fn new(subsystem: u8, command: u8, family: u8) -> Self {
        Self::with_header(u16::from_be_bytes([subsystem, command]), [family, 0, 0, 0])
    }

    pub(super) fn with_header(kind: u16, family_header: [u8; FAMILY_HEADER_BYTES]) -> Self {
        let mut bytes = vec![0; HEADER_BYTES];
        bytes[4..6].copy_from_slice(&kind.to_ne_bytes());
        bytes.extend(family_header);
        Self(bytes)
    }

    pub(super) fn bytes(self, kind: u16, value: &[u8]) -> Self {
        self.attribute(kind, |request| request.copy(Value(value)))
    }

    /// Adds attributes of a reply as they are.
    pub(super) fn copy(mut self, attributes: Value<'_>) -> Self {
        self.0.extend_from_slice(attributes.0);
        self
    }

    pub(super) fn string(self, kind: u16, value: &str) -> Self {
        self.bytes(kind, &[value.as_bytes(), &[0]].concat())
    }

    /// Adds a value that is marked as being in network byte order.
    pub(super) fn big_endian(self, kind: u16, value: &[u8]) -> Self {
        self.bytes(kind | NLA_F_NET_BYTEORDER, value)
    }

    /// Adds an attribute that holds those which `fill` adds, 64 KiB at most.
    pub(super) fn nested(self, kind: u16, fill: impl FnOnce(Self) -> Self) -> Self {
        self.attribute(kind | NLA_F_NESTED, fill)
    }

    fn attribute(mut self, kind: u16, fill: impl FnOnce(Self) -> Self) -> Self {
        let start = self.0.len();
        self.0.extend_from_slice(&[0, 0]);
        self.0.extend_from_slice(&kind.to_ne_bytes());
        let Self(mut bytes) = fill(self);
        // The kernel refuses an attribute whose length is too short for its header.
        let length = u16::try_from(bytes.len() - start).unwrap_or(0);
        bytes[start..start + 2].copy_from_slice(&length.to_ne_bytes());
        bytes.resize(bytes.len().next_multiple_of(4), 0);
        Self(bytes)
    }

    fn write(&self, flags: u16, datagram: &mut Vec<u8>) {
        let start = datagram.len();
        datagram.extend_from_slice(&self.0);
        datagram[start..start + 4].copy_from_slice(&(self.0.len() as u32).to_ne_bytes());
        datagram[start + 6..start + 8].copy_from_slice(&(NLM_F_REQUEST | flags).to_ne_bytes());
    }
}

/// The value of an attribute in a reply, or all attributes of a reply.
#[derive(Clone, Copy, Debug)]
pub(super) struct Value<'a>(pub(super) &'a [u8]);

impl<'a> Value<'a> {
    /// The attributes that are nested in this one, with their types.
    pub(super) fn attributes(self) -> impl Iterator<Item = (u16, Value<'a>)> {
        let mut rest = self.0;
        std::iter::from_fn(move || {
            let length = usize::from(u16::from_ne_bytes(array(rest, 0)?));
            let kind = u16::from_ne_bytes(array(rest, 2)?) & !(NLA_F_NESTED | NLA_F_NET_BYTEORDER);
            let value = rest.get(4..length)?;
            rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
            Some((kind, Value(value)))
        })
    }

    pub(super) fn get(self, kind: u16) -> Option<Value<'a>> {
        self.attributes().find_map(|(found, value)| (found == kind).then_some(value))
    }

    pub(super) fn u8(self) -> Option<u8> {
        self.0.first().copied()
    }

    pub(super) fn u16(self) -> Option<u16> {
        array(self.0, 0).map(u16::from_be_bytes)
    }

    pub(super) fn u32(self) -> Option<u32> {
        array(self.0, 0).map(u32::from_be_bytes)
    }

    pub(super) fn string(self) -> Option<&'a str> {
        std::ffi::CStr::from_bytes_until_nul(self.0).ok()?.to_str().ok()
    }

    pub(super) fn address(self) -> Option<IpAddr> {
        array::<16>(self.0, 0).map(IpAddr::from).or_else(|| array::<4>(self.0, 0).map(IpAddr::from))
    }
}

fn array<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
}

/// Opens a socket in the caller's network namespace, and uses it on a thread that may block.
pub(super) async fn with_socket<T: Send + 'static>(work: impl FnOnce(&mut Socket) -> io::Result<T> + Send + 'static) -> io::Result<T> {
    let mut socket = Socket::open()?;
    tokio::task::spawn_blocking(move || work(&mut socket)).await.map_err(io::Error::other)?
}

/// A netlink socket.
pub(super) struct Socket {
    socket: socket2::Socket,
    buffer: Vec<u8>,
}

impl Socket {
    fn open() -> io::Result<Self> {
        Self::open_for(libc::NETLINK_NETFILTER)
    }

    pub(super) fn open_for(protocol: libc::c_int) -> io::Result<Self> {
        let socket = socket2::Socket::new(Domain::from(libc::AF_NETLINK), Type::RAW, Some(Protocol::from(protocol)))?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        Ok(Self { socket, buffer: vec![0; RECEIVE_BUFFER_BYTES] })
    }

    /// Sends a request for one object, and passes the attributes of the reply to `each`.
    pub(super) fn get(&mut self, request: &Request, each: impl FnMut(Value<'_>)) -> io::Result<()> {
        self.query(request, NLM_F_ACK, each)
    }

    /// Like [`Socket::get`], for a list. Fails with [`io::ErrorKind::Interrupted`] if the kernel says that the list changed meanwhile.
    pub(super) fn dump(&mut self, request: &Request, each: impl FnMut(Value<'_>)) -> io::Result<()> {
        self.query(request, NLM_F_DUMP, each)
    }

    fn query(&mut self, request: &Request, flags: u16, each: impl FnMut(Value<'_>)) -> io::Result<()> {
        let mut datagram = Vec::new();
        request.write(flags, &mut datagram);
        self.exchange(&datagram, 1, each)?.into_iter().collect()
    }

    /// Sends requests in batches, and returns the result of each. A request that fails does not stop the others.
    pub(super) fn execute<'a>(&mut self, requests: impl IntoIterator<Item = &'a Request>) -> io::Result<Vec<io::Result<()>>> {
        let mut requests = requests.into_iter().peekable();
        let mut results = Vec::new();
        while requests.peek().is_some() {
            let (mut datagram, mut count) = (Vec::new(), 0);
            while let Some(request) = requests.next_if(|_| count < BATCH_MESSAGES && datagram.len() < BATCH_BYTES) {
                request.write(NLM_F_ACK, &mut datagram);
                count += 1;
            }
            results.extend(self.exchange(&datagram, count, |_| {})?);
        }
        Ok(results)
    }

    /// Sends a datagram of `count` requests, and reads until the kernel, which handles them in order, has finished each.
    fn exchange(&mut self, datagram: &[u8], count: usize, mut each: impl FnMut(Value<'_>)) -> io::Result<Vec<io::Result<()>>> {
        self.socket.send(datagram)?;
        let (mut results, mut interrupted) = (Vec::with_capacity(count), false);
        while results.len() < count {
            let length = match self.socket.read(&mut self.buffer) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                result => result?,
            };
            let mut rest = &self.buffer[..length];
            while !rest.is_empty() {
                let (kind, flags, payload) = next_message(&mut rest).ok_or_else(|| io::Error::other("truncated netlink message"))?;
                interrupted |= flags & NLM_F_DUMP_INTR != 0;
                if kind == NLMSG_ERROR || kind == NLMSG_DONE {
                    results.push(match array(payload, 0).map_or(0, i32::from_ne_bytes) {
                        code @ ..0 => Err(io::Error::from_raw_os_error(-code)),
                        _ if interrupted => Err(io::ErrorKind::Interrupted.into()),
                        _ => Ok(()),
                    });
                } else if let Some(attributes) = payload.get(FAMILY_HEADER_BYTES..) {
                    each(Value(attributes));
                }
            }
        }
        Ok(results)
    }
}

/// Takes the first message off a datagram: its type, flags and payload.
fn next_message<'a>(datagram: &mut &'a [u8]) -> Option<(u16, u16, &'a [u8])> {
    let bytes: &'a [u8] = datagram;
    let length = u32::from_ne_bytes(array(bytes, 0)?) as usize;
    let payload = bytes.get(HEADER_BYTES..length)?;
    *datagram = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
    Some((u16::from_ne_bytes(array(bytes, 4)?), u16::from_ne_bytes(array(bytes, 6)?), payload))
}
