//! The cost of a pod that comes or goes on another node. Every policy selects a real pod on the worker, and one of them admits that pod.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, Result};
use futures::{StreamExt, TryStreamExt, stream};
use k8s_openapi::api::core::v1::{Node, Pod, ServiceAccount};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::api::{Api, DeleteParams, ListParams, Patch, PatchParams, PostParams};
use serde_json::{Value, from_value, json};

use super::host::connect;
use super::{Cluster, OUTSIDE_NODE, READY_TIMEOUT, Row, Total};
use crate::ProgressFn;
use crate::services::CREATORS;

const SERVER: &str = "server";
const CLIENT: &str = "client";
const SERVER_PORT: u16 = 8080;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Measures with each number of policies, and then deletes the policies and the pods.
pub(super) async fn measure(
    client: &kube::Client,
    cluster: &Cluster,
    counts: &BTreeSet<usize>,
    rounds: usize,
    progress: ProgressFn<'_>,
) -> Result<Vec<Row>> {
    if counts.is_empty() {
        return Ok(Vec::new());
    }
    progress("starting a pod for the NetworkPolicies");
    let pods = Api::<Pod>::namespaced(client.clone(), "default");
    let policies = Api::<NetworkPolicy>::namespaced(client.clone(), "default");
    let mut remote = RemotePod::set_up(client, cluster).await?;
    let (mut rows, mut created) = (Vec::new(), 0);
    for &count in counts {
        progress(&format!("pod changes with {count} NetworkPolicies"));
        let create = async |number: usize| {
            let from = json!([{"podSelector": {"matchLabels": {"app": format!("{CLIENT}-{number}")}}}]);
            let spec =
                json!({"podSelector": {"matchLabels": {"app": SERVER}}, "ingress": [{"from": from, "ports": [{"port": SERVER_PORT}]}]});
            let policy = from_value(json!({"metadata": {"name": format!("policy-{number}")}, "spec": spec}))?;
            policies.create(&PostParams::default(), &policy).await.map(drop).context("create a NetworkPolicy")
        };
        stream::iter(created..count - 1).map(&create).buffered(CREATORS).try_collect::<()>().await?;
        // Once the last policy admits the pod, the agent has seen all of them.
        create(count - 1).await?;
        created = count;
        let app = format!("{CLIENT}-{}", count - 1);
        remote.come_or_go(&app).await?;
        remote.come_or_go(&app).await?;
        let mut total = Total::default();
        for _ in 0..rounds {
            total.add_round(cluster.agent_pid, async || remote.come_or_go(&app).await.map(|()| None)).await?;
        }
        if remote.exists {
            remote.come_or_go(&app).await?;
        }
        rows.push(Row { objects: count, ours: total.cost(), peer: None, peer_timed_out: false });
    }
    pods.delete(SERVER, &DeleteParams::default()).await.context("delete the server pod")?;
    policies.delete_collection(&DeleteParams::default(), &ListParams::default()).await.context("delete the NetworkPolicies")?;
    poll("the server pod to end", async || Ok(pods.get_opt(SERVER).await?.is_none().then_some(()))).await?;
    Ok(rows)
}

/// A pod that is only an object and an address on the outside host, whose Node has no kubelet.
struct RemotePod<'a> {
    cluster: &'a Cluster,
    pods: Api<Pod>,
    address: IpAddr,
    server: SocketAddr,
    exists: bool,
}

impl<'a> RemotePod<'a> {
    /// Starts the server pod, and routes between it and the remote pod's address.
    async fn set_up(client: &kube::Client, cluster: &'a Cluster) -> Result<Self> {
        let (pods, nodes) = (Api::<Pod>::namespaced(client.clone(), "default"), Api::<Node>::all(client.clone()));
        let accounts = Api::<ServiceAccount>::namespaced(client.clone(), "default");
        poll("the default ServiceAccount", async || Ok(accounts.get_opt("default").await?)).await?;
        let server = from_value(pod(SERVER, SERVER, &cluster.node_name, &cluster.image))?;
        pods.create(&PostParams::default(), &server).await.context("create the server pod")?;
        let server = poll("the server pod's address", async || Ok(pods.get(SERVER).await?.status.and_then(|status| status.pod_ip))).await?;
        let range = poll("a Node's pod CIDR", async || Ok(nodes.get(OUTSIDE_NODE).await?.spec.and_then(|spec| spec.pod_cidr))).await?;
        let first: Ipv4Addr = range.split('/').next().unwrap_or_default().parse().with_context(|| format!("the pod CIDR {range}"))?;
        let address = IpAddr::from(Ipv4Addr::from_bits(first.to_bits() + 2));
        cluster.outside.ip(&format!("address add {address}/32 dev lo")).await?;
        cluster.outside.ip(&format!("route add {server}/32 via {}", cluster.worker.address)).await?;
        Ok(Self { cluster, pods, address, server: SocketAddr::new(server.parse()?, SERVER_PORT), exists: false })
    }

    /// Creates the pod with the label `app`, or deletes it, and waits until the server admits or refuses its address.
    async fn come_or_go(&mut self, app: &str) -> Result<()> {
        if self.exists {
            self.pods.delete(CLIENT, &DeleteParams::default().grace_period(0)).await.context("delete a pod")?;
        } else {
            let pod = from_value(pod(CLIENT, app, OUTSIDE_NODE, &self.cluster.image))?;
            self.pods.create(&PostParams::default(), &pod).await.context("create a pod")?;
            let status = json!({"status": {"phase": "Running", "podIP": self.address, "podIPs": [{"ip": self.address}]}});
            self.pods.patch_status(CLIENT, &PatchParams::default(), &Patch::Merge(status)).await.context("set a pod's address")?;
        }
        self.exists = !self.exists;
        let (source, server, is_admitted) = (self.address, self.server, self.exists);
        let what = if is_admitted { "a NetworkPolicy to admit a new pod" } else { "a NetworkPolicy to refuse a deleted pod" };
        self.cluster.outside.wait_for(what, move || connect(Some(source), server).is_ok() == is_admitted).await.map(drop)
    }
}

fn pod(name: &str, app: &str, node: &str, image: &str) -> Value {
    let container =
        json!({"name": "web", "image": image, "imagePullPolicy": "Never", "command": ["httpd", "-f", "-p", SERVER_PORT.to_string()]});
    let spec = json!({"nodeName": node, "terminationGracePeriodSeconds": 1, "containers": [container]});
    json!({"metadata": {"name": name, "labels": {"app": app}}, "spec": spec})
}

async fn poll<T>(what: &str, read: impl AsyncFn() -> Result<Option<T>>) -> Result<T> {
    let found = async {
        loop {
            if let Some(value) = read().await? {
                return anyhow::Ok(value);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let found = tokio::time::timeout(READY_TIMEOUT, found).await.unwrap_or_else(|timeout| Err(timeout.into()));
    found.with_context(|| format!("wait for {what}"))
}
