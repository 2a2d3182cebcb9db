//! `tricorn snapshot restore`: creates the data directory of a server, or of a member of `tricorn etcd`, from a snapshot.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, bail};
use tricorn_cluster::ServerFile;
use tricorn_cluster::backup::SnapshotFile;
use tricorn_store::{InitialMember, RestoreConfig, SnapshotInfo, Store, shut_out_etcd};
use tricorn_store_rocksdb::RocksDisk;

use crate::etcd::{DEFAULT_PEER_URL, initial_members, wal_dir};
use crate::process::host::default_route_address;
use crate::process::lock;

#[derive(clap::Args)]
#[command(
    after_help = "Examples:\n  tricorn snapshot restore monday.snap --data-dir /var/lib/tricorn      on a stopped server\n  tricorn snapshot restore etcd.db --name a --data-dir a.etcd \\\n    --initial-cluster a=http://10.0.0.1:2380,b=http://10.0.0.2:2380 \\\n    --initial-advertise-peer-urls http://10.0.0.1:2380"
)]
pub struct Args {
    /// A snapshot from `tricorn snapshot save` or `etcdctl snapshot save`, of Tricorn or of etcd
    file: PathBuf,
    /// The data directory of a stopped server, with its pki/ and server.json, or an empty directory for a member of `tricorn etcd`
    /// [default: NAME.etcd]
    #[arg(long)]
    data_dir: Option<PathBuf>,
    /// Separate directory for the write-ahead log of a member of `tricorn etcd`
    #[arg(long)]
    wal_dir: Option<PathBuf>,
    /// The member's name
    #[arg(long, default_value = "default")]
    name: String,
    /// The members of the new cluster, as NAME=URL. Each must restore the same snapshot [default: only this member]
    #[arg(long, value_delimiter = ',')]
    initial_cluster: Vec<String>,
    /// A token that distinguishes this cluster from others with the same members. A server uses a random one
    #[arg(long, default_value = "etcd-cluster")]
    initial_cluster_token: String,
    /// Peer URLs of this member [default: for a server, port 2380 of its address]
    #[arg(long, value_delimiter = ',')]
    initial_advertise_peer_urls: Vec<String>,
    /// Amount to add to the snapshot's revision, so that no revision is used twice [default: 0]. A server's revision is raised at least to
    /// the Unix time in microseconds
    #[arg(long)]
    bump_revision: Option<u32>,
    /// Mark the history as compacted, so that watchers list again. Always on for a server
    #[arg(long, num_args = 0..=1, require_equals = true)]
    mark_compacted: bool,
    /// Accept an etcd database that was copied from a data directory, and so has no checksum
    #[arg(long, num_args = 0..=1, require_equals = true)]
    skip_hash_check: bool,
}

impl Args {
    /// Restores the snapshot, and prints the next steps.
    #[allow(clippy::print_stdout)]
    pub fn run(self) -> Result<()> {
        let dir = self.data_dir.clone().unwrap_or_else(|| PathBuf::from(format!("{}.etcd", self.name)));
        let (info, next) = match ServerFile::read(&dir)? {
            Some(server) => (
                self.restore_server(&dir, &server)?,
                "stop all other servers, which would otherwise continue as a second cluster, and empty their data directories; then \
                 start this server and join them to it. Join tokens that were deleted after the snapshot are valid again",
            ),
            None if dir.join("pki").exists() => bail!(
                "{} has a server's pki/ but no server.json: put that back too, or use an empty directory to restore a member of `tricorn \
                 etcd`",
                dir.display()
            ),
            None => (self.restore_member(&dir)?, "start the members with the same --initial-cluster"),
        };
        println!("restored revision {} ({} rows) into {}\nNext: {next}.", info.revision, info.rows, dir.display());
        Ok(())
    }

    fn restore_member(&self, dir: &Path) -> Result<SnapshotInfo> {
        let mut members = initial_members(&self.initial_cluster)?;
        if members.is_empty() {
            let urls = &self.initial_advertise_peer_urls;
            let peer_urls = if urls.is_empty() { vec![DEFAULT_PEER_URL.to_owned()] } else { urls.clone() };
            members.push(InitialMember { name: self.name.clone(), peer_urls });
        }
        let bump = self.bump_revision.map_or(0, i64::from);
        if bump > 0 && !self.mark_compacted {
            // As in etcdutl. An etcd database records a revision without keys only as a compaction, so the next snapshot would lose the
            // bump.
            bail!("--bump-revision needs --mark-compacted, so that watchers notice that the history has changed");
        }
        if Store::needs_takeover(dir) {
            bail!("{} is not empty, it has the data of an etcd; restore into a fresh directory", dir.display());
        }
        // Both of the other forms say that a member of `tricorn etcd` is meant.
        if self.data_dir.is_some() && self.initial_cluster.is_empty() && self.snapshot().is_of_servers()? {
            bail!(
                "no server could start from the result, so nothing was restored: a snapshot lacks the cluster's keys. First put the pki/ \
                 and server.json of one of its servers into {}, or use `tricorn restore` with a backup. For a member of `tricorn etcd`, \
                 add --initial-cluster",
                dir.display()
            );
        }
        let wal_path = wal_dir::from_flag(&std::path::absolute(dir)?, self.wal_dir.as_deref())?;
        let _lock = lock::acquire_private(dir)?;
        if let Some(wal_path) = &wal_path {
            wal_dir::link(&std::path::absolute(dir)?, Some(wal_path))?;
        }
        let info = self.snapshot().restore(RestoreConfig {
            name: self.name.clone(),
            disk: Arc::new(RocksDisk::at(dir)),
            members,
            token: self.initial_cluster_token.clone(),
            bump_revision: bump,
            mark_compacted: self.mark_compacted,
        })?;
        shut_out_etcd(dir).with_context(|| format!("write the marker that stops etcd from starting in {}", dir.display()))?;
        Ok(info)
    }

    fn restore_server(&self, dir: &Path, server: &ServerFile) -> Result<SnapshotInfo> {
        if !self.initial_cluster.is_empty() {
            bail!("{} belongs to a server, which is restored alone and then joined by the others: remove --initial-cluster", dir.display());
        }
        if self.wal_dir.is_some() {
            bail!("{} belongs to a server, which does not support --wal-dir", dir.display());
        }
        let _lock = lock::acquire(dir)?;
        let peers = match self.initial_advertise_peer_urls.as_slice() {
            // A guess, which the server corrects when it starts.
            [] => vec![format!("https://{}", SocketAddr::new(default_route_address("").unwrap_or(Ipv4Addr::LOCALHOST.into()), 2380))],
            urls => urls.to_vec(),
        };
        self.snapshot().restore_server(dir, Arc::new(RocksDisk::at(dir)), server, peers, self.bump_revision.map_or(0, i64::from))
    }

    fn snapshot(&self) -> SnapshotFile<'_> {
        SnapshotFile { path: &self.file, skip_hash_check: self.skip_hash_check }
    }
}
