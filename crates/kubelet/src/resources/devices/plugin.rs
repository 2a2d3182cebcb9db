//! The client of one device plugin.

use std::path::Path;
use std::time::Duration;

use tonic::Streaming;
use tonic::transport::{Channel, Endpoint};
use tricorn_proto::device_plugin::{self as api, device_plugin_client::DevicePluginClient};

const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// A plugin may register a moment before it serves.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const CONNECT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// A connection to a plugin. It is cheap to clone.
#[derive(Debug, Clone)]
pub(super) struct Plugin {
    pub(super) resource: String,
    pub(super) options: api::DevicePluginOptions,
    client: DevicePluginClient<Channel>,
}

async fn call<T>(method: &str, resource: &str, pending: impl Future<Output = tonic::Result<tonic::Response<T>>>) -> Result<T, String> {
    let answer = tokio::time::timeout(CALL_TIMEOUT, pending).await.unwrap_or_else(|_| Err(tonic::Status::deadline_exceeded("timed out")));
    answer.map(tonic::Response::into_inner).map_err(|status| format!("{method} of the device plugin of {resource}: {}", status.message()))
}

impl Plugin {
    pub(super) async fn connect(resource: String, socket: &Path) -> Result<Self, String> {
        let failed = |error| format!("failed to dial device plugin at {}: {error}", socket.display());
        let endpoint = Endpoint::from_shared(format!("unix://{}", socket.display())).map_err(failed)?;
        let started = tokio::time::Instant::now();
        let mut client = loop {
            match endpoint.connect().await {
                Ok(channel) => break DevicePluginClient::new(channel),
                Err(error) if started.elapsed() >= CONNECT_TIMEOUT => return Err(failed(error)),
                Err(_) => tokio::time::sleep(CONNECT_RETRY_DELAY).await,
            }
        };
        let options = call("GetDevicePluginOptions", &resource, client.get_device_plugin_options(api::Empty {})).await?;
        Ok(Self { resource, options, client })
    }

    /// The lists of devices. It has no timeout, since a plugin answers only when it has its first list.
    pub(super) async fn list_and_watch(&self) -> tonic::Result<Streaming<api::ListAndWatchResponse>> {
        Ok(self.client.clone().list_and_watch(api::Empty {}).await?.into_inner())
    }

    /// The plugin's choice of `count` devices. `available` includes `required`.
    pub(super) async fn preferred(&self, available: Vec<String>, required: Vec<String>, count: usize) -> Result<Vec<String>, String> {
        let allocation_size = count.try_into().unwrap_or(i32::MAX);
        let request = api::ContainerPreferredAllocationRequest {
            available_device_i_ds: available,
            must_include_device_i_ds: required,
            allocation_size,
        };
        let request = api::PreferredAllocationRequest { container_requests: vec![request] };
        let response = call("GetPreferredAllocation", &self.resource, self.client.clone().get_preferred_allocation(request)).await?;
        Ok(response.container_responses.into_iter().next().unwrap_or_default().device_i_ds)
    }

    pub(super) async fn allocate(&self, devices_ids: Vec<String>) -> Result<api::ContainerAllocateResponse, String> {
        let request = api::AllocateRequest { container_requests: vec![api::ContainerAllocateRequest { devices_ids }] };
        let response = call("Allocate", &self.resource, self.client.clone().allocate(request)).await?;
        response
            .container_responses
            .into_iter()
            .next()
            .ok_or_else(|| format!("an empty answer from the device plugin of {}", self.resource))
    }

    pub(super) async fn pre_start(&self, devices_ids: Vec<String>) -> Result<(), String> {
        let request = api::PreStartContainerRequest { devices_ids };
        call("PreStartContainer", &self.resource, self.client.clone().pre_start_container(request)).await.map(drop)
    }
}
