//! Whose data directory this is: written once, checked at every start before anything else is touched.

use crate::engine::Disk;
use crate::error::{Error, Result};
use crate::node::Node;
use crate::ticks::insist;
use crate::{End, log};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

pub(crate) const FILE: &str = "store.json";
/// Where this is there, the directory is of no use, and it says why.
pub(crate) const DISOWNED: &str = "disowned";
/// The format this version writes. Before 3 every value was in its record's row.
pub(crate) const FORMAT: u32 = 3;
/// The oldest that it reads, and goes on from as it is. Before 2 the log was kept in RocksDB.
const OLDEST: u32 = 2;

/// Which member of which cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Identity {
    pub format: u32,
    pub cluster_id: u64,
    pub member_id: u64,
    pub name: String,
    /// The group had been founded, or joined, when this was written: there is a log.
    #[serde(default, rename = "restored")]
    pub has_log: bool,
}

/// As it lies in the file. With a member's number of which one bit has flipped it would take part in no group, and never say why.
#[derive(Serialize, Deserialize)]
struct Written {
    #[serde(flatten)]
    identity: Identity,
    checksum: u32,
}

/// Ends a member whose history is not that of its group, and keeps it from being started again.
pub(crate) fn disown(node: &Node, why: &'static str) {
    if let Err(error) = node.state.disk.replace(DISOWNED, why.as_bytes()) {
        tracing::warn!(%error, "nothing keeps this member from being started again");
    }
    node.failure.end(End::Disowned(why));
}

/// Writes down that a member has a log, once it has. One that loses that and its state would else found its group anew, under the same id: and
/// the others, whom it no longer lists, would believe that they have been removed.
pub(crate) async fn note_taking_part(node: Arc<Node>, identity: Identity) {
    let mut applied = node.state.applied.subscribe();
    let has_begun = async { applied.wait_for(|at| at.index > 0).await.is_ok() };
    if identity.has_log || node.stop.run_until_cancelled(has_begun).await != Some(true) {
        return;
    }
    let (disk, identity) = (node.state.disk.clone(), Identity { format: FORMAT, has_log: true, ..identity });
    let write = move || identity.write(disk.as_ref()).map_err(std::io::Error::other);
    insist("write down that this member has taken part", &node.stop, write).await;
}

impl Identity {
    fn checksum(&self) -> u32 {
        let Self { format, cluster_id, member_id, name, has_log } = self;
        crc32c::crc32c(format!("{format} {cluster_id} {member_id} {has_log} {name}").as_bytes())
    }

    /// Reads it; none in an empty directory.
    pub fn read(disk: &dyn Disk) -> Result<Option<Self>> {
        let refuse = |reason: String| Error::DataDir { path: disk.location(), reason };
        let read = |file| disk.read(file).map_err(|error| Error::disk(format!("read {file} in {}", disk.location()), &error));
        if let Some(why) = read(DISOWNED)? {
            return Err(refuse(String::from_utf8_lossy(&why).into_owned()));
        }
        let Some(content) = read(FILE)? else {
            let engines = disk.engines().map_err(|error| Error::disk(format!("list {}", disk.location()), &error))?;
            if engines.iter().any(|name| name == log::ENGINE) {
                return Err(refuse(format!(
                    "there is a log but no {FILE}; bring the file back, or remove this member, empty the directory and add it anew. Restore a \
                     snapshot only if no other member is left: that begins another cluster, without the later writes"
                )));
            }
            if !engines.is_empty() {
                return Err(refuse(format!(
                    "there is a state but no {FILE}, as a restore leaves it that has not come to its end; empty the directory, and restore again"
                )));
            }
            return Ok(None);
        };
        let damaged = |reason: &dyn std::fmt::Display| {
            refuse(format!("{FILE} is damaged ({reason}); restore it from a backup, or remove the member and add it anew"))
        };
        let value: serde_json::Value = serde_json::from_slice(&content).map_err(|error| damaged(&error))?;
        let format = value.get("format").and_then(serde_json::Value::as_u64).unwrap_or(0);
        if format > u64::from(FORMAT) {
            return Err(refuse(format!("written in format {format} by a newer version; this one reads {FORMAT}. Nothing was touched")));
        }
        if format > 0 && format < u64::from(OLDEST) {
            let cure = "remove the member and add it anew, or restore a snapshot";
            return Err(refuse(format!("written in format {format} by an earlier version, whose log this one cannot read: {cure}")));
        }
        let Written { identity, checksum } = serde_json::from_value(value).map_err(|error| damaged(&error))?;
        if checksum != identity.checksum() {
            return Err(damaged(&"checksum mismatch"));
        }
        Ok(Some(identity))
    }

    pub fn write(&self, disk: &dyn Disk) -> Result<()> {
        let written = Written { identity: self.clone(), checksum: self.checksum() };
        let content = serde_json::to_vec_pretty(&written).map_err(|error| Error::Config(error.to_string()))?;
        disk.replace(FILE, &content).map_err(|error| Error::disk(format!("write {FILE} in {}", disk.location()), &error))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::{MemoryDisk, Store, StoreConfig};

    #[tokio::test(flavor = "multi_thread")]
    async fn a_directory_of_an_earlier_format_is_taken_over_so_that_earlier_builds_refuse_it() {
        let disk = MemoryDisk::default();
        let earlier = Identity { format: OLDEST, cluster_id: 7, member_id: 1, name: "a".into(), has_log: false };
        earlier.write(&disk).unwrap();
        let store = Store::start(StoreConfig::new("a", disk.clone())).await.unwrap();
        assert_eq!(Identity::read(&disk).unwrap().unwrap().format, FORMAT);
        let noted = Some(Identity { format: FORMAT, has_log: true, ..earlier });
        let is_noted = async {
            while Identity::read(&disk).unwrap() != noted {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(std::time::Duration::from_secs(30), is_noted).await.unwrap();
        store.shutdown().await.unwrap();
        assert!(String::from_utf8(disk.read(FILE).unwrap().unwrap()).unwrap().contains(r#""restored": true"#), "other builds read that");
    }
}
