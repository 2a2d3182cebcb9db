//! The Container Runtime Interface client. Calls have a timeout, and errors name their object.

#[cfg(test)]
pub(crate) mod fake;

use std::future::Future;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use hyper_util::rt::TokioIo;
use tonic::transport::{Channel, Endpoint};
use tonic::{Response, Status};
use tricorn_proto::cri::{self, image_service_client::ImageServiceClient, runtime_service_client::RuntimeServiceClient};

use crate::error::{Error, Result};
use crate::metrics;

const SHORT_TIMEOUT: Duration = Duration::from_secs(30);
const LONG_TIMEOUT: Duration = Duration::from_secs(240);
const MAX_MESSAGE_BYTES: usize = 16 << 20;

/// A CRI client. It is cheap to clone, connects on first use, and reconnects after the runtime restarts.
#[derive(Debug, Clone)]
pub struct Cri {
    runtime: RuntimeServiceClient<Channel>,
    images: ImageServiceClient<Channel>,
}

/// Awaits a call to the runtime for at most `timeout`. An error names the operation and the object.
pub(crate) async fn call<T>(
    operation: &'static str,
    object: &str,
    timeout: Duration,
    pending: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T> {
    match tokio::time::timeout(timeout, pending).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(Error::runtime(operation, object)(status)),
        Err(_) => Err(Error::Timeout { operation, object: object.to_owned(), timeout }),
    }
}

/// Records a CRI call in the metrics, under upstream's `operation_type`.
async fn measured<T, E>(operation_type: &'static str, pending: impl Future<Output = Result<T, E>>) -> Result<T, E> {
    let started = Instant::now();
    let result = pending.await;
    metrics::record(metrics::Event::RuntimeOperation(operation_type, result.is_ok(), started.elapsed()));
    result
}

macro_rules! calls {
    ($($(#[$doc:meta])* $name:ident($client:ident, $request:ident) -> $response:ident, $operation:literal, $metric:literal, $timeout:ident;)*) => {
        $($(#[$doc])*
        pub async fn $name(&self, object: &str, request: cri::$request) -> Result<cri::$response> {
            let mut client = self.$client.clone();
            measured($metric, call($operation, object, $timeout, client.$name(request))).await
        })*
    };
}

impl Cri {
    /// A client of the runtime behind a Unix socket.
    pub fn new(socket: &Path) -> Self {
        let socket: PathBuf = socket.to_path_buf();
        // The address is never resolved: the connector below ignores it.
        let channel = Endpoint::from_static("http://containerd.invalid").connect_with_connector_lazy(tower::service_fn(move |_| {
            let socket = socket.clone();
            async move { tokio::net::UnixStream::connect(socket).await.map(TokioIo::new) }
        }));
        Self {
            runtime: RuntimeServiceClient::new(channel.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES),
            images: ImageServiceClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES),
        }
    }

    calls! {
        /// Name and version of the runtime.
        version(runtime, VersionRequest) -> VersionResponse,
            "get version of", "version", SHORT_TIMEOUT;
        /// Conditions of the runtime: RuntimeReady and NetworkReady.
        status(runtime, StatusRequest) -> StatusResponse,
            "get status of", "status", SHORT_TIMEOUT;
        /// The runtime's cgroup driver. containerd 1.x does not implement it.
        runtime_config(runtime, RuntimeConfigRequest) -> RuntimeConfigResponse,
            "get configuration of", "runtime_config", SHORT_TIMEOUT;
        /// Creates and starts a pod sandbox.
        run_pod_sandbox(runtime, RunPodSandboxRequest) -> RunPodSandboxResponse,
            "create sandbox for pod", "run_podsandbox", LONG_TIMEOUT;
        /// Stops a sandbox and takes its network down.
        stop_pod_sandbox(runtime, StopPodSandboxRequest) -> StopPodSandboxResponse,
            "stop sandbox", "stop_podsandbox", LONG_TIMEOUT;
        /// Removes a sandbox and its containers.
        remove_pod_sandbox(runtime, RemovePodSandboxRequest) -> RemovePodSandboxResponse,
            "remove sandbox", "remove_podsandbox", LONG_TIMEOUT;
        /// State and addresses of a sandbox.
        pod_sandbox_status(runtime, PodSandboxStatusRequest) -> PodSandboxStatusResponse,
            "get status of sandbox", "podsandbox_status", SHORT_TIMEOUT;
        /// Sandboxes that match a filter.
        list_pod_sandbox(runtime, ListPodSandboxRequest) -> ListPodSandboxResponse,
            "list sandboxes of", "list_podsandbox", SHORT_TIMEOUT;
        /// Creates a container in a sandbox.
        create_container(runtime, CreateContainerRequest) -> CreateContainerResponse,
            "create container", "create_container", LONG_TIMEOUT;
        /// Starts a created container.
        start_container(runtime, StartContainerRequest) -> StartContainerResponse,
            "start container", "start_container", LONG_TIMEOUT;
        /// Removes a container.
        remove_container(runtime, RemoveContainerRequest) -> RemoveContainerResponse,
            "remove container", "remove_container", LONG_TIMEOUT;
        /// Containers that match a filter.
        list_containers(runtime, ListContainersRequest) -> ListContainersResponse,
            "list containers of", "list_containers", SHORT_TIMEOUT;
        /// State of a container.
        container_status(runtime, ContainerStatusRequest) -> ContainerStatusResponse,
            "get status of container", "container_status", SHORT_TIMEOUT;
        /// Changes the cgroup limits of a running container.
        update_container_resources(runtime, UpdateContainerResourcesRequest) -> UpdateContainerResourcesResponse,
            "update resources of container", "update_container", SHORT_TIMEOUT;
        /// What one container uses.
        container_stats(runtime, ContainerStatsRequest) -> ContainerStatsResponse,
            "get stats of container", "container_stats", SHORT_TIMEOUT;
        /// What containers use.
        list_container_stats(runtime, ListContainerStatsRequest) -> ListContainerStatsResponse,
            "list container stats of", "list_container_stats", SHORT_TIMEOUT;
        /// Reopens a container's log file after rotation.
        reopen_container_log(runtime, ReopenContainerLogRequest) -> ReopenContainerLogResponse,
            "reopen log of container", "reopen_container_log", SHORT_TIMEOUT;
        /// Prepares a streaming exec.
        exec(runtime, ExecRequest) -> ExecResponse,
            "exec in container", "exec", SHORT_TIMEOUT;
        /// Prepares a streaming attach.
        attach(runtime, AttachRequest) -> AttachResponse,
            "attach to container", "attach", SHORT_TIMEOUT;
        /// Prepares a port-forward.
        port_forward(runtime, PortForwardRequest) -> PortForwardResponse,
            "forward ports of sandbox", "port_forward", SHORT_TIMEOUT;
        /// All images.
        list_images(images, ListImagesRequest) -> ListImagesResponse,
            "list images of", "list_images", SHORT_TIMEOUT;
        /// One image, if it is there.
        image_status(images, ImageStatusRequest) -> ImageStatusResponse,
            "get status of image", "image_status", SHORT_TIMEOUT;
        /// Removes an image with all of its names.
        remove_image(images, RemoveImageRequest) -> RemoveImageResponse,
            "remove image", "remove_image", LONG_TIMEOUT;
        /// The disk usage of images.
        image_fs_info(images, ImageFsInfoRequest) -> ImageFsInfoResponse,
            "get image file system of", "image_fs_info", SHORT_TIMEOUT;
    }

    /// Stops a container: its stop signal, then SIGKILL after `grace`.
    pub async fn stop_container(&self, id: &str, grace: Duration) -> Result<()> {
        let request = cri::StopContainerRequest { container_id: id.to_owned(), timeout: grace.as_secs() as i64 };
        let mut client = self.runtime.clone();
        measured("stop_container", call("stop container", id, grace + LONG_TIMEOUT, client.stop_container(request))).await.map(drop)
    }

    /// Tells the runtime that a pod's cgroup has been resized. It is only a notice, so a runtime that does not implement it is no error.
    pub async fn update_pod_sandbox_resources(&self, id: &str, request: cri::UpdatePodSandboxResourcesRequest) -> Result<()> {
        let mut client = self.runtime.clone();
        let update = async {
            match call("update resources of sandbox", id, SHORT_TIMEOUT, client.update_pod_sandbox_resources(request)).await {
                Err(Error::Runtime { status, .. }) if status.code() == tonic::Code::Unimplemented => Ok(()),
                result => result.map(drop),
            }
        };
        measured("update_podsandbox_resources", update).await
    }

    /// Runs a command in a container, and returns its exit code and output.
    pub async fn exec_sync(&self, id: &str, command: &[String], timeout: Duration) -> Result<cri::ExecSyncResponse> {
        let request =
            cri::ExecSyncRequest { container_id: id.to_owned(), cmd: command.to_vec(), timeout: timeout.as_secs_f64().ceil() as i64 };
        let mut client = self.runtime.clone();
        measured("exec_sync", call("exec in container", id, timeout + Duration::from_secs(10), client.exec_sync(request))).await
    }

    /// Pulls an image and returns its ID. This is the only call without a timeout: the caller cancels it when it stalls.
    pub async fn pull_image(&self, name: &str, auth: Option<cri::AuthConfig>) -> Result<String> {
        let image = Some(cri::ImageSpec { image: name.to_owned(), ..Default::default() });
        let pulled =
            measured("pull_image", self.images.clone().pull_image(cri::PullImageRequest { image, auth, sandbox_config: None })).await;
        Ok(pulled.map_err(Error::runtime("pull image", name))?.into_inner().image_ref)
    }

    /// Looks up an image by any of its names.
    pub async fn image(&self, name: &str) -> Result<Option<cri::Image>> {
        let request =
            cri::ImageStatusRequest { image: Some(cri::ImageSpec { image: name.to_owned(), ..Default::default() }), verbose: false };
        Ok(self.image_status(name, request).await?.image)
    }
}
