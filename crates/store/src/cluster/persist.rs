//! Tasks that keep the data directory's identity and peer list in step with the cluster.

use crate::data_dir::identity::Identity;
use crate::data_dir::peers_file::write_peers;
use crate::engine::Disk;
use crate::raft::node::RaftNode;
use crate::runtime::ticker::retry_blocking;
use std::sync::Arc;

/// Records that this member has a log, once it has applied an entry. If it later lost its log and state, it would otherwise bootstrap its
/// cluster again under the same id, and the other members would conclude that they were removed.
pub(crate) async fn record_participation(node: Arc<RaftNode>, disk: Arc<dyn Disk>, identity: Identity) {
    let mut applied = node.applied.subscribe();
    let has_applied = async { applied.wait_for(|at| at.index > 0).await.is_ok() };
    if identity.has_log || node.stop.run_until_cancelled(has_applied).await != Some(true) {
        return;
    }
    let identity = Identity { has_log: true, ..identity };
    let write = move || identity.write(disk.as_ref()).map_err(std::io::Error::other);
    retry_blocking("write store.json", &node.stop, write).await;
}

/// Keeps the peers file up to date until the member stops.
pub(crate) async fn persist_peers(node: Arc<RaftNode>, disk: Arc<dyn Disk>) {
    let (mut metrics, mut written) = (node.server_metrics.clone(), None);
    loop {
        let members = metrics.borrow_and_update().membership_config.clone();
        // At first Raft may report no members, or a membership from before this member joined.
        if members.get_node(&node.id).is_some() && written.as_ref() != Some(&members) {
            let (disk, me, all) = (disk.clone(), node.id, members.clone());
            let write = move || write_peers(disk.as_ref(), me, all.nodes().map(|(id, member)| (*id, &member.peer_urls[..])));
            written = retry_blocking("write the peers file", &node.stop, write).await.map(|()| members);
        }
        if !matches!(node.stop.run_until_cancelled(metrics.changed()).await, Some(Ok(()))) {
            return;
        }
    }
}
