//! Assigns devices to containers, and passes them on to the runtime.

use std::collections::{BTreeSet, HashSet};

use k8s_openapi::api::core::v1::Pod;
use prost::Message;
use serde::{Deserialize, Serialize};
use tricorn_client::pod_resources::is_sidecar;
use tricorn_proto::cri;
use tricorn_proto::device_plugin::ContainerAllocateResponse;

use super::{Devices, State};
use crate::pod::admission::CDI_RUNTIME;
use crate::pod::resources::{containers, whole};
use crate::pod::spec;
use crate::resources::claims;
use crate::runtime::RuntimeInfo;

/// The devices of one resource that a container holds.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Assignment {
    pub(super) container: String,
    pub(super) resource: String,
    pub(super) ids: Vec<String>,
    /// Whether the container ends before the pod's next one starts, which can then have its devices.
    is_reusable: bool,
    needs_pre_start: bool,
    /// The plugin's encoded `ContainerAllocateResponse`.
    response: Vec<u8>,
}

impl Assignment {
    fn response(&self) -> Result<ContainerAllocateResponse, String> {
        Message::decode(self.response.as_slice())
            .map_err(|error| format!("decode the checkpointed allocation of {}: {error}", self.resource))
    }
}

/// Devices that a container asks for and does not have yet.
struct Request<'a> {
    container: &'a str,
    resource: &'a str,
    count: usize,
    is_reusable: bool,
}

impl State {
    /// The first request of the pod, in the order in which its containers start.
    fn next_request<'a>(&self, pod: &'a Pod) -> Option<Request<'a>> {
        let init_count = pod.spec.as_ref()?.init_containers.as_ref().map_or(0, Vec::len);
        let mut requests = containers(pod).enumerate().flat_map(|(index, container)| {
            let limits = container.resources.iter().flat_map(|resources| resources.limits.iter().flatten());
            limits.filter(|(resource, _)| self.resources.contains_key(*resource)).map(move |(resource, count)| Request {
                container: &container.name,
                resource,
                count: whole(count).try_into().unwrap_or_default(),
                is_reusable: index < init_count && !is_sidecar(container),
            })
        });
        let held = self.of_pod(pod);
        requests.find(|wanted| {
            wanted.count > 0
                && !claims::provides(pod, wanted.resource)
                && !held.iter().any(|held| held.container == wanted.container && held.resource == wanted.resource)
        })
    }

    /// The devices that the pod's init containers have left, and the healthy ones that nobody holds.
    fn candidates(&self, pod: &Pod, resource: &str) -> (Vec<String>, Vec<String>) {
        let own = |is_reusable: bool| -> BTreeSet<&String> {
            let own = self.of_pod(pod).iter().filter(|held| held.resource == resource && held.is_reusable == is_reusable);
            own.flat_map(|held| &held.ids).collect()
        };
        let taken: HashSet<&String> =
            self.assignments.values().flatten().filter(|held| held.resource == resource).flat_map(|held| &held.ids).collect();
        let healthy = self.resources.get(resource).into_iter().flat_map(|resource| resource.healthy());
        (own(true).difference(&own(false)).copied().cloned().collect(), healthy.filter(|id| !taken.contains(id)).cloned().collect())
    }
}

impl Devices {
    /// Gives each container of the pod the devices that it lacks.
    pub(in crate::resources) async fn assign(&self, pod: &Pod) -> Result<(), String> {
        // A pod without devices does not wait for the plugins of others.
        if self.state.lock().next_request(pod).is_none() {
            return Ok(());
        }
        let _assigning = self.assigning.lock().await;
        loop {
            let Some(request) = self.state.lock().next_request(pod) else { return Ok(()) };
            let assignment = Box::pin(self.choose(pod, &request)).await?;
            let mut state = self.state.lock();
            let assignments = state.assignments.entry(spec::uid(pod).to_owned()).or_default();
            assignments.push(assignment);
            self.checkpoints.save(spec::uid(pod), assignments);
        }
    }

    async fn choose(&self, pod: &Pod, request: &Request<'_>) -> Result<Assignment, String> {
        let Request { container, resource, count, is_reusable } = *request;
        let plugin = self.state.lock().plugin(resource)?;
        let (mut ids, mut free) = self.state.lock().candidates(pod, resource);
        ids.truncate(count);
        let needed = count - ids.len();
        if free.len() < needed {
            return Err(format!("requested number of devices unavailable for {resource}. Requested: {needed}, Available: {}", free.len()));
        }
        if needed > 0 && plugin.options.get_preferred_allocation_available {
            let preferred = plugin.preferred([ids.as_slice(), &free].concat(), ids.clone(), count).await?;
            free.sort_by_cached_key(|id| !preferred.contains(id));
        }
        ids.extend(free.into_iter().take(needed));
        let response = plugin.allocate(ids.clone()).await?.encode_to_vec();
        let needs_pre_start = plugin.options.pre_start_required;
        Ok(Assignment { container: container.into(), resource: resource.into(), ids, is_reusable, needs_pre_start, response })
    }

    /// Fails if the pod has CDI devices, and the runtime would start it without them.
    pub(in crate::resources) fn check_runtime(&self, pod: &Pod, runtime: &RuntimeInfo) -> Result<(), String> {
        if runtime.cdi {
            return Ok(());
        }
        self.state.lock().of_pod(pod).iter().try_for_each(|held| match held.response()?.cdi_devices.first() {
            Some(device) => Err(format!("the CDI device {} for resources.limits[{}] needing {CDI_RUNTIME}", device.name, held.resource)),
            None => Ok(()),
        })
    }

    /// Lets the plugins prepare a container's devices, and adds those to its configuration.
    pub(in crate::resources) async fn prepare(&self, pod: &Pod, container: &str, config: &mut cri::ContainerConfig) -> Result<(), String> {
        let assignments: Vec<Assignment> =
            self.state.lock().of_pod(pod).iter().filter(|held| held.container == container).cloned().collect();
        for assignment in assignments {
            if assignment.needs_pre_start {
                let plugin = self.state.lock().plugin(&assignment.resource)?;
                Box::pin(plugin.pre_start(assignment.ids.clone())).await?;
            }
            apply(assignment.response()?, config);
        }
        Ok(())
    }
}

/// Adds what a plugin asks for. Where the container or an earlier plugin has set the same variable, path or annotation, that stays.
fn apply(response: ContainerAllocateResponse, config: &mut cri::ContainerConfig) {
    for (key, value) in response.envs {
        if config.envs.iter().all(|variable| variable.key != key) {
            config.envs.push(cri::KeyValue { key, value });
        }
    }
    for mount in response.mounts {
        if config.mounts.iter().all(|own| own.container_path != mount.container_path) {
            let (container_path, host_path, readonly) = (mount.container_path, mount.host_path, mount.read_only);
            config.mounts.push(cri::Mount { container_path, host_path, readonly, ..Default::default() });
        }
    }
    for device in response.devices {
        if config.devices.iter().all(|own| own.container_path != device.container_path) {
            config.devices.push(cri::Device {
                container_path: device.container_path,
                host_path: device.host_path,
                permissions: device.permissions,
            });
        }
    }
    for device in response.cdi_devices {
        if config.cdi_devices.iter().all(|own| own.name != device.name) {
            config.cdi_devices.push(cri::CdiDevice { name: device.name });
        }
    }
    for (key, value) in response.annotations {
        config.annotations.entry(key).or_insert(value);
    }
}
