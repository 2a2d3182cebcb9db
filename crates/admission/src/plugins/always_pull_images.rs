//! The AlwaysPullImages plugin.

use std::collections::HashSet;

use async_trait::async_trait;
use serde_json::Value;
use tricorn_meta::json::{list, set, text};
use tricorn_meta::{FieldError, FieldPath, Status};

use crate::{AdmissionAttributes, ClusterReader, Plugin};

const CONTAINER_LISTS: [&str; 3] = ["initContainers", "containers", "ephemeralContainers"];
const ALWAYS: &str = "Always";

/// Makes the kubelet pull every image, so that a pod cannot use a private image that another pod's credentials fetched.
pub struct AlwaysPullImages;

fn images(pod: &Value) -> impl Iterator<Item = &str> {
    CONTAINER_LISTS.into_iter().flat_map(|field| list(&pod["spec"], field)).map(|container| text(container, "image"))
}

/// An update that adds no image is left alone, because the pull policy of an existing pod is immutable.
fn adds_images(request: &AdmissionAttributes<'_>) -> bool {
    request.writes("", "pods") && {
        let known: HashSet<&str> = images(request.old_object()).collect();
        images(request.new_object()).any(|image| !known.contains(image))
    }
}

#[async_trait]
impl Plugin for AlwaysPullImages {
    fn name(&self) -> &'static str {
        "AlwaysPullImages"
    }

    fn mutates(&self, request: &AdmissionAttributes<'_>) -> bool {
        adds_images(request)
    }

    fn validates(&self, request: &AdmissionAttributes<'_>) -> bool {
        adds_images(request)
    }

    async fn mutate(&self, request: &mut AdmissionAttributes<'_>, _cluster: &dyn ClusterReader) -> Result<(), Status> {
        let Some(spec) = request.object.as_mut().and_then(|pod| pod.get_mut("spec")?.as_object_mut()) else { return Ok(()) };
        for (field, items) in spec {
            let items = items.as_array_mut().into_iter().flatten();
            if field == "volumes" {
                items.filter_map(|volume| volume.get_mut("image")).for_each(|image| set(image, "pullPolicy", ALWAYS));
            } else if CONTAINER_LISTS.contains(&field.as_str()) {
                items.for_each(|container| set(container, "imagePullPolicy", ALWAYS));
            }
        }
        Ok(())
    }

    /// Rejects a policy that a webhook has changed back.
    async fn validate(&self, request: &mut AdmissionAttributes<'_>, _cluster: &dyn ClusterReader) -> Result<(), Status> {
        let policies = CONTAINER_LISTS.map(|field| (field, "imagePullPolicy")).into_iter().chain([("volumes", "image.pullPolicy")]);
        for (field, policy) in policies {
            let items = list(&request.new_object()["spec"], field).iter().enumerate();
            let mut with_images = items.filter(|(_, item)| !item["image"].is_null());
            if let Some((index, item)) = with_images.find(|(_, item)| text(item, policy) != ALWAYS) {
                let path = FieldPath::new("spec").child(field).index(index).child(policy);
                return Err(request.forbidden(FieldError::not_supported(&path, text(item, policy), &[ALWAYS])));
            }
        }
        Ok(())
    }
}
