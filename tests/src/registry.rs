//! A password-protected image registry on a cluster's bridge: Debian's `docker-registry`.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, SystemTime};

use serde_json::json;
use tempfile::TempDir;
use tokio::process::{Child, Command};
use tricorn_pki::{Authority, Profile};

use crate::cache::cache;
use crate::cluster::TestCluster;
use crate::command::run;
use crate::wait::until;

/// The bridge's address in a [`TestCluster`] with the default subnet.
const BRIDGE: Ipv4Addr = Ipv4Addr::new(172, 30, 0, 1);
/// The bcrypt hash of [`Registry::PASSWORD`], at the lowest cost.
const PASSWORD_HASH: &str = "$2b$04$rQeERERSvex0932Y9pJs5ORRyCuVLdqY3tGNP9Ygf6wD7oX6ftNES";
const CERTIFICATE_LIFETIME: Duration = Duration::from_hours(24);
const START_DEADLINE: Duration = Duration::from_secs(60);

/// How a [`Registry`] is reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scheme {
    /// Plain HTTP.
    Http,
    /// TLS, with a certificate from a private CA: [`Registry::ca_file`].
    Https,
    /// The same, and clients must show a certificate: [`Registry::client_files`].
    MutualTls,
}

/// A registry that only the hosts of one cluster can reach. It stops, and its images are deleted, when it is dropped.
///
/// It is created before the cluster, whose `registries.yaml` names its address and CA, and [served](Registry::serve) afterwards.
pub struct Registry {
    scheme: Scheme,
    address: SocketAddr,
    user: Option<String>,
    /// The process, and the argument that takes nsenter into its network namespace.
    server: Option<(Child, String)>,
    dir: TempDir,
}

impl Registry {
    /// The only user, unless [another is chosen](Registry::with_user).
    pub const USER: &str = "puller";
    /// That user's password.
    pub const PASSWORD: &str = "correct-horse";

    /// A registry on `port` that is not running yet.
    ///
    /// # Panics
    /// If its certificates cannot be written.
    pub fn new(scheme: Scheme, port: u16) -> Self {
        let dir = tempfile::Builder::new().prefix("tricorn-registry-").tempdir().expect("a temporary directory");
        let registry = Self { scheme, address: SocketAddr::from((BRIDGE, port)), user: Some(Self::USER.to_owned()), server: None, dir };
        let now = SystemTime::now();
        let authority = Authority::create("test registry CA", now, CERTIFICATE_LIFETIME).unwrap();
        registry.write("ca.crt", authority.certificate_pem());
        let server = authority.issue(&Profile::server("registry", vec![BRIDGE.to_string()], CERTIFICATE_LIFETIME), now).unwrap();
        registry.write("server.pem", &(server.certificate_pem + &server.key_pem));
        // skopeo finds the client's certificate and the CA by these extensions.
        let client = authority.issue(&Profile::client("puller", &[], CERTIFICATE_LIFETIME), now).unwrap();
        registry.write("client.cert", &client.certificate_pem);
        registry.write("client.key", &client.key_pem);
        registry
    }

    /// Accepts another user's name with [`Registry::PASSWORD`], or, with none, asks for no password.
    #[must_use]
    pub fn with_user(self, user: Option<&str>) -> Self {
        Self { user: user.map(str::to_owned), ..self }
    }

    /// `HOST:PORT`, as image names begin.
    pub fn address(&self) -> String {
        self.address.to_string()
    }

    /// Its address with the scheme, as a mirror's endpoint.
    pub fn url(&self) -> String {
        format!("{}://{}", if self.scheme == Scheme::Http { "http" } else { "https" }, self.address)
    }

    /// The certificate of its CA, at a path that hosts can read too.
    pub fn ca_file(&self) -> PathBuf {
        self.dir.path().join("ca.crt")
    }

    /// The files of a client certificate that it accepts, and of its key.
    pub fn client_files(&self) -> (PathBuf, PathBuf) {
        (self.dir.path().join("client.cert"), self.dir.path().join("client.key"))
    }

    /// Its access log and warnings so far.
    pub fn log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("log")).unwrap_or_default()
    }

    /// Starts it on the bridge of `lab`, and waits until it accepts connections.
    ///
    /// # Panics
    /// If it does not start.
    pub async fn serve(mut self, cluster: &TestCluster) -> Self {
        let namespace = cluster.bridge_namespace();
        let log = std::fs::File::create(self.dir.path().join("log")).unwrap();
        let mut command = Command::new("nsenter");
        command.arg(&namespace).arg(program().await).arg("serve").arg(self.write_config());
        command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log).kill_on_drop(true);
        self.server = Some((command.spawn().expect("start docker-registry"), namespace));
        until("the registry listens", START_DEADLINE, async || {
            cluster.testbed.dialer().connect(self.address, Duration::from_secs(1)).await.map_err(|error| format!("{error}\n{}", self.log()))
        })
        .await;
        self
    }

    /// Pushes the image in a docker archive as `name` (`REPOSITORY:TAG`), and returns the reference to pull it by.
    ///
    /// # Panics
    /// If the registry is not being served, or the push fails.
    pub async fn push(&self, archive: &Path, name: &str) -> String {
        let (_, namespace) = self.server.as_ref().expect("the registry is being served");
        let reference = format!("{}/{name}", self.address);
        let trust = match self.scheme {
            Scheme::Http => "--dest-tls-verify=false".to_owned(),
            Scheme::Https | Scheme::MutualTls => format!("--dest-cert-dir={}", self.dir.path().display()),
        };
        let credentials = self.user.as_ref().map_or("--dest-no-creds".to_owned(), |user| format!("--dest-creds={user}:{}", Self::PASSWORD));
        let (from, to) = (format!("docker-archive:{}", archive.display()), format!("docker://{reference}"));
        let copy = ["skopeo", "--insecure-policy", "copy", "--quiet", "--dest-compress-level=1", &trust, &credentials, &from, &to];
        // The machine's HTTP proxy cannot be reached from the bridge.
        run("nsenter", &[&[namespace.as_str()], copy.as_slice()].concat(), &[("NO_PROXY", Path::new("*"))]).await.ok();
        reference
    }

    fn write_config(&self) -> PathBuf {
        let dir = self.dir.path();
        let mut config = json!({
            "version": "0.1",
            "log": {"level": "warn"},
            "storage": {"filesystem": {"rootdirectory": dir.join("storage")}},
            "http": {"addr": self.address()},
        });
        if let Some(user) = &self.user {
            config["auth"] = json!({"htpasswd": {"realm": "test", "path": self.write("htpasswd", &format!("{user}:{PASSWORD_HASH}\n"))}});
        }
        if self.scheme != Scheme::Http {
            config["http"]["tls"] = json!({"certificate": dir.join("server.pem"), "key": dir.join("server.pem")});
        }
        if self.scheme == Scheme::MutualTls {
            config["http"]["tls"]["clientcas"] = json!([self.ca_file()]);
        }
        self.write("config.yml", &config.to_string())
    }

    fn write(&self, name: &str, text: &str) -> PathBuf {
        let path = self.dir.path().join(name);
        std::fs::write(&path, text).unwrap();
        path
    }
}

/// The registry's executable. Its package is unpacked into the cache, because installing it would start a registry on the machine.
async fn program() -> PathBuf {
    let cached = cache("docker-registry");
    if !cached.is_file() {
        let parent = cached.parent().unwrap();
        std::fs::create_dir_all(parent).unwrap();
        let unpacked = tempfile::tempdir_in(parent).unwrap();
        run(TestCluster::repository().join("deploy/debian"), &[unpacked.path(), Path::new("docker-registry")], &[]).await.ok();
        std::fs::rename(unpacked.path().join("usr/bin/docker-registry"), &cached).unwrap();
    }
    cached
}
