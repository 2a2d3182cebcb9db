//! Polls what the Node's status says about the container runtime. A runtime that hangs must not delay the rest of the status.

use std::time::Duration;

use k8s_openapi::api::core::v1::ContainerImage;
use tokio::sync::watch;
use tokio::time::Instant;
use tricorn_proto::cri;

use crate::context::Context;

const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// The interval while the runtime is not ready.
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(300);
/// The most images that a Node's status lists, and the most names of each.
const MAX_IMAGES: usize = 50;
const MAX_IMAGE_NAMES: usize = 5;

/// The state of the container runtime.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Observed {
    /// Why the runtime cannot run pods.
    pub(super) not_ready: Option<String>,
    /// The largest images on the node.
    pub(super) images: Vec<ContainerImage>,
}

pub(super) async fn run(context: &Context, sender: watch::Sender<Option<Observed>>) {
    let (mut observed, mut next_list) = (Observed::default(), Instant::now());
    loop {
        observed.not_ready = match context.cri.status("the node", cri::StatusRequest { verbose: false }).await {
            Ok(response) => not_ready(&response.status.unwrap_or_default()),
            Err(error) => Some(format!("container runtime is down: {error}")),
        };
        if next_list <= Instant::now() {
            next_list = Instant::now() + POLL_INTERVAL;
            if let Ok(listed) = context.cri.list_images("the node", cri::ListImagesRequest::default()).await {
                observed.images = largest(listed.images);
            }
        }
        sender.send_if_modified(|known| known.replace(observed.clone()).as_ref() != Some(&observed));
        tokio::time::sleep(if observed.not_ready.is_none() { POLL_INTERVAL } else { FAST_POLL_INTERVAL }).await;
    }
}

/// Why the runtime's conditions keep the node from being ready, in upstream's words.
fn not_ready(status: &cri::RuntimeStatus) -> Option<String> {
    for (kind, title) in [("RuntimeReady", "container runtime not ready"), ("NetworkReady", "container runtime network not ready")] {
        let Some(condition) = status.conditions.iter().find(|condition| condition.r#type == kind) else {
            return Some(format!("{title}: the runtime does not report {kind}"));
        };
        if !condition.status {
            return Some(format!("{title}: {kind}=false reason:{} message:{}", condition.reason, condition.message));
        }
    }
    None
}

/// The order is fixed, since the runtime's is not and each change is a write.
fn largest(mut images: Vec<cri::Image>) -> Vec<ContainerImage> {
    images.sort_by(|one, other| other.size.cmp(&one.size).then_with(|| one.id.cmp(&other.id)));
    let listed = |mut image: cri::Image| {
        image.repo_digests.sort();
        image.repo_tags.sort();
        let names: Vec<String> = image.repo_digests.into_iter().chain(image.repo_tags).take(MAX_IMAGE_NAMES).collect();
        ContainerImage { names: Some(names), size_bytes: image.size.try_into().ok() }
    };
    images.into_iter().take(MAX_IMAGES).map(listed).collect()
}
