//! Looks for signs of an existing cluster before `--cluster-init` creates one. A first server that is rebuilt on an empty disk usually still
//! has that flag in its configuration.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, anyhow};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::io::AsyncReadExt;
use tokio::net::TcpListener;
use tricorn_store::Store;

use super::ServerJoinConfig;
use crate::join::client::{is_tricorn_api, server_uri};
use crate::server_file::ServerFile;

/// How long a first start waits for a sign from the network. A leader dials a missing member every 100 ms.
const PROBE_TIME: Duration = Duration::from_millis(250);
/// The first byte that a TLS client sends. Health checks and port scans that only connect do not count.
const TLS_HANDSHAKE: u8 = 0x16;
/// A file in the data directory with what the network showed. A service manager restarts a refused server, and one of those starts would
/// fall into a moment when the other servers are silent.
pub(super) const EVIDENCE_FILE: &str = "existing-cluster";

/// Where a first start looks for an existing cluster, beside its data directory and `--join`.
pub struct FirstStart {
    /// The URL of the API at the virtual IP.
    pub vip_url: Option<String>,
    /// The address on which the store will listen for its peers.
    pub peer_address: SocketAddr,
    /// Where this server saves backups.
    pub backup_dir: PathBuf,
}

impl FirstStart {
    /// Fails if `config` would create a cluster although there are signs of an existing one. Any other start passes at once.
    pub async fn check(&self, config: &ServerJoinConfig) -> Result<()> {
        let dir = &config.data_dir;
        let is_creating = config.cluster_init && !config.force_new_cluster && !config.joins();
        if !is_creating || Store::is_bootstrapped(dir) || ServerFile::read(dir)?.is_some() {
            return Ok(());
        }
        if config.token.read().is_ok() {
            return Err(refusal(config, "it was given a join token, which only an existing cluster can have made", "remove the token"));
        }
        if let Some(path) = self.leftover(dir) {
            return Err(refusal(config, &format!("{} is left from an earlier server", path.display()), "move that away"));
        }
        let file = dir.join(EVIDENCE_FILE);
        let evidence = match std::fs::read_to_string(&file) {
            Ok(earlier) => format!("at an earlier start, {}", earlier.trim()),
            Err(_) => {
                let Some(evidence) = self.probe(&config.servers).await? else { return Ok(()) };
                if let Err(error) = tricorn_pki::files::write_public(&file, &format!("{evidence}\n")) {
                    tracing::warn!(%error, "failed to record the sign of an existing cluster");
                }
                evidence
            }
        };
        Err(refusal(config, &evidence, &format!("stop the old one or use other addresses, and delete {}", file.display())))
    }

    /// A file that only a server that has run can have left. Complete keys are judged when the cluster is created.
    fn leftover(&self, dir: &Path) -> Option<PathBuf> {
        let has_keys = dir.join("pki/service-account.key").exists();
        let files = ["kubeconfig", "token/server", "token/agent"].into_iter().chain((!has_keys).then_some("pki/server.crt"));
        let has_backups = std::fs::read_dir(&self.backup_dir).is_ok_and(|all| all.flatten().any(|entry| entry.path().is_file()));
        files.map(|file| dir.join(file)).find(|path| path.exists()).or_else(|| has_backups.then(|| self.backup_dir.clone()))
    }

    /// Asks the known addresses, and listens for peers meanwhile.
    async fn probe(&self, servers: &[String]) -> Result<Option<String>> {
        let servers = servers.iter().chain(&self.vip_url).map(|url| server_uri(url)).collect::<Result<Vec<_>>>()?;
        let ask = async |server: http::Uri| {
            let evidence = format!("a Tricorn API answers at {server}");
            is_tricorn_api(server, PROBE_TIME).await.then_some(evidence)
        };
        let answers = futures::future::join_all(servers.into_iter().map(ask));
        let (answers, caller) = tokio::join!(answers, tokio::time::timeout(PROBE_TIME, tls_caller(self.peer_address)));
        let dialled = |caller: SocketAddr| format!("{} dials this server's peer port, as a member of its cluster would", caller.ip());
        Ok(answers.into_iter().flatten().next().or_else(|| caller.ok().flatten().map(dialled)))
    }
}

/// The first client that begins a TLS handshake at `address`. `None` if the port is taken, which is reported later.
async fn tls_caller(address: SocketAddr) -> Option<SocketAddr> {
    let listener = TcpListener::bind(address).await.ok()?;
    let mut callers = FuturesUnordered::new();
    loop {
        tokio::select! {
            (mut stream, peer) = tricorn_net::accept(&listener) => callers.push(async move { (stream.read_u8().await.ok(), peer) }),
            Some((first_byte, peer)) = callers.next() => if first_byte == Some(TLS_HANDSHAKE) {
                return Some(peer);
            },
        }
    }
}

fn refusal(config: &ServerJoinConfig, evidence: &str, to_create_anyway: &str) -> anyhow::Error {
    anyhow!(
        "--cluster-init would create a second cluster: {evidence}.\n\
         To bring this server back, run on one of the other servers:\n  \
         tricorn member remove {}\n  \
         tricorn token create --role server > server-token\n\
         Then copy that file here, and replace --cluster-init with: --join https://OTHER-SERVER:6443 --token-file server-token\n\
         If no other server is left, use `tricorn restore`. If you do want a new cluster, {to_create_anyway}",
        config.name
    )
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;
    use tokio::net::{TcpSocket, TcpStream};

    use super::*;
    use crate::join::TokenSource;

    /// The socket keeps other tests from taking the peer port, and does not keep the check from listening on it.
    fn fixture(dir: &Path) -> (FirstStart, ServerJoinConfig, TcpSocket) {
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_reuseaddr(true).unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let config = ServerJoinConfig {
            name: "s1".into(),
            data_dir: dir.to_owned(),
            peer_url: String::new(),
            cluster_init: true,
            servers: Vec::new(),
            token: TokenSource { token: None, file: Some(dir.join("not-made-yet")) },
            force_new_cluster: false,
        };
        (FirstStart { vip_url: None, peer_address: socket.local_addr().unwrap(), backup_dir: dir.join("backups") }, config, socket)
    }

    #[tokio::test]
    async fn leftovers_and_tokens_are_signs_of_a_cluster() {
        let token = format!("\u{feff}TC1{}::server:secret\r\n", "ab".repeat(32));
        for (file, expected) in [
            ("backups/monday", "backups is left"),
            ("kubeconfig", "kubeconfig is left"),
            ("pki/server.crt", "server.crt is left"),
            ("not-made-yet", "given a join token"),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let (first_start, config, _socket) = fixture(dir.path());
            std::fs::create_dir_all(dir.path().join(file).parent().unwrap()).unwrap();
            std::fs::write(dir.path().join(file), &token).unwrap();
            let error = first_start.check(&config).await.unwrap_err().to_string();
            assert!(error.contains(expected) && error.contains("tricorn member remove s1"), "{error}");
            first_start.check(&ServerJoinConfig { cluster_init: false, ..config }).await.unwrap();
        }
    }

    #[tokio::test]
    async fn only_a_tls_client_at_the_peer_port_is_a_sign_and_it_is_remembered() {
        let dir = tempfile::tempdir().unwrap();
        let (first_start, config, _socket) = fixture(dir.path());
        let check_while_sending = async |bytes: &[u8]| {
            let dial = async {
                loop {
                    if let Ok(mut stream) = TcpStream::connect(first_start.peer_address).await {
                        let _closed = stream.write_all(bytes).await;
                    }
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
            };
            tokio::select! {
                checked = first_start.check(&config) => checked.map_err(|error| error.to_string()),
                never = dial => never,
            }
        };
        assert_eq!(check_while_sending(b"GET /health").await, Ok(()));
        assert!(check_while_sending(&[TLS_HANDSHAKE, 3, 1]).await.unwrap_err().contains("127.0.0.1 dials this server's peer port"));
        assert!(check_while_sending(b"").await.unwrap_err().contains("at an earlier start, 127.0.0.1 dials"));
    }
}
