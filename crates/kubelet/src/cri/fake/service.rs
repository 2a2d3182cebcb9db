//! The fake runtime's CRI calls.

use std::collections::HashMap;
use std::sync::Arc;

use tokio::sync::watch;
use tonic::{Request, Response, Status};
use tricorn_proto::cri::{self, image_service_server::ImageService, runtime_service_server::RuntimeService};

use super::{FakeContainer, FakeSandbox, State, modify, now};

type Answer<T> = Result<Response<T>, Status>;

pub(super) struct Service(pub(super) Arc<watch::Sender<State>>);

impl Service {
    /// Records a call, waits while it is blocked, and then fails or answers it. An `object` that is an ID is recorded by its name.
    async fn call<T>(&self, method: &str, object: &str, answer: impl FnOnce(&mut State) -> Result<T, Status>) -> Answer<T> {
        let call = modify(&self.0, |state| {
            let of_sandbox = sandbox(state, object).ok().and_then(|sandbox| Some(sandbox.config.metadata.clone()?.name));
            let name = state.container(object).map(FakeContainer::name).or(of_sandbox.as_deref());
            let call = format!("{method} {}", name.unwrap_or(object));
            state.calls.push(call.clone());
            call
        });
        let _ = self.0.subscribe().wait_for(|state| !state.blocked.contains(method) && !state.blocked.contains(&call)).await.is_ok();
        modify(&self.0, |state| match state.failures.get(method).or(state.failures.get(&call)) {
            Some(status) => Err(status.clone()),
            None => answer(state).map(Response::new),
        })
    }
}

fn sandbox<'a>(state: &'a mut State, id: &str) -> Result<&'a mut FakeSandbox, Status> {
    state.sandboxes.iter_mut().find(|sandbox| sandbox.status.id == id).ok_or_else(|| Status::not_found("no such sandbox"))
}

fn container<'a>(state: &'a mut State, id: &str) -> Result<&'a mut FakeContainer, Status> {
    state.containers.iter_mut().find(|container| container.status.id == id).ok_or_else(|| Status::not_found("no such container"))
}

fn has_labels(labels: &HashMap<String, String>, selector: &HashMap<String, String>) -> bool {
    selector.iter().all(|(key, value)| labels.get(key) == Some(value))
}

#[tonic::async_trait]
impl RuntimeService for Service {
    async fn version(&self, _: Request<cri::VersionRequest>) -> Answer<cri::VersionResponse> {
        self.call("Version", "", |_| {
            Ok(cri::VersionResponse { runtime_name: "fake".into(), runtime_version: "1.0.0".into(), ..Default::default() })
        })
        .await
    }

    async fn status(&self, _: Request<cri::StatusRequest>) -> Answer<cri::StatusResponse> {
        self.call("Status", "", |state| Ok(state.status.clone())).await
    }

    async fn runtime_config(&self, _: Request<cri::RuntimeConfigRequest>) -> Answer<cri::RuntimeConfigResponse> {
        self.call("RuntimeConfig", "", |state| {
            let driver = state.cgroup_driver.ok_or_else(|| Status::unimplemented("RuntimeConfig"))?;
            Ok(cri::RuntimeConfigResponse { linux: Some(cri::LinuxRuntimeConfiguration { cgroup_driver: driver.into() }) })
        })
        .await
    }

    async fn update_runtime_config(&self, _: Request<cri::UpdateRuntimeConfigRequest>) -> Answer<cri::UpdateRuntimeConfigResponse> {
        self.call("UpdateRuntimeConfig", "", |_| Ok(Default::default())).await
    }

    async fn run_pod_sandbox(&self, request: Request<cri::RunPodSandboxRequest>) -> Answer<cri::RunPodSandboxResponse> {
        let request = request.into_inner();
        let config = request.config.unwrap_or_default();
        self.call("RunPodSandbox", &config.metadata.clone().unwrap_or_default().name, |state| {
            if state.sandboxes.iter().any(|sandbox| sandbox.config.metadata == config.metadata) {
                return Err(Status::unknown("failed to reserve sandbox name"));
            }
            let id = state.next_id();
            let options = config.linux.as_ref().and_then(|linux| linux.security_context.as_ref()?.namespace_options.clone());
            let is_host_network = options.as_ref().is_some_and(|options| options.network() == cri::NamespaceMode::Node);
            let ip = if is_host_network { String::new() } else { std::net::Ipv4Addr::from(0x0a2a_0001 + state.last_id).to_string() };
            let status = cri::PodSandboxStatus {
                id: id.clone(),
                metadata: config.metadata.clone(),
                state: cri::PodSandboxState::SandboxReady.into(),
                created_at: now(),
                network: Some(cri::PodSandboxNetworkStatus { ip, additional_ips: Vec::new() }),
                linux: Some(cri::LinuxPodSandboxStatus { namespaces: Some(cri::Namespace { options }) }),
                labels: config.labels.clone(),
                annotations: config.annotations.clone(),
                runtime_handler: request.runtime_handler,
            };
            state.sandboxes.push(FakeSandbox { config, status });
            Ok(cri::RunPodSandboxResponse { pod_sandbox_id: id })
        })
        .await
    }

    async fn stop_pod_sandbox(&self, request: Request<cri::StopPodSandboxRequest>) -> Answer<cri::StopPodSandboxResponse> {
        let request = request.into_inner();
        self.call("StopPodSandbox", &request.pod_sandbox_id, |state| {
            let status = &mut sandbox(state, &request.pod_sandbox_id)?.status;
            status.set_state(cri::PodSandboxState::SandboxNotready);
            status.network = Some(Default::default());
            for container in state.containers.iter_mut().filter(|container| container.sandbox_id == request.pod_sandbox_id) {
                container.exit(137);
            }
            Ok(Default::default())
        })
        .await
    }

    async fn remove_pod_sandbox(&self, request: Request<cri::RemovePodSandboxRequest>) -> Answer<cri::RemovePodSandboxResponse> {
        let request = request.into_inner();
        self.call("RemovePodSandbox", &request.pod_sandbox_id, |state| {
            state.sandboxes.retain(|sandbox| sandbox.status.id != request.pod_sandbox_id);
            state.containers.retain(|container| container.sandbox_id != request.pod_sandbox_id);
            Ok(Default::default())
        })
        .await
    }

    async fn pod_sandbox_status(&self, request: Request<cri::PodSandboxStatusRequest>) -> Answer<cri::PodSandboxStatusResponse> {
        let request = request.into_inner();
        self.call("PodSandboxStatus", &request.pod_sandbox_id, |state| {
            Ok(cri::PodSandboxStatusResponse {
                status: Some(sandbox(state, &request.pod_sandbox_id)?.status.clone()),
                ..Default::default()
            })
        })
        .await
    }

    async fn update_pod_sandbox_resources(
        &self,
        request: Request<cri::UpdatePodSandboxResourcesRequest>,
    ) -> Answer<cri::UpdatePodSandboxResourcesResponse> {
        let request = request.into_inner();
        self.call("UpdatePodSandboxResources", &request.pod_sandbox_id, |state| {
            let linux = sandbox(state, &request.pod_sandbox_id)?.config.linux.get_or_insert_default();
            (linux.overhead, linux.resources) = (request.overhead, request.resources);
            Ok(Default::default())
        })
        .await
    }

    async fn list_pod_sandbox(&self, request: Request<cri::ListPodSandboxRequest>) -> Answer<cri::ListPodSandboxResponse> {
        let request = request.into_inner();
        self.call("ListPodSandbox", "", |state| {
            let filter = request.filter.unwrap_or_default();
            let matching = state.sandboxes.iter().map(|sandbox| &sandbox.status).filter(|status| {
                status.id.starts_with(&filter.id)
                    && filter.state.is_none_or(|wanted| wanted.state == status.state)
                    && has_labels(&status.labels, &filter.label_selector)
            });
            let items = matching.cloned().map(|status| cri::PodSandbox {
                id: status.id,
                metadata: status.metadata,
                state: status.state,
                created_at: status.created_at,
                labels: status.labels,
                annotations: status.annotations,
                runtime_handler: status.runtime_handler,
            });
            Ok(cri::ListPodSandboxResponse { items: items.collect() })
        })
        .await
    }

    async fn create_container(&self, request: Request<cri::CreateContainerRequest>) -> Answer<cri::CreateContainerResponse> {
        let request = request.into_inner();
        let config = request.config.unwrap_or_default();
        self.call("CreateContainer", &config.metadata.clone().unwrap_or_default().name, |state| {
            let pod = sandbox(state, &request.pod_sandbox_id)?.config.clone();
            let uid = |pod: &cri::PodSandboxConfig| pod.metadata.clone().unwrap_or_default().uid;
            let in_pod = |id: &str| state.sandboxes.iter().any(|sandbox| sandbox.status.id == id && uid(&sandbox.config) == uid(&pod));
            if state.containers.iter().any(|container| container.config.metadata == config.metadata && in_pod(&container.sandbox_id)) {
                return Err(Status::unknown("failed to reserve container name"));
            }
            let image =
                state.image(&config.image.clone().unwrap_or_default().image).cloned().ok_or_else(|| Status::not_found("no such image"))?;
            let id = state.next_id();
            let status = cri::ContainerStatus {
                id: id.clone(),
                metadata: config.metadata.clone(),
                state: cri::ContainerState::ContainerCreated.into(),
                created_at: now(),
                image: Some(cri::ImageSpec { image: image.repo_tags.first().unwrap_or(&image.id).clone(), ..Default::default() }),
                image_ref: image.repo_digests.first().unwrap_or(&image.id).clone(),
                image_id: image.id,
                labels: config.labels.clone(),
                annotations: config.annotations.clone(),
                mounts: config.mounts.clone(),
                log_path: format!("{}/{}", pod.log_directory, config.log_path),
                resources: Some(cri::ContainerResources { linux: config.linux.as_ref().and_then(|linux| linux.resources.clone()) }),
                ..Default::default()
            };
            state.containers.push(FakeContainer { sandbox_id: request.pod_sandbox_id, config, status, stop_timeout: None });
            Ok(cri::CreateContainerResponse { container_id: id })
        })
        .await
    }

    async fn start_container(&self, request: Request<cri::StartContainerRequest>) -> Answer<cri::StartContainerResponse> {
        let request = request.into_inner();
        self.call("StartContainer", &request.container_id, |state| {
            let status = &mut container(state, &request.container_id)?.status;
            if status.state() != cri::ContainerState::ContainerCreated {
                return Err(Status::unknown("the container has been started before"));
            }
            status.set_state(cri::ContainerState::ContainerRunning);
            status.started_at = now();
            Ok(Default::default())
        })
        .await
    }

    async fn stop_container(&self, request: Request<cri::StopContainerRequest>) -> Answer<cri::StopContainerResponse> {
        let request = request.into_inner();
        self.call("StopContainer", &request.container_id, |state| {
            let container = container(state, &request.container_id)?;
            container.stop_timeout = Some(request.timeout);
            container.exit(if request.timeout == 0 { 137 } else { 0 });
            Ok(Default::default())
        })
        .await
    }

    async fn remove_container(&self, request: Request<cri::RemoveContainerRequest>) -> Answer<cri::RemoveContainerResponse> {
        let request = request.into_inner();
        self.call("RemoveContainer", &request.container_id, |state| {
            state.containers.retain(|container| container.status.id != request.container_id);
            Ok(Default::default())
        })
        .await
    }

    async fn container_status(&self, request: Request<cri::ContainerStatusRequest>) -> Answer<cri::ContainerStatusResponse> {
        let request = request.into_inner();
        self.call("ContainerStatus", &request.container_id, |state| {
            Ok(cri::ContainerStatusResponse { status: Some(container(state, &request.container_id)?.status.clone()), ..Default::default() })
        })
        .await
    }

    async fn update_container_resources(
        &self,
        request: Request<cri::UpdateContainerResourcesRequest>,
    ) -> Answer<cri::UpdateContainerResourcesResponse> {
        let request = request.into_inner();
        self.call("UpdateContainerResources", &request.container_id, |state| {
            container(state, &request.container_id)?.status.resources = Some(cri::ContainerResources { linux: request.linux });
            Ok(Default::default())
        })
        .await
    }

    async fn list_containers(&self, request: Request<cri::ListContainersRequest>) -> Answer<cri::ListContainersResponse> {
        let request = request.into_inner();
        self.call("ListContainers", "", |state| {
            let filter = request.filter.unwrap_or_default();
            let matching = state.containers.iter().filter(|FakeContainer { sandbox_id, status, .. }| {
                status.id.starts_with(&filter.id)
                    && sandbox_id.starts_with(&filter.pod_sandbox_id)
                    && filter.state.is_none_or(|wanted| wanted.state == status.state)
                    && has_labels(&status.labels, &filter.label_selector)
            });
            let containers = matching.cloned().map(|FakeContainer { sandbox_id, config, status, .. }| cri::Container {
                id: status.id,
                pod_sandbox_id: sandbox_id,
                metadata: status.metadata,
                image: config.image,
                image_ref: status.image_id.clone(),
                state: status.state,
                created_at: status.created_at,
                labels: status.labels,
                annotations: status.annotations,
                image_id: status.image_id,
            });
            Ok(cri::ListContainersResponse { containers: containers.collect() })
        })
        .await
    }

    async fn container_stats(&self, request: Request<cri::ContainerStatsRequest>) -> Answer<cri::ContainerStatsResponse> {
        let request = request.into_inner();
        self.call("ContainerStats", &request.container_id, |state| {
            let stats = state.stats.iter().find(|stats| stats.attributes.as_ref().is_some_and(|about| about.id == request.container_id));
            Ok(cri::ContainerStatsResponse { stats: stats.cloned() })
        })
        .await
    }

    async fn list_container_stats(&self, _: Request<cri::ListContainerStatsRequest>) -> Answer<cri::ListContainerStatsResponse> {
        self.call("ListContainerStats", "", |state| Ok(cri::ListContainerStatsResponse { stats: state.stats.clone() })).await
    }

    async fn reopen_container_log(&self, request: Request<cri::ReopenContainerLogRequest>) -> Answer<cri::ReopenContainerLogResponse> {
        let request = request.into_inner();
        self.call("ReopenContainerLog", &request.container_id, |state| {
            std::fs::File::options().create(true).append(true).open(&container(state, &request.container_id)?.status.log_path)?;
            Ok(Default::default())
        })
        .await
    }

    async fn exec_sync(&self, request: Request<cri::ExecSyncRequest>) -> Answer<cri::ExecSyncResponse> {
        let request = request.into_inner();
        self.call("ExecSync", &request.cmd.join(" "), |state| {
            if !container(state, &request.container_id)?.is_running() {
                return Err(Status::unknown("container is not running"));
            }
            Ok(state.exec_results.get(&request.cmd.join(" ")).cloned().unwrap_or_default())
        })
        .await
    }

    async fn exec(&self, request: Request<cri::ExecRequest>) -> Answer<cri::ExecResponse> {
        let request = request.into_inner();
        self.call("Exec", &request.container_id, |_| Err(Status::unimplemented("the fake runtime has no streams"))).await
    }

    async fn attach(&self, request: Request<cri::AttachRequest>) -> Answer<cri::AttachResponse> {
        let request = request.into_inner();
        self.call("Attach", &request.container_id, |_| Err(Status::unimplemented("the fake runtime has no streams"))).await
    }

    async fn port_forward(&self, request: Request<cri::PortForwardRequest>) -> Answer<cri::PortForwardResponse> {
        let request = request.into_inner();
        self.call("PortForward", &request.pod_sandbox_id, |_| Err(Status::unimplemented("the fake runtime has no streams"))).await
    }
}

#[tonic::async_trait]
impl ImageService for Service {
    async fn list_images(&self, _: Request<cri::ListImagesRequest>) -> Answer<cri::ListImagesResponse> {
        self.call("ListImages", "", |state| Ok(cri::ListImagesResponse { images: state.images.clone() })).await
    }

    async fn image_status(&self, request: Request<cri::ImageStatusRequest>) -> Answer<cri::ImageStatusResponse> {
        let name = request.into_inner().image.unwrap_or_default().image;
        self.call("ImageStatus", &name, |state| Ok(cri::ImageStatusResponse { image: state.image(&name).cloned(), ..Default::default() }))
            .await
    }

    async fn pull_image(&self, request: Request<cri::PullImageRequest>) -> Answer<cri::PullImageResponse> {
        let name = request.into_inner().image.unwrap_or_default().image;
        self.call("PullImage", &name, |state| Ok(cri::PullImageResponse { image_ref: state.add_image(&name) })).await
    }

    async fn remove_image(&self, request: Request<cri::RemoveImageRequest>) -> Answer<cri::RemoveImageResponse> {
        let name = request.into_inner().image.unwrap_or_default().image;
        self.call("RemoveImage", &name, |state| {
            let id = state.image(&name).map(|image| image.id.clone());
            state.images.retain(|image| Some(&image.id) != id.as_ref());
            Ok(Default::default())
        })
        .await
    }

    async fn image_fs_info(&self, _: Request<cri::ImageFsInfoRequest>) -> Answer<cri::ImageFsInfoResponse> {
        self.call("ImageFsInfo", "", |state| Ok(state.image_fs.clone())).await
    }
}
