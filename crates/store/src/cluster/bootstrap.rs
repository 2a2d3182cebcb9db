//! Bootstrap: determines a member's identity when it starts, by founding a cluster or joining one.

use crate::config::{Bootstrap, InitialMember, StoreConfig};
use crate::data_dir::identity::{FORMAT, Identity};
use crate::data_dir::peers_file::{PEERS_FILE, write_peers};
use crate::engine::Disk;
use crate::error::{Error, Result};
use crate::raft::errors::describe_fatal;
use crate::raft::node::RaftNode;
use crate::transport::link::{Lane, Transport};
use crate::types::members::{check_urls, random_id};
use crate::types::{Member, member_of};
use futures::future::join_all;
use openraft::errors::RaftError;
use ring::digest::{Context, SHA256};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tricorn_proto::peer;

/// How long a joining member waits to appear in the cluster's membership.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout of a status request to another member.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// The initial membership, if this member takes part in bootstrapping the cluster.
type InitialMembers = Option<BTreeMap<u64, Member>>;

fn hashed(parts: &[&str]) -> u64 {
    let mut digest = Context::new(&SHA256);
    for part in parts {
        digest.update(&(part.len() as u64).to_be_bytes());
        digest.update(part.as_bytes());
    }
    let bytes = digest.finish();
    let mut head = [0; 8];
    head.copy_from_slice(&bytes.as_ref()[..8]);
    // Some clients treat ids as signed numbers.
    (u64::from_be_bytes(head) >> 1).max(1)
}

/// The id of an initial member. All initial members compute the same one.
pub(crate) fn initial_member_id(member: &InitialMember, token: &str) -> u64 {
    let mut parts = vec![token, member.name.as_str()];
    let mut urls: Vec<&str> = member.peer_urls.iter().map(String::as_str).collect();
    urls.sort_unstable();
    parts.extend(urls);
    hashed(&parts)
}

/// The id of a new cluster. All initial members compute the same one.
pub(crate) fn initial_cluster_id(ids: impl Iterator<Item = u64>, token: &str) -> u64 {
    let mut ids: Vec<String> = ids.map(|id| format!("{id:x}")).collect();
    ids.sort_unstable();
    let mut parts = vec![token];
    parts.extend(ids.iter().map(String::as_str));
    hashed(&parts)
}

/// Returns this member's identity, and the initial membership if it still has to bootstrap a cluster. As in etcd, an existing data
/// directory takes precedence over the bootstrap configuration.
pub(crate) async fn identify(
    known: Option<Identity>,
    config: &StoreConfig,
    disk: &dyn Disk,
    transport: &dyn Transport,
) -> Result<(Identity, InitialMembers)> {
    let identity = match known {
        Some(known) if known.name == config.name => known,
        known => {
            let identity = match known {
                Some(known) => Identity { name: config.name.clone(), ..known },
                None => config.cancel_start.run_until_cancelled(new_identity(config, disk, transport)).await.ok_or(Error::Stopped)??,
            };
            identity.write(disk)?;
            identity
        }
    };
    let initial_members = if identity.has_log { None } else { initial_members(config, identity.member_id) };
    Ok((identity, initial_members))
}

/// The initial membership, unless this member joins or takes over an existing cluster.
fn initial_members(config: &StoreConfig, me: u64) -> InitialMembers {
    match &config.bootstrap {
        Bootstrap::Alone => {
            let alone = Member { name: config.name.clone(), peer_urls: config.peer_urls.clone(), ..Member::default() };
            Some(BTreeMap::from([(me, Member { client_urls: config.client_urls.clone(), ..alone })]))
        }
        Bootstrap::Group { members, token } => {
            Some(members.iter().map(|member| (initial_member_id(member, token), member.into())).collect())
        }
        Bootstrap::Join { .. } | Bootstrap::Takeover { .. } => None,
    }
}

/// Creates the identity of a member with an empty directory. It writes the peer list at once, because Raft may deliver the membership only
/// with a snapshot.
async fn new_identity(config: &StoreConfig, disk: &dyn Disk, transport: &dyn Transport) -> Result<Identity> {
    let new = |cluster_id, member_id| Identity { format: FORMAT, cluster_id, member_id, name: config.name.clone(), has_log: false };
    let unwritten = |error| Error::disk(format!("write {} in {}", PEERS_FILE, disk.location()), &error);
    match &config.bootstrap {
        Bootstrap::Alone => Ok(new(random_id(), random_id())),
        Bootstrap::Group { members: all, token } => {
            for member in all {
                check_urls(&member.peer_urls)?;
            }
            let is_here = |member: &InitialMember| member.peer_urls.iter().any(|url| config.peer_urls.contains(url));
            let me = all.iter().find(|member| if member.name.is_empty() { is_here(member) } else { member.name == config.name });
            let me = me.ok_or_else(|| Error::Config(format!("member {} is not in its own initial group", config.name)))?;
            let cluster_id = initial_cluster_id(all.iter().map(|member| initial_member_id(member, token)), token);
            let identity = new(cluster_id, initial_member_id(me, token));
            refuse_if_bootstrapped(&identity, me, all, transport).await?;
            let members = all.iter().map(|member| (initial_member_id(member, token), &member.peer_urls[..]));
            write_peers(disk, identity.member_id, members).map_err(unwritten)?;
            Ok(identity)
        }
        Bootstrap::Join { peers } => {
            let (cluster_id, me, all) = discover_identity(config, transport, peers).await?;
            write_peers(disk, me, all.iter().map(|member| (member.id, &member.peer_urls[..]))).map_err(unwritten)?;
            Ok(new(cluster_id, me))
        }
        Bootstrap::Takeover { .. } => Err(Error::Config("taking over etcd requires the gRPC peer transport".into())),
    }
}

/// Refuses to bootstrap if the other members know that this one has run before. Coming back without its votes and acknowledged entries
/// could make the cluster lose committed writes. If no other member is reachable it bootstraps anyway, as etcd does; `handler` stops it
/// when the cluster finds it.
async fn refuse_if_bootstrapped(identity: &Identity, own: &InitialMember, all: &[InitialMember], transport: &dyn Transport) -> Result<()> {
    let others = all.iter().filter(|member| *member != own);
    let links: Vec<_> = others.map(|member| transport.link(None, &member.peer_urls, Lane::Control)).collect();
    for response in futures::future::join_all(links.iter().map(|link| link.group(STATUS_TIMEOUT))).await {
        let Ok(group) = response else { continue };
        match member_of(&group, identity.member_id) {
            _ if group.cluster_id != identity.cluster_id => {}
            Some(me) => refuse_if_started(me, "")?,
            // Enough removed members could elect a leader of their own.
            None if group.committed && group.membership.as_ref().is_some_and(|all| !all.members.is_empty()) => {
                let text = "has been removed from the cluster: add it again, and start it with --initial-cluster-state existing";
                return Err(Error::Config(format!("member {:x} {text}", identity.member_id)));
            }
            None => {}
        }
        let members = group.membership.unwrap_or_default().members;
        // A restored or taken-over cluster has other ids than its flags would produce, so match by URL too.
        let mut here = members.iter().filter(|member| member.peer_urls.iter().any(|url| own.peer_urls.contains(url)));
        here.try_for_each(|me| {
            refuse_if_started(me, "; to bootstrap another cluster at these addresses, first stop all members of the existing one")
        })?;
        // A member list from DNS may have changed since the others bootstrapped, or one of them was forced into a new cluster.
        if group.cluster_id != identity.cluster_id {
            return Err(Error::Config(format!(
                "one of the initial members already belongs to cluster {:x}: add this member there unless it is listed, and start it \
                 with --initial-cluster-state existing",
                group.cluster_id
            )));
        }
    }
    Ok(())
}

/// A member publishes its client URLs when it first runs, so having any means that it has run.
fn refuse_if_started(me: &peer::Member, or_else: &str) -> Result<()> {
    if me.client_urls.is_empty() {
        return Ok(());
    }
    Err(Error::Config(format!(
        "member {:x} has already been bootstrapped, and its data is not here: bring back its data directory (never an older copy), or \
         remove the member and add it again{or_else}",
        me.id
    )))
}

/// Finds this member in the cluster by its peer URLs. Returns the cluster id, the member id, and all members.
async fn discover_identity(config: &StoreConfig, transport: &dyn Transport, peers: &[String]) -> Result<(u64, u64, Vec<peer::Member>)> {
    let deadline = tokio::time::Instant::now() + JOIN_TIMEOUT;
    let peers: Vec<_> = peers.iter().filter(|peer| !config.peer_urls.contains(peer)).collect();
    let (mut last, mut has_warned) = (Error::MemberNotFound, false);
    while tokio::time::Instant::now() < deadline {
        let query = async |peer: &&String| {
            let response = transport.link(None, std::slice::from_ref(peer), Lane::Control).group(STATUS_TIMEOUT).await;
            response.map_err(|error| Error::Config(format!("failed to get the member list from {peer}: {error}")))
        };
        let mut groups = Vec::new();
        for response in futures::future::join_all(peers.iter().map(query)).await {
            match response {
                Ok(group) => groups.push(group),
                Err(error) => last = error,
            }
        }
        for group in most_up_to_date(groups) {
            let members = group.membership.unwrap_or_default().members;
            let Some(me) = members.iter().find(|member| member.peer_urls.iter().any(|url| config.peer_urls.contains(url))) else {
                if !std::mem::replace(&mut has_warned, true) {
                    tracing::warn!(urls = %config.peer_urls.join(","), "no member has these peer URLs yet: waiting for `member add`");
                }
                last = Error::MemberNotFound;
                continue;
            };
            refuse_if_started(me, "")?;
            if group.committed {
                return Ok((group.cluster_id, me.id, members));
            }
            // A new leader may undo the change, and adding the member again gives it another id.
            last = Error::Unhealthy("the last membership change is not committed".into());
        }
        tokio::time::sleep(Duration::from_millis(300)).await;
    }
    Err(last)
}

/// The most up-to-date response of each cluster. A partitioned member may list a replaced member, or not know that one has run.
fn most_up_to_date(mut groups: Vec<peer::GroupReply>) -> Vec<peer::GroupReply> {
    groups.sort_by_key(|group| std::cmp::Reverse((group.leader != 0, group.membership_index, group.committed)));
    let mut clusters = BTreeSet::new();
    groups.retain(|group| clusters.insert(group.cluster_id));
    groups
}

/// Writes the initial membership to an empty Raft log.
pub(crate) async fn initialize_cluster(
    node: &RaftNode,
    disk: &dyn Disk,
    initial_members: BTreeMap<u64, Member>,
    bootstrap: &Bootstrap,
) -> Result<()> {
    // The initial members of the first start may already have bootstrapped a cluster with this id.
    let ids = initial_members.keys().copied();
    let are_others = matches!(bootstrap, Bootstrap::Group { token, .. } if initial_cluster_id(ids, token) != node.cluster_id);
    if are_others || !initial_members.contains_key(&node.id) {
        let what = "was initialized with another name, or other initial members, peer URLs or token, and holds no data yet: use those, or \
             empty it";
        return Err(Error::DataDir { path: disk.location(), reason: what.into() });
    }
    node.raft.initialize(initial_members).await.map_err(|error| {
        let cause = match error {
            RaftError::Fatal(fatal) => describe_fatal(&fatal),
            RaftError::APIError(_) => "this member already has a log or a vote".to_owned(),
        };
        Error::Raft(format!("failed to bootstrap the cluster: {cause}"))
    })
}

/// Fails if the cluster knows this member at other peer URLs: see `StoreConfig::verify_peer_urls`. Call it before serving.
pub(crate) async fn check_peer_urls(node: &RaftNode, urls: &[String]) -> Result<()> {
    // The metrics may not have the membership yet.
    let members = node.raft.with_raft_state(|state| state.membership_state.effective().clone()).await.map_err(|_| Error::Stopped)?;
    let is_here = |listed: &[String]| listed.iter().any(|url| urls.contains(url));
    let own = members.get_node(&node.id).map(|own| &own.peer_urls);
    // A member that was stopped while joining is not in its own log yet.
    let mut others = if own.is_some() { members.voter_ids().collect() } else { node.links.members() };
    others.remove(&node.id);
    if others.is_empty() || own.is_some_and(|own| is_here(own)) {
        return Ok(());
    }
    // Its URLs may have been updated while it was down.
    let groups = join_all(others.iter().map(|other| node.peer_status(*other, node.election_timeout * 4))).await;
    let reported = groups.iter().flatten().filter_map(|group| member_of(group, node.id)).map(|me| &me.peer_urls);
    let listed: Vec<_> = own.into_iter().chain(reported).collect();
    let Some(known) = listed.first().filter(|_| !listed.iter().any(|listed| is_here(listed))) else { return Ok(()) };
    Err(Error::Config(format!(
        "the others know this member at {}, not at {}: start it there, or tell them with `tricorn member update`, or remove the member \
             and let it join again with an empty data directory. If too few are left for that, force a new cluster",
        known.join(","),
        urls.join(",")
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_joining_member_uses_the_most_up_to_date_response() {
        let group =
            |(cluster_id, leader, index)| peer::GroupReply { cluster_id, leader, membership_index: Some(index), ..Default::default() };
        // Lagging; partitioned with a change that will be undone; up to date; of another cluster.
        let heard = [(1, 7, 10), (1, 0, 30), (1, 7, 20), (2, 0, 1)].map(group);
        assert_eq!(most_up_to_date(heard.to_vec()), heard[2..]);
    }
}
