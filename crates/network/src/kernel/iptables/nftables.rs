//! What is cheaper to ask nftables over netlink than through `iptables-nft`: the names of chains, and whether anything has changed.

use std::io;

use tricorn_meta::IpFamily;

use super::ruleset::Table;
use crate::kernel::nfnetlink::{self, Request, Socket, Value, family_number};

const MAX_DUMP_ATTEMPTS: usize = 10;

// From linux/netfilter/nf_tables.h.
const SUBSYSTEM: u8 = 10;
const GET_CHAIN: u8 = 4;
const GET_GENERATION: u8 = 16;
const CHAIN_TABLE: u16 = 1;
const CHAIN_NAME: u16 = 3;
const CHAIN_POLICY: u16 = 5;
const CHAIN_USE: u16 = 6;
const GENERATION_ID: u16 = 1;
const POLICY_DROP: u32 = 0;

/// A chain of nftables.
pub(super) struct Chain {
    /// `None` in a table that iptables does not use.
    pub(super) table: Option<Table>,
    pub(super) name: String,
    /// The number of its rules, and of the jumps to it.
    pub(super) uses: usize,
    pub(super) drops_by_default: bool,
}

/// All chains of a family.
pub(super) async fn chains(family: IpFamily) -> io::Result<Vec<Chain>> {
    chains_of(family_number(family)).await
}

/// Like [`chains`], for any family of netfilter.
pub(super) async fn chains_of(family: u8) -> io::Result<Vec<Chain>> {
    let list = move |socket: &mut Socket| {
        for _ in 0..MAX_DUMP_ATTEMPTS {
            let mut chains = Vec::new();
            match socket.dump(&Request::new(SUBSYSTEM, GET_CHAIN, family), |chain| chains.extend(parse_chain(chain))) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                result => return result.map(|()| chains),
            }
        }
        Err(io::Error::other("another program keeps changing them"))
    };
    nfnetlink::with_socket(list).await
}

fn parse_chain(chain: Value<'_>) -> Option<Chain> {
    Some(Chain {
        table: Table::named(chain.get(CHAIN_TABLE)?.string()?),
        name: chain.get(CHAIN_NAME)?.string()?.to_owned(),
        uses: chain.get(CHAIN_USE).and_then(Value::u32).unwrap_or(0) as usize,
        drops_by_default: chain.get(CHAIN_POLICY).and_then(Value::u32) == Some(POLICY_DROP),
    })
}

/// A number that each transaction in this network namespace raises by one.
pub(super) async fn generation() -> Option<u32> {
    let get = |socket: &mut Socket| {
        let mut generation = None;
        socket.get(&Request::new(SUBSYSTEM, GET_GENERATION, 0), |reply| generation = reply.get(GENERATION_ID).and_then(Value::u32))?;
        Ok(generation)
    };
    nfnetlink::with_socket(get).await.ok()?
}
