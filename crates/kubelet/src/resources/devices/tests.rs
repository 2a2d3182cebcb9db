//! Tests with a fake plugin behind a socket.

use std::path::PathBuf;
use std::sync::Arc;

use futures::stream::{BoxStream, StreamExt};
use prost::Message;
use serde_json::json;
use tokio::io::AsyncWriteExt;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;
use tokio_stream::wrappers::{UnixListenerStream, WatchStream};
use tokio_util::task::AbortOnDropHandle;
use tonic::{Request, Response};
use tricorn_proto::cri;
use tricorn_proto::device_plugin::device_plugin_server::{DevicePlugin, DevicePluginServer};
use tricorn_proto::device_plugin::registration_client::RegistrationClient;
use tricorn_proto::device_plugin::{self as api, Empty};

use super::headers::{frame, header_block};
use super::registration::SOCKET_NAME;
use super::*;
use crate::context::Context;
use crate::pod::resources::containers;
use crate::resources::tests::{context, pod, until};
use crate::server::socket::bind;

const GPU: &str = "example.com/gpu";

/// Offers the devices `a`, `b` and `c`, and prefers the last ones.
struct FakePlugin {
    /// Whether `c` is healthy. The list ends when the sender is dropped.
    health: watch::Receiver<bool>,
    pre_started: Arc<Mutex<Vec<String>>>,
}

type Answer<T> = tonic::Result<Response<T>>;

#[tonic::async_trait]
impl DevicePlugin for FakePlugin {
    type ListAndWatchStream = BoxStream<'static, tonic::Result<api::ListAndWatchResponse>>;

    async fn get_device_plugin_options(&self, _: Request<Empty>) -> Answer<api::DevicePluginOptions> {
        Ok(Response::new(api::DevicePluginOptions { pre_start_required: true, get_preferred_allocation_available: true }))
    }

    async fn list_and_watch(&self, _: Request<Empty>) -> Answer<Self::ListAndWatchStream> {
        let lists = WatchStream::new(self.health.clone()).map(|is_healthy| {
            let device =
                |id: &str| api::Device { id: id.into(), health: if is_healthy || id != "c" { "Healthy" } else { "Unhealthy" }.into() };
            Ok(api::ListAndWatchResponse { devices: ["a", "b", "c"].map(device).into() })
        });
        Ok(Response::new(lists.boxed()))
    }

    async fn get_preferred_allocation(
        &self,
        request: Request<api::PreferredAllocationRequest>,
    ) -> Answer<api::PreferredAllocationResponse> {
        let request = request.into_inner().container_requests.remove(0);
        let needed = request.allocation_size as usize - request.must_include_device_i_ds.len();
        let device_i_ds = request.available_device_i_ds.into_iter().rev().take(needed).chain(request.must_include_device_i_ds).collect();
        let container_responses = vec![api::ContainerPreferredAllocationResponse { device_i_ds }];
        Ok(Response::new(api::PreferredAllocationResponse { container_responses }))
    }

    async fn allocate(&self, request: Request<api::AllocateRequest>) -> Answer<api::AllocateResponse> {
        let ids = request.into_inner().container_requests.remove(0).devices_ids;
        let response = api::ContainerAllocateResponse {
            envs: [("GPUS".into(), ids.concat()), ("OWN".into(), "plugin".into())].into(),
            mounts: vec![api::Mount { container_path: "/lib/gpu".into(), host_path: "/opt/gpu".into(), read_only: true }],
            devices: ids.iter().map(|id| api::DeviceSpec { container_path: format!("/dev/{id}"), ..Default::default() }).collect(),
            annotations: [("gpu".into(), "yes".into())].into(),
            cdi_devices: vec![api::CdiDevice { name: format!("{GPU}=all") }],
        };
        Ok(Response::new(api::AllocateResponse { container_responses: vec![response] }))
    }

    async fn pre_start_container(&self, request: Request<api::PreStartContainerRequest>) -> Answer<api::PreStartContainerResponse> {
        self.pre_started.lock().push(request.into_inner().devices_ids.concat());
        Ok(Response::new(api::PreStartContainerResponse {}))
    }
}

/// A kubelet that serves plugins, and a plugin that has not registered yet.
struct Fixture {
    context: Arc<Context>,
    socket: PathBuf,
    health: watch::Sender<bool>,
    pre_started: Arc<Mutex<Vec<String>>>,
    _tasks: [AbortOnDropHandle<()>; 2],
    root: tempfile::TempDir,
}

impl Fixture {
    async fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        let context = context(root.path());
        let socket = context.config.kubelet_dir.join("device-plugins").join(SOCKET_NAME);
        let served = context.clone();
        let kubelet = tokio::spawn(async move { serve(&served).await });
        until(|| socket.exists()).await;
        let (health, pre_started) = (watch::Sender::new(true), Arc::<Mutex<Vec<String>>>::default());
        let service = DevicePluginServer::new(FakePlugin { health: health.subscribe(), pre_started: pre_started.clone() });
        let incoming = UnixListenerStream::new(UnixListener::bind(socket.with_file_name("gpu.sock")).unwrap());
        let plugin = tokio::spawn(async { tonic::transport::Server::builder().serve_with_incoming(service, incoming).await.unwrap() });
        Self { context, socket, health, pre_started, _tasks: [kubelet, plugin].map(AbortOnDropHandle::new), root }
    }

    async fn registered() -> Self {
        let fixture = Self::new().await;
        fixture.register(request("v1beta1", GPU, "gpu.sock")).await.unwrap();
        until(|| allocatable(&fixture.context) == Some(3)).await;
        fixture
    }

    async fn register(&self, request: api::RegisterRequest) -> Answer<Empty> {
        RegistrationClient::connect(format!("unix://{}", self.socket.display())).await.unwrap().register(request).await
    }
}

fn request(version: &str, resource: &str, endpoint: &str) -> api::RegisterRequest {
    api::RegisterRequest { version: version.into(), resource_name: resource.into(), endpoint: endpoint.into(), options: None }
}

fn allocatable(context: &Context) -> Option<i64> {
    context.resources.devices.allocatable().get(GPU).copied()
}

fn container(name: &str, count: u32) -> serde_json::Value {
    let amounts = json!({GPU: count.to_string()});
    json!({"name": name, "restartPolicy": (name == "sidecar").then_some("Always"), "resources": {"requests": amounts, "limits": amounts}})
}

fn with_gpus(uid: &str, count: u32) -> Arc<Pod> {
    Arc::new(pod(uid, &json!({}), &json!({"containers": [container("main", count)]})))
}

async fn configs(context: &Context, pod: &Pod) -> Result<Vec<cri::ContainerConfig>, String> {
    let mut configs = Vec::new();
    for container in containers(pod) {
        let mut config =
            cri::ContainerConfig { envs: vec![cri::KeyValue { key: "OWN".into(), value: "pod".into() }], ..Default::default() };
        context.resources.add_devices(pod, container, &mut config).await?;
        configs.push(config);
    }
    Ok(configs)
}

#[tokio::test]
async fn containers_get_the_preferred_devices_and_those_of_finished_init_containers() {
    let fixture = Fixture::registered().await;
    let spec = json!({"initContainers": [container("init", 2), container("sidecar", 1)], "containers": [container("main", 2)]});
    let pod = Arc::new(pod("a", &json!({}), &spec));
    fixture.context.resources.admit(&fixture.context, &pod).await.unwrap();

    let main = configs(&fixture.context, &pod).await.unwrap().remove(2);
    assert_eq!(*fixture.pre_started.lock(), ["bc", "b", "ca"]);
    let variables: Vec<_> = main.envs.iter().map(|variable| format!("{}={}", variable.key, variable.value)).collect();
    assert_eq!(variables, ["OWN=pod", "GPUS=ca"]);
    assert_eq!(
        (main.devices.len(), main.cdi_devices.len(), main.mounts[0].readonly, main.annotations["gpu"].as_str()),
        (2, 1, true, "yes")
    );
    let old = crate::runtime::RuntimeInfo { cdi: false, ..Default::default() };
    assert!(fixture.context.resources.devices.check_runtime(&pod, &old).unwrap_err().contains("CDI"));

    assert!(configs(&fixture.context, &with_gpus("b", 1)).await.unwrap_err().contains("Available: 0"));
    fixture.context.resources.release(&fixture.context, "a");
    assert_eq!(configs(&fixture.context, &with_gpus("b", 3)).await.unwrap()[0].devices.len(), 3);
}

#[tokio::test]
async fn health_and_the_plugins_absence_show_in_the_node_and_the_pod() {
    let Fixture { context, health, _tasks, root: _root, .. } = Fixture::registered().await;
    let (devices, pod) = (&context.resources.devices, with_gpus("a", 1));
    context.resources.admit(&context, &pod).await.unwrap();
    let reported = || devices.health(&pod, "main").remove(0).resources.unwrap().remove(0).health.unwrap();
    assert_eq!(reported(), "Healthy");

    health.send_replace(false);
    until(|| allocatable(&context) == Some(2)).await;
    assert_eq!((context.resources.capacity()[GPU].0.as_str(), reported().as_str()), ("3", "Unhealthy"));
    assert_eq!(context.resources.admit(&context, &with_gpus("b", 3)).await.unwrap_err().reason, format!("OutOf{GPU}"));

    drop(health);
    until(|| allocatable(&context) == Some(0)).await;
    let (now, later) = (Instant::now(), Instant::now() + PLUGIN_GRACE_PERIOD);
    assert_eq!(reported(), "Unknown");
    assert_eq!([now, later].map(|time| (devices.capacity(time)[GPU], devices.is_awaited(GPU, time))), [(3, true), (0, false)]);
}

#[tokio::test]
async fn assignments_survive_a_restart_and_no_container_starts_without_devices_after_a_reboot() {
    let fixture = Fixture::registered().await;
    let pod = with_gpus("a", 1);
    fixture.context.resources.admit(&fixture.context, &pod).await.unwrap();

    let restarted = context(fixture.root.path());
    assert_eq!(restarted.resources.devices.health(&pod, "main")[0].resources.as_ref().unwrap()[0].resource_id, "c");
    assert!(futures::poll!(Box::pin(restarted.resources.admit(&restarted, &with_gpus("b", 1)))).is_pending());

    std::fs::remove_dir_all(&fixture.context.config.run_dir).unwrap();
    assert!(configs(&context(fixture.root.path()), &pod).await.unwrap_err().contains("is not running"));
}

#[tokio::test]
async fn a_wrong_registration_is_refused() {
    let fixture = Fixture::new().await;
    for (wrong, cause) in [
        (request("v1", GPU, "gpu.sock"), "version"),
        (request("v1beta1", "memory", "gpu.sock"), "ResourceName"),
        (request("v1beta1", "example.com/a b", "gpu.sock"), "ResourceName"),
        (request("v1beta1", GPU, "../gpu.sock"), "endpoint"),
    ] {
        assert!(fixture.register(wrong).await.unwrap_err().message().contains(cause), "{cause}");
    }
}

#[tokio::test]
async fn a_plugin_that_sends_the_socket_as_its_authority_registers() {
    let fixture = Fixture::new().await;
    let block = header_block(&[(":method", "POST"), (":authority", "%2Fvar%2Flib%2Fkubelet%2Fdevice-plugins%2Fkubelet.sock")]);
    let message = request("v1beta1", GPU, "gpu.sock").encode_to_vec();
    let body = [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat();
    let stream = 1_u32.to_be_bytes();
    // SETTINGS, HEADERS, CONTINUATION and DATA.
    let frames = [frame(4, 0, [0; 4], &[]), frame(1, 0, stream, &block[..9]), frame(9, 4, stream, &block[9..]), frame(0, 1, stream, &body)];
    let mut connection = UnixStream::connect(&fixture.socket).await.unwrap();
    connection.write_all(&[&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], &frames.concat()].concat()).await.unwrap();
    until(|| allocatable(&fixture.context) == Some(3)).await;
}

#[tokio::test]
async fn only_the_sockets_of_a_kubelet_that_has_ended_are_replaced() {
    let root = tempfile::tempdir().unwrap();
    let (plugin, file) = (root.path().join("gpu.sock"), root.path().join("file"));
    let first = bind(root.path(), SOCKET_NAME).await.unwrap();
    let _plugin = UnixListener::bind(&plugin).unwrap();
    std::fs::write(&file, "").unwrap();
    assert!(bind(root.path(), SOCKET_NAME).await.unwrap_err().to_string().contains("another kubelet"));
    assert!(plugin.exists());

    drop(first);
    // A process that another test forks holds the listener until it executes its program.
    until(|| std::os::unix::net::UnixStream::connect(root.path().join(SOCKET_NAME)).is_err()).await;
    bind(root.path(), SOCKET_NAME).await.unwrap();
    assert!(!plugin.exists() && file.exists());
}
