//! The cluster DNS address on the node's loopback link, which every kernel has. Pods reach it through their gateway, without NAT.

use std::io;
use std::net::IpAddr;

use rtnetlink::packet_route::address::{AddressFlags, AddressMessage, AddressScope};
use rtnetlink::{AddressHandle, AddressMessageBuilder};

/// The loopback link has this index in every network namespace.
const LOOPBACK_INDEX: u32 = 1;
/// The lifetime of an address that never expires.
const FOREVER: u32 = u32::MAX;

/// Puts `address` on the loopback link, unless it is there.
pub(crate) async fn add_address(address: IpAddr) -> io::Result<()> {
    request(|addresses| addresses.add(message(address)).execute(), libc::EEXIST).await
}

/// Takes `address` off the loopback link, if it is there.
pub(crate) async fn remove_address(address: IpAddr) -> io::Result<()> {
    request(|addresses| addresses.del(message(address)).execute(), libc::EADDRNOTAVAIL).await
}

/// The kernel must not pick the address as the source of a packet that leaves the node. In IPv4, host scope sees to that. IPv6 derives the
/// scope from the address, so there it is marked as deprecated, which makes it the last choice.
fn message(address: IpAddr) -> AddressMessage {
    let prefix_bits = ipnet::IpNet::from(address).prefix_len();
    let builder = AddressMessageBuilder::<IpAddr>::new().ifindex(LOOPBACK_INDEX).address(address, prefix_bits);
    match address {
        IpAddr::V4(_) => builder.scope(AddressScope::Host).build(),
        IpAddr::V6(_) => builder.flags(AddressFlags::NoDad).lifetimes(0, FOREVER).build(),
    }
}

/// Makes one netlink request, for which the error number `already_done` is a success.
async fn request<F>(request: impl FnOnce(AddressHandle) -> F, already_done: i32) -> io::Result<()>
where
    F: Future<Output = Result<(), rtnetlink::Error>>,
{
    let (connection, handle, _) = rtnetlink::new_connection()?;
    let result = tokio::select! {
        result = request(handle.address()) => result,
        _ = connection => return Err(io::Error::other("the netlink connection closed")),
    };
    match result {
        Ok(()) => Ok(()),
        Err(rtnetlink::Error::NetlinkError(error)) if error.to_io().raw_os_error() == Some(already_done) => Ok(()),
        Err(rtnetlink::Error::NetlinkError(error)) => Err(error.to_io()),
        Err(error) => Err(io::Error::other(error)),
    }
}
