//! Ends shims that hold no container. containerd leaks one if it is killed, or a call is cancelled, while it creates or deletes a task.

use std::collections::HashSet;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tricorn_proto::cri;

use super::processes::{self, Shim};
use crate::context::Context;
use crate::error::{Error, Result};

/// A shim is empty for a moment at its start and at its end, so it is ended only if two checks in a row find it so.
const CHECK_INTERVAL: Duration = Duration::from_mins(2);

/// Checks the shims for ever.
pub async fn keep_ending_leaked(context: &Context) {
    let mut suspects = Vec::new();
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        suspects = match end_leaked(context, &suspects).await {
            Ok(empty) => empty,
            Err(error) => {
                tracing::warn!(%error, "failed to check for leaked shims");
                Vec::new()
            }
        };
    }
}

/// Ends the `suspects` that are still empty, and returns all that are empty.
async fn end_leaked(context: &Context, suspects: &[Shim]) -> Result<Vec<Shim>> {
    let sandboxes = context.cri.list_pod_sandbox("the node", cri::ListPodSandboxRequest::default()).await?.items;
    let containers = context.cri.list_containers("the node", cri::ListContainersRequest::default()).await?.containers;
    let (config, live) = (context.config.clone(), live_ids(sandboxes, containers));
    let find = move || {
        let mut shims = processes::shims(&config);
        shims.retain(|shim| !live.contains(&shim.id));
        // A container that containerd has lost track of is still its shim's child.
        let parents = if shims.is_empty() { HashSet::new() } else { processes::parents() };
        shims.retain(|shim| !parents.contains(&shim.pid));
        shims
    };
    let empty = tokio::task::spawn_blocking(find).await.map_err(|error| Error::Invalid(format!("list processes: {error}")))?;
    for shim in empty.iter().filter(|shim| suspects.contains(shim)) {
        // Shims ignore SIGTERM.
        if kill(Pid::from_raw(shim.pid), Signal::SIGKILL).is_ok() {
            tracing::info!(pid = shim.pid, sandbox = shim.id, "ended a shim that had no container");
        }
    }
    Ok(empty)
}

/// The sandboxes and containers that may need a shim.
fn live_ids(sandboxes: Vec<cri::PodSandbox>, containers: Vec<cri::Container>) -> HashSet<String> {
    let sandboxes = sandboxes.into_iter().filter(|sandbox| sandbox.state() == cri::PodSandboxState::SandboxReady);
    let containers = containers.into_iter().filter(|container| container.state() != cri::ContainerState::ContainerExited);
    sandboxes.map(|sandbox| sandbox.id).chain(containers.flat_map(|container| [container.id, container.pod_sandbox_id])).collect()
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::process::Stdio;

    use tokio::io::AsyncReadExt;
    use tokio::process::{Child, Command};

    use super::*;
    use crate::cri::fake::FakeRuntime;
    use crate::testing;

    /// A shell with a shim's command line, which ends with its input. `script` prints once it has started.
    async fn shim(context: &Context, id: &str, script: &str) -> Child {
        let mut command = Command::new("/bin/sh");
        command.arg0("containerd-shim-runc-v2").args(["-c", script, "-", "-namespace", "k8s.io", "-id", id, "-address"]);
        let mut child = command.arg(context.config.containerd_socket()).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        child.stdout.as_mut().unwrap().read_u8().await.unwrap();
        child
    }

    #[tokio::test]
    async fn only_a_shim_without_sandbox_and_children_is_ended_at_the_second_check() {
        let root = tempfile::tempdir().unwrap();
        let context = testing::context(testing::config(root.path()), testing::unreachable_api());
        let _runtime = FakeRuntime::serve(&context.config.runtime_socket());
        let ready = context.cri.run_pod_sandbox("pod", Default::default()).await.unwrap().pod_sandbox_id;
        let mut leaked = shim(&context, "leaked", "echo; read _").await;
        let others = [shim(&context, &ready, "echo; read _").await, shim(&context, "lost", "sh -c 'echo; read _'; exit").await];

        let suspects = end_leaked(&context, &[]).await.unwrap();
        assert_eq!(suspects.iter().map(|shim| &shim.id).collect::<Vec<_>>(), ["leaked"]);
        assert_eq!(end_leaked(&context, &suspects).await.unwrap(), suspects);

        assert_eq!(leaked.wait().await.unwrap().signal(), Some(9));
        for mut shim in others {
            assert_eq!(shim.wait().await.unwrap().signal(), None);
        }
    }
}
