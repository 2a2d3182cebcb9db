//! `tricorn status`.

mod local;
mod text;

use std::io::{IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result};
use tricorn_cluster::join::server_uri;
use tricorn_cluster::status::{Health, Survey};
use tricorn_meta::Timestamp;
use tricorn_testbed::StateFile;

use crate::admin::KubeconfigArgs;
pub use local::hosts_table;

const LOCAL_DATA_DIR: &str = "./tricorn-data";
const SERVER_DATA_DIR: &str = "/var/lib/tricorn";
const EXIT_DEGRADED: u8 = 3;
const EXIT_UNAVAILABLE: u8 = 4;
const WATCH_INTERVAL: Duration = Duration::from_secs(2);
/// Moves the cursor to the top left, and erases the screen.
const CLEAR_SCREEN: &str = "\x1b[H\x1b[2J";

/// Show the health of a cluster
///
/// It asks every server at its own address, so it also works without a quorum. The exit code is 0 if the cluster is healthy, 3 if it takes
/// writes but has a problem, and 4 if it takes none. For a cluster of `tricorn up`, it shows the hosts and exits with 0.
#[derive(clap::Args)]
#[command(
    after_help = "Examples:\n  tricorn status\n  tricorn status --watch\n  tricorn status -o json --data-dir /srv/tricorn\n  tricorn status --kubeconfig ~/.kube/config --server https://10.0.0.11:6443"
)]
pub struct Args {
    /// Data directory of a server, or of a cluster of `tricorn up` [default: ./tricorn-data, then KUBECONFIG, then /var/lib/tricorn]
    #[arg(long, env = "TRICORN_DATA_DIR", value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// The kubeconfig of an administrator, or of a user in the group system:monitoring
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// Further servers to ask for the member list, as https://HOST:6443. Useful on another machine when the virtual IP is gone
    #[arg(long, value_name = "URL", value_delimiter = ',')]
    server: Vec<String>,
    /// Ask again every two seconds, until interrupted
    #[arg(short, long)]
    watch: bool,
    /// Print as JSON; with --watch, one line each time
    #[arg(short, long, value_name = "FORMAT", value_parser = ["json"])]
    output: Option<String>,
}

/// The cluster that is shown.
enum Target {
    /// That of `tricorn up`.
    Local(StateFile),
    Servers(Box<Survey>),
}

impl Args {
    /// Queries every server, and prints the result.
    pub async fn run(self) -> Result<ExitCode> {
        let (mut target, is_json) = (self.target().await?, self.output.is_some());
        let print = |text: &str| std::io::stdout().write_all(text.as_bytes()).context("write to standard output");
        if !self.watch {
            let (text, code) = target.show(is_json).await?;
            return print(&text).map(|()| code);
        }
        let separator = match (is_json, std::io::stdout().is_terminal()) {
            (true, _) => "",
            (false, true) => CLEAR_SCREEN,
            (false, false) => "\n",
        };
        loop {
            match target.show(is_json).await {
                Ok((text, _)) => print(&format!("{separator}{text}"))?,
                Err(error) => eprintln!("tricorn: {error:#}"),
            }
            tokio::time::sleep(WATCH_INTERVAL).await;
        }
    }

    async fn target(&self) -> Result<Target> {
        let has = |dir: &Path, file: &str| dir.join(file).exists();
        let is_local = |dir: &Path| has(dir, "cluster.json");
        let local = |dir: &Path| -> Result<Target> { Ok(Target::Local(StateFile::new(dir)?)) };
        let kubeconfig = match (self.kubeconfig.clone(), self.data_dir.as_deref()) {
            (_, Some(dir)) if is_local(dir) => return local(dir),
            (Some(path), _) => Some(path),
            (None, Some(dir)) if has(dir, "server.json") => Some(dir.join("kubeconfig")),
            // A worker's directory has no credentials for this, but its configuration file names it all the same.
            (None, Some(dir)) if has(dir, "agent.json") => None,
            (None, Some(dir)) => {
                // The files of a server's directory are hidden from other users.
                if let Err(error) = dir.join("server.json").try_exists() {
                    return Err(error).with_context(|| format!("read {}", dir.display()));
                }
                return local(dir);
            }
            (None, None) if is_local(Path::new(LOCAL_DATA_DIR)) => return local(Path::new(LOCAL_DATA_DIR)),
            (None, None) => None,
        };
        let cluster = KubeconfigArgs::at(kubeconfig);
        let beside = cluster.path()?.with_file_name("");
        // The hosts of such a cluster cannot be reached at their own addresses.
        if is_local(&beside) {
            return local(&beside.join("."));
        }
        let seeds = self.server.iter().map(|url| server_uri(url)).collect::<Result<_>>()?;
        let data_dirs = [beside.as_path(), self.data_dir.as_deref().unwrap_or(Path::new(SERVER_DATA_DIR))];
        Ok(Target::Servers(Box::new(Survey::new(cluster.config().await?, &data_dirs, seeds))))
    }
}

impl Target {
    /// The output and the exit code.
    async fn show(&mut self, is_json: bool) -> Result<(String, ExitCode)> {
        match self {
            Self::Local(file) => {
                let status = tricorn_testbed::status(file).await?;
                Ok((if is_json { serde_json::to_string(&status)? + "\n" } else { local::to_text(&status) }, ExitCode::SUCCESS))
            }
            Self::Servers(survey) => {
                let now = Timestamp::from(SystemTime::now()).seconds();
                let status = Box::pin(survey.run(now)).await.context("ask for the cluster's status")?;
                let code = match status.health {
                    Health::Healthy => ExitCode::SUCCESS,
                    Health::Degraded => EXIT_DEGRADED.into(),
                    Health::Unavailable => EXIT_UNAVAILABLE.into(),
                };
                Ok((if is_json { serde_json::to_string(&status)? + "\n" } else { text::to_text(&status, now) }, code))
            }
        }
    }
}
