//! iptables rules in either back end, shared by several owners: the proxy, the pod network, NetworkPolicy and the load balancer.
//!
//! Each owner has chains of its own, and jumps to them from the built-in chains. An [`Applier`] keeps them in the kernel.

mod applier;
mod backend;
pub mod ebtables;
mod jumps;
mod listing;
mod namespace;
mod nftables;
mod ruleset;
mod script;
#[cfg(test)]
mod tests;

use tricorn_meta::IpFamily;

pub use self::applier::Applier;
pub use self::backend::Backend;
use self::backend::Tools;
pub use self::jumps::{Jump, Owner, Position};
use self::namespace::Namespace;
pub use self::ruleset::{Ruleset, Table, comment, hashed_name};
use crate::error::Result;

/// Removes the chains of `owner` and the jumps to them from both back ends. Needs no program where there are none.
pub async fn cleanup(family: IpFamily, owner: &Owner) -> Result<()> {
    for backend in Backend::ALL {
        if backend.survey(family).await.chains.iter().any(|(_, chain)| (owner.owns)(chain)) {
            Applier::with_backend(family, *owner, backend).commit().await?;
        }
    }
    Ok(())
}

/// Like [`cleanup`], for an owner whose chains have the same names as another program's. Only a back end in which a rule of `chain`
/// contains `marker` is cleaned.
pub async fn cleanup_marked(family: IpFamily, owner: &Owner, table: Table, chain: &str, marker: &str) -> Result<()> {
    for backend in Backend::ALL {
        if backend.survey(family).await.chains.contains(&(table, chain.to_owned()))
            && Tools::new(backend, family).await.list(table, &[chain]).await?.contains(marker)
        {
            Applier::with_backend(family, *owner, backend).commit().await?;
        }
    }
    Ok(())
}

/// The rules of a chain, as the kernel prints them, with the number of packets that each has matched since it was written.
pub async fn packet_counts(family: IpFamily, table: Table, chain: &str) -> Result<Vec<(String, u64)>> {
    let tools = Tools::new(Namespace::current()?.backend().await?, family).await;
    let text = tools.list_with_counters(table, chain).await?;
    let rules = text.lines().filter_map(|line| Some(line.strip_prefix("-A ")?.split_once(' ')?.1));
    Ok(rules.filter_map(ruleset::split_packet_count).collect())
}
