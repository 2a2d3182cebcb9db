//! Runs the upstream kube-apiserver on loopback, on any etcd v3 servers, for benchmarks and differential tests.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, bail};
use tokio::process::{Child, Command};
use tricorn_pki::{Authority, Credentials, Kubeconfig, Profile, files, new_key, new_secret};

/// How long it may take to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(120);
/// The validity of its certificates.
const CERTIFICATE_LIFETIME: Duration = Duration::from_hours(24);
/// Flags that match Tricorn's defaults. File names are relative to its directory. The advertised address is never contacted.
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

/// A running kube-apiserver, killed on drop.
pub struct KubeApiserver {
    dir: PathBuf,
    process: Child,
}

impl KubeApiserver {
    /// Starts `program` on the store at `endpoints` with extra `flags`, and waits until it is ready. Its keys and log go into `dir`.
    pub async fn start(program: &Path, endpoints: &[String], flags: &[&str], dir: &Path) -> Result<Self> {
        let reserved = crate::ReservedPort::reserve().context("find a free port")?;
        let port = reserved.address().port();
        write_credentials(dir, port).with_context(|| format!("create keys in {}", dir.display()))?;
        let log = File::create(dir.join("log")).context("create kube-apiserver's log")?;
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

    /// A client with the administrator's rights.
    pub async fn client(&self) -> Result<kube::Client> {
        Ok(crate::api::config(&self.kubeconfig()).await?.try_into()?)
    }

    /// Its process ID, or `None` after it has exited.
    pub fn pid(&self) -> Option<u32> {
        self.process.id()
    }

    /// Its log so far.
    pub fn log(&self) -> String {
        std::fs::read_to_string(self.dir.join("log")).unwrap_or_default()
    }

    async fn ready(&mut self) -> Result<()> {
        let client = self.client().await?;
        let start = Instant::now();
        // `/readyz` succeeds before the default namespace exists.
        for path in ["/readyz", "/api/v1/namespaces/default"] {
            while let Err(error) = client.request_text(http::Request::get(path).body(Vec::new())?).await {
                if self.process.try_wait()?.is_some() || start.elapsed() > READY_TIMEOUT {
                    bail!("kube-apiserver is not ready ({error}); its log ends with: {}", self.log().lines().last().unwrap_or_default());
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
        Ok(())
    }
}

/// Writes the files that [`FLAGS`] name. The administrator uses a token, because verifying a certificate on every request would slow
/// kube-apiserver.
fn write_credentials(dir: &Path, port: u16) -> Result<()> {
    std::fs::create_dir_all(dir)?;
    let (now, token) = (SystemTime::now(), new_secret());
    let authority = Authority::create("upstream", now, CERTIFICATE_LIFETIME)?;
    files::write_identity(
        dir,
        "serving",
        &authority.issue(&Profile::server("kube-apiserver", vec!["127.0.0.1".into()], CERTIFICATE_LIFETIME), now)?,
    )?;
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
