//! Runs upstream's kubelet on the worker, in the place of its agent.

use std::fs::File;
use std::path::Path;
use std::process::Stdio;

use anyhow::{Context, Result, bail};
use k8s_openapi::api::core::v1::Node;
use kube::Api;
use kube::config::Kubeconfig;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use serde_json::{Value, json};
use tokio::net::UnixStream;
use tokio::net::unix::pipe;
use tokio::process::{Child, Command};
use tokio_util::task::AbortOnDropHandle;

use super::Cluster;
use super::pods::poll;

/// A shell script that runs its arguments, a kubelet, on a testbed host. The kubelet sets sysctls of the whole machine, so it gets copies
/// of their files instead.
pub const SYSCTL_GUARD: &str = r#"
for name in vm/overcommit_memory vm/panic_on_oom kernel/panic kernel/panic_on_oops kernel/keys/root_maxkeys kernel/keys/root_maxbytes; do
  copy=$(mktemp -p /run)
  cat "/proc/sys/$name" > "$copy"
  mount --bind "$copy" "/proc/sys/$name"
done
exec "$@""#;

/// A kubelet whose Node is Ready. It is killed on drop.
pub(super) struct Kubelet {
    /// The program that entered the worker's namespaces. The kubelet is its child.
    parent: Child,
    pid: u32,
}

impl Kubelet {
    /// Starts `program` with its defaults, as far as the host allows. Its files go into `dir`.
    pub async fn start(program: &Path, cluster: &Cluster, mut on_worker: Command, client: &kube::Client, dir: &Path) -> Result<Self> {
        write_configuration(cluster, dir).with_context(|| format!("write the kubelet's configuration in {}", dir.display()))?;
        let log = dir.join("log");
        on_worker.args(["sh", "-ec", SYSCTL_GUARD, "sh"]).arg(std::path::absolute(program)?);
        for (flag, file) in [("--config", "config.json"), ("--kubeconfig", "kubeconfig"), ("--root-dir", "root"), ("--cert-dir", "pki")] {
            on_worker.arg(flag).arg(dir.join(file));
        }
        on_worker.args(["--hostname-override", &cluster.node_name, "--node-ip", &cluster.node_address.to_string()]);
        on_worker.stdin(Stdio::null()).stdout(Stdio::null()).stderr(File::create(&log)?).process_group(0);
        let mut kubelet = Self { parent: on_worker.spawn().with_context(|| format!("start {}", program.display()))?, pid: 0 };

        let nodes = Api::<Node>::all(client.clone());
        let is_ready = async || {
            if kubelet.parent.try_wait()?.is_some() {
                bail!("the kubelet exited; its log ends with: {}", std::fs::read_to_string(&log)?.lines().last().unwrap_or_default());
            }
            let status = nodes.get(&cluster.node_name).await?.status.unwrap_or_default();
            let is_upstream = status.node_info.is_some_and(|info| !info.kubelet_version.contains("tricorn"));
            Ok(is_upstream && status.conditions.iter().flatten().any(|one| one.type_ == "Ready" && one.status == "True"))
        };
        poll("the kubelet's Node to be Ready", is_ready).await?;
        let parent = kubelet.parent.id().context("the kubelet exited")?;
        let children = std::fs::read_to_string(format!("/proc/{parent}/task/{parent}/children"))?;
        kubelet.pid = children.trim().parse().context("find the kubelet's process")?;
        Ok(kubelet)
    }

    pub fn pid(&self) -> u32 {
        self.pid
    }
}

impl Drop for Kubelet {
    fn drop(&mut self) {
        if let Some(parent) = self.parent.id() {
            let _ = killpg(Pid::from_raw(parent.cast_signed()), Signal::SIGKILL);
        }
    }
}

/// Empties the pipe that containerd logs to, until the result is dropped. The paused agent does not, and containerd would block.
pub(super) async fn discard_runtime_log(socket: &Path) -> Result<AbortOnDropHandle<std::io::Result<u64>>> {
    let pid = UnixStream::connect(socket).await?.peer_cred()?.pid().context("find containerd's process")?;
    let mut log = pipe::OpenOptions::new().open_receiver(format!("/proc/{pid}/fd/2"))?;
    Ok(AbortOnDropHandle::new(tokio::spawn(async move { tokio::io::copy(&mut log, &mut tokio::io::sink()).await })))
}

fn write_configuration(cluster: &Cluster, dir: &Path) -> Result<()> {
    std::fs::create_dir_all(dir)?;
    let mut kubeconfig = Kubeconfig::read_from(&cluster.kubeconfig)?;
    for entry in kubeconfig.clusters.iter_mut().filter_map(|named| named.cluster.as_mut()) {
        entry.server = Some(cluster.server.clone());
    }
    tricorn_pki::files::write_private(&dir.join("kubeconfig"), &serde_json::to_string(&kubeconfig)?)?;
    let mut config = test_host_config(&cluster.runtime_socket, &cluster.cgroup_root);
    // The paused agent still has 10250.
    config["port"] = 10251.into();
    Ok(std::fs::write(dir.join("config.json"), config.to_string())?)
}

/// The KubeletConfiguration that a kubelet needs on a testbed host, which shares the machine with others.
pub fn test_host_config(runtime_socket: &Path, cgroup_root: &str) -> Value {
    json!({
        "apiVersion": "kubelet.config.k8s.io/v1beta1", "kind": "KubeletConfiguration",
        "containerRuntimeEndpoint": format!("unix://{}", runtime_socket.display()),
        "cgroupRoot": cgroup_root,
        "volumePluginDir": "/run/volume-plugins",
        "failSwapOn": false, "failCgroupV1": false,
        // On a nearly full disk it would evict the pods, and remove their image.
        "evictionHard": {"memory.available": "100Mi"}, "imageGCHighThresholdPercent": 100,
    })
}
