//! A driver with its registrar. It stages and publishes one directory with real bind mounts.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio_stream::wrappers::UnixListenerStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Code, Request, Response, Status};
use tricorn_proto::csi::node_server::{Node, NodeServer};
use tricorn_proto::csi::*;
use tricorn_proto::plugin_registration::registration_server::{Registration, RegistrationServer};
use tricorn_proto::plugin_registration::{InfoRequest, PluginInfo, RegistrationStatus, RegistrationStatusResponse};

use crate::volumes::csi::driver::Capability;
use crate::volumes::mount::{is_mount_point, unmount};
use crate::volumes::testing::{bind, write};

pub const NAME: &str = "fake.csi.test";

/// What goes wrong in the next call of one kind.
pub enum Fault {
    /// It does nothing.
    Refuse(Code),
    /// It does its work, and answers when the token is cancelled.
    Hang(CancellationToken),
}

#[derive(Default)]
pub struct State {
    pub calls: Vec<&'static str>,
    pub faults: HashMap<&'static str, Fault>,
    pub capabilities: Vec<Capability>,
    pub zone: &'static str,
    pub registrations: Vec<RegistrationStatus>,
    pub staged: NodeStageVolumeRequest,
    pub published: NodePublishVolumeRequest,
    pub expanded: NodeExpandVolumeRequest,
}

#[derive(Clone)]
pub struct FakeDriver {
    pub data: PathBuf,
    pub state: Arc<Mutex<State>>,
}

impl FakeDriver {
    pub fn new(data: PathBuf) -> Self {
        write(&data.join("row"), "kept");
        let capabilities = vec![Capability::StageUnstageVolume, Capability::ExpandVolume, Capability::GetVolumeStats];
        Self { data, state: Arc::new(Mutex::new(State { capabilities, zone: "a", ..Default::default() })) }
    }

    pub fn serve(&self, socket: &Path) -> AbortOnDropHandle<()> {
        std::fs::create_dir_all(socket.parent().unwrap()).unwrap();
        let connections = UnixListenerStream::new(tokio::net::UnixListener::bind(socket).unwrap());
        let server = tonic::transport::Server::builder()
            .add_service(NodeServer::new(self.clone()))
            .add_service(RegistrationServer::new(self.clone()));
        AbortOnDropHandle::new(tokio::spawn(async { server.serve_with_incoming(connections).await.unwrap() }))
    }

    pub fn calls(&self) -> String {
        self.state.lock().calls.join(" ")
    }

    async fn handle<T: Default>(&self, call: &'static str, work: impl FnOnce(&mut State)) -> Result<Response<T>, Status> {
        self.state.lock().calls.push(call);
        let fault = self.state.lock().faults.remove(call);
        if let Some(Fault::Refuse(code)) = fault {
            return Err(Status::new(code, "refused"));
        }
        work(&mut self.state.lock());
        if let Some(Fault::Hang(token)) = fault {
            token.cancelled().await;
        }
        Ok(Response::new(T::default()))
    }
}

fn bind_once(source: &Path, target: &str) {
    if !is_mount_point(Path::new(target)).unwrap() {
        bind(source, Path::new(target));
    }
}

type Answer<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl Node for FakeDriver {
    async fn node_stage_volume(&self, request: Request<NodeStageVolumeRequest>) -> Answer<NodeStageVolumeResponse> {
        self.handle("stage", |state| {
            state.staged = request.into_inner();
            bind_once(&self.data, &state.staged.staging_target_path);
        })
        .await
    }

    async fn node_publish_volume(&self, request: Request<NodePublishVolumeRequest>) -> Answer<NodePublishVolumeResponse> {
        self.handle("publish", |state| {
            state.published = request.into_inner();
            let NodePublishVolumeRequest { staging_target_path: staging, target_path, volume_capability, .. } = &state.published;
            match volume_capability.as_ref().unwrap().access_type {
                Some(volume_capability::AccessType::Block(_)) => std::fs::write(target_path, "").unwrap(),
                _ => bind_once(if staging.is_empty() { self.data.as_path() } else { Path::new(staging) }, target_path),
            }
        })
        .await
    }

    async fn node_unpublish_volume(&self, request: Request<NodeUnpublishVolumeRequest>) -> Answer<NodeUnpublishVolumeResponse> {
        self.handle("unpublish", |_| unmount(Path::new(&request.get_ref().target_path)).unwrap()).await
    }

    async fn node_unstage_volume(&self, request: Request<NodeUnstageVolumeRequest>) -> Answer<NodeUnstageVolumeResponse> {
        self.handle("unstage", |_| unmount(Path::new(&request.get_ref().staging_target_path)).unwrap()).await
    }

    async fn node_expand_volume(&self, request: Request<NodeExpandVolumeRequest>) -> Answer<NodeExpandVolumeResponse> {
        self.handle("expand", |state| state.expanded = request.into_inner()).await
    }

    async fn node_get_volume_stats(&self, _: Request<NodeGetVolumeStatsRequest>) -> Answer<NodeGetVolumeStatsResponse> {
        let usage = VolumeUsage { available: 7, total: 10, used: 3, unit: volume_usage::Unit::Bytes.into() };
        Ok(Response::new(NodeGetVolumeStatsResponse { usage: vec![usage] }))
    }

    async fn node_get_capabilities(&self, _: Request<NodeGetCapabilitiesRequest>) -> Answer<NodeGetCapabilitiesResponse> {
        use node_service_capability::{Rpc, Type};
        let capability = |it: &Capability| NodeServiceCapability { r#type: Some(Type::Rpc(Rpc { r#type: (*it).into() })) };
        Ok(Response::new(NodeGetCapabilitiesResponse { capabilities: self.state.lock().capabilities.iter().map(capability).collect() }))
    }

    async fn node_get_info(&self, _: Request<NodeGetInfoRequest>) -> Answer<NodeGetInfoResponse> {
        let fault = self.state.lock().faults.remove("info");
        if let Some(Fault::Hang(token)) = fault {
            token.cancelled().await;
        }
        let segments = [("zone", self.state.lock().zone), ("rack", "r1")].map(|(key, value)| (key.to_owned(), value.to_owned())).into();
        Ok(Response::new(NodeGetInfoResponse {
            node_id: "id-1".into(),
            max_volumes_per_node: 8,
            accessible_topology: Some(Topology { segments }),
        }))
    }
}

#[tonic::async_trait]
impl Registration for FakeDriver {
    async fn get_info(&self, _: Request<InfoRequest>) -> Answer<PluginInfo> {
        let supported_versions = vec!["1.0.0".into()];
        Ok(Response::new(PluginInfo { r#type: "CSIPlugin".into(), name: NAME.into(), endpoint: String::new(), supported_versions }))
    }

    async fn notify_registration_status(&self, request: Request<RegistrationStatus>) -> Answer<RegistrationStatusResponse> {
        self.state.lock().registrations.push(request.into_inner());
        Ok(Response::new(RegistrationStatusResponse {}))
    }
}
