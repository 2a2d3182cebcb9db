//! `tricorn snapshot restore`: a data directory from a backup, for a whole server or for a member of `tricorn etcd`.

use std::fs::File;
use std::io::BufReader;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, bail};
use tricorn_store::{
    InitialMember, RestoreConfig, SnapshotInfo, Store, is_etcd, put_back, restore, restore_etcd, set_aside, shut_out_etcd,
};
use tricorn_store_rocksdb::RocksDisk;

use super::etcd::{initial_members, log_dir};
use super::own_address;
use crate::lock;
use crate::server::{ServerFile, bump};

/// The flags.
#[derive(clap::Args)]
#[command(
    after_help = "Examples:\n  tricorn snapshot restore monday.snap --data-dir /var/lib/tricorn      (a stopped server: it begins the cluster anew, the others join it again)\n  tricorn snapshot restore etcd.db --name a --data-dir a.etcd \\\n    --initial-cluster a=http://10.0.0.1:2380,b=http://10.0.0.2:2380 --initial-advertise-peer-urls http://10.0.0.1:2380"
)]
pub struct Args {
    /// A file of `tricorn snapshot save` or `etcdctl snapshot save`, of Tricorn or of etcd
    file: PathBuf,
    /// A stopped server's data directory, with its pki/ and server.json, or an empty one for a member of `tricorn etcd`
    /// [default: NAME.etcd]
    #[arg(long)]
    data_dir: Option<PathBuf>,
    /// Where a member of `tricorn etcd` is to keep its log, if that is another disk
    #[arg(long)]
    wal_dir: Option<PathBuf>,
    /// The member's name
    #[arg(long, default_value = "default")]
    name: String,
    /// The members of the group that begins anew, NAME=URL; each restores the same snapshot [default: this one alone]
    #[arg(long, value_delimiter = ',')]
    initial_cluster: Vec<String>,
    /// Sets this group apart from others with the same members; a server draws one by chance
    #[arg(long, default_value = "etcd-cluster")]
    initial_cluster_token: String,
    /// Where other members reach this one [default: for a server, port 2380 of its address]
    #[arg(long, value_delimiter = ',')]
    initial_advertise_peer_urls: Vec<String>,
    /// How far revisions begin behind the snapshot's, so that none is given twice [default: 0]. A server's go on no sooner than at the microseconds since 1970
    #[arg(long)]
    bump_revision: Option<u32>,
    /// Make history unreadable, so that clients that watch begin anew; a server always does
    #[arg(long, num_args = 0..=1, require_equals = true)]
    mark_compacted: bool,
    /// Take a database file of etcd's that was copied from a data directory, and has no checksum
    #[arg(long, num_args = 0..=1, require_equals = true)]
    skip_hash_check: bool,
}

impl Args {
    /// Restores, and says what is next.
    #[allow(clippy::print_stdout)]
    pub fn run(self) -> Result<()> {
        let dir = self.data_dir.clone().unwrap_or_else(|| PathBuf::from(format!("{}.etcd", self.name)));
        let (info, next) = match ServerFile::read(&dir)? {
            Some(server) => (
                self.server(&dir, server)?,
                "stop all other servers, which would go on as a second cluster, and empty their data directories; then start this one, and let them \
                 join it. Join tokens that were deleted since are good again",
            ),
            None if dir.join("pki").exists() => bail!(
                "{} has the pki/ of a server and not its server.json: bring that back too, or restore a member of `tricorn etcd` into an empty directory",
                dir.display()
            ),
            None => (self.member(&dir)?, "start the members with the same --initial-cluster"),
        };
        println!("restored revision {} ({} rows) into {}\nNext: {next}.", info.revision, info.rows, dir.display());
        Ok(())
    }

    fn member(&self, dir: &Path) -> Result<SnapshotInfo> {
        let here = |urls: &[String]| if urls.is_empty() { vec!["http://localhost:2380".to_owned()] } else { urls.to_vec() };
        let mut members = initial_members(&self.initial_cluster)?;
        if members.is_empty() {
            members.push(InitialMember { name: self.name.clone(), peer_urls: here(&self.initial_advertise_peer_urls) });
        }
        let bump = self.bump_revision.map_or(0, i64::from);
        if bump > 0 && !self.mark_compacted {
            // As etcdutl has it. A file of etcd's tells a revision that has no key by its compaction alone, so the next snapshot would lose it.
            bail!("--bump-revision needs --mark-compacted: clients that watch must learn that history has changed");
        }
        if Store::takes_over(dir) {
            bail!("{} is not empty, it has the data of an etcd; restore into a fresh directory", dir.display());
        }
        let wal_dir = log_dir::named(&std::path::absolute(dir)?, self.wal_dir.as_deref())?;
        let _held = lock::take_closed(dir)?;
        if let Some(wal_dir) = &wal_dir {
            log_dir::place(&std::path::absolute(dir)?, Some(wal_dir))?;
        }
        let info = self.fill(dir, self.name.clone(), members, bump, self.mark_compacted)?;
        shut_out_etcd(dir).with_context(|| format!("keep etcd from starting in {}", dir.display()))?;
        Ok(info)
    }

    /// What the server's store held is set aside, not deleted.
    fn server(mut self, dir: &Path, server: ServerFile) -> Result<SnapshotInfo> {
        if !self.initial_cluster.is_empty() {
            bail!("{} is a server's: it begins the cluster alone, without --initial-cluster, and the others join it", dir.display());
        }
        if self.wal_dir.is_some() {
            bail!("{} is a server's, which has no --wal-dir", dir.display());
        }
        let _held = lock::take(dir)?;
        // Looked at before anything is moved.
        let (revision, now) = (super::snapshot::look(&self.file, self.skip_hash_check)?.revision, SystemTime::now());
        let micros = now.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_micros());
        let aside = dir.join(format!("replaced-{micros}"));
        set_aside(&RocksDisk::at(dir), &aside).with_context(|| format!("set the old state aside in {}", aside.display()))?;
        let peers = match self.initial_advertise_peer_urls.as_slice() {
            // A guess, which the server mends when it starts.
            [] => vec![format!("https://{}", SocketAddr::new(own_address("").unwrap_or(Ipv4Addr::LOCALHOST.into()), 2380))],
            urls => urls.to_vec(),
        };
        // Nobody has to come to the same id, and who joined after an earlier restore of this very file must not.
        self.initial_cluster_token = rand::random::<u64>().to_string();
        let name = server.name().to_owned();
        let members = vec![InitialMember { name: name.clone(), peer_urls: peers }];
        // Who follows etcd's guide asks for a billion, which is too little after an earlier restore.
        let by = bump(revision, now).max(self.bump_revision.map_or(0, i64::from));
        let restored = self.fill(dir, name, members, by, true).and_then(|info| {
            let (cluster_id, _) = Store::ids_in(&RocksDisk::at(dir))?.context("the restored store is gone")?;
            // It may be in its place all the same, and would not go with the old store.
            server.clone().founding(cluster_id).write(dir).or_else(|error| server.write(dir).and(Err(error)))?;
            Ok(info)
        });
        restored.map_err(|error| match put_back(&RocksDisk::at(dir), &aside) {
            Ok(()) => error.context("nothing was changed"),
            Err(back) => error.context(format!("the old state is in {} and could not be put back ({back})", aside.display())),
        })
    }

    fn fill(
        &self,
        dir: &Path,
        name: String,
        members: Vec<InitialMember>,
        bump_revision: i64,
        mark_compacted: bool,
    ) -> Result<SnapshotInfo> {
        let config = RestoreConfig {
            name,
            disk: Arc::new(RocksDisk::at(dir)),
            members,
            token: self.initial_cluster_token.clone(),
            bump_revision,
            mark_compacted,
        };
        let file = File::open(&self.file).with_context(|| format!("open {}", self.file.display()))?;
        let restored =
            if is_etcd(&file)? { restore_etcd(&file, self.skip_hash_check, config) } else { restore(BufReader::new(file), config) };
        restored.with_context(|| format!("restore {}", self.file.display()))
    }
}
