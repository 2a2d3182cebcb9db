//! `server.json`: that a data directory is a server's, whose, and what its cluster has agreed on.

use std::path::Path;

use anyhow::{Context, Result, bail};
use serde::{Deserialize, Serialize};
use tricorn_pki::files::write_public;

use crate::protocol::Settings;

const FILE: &str = "server.json";
/// Grows when an older version could not work with the directory.
const FORMAT: u32 = 1;

/// The file's content.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ServerFile {
    format: u32,
    version: String,
    name: String,
    cluster_id: String,
    /// The hash of the cluster's authority; none in files of earlier builds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    authority: Option<String>,
    /// What has become of `--force-new-cluster`, if the last start had it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub forcing: Option<Forcing>,
    /// It began the cluster.
    pub founder: bool,
    /// What the cluster has agreed on.
    pub settings: Settings,
}

/// The cure for a data directory that is of no use any more. Emptied and not removed, the server would be refused.
pub(super) const JOIN_ANEW: &str = "`tricorn member remove` this server, empty its data directory and join again";
/// Never to be named first: the others may have everything.
pub(super) const OR_RESTORE: &str =
    "Only if no other server is left, `tricorn snapshot restore` into it: that begins another cluster, without the later writes";

/// How far `--force-new-cluster` has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Forcing {
    /// The store may have a new id already, and its revisions have not jumped yet.
    Begun,
    /// The flag is refused: left in a unit, it would part this server from those who have joined it since.
    Done,
}

impl ServerFile {
    /// What is to be known of a server that is part of its cluster.
    pub fn new(name: &str, cluster_id: u64, authority: &str, founder: bool, settings: &Settings) -> Self {
        Self {
            format: FORMAT,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            name: name.to_owned(),
            cluster_id: format!("{cluster_id:x}"),
            authority: Some(authority.to_owned()),
            forcing: None,
            founder,
            settings: settings.clone(),
        }
    }

    /// What `dir` says; none when it is no server's yet.
    pub fn read(dir: &Path) -> Result<Option<Self>> {
        #[derive(Deserialize)]
        struct Header {
            format: u32,
            version: String,
        }
        let path = dir.join(FILE);
        let bytes = match std::fs::read(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error).with_context(|| format!("read {}", path.display())),
        };
        let damaged = || format!("{} is damaged: restore it from a backup, or {JOIN_ANEW}", path.display());
        let header: Header = serde_json::from_slice(&bytes).with_context(damaged)?;
        if header.format > FORMAT {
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

    /// The same server, as the one that begins a cluster.
    pub fn founding(self, cluster_id: u64) -> Self {
        Self { cluster_id: format!("{cluster_id:x}"), forcing: None, founder: true, ..self }
    }

    /// Refuses the keys of another cluster: whoever trusts them would be served other data.
    pub fn check_authority(&self, hash: &str, dir: &Path) -> Result<()> {
        if self.authority.as_ref().is_none_or(|known| known == hash) {
            return Ok(());
        }
        bail!(
            "the keys in {} are not those of the cluster in {FILE}: bring back the {FILE} that was kept with them, and `tricorn snapshot restore` \
             into the directory",
            dir.join("pki").display()
        )
    }

    /// What a start makes of forcing, with the flag or without, on a store of the cluster `stored`. Refuses a store that is not this server's.
    pub fn next_forcing(&self, is_asked: bool, stored: u64, dir: &Path) -> Result<Option<Forcing>> {
        let is_same = self.cluster_id == format!("{stored:x}");
        Ok(match self.forcing {
            Some(Forcing::Begun) if !is_same => Some(Forcing::Begun),
            _ if !is_same => bail!(
                "the store in {} is of cluster {stored:x}, and {FILE} beside it of cluster {}: if that store is the right one, and {FILE} \
                 only older, put its id there; else {JOIN_ANEW}. {OR_RESTORE}",
                dir.display(),
                self.cluster_id
            ),
            Some(Forcing::Done) if is_asked => bail!(
                "--force-new-cluster has been carried out at the last start: start without it. To force again, delete the line \"forcing\" in {}",
                dir.join(FILE).display()
            ),
            _ => is_asked.then_some(Forcing::Begun),
        })
    }

    /// Puts it into `dir`, unless it is there as it is.
    pub fn write(&self, dir: &Path) -> Result<()> {
        let text = serde_json::to_string_pretty(self)? + "\n";
        let path = dir.join(FILE);
        if std::fs::read_to_string(&path).is_ok_and(|known| known == text) {
            return Ok(());
        }
        Ok(write_public(&path, &text)?)
    }

    /// Refuses a directory of another server.
    pub fn check(&self, name: &str, dir: &Path) -> Result<()> {
        if self.name == name {
            return Ok(());
        }
        bail!(
            "the data directory {} is that of server {}, this one is called {name}: use --name {}, or another --data-dir",
            dir.display(),
            self.name,
            self.name
        )
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn of_cluster_7() -> ServerFile {
        let settings = Settings {
            cluster_cidr: "10.42.0.0/16".into(),
            service_cidr: "10.43.0.0/16".into(),
            cluster_dns: "10.43.0.10".into(),
            cluster_domain: "cluster.local".into(),
        };
        ServerFile::new("s1", 7, "hash", true, &settings)
    }

    #[test]
    fn a_cluster_is_forced_once_and_to_the_end() {
        let (begun, done) = (Some(Forcing::Begun), Some(Forcing::Done));
        for (forcing, is_asked, stored, then, why) in [
            (None, false, 7, Some(None), "as ever"),
            (None, true, 7, Some(begun), "it is asked for"),
            (begun, true, 7, Some(begun), "again, after a crash"),
            (begun, false, 7, Some(None), "thought better of before anything has happened"),
            (begun, false, 8, Some(begun), "too late for that"),
            (done, true, 7, None, "the flag was left there"),
            (done, false, 7, Some(None), "it may be given again"),
            (None, true, 8, None, "another's store"),
            (done, false, 8, None, "another's store"),
        ] {
            assert_eq!(ServerFile { forcing, ..of_cluster_7() }.next_forcing(is_asked, stored, Path::new("")).ok(), then, "{why}");
        }
    }

    #[test]
    fn a_directory_tells_whose_it_is() {
        let dir = tempfile::tempdir().unwrap();
        assert!(ServerFile::read(dir.path()).unwrap().is_none());
        of_cluster_7().write(dir.path()).unwrap();
        let read = ServerFile::read(dir.path()).unwrap().unwrap();
        read.check("s1", dir.path()).unwrap();
        assert!(read.check("s2", dir.path()).unwrap_err().to_string().contains("--name s1"));
        let text = std::fs::read_to_string(dir.path().join(FILE)).unwrap();
        std::fs::write(dir.path().join(FILE), text.replace("\"format\": 1", "\"format\": 9")).unwrap();
        assert!(ServerFile::read(dir.path()).unwrap_err().to_string().contains("newer"));
        std::fs::write(dir.path().join(FILE), "{").unwrap();
        assert!(ServerFile::read(dir.path()).unwrap_err().to_string().contains("damaged"));
    }
}
