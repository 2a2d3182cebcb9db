//! Kubernetes' own API server on loopback, over any servers that speak etcd v3: what ours is measured against, and asked beside.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, bail};
use tokio::process::{Child, Command};
use tricorn_pki::{Authority, Credentials, Kubeconfig, Profile, files, new_key, new_secret};

/// How long it may take to be ready.
const READY: Duration = Duration::from_secs(120);
/// How long its certificates are good for.
const LIFETIME: Duration = Duration::from_hours(24);
/// What a server of ours does without being told. Files are of its directory; nobody is ever sent to the advertised address.
const FLAGS: [&str; 12] = [
    "--bind-address=127.0.0.1",
    "--advertise-address=192.0.2.1",
    "--endpoint-reconciler-type=none",
    "--tls-cert-file=serving.crt",
    "--tls-private-key-file=serving.key",
    "--token-auth-file=tokens",
    "--authorization-mode=Node,RBAC",
    "--allow-privileged",
    "--service-account-issuer=https://kubernetes.default.svc.cluster.local",
    "--service-account-key-file=accounts.pub",
    "--service-account-signing-key-file=accounts.key",
    "--service-cluster-ip-range=10.43.0.0/16",
];

/// A running kube-apiserver, ended when dropped.
pub struct KubeApiserver {
    dir: PathBuf,
    process: Child,
}

impl KubeApiserver {
    /// Starts `program` on the store at `endpoints`, with more `flags` than it needs, and waits until it is ready. Keys and log lie in `dir`.
    pub async fn start(program: &Path, endpoints: &[String], flags: &[&str], dir: &Path) -> Result<Self> {
        let reserved = crate::Port::reserve().context("find a free port")?;
        let port = reserved.address().port();
        furnish(dir, port).with_context(|| format!("make keys in {}", dir.display()))?;
        let log = File::create(dir.join("log")).context("make kube-apiserver's log")?;
        let mut command = Command::new(std::path::absolute(program)?);
        command.args(FLAGS).args([format!("--secure-port={port}"), format!("--etcd-servers={}", endpoints.join(","))]).args(flags);
        command.current_dir(dir).stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).kill_on_drop(true);
        let process = command.spawn().with_context(|| format!("start {}", program.display()))?;
        let mut started = Self { dir: dir.to_owned(), process };
        started.ready().await?;
        Ok(started)
    }

    /// The administrator's kubeconfig.
    pub fn kubeconfig(&self) -> PathBuf {
        self.dir.join("kubeconfig")
    }

    /// A client of the administrator's.
    pub async fn client(&self) -> Result<kube::Client> {
        Ok(crate::api::config(&self.kubeconfig()).await?.try_into()?)
    }

    /// Its process; none once that has ended.
    pub fn pid(&self) -> Option<u32> {
        self.process.id()
    }

    /// What it has said.
    pub fn log(&self) -> String {
        std::fs::read_to_string(self.dir.join("log")).unwrap_or_default()
    }

    async fn ready(&mut self) -> Result<()> {
        let client = self.client().await?;
        let begun = Instant::now();
        // It says that it is ready before it has made the namespace.
        for path in ["/readyz", "/api/v1/namespaces/default"] {
            while let Err(error) = client.request_text(http::Request::get(path).body(Vec::new())?).await {
                if self.process.try_wait()?.is_some() || begun.elapsed() > READY {
                    bail!("kube-apiserver is not ready ({error}); it said last: {}", self.log().lines().last().unwrap_or_default());
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
        Ok(())
    }
}

/// Writes the files that the flags name. The administrator has a token, which costs it less than a certificate that it checks with each request.
fn furnish(dir: &Path, port: u16) -> Result<()> {
    std::fs::create_dir_all(dir)?;
    let (now, token) = (SystemTime::now(), new_secret());
    let authority = Authority::create("upstream", now, LIFETIME)?;
    files::write_identity(dir, "serving", &authority.issue(&Profile::server("kube-apiserver", vec!["127.0.0.1".into()], LIFETIME), now)?)?;
    let (private, public) = new_key()?;
    files::write_private(&dir.join("accounts.key"), &private)?;
    files::write_public(&dir.join("accounts.pub"), &public)?;
    files::write_private(&dir.join("tokens"), &format!("{token},system:admin,,system:masters\n"))?;
    let kubeconfig = Kubeconfig {
        cluster: "upstream".into(),
        server: format!("https://127.0.0.1:{port}"),
        authority_pem: authority.certificate_pem().into(),
        user: "admin".into(),
        credentials: Credentials::Token(token),
        namespace: None,
    };
    Ok(files::write_private(&dir.join("kubeconfig"), &kubeconfig.to_yaml())?)
}
