//! A cluster of Kubernetes API servers, each on its own host, and a client for one server.

use super::reference::shortened;
use super::{Builds, ClusterOptions, Failure, Membership, System};
use crate::check::contents::Contents;
use crate::kv::KeyValue;
use crate::shim::Shim;
use anyhow::{Context, Result, bail};
use async_trait::async_trait;
use hyper_util::client::legacy::Client as Http;
use hyper_util::rt::{TokioExecutor, TokioIo};
use k8s_openapi::api::core::v1::{ConfigMap, Namespace};
use kube::api::{DeleteParams, DynamicObject, ListParams, ObjectList, Patch, PatchParams, PostParams};
use kube::client::{Body, ConfigExt};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Api, Config};
use parking_lot::RwLock;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write as _;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tricorn_testbed::{Cluster, ClusterConfig, Silent, StateFile};

const PORT: u16 = 6443;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
/// The namespace of all workloads.
const NAMESPACE: &str = "jepsen";
/// The resources that workloads and their controllers create.
const RESOURCES: [(&str, &str); 6] = [
    ("api/v1", "configmaps"),
    ("api/v1", "pods"),
    ("api/v1", "resourcequotas"),
    ("api/v1", "serviceaccounts"),
    ("apis/apps/v1", "replicasets"),
    ("apis/coordination.k8s.io/v1", "leases"),
];

/// Servers without workers.
pub struct ApiCluster {
    cluster: Cluster,
    builds: Option<Builds>,
    /// The current members.
    pub(super) members: RwLock<Vec<String>>,
    shims: BTreeMap<String, Shim>,
}

/// A client of one server.
#[derive(Clone)]
pub struct ApiClient {
    /// The server.
    pub node: String,
    /// The ConfigMaps that most workloads use.
    pub objects: Api<ConfigMap>,
    /// For requests of any other kind.
    pub client: kube::Client,
}

/// The parent of each server's directory for files that must survive a wipe of its data.
fn persistent_dir(dir: &Path) -> PathBuf {
    dir.join("aside")
}

impl ApiCluster {
    /// Starts servers in `dir` and waits until each is ready.
    pub async fn start(dir: &Path, options: &ClusterOptions, has_vip: bool) -> Result<Self> {
        let (true, Some(binary)) = (options.program.shimmed, options.program.command.first()) else {
            bail!("{} does not serve the Kubernetes API: use the tricorn target", options.program.name);
        };
        std::fs::create_dir_all(dir).with_context(|| format!("create {}", dir.display()))?;
        let dir = dir.canonicalize().with_context(|| format!("find {}", dir.display()))?;
        let (builds, servers) = (options.builds()?, options.members);
        let mut config = ClusterConfig::new(&dir, binary);
        (config.servers, config.workers, config.api_port, config.subnet) = (servers, 0, 0, options.subnet);
        (config.own_disks, config.vip) = (options.own_disks, has_vip);
        let names: Vec<String> = (1..=servers).map(|number| format!("s{number}")).collect();
        let mut shims = BTreeMap::new();
        for name in &names {
            let shim = Shim::prepare(&persistent_dir(&dir).join(name), &dir.join(name))?;
            config.host_env.insert(name.clone(), shim.environment());
            shims.insert(name.clone(), shim);
        }
        let cluster = Cluster::start(config, &Silent).await?;
        let group = Self { cluster, builds, members: RwLock::new(names), shims };
        let client = group.connect("s1").await?;
        let namespace =
            Namespace { metadata: kube::api::ObjectMeta { name: Some(NAMESPACE.into()), ..Default::default() }, ..Default::default() };
        Api::<Namespace>::all(client).create(&PostParams::default(), &namespace).await.context("create the namespace")?;
        Ok(group)
    }

    /// The API's virtual IP, if the servers have one.
    pub fn vip(&self) -> Option<IpAddr> {
        self.cluster.vip()
    }

    /// A server's data directory.
    pub(super) fn data(&self, name: &str) -> PathBuf {
        self.cluster.dir().join(name)
    }

    /// Configures a stopped, empty server to join the others at its next start.
    pub(super) fn joining(&self, name: &str, token: &str) -> Result<()> {
        let file = persistent_dir(self.cluster.dir()).join(name).join("token");
        let mut options = File::options();
        let written = options.write(true).create(true).truncate(true).mode(0o600).open(&file);
        written.and_then(|mut open| open.write_all(token.as_bytes())).with_context(|| format!("write {}", file.display()))?;
        let members = self.names();
        self.file().update(|state| {
            let others = state.hosts.iter().filter(|host| members.contains(&host.name));
            let urls: Vec<String> = others.map(|host| format!("https://{}:{PORT}", host.address)).collect();
            let urls = urls.join(",");
            for host in state.hosts.iter_mut().filter(|host| host.name == name) {
                // Drop its old flags for bootstrapping or joining.
                if let Some(at) = host.argv.iter().position(|flag| flag == "--join") {
                    host.argv.drain(at..(at + 2).min(host.argv.len()));
                }
                host.argv.retain(|flag| flag != "--cluster-init");
                host.argv.extend(["--join".to_owned(), urls.clone()]);
                host.env.retain(|(variable, _)| variable != "TRICORN_TOKEN_FILE");
                host.env.push(("TRICORN_TOKEN_FILE".to_owned(), file.display().to_string()));
            }
            Ok(())
        })?;
        Ok(())
    }

    pub(super) async fn connect(&self, name: &str) -> Result<kube::Client> {
        let address = SocketAddr::from((self.file().read()?.host(name)?.address, PORT));
        let kubeconfig = Kubeconfig::read_from(self.cluster.kubeconfig()).context("read the kubeconfig")?;
        let mut config = Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default()).await?;
        config.cluster_url = format!("https://{address}").parse().context("create a server's URL")?;
        let dialer = self.cluster.dialer().clone();
        let connect = tower::service_fn(move |_: http::Uri| {
            let dialer = dialer.clone();
            async move { dialer.connect(address, CONNECT_TIMEOUT).await.map(TokioIo::new) }
        });
        let https = config.rustls_https_connector_with_connector(connect)?;
        let http: Http<_, Body> = Http::builder(TokioExecutor::new()).build(https);
        let service = tower::ServiceBuilder::new().layer(config.base_uri_layer()).service(http);
        Ok(kube::Client::new(service, NAMESPACE))
    }

    /// A client of one server.
    pub async fn client(&self, name: &str) -> Result<ApiClient> {
        let client = self.connect(name).await?;
        Ok(ApiClient { node: name.to_owned(), objects: Api::namespaced(client.clone(), NAMESPACE), client })
    }
}

#[async_trait]
impl System for ApiCluster {
    fn program(&self) -> &str {
        "tricorn-server"
    }

    fn names(&self) -> Vec<String> {
        self.members.read().clone()
    }

    fn hosts(&self) -> Vec<String> {
        self.shims.keys().cloned().collect()
    }

    fn file(&self) -> &StateFile {
        self.cluster.file()
    }

    fn shim(&self, name: &str) -> Option<&Shim> {
        self.shims.get(name)
    }

    fn builds(&self) -> Option<&Builds> {
        self.builds.as_ref()
    }

    async fn leader(&self) -> Option<String> {
        tricorn_testbed::status(self.file()).await.ok()?.leader
    }

    async fn check_health(&self, name: &str) -> Result<(), Failure> {
        let client = self.client(name).await.map_err(|error| Failure::Definite(format!("{error:#}")))?;
        client.list().await.map(drop)
    }

    fn membership(&self) -> Option<&dyn Membership> {
        Some(self)
    }

    fn api(&self) -> Option<&ApiCluster> {
        Some(self)
    }
}

/// Classifies an error as definite or indeterminate.
fn failure(error: &kube::Error) -> Failure {
    match error {
        kube::Error::Api(status) if status.code < 500 => {
            Failure::Definite(format!("{} {}: {}", status.code, status.reason, status.message))
        }
        error => Failure::Unknown(error.to_string()),
    }
}

/// Awaits a request with a timeout, and classifies its error.
pub async fn within<T>(call: impl Future<Output = kube::Result<T>>) -> Result<T, Failure> {
    match tokio::time::timeout(REQUEST_TIMEOUT, call).await {
        Ok(response) => response.map_err(|error| failure(&error)),
        Err(_) => Err(Failure::Unknown(format!("no response within {REQUEST_TIMEOUT:?}"))),
    }
}

/// Makes a read's failure definite, since a read has no effect.
pub fn as_read<T>(response: Result<T, Failure>) -> Result<T, Failure> {
    response.map_err(|failure| Failure::Definite(failure.to_string()))
}

/// The resourceVersion of an object.
pub fn version(object: &impl kube::Resource) -> i64 {
    object.meta().resource_version.as_deref().and_then(|text| text.parse().ok()).unwrap_or(0)
}

impl ApiClient {
    /// The API for another kind in the test namespace.
    pub fn of<K>(&self) -> Api<K>
    where
        K: kube::Resource<Scope = k8s_openapi::NamespaceResourceScope>,
        K::DynamicType: Default,
    {
        Api::namespaced(self.client.clone(), NAMESPACE)
    }

    /// A linearizable get.
    pub async fn get(&self, name: &str) -> Result<Option<ConfigMap>, Failure> {
        as_read(within(self.objects.get_opt(name)).await)
    }

    /// A linearizable list, with its resourceVersion.
    pub async fn list(&self) -> Result<(i64, Vec<ConfigMap>), Failure> {
        let list = as_read(within(self.objects.list(&ListParams::default())).await)?;
        let revision = list.metadata.resource_version.as_deref().and_then(|text| text.parse().ok()).unwrap_or(0);
        Ok((revision, list.items))
    }

    /// All workload objects on this server at one revision.
    pub async fn contents(&self, revision: i64) -> Result<Contents, Failure> {
        let unread = |error: &dyn std::fmt::Display| Failure::Definite(format!("read a list: {error}"));
        let mut kvs = Vec::new();
        for (group, kind) in RESOURCES {
            let path = format!("/{group}/namespaces/{NAMESPACE}/{kind}?resourceVersion={revision}&resourceVersionMatch=Exact");
            let request = http::Request::get(path).body(Vec::new()).map_err(|error| unread(&error))?;
            let list: ObjectList<DynamicObject> = as_read(within(self.client.request(request)).await)?;
            if list.metadata.resource_version.as_deref() != Some(&revision.to_string()) {
                let got = list.metadata.resource_version.unwrap_or_default();
                return Err(unread(&format!("requested {kind} at revision {revision}, but got {got:?}")));
            }
            for object in &list.items {
                let key = format!("{kind}/{}", object.metadata.name.as_deref().unwrap_or_default());
                let value = serde_json::to_string(object).map_err(|error| unread(&error))?;
                kvs.push(KeyValue { key, value: shortened(value), mod_revision: version(object), ..Default::default() });
            }
        }
        Ok(Contents { revision, kvs })
    }

    /// Creates an object.
    pub async fn create(&self, object: &ConfigMap) -> Result<ConfigMap, Failure> {
        within(self.objects.create(&PostParams::default(), object)).await
    }

    /// Replaces an object if its resourceVersion still matches.
    pub async fn replace(&self, name: &str, object: &ConfigMap) -> Result<ConfigMap, Failure> {
        within(self.objects.replace(name, &PostParams::default(), object)).await
    }

    /// Deletes an object.
    pub async fn delete(&self, name: &str) -> Result<(), Failure> {
        within(self.objects.delete(name, &DeleteParams::default())).await.map(drop)
    }

    /// Applies an object as `manager`.
    pub async fn apply(&self, name: &str, manager: &str, object: &ConfigMap) -> Result<ConfigMap, Failure> {
        within(self.objects.patch(name, &PatchParams::apply(manager), &Patch::Apply(object))).await
    }
}
