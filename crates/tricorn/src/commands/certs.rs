//! `tricorn certs`.

mod revoke;
mod rotate_keys;

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context, Result};
use clap::Subcommand;
use tricorn_cluster::protocol::{MemberInfo, RotateCertificatesResponse};
use tricorn_meta::Timestamp;

use super::table::columns;
use crate::admin::{AdminClient, KubeconfigArgs};

/// Check and rotate certificates. Servers and workers also renew theirs automatically
#[derive(clap::Args)]
#[command(
    arg_required_else_help = true,
    after_help = "Examples:\n  tricorn certs check\n  tricorn certs check --data-dir ./tricorn-data/s1\n  tricorn certs rotate            all servers, one at a time\n  tricorn certs rotate s2 s3      only these servers\n  tricorn certs rotate-keys start"
)]
pub struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Subcommand)]
enum Action {
    /// Show the subject and remaining lifetime of each certificate
    Check {
        /// The data directory of a server or worker
        #[arg(long, env = "TRICORN_DATA_DIR", default_value = "/var/lib/tricorn")]
        data_dir: PathBuf,
    },
    /// Replace the keys and certificates of running servers
    ///
    /// New connections use the new certificates. The old ones, and kubeconfigs that contain them, stay valid until they expire. The
    /// cluster's CAs do not change: see rotate-keys. Workers keep their keys, which identify them, and renew their certificates automatically.
    Rotate {
        /// Server names [default: all servers]
        servers: Vec<String>,
        #[command(flatten)]
        cluster: KubeconfigArgs,
    },
    Revoke(revoke::Args),
    RotateKeys(rotate_keys::Args),
}

impl Args {
    /// Runs the subcommand.
    #[allow(clippy::print_stdout)]
    pub async fn run(self) -> Result<()> {
        match self.action {
            Action::Revoke(revoke) => revoke.run().await?,
            Action::Check { data_dir } => print!("{}", check(&data_dir)?),
            Action::RotateKeys(args) => args.run().await?,
            Action::Rotate { servers, cluster } => {
                let admin = cluster.admin().await?;
                let servers = if servers.is_empty() { server_names(&admin).await? } else { servers };
                let mut left = servers.as_slice();
                while let [server, later @ ..] = left {
                    let rotated: Result<RotateCertificatesResponse> = admin.post(&format!("/members/{server}/certificates"), &()).await;
                    let end = Timestamp::from_seconds(rotated.with_context(|| stopped_at(server, later))?.expires);
                    println!("{server} has new certificates, valid until {end}");
                    left = later;
                }
            }
        }
        Ok(())
    }
}

async fn server_names(admin: &AdminClient) -> Result<Vec<String>> {
    let members: Vec<MemberInfo> = admin.get("/members").await?;
    Ok(members.into_iter().map(|member| member.name).collect())
}

/// Names the server that failed and those that were not tried.
fn stopped_at(server: &str, later: &[String]) -> String {
    match later {
        [] => format!("stopped at {server}"),
        later => format!("stopped at {server}, before {}", later.join(", ")),
    }
}

fn check(data_dir: &Path) -> Result<String> {
    let pki = data_dir.join("pki");
    let entries = std::fs::read_dir(&pki)
        .with_context(|| format!("read {}: --data-dir must be the data directory of a server or worker", pki.display()))?;
    // Those of a worker in the server's process.
    let entries = entries.chain(std::fs::read_dir(data_dir.join("agent/pki")).into_iter().flatten());
    let mut paths: Vec<PathBuf> =
        entries.flatten().map(|entry| entry.path()).filter(|path| path.extension().is_some_and(|x| x == "crt")).collect();
    paths.sort();
    let now = SystemTime::now();
    let mut rows = vec![["FILE", "SUBJECT", "ISSUER", "DAYS LEFT", "NAMES"].map(str::to_owned)];
    for path in paths {
        let text = std::fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))?;
        let info = tricorn_pki::certificate_info(&text).with_context(|| format!("read {}", path.display()))?;
        let left = info.remaining(now).map_or("expired".to_owned(), |left| (left.as_secs() / 86_400).to_string());
        let file = path.strip_prefix(&pki).or_else(|_| path.strip_prefix(data_dir))?.display().to_string();
        rows.push([file, info.subject.common_name, info.issuer, left, info.names.join(",")]);
    }
    Ok(columns(&rows))
}

#[cfg(test)]
mod tests {
    use super::stopped_at;

    #[test]
    fn the_error_names_the_remaining_servers() {
        let later = ["s2", "s3"].map(str::to_owned);
        assert_eq!(stopped_at("s1", &later), "stopped at s1, before s2, s3");
        assert_eq!(stopped_at("s3", &[]), "stopped at s3");
    }
}
