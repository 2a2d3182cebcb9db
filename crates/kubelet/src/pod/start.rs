//! Creates a pod's sandbox, and starts its containers.

mod runtime_class;
mod sandbox;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::Path;

use k8s_openapi::api::core::v1::Pod;
use tricorn_client::EventKind::{Normal, Warning};
use tricorn_proto::cri;

pub use runtime_class::handler_features;
pub use sandbox::create_sandbox;

use super::container::{self, ContainerInputs};
use super::env::{self, Sources};
use super::observed::{Observed, Sandbox, Waiting};
use super::spec::{self, PodContainer, Role};
use super::{admission, image, user_namespace};
use crate::context::Context;
use crate::error::{Error, Result};
use crate::volumes::payload::Objects;
use crate::volumes::{self, MountedVolumes};

/// The waiting reason of a container that may lack a ConfigMap, a Secret or one of their keys.
pub const CONFIG_ERROR: &str = "CreateContainerConfigError";

fn failure(reason: &str, message: impl std::fmt::Display) -> Waiting {
    Waiting { reason: reason.into(), message: message.to_string() }
}

/// Sets up or refreshes the pod's volumes. A failure is also recorded as an event.
pub async fn set_up_volumes(context: &Context, pod: &Pod, addresses: &[String]) -> Result<MountedVolumes, Waiting> {
    volumes::set_up(context, pod, addresses).await.map_err(|error| failure("FailedMount", error))
}

/// Has the drivers prepare the pod's ResourceClaims. A failure is also recorded as an event.
pub async fn prepare_claims(context: &Context, pod: &Pod) -> Result<(), Waiting> {
    context.resources.claims.prepare(context, pod).await.map_err(|error| {
        let failed = failure("FailedPrepareDynamicResources", format!("Failed to prepare dynamic resources: {error}"));
        context.recorder.event_about(spec::reference(pod, None), Warning, &failed.reason, failed.message.clone());
        failed
    })
}

/// One start of a container.
pub struct ContainerStart<'a> {
    /// The kubelet's shared state.
    pub context: &'a Context,
    /// The pod.
    pub pod: &'a Pod,
    /// The container and its role.
    pub pod_container: &'a PodContainer,
    /// The restart count.
    pub attempt: u32,
    /// The pod's state in the runtime.
    pub observed: &'a Observed,
}

impl ContainerStart<'_> {
    /// Sets up the volumes, pulls those that are images, and builds the CRI request. This can be slow, and is cancel-safe.
    pub async fn prepare(&self, image: &cri::Image) -> Result<cri::CreateContainerRequest, Waiting> {
        let (context, pod) = (self.context, self.pod);
        let Some(sandbox) = self.observed.sandbox() else { return Err(failure("RunContainerError", "the pod has no sandbox")) };
        let invalid = |message: String| {
            self.warning("Failed", format!("Error: {message}"));
            failure(CONFIG_ERROR, message)
        };
        if self.pod_container.role == Role::Ephemeral {
            admission::check_container(pod, &self.pod_container.container, handler_features(context, pod), &context.features)
                .map_err(|rejection| invalid(rejection.message))?;
            // PodSecurity lets it run as root because of that namespace. The pod's own containers were admitted without this exception.
            if user_namespace::is_requested(pod) && context.user_namespaces.get(pod).map_err(|error| invalid(error.to_string()))?.is_none()
            {
                return Err(invalid(
                    "spec.hostUsers: the pod was started without its user namespace; recreate it to add a container".into(),
                ));
            }
        }
        let volumes = set_up_volumes(context, pod, &sandbox.addresses).await.map_err(|failed| failure(CONFIG_ERROR, failed.message))?;
        let volume_images = self.volume_images().await?;
        self.request(image, &volumes, &volume_images, sandbox).await.map_err(|error| invalid(error.to_string()))
    }

    /// Creates and starts the container, and returns its ID. Not cancel-safe: the runtime completes a cancelled call, and the container
    /// would appear after the worker has observed the pod.
    pub async fn launch(&self, request: cri::CreateContainerRequest) -> Result<String, Waiting> {
        let (context, name) = (self.context, &self.pod_container.container.name);
        let log = request.sandbox_config.as_ref().zip(request.config.as_ref());
        let log = log.map(|(sandbox, config)| Path::new(&sandbox.log_directory).join(&config.log_path)).unwrap_or_default();
        let created = context.cri.create_container(name, request).await.map_err(|error| {
            self.warning("Failed", format!("Error: {error}"));
            failure("CreateContainerError", error)
        })?;
        self.normal("Created", "Container created".into());
        crate::logs::link(&context.config, self.pod, name, &created.container_id, &log);
        let start = cri::StartContainerRequest { container_id: created.container_id.clone() };
        context.cri.start_container(name, start).await.map_err(|error| {
            self.warning("Failed", format!("Error: {error}"));
            failure("RunContainerError", error)
        })?;
        self.normal("Started", "Container started".into());
        // Mounts that are left here are removed with the pod's volumes.
        if let Err(error) = volumes::subpath::release(&context.config.pod_dir(spec::uid(self.pod)), name) {
            tracing::warn!(pod = spec::display(self.pod), container = name, %error, "failed to remove subPath mounts");
        }
        Ok(created.container_id)
    }

    fn normal(&self, reason: &str, message: String) {
        self.context.recorder.event_about(spec::reference(self.pod, Some(&self.pod_container.container.name)), Normal, reason, message);
    }

    fn warning(&self, reason: &str, message: String) {
        self.context.recorder.event_about(spec::reference(self.pod, Some(&self.pod_container.container.name)), Warning, reason, message);
    }

    /// The images that the container mounts, by the names of their volumes.
    async fn volume_images(&self) -> Result<BTreeMap<String, cri::ImageSpec>, Waiting> {
        let mut images = BTreeMap::new();
        for volume in self.pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()) {
            if let Some(source) = &volume.image
                && self.pod_container.container.volume_mounts.iter().flatten().any(|mount| mount.name == volume.name)
            {
                let image = image::ensure_volume(self.context, self.pod, source).await?.id;
                let user_specified_image = source.reference.clone().unwrap_or_default();
                images.insert(volume.name.clone(), cri::ImageSpec { image, user_specified_image, ..Default::default() });
            }
        }
        Ok(images)
    }

    async fn request(
        &self,
        image: &cri::Image,
        volumes: &MountedVolumes,
        volume_images: &BTreeMap<String, cri::ImageSpec>,
        sandbox: &Sandbox,
    ) -> Result<cri::CreateContainerRequest> {
        let (context, pod, container) = (self.context, self.pod, &self.pod_container.container);
        let environment = self.environment(volumes, sandbox).await.map_err(Error::Invalid)?;
        let mut from_devices = cri::ContainerConfig::default();
        context.resources.add_devices(pod, container, &mut from_devices).await.map_err(Error::Invalid)?;
        context.resources.claims.add_devices(context, pod, container, &mut from_devices).await.map_err(Error::Invalid)?;
        let users = context.user_namespaces.get(pod)?;
        let inputs = ContainerInputs {
            context,
            pod,
            container,
            attempt: self.attempt,
            image,
            environment: &environment,
            volumes,
            volume_images,
            addresses: &sandbox.addresses,
            target: self.target()?,
            users: users.as_ref(),
        };
        Ok(cri::CreateContainerRequest {
            pod_sandbox_id: sandbox.id.clone(),
            config: Some(container::container_config(&inputs, from_devices)?),
            sandbox_config: Some(sandbox::config(context, pod, sandbox.attempt, users)?),
        })
    }

    /// The ID of an ephemeral container's target container.
    fn target(&self) -> Result<Option<&str>> {
        let mut ephemeral = self.pod.spec.iter().flat_map(|spec| spec.ephemeral_containers.iter().flatten());
        let own = ephemeral.find(|other| other.name == self.pod_container.container.name);
        let Some(target) = own.and_then(|own| own.target_container_name.as_deref()).filter(|name| !name.is_empty()) else {
            return Ok(None);
        };
        let instance = self.observed.latest(target).ok_or_else(|| Error::Invalid(format!("unable to find target container {target}")))?;
        Ok(Some(&instance.id))
    }

    async fn environment(&self, volumes: &MountedVolumes, sandbox: &Sandbox) -> Result<BTreeMap<String, String>, String> {
        let (context, pod, container) = (self.context, self.pod, &self.pod_container.container);
        let (config_maps, secrets) = env::references(container);
        let mut sources = Sources { files: env::read_files(container, volumes).await?, ..Sources::default() };
        let text = |data: BTreeMap<String, Vec<u8>>| {
            data.into_iter().map(|(key, bytes)| (key, String::from_utf8_lossy(&bytes).into_owned())).collect()
        };
        for name in config_maps {
            let found = context.objects.config_map(pod, &name).await?;
            sources.config_maps.insert(name, found.map(|found| found.data.unwrap_or_default()));
        }
        for name in secrets {
            let found = context.objects.secret(pod, &name).await?;
            sources.secrets.insert(name, found.map(volumes::payload::secret_data).map(text));
        }
        let services = context.sources.service_variables(pod).await?;
        env::environment(pod, container, &sources, &context.downward_values(&sandbox.addresses, pod), &services)
    }
}
