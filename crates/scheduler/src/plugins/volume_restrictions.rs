//! Keeps a ReadWriteOncePod claim to one pod in the cluster, and keeps pods that would attach the same disk off the same node.

use k8s_openapi::api::core::v1::Volume;
use tricorn_client::Key;

use crate::cache::{Cache, NodeInfo, PodInfo, Template};
use crate::framework::{Filter, Plugin, PodChange, PreFilterResult, Rejection};

const DISK_CONFLICT: &str = "node(s) had no available disk";
const CLAIM_IN_USE: &str =
    "node(s) unavailable due to PersistentVolumeClaim with ReadWriteOncePod access mode already in-use by another pod";

pub(super) struct VolumeRestrictions;

impl Plugin for VolumeRestrictions {
    fn name(&self) -> &'static str {
        "VolumeRestrictions"
    }

    fn requeues_on_pod(&self, change: &PodChange, rejected: &Template) -> bool {
        change.removed().is_some_and(|gone| gone.has_claims || gone.volumes().iter().any(is_disk)) || change.may_allow_preemption(rejected)
    }

    fn pre_filter<'a>(&self, pod: &'a PodInfo, cache: &'a Cache) -> PreFilterResult<'a> {
        // A missing claim is reported by VolumeBinding.
        let is_exclusive = |key: &&Key| {
            let modes = cache.storage.claims.get(key).and_then(|claim| claim.spec.as_ref()?.access_modes.as_ref());
            modes.is_some_and(|modes| modes.iter().any(|mode| mode == "ReadWriteOncePod"))
        };
        let exclusive_claims: Vec<&Key> = pod.claims.iter().filter(is_exclusive).collect();
        let other_users = exclusive_claims.iter().map(|claim| cache.claim_users(claim)).sum();
        let disks: Vec<&Volume> = pod.volumes().iter().filter(|volume| is_disk(volume)).collect();
        if other_users == 0 && disks.is_empty() {
            return Ok(None);
        }
        Ok(Some(Box::new(Conflicts { disks, exclusive_claims, other_users })))
    }
}

struct Conflicts<'a> {
    disks: Vec<&'a Volume>,
    exclusive_claims: Vec<&'a Key>,
    /// How often other pods, on any node, use one of `exclusive_claims`.
    other_users: i64,
}

impl<'a> Filter<'a> for Conflicts<'a> {
    fn count_pod(&mut self, other: &PodInfo, _: &'a NodeInfo, delta: i64) {
        self.other_users += other.claims.iter().filter(|claim| self.exclusive_claims.contains(claim)).map(|_| delta).sum::<i64>();
    }

    fn filter(&self, node: &NodeInfo) -> Result<(), Rejection> {
        let existing = || node.pods.iter().flat_map(|pod| pod.volumes());
        if self.disks.iter().any(|disk| existing().any(|other| conflict(disk, other))) {
            return Err(Rejection::unschedulable(DISK_CONFLICT));
        }
        (self.other_users == 0).ok_or_else(|| Rejection::unschedulable(CLAIM_IN_USE))
    }
}

fn is_disk(volume: &Volume) -> bool {
    volume.gce_persistent_disk.is_some() || volume.aws_elastic_block_store.is_some() || volume.iscsi.is_some() || volume.rbd.is_some()
}

/// Whether two pods on one node cannot have these volumes. Disks can be shared if both are read-only, except those of AWS.
fn conflict(a: &Volume, b: &Volume) -> bool {
    let writable = |a: Option<bool>, b: Option<bool>| a != Some(true) || b != Some(true);
    if let (Some(a), Some(b)) = (&a.gce_persistent_disk, &b.gce_persistent_disk) {
        a.pd_name == b.pd_name && writable(a.read_only, b.read_only)
    } else if let (Some(a), Some(b)) = (&a.aws_elastic_block_store, &b.aws_elastic_block_store) {
        a.volume_id == b.volume_id
    } else if let (Some(a), Some(b)) = (&a.iscsi, &b.iscsi) {
        a.iqn == b.iqn && writable(a.read_only, b.read_only)
    } else if let (Some(a), Some(b)) = (&a.rbd, &b.rbd) {
        let same_cluster = a.monitors.iter().any(|monitor| b.monitors.contains(monitor));
        same_cluster && a.pool == b.pool && a.image == b.image && writable(a.read_only, b.read_only)
    } else {
        false
    }
}
