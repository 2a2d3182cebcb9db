//! Removes all pods of a node whose kubelet has stopped, for `tricorn uninstall`.

use std::time::Duration;

use futures::future::join_all;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tricorn_proto::cri;

use super::containerd::Containerd;
use super::processes;
use crate::cgroup::{Cgroups, Driver};
use crate::config::KubeletConfig;
use crate::cri::Cri;
use crate::error::Result;

/// How long a container gets between its stop signal and SIGKILL. It is a pod's default.
const GRACE_PERIOD: Duration = Duration::from_secs(30);

/// Stops and removes all pods through the runtime, which also takes their networks down. Returns how many there were.
pub async fn remove_pods(config: &KubeletConfig) -> Result<usize> {
    let cri = Cri::new(&config.runtime_socket());
    if config.runtime_endpoint.is_some() {
        return remove_sandboxes(&cri).await;
    }
    let (containerd, _) = Containerd::start(config, Driver::choose(config)?, &cri).await?;
    let removed = remove_sandboxes(&cri).await;
    containerd.stop().await;
    removed
}

async fn remove_sandboxes(cri: &Cri) -> Result<usize> {
    let containers = cri.list_containers("the node", cri::ListContainersRequest::default()).await?.containers;
    join_all(containers.iter().map(|container| cri.stop_container(&container.id, GRACE_PERIOD)))
        .await
        .into_iter()
        .collect::<Result<()>>()?;
    let sandboxes = cri.list_pod_sandbox("the node", cri::ListPodSandboxRequest::default()).await?.items;
    for cri::PodSandbox { id, .. } in &sandboxes {
        cri.stop_pod_sandbox(id, cri::StopPodSandboxRequest { pod_sandbox_id: id.clone() }).await?;
        cri.remove_pod_sandbox(id, cri::RemovePodSandboxRequest { pod_sandbox_id: id.clone() }).await?;
    }
    Ok(sandboxes.len())
}

/// Kills what is left of the pods and of the agent's own containerd, and removes the pods' cgroups. It needs no runtime.
pub async fn kill_pods(config: &KubeletConfig) -> Result<()> {
    processes::kill_stale_containerd(config).await;
    for driver in [Driver::Cgroupfs, Driver::Systemd] {
        let cgroups = Cgroups::new(driver);
        cgroups.destroy(&config.cgroup_root()).await?;
        // A parent that `--cgroup-root` names may hold other things too.
        for parent in [config.cgroup_parent.as_str(), "/tricorn"] {
            if config.cgroup_parent.starts_with("/tricorn/") && cgroups.children(parent).await?.is_empty() {
                cgroups.destroy(parent).await?;
            }
        }
    }
    for shim in processes::shims(config) {
        // It may have exited by now.
        let _ = kill(Pid::from_raw(shim.pid), Signal::SIGKILL);
    }
    Ok(())
}
