//! Which images are in use, and when the others last were.

use std::collections::{HashMap, HashSet};
use std::time::Instant;

use k8s_openapi::api::core::v1::Pod;
use tricorn_proto::cri::{self, Image};

use crate::context::Context;
use crate::error::Result;
use crate::images::reference::Reference;
use crate::pod::{labels, spec};

/// The history of one image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Usage {
    /// When it was last used, or else first seen.
    pub last_used: Instant,
    /// None if it was there before the kubelet started.
    pub arrived: Option<Instant>,
}

/// The history of the node's images, by ID. It starts over with the kubelet.
#[derive(Debug, Default)]
pub struct UsageRecords {
    images: HashMap<String, Usage>,
    has_listed: bool,
}

impl UsageRecords {
    pub fn get(&self, id: &str) -> Option<Usage> {
        self.images.get(id).copied()
    }

    pub fn record_use(&mut self, id: &str, now: Instant) {
        self.images.entry(id.to_owned()).or_insert(Usage { last_used: now, arrived: Some(now) }).last_used = now;
    }

    /// Takes in all of the node's images, and returns those without a `used` name, the least recently used first.
    pub fn update(&mut self, images: Vec<Image>, used: &HashSet<String>, now: Instant) -> Vec<(Image, Usage)> {
        let (previous, mut unused) = (std::mem::take(&mut self.images), Vec::new());
        for image in images {
            let mut usage = previous.get(&image.id).copied().unwrap_or(Usage { last_used: now, arrived: self.has_listed.then_some(now) });
            let is_used = names(&image).any(|name| used.contains(name));
            if is_used {
                usage.last_used = now;
            }
            self.images.insert(image.id.clone(), usage);
            unused.extend((!is_used).then_some((image, usage)));
        }
        self.has_listed = true;
        unused.sort_by_key(|(_, usage)| *usage);
        unused
    }
}

/// An image's ID and names.
pub fn names(image: &Image) -> impl Iterator<Item = &String> {
    std::iter::once(&image.id).chain(&image.repo_tags).chain(&image.repo_digests)
}

/// The images that a pod names for its containers and volumes, as written, which may be an ID, and completed.
pub fn names_in_spec(pod: &Pod) -> impl Iterator<Item = String> {
    let written = pod.spec.iter().flat_map(|spec| {
        let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten()).map(|container| &container.image);
        let ephemeral = spec.ephemeral_containers.iter().flatten().map(|container| &container.image);
        containers.chain(ephemeral).flatten().chain(volume_images(pod))
    });
    written.flat_map(|name| Reference::parse(name).ok().map(|reference| reference.to_string()).into_iter().chain([name.clone()]))
}

fn volume_images(pod: &Pod) -> impl Iterator<Item = &String> {
    pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()).filter_map(|volume| volume.image.as_ref()?.reference.as_ref())
}

/// The IDs and names of the images that containers have, also dead ones, and that pods are about to need.
pub async fn names_in_use(context: &Context) -> Result<HashSet<String>> {
    let pods = super::active_pods(context);
    let mut used: HashSet<String> = pods.iter().flat_map(|pod| names_in_spec(pod)).collect();
    let without_volumes: HashSet<&str> = pods.iter().filter(|pod| volume_images(pod).next().is_none()).map(|pod| spec::uid(pod)).collect();
    for container in context.cri.list_containers("the node", cri::ListContainersRequest::default()).await?.containers {
        // A volume's tag may have moved to another image since it was mounted.
        let may_have_volumes = !container.labels.get(labels::POD_UID).is_some_and(|uid| without_volumes.contains(uid.as_str()));
        if may_have_volumes && container.state() != cri::ContainerState::ContainerExited {
            let request = cri::ContainerStatusRequest { container_id: container.id.clone(), verbose: false };
            let mounts = match context.cri.container_status(&container.id, request).await {
                Err(error) if error.is_runtime_not_found() => Vec::new(),
                answer => answer?.status.unwrap_or_default().mounts,
            };
            used.extend(mounts.into_iter().filter_map(|mount| Some(mount.image?.image)));
        }
        used.extend([container.image_id, container.image_ref, container.image.unwrap_or_default().image]);
    }
    Ok(used)
}
