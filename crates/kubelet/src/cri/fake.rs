//! A container runtime in memory, for tests. It serves CRI on a Unix socket, so that the real client is tested too.

mod service;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::jiff::Timestamp;
use tokio::sync::watch;
use tokio_stream::wrappers::UnixListenerStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;
use tricorn_proto::cri::image_service_server::ImageServiceServer;
use tricorn_proto::cri::runtime_service_server::RuntimeServiceServer;
use tricorn_proto::cri::{self, ContainerState};

use crate::images::reference::Reference;

const WAIT_TIMEOUT: Duration = Duration::from_secs(10);

/// A sandbox, as it was asked for and as it is.
#[derive(Debug, Clone)]
pub struct FakeSandbox {
    pub config: cri::PodSandboxConfig,
    pub status: cri::PodSandboxStatus,
}

/// A container, as it was asked for and as it is.
#[derive(Debug, Clone)]
pub struct FakeContainer {
    pub sandbox_id: String,
    pub config: cri::ContainerConfig,
    pub status: cri::ContainerStatus,
    /// The grace period of the last `StopContainer`, in seconds.
    pub stop_timeout: Option<i64>,
}

impl FakeContainer {
    pub fn name(&self) -> &str {
        self.status.metadata.as_ref().map_or("", |metadata| &metadata.name)
    }

    pub fn is_running(&self) -> bool {
        self.status.state() == ContainerState::ContainerRunning
    }

    /// Ends the container, if it runs.
    pub fn exit(&mut self, code: i32) {
        if self.is_running() {
            self.status.set_state(ContainerState::ContainerExited);
            self.status.reason = if code == 0 { "Completed" } else { "Error" }.into();
            (self.status.exit_code, self.status.finished_at) = (code, now());
        }
    }
}

/// All that the runtime holds, oldest first.
#[derive(Debug, Default)]
pub struct State {
    pub sandboxes: Vec<FakeSandbox>,
    pub containers: Vec<FakeContainer>,
    pub images: Vec<cri::Image>,
    /// Every call, as its method and the name of its pod, container or image: `StartContainer app`.
    pub calls: Vec<String>,
    /// Calls that fail, by method or by an entry like those of `calls`.
    pub failures: BTreeMap<String, Status>,
    /// Calls that wait until they are removed from here, with the same keys.
    pub blocked: BTreeSet<String>,
    /// The results of `ExecSync` by command, joined with spaces. Other commands succeed.
    pub exec_results: BTreeMap<String, cri::ExecSyncResponse>,
    /// The answer to `Status`.
    pub status: cri::StatusResponse,
    /// The answer to `RuntimeConfig`, which is otherwise not implemented.
    pub cgroup_driver: Option<cri::CgroupDriver>,
    /// The answer to `ImageFsInfo`.
    pub image_fs: cri::ImageFsInfoResponse,
    /// The answer to `ListContainerStats`.
    pub stats: Vec<cri::ContainerStats>,
    last_id: u32,
}

impl State {
    /// The newest container with this name or ID.
    pub fn container(&self, name: &str) -> Option<&FakeContainer> {
        self.containers.iter().rfind(|container| container.name() == name || container.status.id == name)
    }

    /// Whether the newest container with this name or ID runs.
    pub fn is_running(&self, name: &str) -> bool {
        self.container(name).is_some_and(FakeContainer::is_running)
    }

    /// The image with this name or ID.
    pub fn image(&self, name: &str) -> Option<&cri::Image> {
        let name = full_name(name);
        self.images.iter().find(|image| image.id == name || image.repo_tags.contains(&name) || image.repo_digests.contains(&name))
    }

    /// Adds an image of 1,000 bytes unless it is there, and returns its ID.
    pub fn add_image(&mut self, name: &str) -> String {
        if let Some(image) = self.image(name) {
            return image.id.clone();
        }
        let (id, name) = (format!("sha256:{}", self.next_id()), full_name(name));
        let repository = name.split_once('@').or_else(|| name.rsplit_once(':')).map_or("", |(repository, _)| repository);
        let repo_digests = vec![format!("{repository}@sha256:{}", self.next_id())];
        self.images.push(cri::Image { id: id.clone(), repo_tags: vec![name], repo_digests, size: 1000, ..Default::default() });
        id
    }

    fn next_id(&mut self) -> String {
        self.last_id += 1;
        format!("{:064x}", self.last_id)
    }
}

fn full_name(name: &str) -> String {
    let reference = Reference::parse(name).ok().filter(|_| !name.starts_with("sha256:"));
    reference.map_or_else(|| name.to_owned(), |reference| reference.to_string())
}

fn now() -> i64 {
    Timestamp::now().as_nanosecond() as i64
}

/// The runtime, which serves until it is dropped. Every pull succeeds, and a stopped container exits with 0 at once, or with 137 if it has
/// no grace period. It sends no events.
pub struct FakeRuntime {
    state: Arc<watch::Sender<State>>,
    _server: AbortOnDropHandle<Result<(), tonic::transport::Error>>,
}

impl FakeRuntime {
    /// Starts to serve, without pods or images. Call it in a Tokio runtime.
    pub fn serve(socket: &Path) -> Self {
        std::fs::create_dir_all(socket.parent().unwrap()).unwrap();
        let connections = UnixListenerStream::new(tokio::net::UnixListener::bind(socket).unwrap());
        let conditions =
            ["RuntimeReady", "NetworkReady"].map(|name| cri::RuntimeCondition { r#type: name.into(), status: true, ..Default::default() });
        let status = cri::StatusResponse { status: Some(cri::RuntimeStatus { conditions: conditions.into() }), ..Default::default() };
        let state = Arc::new(watch::Sender::new(State { status, ..State::default() }));
        let server = tonic::transport::Server::builder()
            .add_service(RuntimeServiceServer::new(service::Service(state.clone())))
            .add_service(ImageServiceServer::new(service::Service(state.clone())));
        Self { state, _server: AbortOnDropHandle::new(tokio::spawn(server.serve_with_incoming(connections))) }
    }

    /// Reads the state. Do not hold the result across an `await`.
    pub fn state(&self) -> watch::Ref<'_, State> {
        self.state.borrow()
    }

    /// Changes the state.
    pub fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        modify(&self.state, change)
    }

    /// Waits until the state meets a condition, and panics after ten seconds.
    pub async fn wait_for(&self, what: &str, condition: impl FnMut(&State) -> bool) {
        let is_met = tokio::time::timeout(WAIT_TIMEOUT, self.state.subscribe().wait_for(condition)).await.is_ok();
        assert!(is_met, "timed out waiting for {what}; the calls were {:#?}", self.state().calls);
    }

    /// Adds an image, and returns its ID.
    pub fn add_image(&self, name: &str) -> String {
        self.update(|state| state.add_image(name))
    }

    /// Makes the newest container with this name or ID exit, and returns its ID.
    pub fn exit(&self, name: &str, code: i32) -> String {
        let id = self.state().container(name).unwrap().status.id.clone();
        self.update(|state| state.containers.iter_mut().find(|container| container.status.id == id).unwrap().exit(code));
        id
    }

    /// Reports a size for the writable layer of the container with this ID.
    pub fn set_layer_inodes(&self, id: &str, value: u64) {
        let attributes = Some(cri::ContainerAttributes { id: id.into(), ..Default::default() });
        let writable_layer = Some(cri::FilesystemUsage { inodes_used: Some(cri::UInt64Value { value }), ..Default::default() });
        self.update(|state| state.stats.insert(0, cri::ContainerStats { attributes, writable_layer, ..Default::default() }));
    }

    /// Makes a call fail from now on: `PullImage`, or `StartContainer app`.
    pub fn fail(&self, call: &str, status: Status) {
        self.update(|state| state.failures.insert(call.into(), status));
    }

    /// The objects of the calls of one method so far, in order.
    pub fn calls(&self, method: &str) -> Vec<String> {
        self.state().calls.iter().filter_map(|call| Some(call.strip_prefix(method)?.strip_prefix(' ')?.to_owned())).collect()
    }
}

fn modify<T>(state: &watch::Sender<State>, change: impl FnOnce(&mut State) -> T) -> T {
    let mut result = None;
    state.send_modify(|state| result = Some(change(state)));
    result.unwrap()
}
