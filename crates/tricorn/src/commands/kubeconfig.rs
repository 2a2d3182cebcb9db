//! `tricorn kubeconfig`.

use anyhow::{Context, Result};

use crate::admin::KubeconfigArgs;
use crate::yaml;

/// Print the administrator's kubeconfig, which grants full access to the cluster
#[derive(clap::Args)]
#[command(after_help = "Examples:\n  tricorn kubeconfig > ~/.kube/config\n  tricorn kubeconfig --server https://api.example.org:6443")]
pub struct Args {
    #[command(flatten)]
    cluster: KubeconfigArgs,
    /// Replace the server URL, for use from another machine
    #[arg(long)]
    server: Option<String>,
}

impl Args {
    /// Prints the kubeconfig.
    #[allow(clippy::print_stdout)]
    pub async fn run(self) -> Result<()> {
        let path = self.cluster.path()?;
        let text = std::fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))?;
        let Some(server) = self.server else {
            print!("{text}");
            return Ok(());
        };
        let mut config = yaml::mapping(&text).with_context(|| format!("read {}", path.display()))?;
        let clusters = config.get_mut("clusters").and_then(|clusters| clusters.as_array_mut());
        for cluster in clusters.into_iter().flatten() {
            if let Some(cluster) = cluster.get_mut("cluster").and_then(|cluster| cluster.as_object_mut()) {
                cluster.insert("server".into(), server.clone().into());
            }
        }
        print!("{}", yaml::to_string(&config)?);
        Ok(())
    }
}
