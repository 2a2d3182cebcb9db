//! A DRA driver for tests, and a claim of its one device.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::StreamExt;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio_stream::wrappers::UnixListenerStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Request, Response, Status};
use tricorn_proto::dra::v1::dra_plugin_server::{DraPlugin, DraPluginServer};
use tricorn_proto::dra::v1::*;
use tricorn_proto::dra_health::v1::dra_resource_health_server::{DraResourceHealth, DraResourceHealthServer};
use tricorn_proto::dra_health::v1::{DeviceHealth, DeviceIdentifier, HealthStatus, NodeWatchResourcesRequest, NodeWatchResourcesResponse};
use tricorn_proto::plugin_registration::PluginInfo;

use super::Plugin;
use crate::context::Context;

pub const DRIVER: &str = "gpu.example.com";
pub const CDI_DEVICE: &str = "example.com/gpu=0";

/// The claim `gpu` in the namespace `default`, reserved for the pods with these UIDs.
pub fn claim(uid: &str, pods: &[&str]) -> Value {
    let consumers: Vec<Value> = pods.iter().map(|uid| json!({"resource": "pods", "name": uid, "uid": uid})).collect();
    let results = json!([{"request": "r/first", "driver": DRIVER, "pool": "p", "device": "d"}]);
    json!({
        "metadata": {"name": "gpu", "namespace": "default", "uid": uid},
        "status": {"allocation": {"devices": {"results": results}}, "reservedFor": consumers},
    })
}

#[derive(Clone, Default)]
pub struct FakeDriver {
    calls: Arc<Mutex<Vec<&'static str>>>,
    is_failing: Arc<AtomicBool>,
}

type Answer<T> = Result<Response<T>, Status>;

impl FakeDriver {
    /// Serves at `socket` in the kubelet's directory, and is registered until the result is dropped.
    pub fn register(&self, context: &Arc<Context>, socket: &str) -> AbortOnDropHandle<()> {
        let socket: PathBuf = context.config.root_dir.join(socket);
        let connections = UnixListenerStream::new(tokio::net::UnixListener::bind(&socket).unwrap());
        let server = tonic::transport::Server::builder()
            .add_service(DraPluginServer::new(self.clone()))
            .add_service(DraResourceHealthServer::new(self.clone()));
        let (context, plugin) = (context.clone(), plugin(&socket));
        AbortOnDropHandle::new(tokio::spawn(async move {
            let _ = tokio::join!(server.serve_with_incoming(connections), plugin.serve(&context));
        }))
    }

    pub fn calls(&self) -> String {
        self.calls.lock().join(" ")
    }

    pub fn set_failing(&self, is_failing: bool) {
        self.is_failing.store(is_failing, Ordering::SeqCst);
    }

    /// Records a call, and returns the error of its claim.
    fn handle(&self, call: &'static str) -> String {
        self.calls.lock().push(call);
        if self.is_failing.load(Ordering::SeqCst) { "broken".into() } else { String::new() }
    }
}

pub(super) fn plugin(socket: &Path) -> Plugin {
    let supported_versions = vec!["v1.DRAPlugin".into(), "v1.DRAResourceHealth".into()];
    Plugin::new(&PluginInfo { name: DRIVER.into(), supported_versions, ..Default::default() }, socket).unwrap()
}

#[tonic::async_trait]
impl DraPlugin for FakeDriver {
    async fn node_prepare_resources(&self, request: Request<NodePrepareResourcesRequest>) -> Answer<NodePrepareResourcesResponse> {
        let (request_names, cdi_device_ids) = (vec!["r/first".into()], vec![CDI_DEVICE.into()]);
        let device = Device { request_names, pool_name: "p".into(), device_name: "d".into(), cdi_device_ids, share_id: None };
        let result = NodePrepareResourceResponse { devices: vec![device], error: self.handle("prepare") };
        Ok(Response::new(NodePrepareResourcesResponse { claims: [(request.into_inner().claims.remove(0).uid, result)].into() }))
    }

    async fn node_unprepare_resources(&self, request: Request<NodeUnprepareResourcesRequest>) -> Answer<NodeUnprepareResourcesResponse> {
        let result = NodeUnprepareResourceResponse { error: self.handle("unprepare") };
        Ok(Response::new(NodeUnprepareResourcesResponse { claims: [(request.into_inner().claims.remove(0).uid, result)].into() }))
    }
}

#[tonic::async_trait]
impl DraResourceHealth for FakeDriver {
    type NodeWatchResourcesStream = BoxStream<'static, Result<NodeWatchResourcesResponse, Status>>;

    async fn node_watch_resources(&self, _: Request<NodeWatchResourcesRequest>) -> Answer<Self::NodeWatchResourcesStream> {
        let device = Some(DeviceIdentifier { pool_name: "p".into(), device_name: "d".into() });
        let devices = vec![DeviceHealth { device, health: HealthStatus::Healthy.into(), ..Default::default() }];
        Ok(Response::new(futures::stream::iter([Ok(NodeWatchResourcesResponse { devices })]).chain(futures::stream::pending()).boxed()))
    }
}
