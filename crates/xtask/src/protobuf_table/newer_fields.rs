//! Fields that are newer than the Kubernetes release of the `k8s-pb` crate.

use super::source::{Field, Messages, Shape, Type};

/// Message, tag, name, cardinality and type. The tags are from upstream's `generated.proto`.
const NEWER_FIELDS: &[(&str, u32, &str, Shape, &str)] = &[
    ("api.core.v1.NodeAllocatableResourceClaimStatus", 1, "resource_claim_name", Shape::One, "string"),
    ("api.core.v1.NodeAllocatableResourceClaimStatus", 2, "containers", Shape::List, "string"),
    ("api.core.v1.NodeAllocatableResourceClaimStatus", 3, "resources", Shape::Map, "apimachinery.pkg.api.resource.Quantity"),
    (
        "api.core.v1.PodStatus",
        21,
        "node_allocatable_resource_claim_statuses",
        Shape::List,
        "api.core.v1.NodeAllocatableResourceClaimStatus",
    ),
    ("api.core.v1.PodSpec", 43, "scheduling_group", Shape::One, "api.core.v1.PodSchedulingGroup"),
    ("api.core.v1.PodSchedulingGroup", 1, "pod_group_name", Shape::One, "string"),
    ("api.core.v1.ResourceHealth", 6, "message", Shape::One, "string"),
    ("api.core.v1.VolumeMountStatus", 5, "volume_status", Shape::One, "api.core.v1.VolumeStatus"),
    ("api.core.v1.VolumeStatus", 1, "image", Shape::One, "api.core.v1.ImageVolumeStatus"),
    ("api.core.v1.ImageVolumeStatus", 1, "image_ref", Shape::One, "string"),
    ("api.resource.v1.Device", 13, "node_allocatable_resource_mappings", Shape::Map, "api.resource.v1.NodeAllocatableResourceMapping"),
    ("api.resource.v1.NodeAllocatableResourceMapping", 1, "capacity_key", Shape::One, "string"),
    ("api.resource.v1.NodeAllocatableResourceMapping", 2, "allocation_multiplier", Shape::One, "apimachinery.pkg.api.resource.Quantity"),
    ("api.resource.v1.DeviceAttribute", 6, "ints", Shape::List, "int64"),
    ("api.resource.v1.DeviceAttribute", 7, "bools", Shape::List, "bool"),
    ("api.resource.v1.DeviceAttribute", 8, "strings", Shape::List, "string"),
    ("api.resource.v1.DeviceAttribute", 9, "versions", Shape::List, "string"),
    ("api.storage.v1.CSIDriverSpec", 11, "prevent_pod_scheduling_if_missing", Shape::One, "bool"),
];

/// Adds the fields that the crate does not have.
pub fn add(messages: &mut Messages) {
    for (message, tag, name, shape, of) in NEWER_FIELDS {
        let of = if of.contains('.') { Type::Message((*of).to_owned()) } else { Type::Scalar((*of).to_owned()) };
        let fields = messages.entry((*message).to_owned()).or_default();
        if fields.iter().all(|field| field.tag != *tag) {
            fields.push(Field { tag: *tag, name: (*name).to_owned(), shape: *shape, of });
        }
    }
}
