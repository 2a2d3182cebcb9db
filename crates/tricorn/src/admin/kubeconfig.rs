//! Finds and reads the administrator's kubeconfig.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use kube::config::{KubeConfigOptions, Kubeconfig};
use tricorn_cluster::text_file;

use super::AdminClient;

/// The data directories that are searched when no kubeconfig is given: that of `tricorn up`, and that of a server.
const DEFAULT_DATA_DIRS: [&str; 2] = ["tricorn-data", "/var/lib/tricorn"];
/// The hidden flag that gets `data-dir` from the configuration file. Some commands have a `--data-dir` of their own.
pub const DATA_DIR_FLAG: &str = "server-data-dir";

/// The flag that selects a cluster.
#[derive(clap::Args)]
pub struct KubeconfigArgs {
    /// The administrator's kubeconfig, or several separated by colons [default: the one in the configured data-dir, in ./tricorn-data or in
    /// /var/lib/tricorn]
    #[arg(long, env = "KUBECONFIG", value_name = "FILE", global = true)]
    kubeconfig: Option<PathBuf>,
    #[arg(long = DATA_DIR_FLAG, env = "TRICORN_DATA_DIR", global = true, hide = true)]
    server_data_dir: Option<PathBuf>,
}

impl KubeconfigArgs {
    /// Selects the kubeconfig at `path`. Without one, `KUBECONFIG` and the default paths apply.
    pub fn at(path: Option<PathBuf>) -> Self {
        let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
        Self { kubeconfig: path.or_else(|| variable("KUBECONFIG")), server_data_dir: variable("TRICORN_DATA_DIR") }
    }

    /// The files to read, of which there is at least one. Like kubectl, this skips the missing files of a list.
    fn files(&self) -> Result<Vec<PathBuf>> {
        // A file that this user may not see is not missing: reading it gives the right error.
        let exists = |path: &PathBuf| path.try_exists().unwrap_or(true);
        let Some(given) = &self.kubeconfig else {
            let dirs = self.server_data_dir.as_deref().into_iter().chain(DEFAULT_DATA_DIRS.map(Path::new));
            let found = dirs.map(|dir| dir.join("kubeconfig")).find(exists);
            let advice = "no kubeconfig found: run this on a server, set --kubeconfig or KUBECONFIG, or start a cluster with `tricorn up`";
            return Ok(vec![found.context(advice)?]);
        };
        let listed: Vec<PathBuf> = std::env::split_paths(given).filter(exists).collect();
        Ok(if listed.is_empty() || given.exists() { vec![given.clone()] } else { listed })
    }

    /// The kubeconfig's path. Of a list, it is the first file that exists.
    pub fn path(&self) -> Result<PathBuf> {
        Ok(self.files()?.swap_remove(0))
    }

    /// The kubeconfig's text. Of a list, it has only the current context, since the files may hold the credentials of other clusters.
    pub fn text(&self) -> Result<String> {
        let files = self.files()?;
        if let [path] = &files[..] {
            return text_file::read(path).with_context(|| format!("read {}", path.display()));
        }
        let mut config = merge(&files)?;
        config.contexts.retain(|named| Some(&named.name) == config.current_context.as_ref());
        let Some(context) = config.contexts.first().and_then(|named| named.context.as_ref()) else {
            bail!("the kubeconfigs have no current context: select one with `kubectl config use-context`");
        };
        config.clusters.retain(|named| named.name == context.cluster);
        config.auth_infos.retain(|named| Some(&named.name) == context.user.as_ref());
        crate::yaml::to_string(&config)
    }

    /// The client settings of the current context. The client never retries: a write that got a 503 may have been applied.
    pub async fn config(&self) -> Result<kube::Config> {
        let files = self.files()?;
        let config = kube::Config::from_custom_kubeconfig(merge(&files)?, &KubeConfigOptions::default()).await;
        let mut config = config.with_context(|| format!("use {}", self.kubeconfig.as_ref().unwrap_or(&files[0]).display()))?;
        config.default_retry = false;
        Ok(config)
    }

    /// Creates a client from the kubeconfig.
    pub async fn admin(&self) -> Result<AdminClient> {
        let (mut config, path) = (self.config().await?, self.path()?);
        tricorn_cluster::status::bypass_missing_vip(&mut config, &path.with_file_name("")).await;
        Ok(AdminClient { client: kube::Client::try_from(config).with_context(|| format!("use {}", path.display()))? })
    }
}

/// Merges kubeconfigs as kubectl does: the first file that sets something wins, and a path is relative to its file.
fn merge(files: &[PathBuf]) -> Result<Kubeconfig> {
    files.iter().try_fold(Kubeconfig::default(), |merged, path| {
        let reading = || format!("read {}", path.display());
        let mut next = Kubeconfig::read_from(path).map_err(without_excerpt).with_context(reading)?;
        // kubectl writes an empty name into a file without a current context.
        next.current_context.take_if(|name| name.is_empty());
        merged.merge(next).with_context(reading)
    })
}

/// The first line of the cause. The parser follows it with an excerpt of the file, which may show a private key.
fn without_excerpt(error: kube::config::KubeconfigError) -> anyhow::Error {
    let cause = std::error::Error::source(&error).unwrap_or(&error).to_string();
    anyhow::Error::msg(cause.lines().next().unwrap_or_default().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kubeconfig(name: &str, current: &str) -> String {
        format!(
            "current-context: '{current}'\nclusters:\n- name: {name}\n  cluster: {{server: 'https://{name}.test'}}\n\
             users:\n- name: {name}\n  user: {{token: {name}-secret}}\n\
             contexts:\n- name: {name}\n  context: {{cluster: {name}, user: {name}}}\n"
        )
    }

    #[tokio::test]
    async fn a_list_is_merged_as_kubectl_does() {
        let dir = tempfile::tempdir().unwrap();
        let paths = ["missing", "a", "b"].map(|name| dir.path().join(name));
        std::fs::write(&paths[1], kubeconfig("a", "")).unwrap();
        std::fs::write(&paths[2], format!("\u{feff}{}", kubeconfig("b", "b").replace('\n', "\r\n"))).unwrap();
        let list = KubeconfigArgs::at(Some(format!(":{}", std::env::join_paths(&paths).unwrap().display()).into()));
        assert_eq!(list.config().await.unwrap().cluster_url.host(), Some("b.test"));
        let text = list.text().unwrap();
        assert!(text.contains("b-secret") && !text.contains("a-secret"), "{text}");
    }

    #[tokio::test]
    async fn an_error_names_the_file_and_does_not_quote_it() {
        let dir = tempfile::tempdir().unwrap();
        let args = KubeconfigArgs { kubeconfig: None, server_data_dir: Some(dir.path().into()) };
        std::fs::write(dir.path().join("kubeconfig"), "users:\n- user: {token: swordfish}\n name: [").unwrap();
        let error = format!("{:#}", args.config().await.unwrap_err());
        assert!(error.contains(dir.path().to_str().unwrap()) && !error.contains("swordfish"), "{error}");
    }
}
