//! `server.json`, which marks a data directory as a server's and records its name, cluster and network settings.

use std::path::Path;

use anyhow::{Context, Result, bail};
use serde::{Deserialize, Serialize};
use tricorn_pki::files::write_public;

use crate::protocol::NetworkSettings;

const FILE_NAME: &str = "server.json";
/// Increased when an older release can no longer use the directory.
const FORMAT_VERSION: u32 = 2;
/// The format of a cluster without IPv6 ranges, which the releases before IPv6 can use too.
const IPV4_FORMAT_VERSION: u32 = 1;

/// The file's content.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ServerFile {
    format: u32,
    version: String,
    name: String,
    cluster_id: String,
    /// The hash of the cluster CA's certificate. If it is absent, the keys in `pki/` are not checked against it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    authority: Option<String>,
    /// The progress of `--force-new-cluster`, if the last start had that flag.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub forcing: Option<ForceNewCluster>,
    /// Whether this server created the cluster.
    pub founder: bool,
    /// The cluster's network settings.
    pub settings: NetworkSettings,
}

/// Advice for an unusable data directory. Removal comes first, because a known member that returns without its data is refused.
pub(crate) const REJOIN_ADVICE: &str = "`tricorn member remove` this server, empty its data directory and join again";
/// Always given after [`REJOIN_ADVICE`], because the other servers may still have all the data.
pub(crate) const RESTORE_ADVICE: &str = "Only if no other server is left, run `tricorn restore --replace` or `tricorn snapshot restore` into it: that creates a new cluster \
     without the later writes";

/// The progress of `--force-new-cluster`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ForceNewCluster {
    /// The store may already have a new cluster id, but its revision has not been bumped yet.
    #[serde(rename = "begun")]
    InProgress,
    /// Complete. The flag is refused at the next start: left in a systemd unit, it would split this server from those that joined since.
    Done,
}

impl ServerFile {
    /// The file of a server that is a member of the cluster `cluster_id`.
    pub fn new(name: &str, cluster_id: u64, authority: &str, founder: bool, settings: &NetworkSettings) -> Self {
        let has_ipv6 = settings.service_cidr.contains(':');
        Self {
            format: if has_ipv6 { FORMAT_VERSION } else { IPV4_FORMAT_VERSION },
            version: env!("CARGO_PKG_VERSION").to_owned(),
            name: name.to_owned(),
            cluster_id: format!("{cluster_id:x}"),
            authority: Some(authority.to_owned()),
            forcing: None,
            founder,
            settings: settings.clone(),
        }
    }

    /// Reads the file in `dir`. Returns `None` if there is none.
    pub fn read(dir: &Path) -> Result<Option<Self>> {
        #[derive(Deserialize)]
        struct Header {
            format: u32,
            version: String,
        }
        let path = dir.join(FILE_NAME);
        let bytes = match std::fs::read(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error).with_context(|| format!("read {}", path.display())),
        };
        let damaged = || format!("{} is damaged: restore it from a backup, or {REJOIN_ADVICE}", path.display());
        let header: Header = serde_json::from_slice(&bytes).with_context(damaged)?;
        if header.format > FORMAT_VERSION {
            bail!(
                "the data directory {} was written by Tricorn {}, which is newer than this one ({}): use that version",
                dir.display(),
                header.version,
                env!("CARGO_PKG_VERSION")
            );
        }
        serde_json::from_slice(&bytes).with_context(damaged).map(Some)
    }

    /// The server's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The same server as the founder of a new cluster, after a restore.
    pub fn into_founder(self, cluster_id: u64) -> Self {
        Self { cluster_id: format!("{cluster_id:x}"), forcing: None, founder: true, ..self }
    }

    /// The same server under another name, after a restore.
    pub fn renamed(self, name: &str) -> Self {
        Self { name: name.to_owned(), ..self }
    }

    /// Refuses the keys of another cluster, whose clients would otherwise be served this cluster's data.
    pub fn check_authority(&self, hash: &str, dir: &Path) -> Result<()> {
        if self.authority.as_ref().is_none_or(|known| known == hash) {
            return Ok(());
        }
        bail!(
            "the keys in {} do not belong to the cluster in {FILE_NAME}: put back the {FILE_NAME} that was saved with them, then run \
             `tricorn snapshot restore` into the directory",
            dir.join("pki").display()
        )
    }

    /// The state of `--force-new-cluster` for this start. Fails if the store belongs to another cluster, or if the flag is given twice in a
    /// row.
    pub fn next_forcing(&self, has_flag: bool, store_cluster_id: u64, dir: &Path) -> Result<Option<ForceNewCluster>> {
        let is_same = self.cluster_id == format!("{store_cluster_id:x}");
        Ok(match self.forcing {
            Some(ForceNewCluster::InProgress) if !is_same => Some(ForceNewCluster::InProgress),
            _ if !is_same => bail!(
                "the store in {} belongs to cluster {store_cluster_id:x}, but {FILE_NAME} names cluster {}: if the store is correct and \
                 {FILE_NAME} is outdated, put the store's id into {FILE_NAME}; otherwise {REJOIN_ADVICE}. {RESTORE_ADVICE}",
                dir.display(),
                self.cluster_id
            ),
            Some(ForceNewCluster::Done) if has_flag => bail!(
                "--force-new-cluster has been carried out at the last start: start without it. To force again, delete the line \
                 \"forcing\" in {}",
                dir.join(FILE_NAME).display()
            ),
            _ => has_flag.then_some(ForceNewCluster::InProgress),
        })
    }

    /// Writes the file to `dir` if its content has changed.
    pub fn write(&self, dir: &Path) -> Result<()> {
        let text = serde_json::to_string_pretty(self)? + "\n";
        let path = dir.join(FILE_NAME);
        if std::fs::read_to_string(&path).is_ok_and(|known| known == text) {
            return Ok(());
        }
        Ok(write_public(&path, &text)?)
    }

    /// Refuses a directory of another server.
    pub fn check_name(&self, name: &str, dir: &Path) -> Result<()> {
        if self.name == name {
            return Ok(());
        }
        bail!(
            "the data directory {} belongs to server {}, but this server is named {name}: use --name {}, or another --data-dir",
            dir.display(),
            self.name,
            self.name
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of_cluster_7() -> ServerFile {
        let settings = NetworkSettings {
            cluster_cidr: "10.42.0.0/16".into(),
            service_cidr: "10.43.0.0/16".into(),
            cluster_dns: "10.43.0.10".into(),
            cluster_domain: "cluster.local".into(),
        };
        ServerFile::new("s1", 7, "hash", true, &settings)
    }

    #[test]
    fn force_new_cluster_runs_once_and_resumes_after_a_crash() {
        let (in_progress, done) = (Some(ForceNewCluster::InProgress), Some(ForceNewCluster::Done));
        for (forcing, has_flag, store_cluster_id, expected, why) in [
            (None, false, 7, Some(None), "a normal start"),
            (None, true, 7, Some(in_progress), "the flag is given"),
            (in_progress, true, 7, Some(in_progress), "again, after a crash"),
            (in_progress, false, 7, Some(None), "the flag was removed before the store changed"),
            (in_progress, false, 8, Some(in_progress), "the store has already changed"),
            (done, true, 7, None, "the flag was left there"),
            (done, false, 7, Some(None), "it may be given again"),
            (None, true, 8, None, "another's store"),
            (done, false, 8, None, "another's store"),
        ] {
            assert_eq!(
                ServerFile { forcing, ..of_cluster_7() }.next_forcing(has_flag, store_cluster_id, Path::new("")).ok(),
                expected,
                "{why}"
            );
        }
    }

    #[test]
    fn only_a_cluster_with_ipv6_has_the_newer_format() {
        let (dir, ipv4) = (tempfile::tempdir().unwrap(), of_cluster_7());
        let settings = NetworkSettings { service_cidr: "10.43.0.0/16,fd00:43::/112".into(), ..ipv4.settings.clone() };
        ServerFile::new("s1", 7, "hash", true, &settings).write(dir.path()).unwrap();
        let dual_stack = ServerFile::read(dir.path()).unwrap().unwrap();
        assert_eq!((ipv4.format, dual_stack.format, dual_stack.settings), (1, 2, settings));
    }

    #[test]
    fn the_file_is_checked_for_name_version_and_syntax() {
        let dir = tempfile::tempdir().unwrap();
        assert!(ServerFile::read(dir.path()).unwrap().is_none());
        of_cluster_7().write(dir.path()).unwrap();
        let read = ServerFile::read(dir.path()).unwrap().unwrap();
        read.check_name("s1", dir.path()).unwrap();
        assert!(read.check_name("s2", dir.path()).unwrap_err().to_string().contains("--name s1"));
        let text = std::fs::read_to_string(dir.path().join(FILE_NAME)).unwrap();
        std::fs::write(dir.path().join(FILE_NAME), text.replace("\"format\": 1", "\"format\": 9")).unwrap();
        assert!(ServerFile::read(dir.path()).unwrap_err().to_string().contains("newer"));
        std::fs::write(dir.path().join(FILE_NAME), "{").unwrap();
        assert!(ServerFile::read(dir.path()).unwrap_err().to_string().contains("damaged"));
    }
}
