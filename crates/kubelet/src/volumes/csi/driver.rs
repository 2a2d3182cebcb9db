//! Calls to a driver. Each has a connection of its own, so an idle driver costs nothing and a restarted one is found again.

use std::error::Error as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::sync::OnceCell;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Response, Status};
use tricorn_proto::csi::{self, node_client::NodeClient, node_service_capability};

pub use tricorn_proto::csi::node_service_capability::rpc::Type as Capability;

/// As upstream. Drivers are written to go on after it, and to answer the next call for that volume with `Aborted`.
const CALL_TIMEOUT: Duration = Duration::from_mins(2);
/// For a call that only asks.
pub const QUERY_TIMEOUT: Duration = Duration::from_secs(20);

/// A call that failed, in the words of Go's gRPC library, which drivers' manuals quote.
#[derive(Debug, thiserror::Error)]
#[error("rpc error: code = {code:?} desc = {message}")]
pub struct CallError {
    pub code: Code,
    message: String,
    /// The driver has refused the call or never got it. Otherwise it may have done the work, or may still be doing it.
    pub is_final: bool,
}

impl From<Status> for CallError {
    fn from(status: Status) -> Self {
        let code = status.code();
        let may_go_on =
            matches!(code, Code::Cancelled | Code::DeadlineExceeded | Code::Unavailable | Code::ResourceExhausted | Code::Aborted);
        // A status with a source comes from the connection, not from the driver.
        Self { code, message: status.message().to_owned(), is_final: !may_go_on && status.source().is_none() }
    }
}

/// Makes one call to the server behind a Unix socket.
pub async fn call<M, T, F>(
    socket: &Path,
    timeout: Duration,
    message: M,
    send: impl FnOnce(Channel, Request<M>) -> F,
) -> Result<T, CallError>
where
    F: Future<Output = Result<Response<T>, Status>>,
{
    let not_connected = |error: tonic::transport::Error| {
        let cause = error.source().map_or_else(|| error.to_string(), ToString::to_string);
        CallError { code: Code::Unavailable, message: format!("failed to connect to {}: {cause}", socket.display()), is_final: true }
    };
    let endpoint = Endpoint::from_shared(format!("unix://{}", socket.display())).map_err(not_connected)?;
    let mut request = Request::new(message);
    request.set_timeout(timeout);
    let pending = async {
        let channel = endpoint.connect().await.map_err(not_connected)?;
        Ok(send(channel, request).await?.into_inner())
    };
    tokio::time::timeout(timeout, pending).await.unwrap_or_else(|_| Err(Status::deadline_exceeded("context deadline exceeded").into()))
}

/// The Node service of a driver.
#[derive(Debug)]
pub struct Driver {
    pub name: String,
    socket: PathBuf,
    capabilities: OnceCell<Vec<Capability>>,
}

macro_rules! calls {
    ($($name:ident($request:ident) -> $response:ident, $timeout:ident;)*) => {
        $(pub async fn $name(&self, message: csi::$request) -> Result<csi::$response, CallError> {
            Box::pin(call(&self.socket, $timeout, message, |channel, request| async { NodeClient::new(channel).$name(request).await })).await
        })*
    };
}

impl Driver {
    pub fn new(name: String, socket: PathBuf) -> Self {
        Self { name, socket, capabilities: OnceCell::new() }
    }

    calls! {
        node_get_info(NodeGetInfoRequest) -> NodeGetInfoResponse, CALL_TIMEOUT;
        node_get_capabilities(NodeGetCapabilitiesRequest) -> NodeGetCapabilitiesResponse, QUERY_TIMEOUT;
        node_get_volume_stats(NodeGetVolumeStatsRequest) -> NodeGetVolumeStatsResponse, QUERY_TIMEOUT;
        node_stage_volume(NodeStageVolumeRequest) -> NodeStageVolumeResponse, CALL_TIMEOUT;
        node_unstage_volume(NodeUnstageVolumeRequest) -> NodeUnstageVolumeResponse, CALL_TIMEOUT;
        node_publish_volume(NodePublishVolumeRequest) -> NodePublishVolumeResponse, CALL_TIMEOUT;
        node_unpublish_volume(NodeUnpublishVolumeRequest) -> NodeUnpublishVolumeResponse, CALL_TIMEOUT;
        node_expand_volume(NodeExpandVolumeRequest) -> NodeExpandVolumeResponse, CALL_TIMEOUT;
    }

    /// What the driver can do. It is asked once for each registration.
    pub async fn capabilities(&self) -> Result<&[Capability], String> {
        let ask = || async {
            let response = self.node_get_capabilities(csi::NodeGetCapabilitiesRequest {}).await?;
            let types = response.capabilities.into_iter().filter_map(|capability| capability.r#type);
            Ok::<_, CallError>(types.map(|node_service_capability::Type::Rpc(rpc)| rpc.r#type()).collect())
        };
        let known = self.capabilities.get_or_try_init(ask).await;
        known.map(Vec::as_slice).map_err(|error| format!("failed to get the capabilities of the driver {}: {error}", self.name))
    }

    pub async fn has(&self, capability: Capability) -> Result<bool, String> {
        Ok(self.capabilities().await?.contains(&capability))
    }
}
