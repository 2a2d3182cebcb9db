//! A pod with a ResourceClaim, and a DRA driver that the test serves in the worker's directory.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio_stream::wrappers::UnixListenerStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Request, Response, Status};
use tricorn_e2e::{TestCluster, until};
use tricorn_proto::dra::v1::dra_plugin_server::{DraPlugin, DraPluginServer};
use tricorn_proto::dra::v1::{
    NodePrepareResourcesRequest, NodePrepareResourcesResponse, NodeUnprepareResourcesRequest, NodeUnprepareResourcesResponse,
};
use tricorn_proto::plugin_registration::registration_server::{Registration, RegistrationServer};
use tricorn_proto::plugin_registration::{InfoRequest, PluginInfo, RegistrationStatus, RegistrationStatusResponse};

/// No container names the claim, since Debian 12's containerd has no CDI.
const MANIFEST: &str = "
apiVersion: resource.k8s.io/v1
kind: DeviceClass
metadata: {name: nic}
spec: {selectors: [{cel: {expression: 'device.driver == \"nic.example.com\"'}}]}
---
apiVersion: resource.k8s.io/v1
kind: ResourceSlice
metadata: {name: w1-nic}
spec: {driver: nic.example.com, nodeName: w1, pool: {name: w1, generation: 1, resourceSliceCount: 1}, devices: [{name: nic0}]}
---
apiVersion: resource.k8s.io/v1
kind: ResourceClaimTemplate
metadata: {name: nic}
spec: {spec: {devices: {requests: [{name: nic, exactly: {deviceClassName: nic}}]}}}
---
apiVersion: v1
kind: Pod
metadata: {name: with-device}
spec:
  terminationGracePeriodSeconds: 1
  resourceClaims: [{name: nic, resourceClaimTemplateName: nic}]
  containers: [{name: c, image: 'tricorn.local/busybox:1', command: [sleep, '3600']}]
";

const RULE: &str = "
apiVersion: resource.k8s.io/v1
kind: DeviceTaintRule
metadata: {name: repair}
spec: {deviceSelector: {device: nic0}, taint: {key: repair, effect: NoExecute}}
";

/// Records its calls.
#[derive(Clone, Default)]
struct Driver(Arc<Mutex<Vec<&'static str>>>);

type Answer<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl Registration for Driver {
    async fn get_info(&self, _: Request<InfoRequest>) -> Answer<PluginInfo> {
        let (name, supported_versions) = ("nic.example.com".into(), vec!["v1.DRAPlugin".into()]);
        Ok(Response::new(PluginInfo { r#type: "DRAPlugin".into(), name, supported_versions, ..Default::default() }))
    }

    async fn notify_registration_status(&self, _: Request<RegistrationStatus>) -> Answer<RegistrationStatusResponse> {
        Ok(Response::new(RegistrationStatusResponse {}))
    }
}

#[tonic::async_trait]
impl DraPlugin for Driver {
    async fn node_prepare_resources(&self, request: Request<NodePrepareResourcesRequest>) -> Answer<NodePrepareResourcesResponse> {
        self.0.lock().push("prepare");
        let claims = request.into_inner().claims.into_iter().map(|claim| (claim.uid, Default::default())).collect();
        Ok(Response::new(NodePrepareResourcesResponse { claims }))
    }

    async fn node_unprepare_resources(&self, request: Request<NodeUnprepareResourcesRequest>) -> Answer<NodeUnprepareResourcesResponse> {
        self.0.lock().push("unprepare");
        let claims = request.into_inner().claims.into_iter().map(|claim| (claim.uid, Default::default())).collect();
        Ok(Response::new(NodeUnprepareResourcesResponse { claims }))
    }
}

/// The device is allocated and prepared for the pod, and freed after a taint has evicted it.
pub(super) async fn claimed_device(cluster: &TestCluster) {
    let socket = format!("/proc/{}/root/var/lib/kubelet/plugins_registry/nic.sock", cluster.pid_of("w1").await);
    let (driver, connections) = (Driver::default(), UnixListenerStream::new(tokio::net::UnixListener::bind(&socket).unwrap()));
    let server = tonic::transport::Server::builder()
        .add_service(RegistrationServer::new(driver.clone()))
        .add_service(DraPluginServer::new(driver.clone()));
    let _serving = AbortOnDropHandle::new(tokio::spawn(server.serve_with_incoming(connections)));

    cluster.apply(MANIFEST).await.ok();
    cluster.until_output("get pod with-device", &["Running"]).await;
    cluster.until_output("get resourceclaims", &["with-device-nic-", "allocated,reserved"]).await;
    assert_eq!(*driver.0.lock(), ["prepare"]);

    cluster.apply(RULE).await.ok();
    until("the pod and its claim are gone", super::TIMEOUT, async || {
        let left = cluster.kubectl("get pods,resourceclaims -o name").await.out;
        if left.contains("with-device") { Err(left) } else { Ok(()) }
    })
    .await;
    assert_eq!(*driver.0.lock(), ["prepare", "unprepare"]);
    std::fs::remove_file(socket).unwrap();
}
