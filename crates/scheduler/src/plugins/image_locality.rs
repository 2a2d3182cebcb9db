//! Prefers nodes that already have the pod's images.

use crate::cache::{Cache, NodeInfo, PodInfo};
use crate::framework::{MAX_SCORE, Plugin, Scorer};

/// A node with less than this of the pod's images scores 0.
const MIN_BYTES: i64 = 23 * 1024 * 1024;
/// A node with this much for each container and image volume has the highest score.
const MAX_BYTES_PER_CONTAINER: i64 = 1000 * 1024 * 1024;

pub(super) struct ImageLocality;

impl Plugin for ImageLocality {
    fn name(&self) -> &'static str {
        "ImageLocality"
    }

    fn pre_score<'a>(&self, pod: &'a PodInfo, cache: &'a Cache, _: &[&'a NodeInfo]) -> Option<Scorer<'a>> {
        let spec = pod.pod.spec.as_ref()?;
        let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
        let volumes = pod.volumes().iter().filter_map(|volume| volume.image.as_ref()?.reference.as_deref());
        let names = containers.filter_map(|container| container.image.as_deref()).chain(volumes).map(with_tag);
        let images: Vec<_> = names.map(|name| cache.nodes.with_image(&name)).collect();
        if images.iter().all(Option::is_none) {
            return None;
        }
        let all_nodes = i64::try_from(cache.node_count()).ok()?;
        let max_bytes = MAX_BYTES_PER_CONTAINER * i64::try_from(images.len()).ok()?;
        Some(Scorer::new(move |info| {
            // An image that few nodes have counts less, so that those nodes do not attract every pod.
            let sizes = images.iter().flatten().filter_map(|on| Some(on.get(&info.id)?.saturating_mul(on.len() as i64) / all_nodes));
            let bytes = sizes.fold(0, i64::saturating_add);
            MAX_SCORE * (bytes.clamp(MIN_BYTES, max_bytes) - MIN_BYTES) / (max_bytes - MIN_BYTES)
        }))
    }
}

/// An image name with its tag, as nodes report it.
fn with_tag(image: &str) -> String {
    let tag_at = image.rfind(':').filter(|at| image.rfind('/').is_none_or(|slash| slash < *at));
    if tag_at.is_none() && !image.contains('@') { format!("{image}:latest") } else { image.to_owned() }
}
