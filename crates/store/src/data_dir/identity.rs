//! The file `store.json`: which member of which cluster owns a data directory. Every start checks it before touching anything else.

use crate::data_dir::LOG_ENGINE;
use crate::engine::Disk;
use crate::error::{Error, Result};
use serde::{Deserialize, Serialize};

pub(crate) const FILE: &str = "store.json";
/// Marker file: this member has diverged from its cluster and must not start again. It holds the reason.
pub(crate) const DIVERGED_FILE: &str = "disowned";
/// The only data directory format that this version reads and writes.
pub(crate) const FORMAT: u32 = 3;

/// Which member of which cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Identity {
    pub format: u32,
    pub cluster_id: u64,
    pub member_id: u64,
    pub name: String,
    /// This member has taken part in its cluster, so its log must exist.
    #[serde(default, rename = "restored")]
    pub has_log: bool,
}

/// The file's content. Without the checksum, a flipped bit in an id would silently keep the member out of its cluster.
#[derive(Serialize, Deserialize)]
struct Written {
    #[serde(flatten)]
    identity: Identity,
    checksum: u32,
}

impl Identity {
    fn checksum(&self) -> u32 {
        let Self { format, cluster_id, member_id, name, has_log } = self;
        crc32c::crc32c(format!("{format} {cluster_id} {member_id} {has_log} {name}").as_bytes())
    }

    /// Reads and validates the identity; `None` in an empty directory.
    pub fn read(disk: &dyn Disk) -> Result<Option<Self>> {
        let refuse = |reason: String| Error::DataDir { path: disk.location(), reason };
        let read = |file| disk.read(file).map_err(|error| Error::disk(format!("read {file} in {}", disk.location()), &error));
        if let Some(why) = read(DIVERGED_FILE)? {
            return Err(refuse(String::from_utf8_lossy(&why).into_owned()));
        }
        let Some(content) = read(FILE)? else {
            let engines = disk.engines().map_err(|error| Error::disk(format!("list {}", disk.location()), &error))?;
            if engines.iter().any(|name| name == LOG_ENGINE) {
                return Err(refuse(format!(
                    "there is a log but no {FILE}; bring the file back, or remove this member, empty the directory and add it again. \
                     Restore a snapshot only if no other member is left: that starts another cluster, without \
                     the later writes"
                )));
            }
            if !engines.is_empty() {
                return Err(refuse(format!(
                    "there is a state but no {FILE}, as after an interrupted restore; empty the directory, and restore again"
                )));
            }
            return Ok(None);
        };
        let damaged = |reason: &dyn std::fmt::Display| {
            refuse(format!("{FILE} is damaged ({reason}); restore it from a backup, or remove the member and add it again"))
        };
        let value: serde_json::Value = serde_json::from_slice(&content).map_err(|error| damaged(&error))?;
        let format = value.get("format").and_then(serde_json::Value::as_u64).unwrap_or(0);
        if format > u64::from(FORMAT) {
            return Err(refuse(format!("written in format {format} by a newer version; this one reads {FORMAT}. Nothing was touched")));
        }
        if format > 0 && format < u64::from(FORMAT) {
            let remedy = if format == 2 {
                "start it once with Tricorn 0.1.0, which upgrades it in place"
            } else {
                "remove the member and add it again, or restore a snapshot"
            };
            return Err(refuse(format!("written in format {format} by an earlier version, which this one cannot read: {remedy}")));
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

    #[test]
    fn an_older_format_is_refused_with_a_remedy() {
        for (format, remedy) in [(2, "start it once with Tricorn 0.1.0"), (1, "restore a snapshot")] {
            let disk = MemoryDisk::default();
            Identity { format, cluster_id: 7, member_id: 1, name: "a".into(), has_log: false }.write(&disk).unwrap();
            let refusal = Identity::read(&disk).unwrap_err().to_string();
            assert!(refusal.contains(remedy), "{refusal}");
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_identity_records_the_log_under_its_on_disk_key() {
        let disk = MemoryDisk::default();
        let initial = Identity { format: FORMAT, cluster_id: 7, member_id: 1, name: "a".into(), has_log: false };
        initial.write(&disk).unwrap();
        let store = Store::start(StoreConfig::new("a", disk.clone())).await.unwrap();
        assert_eq!(Identity::read(&disk).unwrap().unwrap().format, FORMAT);
        let noted = Some(Identity { format: FORMAT, has_log: true, ..initial });
        let is_marked = async {
            while Identity::read(&disk).unwrap() != noted {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(std::time::Duration::from_secs(30), is_marked).await.unwrap();
        store.shutdown().await.unwrap();
        assert!(
            String::from_utf8(disk.read(FILE).unwrap().unwrap()).unwrap().contains(r#""restored": true"#),
            "the key is part of the file format"
        );
    }
}
